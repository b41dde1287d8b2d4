"""Which changes of a manual deploy count as hotfixes during a watch."""

from msgspec.structs import replace

from reconciler.plan.releases.watch_scope import is_hotfix_change
from tests.plan.cluster import make_service, make_three_node_cluster


def test_change_whose_build_gave_the_running_image_is_no_new_hotfix():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), owner="shop")
    deploy_id = cluster.execute_plan(cluster.plan(make_service("web", replicas=2)))
    deploy = cluster.state.deploys[deploy_id]
    (change,) = deploy.changes
    assert is_hotfix_change(deploy, change)
    assert not is_hotfix_change(deploy, replace(change, action="unchanged"))

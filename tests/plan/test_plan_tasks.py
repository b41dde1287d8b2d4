"""Planning of task changes in a deploy."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger
from reconciler.language.spec import TaskSpec, encode_canonical_spec, spec_hash
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import OwnershipConflictError
from reconciler.plan.tasks import DesiredTask, NameConflictError, diff_tasks
from tests.plan.cluster import PlanningCluster, make_service, make_three_node_cluster

REPORT_TASK = TaskSpec(name="report", image="r/report:1")


def deploy_task(
    cluster: PlanningCluster, spec: TaskSpec, owner: str = "manual", **options: object
) -> str:
    """Deploy a task, and return the action that the plan chose for it."""
    plan = make_deploy_plan(
        [], cluster.state, owner=owner, tasks=[DesiredTask(spec, "sha256:1")], **options
    )
    if not plan.tasks:
        return "unchanged"
    cluster.submit(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec), kind="task"))
    origin = DeployTrigger() if owner == "manual" else DeployTrigger(kind="git", source=owner)
    cluster.submit(c.StartDeploy(changes=(), tasks=plan.tasks, budget_ms=1, origin=origin))
    deploy = cluster.state.active_deploy
    cluster.submit(c.CommitDeploy(deploy))
    if plan.tasks[0].action != "unchanged":
        cluster.submit(c.ConfirmDeployRoutes(deploy))
    cluster.submit(c.FinishDeploy(deploy))
    return plan.tasks[0].action


def test_task_is_created_updated_and_removed_with_its_manifest() -> None:
    cluster = make_three_node_cluster()
    assert deploy_task(cluster, REPORT_TASK) == "create"
    assert deploy_task(cluster, REPORT_TASK) == "unchanged"
    plan = make_deploy_plan(
        [],
        cluster.state,
        tasks=[DesiredTask(replace(REPORT_TASK, run="before", timeout_ms=60_000), "sha256:1")],
    )
    [row] = plan.view.tasks
    assert (row.action, row.run, row.node) == ("update", "before", "node-1")
    assert [(change.field, change.old, change.new) for change in row.changes] == [
        ("timeout", "1h", "1m"),
        ("run", "", "before"),
    ]
    [removal] = make_deploy_plan([], cluster.state, prune=True).tasks
    assert (removal.task, removal.action) == ("report", "remove")


def test_task_and_service_cannot_share_a_name() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"))
    with pytest.raises(NameConflictError, match="cannot create task web: a service"):
        deploy_task(cluster, replace(REPORT_TASK, name="web"))
    deploy_task(cluster, REPORT_TASK)
    with pytest.raises(NameConflictError, match="cannot create service report: a task"):
        cluster.plan(make_service("report"))


def test_source_cannot_take_task_of_another_source() -> None:
    cluster = make_three_node_cluster()
    deploy_task(cluster, REPORT_TASK, "one")
    with pytest.raises(OwnershipConflictError, match="belongs to source one"):
        deploy_task(cluster, REPORT_TASK, "two")


def test_task_hotfix_survives_unchanged_commit_until_discarded() -> None:
    cluster = make_three_node_cluster()
    assert deploy_task(cluster, REPORT_TASK, "repo") == "create"
    assert deploy_task(cluster, replace(REPORT_TASK, image="r/report:fixed")) == "update"
    assert cluster.state.tasks["report"].diverged
    assert deploy_task(cluster, REPORT_TASK, "repo") == "unchanged"
    changed = DesiredTask(replace(REPORT_TASK, image="r/report:next"), "sha256:next")
    (diff,) = diff_tasks([changed], cluster.state, owner="repo")
    assert diff.warnings == ("this commit replaces the hotfix of report",)
    assert deploy_task(cluster, REPORT_TASK, "repo", discard_hotfixes_of=("report",)) == "update"
    assert not cluster.state.tasks["report"].diverged

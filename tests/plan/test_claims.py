"""Conflicts between the claims of concurrent deploys."""

from __future__ import annotations

from reconciler.language.spec import ServiceSpec
from reconciler.plan.resource_reservations import (
    DeployResourceClaims,
    compute_deploy_resource_claims,
)
from tests.plan.cluster import PlanningCluster, make_routes, make_service, make_three_node_cluster


def plan_claims(
    cluster: PlanningCluster, *specs: ServiceSpec, **options: object
) -> DeployResourceClaims:
    planned = cluster.plan(*specs, **options)
    specs_by_hash = {diff.spec_hash: diff.spec for diff in planned.diffs if diff.spec is not None}
    return compute_deploy_resource_claims(
        planned.changes, planned.tasks, specs_by_hash, cluster.state
    )


def test_deploys_with_unchanged_routes_conflict_only_on_same_service() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(
        make_service("web", routes=make_routes("shop")),
        make_service("api", routes=make_routes("api")),
    )
    web = plan_claims(cluster, make_service("web", routes=make_routes("shop"), user="7"))
    api = plan_claims(cluster, make_service("api", routes=make_routes("api"), user="7"))
    assert not web.first_conflict(api)
    assert (
        web.first_conflict(plan_claims(cluster, make_service("web", replicas=2))) == "service web"
    )


def test_deploys_adding_same_host_conflict() -> None:
    cluster = make_three_node_cluster()
    first = plan_claims(cluster, make_service("one", routes=make_routes("shop")))
    other = plan_claims(cluster, make_service("other", routes=make_routes("shop")))
    assert first.first_conflict(other).startswith("host shop")


def test_dependency_may_be_updated_but_not_removed_concurrently() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("db"))
    web = plan_claims(cluster, make_service("web", depends_on=("db",)))
    assert not web.first_conflict(plan_claims(cluster, make_service("db", user="7")))
    removal = plan_claims(cluster, prune=True)
    assert web.first_conflict(removal) == removal.first_conflict(web) == "service db"

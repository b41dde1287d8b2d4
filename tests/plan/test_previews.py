"""Previews get a limited share of the cluster, and give up capacity that other workloads need."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import Preview, PreviewSettings, Source
from reconciler.language.preview_rewriting import PreviewNamespace
from reconciler.language.spec import PreviewOriginalName, ServiceSpec, Volume
from reconciler.plan.capacity import (
    PreviewQuotaExceededError,
    check_preview_limits,
    previews_to_evict,
)
from reconciler.plan.deploy_plan import InsufficientCapacityError
from tests.plan.cluster import GIB, PlanningCluster, make_service

PREVIEW_NAMESPACE = PreviewNamespace(
    name="app-a",
    parent_source="app",
    slug="a",
    ref="a",
    domain="p.example.com",
    capacity_percent=50,
)


@pytest.fixture
def cluster() -> PlanningCluster:
    """Return a cluster with one 8 GiB node and the previews `a` and `b`."""
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1)
    cluster.submit(c.PutSource(Source(name="app", url="/srv/app")))
    cluster.submit(c.SetPreviews("app", PreviewSettings(host="p.example.com")))
    for slug in "ab":
        cluster.submit(
            c.BeginPreview(
                Source(name=f"app-{slug}", url="/srv/app"),
                Preview(parent_source="app", ref=f"refs/heads/{slug}", slug=slug),
            )
        )
    return cluster


def make_preview_service(slug: str, gib: int, **fields: object) -> ServiceSpec:
    return replace(
        make_service(f"web-{slug}", memory_bytes=gib * GIB, **fields),
        preview_alias=PreviewOriginalName(f"app-{slug}", "web"),
    )


def test_production_takes_capacity_from_previews_and_evicts_newest_first(
    cluster: PlanningCluster,
) -> None:
    cluster.deploy(make_preview_service("a", 3))
    cluster.deploy(make_preview_service("b", 3))
    assert previews_to_evict(cluster.state) == ()
    with pytest.raises(InsufficientCapacityError):
        cluster.plan(make_preview_service("c", 3))
    cluster.deploy(make_service("web", memory_bytes=4 * GIB))
    assert previews_to_evict(cluster.state) == ("app-b",)
    cluster.deploy(make_service("api", memory_bytes=3 * GIB))
    assert previews_to_evict(cluster.state) == ("app-b", "app-a")


def test_no_preview_is_evicted_while_a_container_is_stopping(cluster: PlanningCluster) -> None:
    cluster.deploy(make_preview_service("a", 6))
    cluster.deploy(make_service("web", memory_bytes=4 * GIB))
    assert previews_to_evict(cluster.state) == ("app-a",)
    (alloc,) = cluster.live_alloc_nodes("web")
    stopping = replace(cluster.state.allocations[alloc], status="stopping")
    assert (
        previews_to_evict(
            replace(cluster.state, allocations={**cluster.state.allocations, alloc: stopping})
        )
        == ()
    )


def test_previews_together_are_limited_to_their_quota(cluster: PlanningCluster) -> None:
    cluster.deploy(make_preview_service("b", 2))
    check_preview_limits(
        cluster.plan(make_preview_service("a", 2)), cluster.state, PREVIEW_NAMESPACE
    )
    with pytest.raises(PreviewQuotaExceededError, match="are limited to 50 % of the cluster"):
        check_preview_limits(
            cluster.plan(make_preview_service("a", 3)), cluster.state, PREVIEW_NAMESPACE
        )
    cluster.deploy(make_preview_service("a", 2))
    check_preview_limits(
        cluster.plan(make_preview_service("a", 2, stop_timeout_ms=5)),
        cluster.state,
        PREVIEW_NAMESPACE,
    )


def test_preview_using_foreign_volume_is_rejected(cluster: PlanningCluster) -> None:
    volume = Volume(name="data-a", path="/data", size_bytes=10**9)
    cluster.deploy(make_service("old", volumes=(volume,), strategy="recreate"))
    spec = make_preview_service("a", 1, volumes=(replace(volume, name="data-b"),))
    check_preview_limits(cluster.plan(spec), cluster.state, PREVIEW_NAMESPACE)
    cluster.deploy(make_service("new"), prune=True)
    with pytest.raises(Unprocessable, match="does not belong to this preview"):
        check_preview_limits(
            cluster.plan(make_preview_service("a", 1, volumes=(volume,))),
            cluster.state,
            PREVIEW_NAMESPACE,
        )

"""A service is placed on the node that has its data, or the plan explains why it cannot be."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.language.spec import Volume
from reconciler.plan.capacity import find_node_for_replica
from reconciler.plan.data.image_directories import unpersisted_data_warnings
from reconciler.plan.deploy_plan import REQUEST_DRAIN_ALLOWANCE_MS, InsufficientCapacityError
from reconciler.plan.placement import CapacityShortage
from reconciler.plan.volumes import (
    VolumeConflictError,
    volume_blocked_reason,
    volume_not_found_error,
)
from tests.plan.cluster import GIB, PlanningCluster, make_service, make_three_node_cluster


def make_volume(name: str = "data", **fields: bool) -> Volume:
    return Volume(name=name, path=f"/{name}", size_bytes=GIB, **fields)


@pytest.fixture
def cluster() -> PlanningCluster:
    """Return a three-node cluster in which `db` has its data on one node."""
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("db", volumes=(make_volume(),)))
    return cluster


def data_volume_node(cluster: PlanningCluster) -> str:
    return cluster.state.volumes["data"].node


def test_service_is_placed_on_node_of_its_volume(cluster: PlanningCluster) -> None:
    cluster.deploy(prune=True)
    assert not cluster.live_alloc_nodes("db")
    plan = cluster.deploy(*map(make_service, "abc"), make_service("db", volumes=(make_volume(),)))
    assert plan.changes
    assert set(cluster.live_alloc_nodes("db").values()) == {data_volume_node(cluster)}


def test_service_cannot_be_placed_while_its_volume_node_is_down(cluster: PlanningCluster) -> None:
    node = data_volume_node(cluster)
    cluster.submit(c.SetNodeStatus(node, "down", "silent"))
    spec = cluster.state.live_spec("db")
    assert spec is not None
    assert isinstance(
        find_node_for_replica(cluster.state, "db", 100, GIB // 8, "", set(cluster.state.nodes)),
        CapacityShortage,
    )
    reason, hint = volume_blocked_reason(cluster.state, spec)
    assert reason == f"volume data is on {node}, which is down"
    assert "mill volume forget --lost data" in hint
    with pytest.raises(
        InsufficientCapacityError, match=f"cannot schedule db: volume data is on {node}"
    ):
        cluster.plan(make_service("db", volumes=(make_volume(),), routes=(), cpu_milli=50))


def test_services_sharing_new_volume_are_placed_on_one_node() -> None:
    cluster = make_three_node_cluster()
    shared = make_volume("files", shared=True)
    cluster.deploy(*(make_service(name, volumes=(shared,), replicas=2) for name in ("a", "b", "c")))
    assert len({node for name in "abc" for node in cluster.live_alloc_nodes(name).values()}) == 1


@pytest.mark.parametrize(
    ("is_new_shared", "is_existing_shared"), [(False, False), (True, False), (False, True)]
)
def test_volume_can_be_shared_only_if_both_services_declare_it(
    is_new_shared: bool, is_existing_shared: bool
) -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("a", volumes=(make_volume(shared=is_existing_shared),)))
    with pytest.raises(
        VolumeConflictError, match="volume data of b is already used by a"
    ) as raised:
        cluster.plan(make_service("b", volumes=(make_volume(shared=is_new_shared),)))
    assert raised.value.hint.startswith("if b replaces a, deploy with --prune")
    assert "shared = true" in raised.value.hint
    cluster.plan(make_service("b", volumes=(make_volume(shared=is_new_shared),)), prune=True)


def test_volumes_on_different_nodes_are_reported() -> None:
    cluster = make_three_node_cluster()
    for number, name in enumerate(("data", "wal"), 1):
        cluster.deploy(make_service(name, volumes=(make_volume(name),)))
        if cluster.state.volumes[name].node != f"node-{number}":
            cluster.submit(c.MoveVolumes((name,), f"node-{number}"))
            cluster.submit(c.EndVolumeMove((name,)))
    with pytest.raises(
        InsufficientCapacityError,
        match="its volumes are on different nodes: data on node-1, wal on node-2",
    ):
        cluster.plan(make_service("db", volumes=(make_volume(), make_volume("wal"))), prune=True)


def test_single_writer_of_shared_volume_is_recreated_unless_overridden() -> None:
    """Other users of the volume, such as an archiver next to a database, do not affect this."""
    archive = make_service("archive", volumes=(make_volume(shared=True, read_only=True),))
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("db", volumes=(make_volume(shared=True),)), archive)

    def planned_strategy(**fields: object) -> str:
        service_plans = cluster.plan(
            make_service("db", volumes=(make_volume(shared=True),), user="7", **fields),
            replace(archive, user="7"),
        ).view.services
        assert (
            service_plans[0].strategy == "surge"
        )  # a read-only user may overlap with its replacement
        return service_plans[1].strategy

    assert planned_strategy() == "recreate"
    assert planned_strategy(strategy="surge") == "surge"
    assert planned_strategy(replicas=2) == "surge"


def test_volume_handover_needs_capacity_for_only_one_service() -> None:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, cpu_milli=1000)
    cluster.deploy(make_service("db", volumes=(make_volume(),), cpu_milli=800))
    plan = cluster.plan(make_service("sql", volumes=(make_volume(),), cpu_milli=800), prune=True)
    taker, giver = plan.view.services
    assert taker.reason == "it takes over volume data from db, which stops first"
    assert giver.reason == "it stops before sql starts and takes over its volume data"
    assert not plan.warnings
    baseline = cluster.plan(make_service("sql", cpu_milli=100))
    assert (
        plan.time_limit_ms(0) == baseline.time_limit_ms(0) + 30_000 + REQUEST_DRAIN_ALLOWANCE_MS
    )  # plus the time to stop the old service


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("", 'volume "db" { path = "/var/lib/db"; size = "5Gi" }'),
        ("/var/lib/db/data", 'volume "db-data" { path = "/var/lib/db"; size = "5Gi" }'),
        ("/var/lib/db", ""),
        ("/var/lib", ""),
    ],
)
def test_uncovered_image_volume_warns_with_suggested_manifest_line(path: str, line: str) -> None:
    cluster = make_three_node_cluster()
    volumes = (Volume(name="db", path=path, size_bytes=GIB),) if path else ()
    spec = make_service("db", volumes=volumes)
    warnings = unpersisted_data_warnings(spec, ("/var/lib/db/", "/", "/proc/a"), cluster.state)
    assert [
        line in warning and "db: the image stores data in /var/lib/db" in warning
        for warning in warnings
    ] == [True] * bool(line)
    assert (
        unpersisted_data_warnings(
            replace(spec, volumes=(), tmpfs=("/var/lib/db",)), ("/var/lib/db",), cluster.state
        )
        == []
    )


def test_service_given_as_a_volume_is_answered_with_its_volumes(cluster: PlanningCluster) -> None:
    hints = [volume_not_found_error(cluster.state, name).hint for name in ("db", "other")]
    assert hints == [
        "db is a service; name one of its volumes: data",
        "list them with: mill volume list",
    ]


def test_missing_volume_named_like_its_service_is_not_suggested(cluster: PlanningCluster) -> None:
    specs = {
        key: replace(spec, volumes=tuple(replace(v, name=spec.name) for v in spec.volumes))
        for key, spec in cluster.state.specs.items()
    }
    error = volume_not_found_error(replace(cluster.state, specs=specs), "db")
    assert error.hint == "service db declares it, but has not created it; see why with: mill ps db"

"""Volume locations in the state machine, across moves, deletions and node failures."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, VolumeRecord
from reconciler.language.spec import Volume
from tests.fsm.machine import FsmDriver, make_cluster, make_service

DATA_VOLUME = Volume(name="data", path="/data", size_bytes=10**9)


@pytest.fixture
def machine() -> FsmDriver:
    """Return a two-node cluster that runs `db` with the volume `data` on node-1."""
    machine = make_cluster(nodes=2)
    machine.deploy(make_service("db", volumes=(DATA_VOLUME,)))
    return machine


def data_volume_record(machine: FsmDriver) -> VolumeRecord:
    return machine.state.volumes["data"]


def mark_node_down(machine: FsmDriver, node: str = "node-1") -> None:
    assert not machine.submit(c.SetNodeStatus(node, "down", "silent"))


def schedule_replacement(machine: FsmDriver, node: str) -> str:
    return machine.submit(
        c.ScheduleAlloc(alloc=f"db-{machine.state.index}", service="db", node=node, slot=0)
    )


def test_volume_is_bound_to_node_of_first_container(machine: FsmDriver) -> None:
    assert (data_volume_record(machine).node, data_volume_record(machine).has_data) == (
        "node-1",
        True,
    )
    assert data_volume_record(machine).folder.startswith("data.")
    mark_node_down(machine)
    assert (
        schedule_replacement(machine, "node-2")
        == "cannot use the volume on node-2: volume data is on node-1, not on node-2"
    )


def test_failed_first_start_does_not_bind_volume() -> None:
    machine = make_cluster(nodes=2)
    deploy = machine.start_deploy(make_service("db", volumes=(DATA_VOLUME,)))
    (first,) = machine.schedule_allocs(deploy)
    retry = c.ScheduleAlloc(
        alloc="db-2", service="db", node="node-2", slot=0, deploy=deploy, attempt=1, replaces=first
    )
    assert "is already used by" in machine.submit(retry)
    machine.advance_alloc(first, "starting", "failed")
    assert not machine.submit(retry)
    assert data_volume_record(machine).node == "node-2"
    assert [copy.node for copy in data_volume_record(machine).copies] == ["node-1"]


def test_move_stops_volume_users_and_allows_restart_only_on_target(machine: FsmDriver) -> None:
    assert not machine.submit(c.MoveVolumes(("data",), "node-2"))
    (alloc,) = machine.state.active_allocs_of_service("db")
    assert (alloc.status, alloc.live) == ("stopping", False)
    assert data_volume_record(machine).node == "node-1", "until the log says otherwise"
    machine.advance_alloc(alloc.id, "stopped")
    assert (
        schedule_replacement(machine, "node-1")
        == "cannot use the volume on node-1: volume data is moving to node-2"
    )
    before, move = data_volume_record(machine).folder, data_volume_record(machine).move
    assert not machine.submit(c.EndVolumeMove(("data",)))
    assert move is not None
    assert (data_volume_record(machine).node, data_volume_record(machine).folder) == (
        "node-2",
        move.folder,
    )
    assert [
        (copy.node, copy.folder, copy.reason) for copy in data_volume_record(machine).copies
    ] == [("node-1", before, "moved")]
    assert (
        schedule_replacement(machine, "node-1")
        == "cannot use the volume on node-1: volume data is on node-2, not on node-1"
    )
    assert not schedule_replacement(machine, "node-2")


def test_volume_without_data_stays_unfilled_after_move() -> None:
    machine = make_cluster(nodes=2)
    deploy = machine.start_deploy(make_service("db", volumes=(DATA_VOLUME,)))
    (alloc,) = machine.schedule_allocs(deploy)
    assert not machine.submit(
        c.RollBackDeploy(deploy, DeployFailure(reason="cancelled", cancelled=True))
    )
    machine.advance_alloc(alloc, "stopped")
    assert not machine.submit(c.EndRollback(deploy, "cancelled"))
    assert not machine.submit(c.MoveVolumes(("data",), "node-2"))
    assert not machine.submit(c.EndVolumeMove(("data",)))
    assert (data_volume_record(machine).node, data_volume_record(machine).has_data) == (
        "node-2",
        False,
    )


def test_failed_move_leaves_volume_on_its_node(machine: FsmDriver) -> None:
    before = data_volume_record(machine)
    assert not machine.submit(c.MoveVolumes(("data",), "node-2"))
    assert not machine.submit(c.EndVolumeMove(("data",), error="no space left on device"))
    assert (data_volume_record(machine).node, data_volume_record(machine).folder) == (
        before.node,
        before.folder,
    )
    assert [(copy.node, copy.reason) for copy in data_volume_record(machine).copies] == [
        ("node-2", "partial")
    ]
    assert (
        machine.submit(c.EndVolumeMove(("data",)))
        == "cannot finish the move: volume data is not moving"
    )


@pytest.mark.parametrize(
    ("to", "expected"),
    [("node-1", "is already on node-1"), ("node-3", "not a node of this cluster")],
)
def test_move_to_same_or_unknown_node_is_rejected(
    machine: FsmDriver, to: str, expected: str
) -> None:
    assert expected in machine.submit(c.MoveVolumes(("data",), to))


def test_move_from_down_node_is_rejected(machine: FsmDriver) -> None:
    mark_node_down(machine)
    assert "volume data: its node node-1 is down" in machine.submit(
        c.MoveVolumes(("data",), "node-2")
    )


def test_volume_can_be_deleted_only_when_unused(machine: FsmDriver) -> None:
    assert (
        machine.submit(c.DeleteVolume("data"))
        == "cannot delete the volume: volume data is used by db"
    )
    machine.deploy(remove=("db",))
    assert data_volume_record(machine).node == "node-1", "removing a service keeps its volume"
    assert not machine.submit(c.DeleteVolume("data"))
    (copy,) = data_volume_record(machine).copies
    assert (data_volume_record(machine).node, copy.node, copy.reason) == ("", "node-1", "deleted")
    assert not machine.submit(c.RecordVolumeCopyRemoved("data", copy.folder))
    assert not machine.state.volumes


def test_volume_can_be_marked_lost_only_while_its_node_is_down(machine: FsmDriver) -> None:
    assert "is not lost: node-1 is ready" in machine.submit(c.MarkVolumeLost("data"))
    mark_node_down(machine)
    lost = data_volume_record(machine).folder
    assert not machine.submit(c.MarkVolumeLost("data"))
    assert not schedule_replacement(machine, "node-2")
    assert (data_volume_record(machine).node, data_volume_record(machine).has_data) == (
        "node-2",
        False,
    )
    assert data_volume_record(machine).folder != lost, (
        "what comes back with the node is never taken for it"
    )
    assert [
        (copy.node, copy.folder, copy.reason) for copy in data_volume_record(machine).copies
    ] == [("node-1", lost, "lost")]


def test_volume_stays_bound_to_removed_node(machine: FsmDriver) -> None:
    mark_node_down(machine)
    assert not machine.submit(c.RemoveNode("node-1"))
    assert data_volume_record(machine).node == "node-1"
    assert not machine.submit(c.MarkVolumeLost("data"))


def test_recovered_directory_replaces_volume_data(machine: FsmDriver) -> None:
    """Recovery works only on the volume's node and once per directory, and stops the volume's
    users.
    """
    before = data_volume_record(machine).folder
    keep = c.AdoptOrphanedVolume(name="data", node="node-1", folder="data.left")
    elsewhere = c.AdoptOrphanedVolume(name="data", node="node-2", folder="data.left")
    assert "is on node-1, but the data to recover is on node-2" in machine.submit(elsewhere)
    assert not machine.submit(keep)
    record = data_volume_record(machine)
    assert (record.folder, record.has_data, record.copies[0].folder) == ("data.left", True, before)
    assert [alloc.status for alloc in machine.state.active_allocs_of_service("db")] == ["stopping"]
    assert "already belongs to a volume" in machine.submit(
        c.AdoptOrphanedVolume(name="other", node="node-1", folder="data.left")
    )
    assert not machine.submit(c.AdoptOrphanedVolume(name="new", node="node-2", folder="new.left"))
    assert machine.state.volumes["new"].node == "node-2"

"""A node on an older copy of its disk warns of its volumes."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from reconciler.fsm.events import AllocScheduledEvent, Event
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Node, VolumeRecord
from reconciler.fsm.statuses import AllocStatus
from reconciler.node.restored_disk import check_for_old_volumes, has_forgotten_allocs
from reconciler.raft.disk_and_quorum_recovery import OLD_DISK_MARKER_FILE
from reconciler.versioned_structs import FORMAT

NODES = {
    "node-2": Node(
        name="node-2", number=2, api="", agent="", cpu_milli=1, memory_bytes=1, format=FORMAT
    )
}
VOLUMES = {"db": VolumeRecord(name="db", node="node-2", folder="db.1", has_data=True)}


def _state_with_replica(status: AllocStatus, healthy_ms: int = 1) -> State:
    """Return a state in which entry 10 placed `web-1` on node-2."""
    alloc = Allocation(
        id="web-1",
        service="web",
        revision=1,
        slot=0,
        node="node-2",
        address="",
        deploy="",
        image="web",
        digest="",
        port=None,
        cpu_milli=1,
        memory_bytes=1,
        status=status,
        healthy_ms=healthy_ms,
    )
    event = Event(10, 1, "", AllocScheduledEvent("web", "web-1", "node-2"))
    return State(allocations={"web-1": alloc}, events=((event,),))


@pytest.mark.parametrize("status", ["healthy", "lost"])
def test_replica_shows_an_older_disk_only_if_it_left_no_trace(status: AllocStatus) -> None:
    state = _state_with_replica(status)
    assert has_forgotten_allocs(state, "node-2", range(10, 20), ())
    assert not has_forgotten_allocs(state, "node-2", range(10, 20), {"web-1"}), "its log lagged"
    assert not has_forgotten_allocs(state, "node-2", range(11, 20), ()), "an unsynced request"
    assert not has_forgotten_allocs(state, "node-2", range(5, 10), ()), "placed after the start"
    assert not has_forgotten_allocs(state, "node-1", range(10, 20), ())


def test_replica_that_was_stopped_or_never_ran_shows_no_older_disk() -> None:
    for state in (_state_with_replica("stopped"), _state_with_replica("lost", healthy_ms=0)):
        assert not has_forgotten_allocs(state, "node-2", range(10, 20), ())


def test_warning_names_the_volumes_until_its_command_is_run(tmp_path: Path) -> None:
    state = State(nodes=NODES, volumes=VOLUMES)
    (tmp_path / OLD_DISK_MARKER_FILE).touch()
    warning = check_for_old_volumes(tmp_path, state, "node-2")
    assert warning is not None
    assert "lack later writes: db." in warning.what
    Path(shlex.split(warning.line)[1]).unlink()
    assert check_for_old_volumes(tmp_path, state, "node-2") is None


def test_volume_created_after_the_node_has_caught_up_causes_no_warning(tmp_path: Path) -> None:
    (tmp_path / OLD_DISK_MARKER_FILE).touch()
    assert check_for_old_volumes(tmp_path, State(nodes=NODES), "node-2") is None
    assert check_for_old_volumes(tmp_path, State(nodes=NODES, volumes=VOLUMES), "node-2") is None

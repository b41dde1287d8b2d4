"""A node on an older copy of its disk warns of its volumes."""

from __future__ import annotations

import shlex
from pathlib import Path

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node, VolumeRecord
from reconciler.node.restored_disk import check_for_old_volumes
from reconciler.raft.disk_and_quorum_recovery import OLD_DISK_MARKER_FILE

NODES = {"node-2": Node(name="node-2", number=2, api="", agent="", cpu_milli=1, memory_bytes=1)}
VOLUMES = {"db": VolumeRecord(name="db", node="node-2", folder="db.1", filled=True)}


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

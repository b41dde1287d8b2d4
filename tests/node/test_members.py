"""Saved node addresses outlive the Raft log, and a node whose log has disappeared does
not start.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from reconciler.errors import MillError
from reconciler.node.config import NodeConfig
from reconciler.node.membership_tracking import (
    KNOWN_NODES_FILE,
    SavedNodeAddress,
    check_raft_log_exists,
    move_raft_log_aside_for_rejoin,
    peer_api_urls,
)
from reconciler.raft import disk_and_quorum_recovery, journal
from reconciler.raft.disk import OsDisk
from reconciler.raft.settings_and_members import Membership, RaftMember
from tests.node.node_config import config

__all__ = ["config"]

OTHER_NODES = [
    SavedNodeAddress("node-4", "10.0.0.4:4400", "10.0.0.4:4401"),
    SavedNodeAddress("node-5", "[fd00::5]:4400", "[fd00::5]:4401"),
    SavedNodeAddress("node-6", "10.0.0.6:4400", ""),
]


def _save_node_addresses(config: NodeConfig, others: object) -> None:
    (Path(config.data) / KNOWN_NODES_FILE).write_bytes(msgspec.json.encode(others))


def _load_rejoin_membership(config: NodeConfig) -> Membership | None:
    disk = OsDisk(Path(config.data) / "log")
    try:
        return disk_and_quorum_recovery.load_membership(disk)
    finally:
        disk.close()


def test_saved_node_addresses_take_precedence_over_join_addresses(config: NodeConfig) -> None:
    assert peer_api_urls(config) == ("https://10.0.0.2:4400",)
    _save_node_addresses(config, OTHER_NODES)
    assert peer_api_urls(config) == (
        "https://10.0.0.4:4400",
        "https://[fd00::5]:4400",
        "https://10.0.0.6:4400",
    )


def test_unreadable_nodes_file_is_ignored(config: NodeConfig) -> None:
    _save_node_addresses(config, ["10.0.0.4:4400"])  # the format before Raft addresses were saved
    assert peer_api_urls(config) == ("https://10.0.0.2:4400",)
    check_raft_log_exists(config)


def test_node_with_lost_log_rejoins_through_saved_addresses(config: NodeConfig) -> None:
    _save_node_addresses(config, OTHER_NODES)
    assert move_raft_log_aside_for_rejoin(config) == []
    assert _load_rejoin_membership(config) == Membership(
        (
            RaftMember("node-1", "10.0.0.1", 4401),
            RaftMember("node-4", "10.0.0.4", 4401),
            RaftMember("node-5", "fd00::5", 4401),
        )
    )


def test_rejoin_prefers_membership_stored_with_raft_log(config: NodeConfig) -> None:
    stored = Membership(
        (RaftMember("node-1", "10.0.0.1", 4401), RaftMember("node-9", "10.0.0.9", 4401)), index=7
    )
    disk = OsDisk(Path(config.data) / "log")
    disk_and_quorum_recovery.store_membership(disk, stored)
    disk.close()
    _save_node_addresses(config, OTHER_NODES)
    move_raft_log_aside_for_rejoin(config)
    assert _load_rejoin_membership(config) == stored


def test_missing_raft_log_of_former_member_is_rejected_with_rejoin_hint(config: NodeConfig) -> None:
    check_raft_log_exists(config)  # never was a member
    _save_node_addresses(config, OTHER_NODES)
    with pytest.raises(MillError) as raised:
        check_raft_log_exists(config)
    assert raised.value.at == str(Path(config.data) / "log")
    assert "--rejoin" in (raised.value.hint or "")
    move_raft_log_aside_for_rejoin(config)
    check_raft_log_exists(config)


@pytest.mark.parametrize(
    "name", [journal.JOURNAL_FILE, disk_and_quorum_recovery.REJOIN_MARKER_FILE]
)
def test_existing_or_rejoining_raft_log_is_accepted(config: NodeConfig, name: str) -> None:
    _save_node_addresses(config, OTHER_NODES)
    (Path(config.data) / "log" / name).write_bytes(b"")
    check_raft_log_exists(config)

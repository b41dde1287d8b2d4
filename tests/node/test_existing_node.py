"""A machine is checked before it becomes a node, and `--if-needed` accepts only the same node."""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path

import msgspec
import pytest

from reconciler.api.token_formats import JoinToken, format_join_token
from reconciler.api.types.rebuilds import RebuildRequest
from reconciler.errors import Conflict, MillError
from reconciler.fsm.commands import TrafficEncryption
from reconciler.machine.address_change import check_machine_has_address
from reconciler.machine.backup_store_check import check_backup_is_readable
from reconciler.machine.existing_node import find_first_node, find_joined_node
from reconciler.machine.installation import (
    NodeInstallation,
    acquire_agent_lock_file,
    bootstrap_cluster,
    check_prerequisites,
    resolve_advertise_address,
)
from reconciler.node.membership_tracking import REMOVED_MARKER_FILE
from reconciler.pki.certificates import certificate_fingerprint

HOST = "127.0.0.1"


def create_node(directory: Path) -> tuple[NodeInstallation, str]:
    """Create a cluster's first node, and return it with a join token of that cluster."""
    installation = NodeInstallation(directory)
    cluster = bootstrap_cluster(installation, "node-1", HOST, lambda _cluster: None)
    token = JoinToken(f"{HOST}:4400", certificate_fingerprint(cluster.ca_pem), "id", "secret")
    return installation, format_join_token(token)


def test_interrupted_setup_is_not_a_node_and_can_be_repeated(tmp_path: Path) -> None:
    installation, token = create_node(tmp_path)
    installation.config_path.unlink()
    assert find_first_node(installation, "", "", "", "") is None
    assert find_joined_node(installation, token, "", "") is None
    create_node(tmp_path)
    assert find_first_node(installation, "node-1", HOST, "", "") == installation.load_config()


@pytest.mark.parametrize(
    ("name", "host", "prefix", "traffic", "option"),
    [
        ("node-2", "", "", "", "--name"),
        ("", "127.0.0.2", "", "", "--advertise"),
        ("", "", "10.88.0.0/16", "", "--cidr"),
        ("", "", "", "clear", "--no-encryption"),
    ],
)
def test_init_with_other_options_conflicts(
    tmp_path: Path, name: str, host: str, prefix: str, traffic: TrafficEncryption, option: str
) -> None:
    installation, _ = create_node(tmp_path)
    with pytest.raises(Conflict, match=option):
        find_first_node(installation, name, host, prefix, traffic)


def test_joined_node_matches_only_its_clusters_token_until_it_is_removed(tmp_path: Path) -> None:
    installation, token = create_node(tmp_path / "own")
    config = msgspec.structs.replace(installation.load_config(), authority="")
    installation.config_path.write_bytes(msgspec.json.encode(config))
    assert find_joined_node(installation, token, "", "") == config
    with pytest.raises(Conflict, match="another cluster"):
        find_joined_node(installation, create_node(tmp_path / "other")[1], "", "")
    with pytest.raises(Conflict, match="did not create"):
        find_first_node(installation, "", "", "", "")
    (installation.data_dir / REMOVED_MARKER_FILE).touch()
    with pytest.raises(Conflict, match="has been removed"):
        find_joined_node(installation, token, "", "")


def test_node_is_not_set_up_again_even_if_its_configuration_is_damaged(tmp_path: Path) -> None:
    with pytest.raises(MillError, match="is not a cluster node yet"):
        NodeInstallation(tmp_path).load_config()
    installation, _ = create_node(tmp_path)
    with pytest.raises(Conflict, match="is already node node-1"):
        installation.check_not_initialized()
    installation.config_path.write_text("{")
    with pytest.raises(MillError, match="cannot read the node configuration"):
        installation.check_not_initialized()


def test_second_agent_does_not_get_the_data_directory(tmp_path: Path) -> None:
    installation = NodeInstallation(tmp_path)
    with acquire_agent_lock_file(installation):
        with (
            pytest.raises(Conflict, match="already running"),
            acquire_agent_lock_file(installation),
        ):
            pass
        assert int((tmp_path / "lock").read_text()) == os.getpid()


def test_node_needs_root_and_its_programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    for user, reason in ((1000, "a node needs root"), (0, "runc.* are not installed")):
        monkeypatch.setattr(os, "geteuid", lambda user=user: user)
        with pytest.raises(MillError, match=reason):
            check_prerequisites()


def test_node_needs_an_address_of_its_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_arguments: object) -> None:
        raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")

    config = create_node(tmp_path)[0].load_config()
    monkeypatch.setattr(socket.socket, "bind", refuse)
    with pytest.raises(MillError, match=f"no longer has {HOST}"):
        check_machine_has_address(config)
    with pytest.raises(MillError, match="is not an IPv4 address of this machine"):
        resolve_advertise_address(HOST)


@pytest.mark.programs("restic")
async def test_rebuild_needs_a_readable_store(tmp_path: Path) -> None:
    for location, reason in (("backups", "invalid backup location"), (str(tmp_path), "no backup")):
        with pytest.raises(MillError, match=reason):
            await check_backup_is_readable(RebuildRequest(location=location, password="secret"))
    assert not list(tmp_path.iterdir())

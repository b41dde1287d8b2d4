"""`--if-needed` accepts only the node that the command would have created."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from reconciler.api.token_formats import JoinToken, format_join_token
from reconciler.errors import Conflict
from reconciler.fsm.commands import TrafficEncryption
from reconciler.machine.existing_node import find_first_node, find_joined_node
from reconciler.machine.installation import NodeInstallation, bootstrap_cluster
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

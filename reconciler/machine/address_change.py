"""`mill agent --advertise`: move a stopped node to another IP address of its machine."""

from __future__ import annotations

import asyncio
import errno
import socket
import time
from pathlib import Path

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.errors import MillError, Unavailable
from reconciler.executor.leader.nodes.address_change import request_address_change
from reconciler.executor.leader.nodes.ca import host_of_address
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.machine.installation import NodeInstallation
from reconciler.node.config import NodeConfig
from reconciler.node.membership_tracking import SavedNodeAddress, list_known_peers
from reconciler.pki.certificates import load_identity
from reconciler.raft.disk_and_quorum_recovery import read_stored_voters
from reconciler.util.files import write_private_file

log = structlog.get_logger()

LEADER_WAIT_S = 30.0
RETRY_DELAY_S = 1.0


def check_machine_has_address(config: NodeConfig) -> None:
    """Raise MillError if the node's address no longer belongs to this machine."""
    host = config.local_peer.host
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            raise MillError(
                f"this machine no longer has {host}, the address of {config.name}",
                hint="bring that address back, or stop the agent and run it once with the new "
                "one: mill agent --advertise IP",
            ) from error


async def change_address(
    installation: NodeInstallation, config: NodeConfig, host: str, *, is_recovering: bool
) -> NodeConfig:
    """Store the node's new address, and return its configuration. Raises MillError.

    The leader must know first: a node that the cluster lists at another address takes itself for
    removed. A node that is the only voter records its address when it leads again. It may be a copy
    of a machine that still runs, so it becomes a new writer of backups.
    """
    if host == config.local_peer.host:
        return config
    peers = list_known_peers(config)
    is_only_voter = read_stored_voters(Path(config.data) / "log") == (config.name,)
    changes = config.address_changes
    if peers and not (is_only_voter or is_recovering):
        await _tell_leader(config, peers, host)
    else:
        changes += (f"{host}-{round(time.time() * 1000)}",)
        log.warning("node_may_be_a_copy", node=config.name, old=config.local_peer.host)
    moved = tuple(
        replace(peer, host=host) if peer.name == config.name else peer for peer in config.peers
    )
    # The stored configuration, unlike `config`, has none of this start's options.
    stored = replace(installation.load_config(), peers=moved, address_changes=changes)
    write_private_file(installation.config_path, msgspec.json.encode(stored))
    log.warning("address_changed", node=config.name, old=config.local_peer.host, new=host)
    return replace(config, peers=moved, address_changes=changes)


async def _tell_leader(config: NodeConfig, peers: list[SavedNodeAddress], host: str) -> None:
    identity = load_identity(Path(config.data) / "identity")
    credentials = PeerCredentials(identity.ca_pem, identity.cert_pem, identity.key_pem)

    async def tell(peer: SavedNodeAddress) -> str:
        address = f"{host_of_address(peer.api)}:{config.local_peer.agent_port}"
        return await request_address_change(credentials, peer.name, address, host)

    log.info("address_change_requested", node=config.name, new=host)
    deadline = asyncio.get_running_loop().time() + LEADER_WAIT_S
    while all(errors := await asyncio.gather(*map(tell, peers))):
        if asyncio.get_running_loop().time() > deadline:
            raise Unavailable(
                f"cannot change the address of {config.name}: no leader has accepted it "
                f"({'; '.join(errors[:3])})",
                hint="a majority of the nodes must be running at the addresses that this node "
                "knows; if that is no longer possible, see mill agent --recover",
            )
        await asyncio.sleep(RETRY_DELAY_S)

"""Decide whether this machine already is the node that `mill init` or `mill join` would create,
for `--if-needed`.

Only local files are read, so the decision is the same if the cluster is down or the join token is
used up.
"""

from __future__ import annotations

from reconciler.api.token_formats import parse_join_token
from reconciler.errors import Conflict
from reconciler.fsm.commands import TrafficEncryption
from reconciler.machine.installation import NodeInstallation
from reconciler.node.config import NodeConfig
from reconciler.node.membership_tracking import is_node_marked_removed
from reconciler.pki.certificates import certificate_fingerprint, load_identity

_LEAVE_HINT = "to set this machine up again, first remove it from its cluster with: mill leave"


def find_first_node(
    installation: NodeInstallation,
    name: str,
    host: str,
    prefix: str,
    traffic: TrafficEncryption,
) -> NodeConfig | None:
    """Return the configuration of the node that an earlier `mill init` created, or None if this
    machine is not a node. Empty arguments match any value.

    Raises Conflict if the machine joined a cluster instead, or was set up with other values.
    """
    config = _find_node(installation, name, host)
    if config is None:
        return None
    if not config.authority:
        raise Conflict(
            f"this machine is already node {config.name} of {config.cluster}, which it joined "
            "and did not create",
            at=str(installation.data_dir),
            hint=_LEAVE_HINT,
        )
    _check_option(config, "--cidr", prefix, config.prefix or "the default")
    if traffic and traffic != config.traffic:
        raise Conflict(
            f"this machine already created {config.cluster} without --no-encryption",
            at=str(installation.data_dir),
            hint=f"omit --no-encryption; {_LEAVE_HINT}",
        )
    return config


def find_joined_node(
    installation: NodeInstallation, token: str, name: str, host: str
) -> NodeConfig | None:
    """Return this machine's configuration if it is a node of the cluster that issued the join
    token, or None if it is not a node. An empty `name` or `host` matches any value.

    Raises Conflict if the machine is in another cluster, or has another name or address.
    """
    fingerprint = parse_join_token(token).fingerprint
    config = _find_node(installation, name, host)
    if config is None:
        return None
    ca_pem = load_identity(installation.data_dir / "identity").ca_pem
    if certificate_fingerprint(ca_pem) != fingerprint:
        raise Conflict(
            f"this machine is already node {config.name} of {config.cluster}, but the join token "
            "is for another cluster",
            at=str(installation.data_dir),
            hint=f"check the token; {_LEAVE_HINT}",
        )
    return config


def _find_node(installation: NodeInstallation, name: str, host: str) -> NodeConfig | None:
    if not installation.config_path.exists():
        return None
    config = installation.load_config()
    if is_node_marked_removed(installation.data_dir):
        raise Conflict(
            f"this machine was node {config.name} of {config.cluster}, but has been removed",
            at=str(installation.data_dir),
            hint="clean it up with mill leave, then run this command again",
        )
    _check_option(config, "--name", name, config.name)
    _check_option(config, "--advertise", host, config.local_peer.host)
    return config


def _check_option(config: NodeConfig, option: str, requested: str, actual: str) -> None:
    if requested and requested != actual:
        raise Conflict(
            f"this machine is already node {config.name} of {config.cluster}, and its {option} "
            f"is {actual}, not {requested[:80]}",
            at=config.data,
            hint=f"correct {option}; {_LEAVE_HINT}",
        )

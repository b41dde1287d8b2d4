"""Explain why the agent on this machine does not respond, and how to start it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from reconciler.api.address import address_to_base_url
from reconciler.cli import contexts
from reconciler.cli.contexts import MACHINE_DATA_DIR
from reconciler.cli.platform_check import can_run_node
from reconciler.errors import MillError

if TYPE_CHECKING:
    from reconciler.machine.installation import NodeInstallation


def explain_local_agent_outage(cluster: contexts.ClusterContext) -> MillError | None:
    """Return an error that explains why this machine's node does not respond, and how to fix it.

    Returns None if the CLI's cluster addresses do not include this node, or this user cannot
    inspect it.
    """
    if not can_run_node():
        return None
    from reconciler.machine.installation import (
        NodeInstallation,
        find_agent_pid,
        find_installed_systemd_unit,
        find_unmounted_disk_error,
    )

    installation = NodeInstallation(Path(cluster.data or MACHINE_DATA_DIR))
    try:
        if (
            cluster.data
            and not installation.config_path.exists()
            and (missing := find_unmounted_disk_error(installation))
        ):
            return missing
        config = installation.load_config() if installation.config_path.exists() else None
        pid = find_agent_pid(installation)
    except MillError, OSError:
        return None
    requested_addresses = {
        address_to_base_url(address).partition("://")[2] for address in cluster.addresses
    }
    if config is None or requested_addresses.isdisjoint(
        {config.local_peer.api_address, f"127.0.0.1:{config.local_peer.api_port}"}
    ):
        return None
    if last := explain_last_agent_failure(installation, is_restarting=pid is not None):
        return last
    if pid is not None:
        return MillError(
            f"the agent of {config.name} is running (pid {pid}) but is not responding",
            at=str(installation.data_dir),
            hint="it may still be starting; check its terminal, "
            "or its log with: journalctl -u mill",
        )
    start = (
        ("systemctl start mill; if it exits again, check its log with: journalctl -u mill")
        if find_installed_systemd_unit() and installation.data_dir == MACHINE_DATA_DIR
        else format_agent_command(installation.data_dir)
    )
    return MillError(
        f"the agent is not running on this machine (node {config.name} of {config.cluster})",
        at=str(installation.data_dir),
        hint=f"start it with: {start}",
    )


def explain_last_agent_failure(
    installation: NodeInstallation, *, is_restarting: bool
) -> MillError | None:
    """Return an error that explains why the agent last exited, or None. Needs root. `is_restarting`
    means that an attempt is in progress, which does not count as a failure.
    """
    from reconciler.node.failed_start_tracking import load_start_attempts
    from reconciler.util.clock import format_rfc3339

    last = load_start_attempts(installation.run_dir)
    if not last.reason:
        return None
    failures = last.begun - is_restarting
    summary = (
        f"keeps failing: it has exited {failures} times, most recently"
        if failures > 1
        else "exited"
    )
    hint = f"{last.hint}; " if last.hint else ""
    log = (
        "journalctl -u mill"
        if installation.data_dir == MACHINE_DATA_DIR
        else "the agent's terminal"
    )
    return MillError(
        f"the agent of {installation.load_config().name} {summary} at "
        f"{format_rfc3339(last.ended_ms)}: {last.reason}",
        at=str(installation.data_dir),
        hint=f"{hint}for details, see its log: {log}",
    )


def format_agent_command(data: Path) -> str:
    return "mill agent" if data == MACHINE_DATA_DIR else f"mill agent --data {data}"

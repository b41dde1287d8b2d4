"""Describe what `mill leave` affects, and what is left to do afterwards.

The facts come from the node's own copy of the state, so they need neither a leader nor a quorum.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from reconciler.api.address import address_to_base_url, parse_host
from reconciler.api.server.login_codes import compute_ca_fingerprint
from reconciler.api.token_formats import MAX_LOGIN_ADDRESSES, LoginCode, format_login_code
from reconciler.executor.containerd.anonymous_volumes import DATA_DIR
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CLUSTER_BACKUP_KEY, VolumeBackups, persistent_volumes
from reconciler.ledger.last_known_state import load_last_known_state
from reconciler.machine import user_data
from reconciler.node.config import NodeConfig
from reconciler.node.membership_tracking import is_node_marked_removed
from reconciler.plan.backups.policies import find_backup_location
from reconciler.plan.capacity import find_node_for_task_run
from reconciler.plan.placement_constraints import common_eligible_nodes
from reconciler.plan.public_hosts import list_public_hosts


class LeaveReport(msgspec.Struct, frozen=True):
    """The lines to print after a leave. `warnings` are about data that only this machine has.

    There are `steps` only if another node is known to remain.
    """

    kept: list[str]
    warnings: list[str]
    steps: list[str]
    login: str


def may_be_member(config: NodeConfig) -> bool:
    """Return True unless the node knows that its cluster has removed it."""
    if is_node_marked_removed(Path(config.data)):
        return False
    try:
        return config.name in load_last_known_state(Path(config.data)).nodes
    except Exception:  # noqa: BLE001  # a damaged node must still be able to leave
        return True


def describe_effects(config: NodeConfig, *, is_draining: bool) -> list[str]:
    """Return the lines to print before a leave starts."""

    def describe_workloads() -> Iterator[str]:
        state = load_last_known_state(Path(config.data))
        yield from describe_stopping_services(state, config.name, is_draining=is_draining)
        yield from describe_unplaceable_tasks(state, config.name)
        yield from describe_local_stores(state, config.local_peer.host)

    def describe_data() -> Iterator[str]:
        can_recover = is_draining or may_be_member(config)
        for directory, description in user_data.describe_container_data(Path(config.data)):
            advice = f"to recover it first, press Ctrl-C and run: mill volume keep {directory.name}"
            if not can_recover:
                advice = "its files stay on this machine"
            yield f"{description} does not move; {advice}"

    return [
        *_list_or_warn("the affected services, tasks and backups", describe_workloads),
        *_list_or_warn("the rescues", describe_data),
        describe_deleted_logs(config),
    ]


def describe_deleted_logs(config: NodeConfig) -> str:
    return f"leaving deletes the container logs and the audit log of {config.name}"


def describe_stopping_services(state: State, node: str, *, is_draining: bool) -> Iterator[str]:
    """Name the services that stop, except for those whose volumes the drain itself announces."""
    for name in sorted({alloc.service for alloc in state.active_allocs_on_node(node)}):
        spec = state.live_spec(name)
        if spec is None or not is_draining:
            yield f"{name} stops on {node}"
        elif spec.per_node and common_eligible_nodes(state, [spec]) <= {node}:
            yield f"{name} stops, and matches no other node"
        elif spec.singleton and not persistent_volumes(spec):
            yield f"{name} stops until it has started on another node, because it is a singleton"


def describe_unplaceable_tasks(state: State, node: str) -> Iterator[str]:
    """Name the tasks that fit no node except `node`, even after its volumes have moved."""
    remaining = replace(
        state,
        nodes={name: record for name, record in state.nodes.items() if name != node},
        volumes={name: record for name, record in state.volumes.items() if record.node != node},
    )
    if not remaining.nodes:
        return
    for name, task in sorted(state.tasks.items()):
        placement = find_node_for_task_run(remaining, state.task_specs[task.spec_hash], task.digest)
        if not isinstance(placement, str):
            yield (
                f"task {name} fits no other node ({placement.text}); change the task, or give a "
                "node the label, folder or capacity that it needs"
            )


def describe_local_stores(state: State, host: str) -> Iterator[str]:
    """Name the backup stores on this machine, whose address is `host`."""
    locations = {CLUSTER_BACKUP_KEY: state.store.location} if state.store else {}
    locations |= {name: find_backup_location(state, name)[0] for name in sorted(state.volumes)}
    for name, location in locations.items():
        if not is_store_on_machine(location, host, state.backups.get(name, VolumeBackups())):
            continue
        advice = f"change `to` in the backup block of volume {name}"
        if name == CLUSTER_BACKUP_KEY:
            advice = "choose another store with: mill volume store LOCATION"
        yield f"the backup store {location} stays on this machine; copy its backups, and {advice}"


def is_store_on_machine(location: str, host: str, backups: VolumeBackups) -> bool:
    """Return True for a server at `host`, or a directory that is not known as a network mount."""
    if location.startswith("/"):
        return not backups.is_remote and Path(location).is_dir()
    return not {host, "localhost", "127.0.0.1"}.isdisjoint(re.split(r"[/:@]", location))


def build_leave_report(
    config: NodeConfig,
    addresses: Sequence[str],
    failures: Sequence[str],
    *,
    needs_removal: bool = False,
) -> LeaveReport:
    """Describe a node whose containers are removed, before its state is deleted.

    `addresses` are the remaining nodes' APIs, if known. `failures` are the failed rescues.
    """
    data_dir = Path(config.data)
    kept = [f"kept volume data: {path}" for path in user_data.list_volume_dirs(data_dir)]
    kept += [f"kept backups: {path}" for path in user_data.list_backup_stores(data_dir)]
    warnings = [
        f"{description} exists only on this machine; copy the files that you need from "
        f"{directory / DATA_DIR}"
        for directory, description in user_data.describe_container_data(data_dir)
    ]
    warnings += [*user_data.describe_failed_rescues(data_dir), *failures]
    login = ""
    try:
        login = _build_login_code(config, addresses) if addresses else ""
    except (OSError, ValueError) as error:
        warnings.append(f"cannot read the cluster's CA for a login line: {error}")
    steps = _list_manual_steps(config, addresses)
    if steps and needs_removal:
        steps.insert(0, f"once another node lists this one as down, run: mill remove {config.name}")
    return LeaveReport(kept, warnings, steps, login)


def _build_login_code(config: NodeConfig, addresses: Sequence[str]) -> str:
    fingerprint = compute_ca_fingerprint(Path(config.data, "identity/ca.pem").read_bytes())
    listed = tuple(addresses[:MAX_LOGIN_ADDRESSES])
    return format_login_code(LoginCode(config.cluster, listed, token="", fingerprint=fingerprint))


def _list_manual_steps(config: NodeConfig, addresses: Sequence[str]) -> list[str]:
    state = State()
    host = config.local_peer.host

    def describe_problems() -> Iterator[str]:
        nonlocal state
        state = load_last_known_state(Path(config.data))
        yield from describe_unplaceable_tasks(state, config.name)
        yield from describe_local_stores(state, host)

    steps = _list_or_warn("the affected tasks and backups", describe_problems)
    if not addresses and state.nodes.keys() <= {config.name}:
        return []  # no cluster is known to remain
    names = ", ".join(list_public_hosts(state)) or "your hosts"
    targets = ", ".join(sorted(set(map(parse_host, addresses)))) or "the remaining nodes"
    steps += [
        f"point the DNS records of {names}, or your load balancer, at {targets} instead of {host}",
        "at your forge, change each webhook whose URL leads to this machine",
        "in each clone whose git remote is this machine, log in again, and run: mill git remote",
    ]
    if addresses:
        steps.append(f"for CI, set MILL_ADDRESS to {address_to_base_url(addresses[0])}")
    return steps


def _list_or_warn(subject: str, produce: Callable[[], Iterable[str]]) -> list[str]:
    lines: list[str] = []
    try:
        lines.extend(produce())
    except Exception as error:  # noqa: BLE001  # a damaged node must still be able to leave
        lines.append(f"warning: cannot look up {subject}: {error}")
    return lines

"""Stop everything that a node's agent leaves running: first containers, each with its stop timeout,
then Envoy, DNS, the log process and containerd.

The data stays until `wipe_data_dir`, so a new agent can resume from it. `python -m
reconciler.machine.teardown` tears down this machine's node when the package is removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import shutil
import sys
import time
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from itertools import starmap
from pathlib import Path

import structlog

from reconciler.edge.dns.process_control import DnsProcess
from reconciler.edge.envoy.process import stop_all_envoys
from reconciler.errors import MillError
from reconciler.executor.agent.alloc_supervisor import lease_path_for
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.singleton_lease import read_lease_expiry, write_lease_expiry
from reconciler.executor.agent.start_request_store import load_start_requests, mark_planned_shutdown
from reconciler.executor.containerd import containers
from reconciler.executor.containerd.anonymous_volumes import orphaned_volumes_dir
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.daemon import find_daemon_pid, start_daemon, stop_daemon
from reconciler.executor.containerd.file_rescue import forget_health_changes, rescues_dir
from reconciler.executor.rpc.messages import StartRequest
from reconciler.fsm.state import State
from reconciler.ledger.last_known_state import load_last_known_state
from reconciler.machine.installation import NodeInstallation, find_agent_pid
from reconciler.machine.user_data import list_user_data
from reconciler.net import network_namespace_setup, wireguard
from reconciler.net.host_uplink_and_routes import stop_slirp
from reconciler.node.config import NodeConfig
from reconciler.plan.alloc_stops import list_database_allocs, plan_alloc_stop_order

log = structlog.get_logger()

DEFAULT_STOP_TIMEOUT_S = 10.0
"""The stop timeout of a container whose start request is lost."""
SHUTDOWN_MARGIN_S = 20.0
"""The time that stopping needs in addition to the stop timeouts."""
FENCE_NOTICE_S = 3.0
"""A singleton that is still waiting for its turn is signalled this long before its lease expires.
It and its dependents then each have about half of the time until the log process kills it.
"""

StopWaves = Sequence[Mapping[str, float]]
"""Groups of allocations that stop together, each with its seconds from the stop signal to SIGKILL.
"""


async def tear_down_node(
    config: NodeConfig,
    state: State,
    extend_timeout: Callable[[float], None] = lambda _seconds: None,
    *,
    is_state_current: bool = True,
    deadline: float = math.inf,
) -> None:
    """Stop all containers and helper processes of a node whose agent has exited with `state`."""
    mark_planned_shutdown(Path(config.data) / "allocs")
    await stop_in_waves(
        [config],
        plan_alloc_stop_order(state, config.name),
        extend_timeout,
        is_whole_cluster=is_state_current and state.nodes.keys() == {config.name},
        deadline=deadline,
        databases=list_database_allocs(state, config.name),
    )
    await stop_companion_processes(config)
    await asyncio.to_thread(stop_daemon, config.containerd_dir)


async def stop_companion_processes(config: NodeConfig) -> None:
    """Stop a node's Envoy, DNS and log processes, and remove its uplink and tunnels."""
    await stop_slirp(config.network_layout)
    if config.overlay == "vxlan":
        await wireguard.remove_all_interfaces(config.network_layout)
    await stop_all_envoys(Path(config.run) / "envoy")
    await DnsProcess(Path(config.run) / "dns", ()).stop()
    await LogStore(Path(config.data) / "logs").stop()


async def remove_containers(config: NodeConfig) -> None:
    """Remove all of a node's containers at once, with their networks, if its containerd
    is running.
    """
    if find_daemon_pid(config.containerd_dir) is None:
        return
    async with create_containerd_client(config) as client:
        await client.ensure_namespace()
        states = await containers.list_containers(client)
        await asyncio.gather(*(containers.remove_container(client, state.id) for state in states))
    for alloc in await network_namespace_setup.list_container_networks(config.network_layout):
        await network_namespace_setup.remove_container_network(config.network_layout, alloc)


async def rescue_remaining_containers(config: NodeConfig) -> list[str]:
    """Kill and remove a node's containers, which keeps the data that they wrote outside their
    volumes. Return a message for each failure.
    """
    failures: list[str] = []

    async def remove(client: ContainerdClient, alloc: str) -> None:
        try:
            await containers.remove_container(client, alloc)
        except Exception as error:  # noqa: BLE001  # the other containers may have data too
            failures.append(f"the rescue of the files of {alloc} failed: {error}")

    if not config.containerd_dir.is_dir():
        return []
    try:
        await asyncio.to_thread(start_daemon, config.containerd_dir)  # as after a power cut
        async with create_containerd_client(config) as client:
            states = await containers.list_containers(client)
            await asyncio.gather(*(remove(client, state.id) for state in states))
    except (MillError, OSError) as error:
        failures.append(f"the rescue of the containers' files failed: {error}")
    return failures


def wipe_data_dir(data_dir: Path, *last_files: str) -> list[Path]:
    """Delete the contents of a node's data directory, ending with `last_files` in their order.
    Users' data is kept for them to delete; return its directories.

    Raises MillError, and keeps `last_files`, if another file cannot be deleted. Empty directories
    may remain, because they can be mount points.
    """
    kept = list_user_data(data_dir)
    last_paths = [data_dir / name for name in last_files]
    for entry in data_dir.iterdir():
        if entry.is_dir() and not any(path.is_relative_to(entry) for path in kept):
            shutil.rmtree(entry, ignore_errors=True)
    forget_health_changes(rescues_dir(data_dir))
    for path in [*(set(iter_node_files(data_dir)) - set(last_paths)), *last_paths]:
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            raise MillError(
                f"cannot delete {path}: {error.strerror}",
                hint="delete the file or unmount its file system, then run the command again",
            ) from error
    with contextlib.suppress(OSError):
        data_dir.rmdir()
    return kept


def iter_node_files(data_dir: Path) -> Iterator[Path]:
    """Yield the files in a node's data directory, except for the trees with users' data."""
    spared = {
        "volumes",
        *(path.relative_to(data_dir).parts[0] for path in list_user_data(data_dir)),
    }
    for directory, subdirectories, names in os.walk(data_dir):
        if Path(directory) == data_dir:
            subdirectories[:] = set(subdirectories) - spared
        yield from (Path(directory, name) for name in names)


def create_containerd_client(config: NodeConfig) -> ContainerdClient:
    client = ContainerdClient(
        Path(config.containerd),
        config.namespace,
        runc_root=Path(config.runc_root),
        orphaned_volumes_dir=orphaned_volumes_dir(config.data),
        rescues_dir=rescues_dir(config.data),
    )
    client.limits_rescues = False  # a rename takes no space, and the next agent applies the limits
    return client


async def stop_in_waves(
    configs: Sequence[NodeConfig],
    waves: StopWaves,
    extend_timeout: Callable[[float], None] = lambda _seconds: None,
    *,
    is_whole_cluster: bool = False,
    deadline: float = math.inf,
    databases: Container[str] = (),
) -> None:
    """Stop and remove the containers of nodes whose agents have exited, one wave after another.

    Containers in no wave stop first. Each gets the longer of its own and its wave's timeout.
    `extend_timeout` is called with the seconds that the next step may take. `is_whole_cluster`
    means that no other member exists, which could start a singleton's replacement. `deadline` is
    the monotonic time at which the machine is turned off by force; earlier waves leave the
    `databases` their time before it.
    """
    clients: dict[str, ContainerdClient] = {}
    requests: dict[str, StartRequest] = {}
    leases: dict[str, Path] = {}
    async with contextlib.AsyncExitStack() as stack:
        for config in configs:
            if find_daemon_pid(config.containerd_dir) is None:
                continue
            allocs_dir = Path(config.data) / "allocs"
            saved = load_start_requests(allocs_dir)
            requests |= saved
            leases |= {alloc: lease_path_for(allocs_dir) for alloc in saved if saved[alloc].leased}
            if is_whole_cluster:
                _extend_leases(leases.values(), SHUTDOWN_MARGIN_S)
            client = await stack.enter_async_context(create_containerd_client(config))
            clients |= {state.id: client for state in await containers.list_containers(client)}
        pending = _resolve_stop_timeouts(waves, clients.keys(), requests)
        group = await stack.enter_async_context(asyncio.TaskGroup())
        stops: dict[str, asyncio.Task[None]] = {}

        def stop(alloc: str, timeout_s: float) -> asyncio.Task[None]:
            if alloc not in stops:
                stops[alloc] = group.create_task(_stop(clients[alloc], alloc, timeout_s))
            return stops[alloc]

        async def stop_before_fence(alloc: str, timeout_s: float) -> None:
            signal_at = read_lease_expiry(leases[alloc]) - FENCE_NOTICE_S
            await asyncio.sleep(max(0.0, signal_at - time.monotonic()))
            stop(alloc, timeout_s)

        fences = [
            group.create_task(stop_before_fence(alloc, timeout_s))
            for planned in pending
            for alloc, timeout_s in planned.items()
            if alloc in leases and not is_whole_cluster
        ]
        while pending:
            wave = limit_first_wave(pending, databases, deadline - time.monotonic())
            del pending[0]
            step_s = max(wave.values()) + SHUTDOWN_MARGIN_S
            extend_timeout(step_s)
            if is_whole_cluster:
                _extend_leases(leases.values(), step_s)
            log.info("stopping", allocs=", ".join(sorted(wave)))
            await asyncio.wait([stop(alloc, timeout_s) for alloc, timeout_s in wave.items()])
        for fence in fences:
            fence.cancel()


def limit_first_wave(
    waves: StopWaves, databases: Container[str], remaining_s: float
) -> Mapping[str, float]:
    """Return the first wave, with timeouts that leave the later waves enough of `remaining_s`."""
    first, *later = waves
    if not later:
        return first
    remaining_s -= sum_reserved_stop_time_s(later, databases)
    limit_s = max(remaining_s, DEFAULT_STOP_TIMEOUT_S)
    return {alloc: min(timeout_s, limit_s) for alloc, timeout_s in first.items()}


def sum_reserved_stop_time_s(waves: StopWaves, databases: Container[str]) -> float:
    """Return the time that earlier steps of a shutdown must leave for these waves.

    A database needs its whole timeout. Every container keeps at least the default timeout.
    """

    def get_guaranteed_s(alloc: str, timeout_s: float) -> float:
        return timeout_s if alloc in databases else min(timeout_s, DEFAULT_STOP_TIMEOUT_S)

    return sum(max(starmap(get_guaranteed_s, wave.items())) + SHUTDOWN_MARGIN_S for wave in waves)


def _resolve_stop_timeouts(
    waves: StopWaves, existing: Collection[str], requests: Mapping[str, StartRequest]
) -> list[dict[str, float]]:
    """Return the waves of the existing containers, starting with those that are in no wave."""
    own_s = {alloc: request.stop_timeout_ms / 1000 for alloc, request in requests.items()}
    resolved = (
        {
            alloc: max(timeout_s, own_s.get(alloc, DEFAULT_STOP_TIMEOUT_S))
            for alloc, timeout_s in wave.items()
            if alloc in existing
        }
        for wave in (dict.fromkeys(set(existing).difference(*waves), 0.0), *waves)
    )
    return [wave for wave in resolved if wave]


def _extend_leases(lease_paths: Iterable[Path], seconds: float) -> None:
    """Keep the log process from killing singletons for this long, now that no agent renews."""
    for path in set(lease_paths):
        try:
            write_lease_expiry(path.resolve(), time.monotonic() + seconds)
        except OSError as error:
            log.warning("lease_not_kept", path=str(path), reason=str(error))


async def _stop(client: ContainerdClient, alloc: str, timeout_s: float) -> None:
    try:
        await containers.remove_container(client, alloc, timeout_s)
    except Exception as error:  # noqa: BLE001  # the other containers must still get their time
        log.warning("not_stopped", alloc=alloc, reason=str(error))


async def _tear_down_installation(installation: NodeInstallation) -> None:
    config = installation.load_config()
    try:
        state = load_last_known_state(installation.data_dir)
    except (MillError, OSError) as error:
        sys.stderr.write(f"warning: the containers stop together, and not in order: {error}\n")
        state = State()
    await tear_down_node(config, state)
    await network_namespace_setup.remove_node_network(config.network_layout)
    await network_namespace_setup.remove_all_namespaces(config.tag)


def main() -> int:
    """Tear down this machine's node. Return 0 on success, or print the error and return 1."""
    installation = NodeInstallation()
    try:
        if find_agent_pid(installation) is not None:
            raise MillError(
                "cannot remove this machine's node: the agent is still running",
                hint="stop it with: systemctl stop mill",
            )
        asyncio.run(_tear_down_installation(installation))
    except (MillError, OSError) as error:
        sys.stderr.write(f"error: {error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())

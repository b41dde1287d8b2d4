"""Stop everything that a node's agent leaves running: first containers, each with its stop timeout,
then Envoy, DNS, the log process and containerd.

The data stays until `wipe_data_dir`, so a new agent can resume from it. `python -m
reconciler.machine.teardown` tears down this machine's node when the package is removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import structlog

from reconciler.edge.dns.process_control import DnsProcess
from reconciler.edge.envoy.process import stop_all_envoys
from reconciler.errors import MillError
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.start_request_store import load_start_requests
from reconciler.executor.agent.volumes import DELETED_SUFFIX
from reconciler.executor.containerd import containers
from reconciler.executor.containerd.anonymous_volumes import orphaned_volumes_dir
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.daemon import find_daemon_pid, stop_daemon
from reconciler.executor.containerd.rootfs import PARTIAL_SUFFIX
from reconciler.machine.installation import NodeInstallation, find_agent_pid
from reconciler.net import network_namespace_setup, wireguard
from reconciler.net.host_uplink_and_routes import stop_slirp
from reconciler.node.config import NodeConfig

log = structlog.get_logger()

DEFAULT_STOP_TIMEOUT_S = 10.0
"""The stop timeout of a container whose start request is lost."""
SHUTDOWN_MARGIN_S = 20.0
"""The time that stopping needs in addition to the stop timeouts."""

StopWaves = Sequence[Mapping[str, float]]
"""Groups of allocations that stop together, each with its seconds from the stop signal to SIGKILL.
"""


async def tear_down_node(
    config: NodeConfig,
    waves: StopWaves = (),
    extend_timeout: Callable[[float], None] = lambda _seconds: None,
) -> None:
    """Stop all containers and helper processes of a node whose agent has exited."""
    await stop_in_waves([config], waves, extend_timeout)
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


def wipe_data_dir(data_dir: Path, *last_files: str) -> list[Path]:
    """Delete the contents of a node's data directory, ending with `last_files` in their order.
    Volume data is kept for the user to delete; return its directories.

    Raises MillError, and keeps `last_files`, if another file cannot be deleted. Empty directories
    may remain, because they can be mount points.
    """
    volumes = data_dir / "volumes"
    volume_dirs = (
        sorted(
            path
            for path in volumes.iterdir()
            if path.is_dir()
            and any(path.iterdir())
            and path.suffix not in (PARTIAL_SUFFIX, DELETED_SUFFIX)
            and not path.name.startswith(".")
        )
        if volumes.is_dir()
        else []
    )
    last_paths = [data_dir / name for name in last_files]
    for entry in data_dir.iterdir():
        if entry.is_dir() and (entry != volumes or not volume_dirs):
            shutil.rmtree(entry, ignore_errors=True)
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
    return volume_dirs


def iter_node_files(data_dir: Path) -> Iterator[Path]:
    """Yield the files in a node's data directory, except for volume data."""
    for directory, subdirectories, names in os.walk(data_dir):
        if Path(directory) == data_dir and "volumes" in subdirectories:
            subdirectories.remove("volumes")
        yield from (Path(directory, name) for name in names)


def create_containerd_client(config: NodeConfig) -> ContainerdClient:
    return ContainerdClient(
        Path(config.containerd),
        config.namespace,
        runc_root=Path(config.runc_root),
        orphaned_volumes_dir=orphaned_volumes_dir(config.data),
    )


async def stop_in_waves(
    configs: Sequence[NodeConfig],
    waves: StopWaves,
    extend_timeout: Callable[[float], None] = lambda _seconds: None,
) -> None:
    """Stop and remove the containers of nodes whose agents have exited, one wave after another.

    Containers in no wave stop first. Each gets the longer of its own and its wave's timeout.
    `extend_timeout` is called with the seconds that the next step may take.
    """
    clients: dict[str, ContainerdClient] = {}
    own_timeouts_s: dict[str, float] = {}
    async with contextlib.AsyncExitStack() as stack:
        for config in configs:
            if find_daemon_pid(config.containerd_dir) is None:
                continue
            client = await stack.enter_async_context(create_containerd_client(config))
            clients |= {state.id: client for state in await containers.list_containers(client)}
            for alloc, request in load_start_requests(Path(config.data) / "allocs").items():
                own_timeouts_s[alloc] = request.stop_timeout_ms / 1000
        for wave in (dict.fromkeys(set(clients).difference(*waves), 0.0), *waves):
            remaining = {
                alloc: max(timeout_s, own_timeouts_s.get(alloc, DEFAULT_STOP_TIMEOUT_S))
                for alloc, timeout_s in wave.items()
                if alloc in clients
            }
            if not remaining:
                continue
            extend_timeout(max(remaining.values()) + SHUTDOWN_MARGIN_S)
            log.info("stopping", allocs=", ".join(sorted(remaining)))
            results = await asyncio.gather(
                *(
                    containers.remove_container(clients[alloc], alloc, grace)
                    for alloc, grace in remaining.items()
                ),
                return_exceptions=True,
            )
            for alloc, result in zip(remaining, results, strict=True):
                if isinstance(result, BaseException):
                    log.warning("not_stopped", alloc=alloc, reason=str(result))


async def _tear_down_installation(installation: NodeInstallation) -> None:
    config = installation.load_config()
    await tear_down_node(config)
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

"""Reboot, drain and remove the machines of a simulated stack, with the code that a machine runs."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.api.client import Client
from reconciler.cli.commands.nodes import format_drain_step
from reconciler.errors import MillError, Unavailable
from reconciler.machine import agent_main, join_and_leave
from tests.releases.cluster import ADMIN_TOKEN, PEERS
from tests.releases.ordinary_stack import Stack

BOOT_S = 25
"""Long enough for the node to be marked down."""


def list_nodes(stack: Stack, workload: str, change: str = "v1") -> list[str]:
    """Return the node of each running container of a workload that has a change."""
    return [
        node
        for node, runtime in stack.cluster.runtimes.items()
        for request in runtime.list_running()
        if request.service == workload and change in runtime.versions[request.alloc].tag.split(".")
    ]


def drain(stack: Stack, node: str, options: str = "") -> bool:
    stack.cluster.log.allows_transfers = True
    is_drained = stack.run(f"mill drain {node} {options}").code == 0
    assert not (is_drained and stack.cluster.runtimes[node].list_running()), "a container is left"
    return is_drained


def leave(stack: Stack, node: str, timeout: str = "10m") -> bool:
    cluster = stack.cluster
    stack.note(f"{node}$ mill leave")
    leaving = join_and_leave._drain_and_remove(
        cluster.processes[node].node.config,
        timeout,
        stack.note,
        lambda step: stack.note("".join(format_drain_step(step))),
    )
    with _simulated_machine(stack):
        try:
            cluster.loop.run(leaving)
        except MillError as error:
            stack.note(f"{error.what}; {error.hint}")
            return False
    assert not cluster.runtimes[node].list_running(), "a container is left"
    cluster.power_off(node)
    return True


def reboot(stack: Stack, node: str) -> float:
    """Shut a machine down in order and start it again. Return the seconds of its shutdown."""
    cluster = stack.cluster
    process = cluster.processes[node]
    handler = agent_main.MachineShutdownHandler(process.node.config)
    started_s = cluster.loop.time()
    stack.note(f"{node}$ reboot")
    with _simulated_machine(stack):
        cluster.loop.run(handler.prepare_for_exit(process.node.ledger, process.supervisor))
        shutdown_s = cluster.loop.time() - started_s
        stack.note(f"{node} is off")
        running = cluster.runtimes[node].list_running()
        stack.killed_tasks += [request.service for request in running if request.once]
        cluster.power_off(node)
        cluster.wait(BOOT_S)
        cluster._start_process(process.peer)
        cluster.loop.run(handler.undo_shutdown_drain())
    stack.note(f"{node} is back")
    return shutdown_s


@contextlib.contextmanager
def _simulated_machine(stack: Stack) -> Iterator[None]:
    """Replace systemd, `du`, containerd's socket, and TLS for the API."""

    def create_client(_config: object) -> Client:
        return Client([f"http://{peer.api_address}" for peer in PEERS], ADMIN_TOKEN)

    def refuse_connection(_config: object) -> None:
        raise Unavailable("there is no containerd")

    async def measure(_directory: Path) -> int:
        return 1

    stack.cluster.log.allows_transfers = True
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("NOTIFY_SOCKET", raising=False)
        patch.setattr(agent_main, "is_machine_shutting_down", lambda: True)
        patch.setattr(agent_main, "measure_disk_usage", measure)
        patch.setattr(agent_main, "create_containerd_client", refuse_connection)
        for module in (agent_main, join_and_leave):
            patch.setattr(module, "create_cluster_client", create_client)
        yield

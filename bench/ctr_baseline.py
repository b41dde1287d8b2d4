"""The workloads of the deploy benchmarks, and their lower bound: plain `ctr run`.

This baseline starts all containers concurrently, through the same private containerd that mill
uses and with the same seccomp profile, and polls until each responds once. It lacks everything else
that mill gives a container:

- a network namespace, a veth pair and an address: it uses the host's network
- logs: its output is discarded
- limits on memory and processes, a CPU share, and an AppArmor profile where the host has AppArmor
- health checks after the first response, and a second check from the leader
- a DNS name, a service address and a route, on each of three nodes
- a plan, and a replicated record of each step
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from reconciler.executor.containerd.oci_runtime_spec import build_seccomp_profile
from reconciler.language.container_settings import DEFAULT_CAPABILITIES
from tests.support.ports import free_port

READY_AFTER_MS = 100
"""The delay between a container's start and its first response."""
READY_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.002
NAMESPACE = "floor"


@dataclass(frozen=True)
class Workload:
    """A benchmark service with its resources and health check endpoint."""

    name: str
    image: str
    port: int
    replicas: int
    cpu: float
    memory_mib: int
    path: str
    route: str = ""
    env: tuple[tuple[str, str], ...] = ()


BASE_WORKLOADS = (
    Workload("web", "web:v1", 3000, 2, 0.5, 512, "/health", route="app.example.com"),
    Workload(
        "api",
        "api:v1",
        8080,
        1,
        1.0,
        1024,
        "/healthz",
        env=(("DATABASE_URL", "${secret(db.url)}"),),
    ),
)
"""The two services (three containers) of the first-deploy example, with a health check every
second.
"""


def small_workloads(count: int) -> tuple[Workload, ...]:
    """Return `count` small services with one replica each."""
    return tuple(Workload(f"s{n:03}", "web:v1", 3000, 1, 0.02, 16, "/health") for n in range(count))


class CtrClient:
    """Runs containerd's `ctr` command against the daemon at `socket`."""

    def __init__(self, socket: Path, runc_root: Path) -> None:
        self._base_argv = ["ctr", "--address", str(socket), "--namespace", NAMESPACE]
        self._runc_root = runc_root
        self._seccomp_profile = runc_root.with_name("floor-seccomp.json")
        bounding = [f"CAP_{name}" for name in DEFAULT_CAPABILITIES]
        self._seccomp_profile.write_bytes(msgspec.json.encode(build_seccomp_profile(bounding)))

    async def pull(self, reference: str) -> None:
        await self._run_ctr("images", "pull", "--plain-http", reference)

    async def time_until_ready(self, registry: str, workloads: Sequence[Workload]) -> float:
        """Return the seconds from the first `ctr run` until all replicas respond, then
        remove them.
        """
        ports = {
            f"{workload.name}-{n}": (workload, free_port())
            for workload in workloads
            for n in range(workload.replicas)
        }
        started_at = time.perf_counter()
        try:
            async with asyncio.timeout(READY_TIMEOUT_S):
                await asyncio.gather(
                    *(
                        self._start_and_wait(registry, name, workload, port)
                        for name, (workload, port) in ports.items()
                    )
                )
                return time.perf_counter() - started_at
        finally:
            await asyncio.gather(*(self.remove(name) for name in ports))

    async def _start_and_wait(
        self, registry: str, name: str, workload: Workload, port: int
    ) -> None:
        await self._run_ctr(
            "run",
            "--detach",
            "--null-io",
            "--net-host",
            "--seccomp",
            "--seccomp-profile",
            str(self._seccomp_profile),
            "--runc-root",
            str(self._runc_root),
            "--env",
            f"PORT={port}",
            "--env",
            f"READY_AFTER_MS={READY_AFTER_MS}",
            f"{registry}/{workload.image}",
            name,
        )
        while not await _is_responding(port, workload.path):
            await asyncio.sleep(POLL_INTERVAL_S)

    async def remove(self, name: str) -> None:
        with contextlib.suppress(RuntimeError):
            await self._run_ctr("task", "rm", "--force", name)
        with contextlib.suppress(RuntimeError):
            await self._run_ctr("container", "rm", name)

    async def _run_ctr(self, *args: str) -> None:
        child = await asyncio.create_subprocess_exec(
            *self._base_argv,
            *args,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await child.communicate()
        if child.returncode:
            raise RuntimeError(f"ctr {' '.join(args)}: {output.decode().strip()}")


async def _is_responding(port: int, path: str) -> bool:
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
    except OSError:
        return False
    try:
        writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
        return (await reader.readline()).startswith(b"HTTP/1.1 200")
    finally:
        writer.close()

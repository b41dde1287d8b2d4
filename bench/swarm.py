"""Run the deploy benchmark's workloads on a private Docker Swarm.

The engine runs in its own network, mount and PID namespaces, with its own data, exec-root and
socket. The host's network is therefore unchanged, and killing one process stops everything.
Services are created and updated concurrently through the Engine API, as a stack would be.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import shutil
import subprocess
import tarfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx

from bench.ctr_baseline import READY_AFTER_MS, Workload
from tests.images.compile import compile_server

START_TIMEOUT_S, OPERATION_TIMEOUT_S = 60.0, 120.0
POLL_INTERVAL_S = 0.01
SETTLE_S = 1.0
"""How long Swarm monitors an update; the same as mill's settle time."""
INSTALL_COMMAND = ("apt-get", "install", "-y", "--no-install-recommends", "docker.io")
ENGINE_SCRIPT = """\
ip link set lo up && mount -t tmpfs run /run || exit 1
dockerd --data-root "$1/data" --exec-root "$1/exec" --pidfile "$1/pid" \
        --host "unix://$1/s" --cgroup-parent "$2" --live-restore=false &
wait
"""


class SwarmUnavailableError(Exception):
    """Docker Swarm cannot run on this machine. The message includes the engine's error."""


def install_docker() -> None:
    """Install the distribution's docker.io package if dockerd is missing."""
    if shutil.which("dockerd") is None:
        print("installing docker.io ...", flush=True)
        result = subprocess.run(
            INSTALL_COMMAND,
            capture_output=True,
            text=True,
            check=False,
            env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"},
        )
        if result.returncode:
            raise SwarmUnavailableError(
                f"apt-get install docker.io: {result.stderr.strip()[-300:]}"
            )


def start_engine(directory: Path, cgroup: str, netns: str = "") -> subprocess.Popen[bytes]:
    """Start dockerd in the network namespace at the path `netns`, or in a new one."""
    directory.mkdir(parents=True, exist_ok=True)
    network = ["nsenter", f"--net={netns}", "unshare"] if netns else ["unshare", "--net"]
    with (directory / "log").open("ab") as log:
        return subprocess.Popen(
            [
                *network,
                "--mount",
                "--pid",
                "--fork",
                "--kill-child",
                "--mount-proc",
                "sh",
                "-c",
                ENGINE_SCRIPT,
                "sh",
                str(directory),
                cgroup,
            ],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )


def pack_executables(files: Mapping[str, bytes]) -> bytes:
    """Return a tar archive of executable files by path, which the engine can import as an image."""
    raw = io.BytesIO()
    with tarfile.open(fileobj=raw, mode="w") as tar:
        for path, contents in files.items():
            entry = tarfile.TarInfo(path)
            entry.size, entry.mode = len(contents), 0o755
            tar.addfile(entry, io.BytesIO(contents))
    return raw.getvalue()


@contextlib.asynccontextmanager
async def running_swarm(directory: Path) -> AsyncIterator[SwarmClient]:
    """Yield a single-node swarm that has the test image, and remove it afterwards."""
    install_docker()
    cgroup = f"/mill-bench-{os.getpid()}"
    engine = start_engine(directory, cgroup)
    try:
        transport = httpx.AsyncHTTPTransport(uds=str(directory / "s"))
        async with httpx.AsyncClient(
            base_url="http://engine/v1.41", transport=transport, timeout=OPERATION_TIMEOUT_S
        ) as client:
            swarm_client = SwarmClient(client)
            try:
                await swarm_client.initialize(engine)
            except (SwarmUnavailableError, httpx.HTTPError, TimeoutError) as error:
                log_tail = (directory / "log").read_text(errors="replace").splitlines()[-3:]
                raise SwarmUnavailableError(
                    f"{error}; its log ends: {' | '.join(log_tail)}"
                ) from error
            yield swarm_client
    finally:
        engine.kill()  # This also kills everything in its PID namespace.
        engine.wait()
        await asyncio.to_thread(remove_cgroups, cgroup)


class SwarmClient:
    """Creates, updates and removes Swarm services, and times the operations."""

    def __init__(self, client: httpx.AsyncClient) -> None:
        self._client = client
        self._image = ""
        self._round = 0

    async def initialize(self, engine: subprocess.Popen[bytes]) -> None:
        async with asyncio.timeout(START_TIMEOUT_S):
            while not await self._is_engine_ready():
                if engine.poll() is not None:
                    raise SwarmUnavailableError(f"dockerd ended with code {engine.returncode}")
                await asyncio.sleep(0.1)
        await self._request(
            "POST", "/swarm/init", {"ListenAddr": "127.0.0.1:2377", "AdvertiseAddr": "127.0.0.1"}
        )
        self._image = await self._import_image()

    async def time_create(self, workloads: Sequence[Workload], interval_s: float) -> float:
        """Create the services and return the seconds until all replicas are healthy."""
        self._round += 1
        started_at = time.perf_counter()
        await asyncio.gather(
            *(
                self._request("POST", "/services/create", self._spec(workload, interval_s))
                for workload in workloads
            )
        )
        await self._wait_until(lambda: self._are_tasks_running(workloads))
        return time.perf_counter() - started_at

    async def time_update(
        self, workloads: Sequence[Workload], interval_s: float
    ) -> tuple[float, float]:
        """Update the services, starting the new replicas before the old ones stop.

        Returns the seconds until all new replicas are healthy, and until Swarm reports every update
        as completed.
        """
        self._round += 1
        started_at = time.perf_counter()
        await asyncio.gather(*(self._update(workload, interval_s) for workload in workloads))
        await self._wait_until(lambda: self._are_tasks_running(workloads))
        healthy = time.perf_counter() - started_at
        await self._wait_until(lambda: self._are_updates_completed(workloads))
        return healthy, time.perf_counter() - started_at

    async def remove(self, workloads: Sequence[Workload]) -> None:
        """Remove the services and wait until no container remains."""
        for workload in workloads:
            await self._request("DELETE", f"/services/{workload.name}")
        await self._wait_until(self._has_no_containers)

    # -- Engine API --------------------------------------------------------------------------------

    def _spec(self, workload: Workload, interval_s: float) -> dict[str, Any]:
        env = {
            "PORT": str(workload.port),
            "READY_AFTER_MS": str(READY_AFTER_MS),
            "ROUND": str(self._round),
            **dict(workload.env),
        }
        second = 1_000_000_000
        return {
            "Name": workload.name,
            "Mode": {"Replicated": {"Replicas": workload.replicas}},
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": self._image,
                    "Env": [f"{name}={value}" for name, value in env.items()],
                    "Healthcheck": {
                        "Test": ["CMD", "/server", "get", str(workload.port), workload.path],
                        "Interval": int(interval_s * second),
                        "Timeout": 2 * second,
                        "Retries": 3,
                    },
                },
                "Resources": {
                    "Limits": {
                        "NanoCPUs": int(workload.cpu * second),
                        "MemoryBytes": workload.memory_mib << 20,
                    }
                },
            },
            "UpdateConfig": {
                "Parallelism": 0,
                "Order": "start-first",
                "Monitor": int(SETTLE_S * second),
                "FailureAction": "rollback",
            },
        }

    async def _update(self, workload: Workload, interval_s: float) -> None:
        service = await self._request("GET", f"/services/{workload.name}")
        await self._request(
            "POST",
            f"/services/{service['ID']}/update?version={service['Version']['Index']}",
            self._spec(workload, interval_s),
        )

    async def _are_tasks_running(self, workloads: Sequence[Workload]) -> bool:
        """Return whether all new tasks are `running`, which implies that their health checks
        passed.
        """
        mark = f"ROUND={self._round}"
        tasks = await self._request("GET", "/tasks")
        up = [
            t
            for t in tasks
            if t["Status"]["State"] == "running" and mark in t["Spec"]["ContainerSpec"]["Env"]
        ]
        return len(up) == sum(workload.replicas for workload in workloads)

    async def _are_updates_completed(self, workloads: Sequence[Workload]) -> bool:
        services = await self._request("GET", "/services")
        states = [s.get("UpdateStatus", {}).get("State") for s in services]
        return states.count("completed") == len(workloads)

    async def _has_no_containers(self) -> bool:
        return not await self._request("GET", "/containers/json?all=true")

    async def _wait_until(self, condition: Callable[[], Awaitable[bool]]) -> None:
        async with asyncio.timeout(OPERATION_TIMEOUT_S):
            while not await condition():
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _is_engine_ready(self) -> bool:
        with contextlib.suppress(httpx.TransportError):
            return (await self._client.get("/_ping")).is_success
        return False

    async def _import_image(self) -> str:
        """Import the test server as an image and return its id, which avoids any
        registry lookup.
        """
        result = await self._client.post(
            "/images/create",
            params={"fromSrc": "-", "changes": 'ENTRYPOINT ["/server"]'},
            content=pack_executables({"server": compile_server()}),
            headers={"Content-Type": "application/x-tar"},
        )
        at = result.raise_for_status().text.index("sha256:")
        return result.text[at : at + 71]

    async def _request(self, method: str, path: str, body: object = None) -> Any:
        result = await self._client.request(method, path, json=body)
        if result.is_error:
            raise SwarmUnavailableError(
                f"{method} {path}: {result.status_code} {result.text.strip()}"
            )
        return result.json() if result.content else None


def remove_cgroups(cgroup: str) -> None:
    """Remove the empty cgroups that the engine leaves behind."""
    for root in Path("/sys/fs/cgroup").glob(f"**{cgroup}"):
        directories = sorted((p for p in root.rglob("*") if p.is_dir()), reverse=True)
        for directory in (*directories, root):
            for _ in range(50):
                try:
                    directory.rmdir()
                    break
                except OSError:  # Its last process is still exiting.
                    time.sleep(0.1)

"""Three-node clusters of mill and etcd behind one interface, with a process per node."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Self

from bench import log_loops
from bench.etcd_generated import kv_pb2
from tests.raft.certificates import ThrowawayCa
from tests.raft.cluster import ROOT, free_members

NODES = 3
WAIT_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.005


class ConsensusCluster(abc.ABC):
    """A cluster of named node processes. `restart` also performs the first start."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, asyncio.subprocess.Process] = {}
        members = free_members(2 * NODES)
        self.peer_ports = {item.name: item.port for item in members[:NODES]}
        self.client_ports = {
            name: item.port for name, item in zip(self.peer_ports, members[NODES:], strict=True)
        }

    @property
    def names(self) -> list[str]:
        return list(self.peer_ports)

    async def __aenter__(self) -> Self:
        try:
            await self.restart(*self.names)
            await self.bootstrap(await self.wait_for_leader())
        except BaseException:
            await self.kill(*self.names)
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.kill(*self.names)

    async def restart(self, *names: str) -> None:
        for name in names:
            self.processes[name] = await self.spawn(name)

    async def kill(self, *names: str) -> None:
        """Send SIGKILL to all the named nodes, then wait for them to exit."""
        killed = [self.processes.pop(name) for name in names if name in self.processes]
        for process in killed:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        for process in killed:
            await process.wait()

    def send_sigkill(self, name: str) -> None:
        """Send SIGKILL without waiting for the exit, because the measurement has started."""
        os.kill(self.processes[name].pid, signal.SIGKILL)

    async def wait_for_leader(self) -> str:
        """Wait until a node reports that it is the leader, and return its name."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while True:
                for name, process in list(self.processes.items()):
                    if process.returncode is not None:
                        raise RuntimeError(f"{name} ended by itself: {process.returncode}")
                    with contextlib.suppress(OSError, log_loops.UnexpectedResponseError):
                        if (await self.status(name))[0]:
                            return name
                await asyncio.sleep(POLL_INTERVAL_S)

    async def wait_for_index(self, name: str, index: int) -> None:
        """Wait until a node has applied everything up to `index`."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while True:
                with contextlib.suppress(OSError, log_loops.UnexpectedResponseError):
                    if (await self.status(name))[1] >= index:
                        return
                await asyncio.sleep(POLL_INTERVAL_S)

    @abc.abstractmethod
    async def spawn(self, name: str) -> asyncio.subprocess.Process: ...

    @abc.abstractmethod
    async def bootstrap(self, leader: str) -> None: ...

    @abc.abstractmethod
    async def status(self, name: str) -> tuple[bool, int]:
        """Return whether the node is the leader, and its applied index. Raises OSError if it is
        unreachable.
        """

    @abc.abstractmethod
    async def write(self, name: str) -> None:
        """Write once over a new connection. Raises an error if the write is not acknowledged."""

    @abc.abstractmethod
    async def measure_writes(
        self, leader: str, writers: int, seconds: float
    ) -> log_loops.LoadResult:
        """Measure concurrent writers over persistent network connections."""


class MillRaftCluster(ConsensusCluster):
    """A cluster of mill nodes with the Raft log, the state machine and the HTTP API."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        ca = ThrowawayCa(directory)
        for name in self.names:
            ca.issue(name)

    async def spawn(self, name: str) -> asyncio.subprocess.Process:
        member_list = ",".join(f"{item}={port}" for item, port in self.peer_ports.items())
        ports = [str(port) for port in self.client_ports.values()]
        return await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "bench.log_member",
            str(self.directory),
            name,
            member_list,
            *ports,
            cwd=ROOT,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )

    async def bootstrap(self, leader: str) -> None:
        await self.send_command(leader, found=True)

    async def send_command(self, name: str, **command: object) -> dict[str, float]:
        process = self.processes[name]
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(json.dumps(command).encode() + b"\n")
        line = await process.stdout.readline()
        if not line:
            raise ConnectionError(f"{name} is gone")
        response: dict[str, float] = json.loads(line)
        return response

    async def status(self, name: str) -> tuple[bool, int]:
        response = await self.send_command(name, status=True)
        return bool(response["leading"]), int(response["applied"])

    async def write(self, name: str) -> None:
        connection = await log_loops.connect_http(self.client_ports[name])
        try:
            await connection.call(log_loops.encode_put_secret("w0"))
        finally:
            connection.close()

    async def measure_writes(
        self, leader: str, writers: int, seconds: float
    ) -> log_loops.LoadResult:
        requests = [log_loops.encode_put_secret(f"w{number}") for number in range(writers)]
        connections = [await log_loops.connect_http(self.client_ports[leader]) for _ in requests]
        callers = [
            lambda item=item, request=request: item.call(request)
            for item, request in zip(connections, requests, strict=True)
        ]
        figures = await log_loops.run_closed_loop(callers, seconds)
        for item in connections:
            item.close()
        return figures


class EtcdCluster(ConsensusCluster):
    """Debian's etcd with its defaults: 100 ms heartbeat, 1000 ms election timeout, fsync."""

    async def spawn(self, name: str) -> asyncio.subprocess.Process:
        client_url, peer_url = self._url(self.client_ports[name]), self._url(self.peer_ports[name])
        peers = ",".join(f"{item}={self._url(port)}" for item, port in self.peer_ports.items())
        options = {
            "name": name,
            "data-dir": str(self.directory / name),
            "listen-client-urls": client_url,
            "advertise-client-urls": client_url,
            "listen-peer-urls": peer_url,
            "initial-advertise-peer-urls": peer_url,
            "initial-cluster": peers,
            "logger": "zap",
            "log-level": "error",
        }
        return await asyncio.create_subprocess_exec(
            # etcd must not outlive a killed benchmark. mill's nodes exit when their stdin closes.
            "setpriv",
            "--pdeathsig",
            "KILL",
            "etcd",
            *(f"--{option}={value}" for option, value in options.items()),
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )

    @staticmethod
    def _url(port: int) -> str:
        return f"http://127.0.0.1:{port}"

    async def bootstrap(self, leader: str) -> None:
        return None

    async def status(self, name: str) -> tuple[bool, int]:
        response = await self._status(name)
        leading = response.leader == response.header.member_id
        return leading, response.raftAppliedIndex

    async def _status(self, name: str) -> kv_pb2.StatusResponse:
        connection = await log_loops.connect_grpc(self.client_ports[name])
        try:
            async with asyncio.timeout(1.0):
                # etcd may accept a connection long before it responds.
                return kv_pb2.StatusResponse.FromString(
                    await connection.call(log_loops.STATUS_HEADERS, b"")
                )
        finally:
            connection.close()

    async def write(self, name: str) -> None:
        connection = await log_loops.connect_grpc(self.client_ports[name])
        try:
            await connection.call(log_loops.PUT_HEADERS, log_loops.encode_put_key("w0"))
        finally:
            connection.close()

    async def measure_writes(
        self, leader: str, writers: int, seconds: float
    ) -> log_loops.LoadResult:
        connection = await log_loops.connect_grpc(self.client_ports[leader])
        keys = [log_loops.encode_put_key(f"w{number}") for number in range(writers)]
        callers = [lambda key=key: connection.call(log_loops.PUT_HEADERS, key) for key in keys]
        figures = await log_loops.run_closed_loop(callers, seconds)
        connection.close()
        return figures


async def time_until_write_succeeds(
    cluster: ConsensusCluster, names: list[str], since: float, pause_s: float
) -> float:
    """Return the seconds from `since` to the first acknowledged write at any of `names`.

    An attempt starts every `pause_s` at each node, on a new connection and without waiting for
    earlier ones: a write that was forwarded to a dead leader may never get a response.
    """
    acknowledged = asyncio.Event()
    attempts: set[asyncio.Task[None]] = set()

    async def attempt(name: str) -> None:
        with contextlib.suppress(OSError, log_loops.UnexpectedResponseError):
            await cluster.write(name)
            acknowledged.set()

    try:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not acknowledged.is_set():
                for name in names:
                    attempts.add(task := asyncio.create_task(attempt(name)))
                    task.add_done_callback(attempts.discard)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await acknowledged.wait()
        return time.monotonic() - since
    finally:
        for task in list(attempts):
            task.cancel()

"""Clusters of real Raft replicas over loopback TLS, in this process or in one process each."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import resource
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from reconciler.raft.async_replica import RaftMember, RaftReplica, RaftSettings
from reconciler.raft.settings_and_members import RaftTimings
from tests.raft.certificates import ThrowawayCa
from tests.raft.member import RecordingMachine
from tests.support.ports import free_port
from tests.support.wait import wait_until

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 60.0  # generous: the machine may be busy with something else


def free_members(count: int) -> tuple[RaftMember, ...]:
    """Return `count` members, each with a free loopback port."""
    return tuple(
        RaftMember(f"node-{number}", "127.0.0.1", free_port()) for number in range(1, count + 1)
    )


class ReplicaCluster:
    """Replicas in this process, with their data under `directory`."""

    def __init__(
        self,
        directory: Path,
        count: int,
        snapshot_bytes: int = 8 << 20,
        timing: RaftTimings | None = None,
    ) -> None:
        self.directory, self._snapshot_bytes = directory, snapshot_bytes
        self._timing = timing or RaftTimings()
        self.ca = ThrowawayCa(directory)
        self.members = free_members(count)
        self.bootstrap_members: tuple[RaftMember, ...] = ()  # empty means all members
        self.replicas: dict[str, RaftReplica] = {}
        self.machines: dict[str, RecordingMachine] = {}

    def settings(self, name: str) -> RaftSettings:
        me = next(member for member in self.members if member.name == name)
        cert_file, key_file = self.ca.issue(name)
        bootstrap = self.bootstrap_members or self.members
        return RaftSettings(
            self.directory / name,
            me,
            bootstrap,
            self.ca.file,
            cert_file,
            key_file,
            snapshot_bytes=self._snapshot_bytes,
            timing=self._timing,
        )

    async def start(self, *names: str) -> None:
        for name in names or [member.name for member in self.members]:
            self.machines[name] = RecordingMachine()
            self.replicas[name] = RaftReplica(self.settings(name), self.machines[name])
            await self.replicas[name].start()

    async def stop(self, *names: str) -> None:
        for name in names or tuple(self.replicas):
            await self.replicas.pop(name).stop()

    async def wait_for_leader(self) -> RaftReplica:
        await wait_until(self._leaders, "a leader")
        return self._leaders()[0]

    def _leaders(self) -> list[RaftReplica]:
        return [replica for replica in self.replicas.values() if replica.is_leader]

    def name_of(self, replica: RaftReplica) -> str:
        return next(name for name, item in self.replicas.items() if item is replica)

    def followers(self) -> list[RaftReplica]:
        return [replica for replica in self.replicas.values() if not replica.is_leader]

    async def wait_for_agreement(self) -> list[bytes]:
        """Wait until all replicas have applied the same commands, and return those."""
        await wait_until(
            lambda: len({replica.applied_index for replica in self.replicas.values()}) == 1,
            "all replicas at one index",
        )
        commands = [self.machines[name].commands for name in self.replicas]
        assert all(item == commands[0] for item in commands)
        return commands[0]


@contextlib.asynccontextmanager
async def running_cluster(
    directory: Path, count: int, snapshot_bytes: int = 8 << 20, timing: RaftTimings | None = None
) -> AsyncIterator[ReplicaCluster]:
    """Yield a started cluster, and always stop it afterwards."""
    cluster = ReplicaCluster(directory, count, snapshot_bytes, timing)
    try:
        await cluster.start()
        yield cluster
    finally:
        await cluster.stop()


class ReplicaProcess:
    """A replica in its own process (`tests.raft.member`), controlled by JSON lines."""

    def __init__(self, arguments: list[str]) -> None:
        self._arguments = arguments
        self._process: asyncio.subprocess.Process | None = None
        self._lock = asyncio.Lock()

    async def start(self) -> None:
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "tests.raft.member",
            *self._arguments,
            cwd=ROOT,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=64 << 20,
        )

    async def request(self, **fields: object) -> dict[str, object]:
        """Send a request and return the response.

        Raises ConnectionError if the process has exited.
        """
        process = self._process
        assert process is not None
        assert process.stdin is not None
        assert process.stdout is not None
        async with self._lock, asyncio.timeout(TIMEOUT_S):
            process.stdin.write(json.dumps(fields).encode() + b"\n")
            await process.stdin.drain()
            line = await process.stdout.readline()
        if not line:
            raise ConnectionError("the process is gone")
        response: dict[str, object] = json.loads(line)
        return response

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        os.kill(self._process.pid, number)

    def limit_file_size(self, size_bytes: int) -> None:
        """Limit the size of this process's files, to simulate a full disk."""
        assert self._process is not None
        limits = (size_bytes, resource.RLIM_INFINITY)
        resource.prlimit(self._process.pid, resource.RLIMIT_FSIZE, limits)

    async def kill(self) -> None:
        """Kill the process if it is still running, and reap it."""
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
            if process.stdin is not None:
                process.stdin.close()
                with contextlib.suppress(ConnectionError):
                    await process.stdin.wait_closed()


class ProcessCluster:
    """Replica processes. The first `bootstrap` of them, or all by default, are the
    initial voters.
    """

    def __init__(
        self, directory: Path, count: int = 3, snapshot_bytes: int = 8 << 20, bootstrap: int = 0
    ) -> None:
        ca = ThrowawayCa(directory)
        self.members = members = free_members(count)
        members_arg = ",".join(f"{item.name}={item.host}:{item.port}" for item in members)
        self.processes: dict[str, ReplicaProcess] = {}
        for member in members:
            ca.issue(member.name)
            arguments = [
                str(directory),
                member.name,
                members_arg,
                str(snapshot_bytes),
                str(bootstrap or count),
            ]
            self.processes[member.name] = ReplicaProcess(arguments)

    async def __aenter__(self) -> ProcessCluster:
        await asyncio.gather(*(item.start() for item in self.processes.values()))
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*(item.kill() for item in self.processes.values()))

    async def wait_for_leader(self) -> str:
        """Wait until a node reports that it is the leader, and return its name."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                for name, process in self.processes.items():
                    with contextlib.suppress(ConnectionError, AssertionError):
                        if (await process.request(status=True))["leading"]:
                            return name
                await asyncio.sleep(0.02)

    async def write(self, command: bytes) -> bool:
        """Propose a command on the leader. Return True if it was acknowledged."""
        leader = await self.wait_for_leader()
        text = base64.b64encode(command).decode()
        response = await self.processes[leader].request(propose=text)
        return "index" in response

    async def wait_for_commands(
        self, name: str, at_least: int, including: list[bytes] | None = None
    ) -> list[bytes]:
        """Wait until a node has applied `at_least` commands and all of `including`, and return its
        commands.

        The count is not enough on its own, because it may include a command whose outcome was
        unknown.
        """
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                response = await self.processes[name].request(commands=at_least)
                commands = response["commands"]
                assert isinstance(commands, list)
                applied = [base64.b64decode(command) for command in commands]
                if len(applied) >= at_least and set(including or ()) <= set(applied):
                    return applied
                await asyncio.sleep(0.02)

"""One mill node as a process, controlled by JSON lines. `bench.log` starts three.

Usage: `python -m bench.log_member DIRECTORY NAME MEMBERS SNAPSHOT_BYTES [API_PORT…]`, where MEMBERS
is NAME=PORT,…. Without API ports it runs only the log, with a state machine that stores nothing.
With them (one per node, in the order of MEMBERS) it runs the real state machine, ledger and API
server.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import json
import os
import sys
import time
from pathlib import Path

from bench.log_loops import TOKEN, VALUE_BYTES, run_closed_loop
from reconciler.api.server.app import ApiServer
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.fsm import commands as c
from reconciler.fsm.secret_encryption import NONCE_BYTES, encrypt_secret_value
from reconciler.ledger.replicated_state import Ledger, StateHistory, StateMachine
from reconciler.raft.async_replica import RaftReplica
from reconciler.raft.settings_and_members import RaftMember as LogMember
from reconciler.raft.settings_and_members import RaftSettings
from reconciler.util.clock import RealClock
from tests.api.cluster import (
    FakeDeployOperations,
    FakeLogReader,
    FakeNodeHealth,
    FakeSourceOperations,
)

KEY = bytes(32)
TIMED_COMMITS = 200  # Commits whose delay to the followers is measured.
FILL_CONCURRENCY = 256
THREAD_SWITCH_INTERVAL_S = 0.0005  # The same as in a real node.


class NullStateMachine:
    """A state machine that stores nothing, so that only the log is measured."""

    def apply(self, index: int, command: bytes) -> object:
        return index

    def serialize_snapshot(self) -> bytes:
        return b""

    def load_snapshot(self, snapshot: bytes) -> None:
        return None

    def reset(self) -> None:
        return None


class BenchmarkMember:
    """A Raft replica, with a ledger and an API server if `ports` is given."""

    def __init__(
        self, directory: Path, name: str, member_list: str, snapshot_bytes: int, ports: list[int]
    ) -> None:
        self.ports, self.names = ports, [item.partition("=")[0] for item in member_list.split(",")]
        self.name, self.machine = name, StateMachine()
        self.replica = RaftReplica(
            self._settings(directory, member_list, snapshot_bytes),
            self.machine if ports else NullStateMachine(),
        )
        self.apply_times: dict[int, float] = {}
        self.replica.add_applied_callback(self._record_apply_time)

    def _settings(self, directory: Path, member_list: str, snapshot_bytes: int) -> RaftSettings:
        pairs = (item.split("=") for item in member_list.split(","))
        members = tuple(
            LogMember(member_name, "127.0.0.1", int(port)) for member_name, port in pairs
        )
        return RaftSettings(
            directory=directory / self.name,
            me=members[self.names.index(self.name)],
            members=members,
            ca_file=directory / "ca.pem",
            cert_file=directory / f"{self.name}.pem",
            key_file=directory / f"{self.name}.key",
            snapshot_bytes=snapshot_bytes,
            # If the size threshold is raised to avoid snapshots, disable the entry threshold too.
            snapshot_entries=sys.maxsize
            if snapshot_bytes > RaftSettings.snapshot_bytes
            else RaftSettings.snapshot_entries,
        )

    def _record_apply_time(self, index: int) -> None:
        self.apply_times[index] = time.monotonic()

    async def start(self) -> None:
        if self.ports:
            self.ledger = Ledger(self.replica, self.machine, RealClock())
            self.replica.add_applied_callback(self.ledger.notify_state_changed)
        await self.replica.start()
        if self.ports:
            self.server = ApiServer(self._backend())
            await self.server.start(port=self.ports[self.names.index(self.name)])

    def _backend(self) -> ApiServerDependencies:
        # Setting a secret uses only the ledger.
        return ApiServerDependencies(
            node=self.name,
            ledger=self.ledger,
            history=StateHistory(self.replica),
            deploys=FakeDeployOperations(self.ledger),
            logs=FakeLogReader(),
            sources=FakeSourceOperations(self.ledger),
            health=FakeNodeHealth(),
            cluster_key=KEY,
            clock=RealClock(),
            random_bytes=os.urandom,
        )

    async def handle_command(self, command: dict[str, float]) -> object:
        match command:
            case {"write": clients, "seconds": seconds}:
                return await run_closed_loop(
                    [functools.partial(self._write, item) for item in range(int(clients))], seconds
                )
            case {"read": clients, "seconds": seconds}:
                return await run_closed_loop([self.replica.read_index] * int(clients), seconds)
            case {"fill": count}:
                return await self._fill(int(count))
            case {"found": _}:
                return await self._bootstrap()
            case {"probe": _}:
                return await self._time_single_commits()
            case {"watch": _}:
                self.apply_times.clear()
                return True
            case {"watched": _}:
                return self.apply_times
            case _:
                return {"leading": self.replica.is_leader, "applied": self.replica.applied_index}

    async def _write(self, number: int = 0) -> None:
        if not self.ports:
            await self.replica.propose(bytes(VALUE_BYTES))
            return
        name, nonce = f"w{number}", os.urandom(NONCE_BYTES)
        sealed = encrypt_secret_value(KEY, nonce, name, "v" * VALUE_BYTES)
        await self.ledger.propose_command(c.SetSecret(name, nonce, sealed))

    async def _fill(self, count: int) -> int:
        async def write_entries(number: int) -> None:
            for _ in range(number, count, FILL_CONCURRENCY):
                await self._write(number % 32)

        await asyncio.gather(*(write_entries(number) for number in range(FILL_CONCURRENCY)))
        return self.replica.applied_index

    async def _bootstrap(self) -> bool:
        digest = hashlib.sha256(TOKEN.encode()).hexdigest()
        await self.ledger.propose_command(c.InitCluster("mill-bench", "t-bench", digest))
        for number, (name, port) in enumerate(zip(self.names, self.ports, strict=True), 1):
            await self.ledger.propose_command(
                c.RegisterNode(
                    name=name,
                    number=number,
                    api=f"127.0.0.1:{port}",
                    agent="127.0.0.1:1",
                    cpu_milli=4_000,
                    memory_bytes=8_000_000_000,
                )
            )
        return True

    async def _time_single_commits(self) -> dict[int, float]:
        """Commit entries one at a time and return when each proposal completed, by index."""
        commit_times = {}
        for _ in range(TIMED_COMMITS):
            index, _ = await self.replica.propose(bytes(VALUE_BYTES))
            commit_times[index] = time.monotonic()
            await asyncio.sleep(0.003)  # Prevents batching.
        return commit_times


async def main(directory: str, name: str, member_list: str, snapshot: str, *ports: str) -> None:
    sys.setswitchinterval(THREAD_SWITCH_INTERVAL_S)
    member = BenchmarkMember(
        Path(directory), name, member_list, int(snapshot), [int(port) for port in ports]
    )
    await member.start()
    reader = asyncio.StreamReader(limit=64 << 20)
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while line := await reader.readline():
        print(json.dumps(await member.handle_command(json.loads(line))), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

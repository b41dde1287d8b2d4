"""One mill node as a process, controlled by JSON lines.

Usage: `python -m bench.log_member DIRECTORY NAME MEMBERS API_PORT…`, where MEMBERS is NAME=PORT,…
and the API ports are in the same order. It runs the real log, state machine, ledger and API server.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import sys
from pathlib import Path

from bench.log_loops import TOKEN
from reconciler.api.server.app import ApiServer
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.fsm import commands as c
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
THREAD_SWITCH_INTERVAL_S = 0.0005  # The same as in a real node.


class BenchmarkMember:
    """A Raft replica, with a ledger and an API server."""

    def __init__(self, directory: Path, name: str, member_list: str, ports: list[int]) -> None:
        self.ports, self.names = ports, [item.partition("=")[0] for item in member_list.split(",")]
        self.name, self.machine = name, StateMachine()
        self.replica = RaftReplica(self._settings(directory, member_list), self.machine)

    def _settings(self, directory: Path, member_list: str) -> RaftSettings:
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
        )

    async def start(self) -> None:
        self.ledger = Ledger(self.replica, self.machine, RealClock())
        self.replica.add_applied_callback(self.ledger.notify_state_changed)
        await self.replica.start()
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
        if "found" in command:
            return await self._bootstrap()
        return {"leading": self.replica.is_leader, "applied": self.replica.applied_index}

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


async def main(directory: str, name: str, member_list: str, *ports: str) -> None:
    sys.setswitchinterval(THREAD_SWITCH_INTERVAL_S)
    member = BenchmarkMember(Path(directory), name, member_list, [int(port) for port in ports])
    await member.start()
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while line := await reader.readline():
        print(json.dumps(await member.handle_command(json.loads(line))), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

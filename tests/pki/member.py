"""Run one node's Raft log, agent and API on loopback, controlled by JSON lines on stdin and stdout.

`python -m tests.pki.member DIRECTORY NAME NAME=LOG:AGENT:API:TLS,…`
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
import time
from pathlib import Path
from typing import Any, cast

import structlog

from reconciler.api.server.app import ApiServer
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.tls import create_server_tls_context
from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.server import AgentServer
from reconciler.executor.leader.nodes.ca import NodeCertificateIssuer
from reconciler.executor.rpc.messages import Heartbeat
from reconciler.fsm import commands as c
from reconciler.ledger.replicated_state import Ledger, StateHistory, StateMachine
from reconciler.pki.certificates import CsrSigner, load_identity
from reconciler.raft.async_replica import RaftMember, RaftReplica, RaftSettings, RaftTimings
from reconciler.util.clock import RealClock
from reconciler.versioned_structs import FORMAT
from tests.executor.world import MemoryImages, MemoryRuntime
from tests.pki.cluster import HOST, TEST_CLUSTER_KEY

SLOW_TIMINGS = RaftTimings(election_min_s=4.0, election_max_s=8.0, step_down_s=6.0, silence_s=12.0)
"""Timeouts long enough that a busy machine causes no election, but a leader stalled by a flood
does.
"""


class ListeningNode:
    """The parts of a node that accept connections."""

    def __init__(
        self, directory: Path, name: str, ports: dict[str, tuple[int, int, int, int]]
    ) -> None:
        members = tuple(RaftMember(item, HOST, port[0]) for item, port in ports.items())
        me = next(member for member in members if member.name == name)
        node_dir = directory / name
        machine = StateMachine()
        self.replica = RaftReplica(
            RaftSettings(
                node_dir / "log",
                me,
                members,
                node_dir / "ca.pem",
                node_dir / "cert.pem",
                node_dir / "key.pem",
                timing=SLOW_TIMINGS,
            ),
            machine,
        )
        self.ledger = Ledger(self.replica, machine, RealClock())
        self.identity = load_identity(node_dir)
        self.node_dir, (_, self.agent_port, self.api_port, self.tls_port) = node_dir, ports[name]
        supervisor = AllocSupervisor(
            MemoryRuntime(),
            node_dir / "allocs",
            lambda r: self.agent.send_report(r),  # noqa: PLW0108  # `self.agent` is assigned below
            time.monotonic,
        )
        self.agent = AgentServer(
            name,
            supervisor,
            MemoryImages(),
            lambda: Heartbeat(at_ms=0),
            lambda: 0,
            lambda: self.ledger.state.nodes,
            handlers=NodeCertificateIssuer(self.ledger, CsrSigner(), TEST_CLUSTER_KEY).rpc_handlers,
        )
        unused = cast("Any", None)  # never used by these tests
        self.api = ApiServer(
            ApiServerDependencies(
                node=name,
                ledger=self.ledger,
                history=StateHistory(self.replica),
                deploys=unused,
                logs=unused,
                sources=unused,
                health=unused,
                cluster_key=TEST_CLUSTER_KEY,
                clock=RealClock(),
                random_bytes=os.urandom,
            )
        )

    async def start(self) -> None:
        await self.replica.start()
        self.replica.add_applied_callback(self.ledger.notify_state_changed)
        identity = self.identity
        await self.agent.start(
            f"{HOST}:{self.agent_port}",
            identity.ca_pem,
            identity.cert_pem,
            identity.key_pem,
            backend_path=self.node_dir / "agent.sock",
        )
        await self.api.start(
            host=HOST,
            port=self.tls_port,
            tls=create_server_tls_context(self.node_dir / "cert.pem", self.node_dir / "key.pem"),
            plain=[socket.create_server((HOST, self.api_port), backlog=1024)],
        )

    async def stop(self) -> None:
        await self.api.stop()
        await self.agent.stop()
        await self.replica.stop()

    async def bootstrap(self, token_sha256: str, names: list[str]) -> None:
        await self.ledger.propose_command(c.InitCluster("flooded", "t", token_sha256))
        for number, name in enumerate(names, 1):
            await self.ledger.propose_command(
                c.RegisterNode(
                    name=name,
                    number=number,
                    api=f"{HOST}:1",
                    agent=f"{HOST}:2",
                    cpu_milli=1,
                    memory_bytes=1,
                    format=FORMAT,
                )
            )

    async def time_commits(self, count: int) -> float:
        """Return the seconds taken by `count` sequential commits."""
        started = time.perf_counter()
        for _ in range(count):
            await self.ledger.propose_command(c.SetSecret("s", b"nonce", b"sealed"), timeout_s=30.0)
        return time.perf_counter() - started

    def status(self) -> dict[str, object]:
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        return {
            "leading": self.replica.is_leader,
            "term": self.replica.term,
            "applied": self.replica.applied_index,
            "descriptors": len(os.listdir("/proc/self/fd")),
            "rss_mib": pages * os.sysconf("SC_PAGE_SIZE") >> 20,
        }


async def handle_request(node: ListeningNode, request: dict[str, Any]) -> object:
    match request:
        case {"found": token, "names": names}:
            await node.bootstrap(token, names)
            return {}
        case {"commit": count}:
            return {"seconds": await node.time_commits(count)}
        case {"status": _}:
            return node.status()
        case other:
            raise AssertionError(f"not a question: {other}")


async def main() -> None:
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    directory, name, ports_arg = sys.argv[1:]
    ports = {}
    for item in ports_arg.split(","):
        member, _, numbers = item.partition("=")
        log, agent, api, tls = map(int, numbers.split(":"))
        ports[member] = (log, agent, api, tls)
    node = ListeningNode(Path(directory), name, ports)
    await node.start()
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    print("{}", flush=True)
    while line := await reader.readline():
        print(json.dumps(await handle_request(node, json.loads(line))), flush=True)
    await node.stop()


if __name__ == "__main__":
    asyncio.run(main())

"""Real Raft logs over TLS, each with a ledger, and the membership loop on the leader."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.lifecycle.drain import DrainController
from reconciler.executor.leader.nodes.membership import MembershipController
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.fsm import commands as c
from reconciler.ledger.replicated_state import Ledger, StateMachine
from reconciler.node.membership_tracking import RaftMembershipView
from reconciler.raft.async_replica import RaftReplica
from reconciler.raft.errors import NotLeaderError
from reconciler.raft.settings_and_members import RaftMember, RaftSettings
from reconciler.util.clock import RealClock
from reconciler.versioned_structs import FORMAT
from tests.raft.certificates import ThrowawayCa
from tests.raft.cluster import free_members

TIMEOUT_S = 60.0


@dataclass
class RaftTestNode:
    """One node's Raft log, and the loops that it runs while it is the leader."""

    replica: RaftReplica
    ledger: Ledger
    members: RaftMembershipView
    _leading: asyncio.Task[None] | None = None

    async def up(self) -> None:
        self.replica.add_applied_callback(self.ledger.notify_state_changed)
        self.replica.add_leadership_callback(self._on_leadership_change)
        await self.replica.start()
        if self.replica.is_leader:
            self._on_leadership_change(True, self.replica.term)

    async def down(self) -> None:
        await self.replica.stop()
        self._on_leadership_change(False, 0)

    def _on_leadership_change(self, leading: bool, term: int) -> None:
        if self._leading is not None:
            self._leading.cancel()
            self._leading = None
        if leading:
            self._leading = asyncio.create_task(self._lead(self.replica.leader or ""))

    async def _lead(self, me: str) -> None:
        """Run the loops that change membership and transfer leadership; there are no agents."""
        agents = AgentPool(self.ledger, me, PeerCredentials(b"", b"", b""), self.ledger.clock)
        drain = DrainController(self.ledger, agents, str, self.replica.transfer_leadership)
        async with asyncio.TaskGroup() as group:
            group.create_task(MembershipController(self.ledger, self.replica, me).run())
            group.create_task(drain.run())


@dataclass
class RaftTestCluster:
    """A cluster of up to `max_nodes` nodes, of which the first `founders` are the
    initial voters.
    """

    directory: Path
    max_nodes: int
    founders: int = 1
    nodes: dict[str, RaftTestNode] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.authority = ThrowawayCa(self.directory)
        self.addresses: dict[str, RaftMember] = {m.name: m for m in free_members(self.max_nodes)}

    async def start(self, *names: str) -> None:
        founders = tuple(self.addresses.values())[: self.founders]
        for name in names:
            cert, key = self.authority.issue(name)
            machine = StateMachine()
            replica = RaftReplica(
                RaftSettings(
                    self.directory / name,
                    self.addresses[name],
                    founders,
                    self.authority.file,
                    cert,
                    key,
                ),
                machine,
            )
            ledger = Ledger(replica, machine, RealClock())
            self.nodes[name] = RaftTestNode(replica, ledger, RaftMembershipView(replica))
            await self.nodes[name].up()

    async def stop(self, *names: str) -> None:
        for name in names or tuple(self.nodes):
            await self.nodes.pop(name).down()

    async def until(self, condition: Callable[[], object], description: str) -> None:
        """Poll until the condition is true."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not condition():
                    await asyncio.sleep(0.01)
        except TimeoutError:
            memberships = {n: str(node.replica.membership) for n, node in self.nodes.items()}
            raise AssertionError(f"never happened: {description}; {memberships}") from None

    def leading(self) -> RaftTestNode | None:
        return next((n for n in self.nodes.values() if n.replica.is_leader), None)

    async def leader(self) -> RaftTestNode:
        await self.until(self.leading, "a leader")
        leader = self.leading()
        assert leader is not None
        return leader

    async def propose(self, command: c.AnyCommand) -> None:
        """Propose to the leader, retrying if the command was certainly not written."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                with contextlib.suppress(NotLeaderError):
                    await (await self.leader()).ledger.propose_command(command)
                    return

    async def bootstrap(self) -> None:
        """Register the initial voters one at a time, then initialize the cluster."""
        for number in range(1, self.founders + 1):
            await self.register(number)
        await self.propose(c.InitCluster("test", "t", "0" * 64))

    async def register(self, number: int, **fields: object) -> None:
        member = self.addresses[f"node-{number}"]
        await self.propose(
            c.RegisterNode(
                **{
                    "name": member.name,
                    "number": number,
                    "api": f"127.0.0.1:{number}",
                    "agent": "a",
                    "cpu_milli": 4_000,
                    "memory_bytes": 8_000_000_000,
                    "log": f"{member.host}:{member.port}",
                    "format": FORMAT,
                    **fields,
                }
            )
        )

    def voters(self) -> list[str]:
        """Return the voters if all running nodes agree on them, or else an empty list."""
        seen = {
            tuple(sorted(m.name for m in node.replica.membership.voters))
            for node in self.nodes.values()
        }
        return list(seen.pop()) if len(seen) == 1 else []

    def learners(self) -> list[str]:
        seen = {
            tuple(sorted(m.name for m in node.replica.membership.learners))
            for node in self.nodes.values()
        }
        return list(seen.pop()) if len(seen) == 1 else []

    async def until_members(self, voters: list[str], learners: list[str]) -> None:
        await self.until(
            lambda: (self.voters(), self.learners()) == (voters, learners),
            f"voters {voters} and learners {learners}",
        )


@contextlib.asynccontextmanager
async def raft_cluster(
    directory: Path, max_nodes: int, founders: int = 1
) -> AsyncIterator[RaftTestCluster]:
    """Yield a bootstrapped cluster and stop it on exit."""
    cluster = RaftTestCluster(directory, max_nodes, founders)
    try:
        await cluster.start(*(f"node-{n}" for n in range(1, founders + 1)))
        await cluster.bootstrap()
        yield cluster
    finally:
        await cluster.stop()

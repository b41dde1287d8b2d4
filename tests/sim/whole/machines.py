"""A simulated operator who joins, drains, undrains and removes machines.

Faults that mill does not promise to survive are avoided: a machine is lost permanently only while
the Raft membership is settled and another machine can run the services.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from functools import partial

from reconciler.errors import Conflict
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import Token
from tests.sim.whole.process import SimProcess, registration_of
from tests.sim.whole.users import SimUsers, UserOperation
from tests.sim.whole.world import SimCluster, SimClusterNode, member

MAX_JOINS = 3
DRAIN_TIMEOUT_MS = 15_000
JOIN_TOKEN_TTL_MS = 3_600_000


@dataclass
class SimOperator:
    """An operator who performs one machine operation at a time."""

    world: SimCluster
    users: SimUsers
    interval_s: float
    _next_s: float = 1_008.0
    _joined: int = 0
    _operation: UserOperation | None = None

    def step(self) -> None:
        """Start a new operation if one is due and none is pending."""
        now_s, rng = self.world.now_s, self.world.rng
        if now_s < self._next_s or self._operation in self.users.pending:
            return
        self._next_s = now_s + rng.uniform(0.2, 1.8) * self.interval_s
        self._operation = self._new_operation()
        if self._operation is not None:
            self.users.pending.append(self._operation)

    def ensure_schedulable_node(self) -> None:
        """Undrain a node if all are draining, which two concurrent drains can cause."""
        nodes = self.world.cluster_invariants.newest.nodes
        if (
            nodes
            and self._operation not in self.users.pending
            and all(node.draining for node in nodes.values())
        ):
            self._operation = self._make_operation("undrain", min(nodes))
            self.users.pending.append(self._operation)

    def _new_operation(self) -> UserOperation | None:
        rng, nodes = self.world.rng, self.world.cluster_invariants.newest.nodes
        serving = [node.name for node in nodes.values() if not node.draining]
        draining = [node.name for node in nodes.values() if node.draining]
        down = [node.name for node in nodes.values() if node.status == "down"]
        kind = rng.choices(("join", "drain", "undrain", "leave", "remove"), (4, 3, 3, 2, 2))[0]
        if kind == "join" and self._joined < MAX_JOINS and nodes:
            self._joined += 1
            machine = self.world.new_machine()
            return UserOperation(kind, "", partial(self._join, machine), retry_forever=True)
        if kind == "undrain" and draining:
            return self._make_operation(kind, rng.choice(draining))
        if kind == "drain" and len(serving) > 1:
            return self._make_operation(kind, rng.choice(serving))
        if kind == "leave" and len(serving) > 1:
            return self._make_operation(kind, rng.choice(list(nodes)))
        if kind == "remove" and down and len(serving) > 1:
            return self._make_operation(kind, rng.choice(down))
        return None

    def _make_operation(self, kind: str, name: str) -> UserOperation:
        action = {
            "drain": self._drain,
            "undrain": self._undrain,
            "leave": self._drain_and_remove,
            "remove": self._remove,
        }[kind]
        return UserOperation(kind, "", partial(action, name))

    async def _join(self, machine: SimClusterNode, process: SimProcess) -> str:
        """Join a machine as the real join handler does, but without a certificate."""
        me = member(int(machine.name[1:]))
        token, ledger = f"join-{me.name}", process.ledger
        if token not in (await ledger.read_linearizable()).tokens:
            await ledger.propose_command(
                c.CreateToken(
                    Token(
                        id=token,
                        sha256=hashlib.sha256(token.encode()).hexdigest(),
                        role="join",
                        uses=1,
                        expires_ms=ledger.clock.wall_ms() + JOIN_TOKEN_TTL_MS,
                    )
                )
            )
        key = hashlib.sha256(me.name.encode()).hexdigest()
        await ledger.propose_command(
            c.JoinNode(token=token, key_sha256=key, name=me.name, **registration_of(me))
        )
        self.world.schedule_join(
            machine,
            tuple(each for each, _ in process.members.list_members() if each.name != me.name),
        )
        return ""

    async def _drain(self, name: str, process: SimProcess) -> str:
        self._require_other_node(name)
        phase = ""
        async for step in process.nodes.drain(name, DRAIN_TIMEOUT_MS):
            phase = step.phase
        if phase == "done" and any(process.ledger.state.active_allocs_on_node(name)):
            node = process.ledger.state.nodes.get(name)
            if node is None or node.draining:
                self.world.fail(f"{name} is drained, and not empty")
        return phase

    async def _undrain(self, name: str, process: SimProcess) -> str:
        await process.nodes.undrain(name)
        return ""

    async def _drain_and_remove(self, name: str, process: SimProcess) -> str:
        if await self._drain(name, process) != "done":
            raise Conflict(f"{name} is not empty")
        return await self._remove(name, process)

    async def _remove(self, name: str, process: SimProcess) -> str:
        self._require_other_node(name)
        if self.world.rejoining:
            raise Conflict("a disk is lost already")
        await process.nodes.remove(name)
        return ""

    def _require_other_node(self, name: str) -> None:
        nodes = self.world.cluster_invariants.newest.nodes.values()
        if not any(node.name != name and not node.draining for node in nodes):
            raise Conflict("somebody has to run things")

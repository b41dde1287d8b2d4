"""Drain nodes: move their allocations elsewhere, one per service at a time.

An allocation leaves the routes only after its replacement has entered them. The loop decides from
the state only, so a new leader can resume a drain. The `nodes` package reports its progress to
users.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import msgspec
import structlog

from reconciler.errors import Conflict, MillError
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.lifecycle.control_loop_pacing import delay_between_loop_iterations_s
from reconciler.fsm import commands as c
from reconciler.fsm.apply_deploys import is_standby_allocation
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.plan.dependency_order import group_allocs_by_dependency_level
from reconciler.plan.drain import (
    DrainMove,
    can_stop_old_alloc_early,
    drain_moves_in_progress,
    draining_nodes,
    find_replacement_node,
    next_allocs_to_move,
    services_being_deployed,
)
from reconciler.plan.serving import may_still_serve
from reconciler.plan.watch.standbys import make_standby_stop
from reconciler.util.containment import contain

log = structlog.get_logger()

TransferLeadership = Callable[[str], Awaitable[None]]
"""Transfers leadership to the named node. Raises Conflict if that node cannot take over."""

MAX_CONCURRENT_MOVES = 4
"""The limit on concurrent moves, each of a different service. Pulls and starts share disks and
network.
"""
EDGE_CONFIRM_TIMEOUT_S = 5.0
"""How long to wait for an edge to confirm that it routes to a replacement."""
CAPACITY_RETRY_DELAY_S = 1.0
"""The delay before retrying a move for which no node had capacity."""
POLL_INTERVAL_S = 0.5
MAX_BLOCKING_TRANSFER_ATTEMPTS = 5
"""After this many attempts to transfer leadership, the node is drained anyway."""
TRANSFER_BACKOFF_FACTOR = 10
"""Later transfer attempts continue with the delay multiplied by this factor."""
STEP_DOWN_TIMEOUT_S = 3.0
"""A leadership transfer takes at most two seconds, and the new leader announces itself at once."""
LEADER_POLL_INTERVAL_S = 0.02


async def fail_as_leadership_transfer_unsupported(to: str) -> None:
    """Raise Conflict. This is the default if leadership cannot be transferred."""
    raise Conflict(
        f"cannot transfer leadership to {to}: this leader does not support leadership transfers"
    )


async def step_down_before_shutdown(
    ledger: Ledger, transfer: Callable[[], Awaitable[None]], local_node: str
) -> None:
    """Transfer leadership before this node stops, and wait until the new leader is known.

    Nodes that forward requests here have then switched, so none is cut off when the API stops.
    Returns at once on a follower, and after STEP_DOWN_TIMEOUT_S at the latest.
    """
    if not ledger.is_leader:
        return
    with contextlib.suppress(TimeoutError, MillError):
        async with asyncio.timeout(STEP_DOWN_TIMEOUT_S):
            await transfer()
            # the ledger has no event for this
            while ledger.leader in (None, local_node):  # noqa: ASYNC110
                await asyncio.sleep(LEADER_POLL_INTERVAL_S)


class DrainController(msgspec.Struct):
    """The leader's loop that moves allocations off draining nodes."""

    ledger: Ledger
    agents: AgentPool
    new_id: Callable[[str], str]
    transfer: TransferLeadership = fail_as_leadership_transfer_unsupported
    _healthy_since: dict[str, tuple[float, int]] = msgspec.field(default_factory=dict)
    _capacity_retry_at: dict[str, float] = msgspec.field(default_factory=dict)
    _transfer_attempts: int = 0
    _next_transfer_at: float = 0.0
    _may_have_moves: bool = True  # the previous leader may have left moves unfinished

    async def run(self) -> None:
        while True:
            next_report = self.agents.event_for_next_report
            state = self.ledger.state
            try:
                await self._reconcile()
            except ProposalRejectedError as error:
                log.info("command_refused", reason=error.what)
            if self._may_have_moves or draining_nodes(state):
                if pause_s := delay_between_loop_iterations_s(state):
                    await asyncio.sleep(pause_s)
                await self.agents.wait_for_change(state, next_report, POLL_INTERVAL_S)
            else:
                await self.ledger.wait_for_change(state)  # only a log entry starts a drain

    async def _reconcile(self) -> None:
        state = self.ledger.state
        nodes_to_drain = draining_nodes(state)
        if not nodes_to_drain and not self._may_have_moves:
            return
        if await self._try_transfer_leadership(state, nodes_to_drain):
            return
        for node in sorted(nodes_to_drain):
            for standby in filter(is_standby_allocation, state.active_allocs_on_node(node)):
                await self.ledger.propose_command(make_standby_stop(standby))
        moves = drain_moves_in_progress(state)
        self._may_have_moves = bool(nodes_to_drain or moves)
        replacement_ids = {pair.survivor.id for pair in moves}
        self._healthy_since = {k: v for k, v in self._healthy_since.items() if k in replacement_ids}
        for pair in moves:
            with contain("allocation", pair.retiring.id):
                if pair.retiring.service not in services_being_deployed(state) and self._can_retire(
                    state, pair
                ):
                    await self._retire(pair)
        free_moves = MAX_CONCURRENT_MOVES - len(moves)
        for alloc in _order_moves(state):
            with contain("allocation", alloc.id):
                if free_moves > 0 and await self._start_move(alloc):
                    free_moves -= 1

    # -- leadership ------------------------------------------------------------------------

    async def _try_transfer_leadership(self, state: State, nodes_to_drain: frozenset[str]) -> bool:
        """Try to transfer leadership if this node is draining. Return True if the drain should wait
        for that.
        """
        others = sorted(
            n.name for n in state.nodes.values() if n.status == "ready" and not n.draining
        )
        if self.ledger.leader not in nodes_to_drain or not others:
            self._transfer_attempts = 0
            return False
        now = self.ledger.clock.monotonic()
        if self._transfer_attempts and now < self._next_transfer_at:
            return self._transfer_attempts < MAX_BLOCKING_TRANSFER_ATTEMPTS
        self._transfer_attempts += 1
        should_wait = self._transfer_attempts < MAX_BLOCKING_TRANSFER_ATTEMPTS
        self._next_transfer_at = now + self.agents.timings.transfer_retry_delay_s * (
            1 if should_wait else TRANSFER_BACKOFF_FACTOR
        )
        try:
            await self.transfer(others[self._transfer_attempts % len(others)])
        except MillError as error:
            log.info("leadership_stays", reason=error.what)
        return should_wait

    # -- one move --------------------------------------------------------------------------

    def _can_retire(self, state: State, pair: DrainMove) -> bool:
        """Return True if an allocation on a draining node can be stopped now.

        It can if every edge proxy routes to its healthy replacement, or if losing it is harmless.
        """
        deploy = state.running_deploy_for_workload(pair.retiring.service)
        change = deploy.find_service_change(pair.retiring.service) if deploy else None
        if change and any(slot.keep == pair.retiring.id for slot in change.slots):
            return False  # a building deploy must first revise its plan to keep the replacement
        if pair.survivor.status != "healthy":
            self._healthy_since.pop(pair.survivor.id, None)
            now_ms = self.ledger.clock.wall_ms()
            may_serve = self._may_serve(pair.retiring, now_ms)
            return can_stop_old_alloc_early(state, pair, now_ms, may_serve=may_serve)
        now = self.ledger.clock.monotonic()
        since, index = self._healthy_since.setdefault(pair.survivor.id, (now, state.index))
        edges = self.agents.agents_serving_traffic()
        return now - since >= EDGE_CONFIRM_TIMEOUT_S or (
            bool(edges) and all(agent.edge_index >= index for agent in edges)
        )

    def _may_serve(self, alloc: Allocation, now_ms: int) -> bool:
        traffic = self.agents.service_traffic.get(alloc.service)
        return may_still_serve(alloc, self.agents.get_report(alloc), traffic, now_ms)

    async def _retire(self, pair: DrainMove) -> None:
        await self.ledger.propose_command(
            c.StopReplacedAlloc(pair.retiring.id, pair.survivor.id, was=pair.retiring.status)
        )
        log.info(
            "alloc_moved",
            alloc=pair.retiring.id,
            service=pair.retiring.service,
            node=pair.retiring.node,
            successor=pair.survivor.id,
            to=pair.survivor.node,
        )

    async def _start_move(self, alloc: Allocation) -> bool:
        """Schedule an allocation's replacement, or stop it. Return False if it has to stay."""
        now = self.ledger.clock.monotonic()
        if now < self._capacity_retry_at.get(alloc.service, 0.0):
            return False
        state = self.ledger.state
        spec = state.spec_of_alloc(alloc)
        if spec is not None and spec.per_node:
            if _has_movable_allocs(state, alloc.node):
                return False  # stop it last: the node's other allocations may depend on it
            await self._stop(alloc)
            return True
        target = find_replacement_node(
            state, alloc, self.agents.list_last_choices(spec, alloc.digest)
        )
        service = state.services.get(alloc.service)
        if not isinstance(target, str) or service is None:
            self._capacity_retry_at[alloc.service] = now + CAPACITY_RETRY_DELAY_S
            return False
        self._capacity_retry_at.pop(alloc.service, None)
        if spec is not None and (spec.forbids_concurrent_containers or spec.is_only_writer):
            await self._stop(alloc)  # healing then fills the vacant slot on another node
            return True
        await self.ledger.propose_command(
            c.ScheduleAlloc(
                alloc=self.new_id(alloc.service),
                service=alloc.service,
                node=target,
                slot=alloc.slot,
                revision=service.live,
                replaces=alloc.id,
                records_stage=True,
            )
        )
        return True

    async def _stop(self, alloc: Allocation) -> None:
        await self.ledger.propose_command(
            c.SetAllocStatus(
                alloc=alloc.id,
                status="stopping",
                was=alloc.status,
                reason="its node is being drained",
            )
        )


def _order_moves(state: State) -> list[Allocation]:
    """Return the next allocations to move, dependencies first: a replacement must not start just
    before its dependency stops. A per-node allocation stays while another on its node needs it.
    """

    def is_needed_on_its_node(alloc: Allocation) -> bool:
        spec = state.spec_of_alloc(alloc)
        others = map(state.spec_of_alloc, state.active_allocs_on_node(alloc.node))
        return (
            spec is not None
            and spec.per_node
            and any(other and alloc.service in other.depends_on for other in others)
        )

    levels = group_allocs_by_dependency_level(state, next_allocs_to_move(state))
    return [alloc for level in levels for alloc in level if not is_needed_on_its_node(alloc)]


def _has_movable_allocs(state: State, node: str) -> bool:
    """Return True if the node has any allocation that is not of a per-node service."""
    return any(
        (spec := state.spec_of_alloc(alloc)) is None or not spec.per_node
        for alloc in state.active_allocs_on_node(node)
    )

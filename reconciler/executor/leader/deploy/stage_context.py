"""The context shared by a deploy's stages."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial

import msgspec
import structlog

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.deploy.container_requests import RequestRoute, skip_route_request
from reconciler.executor.leader.deploy.forward_auth_probe import (
    ProbeForwardAuth,
    find_opened_route,
    skip_forward_auth_probe,
)
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    ENDED_STATUSES,
    Allocation,
    Deploy,
    DeployFailure,
    ServiceChange,
)
from reconciler.language.spec import ServiceSpec
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.plan.capacity import find_other_node_for_replica
from reconciler.util.containment import retry_contained

log = structlog.get_logger()

ConfirmHealth = Callable[[Allocation, ServiceSpec], Awaitable[str]]
"""Probes an allocation from the leader. Returns why it failed, or "" if it passed or is
unreachable.
"""

POLL_INTERVAL_S = 5.0
MAX_CONCURRENT_PROPOSALS = 256
"""A deploy's limit on uncommitted entries. It has several for each replica, and thousands at once
would make the Raft log reject writes, those of other users included.
"""
MAX_PULL_ATTEMPTS = 4
PULL_BACKOFF_S = (0.5, 2.0, 5.0)
SLOW_PULL_FAILURE_S = 15.0
"""A pull that fails after this long is repeated on another node, if there is one."""


class DeployFailedError(Exception):
    """The deploy cannot continue. `failure` is reported in its final event."""

    def __init__(self, failure: DeployFailure) -> None:
        super().__init__(failure.reason)
        self.failure = failure


class NodeFaultError(Exception):
    """An allocation failed because of its node, not its version, so another node may succeed."""

    def __init__(self, alloc: Allocation, reason: str) -> None:
        super().__init__(reason)
        self.alloc = alloc


class DeployContext(msgspec.Struct, frozen=True):
    """The dependencies shared by the stages of one deploy, such as the ledger (replicated state)
    and the agent connections.

    `new_id` generates an allocation id. `confirm` probes, from the leader, an allocation that its
    agent reports as healthy. `build` builds the images that the deploy lacks. `restore_volumes`
    restores the data that its new volumes had in a lost cluster. `prepare_data` backs up the
    volumes of an upgrade, or restores those of a rollback with data.
    """

    ledger: Ledger
    agents: AgentPool
    deploy_id: str
    new_id: Callable[[str], str]
    confirm: ConfirmHealth
    build: Callable[[DeployContext], Awaitable[None]]
    probe_forward_auth: ProbeForwardAuth = skip_forward_auth_probe
    restore_volumes: Callable[[DeployContext], Awaitable[None]] | None = None
    prepare_data: Callable[[DeployContext], Awaitable[None]] | None = None
    request_route: RequestRoute = skip_route_request
    awaited_replicas: dict[str, str] = msgspec.field(default_factory=dict)
    """By service, the replica that keeps its update from stopping the next one, with the reason."""
    _proposal_slots: asyncio.Semaphore = msgspec.field(
        default_factory=lambda: asyncio.Semaphore(MAX_CONCURRENT_PROPOSALS)
    )

    @property
    def current_deploy_record(self) -> Deploy:
        """The deploy's current record in the state."""
        return self.ledger.state.deploys[self.deploy_id]

    @property
    def is_cancelled_or_ended(self) -> bool:
        """True once the deploy no longer moves forward: it was cancelled, is rolling back or has
        finished.
        """
        return self.current_deploy_record.outcome != "running"

    async def try_propose_command(self, command: c.AnyCommand) -> bool:
        """Propose a command, and return False if the state machine rejects it as outdated."""
        try:
            async with self._proposal_slots:
                await self.ledger.propose_command(command)
        except ProposalRejectedError as error:
            log.info(
                "command_refused",
                deploy=self.deploy_id,
                command=type(command).__name__,
                reason=error.what,
            )
            return False
        return True

    async def try_propose_commands(self, *commands: c.AnyCommand) -> list[bool]:
        """Propose several commands at once, and return whether each was accepted.

        The log keeps their order, and none waits for the commit of the one before.
        """
        return await asyncio.gather(*map(self.try_propose_command, commands))

    async def check_forward_auth(self, replica: Allocation | None = None) -> None:
        """Raise DeployFailedError if the switch, or traffic to `replica`, would open a route."""
        state = self.ledger.state
        deploy = self.current_deploy_record
        if failure := await find_opened_route(self.probe_forward_auth, state, deploy, replica):
            raise DeployFailedError(failure)

    def get_allocation(self, alloc_id: str) -> Allocation:
        """Return an allocation's current record in the state."""
        return self.ledger.state.allocations[alloc_id]

    def get_service_spec(self, change: ServiceChange) -> ServiceSpec:
        return self.ledger.state.specs[change.spec_hash]

    def find_node_for_failed_replica(self, change: ServiceChange, *failed_nodes: str) -> str | None:
        spec = self.get_service_spec(change)
        suspects = self.agents.list_last_choices(spec, change.digest)
        siblings = {number: slot.node for number, slot in enumerate(change.slots)}
        allocs = self.ledger.state.allocs_of_deploy(self.deploy_id, change.service)
        siblings |= {alloc.slot: alloc.node for alloc in sorted(allocs, key=lambda a: a.attempt)}
        return find_other_node_for_replica(
            self.ledger.state,
            spec,
            change.digest,
            *failed_nodes,
            suspects=suspects,
            siblings=siblings,
        )

    async def mark_failed(self, alloc_id: str, reason: str) -> None:
        status = self.get_allocation(alloc_id).status
        if status not in ENDED_STATUSES:
            await self.try_propose_command(
                c.SetAllocStatus(alloc=alloc_id, status="failed", was=status, reason=reason)
            )

    async def replace_alloc(self, alloc: Allocation, node: str) -> Allocation:
        """Schedule and return a replacement on `node`. Raises DeployFailedError if rejected."""
        command = c.ScheduleAlloc(
            alloc=self.new_id(alloc.service),
            service=alloc.service,
            node=node,
            slot=alloc.slot,
            deploy=self.deploy_id,
            attempt=alloc.attempt + 1,
            replaces=alloc.id,
            records_stage=True,
        )
        if not await self.try_propose_command(command):
            raise DeployFailedError(
                DeployFailure(
                    reason=f"{alloc.service} could not be placed on {node}",
                    service=alloc.service,
                    node=node,
                    has_external_cause=True,
                )
            )
        return self.get_allocation(command.alloc)

    async def wait_until_stopped(self, list_allocs: Callable[[State], list[Allocation]]) -> None:
        """Wait until the listed allocations have stopped, except where containerd has failed."""

        def is_done(state: State) -> bool:
            return all(self.agents.has_failed_runtime(alloc.node) for alloc in list_allocs(state))

        while not is_done(self.ledger.state):
            await self.ledger.wait_until_or_timeout(POLL_INTERVAL_S, is_done)

    def replica_slots_to_start(self) -> list[tuple[ServiceChange, int]]:
        """Return the replica slots that need a new container, as pairs of service change and
        replica number, in manifest order.
        """
        return [
            (change, number)
            for change in self.current_deploy_record.changes
            if change.action in ("create", "update")
            for number, slot in enumerate(change.slots)
            if not slot.keep
        ]

    def alloc_for_slot(self, service: str, slot: int) -> Allocation | None:
        """Return this deploy's newest allocation for a service's replica slot, preferring one that
        has not terminated.
        """
        attempts = [
            a for a in self.ledger.state.allocs_of_deploy(self.deploy_id, service) if a.slot == slot
        ]
        return max(
            attempts, key=lambda a: (a.status not in ENDED_STATUSES, a.attempt), default=None
        )


async def run_for_each_deploy(
    ledger: Ledger,
    select: Callable[[State], Iterable[Deploy]],
    work: Callable[[str], Coroutine[None, None, None]],
) -> None:
    """Run `work` concurrently for each deploy that `select` returns, until cancelled.

    `select` is called again only when a deploy's record has changed. `work` must return once its
    deploy is no longer selected. It is restarted if it raises.
    """
    started: set[str] = set()
    deploys: Mapping[str, Deploy] | None = None
    selected: set[str] = set()

    def list_selected(state: State) -> set[str]:
        nonlocal deploys, selected
        if state.deploys is not deploys:
            deploys, selected = state.deploys, {deploy.id for deploy in select(state)}
        return selected

    async def run_and_forget(deploy_id: str) -> None:
        await retry_contained("deploy", deploy_id, partial(work, deploy_id))
        if deploy_id not in list_selected(ledger.state):
            started.discard(deploy_id)  # it may be selected again, as a watch that reopens is

    async with asyncio.TaskGroup() as group:
        while True:
            state = await ledger.wait_until(lambda s: not list_selected(s) <= started)
            for deploy_id in sorted(list_selected(state) - started):
                started.add(deploy_id)
                group.create_task(run_and_forget(deploy_id))
            started.intersection_update(state.deploys)

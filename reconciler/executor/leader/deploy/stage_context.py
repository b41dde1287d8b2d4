"""The context shared by a deploy's stages, the image pull stage, and the leader's own
health probe.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Coroutine
from typing import assert_never

import msgspec
import structlog

from reconciler.executor.agent.health_probes import MakeSocket, ProbeTarget, run_probe
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.container_start_request import (
    build_health_probe,
    image_pull_request_for,
)
from reconciler.executor.rpc.messages import PullReport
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
from reconciler.net.netns import create_socket_in_namespace
from reconciler.plan.capacity import find_other_node_for_replica
from reconciler.util.asyncio_helpers import completes_within

log = structlog.get_logger()

ConfirmHealth = Callable[[Allocation, ServiceSpec], Awaitable[str]]
"""Probes an allocation from the leader. Returns why it failed, or "" if it passed or is
unreachable.
"""

CONNECT_TIMEOUT_S = 2.0
"""An allocation that does not accept a connection in this time counts as unreachable, not
unhealthy.
"""

POLL_INTERVAL_S = 5.0
MAX_CONCURRENT_PROPOSALS = 256
"""A deploy's limit on uncommitted entries. It has several for each replica, and thousands at once
would make the Raft log reject writes, those of other users included.
"""
MAX_PULL_ATTEMPTS = 4
PULL_BACKOFF_S = (0.5, 2.0, 5.0)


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
    agent reports as healthy. `build` builds the images that the deploy lacks.
    """

    ledger: Ledger
    agents: AgentPool
    deploy_id: str
    new_id: Callable[[str], str]
    confirm: ConfirmHealth
    build: Callable[[DeployContext], Awaitable[None]]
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

    def get_allocation(self, alloc_id: str) -> Allocation:
        """Return an allocation's current record in the state."""
        return self.ledger.state.allocations[alloc_id]

    def get_service_spec(self, change: ServiceChange) -> ServiceSpec:
        return self.ledger.state.specs[change.spec_hash]

    def find_node_for_failed_replica(self, change: ServiceChange, failed_node: str) -> str | None:
        """Return another node for a replica that failed on `failed_node`, or None."""
        return find_other_node_for_replica(
            self.ledger.state, self.get_service_spec(change), change.digest, failed_node
        )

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
    select: Callable[[State], tuple[Deploy, ...]],
    work: Callable[[str], Coroutine[None, None, None]],
) -> None:
    """Run `work` concurrently for each deploy that `select` returns, until cancelled.

    `work` must return once its deploy is no longer selected, and must not raise.
    """
    started: set[str] = set()
    async with asyncio.TaskGroup() as group:
        while True:
            state = await ledger.wait_until(
                lambda s: any(deploy.id not in started for deploy in select(s))
            )
            selected = {deploy.id for deploy in select(state)}
            for deploy_id in sorted(selected - started):
                group.create_task(work(deploy_id))
            started.clear()
            started.update(selected)


# The pull stage: pull each image once on every node that needs it, in parallel.


class ImagePullStage(msgspec.Struct, frozen=True):
    """The deploy stage that pulls images onto their nodes."""

    ctx: DeployContext

    async def run(self) -> None:
        """Pull all images of the deploy. Raises DeployFailedError inside an exception group."""
        pulls: dict[tuple[str, str, str], Allocation] = {}
        for alloc in self.ctx.ledger.state.allocs_of_deploy(self.ctx.deploy_id):
            if alloc.status not in ENDED_STATUSES:
                pulls.setdefault((alloc.image, alloc.node, alloc.digest), alloc)
        pulled, retained_digests = (
            set(self.ctx.current_deploy_record.pulled),
            self._find_retained_digests(),
        )
        async with asyncio.TaskGroup() as group:
            for (image, node, digest), alloc in sorted(pulls.items()):
                if (image, node) not in pulled:
                    group.create_task(self._pull(alloc, is_retained=digest in retained_digests))
        if not self.ctx.current_deploy_record.pulls_done:
            await self.ctx.try_propose_command(c.FinishPulls(self.ctx.deploy_id))

    async def pull_for_alloc(self, alloc: Allocation) -> None:
        """Pull an allocation's image onto its node, retrying unless the registry rejects the
        request.
        """
        await self._pull(alloc, is_retained=alloc.digest in self._find_retained_digests())

    async def _pull(self, alloc: Allocation, *, is_retained: bool) -> None:
        key = (alloc.image, alloc.digest)
        agent = self.ctx.agents.get_if_connected(alloc.node)
        if agent is not None and key in agent.images and is_retained:
            await self.ctx.try_propose_command(
                c.RecordPull(self.ctx.deploy_id, alloc.image, alloc.node, cached=True)
            )
            return
        for attempt in range(MAX_PULL_ATTEMPTS):
            report = await self._request_pull(alloc)
            if report is None:
                # the node is lost: its allocations are rescheduled and pull on their new nodes
                return
            if report.state == "done":
                await self.ctx.try_propose_command(
                    c.RecordPull(self.ctx.deploy_id, alloc.image, alloc.node, report.cached)
                )
                return
            if report.final or report.wait_s or attempt == MAX_PULL_ATTEMPTS - 1:
                raise DeployFailedError(
                    DeployFailure(
                        reason=f"cannot pull {alloc.image}: {report.error}",
                        service=alloc.service,
                        alloc=alloc.id,
                        node=alloc.node,
                        outside=not report.final,
                    )
                )
            await asyncio.sleep(PULL_BACKOFF_S[attempt])

    def _find_retained_digests(self) -> set[str]:
        """Return the digests of the images that were in use before this deploy.

        No node has pruned those since reporting its list of images.
        """
        state = self.ctx.ledger.state
        return {
            revision.digest for service in state.services.values() for revision in service.revisions
        } | {
            alloc.digest
            for alloc in state.allocations.values()
            if alloc.deploy != self.ctx.deploy_id
        }

    async def _request_pull(self, alloc: Allocation) -> PullReport | None:
        """Request a pull and return its final report, or None if the node is lost meanwhile."""
        key = (alloc.image, alloc.digest)
        sent_to: object = None
        while True:
            next_report = self.ctx.agents.event_for_next_report_about(alloc.image)
            if self.ctx.get_allocation(alloc.id).status in ENDED_STATUSES:
                return None
            agent = self.ctx.agents.get_if_connected(alloc.node)
            if agent is not None:
                report = agent.pulls.get(key)
                if sent_to is agent.requests and report and report.state != "pulling":
                    return report
                if sent_to is not agent.requests:
                    sent_to = agent.requests  # a new stream: requests sent on the old one are lost
                    agent.pulls.pop(key, None)
                    agent.send(
                        image_pull_request_for(
                            self.ctx.ledger.state, alloc, self.ctx.ledger.raft_term
                        )
                    )
            await completes_within(
                POLL_INTERVAL_S, next_report.wait()
            )  # a lost node sends no report


# The leader probes an allocation that its agent reports as healthy.
#
# A failed probe overrides the agent, but if the leader cannot reach the node it trusts the agent.
# `command` and `running` checks can only be evaluated on the node.


async def skip_leader_health_probe(_alloc: Allocation, _spec: ServiceSpec) -> str:
    """Accept the agent's health report without probing."""
    return ""


def make_leader_health_probe(netns_path: str) -> ConfirmHealth:
    """Return a health confirmer that probes from this network namespace, which can reach all
    allocations.
    """

    async def make_socket() -> socket.socket:
        sock = await asyncio.to_thread(
            create_socket_in_namespace, netns_path, socket.AF_INET, socket.SOCK_STREAM
        )
        sock.setblocking(False)
        return sock

    async def confirm(alloc: Allocation, spec: ServiceSpec) -> str:
        match spec.health.kind:
            case "command" | "running":
                return ""
            case "http" | "tcp":
                return await _probe_from_leader(alloc, spec, make_socket)
            case _:
                assert_never(spec.health.kind)

    return confirm


async def _probe_from_leader(alloc: Allocation, spec: ServiceSpec, make_socket: MakeSocket) -> str:
    if not await _is_reachable(alloc, make_socket):
        return ""
    verdict = await run_probe(
        build_health_probe(spec),
        ProbeTarget(alloc.address, alloc.port, make_socket, _unsupported_exec),
    )
    return "" if verdict.passed else verdict.description


async def _is_reachable(alloc: Allocation, make_socket: MakeSocket) -> bool:
    try:
        with await make_socket() as sock:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                loop = asyncio.get_running_loop()
                await loop.sock_connect(sock, (alloc.address, alloc.port))
    except ConnectionRefusedError:
        return True  # the host responded, so it is the allocation that refuses
    except (TimeoutError, OSError):
        return False
    return True


async def _unsupported_exec(_argv: tuple[str, ...], _timeout_s: float) -> tuple[int, str]:
    raise AssertionError(
        "internal error: the leader cannot run a command health check; only the container's own "
        "node can"
    )

"""The stage of a deploy that pulls its images on their nodes."""

from __future__ import annotations

import asyncio

import msgspec

from reconciler.executor.leader.agent_connections import RequestedPull
from reconciler.executor.leader.container_start_request import image_pull_request_for
from reconciler.executor.leader.deploy.stage_context import (
    MAX_PULL_ATTEMPTS,
    POLL_INTERVAL_S,
    PULL_BACKOFF_S,
    SLOW_PULL_FAILURE_S,
    DeployContext,
    DeployFailedError,
)
from reconciler.executor.leader.image_volumes import review_pulled_images
from reconciler.executor.leader.suspect_nodes import MAX_FAILED_NODES
from reconciler.executor.rpc.messages import PullReport
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    ENDED_STATUSES,
    Allocation,
    DeployFailure,
    persistent_volumes,
)
from reconciler.util.asyncio_helpers import completes_within

# The pull stage: pull each image once on every node that needs it, in parallel. Only a node
# knows which images it still has, so each one is asked.


class ImagePullStage(msgspec.Struct, frozen=True):
    """The deploy stage that pulls images onto their nodes."""

    ctx: DeployContext
    _health_blocks: dict[str, str] = msgspec.field(default_factory=dict)
    """The `HEALTHCHECK` of each pulled image as a `health` block or "", by digest."""
    _volumes: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    """The `VOLUME` paths of each pulled image, by digest."""
    _failed_nodes: dict[str, set[str]] = msgspec.field(default_factory=dict)
    """The nodes whose last pull has failed, by digest."""
    _moved: list[Allocation] = msgspec.field(default_factory=list)
    """The replacements for allocations whose pull failed. Their nodes have yet to pull."""
    _move_lock: asyncio.Lock = msgspec.field(default_factory=asyncio.Lock)
    """Moves one allocation at a time, so that two cannot claim the same free capacity."""

    async def run(self) -> None:
        """Pull all images of the deploy. Raises DeployFailedError inside an exception group."""
        deploy = self.ctx.current_deploy_record
        has_checks = any(change.tolerated_image_volumes is not None for change in deploy.changes)
        # A previous leader has not recorded what the images declare, so the nodes are asked again.
        pulled = set() if has_checks and not deploy.pulls_done else set(deploy.pulled)
        allocs = [
            alloc
            for alloc in self.ctx.ledger.state.allocs_of_deploy(self.ctx.deploy_id)
            if alloc.status not in ENDED_STATUSES and (alloc.image, alloc.node) not in pulled
        ]
        last_records = await self._pull_in_parallel(allocs, MAX_PULL_ATTEMPTS)
        while allocs := self._moved.copy():
            self._moved.clear()
            await self.ctx.try_propose_commands(*last_records)
            # Try each new node once, or the retries would multiply during a registry outage.
            last_records = await self._pull_in_parallel(allocs, 1)
        if not self.ctx.current_deploy_record.pulls_done:
            state = self.ctx.ledger.state
            if refusal := review_pulled_images(state, state.deploys[deploy.id], self._volumes):
                raise DeployFailedError(refusal)
            last_records += self._warn_about_unused_health_checks()
            last_records.append(c.FinishPulls(self.ctx.deploy_id))
        await self.ctx.try_propose_commands(*last_records)

    async def pull_for_alloc(self, alloc: Allocation) -> None:
        """Pull the image of an allocation that was placed after this stage."""
        await self.ctx.try_propose_commands(*await self._pull([alloc], MAX_PULL_ATTEMPTS))

    async def _pull_in_parallel(
        self, allocs: list[Allocation], attempts: int
    ) -> list[c.AnyCommand]:
        """Pull the images. Return the last pull's commands, to be proposed with FinishPulls."""
        remaining: dict[tuple[str, str, str], list[Allocation]] = {}
        for alloc in allocs:
            remaining.setdefault((alloc.image, alloc.node, alloc.digest), []).append(alloc)
        last_records: list[c.AnyCommand] = []

        async def pull(key: tuple[str, str, str]) -> None:
            records = await self._pull(remaining[key], attempts)
            del remaining[key]
            if remaining:
                await self.ctx.try_propose_commands(*records)
            else:
                last_records.extend(records)

        async with asyncio.TaskGroup() as group:
            for key in sorted(remaining):
                group.create_task(pull(key))
        return last_records

    def _warn_about_unused_health_checks(self) -> list[c.WarnDeploy]:
        """Return a warning for each service that checks its port instead of its `HEALTHCHECK`.

        A worker often shares the web service's image, and would fail that image's HTTP check.
        """
        state = self.ctx.ledger.state
        warnings = set()
        for alloc in state.allocs_of_deploy(self.ctx.deploy_id):
            spec = state.spec_of_alloc(alloc)
            block = self._health_blocks.get(alloc.digest)
            if block and spec is not None and spec.health.kind == "tcp" and not spec.health.startup:
                warnings.add(
                    f"{spec.name} only checks its port, and not its image's HEALTHCHECK. To use "
                    f"that, give the service this block: {block}"
                )
        return [c.WarnDeploy(self.ctx.deploy_id, text, keep=True) for text in sorted(warnings)]

    async def _pull(self, allocs: list[Allocation], attempts: int) -> list[c.RecordPull]:
        """Pull the image that `allocs` share on one node, or move them if the pull fails.

        Return the command that records a successful pull, unless the pull is already recorded.
        """
        alloc = allocs[0]
        clock = self.ctx.ledger.clock
        move_at = clock.monotonic() + SLOW_PULL_FAILURE_S
        failed_nodes = self._failed_nodes.setdefault(alloc.digest, set())
        for attempt in range(attempts):
            report = await self._request_pull(allocs)
            if report is None:
                break  # its allocations are rescheduled, and pull on their new nodes
            if report.state == "done":
                failed_nodes.discard(alloc.node)
                self._health_blocks[alloc.digest] = report.health_block
                self._volumes[alloc.digest] = report.volumes
                if (alloc.image, alloc.node) in self.ctx.current_deploy_record.pulled:
                    break
                return [c.RecordPull(self.ctx.deploy_id, alloc.image, alloc.node, report.cached)]
            failed_nodes.add(alloc.node)
            reason = f"cannot pull {alloc.image} on {alloc.node}: {report.error}"
            is_last = attempt == attempts - 1
            if report.is_retryable and (
                is_last or report.node_fault or clock.monotonic() > move_at
            ):
                await self._move(allocs, reason, accepts_suspect=is_last)
            if not allocs:
                break
            if is_last or not report.is_retryable:
                raise DeployFailedError(
                    DeployFailure(
                        reason=reason,
                        service=allocs[0].service,
                        alloc=allocs[0].id,
                        node=alloc.node,
                        has_external_cause=not report.final,
                    )
                )
            await asyncio.sleep(PULL_BACKOFF_S[attempt])
        return []

    async def _move(self, allocs: list[Allocation], reason: str, *, accepts_suspect: bool) -> None:
        """Move allocations to other nodes and remove them from `allocs`, until one cannot move."""
        ctx = self.ctx
        async with self._move_lock:
            # No container starts before all pulls are done, so even a singleton may move.
            while allocs and not ctx.current_deploy_record.pulls_done:
                alloc = allocs[0]
                change = ctx.current_deploy_record.find_service_change(alloc.service)
                assert change is not None, "it was scheduled for a change"
                if alloc.attempt >= MAX_FAILED_NODES or persistent_volumes(
                    ctx.get_service_spec(change)
                ):
                    return
                failed_nodes = self._failed_nodes[alloc.digest]
                node = ctx.find_node_for_failed_replica(change, alloc.node, *failed_nodes)
                if node is None or (ctx.agents.describe_suspicion(node) and not accepts_suspect):
                    return
                await ctx.mark_failed(alloc.id, reason)
                self._moved.append(await ctx.replace_alloc(allocs.pop(0), node))

    async def _request_pull(self, allocs: list[Allocation]) -> PullReport | None:
        """Request a pull and return its final report, or None if the allocations have been lost or
        moved meanwhile.
        """
        pull = RequestedPull(is_lost=True)
        while allocs:
            alloc = allocs[0]
            next_report = self.ctx.agents.event_for_next_report_about(alloc.image)
            if self.ctx.get_allocation(alloc.id).status in ENDED_STATUSES:
                return None
            if pull.result is not None:
                return pull.result
            if pull.is_lost and (agent := self.ctx.agents.get_if_connected(alloc.node)):
                ledger = self.ctx.ledger
                request = image_pull_request_for(ledger.state, alloc, ledger.raft_term)
                pull = agent.request_pull(request)
            # Poll, because a node that is lost, or whose disk or containerd hangs, may not report.
            has_report = await completes_within(POLL_INTERVAL_S, next_report.wait())
            if not has_report and (cause := self.ctx.agents.describe_suspicion(alloc.node)):
                await self._move(allocs, f"{alloc.node} is suspect: {cause}", accepts_suspect=False)
        return None

"""The stage of a deploy that pulls its images on their nodes."""

from __future__ import annotations

import asyncio

import msgspec

from reconciler.executor.leader.container_start_request import image_pull_request_for
from reconciler.executor.leader.deploy.stage_context import (
    MAX_PULL_ATTEMPTS,
    POLL_INTERVAL_S,
    PULL_BACKOFF_S,
    DeployContext,
    DeployFailedError,
)
from reconciler.executor.rpc.messages import PullReport
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, DeployFailure
from reconciler.util.asyncio_helpers import completes_within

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
        remaining = [alloc for key, alloc in sorted(pulls.items()) if key[:2] not in pulled]
        commands: list[c.AnyCommand] = []
        if all(self._is_cached(alloc, retained_digests) for alloc in remaining):
            commands += map(self._cached_pull_command, remaining)
        else:
            async with asyncio.TaskGroup() as group:
                for alloc in remaining:
                    group.create_task(self._pull(alloc, retained_digests))
        if not self.ctx.current_deploy_record.pulls_done:
            commands.append(c.FinishPulls(self.ctx.deploy_id))
        await self.ctx.try_propose_commands(*commands)

    async def pull_for_alloc(self, alloc: Allocation) -> None:
        """Pull an allocation's image onto its node, retrying unless the registry rejects the
        request.
        """
        await self._pull(alloc, self._find_retained_digests())

    def _is_cached(self, alloc: Allocation, retained_digests: set[str]) -> bool:
        """Return True if the allocation's node is known to have its image."""
        agent = self.ctx.agents.get_if_connected(alloc.node)
        return (
            agent is not None
            and (alloc.image, alloc.digest) in agent.images
            and alloc.digest in retained_digests
        )

    def _cached_pull_command(self, alloc: Allocation) -> c.RecordPull:
        return c.RecordPull(self.ctx.deploy_id, alloc.image, alloc.node, cached=True)

    async def _pull(self, alloc: Allocation, retained_digests: set[str]) -> None:
        if self._is_cached(alloc, retained_digests):
            await self.ctx.try_propose_command(self._cached_pull_command(alloc))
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
                        has_external_cause=not report.final,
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

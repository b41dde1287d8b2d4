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
    DeployContext,
    DeployFailedError,
)
from reconciler.executor.rpc.messages import PullReport
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, DeployFailure
from reconciler.util.asyncio_helpers import completes_within

# The pull stage: pull each image once on every node that needs it, in parallel. Only a node
# knows which images it still has, so each one is asked.


class ImagePullStage(msgspec.Struct, frozen=True):
    """The deploy stage that pulls images onto their nodes."""

    ctx: DeployContext
    _health_blocks: dict[str, str] = msgspec.field(default_factory=dict)
    """The `HEALTHCHECK` of each pulled image as a `health` block or "", by digest."""

    async def run(self) -> None:
        """Pull all images of the deploy. Raises DeployFailedError inside an exception group."""
        pulls: dict[tuple[str, str, str], Allocation] = {}
        for alloc in self.ctx.ledger.state.allocs_of_deploy(self.ctx.deploy_id):
            if alloc.status not in ENDED_STATUSES:
                pulls.setdefault((alloc.image, alloc.node, alloc.digest), alloc)
        pulled = set(self.ctx.current_deploy_record.pulled)
        remaining = {key: alloc for key, alloc in sorted(pulls.items()) if key[:2] not in pulled}
        last_records: list[c.AnyCommand] = []

        async def pull(key: tuple[str, str, str]) -> None:
            records = await self._pull(remaining[key])
            del remaining[key]
            if remaining:
                await self.ctx.try_propose_commands(*records)
            else:
                last_records.extend(records)  # they share a commit with FinishPulls

        async with asyncio.TaskGroup() as group:
            for key in tuple(remaining):
                group.create_task(pull(key))
        if not self.ctx.current_deploy_record.pulls_done:
            last_records += self._warn_about_unused_health_checks()
            last_records.append(c.FinishPulls(self.ctx.deploy_id))
        await self.ctx.try_propose_commands(*last_records)

    async def pull_for_alloc(self, alloc: Allocation) -> None:
        """Pull the image of an allocation that was placed after this stage."""
        await self.ctx.try_propose_commands(*await self._pull(alloc))

    def _warn_about_unused_health_checks(self) -> list[c.WarnDeploy]:
        """Return a warning for each service that checks its port instead of its `HEALTHCHECK`.

        A worker often shares the web service's image, and would fail that image's HTTP check.
        """
        state = self.ctx.ledger.state
        warnings = set()
        for alloc in state.allocs_of_deploy(self.ctx.deploy_id):
            spec = state.spec_of_alloc(alloc)
            block = self._health_blocks.get(alloc.digest)
            if block and spec is not None and spec.health.kind == "tcp":
                warnings.add(
                    f"{spec.name} only checks its port, and not its image's HEALTHCHECK. To use "
                    f"that, give the service this block: {block}"
                )
        return [c.WarnDeploy(self.ctx.deploy_id, text, keep=True) for text in sorted(warnings)]

    async def _pull(self, alloc: Allocation) -> list[c.RecordPull]:
        """Pull an allocation's image onto its node, retrying unless the registry rejects the
        request. Return the command that records the pull, unless the node was lost.
        """
        for attempt in range(MAX_PULL_ATTEMPTS):
            report = await self._request_pull(alloc)
            if report is None:
                break  # its allocations are rescheduled, and pull on their new nodes
            if report.state == "done":
                self._health_blocks[alloc.digest] = report.health_block
                return [c.RecordPull(self.ctx.deploy_id, alloc.image, alloc.node, report.cached)]
            if not report.is_retryable or attempt == MAX_PULL_ATTEMPTS - 1:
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
        return []

    async def _request_pull(self, alloc: Allocation) -> PullReport | None:
        """Request a pull and return its final report, or None if the node is lost meanwhile."""
        pull = RequestedPull(is_lost=True)
        while True:
            next_report = self.ctx.agents.event_for_next_report_about(alloc.image)
            if self.ctx.get_allocation(alloc.id).status in ENDED_STATUSES:
                return None
            if pull.result is not None:
                return pull.result
            if pull.is_lost and (agent := self.ctx.agents.get_if_connected(alloc.node)):
                ledger = self.ctx.ledger
                request = image_pull_request_for(ledger.state, alloc, ledger.raft_term)
                pull = agent.request_pull(request)
            await completes_within(
                POLL_INTERVAL_S, next_report.wait()
            )  # a lost node sends no report

"""Fetch the plans of the commits that wait for a release, for the sources page.

They come from the same endpoint as `mill plan --source`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from reconciler.api.calls.plans import PlanSourceCommit
from reconciler.api.types.hotfixes import HotfixDiscardResponse
from reconciler.api.types.plans import DeployPlanResponse
from reconciler.api.types.sources import SourceRow
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.formatting import capitalize_and_add_period

PLAN_TIMEOUT_S = 3.0
"""A plan reads the repository again; if that takes longer, the page is shown without it."""
PLAN_LIFETIME_S = 60.0
"""A plan reads the repository, and a live page is rendered up to twice a second."""
MAX_PLANS_PER_PAGE = 10
MAX_CACHED_PLANS = 100


class PlanResult(NamedTuple):
    """A commit's plan, or the reason why it cannot be planned.

    `discard` is set if the commit replaces a discarded hotfix.
    """

    plan: DeployPlanResponse | None
    problem: str = ""
    discard: HotfixDiscardResponse | None = None


class _CachedPlan(NamedTuple):
    """A request for a plan. `previous` is shown while the request refreshes it."""

    expires_at_s: float
    request: asyncio.Task[PlanResult]
    previous: PlanResult | None

    @property
    def latest(self) -> PlanResult | None:
        return self.request.result() if self.request.done() else self.previous


class WaitingCommitPlanCache:
    """Requests each waiting commit's plan with the user's token, and briefly keeps the result.

    A slow request continues after its page was sent, so that a later update can show the plan.
    """

    def __init__(self) -> None:
        self._plans: dict[tuple[str, ...], _CachedPlan] = {}

    @property
    def has_pending_requests(self) -> bool:
        return any(not plan.request.done() for plan in self._plans.values())

    def forget(self, source: str) -> None:
        """Drop the plans of a source, so that the next page requests them again."""
        self._plans = {key: plan for key, plan in self._plans.items() if key[0] != source}

    async def fetch_plans(
        self, api: InProcessApiClient, cluster: ClusterSnapshot
    ) -> dict[str, PlanResult | None]:
        """Return the plans by source: None for one that is not ready."""
        waiting = [source for source in cluster.sources if has_waiting_commit(cluster, source)]
        sources = [] if api.stale else waiting[:MAX_PLANS_PER_PAGE]  # only the leader plans

        async def fetch(source: SourceRow) -> tuple[str, PlanResult | None]:
            async def plan() -> PlanResult:
                call = PlanSourceCommit(source.name, commit=get_next_commit(source))
                return PlanResult(await api.call(call))

            return source.name, await self.fetch_plan(cluster, source, "release", plan)

        return dict(await asyncio.gather(*map(fetch, sources)))

    async def fetch_plan(
        self,
        cluster: ClusterSnapshot,
        source: SourceRow,
        operation: str,
        request_plan: Callable[[], Awaitable[PlanResult]],
    ) -> PlanResult | None:
        """Return the plan of an operation on a source, or None if it is not ready."""
        now_s = asyncio.get_running_loop().time()
        self._plans = {
            key: plan
            for key, plan in list(self._plans.items())[-MAX_CACHED_PLANS:]
            if now_s < plan.expires_at_s + PLAN_LIFETIME_S
        }
        name = source.name
        commit = get_next_commit(source)
        # A plan is outdated once the source's settings, services or hotfixes change, or the earlier
        # stage has run the commit and so determined its images.
        revisions = [row.revision for row in cluster.services if row.owner == name]
        settings = [source.path, source.variables, source.applied, source.hold, source.obstacles]
        hotfixes = [row for row in cluster.hotfixes if row.source == name]
        gated = source.gated
        gates = gated and [(g.open, gated.traffic) for g in gated.gates if g.gate == "after"]
        facts = repr((settings, revisions, hotfixes, gates))
        key = (name, operation, cluster.user.id, commit, facts)
        cached = self._plans.get(key)
        if cached is None or cached.expires_at_s <= now_s:
            request = asyncio.create_task(_catch_refusal(request_plan))
            previous = cached.latest if cached else None
            cached = _CachedPlan(now_s + PLAN_LIFETIME_S, request, previous)
            self._plans[key] = cached
        await asyncio.wait([cached.request], timeout=PLAN_TIMEOUT_S)
        return cached.latest


def has_waiting_commit(cluster: ClusterSnapshot, source: SourceRow) -> bool:
    """Return True if a button of a source deploys a commit: Approve, Release or Resolve."""
    records = (row.record for row in cluster.hotfixes if row.source == source.name)
    is_resolvable = any(record and record.resolvable_commit for record in records)
    return bool(source.gated or source.next_release or is_resolvable)


def get_next_commit(source: SourceRow) -> str:
    """Return the commit that waits at a source's gates or for its release, or else its head."""
    waiting = source.gated or source.next_release
    return waiting.commit if waiting else source.head


async def _catch_refusal(request_plan: Callable[[], Awaitable[PlanResult]]) -> PlanResult:
    try:
        return await request_plan()
    except ApiResponseError as error:
        sentences = map(capitalize_and_add_period, filter(None, (error.what, error.hint)))
        return PlanResult(None, " ".join(sentences))

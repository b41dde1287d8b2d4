"""Notice that a rollback waits for services that are not starting at all.

A database may have an hour to recover. If it keeps crashing, has lost its node, or is healthy while
another service is not, waiting for that hour would only block the deploy of a fix.
"""

from __future__ import annotations

from collections.abc import Iterable

from reconciler.executor.leader.deploy.stage_context import DeployContext
from reconciler.executor.leader.lifecycle.roll_forwards import describe_failed_start
from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.state_records import ENDED_STATUSES
from reconciler.language.spec import ServiceSpec

MAX_IDLE_S = 130.0
"""The limit on idle time. It equals a rollback's timeout for a service with default settings."""


class StartActivity:
    """Tracks a rollback's idle time, in which no service is stopping or starting within its own
    timeouts.
    """

    def __init__(self, ctx: DeployContext, specs: Iterable[ServiceSpec]) -> None:
        self._ctx = ctx
        self._left_s = {s.name: (s.health.deadline_ms + s.kill_timeout_ms) / 1000 for s in specs}
        self._idle_s = 0.0

    @property
    def has_idle_timeout_expired(self) -> bool:
        return self._idle_s >= MAX_IDLE_S

    def record_wait(self, elapsed_s: float) -> None:
        """Deduct a wait from the remaining time of one busy service, or else count it as idle.

        Only one service's time is reduced, because the others may be waiting for that service.
        """
        for name in sorted(self._left_s, key=self._left_s.__getitem__, reverse=True):
            if self._left_s[name] > 0 and self._is_busy(name):
                self._left_s[name] -= elapsed_s
                return
        self._idle_s += elapsed_s

    def _is_busy(self, name: str) -> bool:
        state = self._ctx.ledger.state
        spec = state.live_spec(name)
        allocs = find_allocs_of_service(state.allocations, name)
        if spec is None or all(a.status in (*ENDED_STATUSES, "healthy") for a in allocs):
            return False
        needed = (name, *spec.depends_on)
        return not any(describe_failed_start(state, self._ctx.agents, item) for item in needed)

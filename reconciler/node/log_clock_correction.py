"""Have the timestamps of a node's logs moved back after its clock was ahead."""

from __future__ import annotations

from reconciler.executor.agent.logs import LogStore
from reconciler.fsm.apply_clock import CLOCK_TOLERANCE_MS
from reconciler.ledger.replicated_state import Ledger
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.clock import Clock

CHECK_INTERVAL_S = 4.0


async def correct_log_timestamps(ledger: Ledger, logs: LogStore, clock: Clock) -> None:
    """Correct the logs at startup and whenever `clock` is set back, until cancelled.

    While the clock is behind the cluster's state, it may be the wrong one, so the logs stay.
    """
    latest_ms = clock.wall_ms()
    is_due = True
    while True:
        await sleep_until_next_tick(CHECK_INTERVAL_S)
        now_ms = clock.wall_ms()
        state = ledger.state
        is_due = is_due or now_ms < latest_ms - CLOCK_TOLERANCE_MS
        latest_ms = max(latest_ms, now_ms)
        if is_due and ledger.leader and 0 < state.time_ms <= now_ms + CLOCK_TOLERANCE_MS:
            await logs.correct_future_timestamps()
            latest_ms = now_ms
            is_due = False

"""A shared schedule for periodic work, so that the loops of an idle process wake up together."""

from __future__ import annotations

import asyncio

from reconciler.util.shared_timers import sleep_until

TICK_S = 2.0
"""The shortest interval of an idle node's periodic work."""
MIN_ALIGNED_DELAY_S = 10.0
FINE_TICK_S, MIN_FINE_ALIGNED_DELAY_S = 0.125, 1.0
"""The shorter tick for frequent timers, and the shortest delay that is aligned to it."""
TICK_TOLERANCE_S = 0.0001
"""A delay until a tick ends slightly after it, because the clock is read twice."""
EARLY_WAKE_UP_S = 0.001
"""A timer may fire this much too early. The same tick must not be waited for again."""


async def sleep_until_next_tick(interval_s: float) -> None:
    """Sleep until the event loop's time is the next multiple of `interval_s`.

    Waking an idle process costs more than most periodic checks do. Loops that use this function,
    with intervals that are multiples of each other, share their wake-ups.
    """
    await sleep_sharing_ticks(time_to_next_tick_s(interval_s))


async def sleep_sharing_ticks(delay_s: float) -> None:
    """Sleep like `asyncio.sleep`. All sleeps that end on the same fine tick use one timer."""
    due_at = asyncio.get_running_loop().time() + delay_s
    tick_at = round(due_at / FINE_TICK_S) * FINE_TICK_S
    if abs(due_at - tick_at) < TICK_TOLERANCE_S:
        await sleep_until(tick_at)
    else:
        await asyncio.sleep(delay_s)


def time_to_next_tick_s(interval_s: float) -> float:
    """Return the seconds until the event loop's time is the next multiple of `interval_s`."""
    now = asyncio.get_running_loop().time()
    return ((now + EARLY_WAKE_UP_S) // interval_s + 1) * interval_s - now


def shorten_to_tick(delay_s: float) -> float:
    """Shorten a long delay by less than TICK_S, so that it ends together with other periodic work.

    A delay that is short, or no multiple of TICK_S, is returned unchanged. So a loop keeps its
    period.
    """
    if delay_s < MIN_ALIGNED_DELAY_S or delay_s % TICK_S:
        return delay_s
    return delay_s - TICK_S + time_to_next_tick_s(TICK_S)


def shorten_to_any_tick(delay_s: float) -> float:
    """Shorten a delay so that it ends together with other timers.

    A long multiple of TICK_S ends on that tick. Other multiples of FINE_TICK_S end on the fine
    tick, from MIN_FINE_ALIGNED_DELAY_S upwards. Any other delay is returned unchanged.
    """
    if delay_s >= MIN_ALIGNED_DELAY_S and not delay_s % TICK_S:
        return shorten_to_tick(delay_s)
    if delay_s < MIN_FINE_ALIGNED_DELAY_S or delay_s % FINE_TICK_S:
        return delay_s
    return delay_s - FINE_TICK_S + time_to_next_tick_s(FINE_TICK_S)

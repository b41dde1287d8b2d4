"""Timers with the same due time use one entry of the event loop, and stay independent."""

import asyncio
from functools import partial

from reconciler.util.shared_timers import SharedTimer


def count_loop_timers():
    return sum(not handle.cancelled() for handle in asyncio.get_running_loop()._scheduled)


async def test_400_timers_share_one_entry_and_cancelled_ones_do_not_fire():
    loop, fired, done = asyncio.get_running_loop(), [], asyncio.Event()
    before, now = count_loop_timers(), loop.time()
    timers = [SharedTimer(loop, now, partial(fired.append, number)) for number in range(400)]
    SharedTimer(loop, now, done.set)
    assert count_loop_timers() == before + 1
    for timer in timers[::2]:
        timer.cancel()
    await done.wait()
    assert fired == list(range(1, 400, 2))


async def test_finished_timers_leave_no_entry_and_do_not_affect_a_new_one():
    loop = asyncio.get_running_loop()
    before, now = count_loop_timers(), loop.time()
    previous = SharedTimer(loop, now, asyncio.Event().set)
    previous.cancel()
    assert count_loop_timers() == before
    for _ in range(2):
        done = asyncio.Event()
        timer = SharedTimer(loop, now, done.set)
        previous.cancel()
        await done.wait()
        previous = timer
    assert count_loop_timers() == before

"""Neither a wrong clock nor a faulty alarm rule can make the notifier flood a receiver."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.notifier import AlarmNotifier
from reconciler.fsm import commands as c
from tests.alarms.notifier_harness import (
    FAST_TIMINGS,
    NotifierHarness,
    alarm_ids,
    harness,
    sample_alarm,
    webhook,
)
from tests.alarms.receivers import FakeWebhookServer

__all__ = ["harness", "webhook"]

HOUR_MS = 3_600_000


async def run_polls(
    harness: NotifierHarness, count: int, rule: Callable[[int], list[Alarm]]
) -> None:
    """Run a notifier for `count` polls of five simulated seconds. `rule` gets the poll's number."""
    numbers = iter(range(count))
    finished = asyncio.Event()

    def list_alarms(_state: object) -> list[Alarm]:
        harness.clock.advance(5)
        if (number := next(numbers, count)) == count:
            finished.set()
        return rule(number)

    notifier = AlarmNotifier(
        harness.ledger,
        list_alarms,
        harness.secrets.get,
        lambda: harness.clock.wall_ms() + harness.jump_ms,
        replace(FAST_TIMINGS, poll_interval_s=0.001),
    )
    async with asyncio.TaskGroup() as group:
        running = group.create_task(notifier.run(1))
        await finished.wait()
        running.cancel()


async def list_sent_alarms(webhook: FakeWebhookServer) -> list[list[str]]:
    return [alarm_ids(await webhook.next_payload()) for _ in range(webhook.requests.qsize())]


@pytest.mark.parametrize("kind", ["service", "errors"])
async def test_corrected_clock_repeats_no_outage_and_hides_no_later_one(
    harness: NotifierHarness, webhook: FakeWebhookServer, kind: str
) -> None:
    harness.jump_ms = HOUR_MS
    web = replace(sample_alarm("web", "now", kind), since_ms=harness.clock.wall_ms() + HOUR_MS)

    def rule(number: int) -> list[Alarm]:
        nonlocal web
        if number == 10:
            harness.jump_ms = 0
            correction = c.CorrectClock(now_ms=harness.clock.wall_ms())
            group.create_task(harness.ledger.propose_command(correction))
        if number == 50:
            web = replace(web, since_ms=harness.clock.wall_ms())
        return [web] if 2 <= number < 30 or number >= 50 else []

    async with asyncio.TaskGroup() as group:
        await run_polls(harness, 70, rule)
    assert await list_sent_alarms(webhook) == [[web.id]] * 2


async def test_alarm_that_always_looks_new_is_sent_once(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    errors = sample_alarm("web", "now", "errors")
    await run_polls(harness, 50, lambda _: [replace(errors, since_ms=harness.clock.wall_ms())])
    assert await list_sent_alarms(webhook) == [["errors:web"]]


async def test_endless_new_alarms_are_sent_once_a_minute_and_hide_no_outage(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    def rule(number: int) -> list[Alarm]:
        return [sample_alarm(f"job-{number}"), *[sample_alarm("web", "now")] * (number >= 45)]

    await run_polls(harness, 58, rule)
    sent = await list_sent_alarms(webhook)
    assert 10 < len(sent) <= 15
    assert sum("service:web" in ids for ids in sent) == 1

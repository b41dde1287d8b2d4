from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field

import pytest

from reconciler.alarms.alarm import Alarm, Severity
from reconciler.alarms.notifier import AlarmNotifier, NotifierTimings
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import AlarmChange, DeployTrigger
from reconciler.language.spec import AlarmSpec
from reconciler.util.clock import FakeClock
from tests.alarms.receivers import FakeWebhookServer, webhook_server
from tests.support.fake_replica import memory_ledger

FAST_TIMINGS = NotifierTimings(poll_interval_s=0.01, notify_delay_s=0.0, heartbeat_interval_s=0.01)
"""Short polling intervals. All longer delays use the fake clock that the tests advance."""


def sample_alarm(
    subject: str, severity: Severity = "failed", kind: str = "service", **fields: str
) -> Alarm:
    what = fields.pop("summary", f"{subject} is down")
    return Alarm(
        kind=kind,
        subject=subject,
        severity=severity,
        summary=what,
        status_lines=(what,),
        since_ms=1_700_000_000_000,
        follows=frozenset(filter(None, [fields.get("cause")])),
        **fields,
    )


@dataclass
class NotifierHarness:
    """Runs a notifier on an in-memory ledger, with alarms that the test sets."""

    active_alarms: list[Alarm] = field(default_factory=list)
    secrets: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.clock, self.jump_ms = FakeClock(), 0
        self.ledger, self.replica = memory_ledger(self.clock)

    async def deploy(self, *specs: AlarmSpec) -> None:
        """Deploy these `alarm` blocks, as a manifest would."""
        index = await self.ledger.propose_command(
            c.StartDeploy(
                changes=(),
                origin=DeployTrigger(),
                budget_ms=60_000,
                alarms=tuple(
                    AlarmChange(alarm=item.name, action="create", spec=item) for item in specs
                ),
            )
        )
        for command in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
            await self.ledger.propose_command(command(f"d-{index}"))

    @contextlib.asynccontextmanager
    async def run_notifier(self) -> AsyncIterator[AlarmNotifier]:
        alarm_notifier = AlarmNotifier(
            self.ledger,
            lambda _: list(self.active_alarms),
            self.secrets.get,
            lambda: self.ledger.clock.wall_ms() + self.jump_ms,
            FAST_TIMINGS,
        )
        running = asyncio.create_task(alarm_notifier.run(1))
        try:
            yield alarm_notifier
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    async def advance_until_notified(self, hook: FakeWebhookServer) -> dict[str, object]:
        """Advance the clock until the webhook receives a notification, and return its payload."""
        while hook.requests.empty():
            self.clock.advance(60)
            await asyncio.sleep(FAST_TIMINGS.poll_interval_s)
        return await hook.next_payload()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                await asyncio.sleep(0.01)


@pytest.fixture
async def webhook() -> AsyncIterator[FakeWebhookServer]:
    async with webhook_server() as server:
        yield server


@pytest.fixture
async def harness(webhook: FakeWebhookServer) -> NotifierHarness:
    notifier_harness = NotifierHarness(secrets={"url": f"{webhook.url}/in", "key": "shared"})
    await notifier_harness.deploy(AlarmSpec(name="team", webhook="url", key="key"))
    return notifier_harness


def alarm_ids(message: dict[str, object], part: str = "began") -> list[str]:
    return [item["id"] for item in message[part]]

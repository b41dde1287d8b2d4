"""A restored copy of a cluster does not notify the original's receivers."""

from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.language.spec import AlarmSpec
from tests.alarms.notifier_harness import NotifierHarness, alarm_ids, sample_alarm
from tests.alarms.receivers import webhook_server
from tests.executor.leader.restore_requests import NEWEST_IN_STORE, restore


async def test_restored_copy_notifies_nobody_until_its_restore_is_finished() -> None:
    async with webhook_server() as receiver:
        original = NotifierHarness(secrets={"url": f"{receiver.url}/in", "key": "shared"})
        await original.deploy(AlarmSpec(name="team", webhook="url", key="key"))
        copy = NotifierHarness([sample_alarm("in-copy")], original.secrets)
        copy.ledger = await restore(original.ledger.state, NEWEST_IN_STORE)
        async with copy.run_notifier(), original.run_notifier():
            # Both poll equally often, so the copy would send its alarm before the second one.
            for name in ("first", "second"):
                original.active_alarms.append(sample_alarm(name))
                assert alarm_ids(await receiver.next_payload()) == [f"service:{name}"]
            await copy.ledger.propose_command(c.FinishRestore())
            assert alarm_ids(await receiver.next_payload()) == ["service:in-copy"]

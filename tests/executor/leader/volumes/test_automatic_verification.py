"""Automatic tests of backups, with a real ledger, agent and restic, and in-memory containers."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.volume_rules import evaluate_backup_alarms
from reconciler.api.server.handlers.volumes import _build_volume_row
from reconciler.cli.commands.volumes import _volume_row
from reconciler.executor.agent.container_runtime_interface import ContainerStartError
from reconciler.executor.leader.volumes import automatic_verification
from reconciler.executor.leader.volumes.automatic_verification import AutomaticVerificationLoop
from reconciler.executor.leader.volumes.volume_work import cancel_work
from reconciler.executor.rpc.messages import Heartbeat, MachineUsage, VolumeSpaceReport
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupStore, EncryptedText
from reconciler.language.spec import VERIFY_NEVER_MS, Device
from reconciler.plan.backups.verification import (
    BUSY_DATABASE_FORMAT,
    find_backup_kept_beyond_limit,
    find_backup_to_verify,
    find_verification_problem,
    is_read_back_due,
    judge_backup,
)
from tests.executor.leader.backup_harness import DAY_MS, TIMEOUT_S, BackupHarness, backup_harness
from tests.executor.virtual_time import enable_virtual_time
from tests.executor.world import LoopClock
from tests.executor.world import task as make_task
from tests.plan.rebuild_from_backups import back_up, rebuild
from tests.plan.volume_restores import database, running
from tests.support.fake_replica import memory_ledger
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

__all__ = ["backup_harness"]
GB = 10**9


class Site:
    """A cluster whose leader verifies backups. The node's free space and memory can be changed."""

    def __init__(self, harness: BackupHarness) -> None:
        self.harness, self.runtime = harness, harness.node.runtime
        self.disk_free_bytes, self.memory_free_bytes, self.used_bytes = 500 * GB, 8 * GB, 1000

    def find_heartbeat(self, _node: str) -> Heartbeat:
        used = ((self.harness.cluster.ledger.state.volumes["db"].folder, self.used_bytes),)
        return Heartbeat(
            at_ms=0,
            space=VolumeSpaceReport(folder="/", free_bytes=self.disk_free_bytes, used=used),
            use=MachineUsage(
                disk_bytes=1000 * GB,
                disk_free_bytes=self.disk_free_bytes,
                memory_bytes=16 * GB,
                memory_free_bytes=self.memory_free_bytes,
            ),
        )

    async def back_up(self) -> str:
        step = await self.harness.run_job("backup")
        assert step.phase == "done", step.reason
        return step.snapshot

    async def until_tested(self, snapshot: str) -> str:
        """Wait for the result of a backup's test, and return its error."""
        backups = await self.harness.until(
            lambda backups: backups.verification and backups.verification.snapshot == snapshot
        )
        return backups.verification.error

    async def deploy(self, **settings: object) -> None:
        spec = self.harness.cluster.ledger.state.live_spec("db")
        volume = replace(spec.volumes[0], backup=replace(spec.volumes[0].backup, **settings))
        spec = replace(spec, volumes=(volume,))
        deploy = await self.harness.cluster.deploy(spec, scale=True)
        assert (await self.harness.cluster.has_ended(deploy)).outcome == "deployed"

    def is_due(self, days_later: int = 0) -> bool:
        now_ms = self.harness.cluster.clock.wall_ms() + days_later * DAY_MS
        return find_backup_to_verify(self.harness.cluster.ledger.state, "db", now_ms) is not None

    def list_alarms(self) -> list[str]:
        state = self.harness.cluster.ledger.state
        alarms = evaluate_backup_alarms(state, AlarmEvaluationInputs(), state.time_ms)
        return [alarm.id for alarm in alarms]


@pytest.fixture
async def site(
    backup_harness: BackupHarness, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Site]:
    monkeypatch.setattr(automatic_verification, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(automatic_verification, "QUIET_PERIOD_S", 0.0)
    backup_harness.start_leader()
    site = Site(backup_harness)
    loop = AutomaticVerificationLoop(
        backup_harness.cluster.ledger,
        backup_harness.operations.jobs,
        site.find_heartbeat,
        lambda: os.urandom(4).hex(),
        backup_harness.operations.automatic_tests,
    )
    task = asyncio.create_task(loop.run())
    yield site
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_failed_test_raises_alarm_and_later_tests_follow_changes_and_time(site: Site) -> None:
    site.runtime.failing_starts["db"] = 1  # on the data, but not on an empty volume
    assert "does not start on the restored data" in await site.until_tested(await site.back_up())
    assert site.list_alarms() == ["backup:db:verify"]
    assert not site.is_due()

    assert await site.until_tested(await site.back_up()) == ""
    assert site.list_alarms() == []
    await site.back_up()
    assert [site.is_due(days) for days in (0, 29, 31)] == [False, False, True]

    await site.deploy(verify_ms=7 * DAY_MS)
    assert not site.is_due(), "no backup has the new settings yet"
    assert await site.until_tested(await site.back_up()) == ""
    assert [site.is_due(days) for days in (6, 8)] == [False, True]
    await site.deploy(verify_ms=VERIFY_NEVER_MS)
    assert not site.is_due(400)


async def test_test_that_cannot_run_is_shown_without_an_alarm(site: Site) -> None:
    async def until_reason(words: str) -> None:
        await site.harness.until(lambda backups: words in backups.not_verified_reason)

    site.used_bytes, site.disk_free_bytes, site.memory_free_bytes = 11 * GB, 25 * GB, GB // 10
    await site.back_up()
    await until_reason("larger than 10 GB")
    site.used_bytes = 5 * GB
    await until_reason("no disk space")
    site.disk_free_bytes = 500 * GB
    await until_reason("no memory")
    assert site.runtime.started == []

    site.runtime.failing_starts["db"] = 2
    site.memory_free_bytes = 8 * GB
    await until_reason("with an empty volume and no network")
    state = site.harness.cluster.ledger.state
    assert (site.list_alarms(), state.backups["db"].snapshots[0].verified_ms) == ([], 0)

    assert (await site.harness.run_job("verify")).phase == "done"
    await site.harness.until(lambda backups: backups.verification)
    assert find_verification_problem(site.harness.cluster.ledger.state, "db") == ("", "")


async def test_cancelled_test_stops_and_waits_for_the_next_backup(site: Site) -> None:
    site.runtime.start_s = 10 * TIMEOUT_S
    await site.back_up()
    await wait_until(lambda: site.runtime.starting)
    await cancel_work(site.harness.operations, site.harness.cluster.volumes, "db", "ada", "")
    await wait_until(lambda: not list((site.harness.node.volumes / ".restoring").iterdir()))
    assert (site.is_due(), site.list_alarms()) == (False, [])
    site.runtime.start_s = 0
    assert await site.until_tested(await site.back_up()) == ""


async def test_running_test_yields_to_a_command_and_a_lost_backup_fails(site: Site) -> None:
    site.runtime.start_s = 10 * TIMEOUT_S
    await site.back_up()
    async with asyncio.timeout(TIMEOUT_S):
        while not site.runtime.starting:
            await asyncio.sleep(0.01)
    staging = site.harness.node.volumes / ".restoring"
    assert list(staging.iterdir())

    site.memory_free_bytes = GB // 5  # enough to go on, but not to start again
    snapshot = await site.back_up()
    await site.harness.until(lambda backups: backups.not_verified_reason)
    assert list(staging.iterdir()) == []
    assert site.harness.cluster.ledger.state.backups["db"].verification is None

    (path,) = (site.harness.node.store / "volumes/db/snapshots").glob(f"{snapshot}*")
    path.unlink()
    site.memory_free_bytes = 8 * GB
    assert "not found" in await site.until_tested(snapshot)


async def test_temporary_instance_gets_no_device_of_the_running_service(site: Site) -> None:
    cluster = site.harness.cluster
    devices = (Device(path="/dev/ttyUSB0", target="/dev/ttyUSB0"),)
    spec = replace(cluster.ledger.state.live_spec("db"), devices=devices, privileged=True)
    assert (await cluster.has_ended(await cluster.deploy(spec, scale=True))).outcome == "deployed"
    site.runtime.failing_probes.add("db")  # keeps the instance running
    await site.back_up()
    await wait_until(lambda: bool(site.runtime.running), "the temporary instance runs")
    (instance,) = site.runtime.running.values()
    assert (instance.devices, instance.privileged) == ((), False)


async def test_no_test_is_attempted_until_a_restore_is_finished() -> None:
    enable_virtual_time()
    old = running(database("db"))
    back_up(old)
    state = rebuild(old).state
    store = BackupStore(location="/srv/backups", password=EncryptedText(b"", b""))
    ledger, replica = memory_ledger(LoopClock())
    replica.machine.state = replace(state, index=0, store=store, backups=old.state.backups)

    async def is_attempted() -> bool:  # without a heartbeat, an attempt only records a reason
        return await ledger.wait_until_or_timeout(
            60, lambda state: bool(state.backups["db"].not_verified_reason)
        )

    loop = asyncio.create_task(AutomaticVerificationLoop(ledger, None, lambda _: None, str).run())
    try:
        assert not await is_attempted()
        await ledger.propose_command(c.FinishRestore())
        assert await is_attempted()
    finally:
        loop.cancel()


async def test_backup_after_a_migration_is_tested_at_most_once_a_day(site: Site) -> None:
    async def migrate(*databases: str) -> None:
        migration = make_task("migrate", "done", run="before", depends_on=databases)
        await site.harness.cluster.has_ended(await site.harness.cluster.deploy(tasks=(migration,)))

    await site.until_tested(await site.back_up())
    await migrate("db")
    assert not site.is_due(2), "no backup has the new schema yet"
    assert await site.until_tested(await site.back_up()) == ""
    assert not site.is_due(2)
    await migrate("db")
    await site.back_up()
    assert [site.is_due(days) for days in (0, 1)] == [False, True]
    await site.deploy(verify_ms=VERIFY_NEVER_MS)
    assert not site.is_due(1)


async def test_keep_spares_the_newest_verified_backup_only_while_tests_are_on(
    backup_harness: BackupHarness,
) -> None:
    def list_stored() -> set[str]:
        return {path.name[:8] for path in backup_harness.node.store.glob("volumes/db/snapshots/*")}

    backup_harness.start_leader()
    site, ledger = Site(backup_harness), backup_harness.cluster.ledger
    await site.deploy(keep=1)
    verified = await site.back_up()
    for _ in range(2):
        await backup_harness.run_job("verify")
        assert find_backup_kept_beyond_limit(ledger.state, "db") == ""
        newest = await site.back_up()
        assert list_stored() == {verified, newest}
        assert find_backup_kept_beyond_limit(ledger.state, "db") == verified
        verified = newest
    await site.deploy(verify_ms=VERIFY_NEVER_MS)
    assert {await site.back_up()} == list_stored()


async def test_failed_load_in_a_real_restore_is_a_failed_test_and_blocks_no_restore(
    backup_harness: BackupHarness,
) -> None:
    backup_harness.start_leader()
    site = Site(backup_harness)
    snapshot = await site.back_up()
    site.runtime.injected_errors["start"] = [ContainerStartError("no shim", node_fault=True)]
    assert (await backup_harness.run_job("restore")).phase == "failed"
    assert backup_harness.cluster.ledger.state.backups["db"].newest_snapshot.fault == ""

    site.runtime.failing_starts["db"] = 1
    assert (await backup_harness.run_job("restore")).phase == "failed"
    assert "does not start" in await site.until_tested(snapshot)
    state = backup_harness.cluster.ledger.state
    (alarm,) = evaluate_backup_alarms(state, AlarmEvaluationInputs(), state.time_ms)
    assert "`restore_command`" in alarm.summary
    assert "`check`" not in alarm.summary
    assert state.backups["db"].newest_snapshot.fault
    await site.deploy(check=("true",))
    state = backup_harness.cluster.ledger.state
    (alarm,) = evaluate_backup_alarms(state, AlarmEvaluationInputs(), state.time_ms)
    assert "if `check` failed" in alarm.summary
    await site.deploy(check=())

    assert (await backup_harness.run_job("restore")).phase == "done"
    assert site.list_alarms() == ["backup:db:verify"]
    assert backup_harness.cluster.ledger.state.backups["db"].newest_snapshot.fault
    assert (await backup_harness.run_job("verify")).phase == "done"
    await wait_until(lambda: site.list_alarms() == [])


async def test_dump_whose_service_cannot_start_in_isolation_fails_its_test(site: Site) -> None:
    await site.deploy(restore_file="", restore_command=("load",))
    site.runtime.failing_starts["db"] = 1
    assert "empty volume and no network" in await site.until_tested(await site.back_up())
    assert site.list_alarms() == ["backup:db:verify"]


@pytest.mark.parametrize("lack", [{"used_bytes": 11 * GB}, {"disk_free_bytes": GB}], ids=str)
async def test_backup_that_cannot_be_tested_is_read_back(site: Site, lack: dict[str, int]) -> None:
    def judge_all() -> list[str]:
        return [*map(judge_backup, site.harness.cluster.ledger.state.backups["db"].snapshots)]

    vars(site).update(lack)
    assert await site.until_tested(await site.back_up()) == ""
    site.harness.node.containers.output_chunks = (os.urandom(1 << 20),)
    damaged = await site.back_up()
    assert (judge_all(), site.runtime.started) == (["readable", ""], [])

    packs = site.harness.node.store.glob("volumes/db/data/*/*")
    pack = max(packs, key=lambda path: path.stat().st_size)
    pack.write_bytes(bytes(100) + pack.read_bytes()[100:])
    site.harness.cluster.clock.step_ms += 31 * DAY_MS
    await site.harness.stop_leader()  # or its schedule would add a backup
    assert await site.until_tested(damaged)
    assert "backup:db:verify" in site.list_alarms()
    assert judge_all() == ["readable", "failed"]


async def test_read_back_does_not_end_the_alarm_of_a_failed_test(site: Site) -> None:
    site.runtime.failing_starts["db"] = 1
    assert await site.until_tested(await site.back_up())
    site.disk_free_bytes = GB
    await site.back_up()
    await site.harness.until(lambda backups: backups.not_verified_reason)
    assert site.list_alarms() == ["backup:db:verify"]


@pytest.mark.parametrize(("lost", "found_by"), [("snapshots/*", "backup"), ("*", "verify")])
async def test_missing_backup_raises_an_alarm_that_a_new_backup_ends(
    backup_harness: BackupHarness, lost: str, found_by: str
) -> None:
    backup_harness.start_leader()
    site = Site(backup_harness)
    await site.back_up()
    for path in list(backup_harness.node.store.glob(f"volumes/db/{lost}")):
        path.rename(backup_harness.node.store / path.name)
    await backup_harness.run_job(found_by)
    assert site.list_alarms() == ["backup:db:missing"]
    state = backup_harness.cluster.ledger.state
    row = _build_volume_row(state, state.volumes["db"], None, {}, state.time_ms)
    assert _volume_row(row)[-1].endswith("; 1 missing from the store")
    await site.back_up()
    await site.back_up()
    assert site.list_alarms() == []


async def test_backup_is_read_back_only_once_every_node_is_upgraded(site: Site) -> None:
    def with_node_format(format: int) -> State:
        state = site.harness.cluster.ledger.state
        nodes = {name: replace(node, format=format) for name, node in state.nodes.items()}
        return replace(state, nodes=nodes)

    site.used_bytes = 11 * GB
    await site.until_tested(await site.back_up())
    later_ms = site.harness.cluster.clock.wall_ms() + 31 * DAY_MS
    assert not is_read_back_due(with_node_format(BUSY_DATABASE_FORMAT - 1), "db", later_ms)
    assert is_read_back_due(with_node_format(BUSY_DATABASE_FORMAT), "db", later_ms)

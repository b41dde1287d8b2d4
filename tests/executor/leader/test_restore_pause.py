"""A restored cluster is paused until its restore is finished, and keeps what the original had."""

from __future__ import annotations

import os
from ipaddress import IPv4Address, IPv4Network

import pytest
from msgspec.structs import replace

from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.rules import evaluate_alarms
from reconciler.executor.leader.cluster_backup import FROM_FILE, DecryptedBackup, restore_backup
from reconciler.executor.leader.volumes.cluster_backup_schedule import ClusterBackupSchedule
from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import extract_backup_contents
from reconciler.fsm.cluster_restore import is_paused_by_restore
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CLUSTER_BACKUP_KEY, ReleaseGates, Source, Token
from reconciler.ledger.replicated_state import ProposalRejectedError
from tests.executor.leader.restore_requests import KEY, NEWEST_IN_STORE, register, restore
from tests.fsm.machine import FsmDriver, make_cluster, make_service
from tests.support.fake_replica import memory_ledger

GATES = ReleaseGates(approval=True, approvers=("ada",))


def make_original() -> FsmDriver:
    machine = make_cluster()
    machine.deploy(make_service("web"))
    for command in (
        c.PutSource(Source(name="prod", url="file:///app", gates=GATES)),
        c.PutSource(Source(name="frozen", url="file:///old", status="suspended")),
        c.CreateToken(Token(id="t-ada", sha256="9" * 64, name="ada")),
        c.LabelNode("node-1", "fast"),
        c.LabelNode("node-3", "gpu"),
    ):
        assert not machine.submit(command)
    return machine


def list_restore_alarms(state: State) -> list[tuple[str, str]]:
    alarms = evaluate_alarms(state, AlarmEvaluationInputs(), state.time_ms)
    return [(alarm.severity, alarm.command) for alarm in alarms if alarm.kind == "restore"]


def list_suspended(state: State) -> list[str]:
    return sorted(name for name, source in state.sources.items() if source.is_suspended)


async def test_finish_ends_the_pause_and_resumes_only_the_sources_that_ran() -> None:
    ledger = await restore(make_original().state, NEWEST_IN_STORE)
    assert is_paused_by_restore(ledger.state)
    assert list_restore_alarms(ledger.state) == [("failed", "mill restore --finish")]
    assert list_suspended(ledger.state) == ["frozen", "prod"]
    await ledger.propose_command(c.FinishRestore())
    assert not is_paused_by_restore(ledger.state)
    assert list_restore_alarms(ledger.state) == []
    assert list_suspended(ledger.state) == ["frozen"]
    assert ledger.state.sources["prod"].gates == GATES
    with pytest.raises(ProposalRejectedError, match="no restore is in progress"):
        await ledger.propose_command(c.FinishRestore())


async def test_backup_of_a_paused_cluster_remembers_running_sources_and_absent_nodes() -> None:
    first = await restore(make_original().state, NEWEST_IN_STORE)
    second = await restore(first.state, NEWEST_IN_STORE)
    await second.propose_command(c.FinishRestore())
    assert list_suspended(second.state) == ["frozen"]
    await second.propose_command(register(3))
    labels = {name: node.labels for name, node in second.state.nodes.items()}
    assert labels == {"node-1": ("fast",), "node-3": ("gpu",)}


async def test_tokens_return_from_the_newest_backup_but_not_from_a_file() -> None:
    original = make_original().state
    tokens = (await restore(original, NEWEST_IN_STORE)).state.tokens
    assert {token.sha256[0] for token in tokens.values()} == {"0", "1", "9"}
    assert tokens["root"].sha256[0] == "1", "both clusters named their first token root"
    assert list((await restore(original, FROM_FILE)).state.tokens) == ["root"]


async def test_services_get_addresses_in_the_network_of_the_new_cluster() -> None:
    state = (await restore(make_original().state, FROM_FILE, "10.88.0.0/16")).state
    assert IPv4Address(state.services["web"].vip) in IPv4Network("10.88.128.0/17")


def back_up(machine: FsmDriver, schedule: ClusterBackupSchedule, error: str = "") -> None:
    job = f"j{machine.state.index}"
    schedule.record_attempt(machine.state)
    assert not machine.submit(
        c.BeginBackupJob(job=job, kind="backup", volume=CLUSTER_BACKUP_KEY, node="node-1")
    )
    assert not machine.submit(c.EndBackupJob(volume=CLUSTER_BACKUP_KEY, job=job, error=error))


def test_cluster_is_backed_up_within_a_minute_of_a_change_and_otherwise_daily() -> None:
    machine, schedule = make_original(), ClusterBackupSchedule()

    def is_due(after_s: int) -> bool:
        return schedule.is_due(machine.state, machine.now_ms + after_s * 1000)

    assert is_due(0)
    back_up(machine, schedule)
    assert (is_due(23 * 3600), is_due(25 * 3600)) == (False, True)
    assert not machine.submit(c.RevokeToken("t-ada"))
    assert is_due(30)
    back_up(machine, schedule, error="the store is full")
    assert (is_due(60), is_due(600)) == (False, True)


async def test_empty_or_half_rebuilt_cluster_is_not_backed_up() -> None:
    assert not ClusterBackupSchedule().is_due(make_cluster().state, 0)
    ledger = await restore(make_original().state, replace(NEWEST_IN_STORE, is_rebuild=True))
    assert not ClusterBackupSchedule().is_due(ledger.state, ledger.state.time_ms)
    await ledger.propose_command(c.FinishRestore())
    assert ClusterBackupSchedule().is_due(ledger.state, ledger.state.time_ms)


async def test_source_from_a_backup_without_its_deploys_stays_suspended_and_says_why() -> None:
    machine = make_original()
    machine.submit(c.PutSource(Source(name="shop", url="file:///shop", applied="a" * 40)))
    ledger, _ = memory_ledger()
    await ledger.propose_command(register(1))
    older = replace(extract_backup_contents(machine.state), format=11)
    await restore_backup(ledger, DecryptedBackup(KEY, older), KEY, os.urandom, FROM_FILE)
    await ledger.propose_command(c.FinishRestore())
    assert list_suspended(ledger.state) == ["frozen", "shop"]  # prod has never deployed
    assert "lacks its rollbacks and watches" in ledger.state.sources["shop"].reason

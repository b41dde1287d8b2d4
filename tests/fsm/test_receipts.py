"""Every deploy leaves a permanent receipt, and verifying an export locates any tampering."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import extract_backup_contents
from reconciler.fsm.codec import decode_state_snapshot, encode_state_snapshot
from reconciler.fsm.deploy_receipts import (
    MAX_MANUAL_ACTIONS,
    RECEIPTS_FORMAT,
    InvalidReceiptsError,
    append_deploy_receipt,
    export_signed_receipts,
    latest_receipt_chain_hash,
    query_receipts,
    verify_receipts,
)
from reconciler.fsm.state_records import DeployFailure, DeployTrigger
from tests.fsm.helpers import restore_into_new_cluster
from tests.fsm.machine import FsmDriver, make_cluster, make_service

CLUSTER_KEY = b"k" * 32
FileMutation = Callable[[list[bytes]], object]


def record_exec(machine: FsmDriver, container: str, by: str = "alice") -> None:
    assert not machine.submit(
        c.RecordExec(container=container, node="node-1", by=by, command="psql --password=hunter2")
    )


@pytest.fixture
def machine() -> FsmDriver:
    """Return a cluster with five deploys, and an exec session before the third."""
    machine = make_cluster()
    machine.state = replace(machine.state, format=RECEIPTS_FORMAT)
    for number in range(5):
        if number == 2:
            record_exec(machine, next(iter(machine.state.allocations)))
        machine.deploy(
            make_service("web", replicas=2, user=str(number)), make_service("api"), nodes=3
        )
    return machine


def test_receipt_describes_deploy_in_about_a_kilobyte(machine: FsmDriver) -> None:
    deploy = next(iter(machine.state.deploys))
    (receipt, *_), actions = query_receipts(machine.state, deploy)
    web = next(entry for entry in receipt.changed if entry.name == "web")
    assert (receipt.deploy, receipt.outcome, web.action, web.revision) == (
        deploy,
        "deployed",
        "create",
        1,
    )
    assert web.image.startswith("registry/web:v1@sha256:")
    assert web.spec in machine.state.specs
    assert [entry.split()[1] for entry in web.containers] == ["node-1", "node-2"]
    assert actions == (), "the second deploy had replaced it"
    assert max(len(line) for lines in machine.state.receipts for line in lines) < 1_100


def test_failed_deploy_gets_receipt(machine: FsmDriver) -> None:
    deploy = machine.start_deploy(make_service("web", user="9"))
    assert not machine.submit(c.RollBackDeploy(deploy, DeployFailure(reason="no such image")))
    assert not machine.submit(c.EndRollback(deploy, "rolled_back"))
    (receipt,), _ = query_receipts(machine.state, deploy)
    assert (receipt.outcome, receipt.reason) == ("rolled_back", "no such image")


def test_hotfix_receipt_does_not_hide_underlying_commit(machine: FsmDriver) -> None:
    deploy = next(
        record for record in machine.state.deploys.values() if record.find_service_change("web")
    )
    web = (replace(deploy.changes[0], owner="shop", action="update"),)
    for number, origin in enumerate(
        (DeployTrigger(kind="git"), DeployTrigger(kind="scale"), DeployTrigger())
    ):
        machine.state = append_deploy_receipt(
            machine.state, replace(deploy, id=f"d-10{number}", changes=web, origin=origin)
        )
    for query in ("now", "d-100"):
        receipts, _ = query_receipts(machine.state, query)
        assert [record.deploy for record in receipts][-3:] == ["d-100", "d-101", "d-102"]
    machine.state = append_deploy_receipt(
        machine.state,
        replace(
            deploy, id="d-103", changes=(replace(web[0], action="remove"),), origin=DeployTrigger()
        ),
    )
    assert {
        record.deploy for record in query_receipts(machine.state, "now")[0]
    } <= machine.state.deploys.keys()
    assert len(query_receipts(machine.state, "d-100")[0]) == 4, "who removed it changed it too"


def test_no_receipts_are_recorded_before_receipts_format() -> None:
    machine = make_cluster()
    machine.deploy(make_service("web"))
    record_exec(machine, "web-1")
    assert (machine.state.receipts, machine.state.manual_actions) == ((), {})


def test_exec_records_user_but_not_command_line(machine: FsmDriver) -> None:
    for by in ("bob", "bob", *(f"script-{number}" for number in range(2 * MAX_MANUAL_ACTIONS))):
        record_exec(machine, next(iter(machine.state.allocations)), by)
    _, actions = query_receipts(
        machine.state, max(machine.state.deploys, key=lambda deploy_id: int(deploy_id[2:]))
    )
    assert (actions[0].name, actions[0].by, actions[0].times) in (
        ("web", "bob", 2),
        ("api", "bob", 2),
    )
    assert len(actions) == MAX_MANUAL_ACTIONS + 1, "what comes too often is only counted"
    assert (
        sum(action.times for action in machine.state.manual_actions.values())
        == 2 * MAX_MANUAL_ACTIONS + 2
    )
    assert b"hunter2" not in b"".join(b"".join(lines) for lines in machine.state.receipts)


def test_receipts_survive_snapshot_trim_and_restore(machine: FsmDriver) -> None:
    assert not machine.submit(c.Trim(machine.now_ms + 10**9))
    before = decode_state_snapshot(encode_state_snapshot(machine.state))
    assert before.receipts == machine.state.receipts
    after = restore_into_new_cluster(extract_backup_contents(before))
    assert latest_receipt_chain_hash(after.state.receipts) == latest_receipt_chain_hash(
        before.receipts
    )
    after.state = replace(after.state, format=RECEIPTS_FORMAT)
    after.deploy(make_service("new"))
    _, links = verify_receipts(
        export_signed_receipts(after.state.receipts, CLUSTER_KEY),
        [latest_receipt_chain_hash(before.receipts)],
    )
    assert [link.number for link in links] == [1, 2, 3, 4, 5, 6]


def swap_receipt_lines(lines: list[bytes]) -> None:
    lines[1], lines[3] = lines[3], lines[1]


@pytest.mark.parametrize(
    ("mutate", "at", "expected"),
    [
        (
            lambda lines: lines.__setitem__(2, lines[2].replace(b"web", b"WEB")),
            "receipt 3",
            "changed",
        ),
        (lambda lines: lines.__setitem__(2, lines[2][:40]), "receipt 3", "changed"),
        (lambda lines: lines.pop(2), "receipt 3", "missing"),
        (lambda lines: lines.pop(0), "receipt 1", "missing"),
        (lambda lines: lines.pop(4), "receipt 5", "missing"),
        (lambda lines: lines.insert(0, lines[0]), "line 1", "before the first"),
        (swap_receipt_lines, "receipt 4", "out of order"),
        (lambda lines: lines.pop(), "line 5", "truncated"),
        (
            lambda lines: lines.__setitem__(5, lines[5].replace(b'"receipts":5', b'"receipts":4')),
            "line 6",
            "signature is invalid",
        ),
    ],
)
def test_tampered_export_reports_problem_and_location(
    machine: FsmDriver, mutate: FileMutation, at: str, expected: str
) -> None:
    data = export_signed_receipts(machine.state.receipts, CLUSTER_KEY)
    assert len(verify_receipts(data)[1]) == 5
    lines = data.splitlines()
    mutate(lines)
    with pytest.raises(InvalidReceiptsError, match=expected) as raised:
        verify_receipts(b"\n".join([*lines, b""]))
    assert raised.value.at == at


def test_export_from_newer_version_can_be_verified(machine: FsmDriver) -> None:
    deploy = next(iter(machine.state.deploys.values()))
    machine.state = append_deploy_receipt(
        machine.state, replace(deploy, origin=DeployTrigger(kind="asked by a comet"))
    )
    assert len(verify_receipts(export_signed_receipts(machine.state.receipts, CLUSTER_KEY))[1]) == 6


def test_export_with_other_history_fails_trusted_hash_check(machine: FsmDriver) -> None:
    other = make_cluster()
    other.state = replace(other.state, format=RECEIPTS_FORMAT)
    other.deploy(make_service("web"))
    with pytest.raises(InvalidReceiptsError, match="neither a receipt hash nor the signing key"):
        verify_receipts(
            export_signed_receipts(other.state.receipts, CLUSTER_KEY),
            [latest_receipt_chain_hash(machine.state.receipts)],
        )

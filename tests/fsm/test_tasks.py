"""Tasks and runs in the state machine: runs start once, reserve capacity, and leave a limited
history.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import codec
from reconciler.fsm import commands as c
from reconciler.fsm.apply_tasks import RETAINED_RUNS
from reconciler.fsm.backup_contents import (
    backup_digest,
    encode_backup_contents,
    extract_backup_contents,
)
from reconciler.fsm.state_records import DeployFailure, TaskRun
from reconciler.language.spec import spec_hash
from reconciler.plan.resource_reservations import reservations_by_node
from tests.fsm.machine import FsmDriver, make_cluster, make_service
from tests.fsm.task_specs import (
    deploy_tasks,
    make_task,
    start_run,
    start_task_deploy,
    store_task_spec,
)
from tests.support.fault_points import TEST_EVERY_POINT

HOUR_MS = 3_600_000


def finish_run(machine: FsmDriver, run_id: str, code: int = 0) -> None:
    was = machine.state.runs[run_id].status
    assert not machine.submit(
        c.SetRunStatus(
            run=run_id,
            status="stopped" if code == 0 else "failed",
            was=was,
            exit_code=code,
            ran_ms=500,
            logs=("last words",) if code else (),
        )
    )


def test_deploy_runs_task_once_and_commits_only_after_success() -> None:
    machine = make_cluster()
    spec = make_task(run="before")
    deploy = start_task_deploy(machine, spec)
    assert "migrate has not completed successfully" in machine.submit(c.CommitDeploy(deploy))
    assert not start_run(machine, spec, "migrate-1", cause="deploy", deploy=deploy)
    assert "has already run task migrate as migrate-1" in start_run(
        machine, spec, "migrate-2", cause="deploy", deploy=deploy
    )
    finish_run(machine, "migrate-1")
    assert "has already run task migrate as migrate-1" in start_run(
        machine, spec, "migrate-2", cause="deploy", deploy=deploy
    )
    assert not machine.submit(c.CommitDeploy(deploy))
    assert machine.state.tasks["migrate"].revision == 1


def test_run_that_failed_by_node_fault_can_retry_on_another_node() -> None:
    machine = make_cluster()
    spec = make_task(run="before")
    deploy = start_task_deploy(machine, spec)
    assert not start_run(machine, spec, "migrate-1", cause="deploy", deploy=deploy)
    assert not machine.submit(
        c.SetRunStatus(
            run="migrate-1",
            status="failed",
            was="pending",
            reason="no space left on device",
            node_fault=True,
        )
    )
    assert not start_run(machine, spec, "migrate-2", cause="deploy", deploy=deploy, node="node-2")


def test_rollback_stops_deploy_runs_and_keeps_previous_task() -> None:
    machine = make_cluster()
    deploy_tasks(machine, make_task())
    spec = make_task(run="before", image="registry/migrate:v2")
    deploy = start_task_deploy(machine, spec)
    assert not start_run(machine, spec, "migrate-1", cause="deploy", deploy=deploy)
    assert not machine.submit(
        c.RollBackDeploy(deploy, DeployFailure(reason="cancelled", cancelled=True))
    )
    assert machine.state.runs["migrate-1"].status == "stopping"
    assert machine.state.tasks["migrate"].spec_hash == spec_hash(make_task())


def test_each_due_time_starts_only_one_run() -> None:
    machine = make_cluster()
    spec = make_task("report", schedule="0 * * * *")
    deploy_tasks(machine, spec)
    assert not start_run(machine, spec, "report-1", due_ms=HOUR_MS, next_due_ms=2 * HOUR_MS)
    assert "already exists" in start_run(machine, spec, "report-1", due_ms=HOUR_MS)
    finish_run(machine, "report-1")
    assert "already started or skipped" in start_run(machine, spec, "report-2", due_ms=HOUR_MS)
    assert machine.state.tasks["report"].next_due_ms == 2 * HOUR_MS


@pytest.mark.parametrize(
    ("overlap", "is_rejected"), [("skip", True), ("queue", True), ("allow", False)]
)
def test_overlap_policy_decides_whether_scheduled_runs_may_overlap(
    overlap: str, is_rejected: bool
) -> None:
    machine = make_cluster()
    spec = make_task("report", schedule="0 * * * *", overlap=overlap)
    deploy_tasks(machine, spec)
    assert not start_run(machine, spec, "report-1", due_ms=HOUR_MS)
    assert (
        "still running" in start_run(machine, spec, "report-2", due_ms=2 * HOUR_MS)
    ) == is_rejected


def test_schedule_progress_survives_new_image_and_resets_on_new_schedule() -> None:
    machine = make_cluster()
    deploy_tasks(machine, make_task("report", schedule="0 * * * *"))
    first = c.AdvanceTaskSchedule(task="report", revision=1, was_ms=0, last_due_ms=5, next_due_ms=9)
    assert not machine.submit(first)
    assert "already advanced" in machine.submit(first)
    deploy_tasks(machine, make_task("report", schedule="0 * * * *", image="registry/report:v2"))
    assert machine.state.tasks["report"].next_due_ms == 9
    deploy_tasks(machine, make_task("report", schedule="5 * * * *"))
    assert machine.state.tasks["report"].next_due_ms == 0


def test_run_reserves_capacity_and_address_until_it_ends() -> None:
    machine = make_cluster()
    machine.deploy(make_service("web"))
    spec = make_task(cpu_milli=500)
    deploy_tasks(machine, spec)
    assert not start_run(machine, spec, "migrate-1")
    addresses = {holder.address for holder in machine.state.active_allocs_and_runs("node-1")}
    assert len(addresses) == 2
    assert reservations_by_node(machine.state)["node-1"].cpu_milli == 750
    assert "migrate-1" in machine.submit(c.RemoveNode("node-1"))
    finish_run(machine, "migrate-1")
    assert reservations_by_node(machine.state)["node-1"].cpu_milli == 250


def test_run_is_lost_when_its_node_goes_down() -> None:
    machine = make_cluster()
    spec = make_task()
    deploy_tasks(machine, spec)
    assert not start_run(machine, spec, "migrate-1")
    assert not machine.submit(c.SetNodeStatus("node-1", "down", "silent"))
    lost = machine.state.runs["migrate-1"]
    assert (lost.status, lost.reason, lost.has_succeeded) == ("lost", "node-1 is down", False)


def test_many_short_runs_do_not_grow_the_state() -> None:
    """Only the last few results are kept, both for tasks and for one-off commands."""
    machine = make_cluster()
    spec = make_task("report")
    deploy_tasks(machine, spec)
    size = 0
    for number in range(5_000 if TEST_EVERY_POINT else 500):
        assert not start_run(machine, spec, f"report-{number}")
        finish_run(machine, f"report-{number}", code=number % 2)
        one_off = make_task("web", command=(f"job {number}",))
        store_task_spec(machine, one_off)
        assert not start_run(machine, one_off, f"web-{number}")
        finish_run(machine, f"web-{number}")
        if number == RETAINED_RUNS:
            size = len(codec.encode_state_snapshot(machine.state)) - _event_history_bytes(machine)
    state = machine.state
    assert len(state.runs) == 2 * RETAINED_RUNS
    assert list(state.task_specs) == [spec_hash(spec)]
    assert len(codec.encode_state_snapshot(state)) - _event_history_bytes(machine) < size + 1_000
    assert sum(bool(record.logs) for record in state.runs.values()) == 1
    machine.now_ms += 48 * HOUR_MS
    assert not machine.submit(c.Trim(machine.now_ms - 24 * HOUR_MS))
    assert [record.name for record in machine.state.runs.values()] == ["report"]


def _event_history_bytes(machine: FsmDriver) -> int:
    """Return the encoded size of the event history, which has its own limit."""
    bare = replace(machine.state, events=(), deploy_events={})
    return len(codec.encode_state_snapshot(machine.state)) - len(codec.encode_state_snapshot(bare))


def test_active_run_continues_after_its_task_is_removed() -> None:
    machine = make_cluster()
    spec = make_task()
    deploy_tasks(machine, spec)
    assert not start_run(machine, spec, "migrate-1")
    deploy_tasks(machine, remove=("migrate",))
    assert not machine.state.tasks
    record: TaskRun = machine.state.runs["migrate-1"]
    assert not record.has_ended
    assert record.spec_hash in machine.state.task_specs
    finish_run(machine, "migrate-1")
    assert not machine.state.task_specs


def test_backup_includes_tasks_with_reset_schedule() -> None:
    machine = make_cluster()
    spec = make_task("report", schedule="0 * * * *")
    deploy_tasks(machine, spec)
    assert not machine.submit(
        c.AdvanceTaskSchedule(task="report", revision=1, was_ms=0, last_due_ms=5, next_due_ms=9)
    )
    data = encode_backup_contents(extract_backup_contents(machine.state))
    other = make_cluster()
    assert not other.submit(c.RestoreState(backup_digest(data), 0, 1, data))
    restored = other.state.tasks["report"]
    assert (restored.spec_hash, restored.next_due_ms) == (spec_hash(spec), 0)
    assert other.state.task_specs[restored.spec_hash] == spec

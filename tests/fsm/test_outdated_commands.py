"""Commands that no longer fit the state, such as those of a deposed leader, change nothing."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_alarms import MAX_SILENCES
from reconciler.fsm.apply_placement import MAX_FOLDERS, MAX_LABELS_PER_NODE
from reconciler.fsm.apply_registries import MAX_REGISTRIES
from reconciler.fsm.apply_sources import MAX_REFS, MAX_REPOSITORIES
from reconciler.fsm.backup_contents import encode_backup_contents, extract_backup_contents
from reconciler.fsm.state_records import (
    DeployFailure,
    DeployTrigger,
    HostFolder,
    Preview,
    ReplicaSlot,
    SecretChange,
    ServiceChange,
    Source,
    SourceDeployHold,
    TaskChange,
    VolumeBackups,
)
from reconciler.plan.watch.revert_plan import plan_deploy_revert
from tests.fsm.helpers import make_restore_chunks
from tests.fsm.machine import FsmDriver, make_cluster, make_service
from tests.fsm.task_specs import (
    deploy_tasks,
    make_task,
    start_run,
    start_task_deploy,
    store_task_spec,
)

COMMIT = "a" * 40
START = c.StartDeploy(changes=(), origin=DeployTrigger(), budget_ms=60_000)


def assert_rejected(machine: FsmDriver, command: c.AnyCommand, reason: str) -> None:
    before = machine.state
    assert reason in machine.submit(command)
    assert replace(machine.state, index=before.index, time_ms=before.time_ms) == before


def deploy_web() -> tuple[FsmDriver, ServiceChange]:
    """Return a cluster that runs `web`, and a valid change to its second revision."""
    machine = make_cluster()
    deploy = machine.deploy(make_service())
    (change,) = machine.state.deploys[deploy].changes
    return machine, replace(change, action="update", from_revision=1, to_revision=2)


def start_change(machine: FsmDriver, change: ServiceChange) -> str:
    assert not machine.submit(replace(START, changes=(change,)))
    return machine.state.active_deploy


def test_deploy_does_not_start_if_a_service_task_or_secret_changed_since_its_plan() -> None:
    machine, change = deploy_web()
    machine.deploy(make_service(user="7"))
    assert_rejected(machine, replace(START, changes=(change,)), "web")
    deploy_tasks(machine, make_task())
    key = machine.state.tasks["migrate"].spec_hash
    task = TaskChange(task="migrate", action="create", spec_hash=key, to_revision=1)
    assert_rejected(machine, replace(START, tasks=(task,)), "migrate")
    assert not machine.submit(c.SetSecret("key", b"n" * 12, b"value"))
    secret = SecretChange(name="key", version=1)
    assert_rejected(machine, replace(START, secrets=(secret,)), "secret key has changed")


def test_plan_is_revised_only_with_current_changes_and_before_the_pulls() -> None:
    machine, change = deploy_web()
    deploy = start_change(machine, change)
    outdated = replace(change, from_revision=0)
    assert_rejected(machine, c.ReviseDeploy(deploy, (outdated,), ()), "revision")
    revise = c.ReviseDeploy(deploy, (change,), ())
    assert not machine.submit(revise)
    assert not machine.submit(c.BeginPulls(deploy))
    assert_rejected(machine, revise, "has started to carry out its plan")


def test_steps_of_a_deploy_are_not_repeated() -> None:
    machine, change = deploy_web()
    deploy = start_change(machine, replace(change, strategy="recreate", batch=1))
    for step, reason in (
        (c.BeginPulls(deploy), "already pulling"),
        (c.RecordPull(deploy, "registry/web:v1", "node-1", False), "already recorded"),
        (c.FinishPulls(deploy), "already pulled"),
        (c.StopOldReplicas(deploy, "web", (0,)), "already stopped"),
    ):
        assert not machine.submit(step)
        assert_rejected(machine, step, reason)
    heal = c.ScheduleAlloc(alloc="new", service="web", node="node-2", slot=0)
    (old,) = machine.state.allocations
    machine.advance_alloc(old, "stopped")
    assert_rejected(machine, heal, "is not free")


def test_replica_is_scheduled_only_for_a_planned_slot_or_the_live_revision() -> None:
    machine, _ = deploy_web()
    (old,) = machine.state.allocations
    deploy = machine.start_deploy(make_service("api"))
    schedule = c.ScheduleAlloc(alloc="new", service="api", node="node-1", slot=0, deploy=deploy)
    for fields, reason in (
        ({"alloc": old}, "already exists"),
        ({"slot": 1}, "does not plan a replica 1"),
        ({"deploy": ""}, "has no live revision"),
        ({"deploy": "", "service": "web", "slot": 1, "revision": 2}, "revision 1, not 2"),
    ):
        assert_rejected(machine, replace(schedule, **fields), reason)
    assert not machine.submit(schedule)


def test_replica_that_a_deploy_relies_on_is_not_stopped() -> None:
    machine, change = deploy_web()
    (old,) = machine.state.allocations
    move = c.ScheduleAlloc(alloc="new", service="web", node="node-2", slot=0, replaces=old)
    assert not machine.submit(c.DrainNode("node-1"))
    assert not machine.submit(move)
    machine.advance_alloc("new", "starting", "running", "healthy")
    assert_rejected(machine, c.StopReplacedAlloc(old, "new", "running"), "but it is healthy")
    deploy = start_change(machine, replace(change, slots=(ReplicaSlot("node-1", keep=old),)))
    assert_rejected(machine, c.StopReplacedAlloc(old, "new", "healthy"), "keeps it")
    assert_rejected(machine, c.StopOldReplicas(deploy, "web", (0,)), "keeps them running")


def test_automatic_rollback_needs_the_live_revision_its_spec_and_no_newer_deploy() -> None:
    machine, change = deploy_web()
    deploy = start_change(machine, replace(change, digest="sha256:2", watch_ms=60_000))
    for alloc in machine.schedule_allocs(deploy):
        machine.advance_alloc(alloc, "starting", "running", "healthy")
    for step in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        assert not machine.submit(step(deploy))
    (back,) = plan_deploy_revert(machine.state, machine.state.deploys[deploy], ())
    revert = c.RevertDeploy(deploy, (back,), DeployFailure(reason="web crashed"))
    for outdated, reason in (
        (replace(back, from_revision=1), "is at revision 2, not 1"),
        (replace(back, spec_hash="0" * 64), "is not stored"),
    ):
        assert_rejected(machine, replace(revert, changes=(outdated,)), reason)
    third = replace(change, from_revision=2, to_revision=3)
    assert not machine.submit(replace(START, changes=(third,), keeps_watches=True))
    newer = machine.state.active_deploy
    assert_rejected(machine, revert, f"while deploy {newer} is running")


def test_scheduled_run_needs_a_ready_node_and_its_unchanged_unpaused_task() -> None:
    machine, task = make_cluster(), make_task("clean", schedule="0 3 * * *")
    deploy_tasks(machine, task)
    run = c.StartRun(
        run="clean-1",
        name="clean",
        spec_hash=machine.state.tasks["clean"].spec_hash,
        digest="sha256:1",
        node="node-1",
        cause="schedule",
        due_ms=machine.now_ms + 1,
    )
    assert_rejected(machine, replace(run, node="node-9"), "is not ready")
    other = store_task_spec(machine, replace(task, image="registry/clean:v0"))
    assert_rejected(machine, replace(run, spec_hash=other), "was changed or removed")
    assert not machine.submit(c.SetTaskSchedulePause("clean", True, "ada"))
    assert_rejected(machine, run, "its schedule is paused")


def test_resume_does_not_end_a_newer_hold() -> None:
    machine = make_cluster()
    hold = c.HoldSource(SourceDeployHold(source="app", services=("web",)))
    assert not machine.submit(c.PutSource(Source(name="app", url="/srv/app")))
    assert not machine.submit(hold)
    resume = c.ResumeHeldSource("app", COMMIT, machine.state.sources["app"].hold.at_ms)
    assert not machine.submit(hold)
    assert_rejected(machine, resume, "has just been rolled back again")


def test_commands_neither_overwrite_records_nor_refer_to_missing_ones() -> None:
    machine, source = make_cluster(), Source(name="app", url="mill://app")
    assert not machine.submit(c.CreateHostedRepository("app", "main"))
    assert not machine.submit(c.PutSource(source))
    preview = Preview(parent_source="app", ref="refs/heads/x", slug="x")
    for command, reason in (
        (c.CreateHostedRepository("app", "trunk"), "already exists"),
        (c.DeleteHostedRepository("gone"), "repository gone not found"),
        (c.UpdateSource(source, ("gates",), "", ""), "cannot change gates"),
        (c.ResolveHotfix("gone", (), COMMIT), "source gone not found"),
        (c.ResolveHotfix("app", ("d-9",), COMMIT), "deploy d-9 not found"),
        (c.RecordPreviewDecision("app", preview.ref, COMMIT, True), "not enabled"),
        (c.BeginPreview(replace(source, name="app-x"), preview), "not enabled"),
        (c.CreateToken(replace(machine.state.tokens["root"], sha256="1" * 64)), "already exists"),
        (c.LabelAbsentNode("node-1", ("gpu",)), "has just joined"),
        (c.RecordManualSettings(settings=("ui",), by="ada"), "no cluster file"),
        (c.FailCertificateOrder(host="a", error="", at_ms=1, retry_ms=2, counts=True), "outdated"),
        (c.MoveVolumes((), "node-2"), "no volume has data to move"),
        (c.StoreSpec("0" * 64, 1, 1, b""), "invalid spec chunk number"),
    ):
        assert_rejected(machine, command, reason)


def test_repositories_and_their_refs_are_limited() -> None:
    machine = make_cluster()
    for number in range(MAX_REPOSITORIES):
        assert not machine.submit(c.CreateHostedRepository(f"app{number}", "main"))
    assert_rejected(machine, c.CreateHostedRepository("more", "main"), "has reached the limit")
    push = c.RecordGitRefUpdates(
        repository="app0",
        made=machine.state.repositories["app0"].created_index,
        moves=tuple(c.RefUpdate(f"refs/tags/v{n}", "", COMMIT) for n in range(MAX_REFS + 1)),
        nodes=("node-1",),
        by="ada",
    )
    assert_rejected(machine, push, "exceeds the limit")


def test_backup_without_a_live_revision_or_a_task_spec_is_not_restored() -> None:
    machine, _ = deploy_web()
    deploy_tasks(machine, make_task())
    backup = extract_backup_contents(machine.state)
    web = replace(backup.services["web"], revisions=())
    for broken, reason in (
        (replace(backup, services={"web": web}), "missing the live revision of web"),
        (replace(backup, task_specs={}), "missing the spec of migrate"),
    ):
        (chunk,) = make_restore_chunks(encode_backup_contents(broken), 1 << 20)
        assert_rejected(make_cluster(), chunk, reason)


def test_node_gets_no_more_containers_than_it_has_addresses() -> None:
    machine = make_cluster(1)
    deploy = machine.start_deploy(make_service(replicas=254, cpu_milli=1, memory_bytes=1))
    *fitting, extra = (
        c.ScheduleAlloc(alloc=f"web-{slot}", service="web", node="node-1", slot=slot, deploy=deploy)
        for slot in range(254)
    )
    for command in fitting:
        assert not machine.submit(command)
    assert_rejected(machine, extra, "node-1 has no free container IP address")
    store_task_spec(machine, make_task())
    assert "node-1 has no free container IP address" in start_run(machine, make_task(), "run-1")


def test_hold_of_a_removed_source_is_not_announced() -> None:
    machine = make_cluster()
    before = machine.state
    assert not machine.submit(c.HoldSource(SourceDeployHold(source="gone", services=("web",))))
    assert replace(machine.state, index=before.index, time_ms=before.time_ms) == before


def test_task_does_not_run_before_its_stage_of_the_deploy() -> None:
    machine = make_cluster()
    spec = make_task(run="after")
    deploy = start_task_deploy(machine, spec)
    assert "at this stage" in start_run(machine, spec, "run-1", cause="deploy", deploy=deploy)
    assert not machine.state.runs


def test_result_of_a_run_is_not_overwritten() -> None:
    machine = make_cluster()
    deploy_tasks(machine, make_task())
    assert not start_run(machine, make_task(), "run-1")
    outdated = c.SetRunStatus(run="run-1", status="failed", was="running")
    assert_rejected(machine, outdated, "not allowed while it is pending")
    assert not machine.submit(replace(outdated, was="pending"))
    success = c.SetRunStatus(run="run-1", status="stopped", was="failed", exit_code=0)
    assert_rejected(machine, success, "not allowed while it is failed")


def test_verification_of_a_deleted_backup_is_not_recorded() -> None:
    machine = make_cluster()
    machine.state = replace(machine.state, backups={"data": VolumeBackups()})
    verification = c.RecordBackupVerification(volume="data", snapshot="gone")
    assert_rejected(machine, verification, "backup gone not found")


@pytest.mark.parametrize(
    ("limit", "make_command"),
    [
        (MAX_SILENCES, lambda name: c.SilenceAlarm(name, 3_600_000)),
        (MAX_LABELS_PER_NODE, lambda name: c.LabelNode("node-1", name)),
        (MAX_REGISTRIES, lambda name: c.SetRegistryMirrors(name, ("https://mirror.test",))),
        (
            MAX_FOLDERS,
            lambda name: c.RegisterHostFolder(
                HostFolder(name=name, path="/srv", nodes=(), workloads=())
            ),
        ),
    ],
    ids=["silences", "labels", "registries", "folders"],
)
def test_settings_are_limited(limit: int, make_command: Callable[[str], c.AnyCommand]) -> None:
    machine = make_cluster(1)
    for number in range(limit):
        assert not machine.submit(make_command(f"item-{number}"))
    assert_rejected(machine, make_command("extra"), f"has reached the limit of {limit}")
    assert not machine.submit(make_command("item-0"))

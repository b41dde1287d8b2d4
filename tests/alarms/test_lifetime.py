"""When alarms start and end: long waits raise one, normal operation none, and none is stale."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.last_change_before_alarm import find_last_change_before_each_alarm
from reconciler.alarms.source_rules import BLOCKED_GRACE_MS, BUSY_GRACE_MS
from reconciler.alarms.stalled_operation_rules import STALL_THRESHOLD_MS
from reconciler.executor.leader.admission.deploy_operations import (
    ConflictingDeployRunningError,
    EarlierDeployQueuedError,
)
from reconciler.executor.leader.alloc_status import UNOBSERVED_EXIT_REASON
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    ACME_SERVER_ENTRY,
    AcmeAccount,
    CertificateRecord,
    Deploy,
    DeployFailure,
    DeployTrigger,
    EncryptedText,
    SentNotification,
    Source,
    SourceStatus,
)
from reconciler.git.reader.reader_messages import BranchOrPathMissing, CommitManifests
from reconciler.git.sources.cancel_outdated_builds import make_supersede_deploy_command
from reconciler.git.sources.sync_decisions import decide_sync_action
from reconciler.language.spec import Volume, encode_canonical_spec, spec_hash
from reconciler.plan.releases.obstacle_effects import format_error_with_hint
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.alarms.active_alarms import active_alarms
from tests.alarms.task_runs import TASK, deploy_task, end_run, start_run, start_task_deploy
from tests.plan.cluster import (
    GIB,
    PlanningCluster,
    make_routes,
    make_service,
    make_three_node_cluster,
)

DAY_MS = 86_400_000
GOOD_COMMIT, BAD_COMMIT, REVERT_COMMIT = "a" * 40, "b" * 40, "c" * 40
SUPERSEDED_REASON = make_supersede_deploy_command(
    Deploy(id="d-1", changes=(), origin=DeployTrigger(), started_ms=0, deadline_ms=0),
    None,
    CommitManifests(sha=GOOD_COMMIT, author="", subject="", files={}),
).failure.reason


def advance_time(cluster: PlanningCluster, ms: int) -> None:
    cluster.state = replace(cluster.state, time_ms=cluster.state.time_ms + ms)


def observe_source(
    cluster: PlanningCluster, status: SourceStatus, reason: str = "", head: str = BAD_COMMIT
) -> None:
    cluster.submit(c.RecordSourcePoll(name="app", status=status, reason=reason, head=head))


@pytest.fixture
def cluster() -> PlanningCluster:
    cluster = make_three_node_cluster()
    cluster.submit(c.PutSource(Source(name="app", url="/srv/app")))
    observe_source(cluster, "synced", head=GOOD_COMMIT)
    return cluster


# -- sources --------------------------------------------------------------------------------------


def test_blocked_source_raises_alarm_after_grace_period(cluster: PlanningCluster) -> None:
    observe_source(cluster, "waiting", "web does not fit")
    assert active_alarms(cluster, later_ms=BLOCKED_GRACE_MS - 1) == {}
    alarm = active_alarms(cluster, later_ms=BLOCKED_GRACE_MS)["source:app"]
    assert alarm.summary == "source app is waiting: web does not fit"
    observe_source(cluster, "synced")
    assert active_alarms(cluster, later_ms=DAY_MS) == {}


def test_retries_do_not_reset_the_grace_period(cluster: PlanningCluster) -> None:
    for _ in range(3):
        observe_source(cluster, "waiting", "the registry is down")
        advance_time(cluster, BLOCKED_GRACE_MS // 2)
        observe_source(cluster, "deploying", "d-9")
    assert list(active_alarms(cluster)) == ["source:app"]
    observe_source(cluster, "waiting", "the registry is down")
    assert list(active_alarms(cluster)) == ["source:app"]


def test_change_from_failing_to_waiting_keeps_the_alarm(cluster: PlanningCluster) -> None:
    observe_source(cluster, "failing", "app.mill:1:1: unknown block")
    since_ms = active_alarms(cluster)["source:app"].since_ms
    observe_source(cluster, "waiting", "web does not fit")
    assert active_alarms(cluster)["source:app"].since_ms == since_ms


def test_notified_problem_lasts_until_the_source_is_synced(cluster: PlanningCluster) -> None:
    observe_source(cluster, "unreachable", "connection refused")
    record = SentNotification(
        to="team slack", alarm="source:app", severity="failed", what="", at_ms=cluster.state.time_ms
    )
    cluster.state = replace(cluster.state, sent_notifications={record.key: record})
    observe_source(cluster, "deploying", "d-9")
    assert list(active_alarms(cluster)) == ["source:app"]
    observe_source(cluster, "synced")
    observe_source(cluster, "deploying", "d-10")
    assert active_alarms(cluster) == {}


@pytest.mark.parametrize(
    "reason",
    [
        "",
        format_error_with_hint(ConflictingDeployRunningError("d-7", "web")),
        format_error_with_hint(EarlierDeployQueuedError("web", "d-7")),
        SUPERSEDED_REASON,
    ],
)
def test_waiting_for_a_build_or_another_deploy_is_normal(
    cluster: PlanningCluster, reason: str
) -> None:
    observe_source(cluster, "waiting", reason)
    assert active_alarms(cluster, later_ms=BUSY_GRACE_MS - 1) == {}
    assert list(active_alarms(cluster, later_ms=BUSY_GRACE_MS)) == ["source:app"]
    advance_time(cluster, BUSY_GRACE_MS // 2)
    observe_source(cluster, "deploying", "d-9")
    assert active_alarms(cluster, later_ms=BUSY_GRACE_MS) == {}


@pytest.mark.parametrize("url", ["mill://new", "/srv/new"])
def test_repository_without_a_push_raises_no_alarm(cluster: PlanningCluster, url: str) -> None:
    source = Source(name="new", url=url)
    cluster.submit(c.PutSource(source))
    cluster.submit(
        decide_sync_action(
            cluster.state,
            source,
            BranchOrPathMissing("the repository has no commit yet"),
            SyncOptions(),
        )
    )
    advance_time(cluster, DAY_MS)
    assert active_alarms(cluster) == {}
    cluster.submit(
        c.RecordSourcePoll(name="new", status="deploying", reason="d-9", head=GOOD_COMMIT)
    )
    assert active_alarms(cluster) == {}


# -- tasks ----------------------------------------------------------------------------------------


def fail_migration(cluster: PlanningCluster, origin: DeployTrigger) -> str:
    spec = replace(TASK, image="job:bad", run="before")
    deploy = start_task_deploy(cluster, spec, origin)
    end_run(cluster, start_run(cluster, spec, "deploy", deploy), 1)
    cluster.submit(c.RollBackDeploy(deploy, DeployFailure(reason="exited with code 1")))
    cluster.submit(c.EndRollback(deploy, "rolled_back"))
    return deploy


def test_git_revert_of_a_failed_migration_clears_its_alarm(cluster: PlanningCluster) -> None:
    deploy_task(cluster, TASK)
    fail_migration(cluster, DeployTrigger(kind="git", source="app", commit=BAD_COMMIT))
    observe_source(cluster, "failing", "rolled back")
    assert set(active_alarms(cluster)) == {"source:app"}
    assert BAD_COMMIT[:7] in active_alarms(cluster)["source:app"].summary
    observe_source(cluster, "synced", head=REVERT_COMMIT)
    assert active_alarms(cluster) == {}


def test_manual_deploy_of_a_fixed_task_clears_its_alarm(cluster: PlanningCluster) -> None:
    deploy_task(cluster, TASK)
    deploy = fail_migration(cluster, DeployTrigger())
    assert set(active_alarms(cluster)) == {f"deploy:{deploy}"}
    assert active_alarms(cluster, later_ms=DAY_MS) == {}
    deploy_task(cluster, replace(TASK, image="job:v2"))
    assert active_alarms(cluster) == {}


@pytest.mark.parametrize("fix", ["successful run", "new version"])
def test_failed_run_is_resolved_by_a_fix_and_not_by_a_retry(
    cluster: PlanningCluster, fix: str
) -> None:
    deploy_task(cluster, TASK)
    end_run(cluster, start_run(cluster, TASK), 1)
    end_run(cluster, start_run(cluster, TASK, "manual"), 1)
    retry = start_run(cluster, TASK)
    assert list(active_alarms(cluster)) == ["task:job"]
    if fix == "successful run":
        end_run(cluster, retry, 0)
    else:
        deploy_task(cluster, replace(TASK, image="job:v2"))
    assert active_alarms(cluster) == {}


def test_run_that_failed_with_its_node_names_the_node(cluster: PlanningCluster) -> None:
    deploy_task(cluster, TASK)
    run = start_run(cluster, TASK)
    cluster.submit(
        c.SetRunStatus(run=run, status="failed", was="pending", reason=UNOBSERVED_EXIT_REASON)
    )
    assert cluster.state.runs[run].node in active_alarms(cluster)["task:job"].summary


def record_missed_schedule(cluster: PlanningCluster, reason: str) -> None:
    task = cluster.state.tasks["job"]
    cluster.submit(
        c.AdvanceTaskSchedule(
            task="job",
            revision=task.revision,
            was_ms=task.last_due_ms,
            missed=1,
            last_due_ms=cluster.state.time_ms,
            next_due_ms=DAY_MS,
            reason=reason,
        )
    )


@pytest.mark.parametrize("fix", ["manual run", "schedule removed"])
def test_missed_schedule_alarm_ends(cluster: PlanningCluster, fix: str) -> None:
    deploy_task(cluster, TASK)
    record_missed_schedule(cluster, "no node has room")
    assert list(active_alarms(cluster)) == ["schedule:job"]
    if fix == "manual run":
        start_run(cluster, TASK, "manual")
    else:
        deploy_task(cluster, replace(TASK, schedule=""))
    assert active_alarms(cluster) == {}


def test_skipped_overlap_is_normal_but_a_stuck_run_is_not(cluster: PlanningCluster) -> None:
    deploy_task(cluster, TASK)
    run = start_run(cluster, TASK)
    record_missed_schedule(cluster, f"{run} still ran")
    assert active_alarms(cluster) == {}
    assert (
        "has not started"
        in active_alarms(cluster, later_ms=STALL_THRESHOLD_MS)["task:job:stuck"].summary
    )
    cluster.submit(c.SetRunStatus(run=run, status="running", was="pending"))
    assert active_alarms(cluster, later_ms=TASK.timeout_ms) == {}
    assert list(active_alarms(cluster, later_ms=TASK.timeout_ms + STALL_THRESHOLD_MS)) == [
        "task:job:stuck"
    ]


# -- deploys, nodes, volumes, certificates --------------------------------------------------------


def test_deploy_long_past_its_deadline_raises_alarm(cluster: PlanningCluster) -> None:
    deploy = start_task_deploy(cluster, TASK)
    assert active_alarms(cluster, later_ms=STALL_THRESHOLD_MS) == {}
    assert list(active_alarms(cluster, later_ms=2 * STALL_THRESHOLD_MS)) == [f"deploy:{deploy}"]


@pytest.mark.parametrize("kind", ["git", "manual"])
def test_alarm_about_an_automatic_revert_ends(cluster: PlanningCluster, kind: str) -> None:
    failed = Deploy(
        id="d-1",
        changes=(),
        origin=DeployTrigger(kind=kind, source="app", commit=BAD_COMMIT),
        started_ms=1,
        deadline_ms=2,
        outcome="deployed",
        committed=True,
        reverted_by="d-2",
    )
    revert = replace(
        failed, id="d-2", origin=DeployTrigger(kind="watch"), reverted_by="", reverts="d-1"
    )
    cluster.state = replace(cluster.state, deploys={"d-1": failed, "d-2": revert})
    observe_source(cluster, "failing", "taken back")
    assert ("deploy:d-1" in active_alarms(cluster)) == (kind == "manual")
    assert "source:app" in active_alarms(cluster)
    observe_source(cluster, "synced", head=REVERT_COMMIT)
    assert active_alarms(cluster, later_ms=DAY_MS if kind == "manual" else 0) == {}


def test_replicas_that_a_deploy_stops_raise_no_alarm_until_it_fails(
    cluster: PlanningCluster,
) -> None:
    spec = make_service("db", volumes=(Volume(name="data", path="/data", size_bytes=GIB),))
    cluster.deploy(spec)
    spec = replace(spec, image="db:v2")
    plan = cluster.plan(spec)
    cluster.submit(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec)))
    deploy = cluster.submit(
        c.StartDeploy(changes=plan.changes, origin=DeployTrigger(), budget_ms=60_000)
    ).active_deploy
    cluster.submit(c.StopOldReplicas(deploy=deploy, service="db", slots=(0,)))
    assert active_alarms(cluster) == {}
    cluster.submit(c.RollBackDeploy(deploy, DeployFailure(reason="exited with code 1")))
    assert "service:db" in active_alarms(cluster)


@pytest.mark.parametrize(("port", "excused_ms"), [(80, 60_000), (None, 660_000)])
def test_slow_stop_in_a_deploy_is_an_outage_only_for_a_service_with_a_port(
    cluster: PlanningCluster, port: int | None, excused_ms: int
) -> None:
    spec = replace(make_service("app", singleton=True), port=port, stop_timeout_ms=600_000)
    cluster.deploy(spec)
    spec = replace(spec, image="app:v2")
    cluster.submit(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec)))
    deploy = cluster.submit(
        c.StartDeploy(changes=cluster.plan(spec).changes, origin=DeployTrigger(), budget_ms=DAY_MS)
    ).active_deploy
    assert active_alarms(cluster, later_ms=excused_ms) == {}
    cluster.submit(c.StopOldReplicas(deploy, "app", (0,), records_time=True))
    assert active_alarms(cluster, later_ms=excused_ms - 1) == {}
    alarm = active_alarms(cluster, later_ms=excused_ms)["service:app"]
    assert alarm.summary.endswith("the old version to stop, with a deadline of 10m")
    assert "data" not in alarm.hint


def test_per_node_service_has_time_to_start_on_a_new_node(cluster: PlanningCluster) -> None:
    spec = make_service("logs", per_node=True)
    cluster.deploy(spec)
    cluster.add_node("node-4", 4)
    assert active_alarms(cluster) == {}
    assert list(active_alarms(cluster, later_ms=spec.health.deadline_ms)) == ["service:logs"]


def test_drain_that_does_not_finish_raises_alarm(cluster: PlanningCluster) -> None:
    cluster.deploy(make_service("web"))
    (node,) = cluster.live_alloc_nodes("web").values()
    for name in cluster.state.nodes:
        cluster.submit(c.DrainNode(name))
    assert active_alarms(cluster) == {}
    assert list(active_alarms(cluster, later_ms=STALL_THRESHOLD_MS)) == [f"node:{node}:drain"]


def test_failed_volume_move_is_reported_for_a_day(cluster: PlanningCluster) -> None:
    cluster.deploy(make_service("db", volumes=(Volume(name="data", path="/data", size_bytes=GIB),)))
    target = min(cluster.state.nodes.keys() - {cluster.state.volumes["data"].node})
    cluster.submit(c.MoveVolumes(("data",), target))
    cluster.submit(c.EndVolumeMove(("data",), "the disk is full"))
    assert "volume:data" in active_alarms(cluster)
    assert "volume:data" not in active_alarms(cluster, later_ms=DAY_MS + 1)


def test_acme_outage_ends_when_no_host_needs_a_certificate(cluster: PlanningCluster) -> None:
    cluster.deploy(make_service("web", routes=make_routes("app.example.com")))
    cluster.state = replace(
        cluster.state,
        certificates={ACME_SERVER_ENTRY: CertificateRecord(error="answered 503")},
        acme=AcmeAccount(directory="https://ca.example.com", url="", key=EncryptedText(b"", b"")),
    )
    assert list(active_alarms(cluster)) == ["certificate:authority"]
    cluster.deploy(make_service("web"))
    assert active_alarms(cluster) == {}


@pytest.mark.parametrize(("first_exit_code", "is_blamed"), [(0, True), (3, False)])
def test_task_names_no_change_that_came_after_it_began_to_fail(
    cluster: PlanningCluster, first_exit_code: int, is_blamed: bool
) -> None:
    deploy_task(cluster, TASK)
    end_run(cluster, start_run(cluster, TASK), first_exit_code)
    run = start_run(cluster, TASK)
    cluster.submit(c.DrainNode("node-1"))
    end_run(cluster, run, 3)
    alarm = active_alarms(cluster)["task:job"]
    change = find_last_change_before_each_alarm(cluster.state, [alarm]).get(alarm.id)
    assert bool(change and change.kind == "drain") == is_blamed

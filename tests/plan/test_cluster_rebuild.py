"""What a rebuild waits for, and what it reports as lost."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.executor.leader.cluster_rebuild import RebuildController
from reconciler.fsm import commands as c
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.state_records import SchedulePause, Task
from reconciler.language.spec import ServiceSpec, VolumeBackupSpec
from reconciler.plan.cluster_rebuild import (
    assess_rebuild,
    is_complete,
    is_recovered,
    list_remaining_pauses,
    list_volumes_started_empty,
)
from reconciler.util.containment import FailureTracker
from tests.plan.cluster import GIB, PlanningCluster, make_service
from tests.plan.rebuild_steps import start, statuses
from tests.plan.volume_restores import begin_restore, database, restored, running, volume
from tests.support.fake_replica import memory_ledger

HOUR_MS = 3_600_000


def rebuild(*specs: ServiceSpec, drill: bool = False) -> PlanningCluster:
    cluster = restored(running(*specs).state)
    restore = ClusterRestore(is_rebuild=True, loaded_ms=cluster.state.time_ms)
    cluster.state = replace(cluster.state, restore=restore, drill=drill)
    return cluster


def test_service_has_time_to_become_healthy_only_after_all_data_is_back() -> None:
    cluster = rebuild(database("db"), make_service("web"))
    start(cluster, "web", "starting", "running")
    assert set(statuses(cluster, HOUR_MS).values()) == {"pending"}, "the volume may be large"
    begin_restore(cluster, "db")
    cluster.submit(c.EndBackupJob(volume="db", job="r", error="the store is damaged"))
    assert statuses(cluster)["service web"] == "pending"
    assert statuses(cluster, HOUR_MS) == {
        "volume db": "failed",
        "service db": "waiting",
        "service web": "failed",
    }


def test_services_that_no_node_fits_do_not_delay_the_end_but_make_it_incomplete() -> None:
    cluster = rebuild(
        database("db", nodes=("fast",)),
        make_service("large", replicas=2, memory_bytes=5 * GIB),
        make_service("web"),
    )
    start(cluster, "large")
    start(cluster, "web")
    items = assess_rebuild(cluster.state, cluster.state.time_ms)
    assert (is_recovered(items), is_complete(items)) == (True, False)
    assert [(item.name, item.command) for item in items if item.status == "waiting"] == [
        ("db", "mill label NODE fast"),
        ("db", ""),
        ("large", ""),
    ]


def test_rebuild_is_complete_only_once_the_new_cluster_is_backed_up() -> None:
    cluster = rebuild(make_service("web"))
    start(cluster, "web")
    cluster.submit(c.FinishRestore())
    assert not is_complete(assess_rebuild(cluster.state, cluster.state.time_ms))
    cluster.submit(c.BeginBackupJob(job="a", kind="backup", volume="", node="node-1"))
    cluster.submit(c.EndBackupJob(volume="", job="a", error="the key may only read"))
    assert assess_rebuild(cluster.state, cluster.state.time_ms)[-1].status == "failed"
    cluster.submit(c.SetBackupStore(cluster.state.store))
    assert assess_rebuild(cluster.state, cluster.state.time_ms)[-1].status == "pending"
    cluster.submit(c.BeginBackupJob(job="b", kind="backup", volume="", node="node-1"))
    cluster.submit(c.EndBackupJob(volume="", job="b"))
    assert is_complete(assess_rebuild(cluster.state, cluster.state.time_ms))


def test_drill_starts_no_privileged_service_and_fails_if_its_backup_does_not_verify() -> None:
    checked = volume("db", backup=VolumeBackupSpec(check=("test",)))
    cluster = rebuild(database("db", privileged=True, volumes=(checked,)), drill=True)
    assert statuses(cluster) == {
        "volume db": "not tested",
        "service db": "not tested",
        "check db": "pending",
    }
    cluster.submit(c.BeginBackupJob(job="v", kind="verify", volume="db", node="node-1"))
    cluster.submit(c.EndBackupJob(volume="db", job="v", error="no backup found"))
    assert statuses(cluster)["check db"] == "failed"


async def test_drill_ends_and_names_the_node_if_a_check_cannot_start() -> None:
    checked = volume("db", backup=VolumeBackupSpec(check=("test",)))
    cluster = rebuild(database("db", replicas=0, volumes=(checked,)), drill=True)
    begin_restore(cluster, "db")
    cluster.submit(c.ActivateRestoredVolume("db", "r"))
    cluster.submit(c.EndBackupJob(volume="db", job="r"))
    cluster.submit(c.SetNodeStatus("node-1", "down"))
    ledger, replica = memory_ledger()
    replica.machine.state = replace(cluster.state, index=0)

    async def refuse(name: str) -> None:
        raise Conflict(f"volume {name} is on node-1, which is down")

    controller = RebuildController(ledger, refuse, check_start_timeout_s=0.1)
    with FailureTracker(ledger.clock).track("rebuild"):
        loop = asyncio.create_task(controller.run())
    try:
        assert await ledger.wait_until_or_timeout(60, lambda state: bool(state.restore.finished_ms))
    finally:
        loop.cancel()
    *_, check = items = assess_rebuild(ledger.state, ledger.state.time_ms)
    assert check.detail == "it has not run, because the volume's node node-1 is down"
    assert not is_complete(items)


def test_drill_verifies_no_backup_of_an_untested_volume_that_needs_none() -> None:
    cache = volume("cache", needs_backup=False)
    cluster = rebuild(make_service("cache", privileged=True, volumes=(cache,)), drill=True)
    assert statuses(cluster) == {"service cache": "not tested"}


def test_long_deadline_keeps_the_cluster_paused_only_for_a_start_that_may_succeed() -> None:
    spec = make_service("db")
    cluster = rebuild(replace(spec, health=replace(spec.health, deadline_ms=HOUR_MS)))
    start(cluster, "db", "starting", "running")
    assert statuses(cluster, HOUR_MS // 2)["service db"] == "pending"
    cluster.submit(
        c.SetAllocStatus(alloc="db", status="starting", was="running", restarts=5, failed_starts=5)
    )
    assert statuses(cluster, 180_000)["service db"] == "failed"


def test_report_names_a_volume_that_needs_no_backup_and_started_empty() -> None:
    cache = database("cache", volumes=(volume("cache", needs_backup=False),))
    cluster = rebuild(database("db"), cache)
    begin_restore(cluster, "cache")
    cluster.submit(c.EndBackupJob(volume="cache", job="r", error="none", no_backup=True))
    (step,) = list_volumes_started_empty(cluster.state)
    assert step.startswith("volume cache had no backup, and started empty")
    assert not list(list_volumes_started_empty(running(cache).state))


def test_report_names_paused_tasks_and_maintenance_mode() -> None:
    cluster = rebuild(make_service("web"), make_service("api"))
    cluster.submit(c.SetMaintenanceMode("web", True, "ada"))
    task = Task(name="mail", spec_hash="", digest="", revision=1)
    tasks = {"mail": task, "bills": replace(task, name="bills", pause=SchedulePause("ada", 1, ""))}
    steps = list_remaining_pauses(replace(cluster.state, tasks=tasks))
    commands = [step.rpartition(": ")[2] for step in steps]
    assert commands == ["mill tasks bills --resume", "mill maintenance off web"]

"""Which volumes get a nightly backup or a retry, when, and what raises an alarm."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.volume_rules import evaluate_backup_alarms
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupSnapshot, BackupStore, EncryptedText
from reconciler.language.spec import ServiceSpec
from reconciler.plan.backups.policies import list_volumes_that_lack_a_store
from reconciler.plan.backups.problems import BACKUP_GRACE_PERIOD_MS, find_backup_problems
from reconciler.plan.backups.retention import DAY_MS, count_kept_weeks, find_surplus_backups
from reconciler.plan.backups.schedule import (
    FIRST_RETRY_DELAY_MS,
    find_implied_due_ms,
    find_next_backup_ms,
    list_automatic_backups,
)
from reconciler.plan.same_version import is_same_declared_spec
from tests.language.manifests import read_texts
from tests.plan.cluster import PlanningCluster


def read_service(setting: str, name: str = "web") -> ServiceSpec:
    volume = f'volume "{name}-data" {{ path = "/data"; size = "1G"; {setting} }}'
    return read_texts(f'service "{name}" {{ image = "a:1"; {volume} }}').manifest.services[0]


def cluster_with(*specs: ServiceSpec, has_store: bool = True) -> PlanningCluster:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1)
    cluster.deploy(*specs)
    if has_store:
        store = BackupStore(location="/mnt/backups", password=EncryptedText(b"", b""))
        cluster.submit(c.SetBackupStore(store))
    return cluster


def list_due(state: State, after_ms: int = DAY_MS) -> dict[str, int]:
    return {
        name: due_ms
        for name, settings in list_automatic_backups(state)
        if (due_ms := find_implied_due_ms(state, name, settings, state.time_ms + after_ms))
    }


def begin(cluster: PlanningCluster, job: str, volume: str = "web-data", **fields: object) -> None:
    fields = {"kind": "backup", **fields}
    cluster.submit(c.BeginBackupJob(job=job, volume=volume, node="node-1", **fields))


def begin_night(cluster: PlanningCluster, volume: str = "web-data") -> None:
    begin(cluster, "night", volume, due_ms=list_due(cluster.state)[volume], is_implied=True)


@pytest.mark.parametrize(
    ("setting", "is_nightly"),
    [
        ("", True),
        ("backup { }", True),
        ('backup { dump = "postgres"; timezone = "Asia/Tokyo" }', True),
        ("backup = false", False),
        ("backup { schedule = false }", False),
        ('backup { schedule = "0 3 1 1 *" }', False),
    ],
)
def test_volume_is_nightly_unless_its_manifest_says_otherwise(
    setting: str, is_nightly: bool
) -> None:
    state = cluster_with(read_service(setting)).state
    assert (bool(list_due(state)), list_due(state, 0)) == (is_nightly, {})
    without_store = replace(state, store=None)
    for age_ms, is_named in ((DAY_MS // 2, False), (DAY_MS, is_nightly)):
        names = list_volumes_that_lack_a_store(without_store, state.time_ms + age_ms)
        assert names == ["web-data"] * is_named


def test_one_alarm_names_all_volumes_that_lack_a_store() -> None:
    state = cluster_with(read_service(""), read_service("", "wiki"), has_store=False).state
    (alarm,) = evaluate_backup_alarms(state, AlarmEvaluationInputs(), state.time_ms + DAY_MS)
    assert ("web-data" in alarm.summary, "wiki-data" in alarm.summary) == (True, True)


def test_previews_unused_volumes_drills_and_older_nodes_get_no_nightly_backup() -> None:
    state = cluster_with(read_service("")).state
    for changes in (
        {"volumes": {"web-data": replace(state.volumes["web-data"], preview="shop-fix")}},
        {"services": {}},
        {"drill": True},
        {"nodes": {"node-1": replace(state.nodes["node-1"], format=21)}},
    ):
        assert list_due(replace(state, **changes)) == {}


def test_first_backup_after_the_upgrade_waits_for_the_night() -> None:
    cluster = cluster_with(read_service(""))
    cluster.add_node("node-1", 1, format=21)
    cluster.state = replace(cluster.state, time_ms=cluster.state.time_ms + 9 * DAY_MS)
    cluster.add_node("node-1", 1)
    assert list_due(cluster.state, after_ms=0) == {}
    assert list(list_due(cluster.state)) == ["web-data"]


def test_node_runs_one_at_a_time_and_repeats_one_that_gave_way() -> None:
    cluster = cluster_with(read_service(""), read_service("", "wiki"))
    begin_night(cluster)
    assert list_due(cluster.state) == {}
    begin(cluster, "test", kind="verify")
    assert list_due(cluster.state) == {}
    cluster.submit(c.EndBackupJob(volume="web-data", job="test"))
    assert list(list_due(cluster.state)) == ["wiki-data", "web-data"]
    begin_night(cluster)
    cluster.submit(c.EndBackupJob(volume="web-data", job="night"))
    assert list(list_due(cluster.state)) == ["wiki-data"]


@pytest.mark.parametrize(("count", "factor"), [(1, 1), (2, 2), (4, 8), (500, 72)])
def test_retries_wait_longer_with_each_failure(count: int, factor: int) -> None:
    cluster = cluster_with(read_service('backup { schedule = "0 3 29 2 *" }'))
    begin(cluster, "one")
    cluster.submit(c.EndBackupJob(volume="web-data", job="one", error="no", failure_count=count))
    delay_ms = factor * FIRST_RETRY_DELAY_MS
    assert not list_due(cluster.state, delay_ms - 1)
    assert list_due(cluster.state, delay_ms)


def test_nightly_backup_is_overdue_only_after_a_day_of_obstacles() -> None:
    cluster = cluster_with(read_service(""))
    now_ms = cluster.state.time_ms
    cluster.submit(c.SetNodeStatus("node-1", "down"))
    assert list(find_backup_problems(cluster.state, now_ms + DAY_MS)) == []
    (problem,) = find_backup_problems(cluster.state, now_ms + 2 * DAY_MS)
    assert problem.text.endswith("it has never been backed up; its node is down")


@pytest.mark.parametrize("setting", ["", 'backup { schedule = "0 3 * * *" }'])
def test_two_missed_backups_raise_an_alarm_although_one_is_in_progress(setting: str) -> None:
    cluster = cluster_with(read_service(setting))
    first_ms = find_next_backup_ms(cluster.state, "web-data", cluster.state.time_ms)
    cluster.state = replace(cluster.state, time_ms=first_ms)
    begin(cluster, "stuck", due_ms=first_ms + 9 * DAY_MS)
    late_ms = first_ms + DAY_MS + BACKUP_GRACE_PERIOD_MS
    assert list(find_backup_problems(cluster.state, late_ms - 1)) == []
    (problem,) = find_backup_problems(cluster.state, late_ms)
    assert "has been in progress since" in problem.text

    cluster.state = replace(cluster.state, time_ms=late_ms)
    for replicas in (0, 1):  # nothing was due while it did not run
        cluster.deploy(replace(read_service(setting), replicas=replicas))
        assert list(find_backup_problems(cluster.state, late_ms + DAY_MS // 2)) == []


def test_nightly_backups_take_no_daily_place_of_manual_ones() -> None:
    backups = [
        BackupSnapshot(id=f"{kind}-{day}", at_ms=day * DAY_MS + offset, is_nightly=bool(offset))
        for day in range(4)
        for offset, kind in enumerate(("manual", "night"))
    ]
    assert find_surplus_backups(backups, 1, 3, ()) == {"manual-0", "night-0"}


@pytest.mark.parametrize(
    ("settings", "keep_daily"),
    [("", 7), ('schedule = "0 * * * *"', 7), ("keep = 7", 0), ("keep_daily = 0", 0)],
)
def test_block_keeps_a_week_unless_it_sets_a_count(settings: str, keep_daily: int) -> None:
    assert read_service(f"backup {{ {settings} }}").volumes[0].backup.keep_daily == keep_daily


@pytest.mark.parametrize(
    ("setting", "weeks"),
    [
        ("", 4),
        ("backup { }", 4),
        ("backup { keep_daily = 3 }", 4),
        ("backup { keep = 7 }", 0),
        ("backup { keep = 3; keep_daily = 7 }", 0),
    ],
)
def test_four_weeks_stay_unless_a_block_sets_keep(setting: str, weeks: int) -> None:
    assert count_kept_weeks(read_service(setting).volumes[0].backup) == weeks


def test_default_keep_daily_is_no_change_that_would_end_a_hotfix() -> None:
    stored = read_service("backup { keep_daily = 0 }")
    assert is_same_declared_spec(read_service("backup { }"), stored)
    assert not is_same_declared_spec(read_service("backup { keep_daily = 8 }"), stored)
    counted = read_service("backup { keep = 3 }")
    assert not is_same_declared_spec(read_service("backup { keep = 3; keep_daily = 7 }"), counted)

"""Held volumes after a restore: nothing uses them, and they are placed on the nodes there are."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.alarms.volume_rules import evaluate_held_volume_alarms
from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.apply_backups import restore_lineages, volume_data_lineage_id
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.state_records import BackupSnapshot
from reconciler.language.spec import EnvironmentAlias
from reconciler.plan.capacity import find_node_for_replica_or_none
from reconciler.plan.restore_placement import plan_restored_services
from reconciler.plan.volume_recovery import find_requested_restores, list_volume_outcomes
from tests.plan.cluster import GIB, PlanningCluster, make_service
from tests.plan.volume_restores import begin_restore, database, restored, running, volume

STAGING = EnvironmentAlias("staging", "any")


def statuses(cluster: PlanningCluster) -> dict[str, str]:
    return {outcome.volume: outcome.status for outcome in list_volume_outcomes(cluster.state)}


def heal(cluster: PlanningCluster, service: str) -> str | None:
    """Return the node that the healing loop would choose for a replica."""
    state = cluster.state
    spec = state.live_spec(service)
    return find_node_for_replica_or_none(
        state,
        service,
        spec.cpu_milli,
        spec.memory_bytes,
        "",
        set(state.nodes),
        also_reserved=plan_restored_services(state).reserved_against(spec),
    )


def rejection(cluster: PlanningCluster, command: c.AnyCommand) -> str:
    return apply(cluster.state, cluster.state.index + 1, LogEntry(0, command))[1].reason


def test_held_volume_is_not_mounted_or_backed_up() -> None:
    cluster = restored(running(database("db")).state, is_automatic=False)
    assert statuses(cluster) == {"db": "held"}
    assert heal(cluster, "db") is None
    assert find_requested_restores(cluster.state) == {}
    for command in (
        c.ScheduleAlloc(alloc="db-1", service="db", node="node-1", slot=0, revision=1),
        c.BeginBackupJob(job="b", kind="backup", volume="db", node="node-1"),
    ):
        assert "volume db is held" in rejection(cluster, command)
    assert cluster.plan(database("db"), build=2).changes[0].slots, "that deploy would restore it"
    cluster.submit(c.RequestVolumeRestores(names=("db",)))
    begin_restore(cluster, "db")
    assert heal(cluster, "db") is None
    backup = BackupSnapshot(id="aa", at_ms=7)
    cluster.submit(c.ActivateRestoredVolume("db", "r", "old-1", backup=backup))
    (outcome,) = list_volume_outcomes(cluster.state)
    assert (outcome.status, outcome.snapshot, outcome.data_ms) == ("restored", "aa", 7)
    assert heal(cluster, "db") == "node-1"


def test_volume_that_needs_no_backup_starts_empty_only_once_the_store_has_none() -> None:
    """A manual backup of it may be newer than the cluster's backup."""
    cache = make_service("cache", volumes=(volume("cache", needs_backup=False),))
    cluster = restored(running(cache).state, is_automatic=False)
    assert heal(cluster, "cache") is None
    begin_restore(cluster, "cache")
    cluster.submit(c.EndBackupJob(volume="cache", job="r", error="none", no_backup=True))
    assert (statuses(cluster), heal(cluster, "cache")) == ({}, "node-1")


def test_unused_volume_is_held_but_nothing_is_without_a_store() -> None:
    old = running(database("db"))
    old.deploy(make_service("db"))
    assert statuses(restored(old.state)) == {"db": "restoring"}
    assert statuses(restored(replace(old.state, store=None))) == {}


def test_failed_volume_stays_held_until_it_is_forgotten() -> None:
    cluster = restored(running(database("db")).state)
    begin_restore(cluster, "db")
    assert "being restored" in rejection(cluster, c.MarkVolumeLost("db"))
    cluster.submit(c.EndBackupJob(volume="db", job="r", error="the store is down"))
    (outcome,) = list_volume_outcomes(cluster.state)
    assert (outcome.status, outcome.reason) == ("failed", "the store is down")
    assert (heal(cluster, "db"), find_requested_restores(cluster.state)) == (None, {})
    (alarm,) = evaluate_held_volume_alarms(cluster.state, cluster.state.time_ms)
    assert (alarm.severity, alarm.command) == ("failed", "mill volume restore db")
    cluster.submit(c.MarkVolumeLost("db"))
    assert heal(cluster, "db") == "node-1"


def test_volume_without_backup_starts_empty() -> None:
    cluster = restored(running(database("db")).state)
    begin_restore(cluster, "db")
    cluster.submit(c.EndBackupJob(volume="db", job="r", error="none", no_backup=True))
    assert (statuses(cluster), heal(cluster, "db")) == ({"db": "empty"}, "node-1")


def test_volume_returns_to_its_old_node_or_another_if_that_dies() -> None:
    old = running(*(database(name) for name in "abc")).state
    cluster = restored(old, nodes=3)
    assert find_requested_restores(cluster.state) == {n: old.volumes[n].node for n in "abc"}
    begin_restore(cluster, "b")
    cluster.submit(c.SetNodeStatus(old.volumes["b"].node, "down"))
    cluster.submit(c.EndBackupJob(volume="b", job="r", error="no answer"))
    assert find_requested_restores(cluster.state)["b"] != old.volumes["b"].node


def test_volume_that_waits_for_a_label_delays_no_other() -> None:
    cluster = restored(running(database("a", nodes=("fast",)), database("b")).state)
    waiting, other = list_volume_outcomes(cluster.state)
    assert (waiting.status, waiting.command) == ("waiting", "mill label NODE fast")
    assert (other.status, find_requested_restores(cluster.state)) == ("restoring", {"b": "node-1"})
    cluster.submit(c.LabelNode("node-1", "fast"))
    assert set(find_requested_restores(cluster.state)) == {"a", "b"}


def test_production_gets_the_capacity_before_staging() -> None:
    old = running(
        database("a-staging", memory_bytes=3 * GIB, environment=STAGING),
        make_service("b-staging", memory_bytes=3 * GIB, environment=STAGING),
        database("db", memory_bytes=3 * GIB),
        make_service("web", memory_bytes=3 * GIB),
    )
    cluster = restored(old.state)
    assert statuses(cluster) == {"a-staging": "waiting", "db": "restoring"}
    assert (heal(cluster, "b-staging"), heal(cluster, "web")) == (None, "node-1")
    cluster.add_node("node-9", 9)
    assert set(find_requested_restores(cluster.state)) == {"a-staging", "db"}


def test_service_without_volume_leaves_room_for_one_that_is_restored() -> None:
    old = running(database("db", memory_bytes=5 * GIB), make_service("web", memory_bytes=5 * GIB))
    assert heal(restored(old.state), "web") is None


def test_volumes_of_one_service_go_to_one_node() -> None:
    old = running(make_service("db", volumes=(volume("a"), volume("b")))).state
    cluster = restored(old, nodes=3)
    cluster.submit(c.BeginBackupJob(job="r", kind="restore", volume="a", node="node-3"))
    assert find_requested_restores(cluster.state) == {"b": "node-3"}


def test_cluster_lost_during_its_own_restore_passes_on_the_original_lineage() -> None:
    old = running(database("db")).state
    third = restored(restored(old, name="second").state, nodes=3, name="third")
    assert volume_data_lineage_id(old, "db") in restore_lineages(third.state, "db")
    assert find_requested_restores(third.state) == {"db": old.volumes["db"].node}


def test_drill_makes_no_backup() -> None:
    cluster = running(database("db"))
    cluster.state = replace(cluster.state, drill=True)
    command = c.BeginBackupJob(job="b", kind="backup", volume="db", node="node-1")
    assert "this cluster is a drill" in rejection(cluster, command)

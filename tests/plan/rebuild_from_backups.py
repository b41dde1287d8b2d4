from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import (
    backup_digest,
    encode_backup_contents,
    extract_backup_contents,
)
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupSnapshot
from tests.plan.cluster import PlanningCluster
from tests.plan.rebuild_steps import start
from tests.plan.volume_restores import begin_restore


def back_up(cluster: PlanningCluster, *, is_dump: bool = True) -> None:
    cluster.submit(c.BeginBackupJob(job="b", kind="backup", volume="db", node="node-1"))
    snapshot = BackupSnapshot(id="aa", at_ms=cluster.state.time_ms, dump=is_dump)
    cluster.submit(c.EndBackupJob(volume="db", job="b", snapshots=(snapshot,)))


def rebuild(
    old: PlanningCluster, *, drill: bool = False, kept: tuple[bytes, ...] = ()
) -> PlanningCluster:
    """Return a new cluster that has restored the volume `db`, and started its service."""
    cluster = PlanningCluster(State(cluster="new", time_ms=old.state.time_ms, drill=drill))
    cluster.add_node("node-1", 1)
    data = encode_backup_contents(extract_backup_contents(old.state))
    restore = ClusterRestore(is_rebuild=True, taken_ms=old.state.time_ms)
    cluster.submit(c.RestoreState(backup_digest(data), 0, 1, data, restore))
    begin_restore(cluster, "db")
    backup = old.state.backups["db"].snapshots[0]
    cluster.submit(c.ActivateRestoredVolume("db", "r", backup=backup, kept_secrets=kept))
    cluster.submit(c.EndBackupJob(volume="db", job="r"))
    start(cluster, "db")
    return cluster

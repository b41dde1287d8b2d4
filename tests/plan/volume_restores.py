from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupStore, EncryptedText
from reconciler.fsm.volume_recovery import backups_to_carry, hold_restored_volumes, volumes_to_carry
from reconciler.language.spec import ServiceSpec, Volume
from reconciler.plan.volume_recovery import find_requested_restores
from tests.plan.cluster import GIB, PlanningCluster, make_service, make_three_node_cluster

STORE = BackupStore(location="/mnt/a", password=EncryptedText(b"", b""))


def volume(name: str, **fields: object) -> Volume:
    return Volume(name=name, path=f"/{name}", size_bytes=GIB, **fields)


def database(name: str, **fields: object) -> ServiceSpec:
    return make_service(name, **{"volumes": (volume(name),), **fields})


def running(*specs: ServiceSpec) -> PlanningCluster:
    cluster = make_three_node_cluster()
    cluster.state = replace(cluster.state, cluster="old")
    cluster.submit(c.LabelNode("node-3", "fast"))
    cluster.submit(c.SetBackupStore(STORE))
    cluster.deploy(*specs)
    return cluster


def restored(
    old: State, nodes: int = 1, name: str = "new", *, is_automatic: bool = True
) -> PlanningCluster:
    """Return a new cluster that has just loaded the backup of `old`."""
    cluster = PlanningCluster(State(cluster=name, time_ms=old.time_ms))
    for number in range(1, nodes + 1):
        cluster.add_node(f"node-{number}", number)
    loaded = replace(
        cluster.state,
        services=old.services,
        specs=old.specs,
        store=old.store,
        backups=backups_to_carry(old),
    )
    cluster.state = hold_restored_volumes(
        loaded, old.cluster, volumes_to_carry(old), is_automatic=is_automatic
    )
    return cluster


def begin_restore(cluster: PlanningCluster, name: str) -> None:
    node = find_requested_restores(cluster.state)[name]
    cluster.submit(c.BeginBackupJob(job="r", kind="restore", volume=name, node=node))

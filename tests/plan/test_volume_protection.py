"""Volumes without a backup, and databases that change their major version on a volume."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupSnapshot, BackupStore, EncryptedText, VolumeBackups
from reconciler.language.spec import ServiceSpec, Volume, can_update_without_replacing_containers
from reconciler.plan.backups.unprotected_volumes import (
    estimate_loss_of_node,
    find_unprotected_volumes,
    same_disk_backup_warnings,
)
from reconciler.plan.data.unsafe_changes import find_postgres_upgrades
from tests.language.manifests import read_texts
from tests.plan.cluster import PlanningCluster, make_service

NIGHTLY = 'backup { schedule = "0 3 * * *" }'


def manifest(setting: str) -> str:
    volume = f'volume "data" {{\npath = "/data"\nsize = "1G"\n{setting}\n}}'
    return f'service "web" {{\nimage = "a:1"\n{volume}\n}}'


def service_with(setting: str) -> ServiceSpec:
    return read_texts(manifest(setting)).manifest.services[0]


def cluster_with(*specs: ServiceSpec) -> PlanningCluster:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1)
    cluster.deploy(*specs)
    return cluster


def with_store(state: State) -> State:
    return replace(
        state, store=BackupStore(location="/mnt/backups", password=EncryptedText(b"", b""))
    )


@pytest.mark.parametrize(
    ("setting", "has_store", "hint"),
    [
        ("", False, "mill volume store"),
        ("", True, None),
        ("backup {}", False, "mill volume store"),
        ("backup {}", True, None),
        ("backup { schedule = false }", True, "mill volume backup data"),
        (NIGHTLY, False, "mill volume store"),
        (NIGHTLY, True, None),
        ("backup = false", False, None),
    ],
)
def test_volume_is_named_until_it_is_protected_or_opts_out(
    setting: str, has_store: bool, hint: str | None
) -> None:
    state = cluster_with(service_with(setting)).state
    found = find_unprotected_volumes(with_store(state) if has_store else state, 0)
    assert [(item.name, hint in item.hint) for item in found] == ([("data", True)] if hint else [])


@pytest.mark.parametrize(
    ("is_remote", "newest", "reason", "until_ms"),
    [
        (True, {}, "", 2000),
        (True, {"fault": "damaged"}, "", 1000),
        (True, {"is_other_lineage": True}, "", 1000),
        (False, {}, "the backups are on node-1 too", 0),
        (None, {}, "the backups are on node-1 too", 0),
    ],
)
def test_loss_of_node_counts_only_usable_backups_that_left_the_node(
    is_remote: bool | None, newest: dict[str, object], reason: str, until_ms: int
) -> None:
    state = with_store(cluster_with(service_with(NIGHTLY)).state)
    assert estimate_loss_of_node(state, state.volumes["data"]) == ("there is no backup", 0)
    snapshots = BackupSnapshot(id="a", at_ms=1000), BackupSnapshot(id="b", at_ms=2000, **newest)
    state = replace(
        state, backups={"data": VolumeBackups(snapshots=snapshots, is_remote=is_remote)}
    )
    assert estimate_loss_of_node(state, state.volumes["data"]) == (reason, until_ms)
    assert [reason in line for line in same_disk_backup_warnings(state)] == [True] * bool(reason)


def test_volume_with_manual_backup_or_of_preview_is_not_named() -> None:
    state = with_store(cluster_with(service_with("backup { schedule = false }")).state)
    backups = {"data": VolumeBackups(snapshots=(BackupSnapshot(id="a", at_ms=1),))}
    assert list(find_unprotected_volumes(replace(state, backups=backups), 0)) == []
    volumes = {"data": replace(state.volumes["data"], preview="shop-fix")}
    assert list(find_unprotected_volumes(replace(state, volumes=volumes), 0)) == []


def test_opting_out_restarts_nothing_and_excludes_a_backup_block() -> None:
    assert can_update_without_replacing_containers(service_with(""), service_with("backup = false"))
    for setting in ("backup = true", 'backup = "daily"', f"backup = false\n{NIGHTLY}"):
        (problem,) = read_texts(manifest(setting)).problems
        assert "`backup`" in problem.message


def database(image: str, name: str = "db", volume: str = "data") -> ServiceSpec:
    volumes = (
        Volume(name=volume, path="/var/lib/postgresql", size_bytes=1),
        Volume(name="dumps", path="/dumps", size_bytes=1),
    )
    return make_service(name, image=image, volumes=volumes)


def upgrade_warnings(cluster: PlanningCluster, spec: ServiceSpec) -> list[str]:
    """Return the plan's warnings and refusals about a major version."""
    plan = cluster.plan(spec, prune=True)
    refusals = (change.describe() for change in find_postgres_upgrades(plan.diffs, cluster.state))
    texts = (*plan.warnings, *refusals)
    return [text for text in texts if "docs/guides/database-upgrades.md" in text]


@pytest.mark.parametrize(
    ("old", "new", "verb"),
    [
        ("postgres:15", "postgres:16-alpine", "changes"),
        ("postgres:15.4", "localhost:5000/library/postgres:15.8-bookworm", ""),
        ("postgres:17", "postgres:18beta1", "changes"),
        ("postgres:9.5", "postgres:9.6.24", "changes"),
        ("postgres:16", "postgres", "may change"),
        ("postgres:16", "pgvector/pgvector:0.8.0-pg16", ""),
        ("pgvector/pgvector:pg17", "pgvector/pgvector:pg16@sha256:" + "1" * 64, "changes"),
        ("postgis/postgis:16-3.4", "postgis/postgis:16-3.5", ""),
        ("postgis/postgis:15-3.4", "postgis/postgis:16-3.4", "changes"),
        ("timescale/timescaledb-ha:pg16.2-ts2.14", "timescale/timescaledb-ha:pg16.4-ts2.17", ""),
        ("timescale/timescaledb:latest-pg15", "timescale/timescaledb:latest-pg16", "changes"),
        ("bitnami/postgresql:15.4.0-debian-11-r0", "bitnami/postgresql:16", "changes"),
        ("ghcr.io/zalando/spilo-15:3.0-p1", "ghcr.io/zalando/spilo-16:3.0-p1", "changes"),
        ("mysql:8.0.36", "mysql:8.4", "changes"),
        ("mysql:8.0.36", "mysql:8.0.40-debian", ""),
        ("mysql:8.0", "mysql:8", "may change"),
        ("mysql:8.0", "mariadb:11.4", "changes"),
        ("mariadb:10.6", "mariadb:10.11", "changes"),
        ("mongo:6", "bitnami/mongodb:7.0", "changes"),
        ("redis:7.4", "redis:8-alpine", "changes"),
        ("redis:8.0", "redis:8.2", ""),
        ("postgrest/postgrest:v11", "postgrest/postgrest:v12", ""),
        ("mongo-express:0.54", "mongo-express:1.0", ""),
    ],
)
def test_plan_warns_about_major_version_on_existing_volume(old: str, new: str, verb: str) -> None:
    warnings = upgrade_warnings(cluster_with(database(old)), database(new))
    assert [text.partition(" its major")[0] for text in warnings] == [f"db {verb}"] * bool(verb)


def test_upgrade_warning_follows_the_volume_and_not_the_service() -> None:
    cluster = cluster_with(database("postgres:15"))
    assert upgrade_warnings(cluster, database("postgres:18", name="renamed"))
    assert not upgrade_warnings(cluster, database("postgres:18", volume="data-18"))
    cluster.deploy(database("postgres:18", volume="data-18"))
    assert not upgrade_warnings(cluster, database("postgres:15"))
    assert upgrade_warnings(cluster, database("postgres:18"))

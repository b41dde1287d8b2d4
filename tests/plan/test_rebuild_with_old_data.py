"""A rebuild whose data is older than a migration or a password."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.cluster_rebuild import RebuildController
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Task
from reconciler.language.spec import (
    EnvironmentAlias,
    EnvVar,
    SecretRef,
    ServiceSpec,
    TaskSpec,
    VolumeBackupSpec,
    spec_hash,
)
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.backups.restore_warnings import (
    warn_about_restored_data,
    warn_about_secrets_newer_than_backup,
)
from reconciler.plan.cluster_rebuild import assess_rebuild, is_complete, list_data_mismatches
from reconciler.util.containment import FailureTracker
from tests.plan.cluster import PlanningCluster, make_service
from tests.plan.rebuild_from_backups import back_up, rebuild
from tests.plan.rebuild_steps import start, statuses
from tests.plan.volume_restores import database, running, volume
from tests.support.fake_replica import memory_ledger


def add_task(cluster: PlanningCluster, name: str, *depends_on: str) -> None:
    spec = TaskSpec(name=name, image="app:v1", run="before", depends_on=depends_on)
    state, key = cluster.state, spec_hash(spec)
    task = Task(name=name, revision=1, spec_hash=key, digest="sha256:1", at_ms=state.time_ms)
    cluster.state = replace(
        state, tasks=state.tasks | {name: task}, task_specs=state.task_specs | {key: spec}
    )


def run_task(cluster: PlanningCluster, name: str, exit_code: int = 0) -> None:
    task, run = cluster.state.tasks[name], f"{name}-{cluster.state.index}"
    cluster.submit(
        c.StartRun(run=run, name=name, spec_hash=task.spec_hash, digest=task.digest, node="node-1")
    )
    cluster.submit(end_run(run, exit_code))


def end_run(run: str, exit_code: int) -> c.SetRunStatus:
    status = "failed" if exit_code else "stopped"
    return c.SetRunStatus(run=run, status=status, was="pending", exit_code=exit_code)


@contextlib.asynccontextmanager
async def lead(state: State) -> AsyncIterator[Ledger]:
    ledger, replica = memory_ledger()
    replica.machine.state = replace(state, index=0)

    async def verify(_volume: str) -> None:
        raise AssertionError("no volume has a check")

    with FailureTracker(ledger.clock).track("rebuild"):
        loop = asyncio.create_task(RebuildController(ledger, verify).run())
    try:
        async with asyncio.timeout(60):
            yield ledger
    finally:
        loop.cancel()


@pytest.mark.parametrize("exit_code", [0, 1])
async def test_migrations_that_the_data_lacks_run_once_and_in_order(exit_code: int) -> None:
    old = running(database("db"))
    for name, depends_on in (("applied", ("db",)), ("schema", ("db",)), ("rows", ("db", "schema"))):
        add_task(old, name, *depends_on)
    run_task(old, "applied")
    back_up(old)
    run_task(old, "applied", exit_code=1)
    run_task(old, "schema")
    run_task(old, "rows")
    async with lead(rebuild(old, drill=True).state) as ledger:
        (first,) = (await ledger.wait_until(lambda state: bool(state.runs))).runs.values()
    async with lead(ledger.state) as ledger:  # a new leader
        await ledger.propose_command(end_run(first.id, exit_code))
        if not exit_code:
            runs = (await ledger.wait_until(lambda state: len(state.runs) == 2)).runs
            await ledger.propose_command(end_run(min(runs), 0))
        state = await ledger.wait_until(lambda state: bool(state.restore.finished_ms))
    assert [run.name for run in state.runs.values()] == ["schema", "rows"][: 2 - exit_code]
    assert is_complete(assess_rebuild(state, state.time_ms)) == (not exit_code)


def test_task_that_does_not_depend_on_the_volume_or_has_no_known_success_is_left_to_do() -> None:
    old = running(database("db"))
    back_up(old)
    add_task(old, "unknown", "db")
    add_task(old, "unrelated")
    run_task(old, "unrelated")
    cluster = rebuild(old)
    assert statuses(cluster) == {"volume db": "ok", "service db": "ok"}
    steps = list(list_data_mismatches(cluster.state))
    assert [step.rpartition(": ")[2] for step in steps] == [
        "mill run unknown",
        "mill run unrelated",
    ]


def test_later_restore_by_a_user_runs_no_migration_but_warns() -> None:
    old = running(database("db"))
    add_task(old, "schema", "db")
    back_up(old)
    run_task(old, "schema")
    cluster = rebuild(old)
    assert statuses(cluster)["task schema"] == "pending"
    assert warn_about_restored_data(cluster.state, "db") == ()
    cluster.submit(c.BeginBackupJob(job="u", kind="restore", volume="db", node="node-1"))
    cluster.submit(c.ActivateRestoredVolume("db", "u", backup=old.state.backups["db"].snapshots[0]))
    assert "task schema" not in statuses(cluster)
    assert "mill run schema" in warn_about_restored_data(cluster.state, "db")[0]


def rebuild_before_migration(*, drill: bool = False) -> PlanningCluster:
    """Return a rebuild whose data lacks the migration `schema`."""
    old = running(database("db"))
    add_task(old, "schema", "db")
    back_up(old)
    run_task(old, "schema")
    return rebuild(old, drill=drill)


def test_migration_waits_for_a_deploy_of_its_database() -> None:
    cluster = rebuild_before_migration()

    def list_tasks_to_start() -> list[str]:
        items = assess_rebuild(cluster.state, cluster.state.time_ms)
        return [item.name for item in items if item.start_on]

    assert list_tasks_to_start() == ["schema"]
    changes = cluster.plan(database("db"), build=2).changes
    cluster.submit(c.StartDeploy(changes=changes, origin=DeployTrigger(), budget_ms=60_000))
    assert list_tasks_to_start() == []


@pytest.mark.parametrize(("drill", "status"), [(False, "ok"), (True, "failed")])
def test_manual_repeat_of_a_failed_migration_completes_a_rebuild_but_not_a_drill(
    drill: bool, status: str
) -> None:
    cluster = rebuild_before_migration(drill=drill)
    run_task(cluster, "schema", exit_code=1)
    run_task(cluster, "schema")
    assert statuses(cluster)["task schema"] == status


def with_secret(spec: ServiceSpec, key: str, secret: str) -> ServiceSpec:
    return replace(spec, env=(*spec.env, EnvVar(key, (SecretRef(secret),))))


FILES, OWN_DUMP = VolumeBackupSpec(), VolumeBackupSpec(dump="postgres")


OLD_NONCE, NEW_NONCE = b"n" * 12, b"m" * 12


@pytest.mark.parametrize(
    ("backup", "rotated", "kept", "passes"),
    [
        (FILES, "admin", (), False),
        (VolumeBackupSpec(command=("pg_dumpall",)), "admin", (), False),
        (VolumeBackupSpec(command=("pg_dump", "app")), "admin", (NEW_NONCE,), True),
        (OWN_DUMP, "admin", (NEW_NONCE,), True),
        (OWN_DUMP, "admin", (OLD_NONCE,), False),
        (OWN_DUMP, "role", (), False),
        (OWN_DUMP, "mail", (), True),
        (FILES, "license", (), True),
    ],
)
def test_rebuild_names_a_newer_secret_unless_kept_and_a_drill_fails_for_a_password(
    backup: VolumeBackupSpec, rotated: str, kept: tuple[bytes, ...], passes: bool
) -> None:
    db = database("db", volumes=(volume("db", backup=backup),))
    db = with_secret(with_secret(db, "POSTGRES_PASSWORD", "admin"), "LICENSE_KEY", "license")
    web = make_service("web", depends_on=("db",))
    web = with_secret(with_secret(web, "PGPASSWORD", "role"), "SMTP_PASSWORD", "mail")
    old = running()
    for name in ("admin", "license", "role", "mail"):
        old.set_secret(name)
    old.deploy(db, web)
    back_up(old, is_dump=backup is not FILES)
    old.submit(c.SetSecret(rotated, NEW_NONCE, b"new"))
    cluster = rebuild(old, drill=True, kept=kept)
    start(cluster, "web")
    assert is_complete(assess_rebuild(cluster.state, cluster.state.time_ms)) == passes
    steps = "".join(list_data_mismatches(cluster.state))
    assert re.findall(r"secret (\w+) was set", steps) == ([] if NEW_NONCE in kept else [rotated])


def test_restore_names_secrets_of_undeclared_clients_but_not_of_other_environments() -> None:
    cluster = running()
    cluster.set_secret("conn")
    cluster.set_secret("conn-staging")
    cluster.deploy(
        database("db", volumes=(volume("db", backup=OWN_DUMP),)),
        with_secret(make_service("web"), "CONN", "conn"),
        with_secret(
            make_service("web-staging", environment=EnvironmentAlias("staging", "web")),
            "CONN",
            "conn-staging",
        ),
    )
    back_up(cluster)
    cluster.set_secret("conn")
    cluster.set_secret("conn-staging")
    (warning,) = warn_about_secrets_newer_than_backup(cluster.state, "db")
    assert warning.startswith("secret conn was set")


@pytest.mark.parametrize(("program", "count"), [("pg_dump", 1), ("pg_dumpall", 0)])
def test_dump_without_accounts_names_an_older_secret_that_the_database_does_not_run_with(
    program: str, count: int
) -> None:
    db = database("db", volumes=(volume("db", backup=VolumeBackupSpec(command=(program,))),))
    cluster = running()
    cluster.set_secret("admin")
    cluster.deploy(with_secret(db, "POSTGRES_PASSWORD", "admin"))
    cluster.submit(c.SetSecret("admin", NEW_NONCE, b"new"))
    back_up(cluster)
    assert len(warn_about_secrets_newer_than_backup(cluster.state, "db")) == count

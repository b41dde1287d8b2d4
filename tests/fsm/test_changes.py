"""The list of cluster changes covers every kind of change, with its author."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.alarm import make_alarm
from reconciler.alarms.last_change_before_alarm import (
    add_last_changes_to_notification,
    find_last_change_before_each_alarm,
)
from reconciler.alarms.notifications import (
    AlarmNotification,
    RootCauseAlarmGroup,
    format_notification_body,
)
from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import emit_event
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state_records import BackupSnapshot, DeployTrigger, PinnedSecretVersion
from reconciler.language.read import read_manifest
from reconciler.language.spec import ProjectAlias, ServiceSpec
from reconciler.plan.backups.restore_warnings import warn_about_secrets_newer_than_backup
from reconciler.plan.releases.change_history import ClusterChange, list_cluster_changes
from tests.fsm.machine import FsmDriver, make_cluster, make_service

COMMIT_ORIGIN = DeployTrigger(
    kind="git", source="shop", commit="a" * 40, author="Ann", subject="Add prices"
)
DB_MANIFEST = b"""service "db" {
  image = "registry.test/db:1"
  port = 5432
  volume "data" { path = "/data"; size = "1Gi" }
}"""


def deploy_with_origin(
    machine: FsmDriver, origin: DeployTrigger, *specs: ServiceSpec, **options: object
) -> str:
    deploy_id = machine.deploy(*specs, **options)
    deploys = machine.state.deploys
    machine.state = replace(
        machine.state, deploys={**deploys, deploy_id: replace(deploys[deploy_id], origin=origin)}
    )
    return deploy_id


def submit_all(machine: FsmDriver, *commands: c.AnyCommand) -> None:
    for command in commands:
        assert not machine.submit(command)


def find_last_change(
    machine: FsmDriver, kind: str, subject: str, since_ms: int = 0
) -> ClusterChange | None:
    alarm = make_alarm(kind, subject, "failed", "it fails", since_ms=since_ms or machine.now_ms)
    return find_last_change_before_each_alarm(machine.state, [alarm]).get(alarm.id)


@pytest.fixture
def machine() -> FsmDriver:
    """A cluster with a database that has a secret and a backup, and a web service."""
    machine = make_cluster()
    submit_all(machine, c.SetSecret("password", b"n" * 12, b"old", by="ann"))
    (db,) = read_manifest({"db.mill": DB_MANIFEST}).require_valid().services
    deploy_with_origin(
        machine,
        COMMIT_ORIGIN,
        db,
        make_service("web"),
        secrets=(PinnedSecretVersion("password", 1),),
    )
    submit_all(machine, c.BeginBackupJob(job="b", kind="backup", volume="data", node="node-1"))
    submit_all(
        machine,
        c.EndBackupJob(
            job="b", volume="data", snapshots=(BackupSnapshot(id="abc123", at_ms=machine.now_ms),)
        ),
    )
    return machine


def test_every_kind_of_change_is_listed_with_its_author(machine: FsmDriver) -> None:
    deploy_with_origin(
        machine, DeployTrigger(kind="scale", author="bob"), make_service("web", replicas=2)
    )
    submit_all(
        machine,
        c.DrainNode("node-3", by="cy"),
        c.SetNodeStatus("node-2", "down"),
        c.BeginBackupJob(job="r", kind="restore", volume="data", node="node-1", by="dan"),
    )
    assert list_cluster_changes(machine.state)[0].summary == "Restoring volume data"
    submit_all(machine, c.EndBackupJob(job="r", volume="data"))
    assert [(change.summary, change.by) for change in list_cluster_changes(machine.state)] == [
        ("Restored volume data", "dan"),
        ("node-2 went down", ""),
        ("Drained node-3", "cy"),
        ("Scaled web", "bob"),
        ("Add prices", "Ann"),
        ("Set secret password", "ann"),
    ]


def test_restart_keeps_its_commit_and_manual_deploy_does_not(machine: FsmDriver) -> None:
    for user in ("1", "2"):
        deploy_with_origin(
            machine, DeployTrigger(kind="restart", author="bob"), make_service("web", user=user)
        )
    assert list_cluster_changes(machine.state)[0].commits["web"].subject == "Add prices"
    deploy_with_origin(machine, DeployTrigger(author="bob"), make_service("web", user="3"))
    deploy_with_origin(
        machine, DeployTrigger(kind="restart", author="bob"), make_service("web", user="4")
    )
    assert list_cluster_changes(machine.state)[0].commits == {}


def test_removed_preview_is_hidden_by_default(machine: FsmDriver) -> None:
    deploy_with_origin(machine, replace(COMMIT_ORIGIN, source="shop-fix"), make_service("web-fix"))
    deploy_with_origin(machine, DeployTrigger(kind="git", source="shop-fix"), remove=("web-fix",))
    machine.state = emit_event(
        machine.state, "", ClusterEventData(kind="preview_ended", subject="shop-fix")
    )
    assert [change.kind for change in list_cluster_changes(machine.state)] == ["deploy", "secret"]
    assert (
        list_cluster_changes(machine.state, previews=True)[0].summary == "shop-fix: preview removed"
    )


def test_outage_during_restore_names_the_restore_not_an_earlier_restart(machine: FsmDriver) -> None:
    deploy_with_origin(
        machine, DeployTrigger(kind="restart", author="bob"), make_service("web", user="1")
    )
    submit_all(
        machine, c.BeginBackupJob(job="r", kind="restore", volume="data", node="node-1", by="dan")
    )
    outage_ms = machine.now_ms + 1
    submit_all(machine, c.EndBackupJob(job="r", volume="data"), c.DrainNode("node-3"))
    change = find_last_change(machine, "service", "db", outage_ms)
    assert change is not None
    assert (change.summary, change.by) == ("Restored volume data", "dan")


@pytest.mark.parametrize(("kind", "subject"), [("service", "web"), ("backup", "data:verify")])
def test_alarm_blames_no_change_that_cannot_have_caused_it(
    machine: FsmDriver, kind: str, subject: str
) -> None:
    deploy_with_origin(machine, replace(COMMIT_ORIGIN, commit="b" * 40, subject="Fix the README"))
    deploy_with_origin(
        machine,
        DeployTrigger(author="bob"),
        make_service("wiki", project=ProjectAlias("wiki", "wiki")),
    )
    used = {alloc.node for alloc in machine.state.allocations.values()}
    submit_all(machine, *map(c.DrainNode, sorted(machine.state.nodes.keys() - used)))
    submit_all(machine, c.SetSecret("password", b"n" * 12, b"new"))
    changes = list_cluster_changes(machine.state)
    assert {"drain", "deploy"} <= {change.kind for change in changes[:4]}
    assert find_last_change(machine, kind, subject).summary == "Add prices"


@pytest.mark.parametrize(
    ("kind", "subject", "summary"),
    [
        ("errors", "api", "Scaled web"),
        ("service", "db", "Add prices"),
        ("backup", "data", "Add prices"),
        ("backup", "data:verify", "Add prices"),
        ("message", "team", None),
    ],
)
def test_last_change_is_one_to_the_workload_or_to_what_it_needs(
    machine: FsmDriver, kind: str, subject: str, summary: str | None
) -> None:
    deploy_with_origin(machine, COMMIT_ORIGIN, make_service("api", depends_on=("web",)))
    deploy_with_origin(machine, DeployTrigger(kind="scale"), make_service("web", replicas=2))
    change = find_last_change(machine, kind, subject)
    assert (change and change.summary) == summary


@pytest.mark.parametrize(
    ("origin", "summary"), [("watch", "Add prices"), ("rollback", "Rolled back web")]
)
def test_automatic_rollback_is_not_the_last_change(
    machine: FsmDriver, origin: str, summary: str
) -> None:
    deploy_with_origin(machine, DeployTrigger(kind=origin), make_service("web", user="1"))
    assert find_last_change(machine, "errors", "web").summary == summary


def test_restore_warns_only_if_a_secret_is_newer_than_the_backup(machine: FsmDriver) -> None:
    submit_all(machine, c.SetSecret("unused", b"n" * 12, b"new"))
    assert warn_about_secrets_newer_than_backup(machine.state, "data") == ()
    submit_all(machine, c.SetSecret("password", b"m" * 12, b"new"))
    (warning,) = warn_about_secrets_newer_than_backup(machine.state, "data", "abc")
    assert warning.startswith("secret password was set at ")


def test_notification_names_the_last_change(machine: FsmDriver) -> None:
    alarm = make_alarm("service", "web", "now", "web is down", since_ms=machine.now_ms)
    message = add_last_changes_to_notification(
        machine.state, AlarmNotification(cluster="c", began=(RootCauseAlarmGroup(alarm),))
    )
    assert "\nlast change: Add prices (Ann, " in format_notification_body(message, 1_000)


def test_node_alarm_names_only_a_change_to_that_node(machine: FsmDriver) -> None:
    def find_summaries() -> list[str]:
        alarm = make_alarm("node", "node-3", "failed", "node-3 is down", since_ms=machine.now_ms)
        return [
            change.summary
            for change in find_last_change_before_each_alarm(machine.state, [alarm]).values()
        ]

    assert find_summaries() == []
    submit_all(machine, c.DrainNode("node-3"), c.SetNodeStatus("node-3", "down"))
    submit_all(machine, c.SetSecret("unused", b"n" * 12, b"new"))
    assert find_summaries() == ["Drained node-3"]

"""Alarms about certificates, reboots, migrations and sources say what happened."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.rollback_announcements import list_rollback_announcements
from reconciler.alarms.source_rules import evaluate_git_source_alarms
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    ACME_SERVER_ENTRY,
    AcmeAccount,
    CertificateRecord,
    DeployFailure,
    DeployTrigger,
    EncryptedText,
    Obstacle,
    Preview,
    ReleaseInputs,
    TaskChange,
)
from reconciler.language.spec import TaskSpec, encode_canonical_spec, spec_hash
from tests.alarms.faults import put, update
from tests.alarms.world import Fault, World
from tests.plan.watched_release import NEW, edit_release


def test_expired_certificate_names_the_reason_and_a_preview_raises_no_alarm() -> None:
    world, key = World(), EncryptedText(b"", b"")
    expired = CertificateRecord(pair=key, ends_ms=world.now_ms)
    state = replace(
        world.state,
        acme=AcmeAccount(directory="https://ca.example.com", url="", key=key),
        certificates={
            ACME_SERVER_ENTRY: CertificateRecord(error="answered 503"),
            "shop.example.com": expired,
            "blog.example.com": expired,
        },
    )
    state = put(state, "preview_sources", "pr", Preview(parent_source="app", ref="b", slug="b"))
    world.cluster.state = update(state, "services", "blog", owner="pr")
    assert world.run(60) == ["certificate:authority"]
    assert world.alarms.keys() == {"certificate:authority", "certificate:shop.example.com"}
    assert "answered 503" in world.alarms["certificate:shop.example.com"].summary


def test_container_that_disappeared_points_to_a_reboot() -> None:
    world = World()
    world.start(Fault("service:stats", crashes=("stats",), reason="its container disappeared"))
    assert world.run(45) == ["service:stats"]
    assert "node-3 may have rebooted" in world.messages[0].text


@pytest.mark.parametrize("has_external_cause", [False, True])
def test_failed_migration_is_announced_although_no_service_changes(
    has_external_cause: bool,
) -> None:
    cluster = World().cluster
    spec = TaskSpec(name="migrate", image="app:v2", run="before")
    digest = spec_hash(spec)
    cluster.submit(c.StoreSpec(digest, 0, 1, encode_canonical_spec(spec), kind="task"))
    change = TaskChange(
        task="migrate", action="create", run="before", spec_hash=digest, to_revision=1
    )
    origin = DeployTrigger(kind="git", source="app", commit="b" * 40)
    start = c.StartDeploy(changes=(), tasks=(change,), origin=origin, budget_ms=60_000)
    deploy = cluster.submit(start).active_deploy
    failure = DeployFailure(reason="migrate exited", has_external_cause=has_external_cause)
    for command in (
        c.StartRun(
            run="m-1",
            name="migrate",
            spec_hash=digest,
            digest="",
            node="node-1",
            cause="deploy",
            deploy=deploy,
        ),
        c.SetRunStatus(run="m-1", status="failed", was="pending", exit_code=1),
        c.RollBackDeploy(deploy, failure),
        c.EndRollback(deploy, "rolled_back"),
    ):
        cluster.submit(command)
    (item,) = list_rollback_announcements(cluster.state, "team", cluster.state.time_ms)
    assert item.alarm.summary == f"app: bbbbbbb was rolled back by {deploy}: migrate exited"


def test_source_that_stays_unreachable_is_announced_once() -> None:
    world = World()
    world.cluster.submit(c.RecordSourcePoll(name="other", status="unreachable", reason="timeout"))
    assert world.run(120) == ["source:other"]


@pytest.mark.parametrize(
    ("edits", "ending"),
    [
        ({"source.quarantined": (NEW,)}, "try it again with: mill git release prod"),
        ({"source.obstacles": (Obstacle("invalid", "no such secret"),)}, "push to main"),
        (
            {
                "source.quarantined": (NEW,),
                "source.variables": (("pool", "0"),),
                "deploy.inputs": ReleaseInputs(),
            },
            "variables, or change them back",
        ),
    ],
)
def test_source_alarm_offers_a_sync_only_if_that_is_the_next_step(
    edits: dict[str, object], ending: str
) -> None:
    state = edit_release({"source.status": "failing"} | edits)
    (alarm,) = evaluate_git_source_alarms(state, state.time_ms)
    assert alarm.hint.endswith(ending)

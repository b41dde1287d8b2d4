"""Truth tables for the version that runs after a rollback.

The expected values are those of "Roll forwards", "The result of a watch" and
"Rollbacks of a commit" in `release-rules.md`.
"""

import pytest
from msgspec.structs import replace

from reconciler.fsm.deploy_ids import make_restored_id
from reconciler.fsm.state_records import (
    DeployFailure,
    DeployTrigger,
    InactiveVolumeCopy,
    ReplicaSlot,
    SourceDeployHold,
    VolumeRecord,
)
from reconciler.language.spec import UpgradeSpec, Volume
from reconciler.plan.releases.history import ManualRollback, Release, ReleaseHistory
from reconciler.plan.releases.roll_forwards import list_pending_roll_forwards
from reconciler.plan.releases.rollback_targets import _has_failed
from reconciler.plan.releases.versions import WorkloadVersion
from reconciler.plan.watch.handover import _spares_watch
from tests.plan.watched_release import ALLOCS, DEPLOY, WEB, WORKER, edit_release

STATE = edit_release({})
OLD, NEW = STATE.services["web"].revisions
NOW_MS = 10_000
MIGRATED_MS = 100
FAILURE = DeployFailure(reason="exited with code 1", service="worker")
VOLUMES = (Volume(name="data", path="/data"),)
ROLLED_BACK = {
    "web.spec.volumes": VOLUMES,
    "web.healthy_ms": MIGRATED_MS,
    "web.status": "stopped",
    "web.live": False,
    "web.service.live": OLD.number,
    "standby.status": "stopped",
    "deploy.failure": FAILURE,
}
"""`web` was healthy on its new image when `worker` failed the deploy."""
OLD_STARTED = {
    "standby.status": "healthy",
    "standby.scheduled_ms": MIGRATED_MS + 1,
    "standby.healthy_ms": NOW_MS - 5_000,
}


def make_deploy(number, **fields):
    return replace(STATE.deploys[DEPLOY], id=f"d-{number}", **fields)


def with_copy(reason, since_ms):
    copy = InactiveVolumeCopy(node="node-1", folder="data.1", reason=reason, since_ms=since_ms)
    return {"state.volumes": {"data": VolumeRecord(name="data", copies=(copy,))}}


def may_roll_forward(state, rollback=DEPLOY, now_ms=NOW_MS):
    return bool(list_pending_roll_forwards(state, state.deploys[rollback], now_ms))


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({}, True),
        # The service has data, and was healthy on a new image.
        ({"web.spec.volumes": ()}, False),
        ({"web.spec.volumes": (), "web.spec.upgrade": UpgradeSpec()}, True),
        ({"web.healthy_ms": 0}, False),
        ({"web.deploy": "d-1"}, False),
        ({"web.change.digest": OLD.digest, "web.digest": OLD.digest}, False),
        ({"web.change.action": "create"}, False),
        ({"web.change.slots": ()}, False),
        # Another workload failed a release.
        ({"deploy.failure": None}, False),
        ({"deploy.failure": replace(FAILURE, service="web")}, False),
        ({"deploy.failure": replace(FAILURE, has_external_cause=True)}, False),
        ({"deploy.reverted_by": "d-99"}, False),
        ({"origin.kind": "manual"}, True),
        ({"origin.kind": "rollback"}, False),
        (dict.fromkeys(("deploy.id", "web.deploy"), make_restored_id(DEPLOY)), False),
        # The old image has not started.
        (OLD_STARTED, False),
        (OLD_STARTED | {"standby.healthy_ms": NOW_MS - 4_999}, True),
        (OLD_STARTED | {"standby.status": "running"}, True),
        ({"standby.status": "running", "standby.live": True}, False),
        ({"standby.status": "running", "standby.live": True, "standby.healthy_ms": 0}, True),
        ({"web.status": "healthy", "web.live": True}, True),
        # No user has taken over.
        ({"deploy.failure": replace(FAILURE, cancelled=True)}, False),
        ({"source.hold": SourceDeployHold(source="prod", at_ms=NOW_MS)}, False),
        ({"source.hold": SourceDeployHold(source="prod", at_ms=0)}, True),
        ({"web.service.owner": "manual"}, True),
        ({"web.service.live": 0}, False),
        ({"web.service.live": 3, "web.service.revisions": (replace(OLD, number=3),)}, False),
        (with_copy("replaced", MIGRATED_MS), False),
        (with_copy("replaced", MIGRATED_MS - 1), True),
        (with_copy("moved", MIGRATED_MS), True),
    ],
)
def test_service_rolls_forward_only_if_all_conditions_hold(edits, expected):
    assert may_roll_forward(edit_release(ROLLED_BACK | edits)) is expected


@pytest.mark.parametrize(("kept", "expected"), [((WORKER, WEB), True), ((WORKER,), False)])
def test_service_with_old_data_rolls_forward_only_to_its_own_kept_spec(kept, expected):
    specs = {OLD.spec_hash: replace(STATE.spec_of_revision(OLD), volumes=VOLUMES)}
    state = edit_release(ROLLED_BACK | {"state.specs": specs, "deploy.kept_specs": kept})
    assert may_roll_forward(state) is expected


def test_late_crash_of_the_old_version_rolls_nothing_forward():
    state = edit_release(ROLLED_BACK | OLD_STARTED | {"standby.status": "running"})
    assert not may_roll_forward(state, now_ms=3_600_000)


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (make_deploy(99), True),
        (make_deploy(99, key=f"return/{DEPLOY}/web"), False),
        (make_deploy(99, vacated=(("web", 0),)), False),
        (make_deploy(1, vacated=(("web", 0),)), True),
    ],
)
def test_roll_forward_is_tried_once_and_not_after_a_later_attempt(other, expected):
    state = edit_release(ROLLED_BACK)
    assert may_roll_forward(replace(state, deploys=state.deploys | {other.id: other})) is expected


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({}, True),
        ({"state.deploys": {}}, False),
        ({"deploy.changes": ()}, False),
        ({"web.service.revisions": (OLD,)}, False),
    ],
)
def test_failed_watch_rolls_forward_only_to_a_recorded_version(edits, expected):
    change = replace(
        STATE.deploys[DEPLOY].find_service_change("web"),
        spec_hash=OLD.spec_hash,
        digest=OLD.digest,
        from_revision=NEW.number,
        to_revision=OLD.number,
    )
    revert = make_deploy(
        99, origin=DeployTrigger(kind="watch"), reverts=DEPLOY, failure=FAILURE, changes=(change,)
    )
    state = edit_release(ROLLED_BACK | edits)
    state = replace(state, deploys=state.deploys | {revert.id: revert})
    assert may_roll_forward(state, revert.id) is expected


def make_release(number, digest, **fields):
    services = {"web": WorkloadVersion("spec", digest)}
    return Release(deploy=make_deploy(number), services=services, tasks={}, **fields)


GOOD = make_release(10, "v1")
OTHER = make_release(15, "v2")
REPEAT = make_release(20, "v1", state="rolled_back", rolled_back_by="d-30")


def make_rollbacks(number, target):
    return (ManualRollback(make_deploy(number), OTHER, target),)


@pytest.mark.parametrize(
    ("other", "history", "expected"),
    [
        (OTHER, {}, False),
        (replace(GOOD, state="rolled_back"), {}, True),
        (OTHER, {"failed_rollbacks": make_rollbacks(30, GOOD)}, True),
        (OTHER, {"failed_rollbacks": make_rollbacks(30, OTHER)}, False),
        (OTHER, {"failed_rollbacks": make_rollbacks(30, None)}, False),
        (REPEAT, {}, True),
        (replace(REPEAT, state="replaced"), {}, False),
        (replace(REPEAT, deploy=make_deploy(5)), {}, False),
        (replace(REPEAT, is_discarded=True), {}, False),
        (replace(REPEAT, is_reverted=True), {}, False),
        (replace(REPEAT, is_reverted=True, deploy=make_deploy(20, reverted_by="d-30")), {}, True),
        (REPEAT, {"rollbacks": make_rollbacks(40, GOOD)}, False),
        (REPEAT, {"rollbacks": make_rollbacks(25, GOOD)}, True),
        (REPEAT, {"rollbacks": make_rollbacks(40, OTHER)}, True),
        (REPEAT, {"rollbacks": make_rollbacks(40, None)}, True),
    ],
)
def test_rollback_skips_a_failed_version_until_a_user_returns_to_it(other, history, expected):
    releases = {GOOD.id: GOOD, other.id: other}
    assert _has_failed(ReleaseHistory(releases, **history), releases[GOOD.id]) is expected


def make_hotfix(number, digest, **services):
    services["web"] = WorkloadVersion(
        "spec", digest, release=f"d-{number}", hotfixes=(f"d-{number}",)
    )
    return replace(make_release(number, digest, base=GOOD), services=services)


HOTFIX = make_hotfix(20, "fix")
ON_LATER_COMMIT = make_hotfix(30, "fix", db=WorkloadVersion("db", "v2", release="d-25"))


@pytest.mark.parametrize(
    ("release", "failed", "expected"),
    [
        (HOTFIX, ON_LATER_COMMIT, True),
        (HOTFIX, replace(ON_LATER_COMMIT, base=None), False),
        (make_hotfix(20, "other"), ON_LATER_COMMIT, False),
        (make_hotfix(35, "fix"), ON_LATER_COMMIT, False),
        (make_release(20, "fix"), ON_LATER_COMMIT, False),
    ],
)
def test_rollback_skips_a_hotfix_that_has_failed_on_a_later_commit(release, failed, expected):
    history = ReleaseHistory(failed_rollbacks=make_rollbacks(40, failed))
    assert _has_failed(history, release) is expected


KEPT = {"slots": (ReplicaSlot("node-1", keep=ALLOCS["web"]),)}


@pytest.mark.parametrize(
    ("watched_kind", "kind", "fields", "expected"),
    [
        ("git", "git", {}, False),
        ("git", "git", {"action": "unchanged"}, True),
        ("git", "git", KEPT, True),
        ("git", "restart", {}, True),
        ("git", "git", {"service": "worker"}, False),
        ("git", "git", {"service": "worker", "action": "remove"}, False),
        ("git", "manual", {"service": "worker"}, False),
        ("git", "git", {"service": "db"}, False),
        ("restart", "git", KEPT, False),
        ("restart", "git", KEPT | {"spec_hash": NEW.spec_hash}, True),
        ("restart", "scale", KEPT, True),
    ],
)
def test_watch_outlasts_a_deploy_that_keeps_its_version(watched_kind, kind, fields, expected):
    state = edit_release({"origin.kind": watched_kind})
    watched = state.deploys[DEPLOY]
    change = replace(watched.find_service_change("web"), **{"spec_hash": OLD.spec_hash} | fields)
    later = make_deploy(99, origin=DeployTrigger(kind=kind), changes=(change,))
    assert _spares_watch(state, later, change, watched) is expected

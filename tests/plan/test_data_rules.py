"""Truth tables for the rules that remove something, or keep a version away from its data.

The expected values are those of `volumes.md`, `app-upgrades.md`, `images.md`, `projects.md`, and
of "Remove a setting or a source" in `cluster-file.md`.
"""

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import CommandRejectedError
from reconciler.fsm.apply_images import remove_unused_images
from reconciler.fsm.images import PushedImage
from reconciler.fsm.state_records import (
    DeployTrigger,
    Revision,
    ServiceChange,
    UpgradeRecord,
    VolumeRecord,
    VolumeRecovery,
)
from reconciler.language.spec import PreviewOriginalName, UpgradeSpec, Volume
from reconciler.plan import volumes
from reconciler.plan.cluster_file.changes import SettingChange, is_removal
from reconciler.plan.cluster_file.settings import BlockPath
from reconciler.plan.data import upgrades
from reconciler.plan.diff import is_pruned_with_project
from tests.plan.watched_release import DB, RUNNING, WORKER, edit_release

DATA = Volume(name="data", path="/data")
SHARED = replace(DATA, shared=True)
READ_ONLY = replace(SHARED, read_only=True)
DB_DIGEST = edit_release({}).live_revision("db").digest
UPGRADED = replace(DB, volumes=(DATA,), upgrade=UpgradeSpec())
ALWAYS = "* * * * *"
MONDAYS = "* * * * 1"


@pytest.mark.parametrize(
    ("setting", "before", "after", "stated", "expected"),
    [
        ("source.branch", "v1", None, {}, True),
        ("source.branch", "v1", None, {"branch": "main"}, False),
        ("source.branch", "v1", "v2", {}, False),
        ("gate.approval", True, None, {"approval": False}, True),
        ("gate.checks", None, ("test",), {}, False),
        ("gate.checks", ("test",), ("test", "lint"), {}, False),
        ("gate.checks", ("test", "lint"), ("test",), {}, True),
        ("node.labels", ("gpu",), ("ssd",), {}, True),
        ("gate.approvers", ("ada", "ben"), ("ada",), {}, False),
        ("gate.window", (MONDAYS,), (MONDAYS, ALWAYS), {}, True),
        ("gate.window", (MONDAYS,), ("* * * * 2",), {}, False),
        ("gate.window", (MONDAYS, ALWAYS), (ALWAYS,), {}, False),
    ],
)
def test_cluster_file_needs_prune_to_drop_a_setting(setting, before, after, stated, expected):
    kind, attribute = setting.split(".")
    path = BlockPath(kind, "prod")
    assert is_removal(SettingChange(path, attribute, before, after), {path.key: stated}) is expected


@pytest.mark.parametrize(
    ("owner", "project", "expected"),
    [
        ("manual", "shop", True),
        ("manual", "blog", False),
        ("manual", "", False),
        ("prod", "blog", True),
    ],
)
def test_manual_deploy_prunes_only_its_own_project(owner, project, expected):
    assert is_pruned_with_project(owner, project, "shop") is expected


@pytest.mark.parametrize(
    ("edits", "digest", "pushed_ms", "is_removed"),
    [
        ({}, "spare", 10, True),
        ({}, "spare", 11, False),
        ({"db.status": "stopped"}, DB_DIGEST, 10, False),
        ({"db.digest": "spare"}, "spare", 10, False),
        ({"db.digest": "spare", "db.status": "stopped"}, "spare", 10, True),
        (RUNNING | {"web.change.digest": "spare"}, "spare", 10, False),
    ],
)
def test_image_is_removed_only_if_unused_and_not_pushed_again(edits, digest, pushed_ms, is_removed):
    image = PushedImage(digest=digest, size_bytes=1, names=(), nodes=(), at_ms=pushed_ms)
    state = edit_release(edits | {"state.images": {digest: image}})
    command = c.RemoveUnusedImages((digest, "gone"), before_ms=10, ignore_ended=True)
    if is_removed:
        assert remove_unused_images(state, command).images == {}
    else:
        with pytest.raises(CommandRejectedError, match="still needed"):
            remove_unused_images(state, command)


@pytest.mark.parametrize(
    ("old", "new", "fields", "expected"),
    [
        (SHARED, SHARED, {}, False),
        (READ_ONLY, SHARED, {}, True),
        (SHARED, READ_ONLY, {"volumes": (READ_ONLY, replace(SHARED, name="b", path="/b"))}, True),
        (SHARED, SHARED, {"replicas": 2}, True),
        (SHARED, SHARED, {"strategy": "surge"}, True),
        (DATA, READ_ONLY, {}, False),
        (READ_ONLY, DATA, {}, False),
    ],
)
def test_two_services_mount_a_volume_at_once_only_if_declared(old, new, fields, expected):
    taker = replace(DB, **{"volumes": (new,)} | fields)
    assert volumes._can_share_during_handover(old, new, taker) is expected


@pytest.mark.parametrize(
    ("edits", "fields", "expected"),
    [
        ({}, {}, True),
        ({"deploy.outcome": "running"}, {}, False),
        ({"worker.status": "stopped"}, {}, False),
        ({"worker.spec.volumes": (READ_ONLY,)}, {}, False),
        ({}, {"volumes": (READ_ONLY,)}, False),
        ({}, {"volumes": (replace(DATA, name="other"),)}, False),
        ({}, {"name": "worker"}, False),
    ],
)
def test_writer_waits_for_the_other_writer_of_a_failed_handover(edits, fields, expected):
    failed = RUNNING | {"deploy.outcome": "rolling_back", "worker.spec.volumes": (DATA,)}
    state = edit_release(failed | edits)
    spec = replace(UPGRADED, **fields)
    assert volumes.is_volume_used_by_rolling_back_deploy(state, spec) is expected


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({}, True),
        ({"state.active_deploy": ""}, False),
        ({"deploy.committed": True}, False),
        ({"deploy.started_ms": 101}, False),
        ({"worker.change.action": "unchanged"}, False),
        ({"state.volumes": {"data": VolumeRecord(name="data", node="node-2")}}, False),
    ],
)
def test_live_version_does_not_start_on_data_restored_for_the_next(edits, expected):
    recovery = VolumeRecovery(status="restored", since_ms=100)
    record = VolumeRecord(name="data", node="node-2", recovery=recovery)
    restored = RUNNING | {"deploy.started_ms": 100, "state.volumes": {"data": record}}
    state = edit_release(restored | edits)
    spec = replace(WORKER, volumes=(DATA,))
    assert volumes.is_volume_restored_for_running_deploy(state, spec) is expected


@pytest.mark.parametrize(
    ("kind", "spec", "digest", "expected"),
    [
        ("git", UPGRADED, "new", True),
        ("manual", UPGRADED, "new", True),
        ("rollback", UPGRADED, "new", False),
        ("git", UPGRADED, DB_DIGEST, False),
        ("git", None, "", False),
        ("git", replace(UPGRADED, upgrade=None), "new", False),
        ("git", replace(UPGRADED, preview_alias=PreviewOriginalName("pr", "db")), "new", False),
        ("git", replace(UPGRADED, name="renamed"), "new", True),
        ("git", replace(UPGRADED, name="renamed"), DB_DIGEST, False),
        ("git", replace(UPGRADED, name="renamed", volumes=()), "new", False),
    ],
)
def test_backup_precedes_a_new_image_with_an_upgrade_block(kind, spec, digest, expected):
    state = edit_release({"db.spec.volumes": (DATA,)})
    assert upgrades.needs_backup(state, DeployTrigger(kind=kind), spec, digest) is expected


@pytest.mark.parametrize(
    ("history", "digest", "expected"),
    [("v1 v2", "v1", True), ("v1 v2", "v3", False), ("v1 v2 v1", "v2", False)],
)
def test_repeated_upgrade_is_no_downgrade(history, digest, expected):
    revisions = tuple(
        Revision(number=number, spec_hash="", digest=image)
        for number, image in enumerate(history.split(), start=1)
    )
    state = edit_release({"db.service.revisions": revisions})
    change = ServiceChange(service="db", action="update", digest=digest)
    assert upgrades._is_downgrade(state, change) is expected


STARTED_AGAIN = {"db.started_ms": 101, "db.healthy_ms": 102}


@pytest.mark.parametrize(
    ("edits", "fields", "expected"),
    [
        ({}, {}, True),
        ({}, {"has_run": False}, False),
        ({}, {"has_run": False, "is_data_suspect": True}, True),
        ({}, {"undone_by": "d-99"}, False),
        ({}, {"old_digest": "older"}, False),
        (STARTED_AGAIN, {}, False),
        (STARTED_AGAIN | {"db.digest": "new"}, {}, True),
        ({"db.started_ms": 101}, {}, True),
        ({"db.healthy_ms": 102}, {}, True),
    ],
)
def test_failed_upgrade_leaves_suspect_data_until_the_old_image_starts(edits, fields, expected):
    attempt = UpgradeRecord(
        deploy="d-90",
        at_ms=100,
        old_image="db:1",
        old_digest=DB_DIGEST,
        new_image="db:2",
        new_digest="new",
        revisions=(),
    )
    state = edit_release(edits)
    assert upgrades._may_have_migrated_data(state, "db", replace(attempt, **fields)) is expected

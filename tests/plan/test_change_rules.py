"""Truth tables for whether a deploy changes what runs, and which changes its watch covers.

The expected values are those of "The same version", "Watches" and
"What a commit does to a hotfix" in `release-rules.md`.
"""

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.deploy import rollout
from reconciler.fsm import state_records as r
from reconciler.fsm.images import PushedImage
from reconciler.language.spec import ImageBuildSpec, Volume
from reconciler.plan.alloc_stops import is_database
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.releases.hotfix_changes import is_image_older
from reconciler.plan.releases.retention import _has_new_containers
from reconciler.plan.releases.watch_scope import find_covered_change
from reconciler.plan.rollback import has_rollback_effect
from reconciler.plan.skip_unchanged_images import _can_keep_containers
from reconciler.plan.watch.revert_plan import _is_same_version
from tests.plan.cluster import make_three_node_cluster
from tests.plan.watched_release import DEPLOY, WEB, edit_release

STATE = edit_release({})
OLD, NEW = STATE.services["web"].revisions
CHANGE = STATE.deploys[DEPLOY].find_service_change("web")
TASK = r.TaskChange(task="report", action="update")
KEPT = (r.ReplicaSlot("node-1", keep="a-1"),)
PINS = (r.PinnedSecretVersion("key", 1),)
EMPTY_PLAN = make_three_node_cluster().plan()


@pytest.mark.parametrize(
    ("fields", "plan_fields", "expected"),
    [
        ({}, {}, False),
        ({"spec": replace(WEB, bake_ms=123)}, {}, False),
        ({"spec": replace(WEB, routes=())}, {}, True),
        ({"spec": None}, {}, True),
        ({"old": None}, {}, True),
        ({"service": "removed"}, {}, True),
        ({"keeps_containers": False}, {}, True),
        ({"keeps_containers": False, "action": "unchanged"}, {}, False),
        ({}, {"tasks": (TASK,)}, True),
        ({}, {"tasks": (replace(TASK, action="unchanged"),)}, False),
        ({}, {"secrets": (r.SecretChange(name="key", version=1),)}, True),
    ],
)
def test_rollback_must_change_a_service_a_task_or_a_secret(fields, plan_fields, expected):
    diff = ServiceDiff(
        service="web", action="update", spec=WEB, old=WEB, digest=NEW.digest, keeps_containers=True
    )
    plan = replace(EMPTY_PLAN, diffs=(replace(diff, **fields),), **plan_fields)
    assert has_rollback_effect(STATE, plan) is expected


@pytest.mark.parametrize(
    ("fields", "tasks", "expected"),
    [
        ({}, (), True),
        ({}, (TASK,), False),
        ({"service": "removed"}, (), False),
        ({"action": "remove"}, (), False),
        ({"secrets": PINS}, (), False),
        ({"digest": OLD.digest}, (), False),
    ],
)
def test_revert_is_to_the_same_version_only_if_nothing_differs(fields, tasks, expected):
    deploy = replace(STATE.deploys[DEPLOY], tasks=tasks)
    assert _is_same_version(STATE, deploy, [replace(CHANGE, **fields)]) is expected


BUILT = replace(WEB, build=ImageBuildSpec())


@pytest.mark.parametrize(
    ("live", "spec", "fields", "expected"),
    [
        (BUILT, BUILT, {}, True),
        (WEB, WEB, {}, False),
        (BUILT, replace(BUILT, port=1), {}, False),
        (BUILT, BUILT, {"digest": "other"}, False),
        (BUILT, BUILT, {"action": "unchanged"}, False),
        (BUILT, BUILT, {"service": "added"}, False),
        (BUILT, BUILT, {"slots": KEPT}, False),
    ],
)
def test_build_of_the_running_image_replaces_no_container(live, spec, fields, expected):
    state = edit_release({"state.specs": {NEW.spec_hash: live, "next": spec}})
    assert _can_keep_containers(state, replace(CHANGE, spec_hash="next", **fields)) is expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, False),
        ({"digest": "other"}, True),
        ({"secrets": PINS}, True),
        ({"digest": "other", "slots": ()}, False),
        ({"digest": "other", "slots": KEPT}, False),
    ],
)
def test_containers_are_new_if_they_start_and_repeat_no_revision(fields, expected):
    assert _has_new_containers(STATE.services["web"], replace(CHANGE, **fields)) is expected


LISTED = {"worker.change.watch_ms": 0, "deploy.watched_workers": (r.WatchedWorker("worker"),)}
"""A worker in an explicit watch, as 0.22.0 stored it."""


@pytest.mark.parametrize(
    ("service", "edits", "expected"),
    [
        ("web", {}, True),
        ("web", {"web.change.action": "create"}, False),
        ("worker", {}, True),
        ("worker", {"worker.change.watch_ms": 0}, False),
        ("worker", LISTED, True),
        ("worker", LISTED | {"worker.change.slots": KEPT}, False),
        ("worker", LISTED | {"origin.kind": "rollback"}, False),
        ("worker", LISTED | {"deploy.watched_workers": (r.WatchedWorker("worker", 1),)}, False),
    ],
)
def test_watch_covers_the_services_that_it_replaces(service, edits, expected):
    state = edit_release(edits)
    assert bool(find_covered_change(state, state.deploys[DEPLOY], service)) is expected


HOTFIX_MS = STATE.time_ms + 100
IMAGE = PushedImage(digest="image", size_bytes=1, names=(), nodes=(), at_ms=HOTFIX_MS)


@pytest.mark.parametrize(
    ("edits", "digest", "expected"),
    [
        ({}, "image", False),
        ({"state.images": {"image": IMAGE}}, "image", False),
        ({"state.images": {"image": replace(IMAGE, at_ms=HOTFIX_MS - 1)}}, "image", True),
        ({"state.deploys": {}}, OLD.digest, True),
        ({"web.change.digest": "image"}, "image", True),
        ({"web.change.digest": ""}, "", False),
    ],
)
def test_image_is_older_if_built_or_looked_up_before_the_hotfix(edits, digest, expected):
    hotfix = replace(STATE.deploys[DEPLOY], started_ms=HOTFIX_MS)
    assert is_image_older(edit_release(edits), digest, hotfix) is expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, rollout.roll_out_surge),
        ({"batch": 1, "strategy": "recreate"}, rollout.roll_out_recreate),
        ({"batch": 1, "strategy": "rolling"}, rollout.roll_out_rolling),
        ({"batch": 1, "strategy": "rolling", "stops_first": True}, rollout.roll_out_stopping_first),
    ],
)
def test_change_is_rolled_out_with_its_planned_strategy(fields, expected):
    assert rollout._select_rollout(replace(CHANGE, **fields)) is expected


@pytest.mark.parametrize(
    ("fields", "expected"), [({}, True), ({"volumes": ()}, False), ({"routes": WEB.routes}, False)]
)
def test_database_has_a_volume_and_no_route(fields, expected):
    spec = replace(WEB, routes=(), volumes=(Volume(name="data", path="/data"),))
    assert is_database(replace(spec, **fields)) is expected

"""Pushed images in the state machine: tags, retention and replication."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from reconciler.executor.storage.image_and_repository_replication import (
    plan_replica_placement,
    rank_nodes_for_image_replica,
)
from reconciler.executor.storage.image_pruning import remove_expired_images
from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.apply_helpers import CommandRejectedError, DuplicateRequest
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.images import (
    BUILD_CONTEXT_RETENTION_MS,
    IMAGE_RETENTION_MS,
    MAX_IMAGES,
    NORMAL_RETENTION,
    RETAINED_TAGS,
    BuildInputs,
    expired_image_digests,
    find_image,
    list_tags,
    strip_cluster_registry_prefix,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployFailure, ServiceChange, Task, TaskChange
from reconciler.language.spec import ImageBuildSpec, TaskSpec
from reconciler.versioned_structs import FORMAT
from tests.fsm.helpers import make_push_command
from tests.fsm.machine import make_cluster, make_service
from tests.support.fake_replica import memory_ledger

DAY_MS = 86_400_000


def apply_all(*commands: c.AnyCommand, state: State | None = None, at_ms: int = 1) -> State:
    state, rejection = _try_apply_all(state or State(), commands, at_ms)
    assert rejection is None, rejection
    return state


def _try_apply_all(
    state: State, commands: tuple[c.AnyCommand, ...], at_ms: int
) -> tuple[State, CommandRejectedError | DuplicateRequest | None]:
    rejection = None
    for command in commands:
        state, rejection = apply(state, state.index + 1, LogEntry(at_ms, command))
    return state, rejection


def expired_before(state: State, before_ms: int) -> tuple[str, ...]:
    """Return what expires when the retention period of pushed images starts at `before_ms`."""
    return tuple(
        sorted(expired_image_digests(state, NORMAL_RETENTION, before_ms + IMAGE_RETENTION_MS))
    )


def make_register_command(number: int) -> c.RegisterNode:
    return c.RegisterNode(
        name=f"node-{number}",
        number=number,
        api="a:1",
        agent="a:2",
        cpu_milli=1000,
        memory_bytes=1 << 30,
        format=FORMAT,
    )


def test_tag_points_to_last_pushed_image() -> None:
    state = apply_all(
        make_push_command("web:v1", "one"),
        make_push_command("web:v1", "two"),
        make_push_command("api:v1", "one"),
    )
    image = find_image(state.images, "web", "v1")
    assert image is not None
    assert image.digest == "two"
    assert list_tags(state.images, "web") == ["v1"]
    assert find_image(state.images, "web", "one"), "by its digest it is still there"
    assert find_image(state.images, "other", "one") is None


def test_push_by_digest_leaves_tags_unchanged() -> None:
    state = apply_all(
        make_push_command("web:v1", "one"),
        make_push_command("web", "two"),
        make_push_command("web", "one"),
    )
    assert list_tags(state.images, "web") == ["v1"]
    assert find_image(state.images, "web", "two")
    assert [name.tag for name in state.images["one"].names] == ["v1"]
    assert [event.data.subject for chunk in state.events for event in chunk] == ["web:v1"]


def test_build_inputs_are_stored_only_with_their_tag() -> None:
    inputs = BuildInputs(commit="abc")
    state = apply_all(
        *(make_push_command(name, "one") for name in ("web:v1", "web:v2", "api:v1")),
        c.RecordBuildInputs(repository="web", tag="v1", digest="one", inputs=inputs),
    )
    assert [name.inputs for name in state.images["one"].names] == [inputs, None, None]


def test_newest_tags_and_recent_images_are_retained() -> None:
    state = State()
    for number in range(RETAINED_TAGS + 2):
        state = apply_all(
            make_push_command(f"web:v{number}", f"d{number}"), state=state, at_ms=1 + number
        )
    assert expired_before(state, 0) == ()
    assert expired_before(state, DAY_MS) == ("d0", "d1")


def test_image_in_use_is_never_removed() -> None:
    state = State()
    for number in range(RETAINED_TAGS + 2):
        state = apply_all(make_push_command(f"web:v{number}", f"d{number}"), state=state)
    state = replace(state, tasks={"job": Task(name="job", revision=1, spec_hash="x", digest="d0")})
    later_ms = DAY_MS
    assert expired_before(state, later_ms) == ("d1",)
    state = apply_all(c.RemoveUnusedImages(("d0", "d1"), later_ms), state=state, at_ms=later_ms)
    assert sorted(state.images) == ["d0", *(f"d{n}" for n in range(2, RETAINED_TAGS + 2))]


def test_referrers_are_retained_as_long_as_their_subject() -> None:
    old, new = "sha256:" + "a" * 64, "sha256:" + "b" * 64
    state = State()
    for at_ms, digest, label in ((1, old, "old"), (2, new, "new")):
        state = apply_all(
            make_push_command(f"web:{label}", digest, builds=(f"{label} build",)),
            make_push_command("web", f"{label} sbom", subject=f"{label} build"),
            make_push_command("web", f"{label} signature", subject=f"{label} sbom"),
            make_push_command(f"web:{digest.replace(':', '-')}.sig", f"{label} cosign"),
            state=state,
            at_ms=at_ms,
        )
    newer_pushes = [
        make_push_command(f"web:v{number}", f"d{number}") for number in range(RETAINED_TAGS - 1)
    ]
    state = apply_all(*newer_pushes, state=state, at_ms=3)
    assert expired_before(state, DAY_MS) == ("old cosign", "old sbom", "old signature", old)


def test_image_in_use_can_lose_its_tags_but_not_its_last_name() -> None:
    state = apply_all(make_push_command("web:v1", "one"), make_push_command("api:v1", "one"))
    state = replace(state, tasks={"job": Task(name="job", revision=1, spec_hash="x", digest="one")})
    state = apply_all(c.UnnameImage("web", "one"), c.UnnameImage("api", "v1"), state=state)
    assert [(name.repository, name.tag) for name in state.images["one"].names] == [("api", "")]
    assert isinstance(
        _try_apply_all(state, (c.UnnameImage("api", "one"),), 1)[1], CommandRejectedError
    )


def test_build_contexts_expire_before_images() -> None:
    state = apply_all(
        make_push_command("mill.folder/ab:", "folder"),
        make_push_command("web:v1", "image"),
        at_ms=1,
    )
    assert expired_image_digests(state, NORMAL_RETENTION, BUILD_CONTEXT_RETENTION_MS) == set()
    assert expired_image_digests(state, NORMAL_RETENTION, BUILD_CONTEXT_RETENTION_MS + 1) == {
        "folder"
    }


def test_image_pushed_again_after_cutoff_is_not_removed() -> None:
    state = apply_all(make_push_command("web:v1", "one"), at_ms=DAY_MS)
    state, rejection = _try_apply_all(state, (c.RemoveUnusedImages(("one",), DAY_MS - 1),), DAY_MS)
    assert isinstance(rejection, CommandRejectedError)
    assert "one" in state.images


def test_stale_image_placement_is_rejected() -> None:
    state = apply_all(make_push_command("web:v1", "one", "node-1", "node-2"))
    stale = c.SetImageNodes("one", ("node-3",), ("node-2",))
    assert isinstance(_try_apply_all(state, (stale,), 1)[1], CommandRejectedError)
    state = apply_all(
        c.SetImageNodes("one", ("node-1", "node-3"), ("node-1", "node-2")), state=state
    )
    assert state.images["one"].nodes == ("node-1", "node-3")


def next_image_placement(state: State) -> tuple[tuple[str, ...], str]:
    nodes = state.images["one"].nodes
    return plan_replica_placement(state, nodes, rank_nodes_for_image_replica(state, "web", nodes))


def test_copy_on_down_node_is_replaced_and_third_copy_is_dropped() -> None:
    state = apply_all(
        make_register_command(1),
        make_register_command(2),
        make_register_command(3),
        make_push_command("web:v1", "one"),
    )
    assert next_image_placement(state) == (("node-1", "node-2"), "")
    one_down = apply_all(c.SetNodeStatus("node-2", "down"), state=state)
    assert next_image_placement(one_down) == (("node-1", "node-2"), "node-3")
    three_copies = apply_all(
        make_push_command("web:v1", "one", "node-1", "node-2", "node-3"), state=state
    )
    assert next_image_placement(three_copies) == (("node-1", "node-2"), "")
    both_down = apply_all(c.SetNodeStatus("node-1", "down"), state=one_down)
    assert next_image_placement(both_down)[1] == "", "there is nobody to copy it from"


def test_draining_node_keeps_its_copy_until_another_node_has_one() -> None:
    state = apply_all(
        make_register_command(1),
        make_register_command(2),
        make_register_command(3),
        make_push_command("web:v1", "one"),
        c.DrainNode("node-1"),
    )
    assert next_image_placement(state) == (("node-1", "node-2"), "node-3")


def test_new_copy_prefers_node_with_images_of_same_repository() -> None:
    state = apply_all(
        make_register_command(1),
        make_register_command(2),
        make_register_command(3),
        make_push_command("other:v1", "x", "node-1"),
        make_push_command("web:v1", "one", "node-3"),
    )
    assert rank_nodes_for_image_replica(state, "web", ("node-1",)) == ["node-3", "node-2"]
    assert rank_nodes_for_image_replica(state, "new", ()) == ["node-2", "node-1", "node-3"]


def test_only_cluster_registry_host_yields_cluster_image_name() -> None:
    assert strip_cluster_registry_prefix("images.mill/web:v1") == "web:v1"
    assert [
        strip_cluster_registry_prefix(reference)
        for reference in ("web:v1", "images.mill.example.com/web", "mill/web")
    ] == ["", "", ""]


@pytest.mark.parametrize(
    ("command", "names"),
    [
        (c.UnnameImage("web", "v1"), "api:v1 web:v2"),
        (c.UnnameImage("api", "v1"), "api: web:v1 web:v2"),
        (c.UnnameImage("web", "one"), "api:v1"),
        (make_push_command("web:v1", "two"), "api:v1 web:v2"),
        (make_push_command("web:v1", "one"), "api:v1 web:v1 web:v2"),
        (make_push_command("api:v1", "one"), "api:v1 web:v1 web:v2"),
        (make_push_command("new:v1", "two"), "api:v1 web:v1 web:v2"),
    ],
)
def test_image_keeps_the_names_that_a_command_does_not_address(command, names: str) -> None:
    pushes = [make_push_command(name, "one") for name in ("web:v1", "web:v2", "api:v1")]
    image = apply_all(*pushes, command).images["one"]
    assert sorted(f"{name.repository}:{name.tag}" for name in image.names) == names.split()


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (c.UnnameImage("web", "gone"), ""),
        (c.RecordBuildInputs(repository="web", tag="v1", digest="gone", inputs=BuildInputs()), ""),
        (c.SetImageNodes("gone", (), ()), "no longer stored"),
        (c.RemoveUnusedImages(("gone",), 1), "cannot remove images"),
        (c.BeginBuild("gone", "web", "web:v1", "node-1"), "is not running"),
    ],
)
def test_late_command_for_a_removed_image_or_deploy_changes_no_image(command, reason: str) -> None:
    before = apply_all(make_push_command("web:v1", "one"))
    after, rejection = _try_apply_all(before, (command,), 1)
    assert (after.images, bool(rejection)) == (before.images, bool(reason))
    assert not rejection or reason in rejection.reason


def test_finished_build_sets_only_the_missing_digests_of_its_image() -> None:
    machine = make_cluster()
    deploy_id = machine.start_deploy(make_service())
    builds = {"a": ImageBuildSpec(), "b": ImageBuildSpec(), "pulled": None}
    specs = {key: make_service(image=key, build=build) for key, build in builds.items()}
    tasks = {key: TaskSpec(name=key, image=key, build=build) for key, build in builds.items()}
    changes = [
        {"action": "create", "spec_hash": "a"},
        {"action": "create", "spec_hash": "a", "digest": "pinned"},
        {"action": "create", "spec_hash": "b"},
        {"action": "create", "spec_hash": "pulled"},
        {"action": "remove"},
    ]
    deploy = replace(
        machine.state.deploys[deploy_id],
        changes=tuple(ServiceChange(service=f"s{n}", **item) for n, item in enumerate(changes)),
        tasks=tuple(TaskChange(task=f"t{n}", **item) for n, item in enumerate(changes)),
    )
    machine.state = replace(
        machine.state, specs=specs, task_specs=tasks, deploys={deploy_id: deploy}
    )
    finish = c.FinishBuild(deploy_id, "s0", "a", "built", 1)
    assert not machine.submit(finish)
    assert "is not waiting for a build" in machine.submit(finish)
    assert "is not waiting for a build" in machine.submit(replace(finish, image="pulled"))
    assert not machine.submit(c.RollBackDeploy(deploy_id, DeployFailure(reason="cancelled")))
    assert "is not running" in machine.submit(replace(finish, image="b"))
    deploy = machine.state.deploys[deploy_id]
    for after in (deploy.changes, deploy.tasks):
        assert [change.digest for change in after] == ["built", "pinned", "", "", ""]


async def test_image_of_an_ended_container_is_pruned() -> None:
    machine = make_cluster(nodes=1)
    machine.deploy(make_service())
    assert not machine.submit(make_push_command("web", "one"))
    (alloc,) = machine.state.allocations.values()
    ledger, replica = memory_ledger()
    replica.machine.state = replace(
        machine.state,
        index=0,
        allocations={alloc.id: replace(alloc, status="stopped", live=False, digest="one")},
    )
    images = await remove_expired_images(ledger, NORMAL_RETENTION, ledger.clock.wall_ms())
    assert [image.digest for image in images] == ["one"]
    assert not ledger.state.images


async def test_image_that_is_pushed_again_during_a_prune_is_not_reported_as_removed() -> None:
    ledger, replica = memory_ledger()
    pushes = [make_push_command("web", digest) for digest in ("again", "old")]
    replica.machine.state = replace(apply_all(*pushes), index=0)
    _, removed = await asyncio.gather(
        ledger.propose_command(pushes[0]),
        remove_expired_images(ledger, NORMAL_RETENTION, ledger.clock.wall_ms()),
    )
    assert ([image.digest for image in removed], list(ledger.state.images)) == (["old"], ["again"])


def test_full_cluster_refuses_a_new_image_but_accepts_a_new_tag() -> None:
    state = apply_all(make_push_command("web", "0"))
    images = {str(n): replace(state.images["0"], digest=str(n)) for n in range(MAX_IMAGES)}
    state = replace(state, images=images)
    state, rejection = _try_apply_all(state, (make_push_command("web:v1", "new"),), 0)
    assert "has reached the limit" in str(rejection)
    assert state.images == images
    state, _ = _try_apply_all(state, (make_push_command("web:v1", "0"),), 0)
    assert list_tags(state.images, "web") == ["v1"]

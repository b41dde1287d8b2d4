"""A commit that is deployed `--after` staging runs the images that staging ran."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_deploys import RETAINED_REVISIONS
from reconciler.fsm.apply_restore import restore_state
from reconciler.fsm.backup_contents import (
    backup_digest,
    encode_backup_contents,
    extract_backup_contents,
)
from reconciler.fsm.images import PRUNE_ALL_TAGS_RETENTION, expired_image_digests
from reconciler.fsm.images_by_commit import find_commit_images
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source, WorkloadMoveBetweenSources
from tests.executor.admission_harness import PINNED, AdmissionHarness
from tests.executor.leader.promotion_sources import BUILT, GATES, add_sources, commit, digest, stage

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def promote(harness: AdmissionHarness, request: DeployRequest) -> AdmittedDeploy:
    return await harness.admission.admit(harness.cluster.state, request)


def digests_of(admitted: AdmittedDeploy) -> set[str]:
    return {change.digest for change in (*admitted.start.changes, *admitted.start.tasks)}


@pytest.mark.parametrize("image", [BUILT, f'{BUILT}\n pull = "always"'])
async def test_waiting_commit_keeps_its_image_while_staging_moves_on(
    harness: AdmissionHarness, image: str
) -> None:
    add_sources(harness)
    await stage(harness, commit("staging", 1, image), digest(1))
    harness.cluster.submit(c.RecordSourcePoll(name="prod", status="gated", head=f"{1:040x}"))
    for number in range(2, RETAINED_REVISIONS + 5):
        await stage(harness, commit("staging", number, image), digest(number))
    state = harness.cluster.state
    expired = expired_image_digests(state, PRUNE_ALL_TAGS_RETENTION, state.time_ms + 10**10)
    assert digest(1) not in expired
    assert digest(2) in expired
    admitted = await promote(harness, commit("prod", 1, image))
    assert (digests_of(admitted), admitted.unbuilt_specs) == ({digest(1)}, ())
    assert admitted.start.warnings == ()
    harness.cluster.submit(c.SetReleaseGates("prod", None, was=GATES, by="ada"))
    state = harness.cluster.state
    assert digest(1) in expired_image_digests(
        state, PRUNE_ALL_TAGS_RETENTION, state.time_ms + 10**10
    )


async def test_different_build_argument_causes_a_build_and_is_named(
    harness: AdmissionHarness,
) -> None:
    add_sources(harness)
    await stage(harness, commit("staging", 1), digest(1))
    admitted = await promote(harness, commit("prod", 1, mode="safe"))
    assert digests_of(admitted) == {""}
    assert admitted.start.warnings[0] == (
        "each of web and report does not get the image that staging ran: it needs its own build, "
        "because these inputs differ: the build argument MODE"
    )


async def test_no_cache_builds_again_and_says_so(harness: AdmissionHarness) -> None:
    add_sources(harness)
    await stage(harness, commit("staging", 1), digest(1))
    request = commit("prod", 1)
    admitted = await promote(
        harness, replace(request, origin=replace(request.origin, no_cache=True))
    )
    assert digests_of(admitted) == {""}
    assert "because of --no-cache" in admitted.start.warnings[0]


async def test_workloads_with_other_names_get_the_image_that_staging_built(
    harness: AdmissionHarness,
) -> None:
    add_sources(harness)
    await stage(harness, commit("staging", 1), digest(1))
    for mode, digests in (("fast", {digest(1)}), ("safe", {""})):
        request = commit("prod", 1, mode=mode)
        text = request.files["app.mill"].replace(b'"web"', b'"shop"')
        admitted = await promote(
            harness, replace(request, files=request.files | {"app.mill": text})
        )
        assert digests_of(admitted) == digests
        assert bool(admitted.start.warnings) == (mode == "safe")
    assert "staging ran no service or task with this name" in admitted.start.warnings[0]


@pytest.mark.parametrize("gate_added_later", [False, True])
async def test_external_tag_that_moved_after_staging_keeps_the_digest_of_staging(
    harness: AdmissionHarness, gate_added_later: bool
) -> None:
    image = f'image = "{harness.host}/promoted:v1"'
    add_sources(harness, None if gate_added_later else GATES)
    staged = harness.push("promoted", "first")
    await stage(harness, commit("staging", 1, image))
    if gate_added_later:
        harness.cluster.submit(c.SetReleaseGates("prod", GATES, was=None, by="ada"))
    moved = harness.push("promoted", "second")
    request = commit("prod", 1, image)
    harness.resolved_images.clear()
    for no_cache in (False, True):
        request = replace(request, origin=replace(request.origin, no_cache=no_cache))
        assert digests_of(await promote(harness, request)) == {staged}
    assert harness.resolved_images == [], "a promotion needs no registry"
    bypassing = await promote(harness, commit("prod", 2, image))
    assert digests_of(bypassing) == {moved}
    assert "staging has no record of running" in bypassing.start.warnings[0]


async def test_restored_cluster_promotes_the_digest_that_staging_runs(
    harness: AdmissionHarness,
) -> None:
    add_sources(harness)
    staged = harness.push("promoted", "first")
    await stage(harness, commit("staging", 1, f'image = "{harness.host}/promoted:v1"'))
    data = encode_backup_contents(extract_backup_contents(harness.cluster.state))
    command = c.RestoreState(sha256=backup_digest(data), part=0, parts=1, data=data)
    record = find_commit_images(restore_state(State(), command), "staging", f"{1:040x}")
    assert record is not None
    assert {image.digest for image in record.images} == {staged}


async def test_built_service_keeps_its_image_and_containers_when_it_moves(
    harness: AdmissionHarness,
) -> None:
    add_sources(harness, None)
    harness.cluster.submit(c.PutSource(Source(name="shop", url="file:///app")))
    await stage(harness, commit("shop", 1), digest(1))
    moves = (
        WorkloadMoveBetweenSources("report", "prod"),
        WorkloadMoveBetweenSources("web", "prod"),
    )
    harness.cluster.submit(c.RecordWorkloadMoves("shop", moves))
    build = 'build {\n context = "shop"\n args { MODE = "${var.mode}" }\n}'
    request = commit("prod", 1, build)
    files = {"app.mill": request.files["app.mill"], "shop/": request.files["./"]}
    admitted = await promote(harness, replace(request, files=files))
    assert (digests_of(admitted), admitted.unbuilt_specs) == ({digest(1)}, ())
    containers = {alloc.id for alloc in harness.cluster.state.active_allocs_of_service("web")}
    for command in admitted.store_commands:
        harness.cluster.submit(command)
    harness.cluster.run_deploy(admitted.start)
    state = harness.cluster.state
    assert state.services["web"].owner == "prod"
    assert {alloc.id for alloc in state.active_allocs_of_service("web")} == containers


@pytest.mark.parametrize(
    ("staged", "wanted", "reason"),
    [
        (f'image = "{PINNED}"', BUILT, f"staging ran {PINNED}"),
        (BUILT, f'image = "{PINNED}"', "staging ran its own build"),
        ('build { target = "test" }', 'build { target = "app" }', "inputs differ: the target"),
    ],
)
async def test_other_image_than_that_of_staging_is_not_replaced(
    harness: AdmissionHarness, staged: str, wanted: str, reason: str
) -> None:
    add_sources(harness)
    await stage(harness, commit("staging", 1, staged), digest(1))
    admitted = await promote(harness, commit("prod", 1, wanted))
    assert digests_of(admitted).isdisjoint(t.digest for t in harness.cluster.state.tasks.values())
    assert admitted.start.warnings[0].endswith(reason)


async def test_lost_image_of_staging_is_built_again(harness: AdmissionHarness) -> None:
    add_sources(harness)
    await stage(harness, commit("staging", 1), digest(1))
    state = harness.cluster.state
    for images in ({}, {digest(1): replace(state.images[digest(1)], nodes=("removed",))}):
        admitted = await harness.admission.admit(replace(state, images=images), commit("prod", 1))
        assert digests_of(admitted) == {""}
        assert "no available node stores that image" in admitted.start.warnings[0]


async def test_service_gets_the_image_that_staging_built_for_another_workload(
    harness: AdmissionHarness,
) -> None:
    add_sources(harness)
    request = commit("staging", 1)
    text = request.files["app.mill"].replace(BUILT.encode(), f'image = "{PINNED}"'.encode(), 1)
    await stage(harness, replace(request, files=request.files | {"app.mill": text}), digest(1))
    admitted = await promote(harness, commit("prod", 1))
    assert (digests_of(admitted), admitted.start.warnings) == ({digest(1)}, ())


@pytest.mark.parametrize("fields", [{"kind": "manual"}, {"commit": ""}])
async def test_deploy_that_is_no_commit_of_the_source_is_not_compared_with_staging(
    harness: AdmissionHarness, fields: dict[str, str]
) -> None:
    add_sources(harness)
    request = commit("prod", 1, f'image = "{PINNED}"')
    admitted = await promote(harness, replace(request, origin=replace(request.origin, **fields)))
    assert admitted.start.warnings == ()

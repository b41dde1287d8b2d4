"""Truth tables for recognizing a rollback that undoes only a rebuild."""

import pytest
from msgspec.structs import replace

from reconciler.fsm.images import PushedImage, WorkloadRebuild
from reconciler.fsm.state_records import PinnedSecretVersion, SourceDeployHold
from reconciler.language.spec import ImageBuildSpec
from reconciler.plan.releases.history import Release
from reconciler.plan.releases.release_steps import decide_release_steps, find_recorded_release_steps
from reconciler.plan.releases.same_code import is_rebuild_of, undoes_only_rebuild
from reconciler.plan.releases.versions import WorkloadVersion
from tests.plan.watched_release import DEPLOY, WEB, edit_release

BUILT = replace(WEB, build=ImageBuildSpec())
IMAGE = PushedImage(digest="new", size_bytes=1, names=(), nodes=(), at_ms=30)
IMAGES = {"new": replace(IMAGE, rebuilds=(WorkloadRebuild("web", 20),)), "later": IMAGE}
STATE = edit_release({"state.images": IMAGES})
NEW = WorkloadVersion("spec", "new", BUILT)
OLD = replace(NEW, digest="old")
RELEASE = Release(deploy=STATE.deploys[DEPLOY], services={"web": NEW, "api": OLD}, tasks={})


@pytest.mark.parametrize(
    ("restored", "expected"),
    [
        ({"web": OLD, "api": OLD}, True),
        ({"web": NEW}, False),
        ({"web": OLD, "removed": OLD}, False),
        ({"web": replace(OLD, digest="later")}, False),
        ({"web": replace(OLD, spec=replace(BUILT, image="other"))}, False),
        ({"web": WorkloadVersion("other", "old", replace(BUILT, user="7"))}, False),
    ],
)
def test_only_older_images_of_the_same_code_undo_only_a_rebuild(restored, expected):
    assert undoes_only_rebuild(STATE, RELEASE, restored) is expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, True),
        ({"services": RELEASE.services}, False),
        ({"services": {"web": OLD}}, False),
        (
            {"deploy": replace(RELEASE.deploy, secret_versions=(PinnedSecretVersion("key", 9),))},
            False,
        ),
    ],
)
def test_rebuilt_release_has_the_same_workloads_and_secrets(fields, expected):
    earlier = replace(RELEASE, services={"web": OLD, "api": OLD})
    assert is_rebuild_of(STATE, RELEASE, replace(earlier, **fields)) is expected


@pytest.mark.parametrize(
    ("replaced", "applied", "redeploy_index", "resumes"),
    [("x", "x", 0, True), ("y", "x", 0, False), ("x", "y", 0, False), ("x", "x", 1, False)],
)
def test_release_ends_a_hold_that_no_poll_would_end(replaced, applied, redeploy_index, resumes):
    hold = SourceDeployHold(source="prod", by="ada", replaced=replaced)
    source = replace(
        STATE.sources["prod"], hold=hold, applied=applied, redeploy_index=redeploy_index
    )
    assert bool(decide_release_steps(STATE, source, "x", ()).hold) is resumes
    assert find_recorded_release_steps(STATE, replace(source, head="x"), ()) is None

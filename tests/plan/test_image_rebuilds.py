"""Truth tables of the rules that compare built images."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm.images import BuildInputs, ImageName, PushedImage, WorkloadRebuild
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    DeployTrigger,
    PinnedSecretVersion,
    Revision,
    Secret,
    SecretVersion,
    Service,
    ServiceChange,
)
from reconciler.language.spec import ImageBuildSpec, ServiceSpec
from reconciler.plan.releases import image_rebuilds, same_code
from reconciler.plan.releases.versions import WorkloadVersion
from tests.plan.cluster import make_service

SPEC = replace(make_service("web"), image="first", build=ImageBuildSpec(secrets=("npm",)))
OTHER_FILES = replace(SPEC, image="second")
DEPLOY = Deploy(id="d-1", changes=(), origin=DeployTrigger(), started_ms=0, deadline_ms=0)


def make_image(digest: str, at_ms: int, secret: int = 3, **rebuilds: int) -> PushedImage:
    """Return an image that the cache has repeated much later."""
    inputs = BuildInputs(
        secrets=(PinnedSecretVersion("npm", secret),), rebuild_started_ms=at_ms - 1
    )
    return PushedImage(
        digest=digest,
        size_bytes=1,
        names=(ImageName("built", digest, at_ms, inputs),),
        nodes=(),
        at_ms=1_000,
        rebuilds=tuple(WorkloadRebuild(*item) for item in rebuilds.items()),
    )


def make_state(*images: PushedImage, running: ServiceSpec = SPEC, diverged: bool = False) -> State:
    """Return a state in which web runs the image `own`, and git has `SPEC` with the image `git`."""
    revisions = (
        Revision(number=1, spec_hash="git", digest="git"),
        Revision(number=2, spec_hash="own", digest="own"),
    )
    web = Service(name="web", vip="", live=2, revisions=revisions, source_spec_hash="git")
    return State(
        services={"web": replace(web, diverged=diverged)},
        specs={"git": SPEC, "own": running},
        images={image.digest: image for image in images},
        secrets={"npm": Secret(name="npm", versions=(SecretVersion(3, b"", b"", 5),))},
    )


@pytest.mark.parametrize(
    ("own", "other", "is_refused"),
    [
        (make_image("own", 30, web=20), make_image("new", 19), True),
        (make_image("own", 30, web=20), make_image("new", 20), False),
        (make_image("own", 30, web=20), make_image("new", 19, api=25), False),
        (make_image("own", 30, api=20), make_image("new", 19), False),
        (make_image("own", 30), make_image("new", 19, web=40), False),
        (make_image("own", 30), make_image("new", 19, secret=2), True),
        (make_image("own", 30), make_image("new", 4), True),
        (make_image("own", 30, secret=2), make_image("new", 19, secret=1), True),
        (make_image("own", 30, secret=2), make_image("new", 19, secret=2), False),
        (make_image("own", 4, secret=9), make_image("new", 19), False),
        (make_image("lost", 30, web=20), make_image("new", 19, secret=1), False),
    ],
)
def test_image_is_refused_if_it_predates_a_rebuild_or_a_secret(
    own: PushedImage, other: PushedImage, is_refused: bool
) -> None:
    state = make_state(own, other)
    assert bool(image_rebuilds.describe_image_regression(state, SPEC, "new")) == is_refused
    assert not image_rebuilds.describe_image_regression(state, SPEC, "own")
    assert not image_rebuilds.describe_image_regression(state, replace(SPEC, build=None), "new")


@pytest.mark.parametrize(
    ("no_cache", "digest", "diverged", "stored"),
    [
        (True, "new", False, [39]),
        (True, "new", True, [39]),
        (True, "own", False, [29]),
        (True, "own", True, []),
        (False, "new", False, [20]),
        (False, "own", False, []),
        (False, "old", True, []),
        (True, "external", False, []),
    ],
)
def test_rebuild_passes_only_to_later_images(
    no_cache: bool, digest: str, diverged: bool, stored: list[int]
) -> None:
    state = make_state(make_image("old", 10), make_image("own", 30, web=20), make_image("new", 40))
    change = ServiceChange(
        service="web", action="update", spec_hash="git", digest=digest, diverged=diverged
    )
    deploy = replace(DEPLOY, changes=(change,), origin=DeployTrigger(no_cache=no_cache))
    rebuilds = image_rebuilds.iter_rebuilds_to_store(state, deploy)
    assert [item.at_ms for _, item in rebuilds] == stored


@pytest.mark.parametrize(("rebuilt_ms", "version", "cutoff_ms"), [(0, 1, 0), (0, 2, 5), (9, 2, 9)])
def test_cache_is_cut_off_only_by_a_rebuild_or_a_changed_secret(
    rebuilt_ms: int, version: int, cutoff_ms: int
) -> None:
    secret = Secret(name="npm", versions=(SecretVersion(version, b"", b"", 5),))
    state = replace(make_state(make_image("own", 30, web=rebuilt_ms)), secrets={"npm": secret})
    assert image_rebuilds.find_cache_cutoff_ms(state, SPEC, "") == cutoff_ms


@pytest.mark.parametrize(
    ("running", "diverged", "difference"),
    [
        (OTHER_FILES, False, "none"),
        (SPEC, True, "none"),
        (OTHER_FILES, True, "code"),
        (replace(SPEC, replicas=7), True, "scale"),
        (replace(OTHER_FILES, replicas=7), True, "code"),
        (replace(SPEC, replicas=7, user="1"), True, "code"),
    ],
)
def test_manual_difference_ignores_the_digest(
    running: ServiceSpec, diverged: bool, difference: str
) -> None:
    state = make_state(running=running, diverged=diverged)
    assert same_code.classify_manual_difference(state, "web") == difference


@pytest.mark.parametrize(
    ("rebuilt_ms", "failed", "running", "digest"),
    [
        (20, WorkloadVersion("other", "bad", SPEC), OTHER_FILES, "bad"),
        (10, WorkloadVersion("other", "bad", SPEC), OTHER_FILES, "new"),
        (20, WorkloadVersion("other", "bad", OTHER_FILES), OTHER_FILES, "new"),
        (20, WorkloadVersion("git", "pruned"), OTHER_FILES, "pruned"),
        (20, WorkloadVersion("other", "bad", SPEC), SPEC, "new"),
        (20, WorkloadVersion("other", "bad", SPEC), replace(SPEC, user="1"), "bad"),
    ],
)
def test_rebuild_repeats_a_failure_unless_only_the_image_was_at_fault(
    rebuilt_ms: int, failed: WorkloadVersion, running: ServiceSpec, digest: str
) -> None:
    images = (make_image("bad", 10), make_image("new", 30, staged=rebuilt_ms))
    state = make_state(*images, running=running)
    version = WorkloadVersion("git", "new", SPEC)
    assert same_code.as_before_rebuild(state, "web", version, failed, DEPLOY).digest == digest

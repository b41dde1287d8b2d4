"""A deploy that reuses a built image reports the inputs that have changed, or rebuilds."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.image_build_inputs import secrets_newer_than_build_cache
from reconciler.fsm.images import BaseImage, BuildInputs, strip_cluster_registry_prefix
from reconciler.fsm.state_records import DeployTrigger, PinnedSecretVersion
from tests.executor.admission_harness import AdmissionHarness

pytestmark = pytest.mark.asyncio(loop_scope="session")

DIGEST = "sha256:" + "1" * 64
GIT_ORIGIN = DeployTrigger(kind="git", source="app", commit="c2")


def deploy_request(build: str = "", origin: DeployTrigger = GIT_ORIGIN) -> DeployRequest:
    manifest = f'service "web" {{\n  build {{ {build} }}\n  port = 80\n  cpu = 0.1\n}}\n'
    return DeployRequest(files={"app.mill": manifest.encode(), "./": b"f1"}, origin=origin)


async def record_build(
    harness: AdmissionHarness, inputs: BuildInputs | None, build: str = ""
) -> None:
    plan = await harness.admission.plan(deploy_request(build))
    repository, _, tag = strip_cluster_registry_prefix(plan.services[0].image).partition(":")
    harness.cluster.submit(
        c.PushImage(repository=repository, tag=tag, digest=DIGEST, size_bytes=1, nodes=("node-1",))
    )
    if inputs is not None:
        harness.cluster.submit(
            c.RecordBuildInputs(repository=repository, tag=tag, digest=DIGEST, inputs=inputs)
        )


async def admission_warnings(harness: AdmissionHarness, build: str = "") -> tuple[str, ...]:
    return (
        await harness.admission.admit(harness.cluster.state, deploy_request(build))
    ).start.warnings


@pytest.mark.slow
async def test_moved_base_image_is_reported_with_the_command_that_rebuilds(
    harness: AdmissionHarness,
) -> None:
    base = f"{harness.host}/moving-base:v1"
    await record_build(
        harness, BuildInputs(bases=(BaseImage(base, harness.push("moving-base", "1")),))
    )
    assert await admission_warnings(harness) == ()
    harness.push("moving-base", "2")
    assert await admission_warnings(harness) == (
        f"web was not rebuilt: the base image {base} has changed. "
        "To rebuild, run: mill git sync app --no-cache",
    )


@pytest.mark.slow
async def test_changed_secret_is_reported_and_invalidates_the_cache(
    harness: AdmissionHarness,
) -> None:
    build = 'secrets = ["npm"]'
    harness.set_secret("npm", "old")
    admitted = await harness.admission.admit(harness.cluster.state, deploy_request(build))
    await record_build(harness, BuildInputs(secrets=(PinnedSecretVersion("npm", 1),)), build)
    assert await admission_warnings(harness, build) == ()
    assert secrets_newer_than_build_cache(harness.cluster.state, admitted.unbuilt_specs[0]) == []
    harness.set_secret("npm", "new")
    assert "the build secret npm has changed" in (await admission_warnings(harness, build))[0]
    assert secrets_newer_than_build_cache(harness.cluster.state, admitted.unbuilt_specs[0]) == [
        "npm"
    ]


@pytest.mark.parametrize(
    ("inputs", "reason"),
    [
        (None, "its base images are not recorded"),
        (BuildInputs(commit="c1"), "its SOURCE_COMMIT is still c1"),
        (BuildInputs(downloads=True), "adds a URL"),
    ],
)
async def test_other_inputs_are_reported(
    harness: AdmissionHarness, inputs: BuildInputs | None, reason: str
) -> None:
    await record_build(harness, inputs)
    assert reason in (await admission_warnings(harness))[0]


async def test_no_cache_builds_an_image_that_exists(harness: AdmissionHarness) -> None:
    await record_build(harness, None)
    admitted = await harness.admission.admit(
        harness.cluster.state, deploy_request(origin=replace(GIT_ORIGIN, no_cache=True))
    )
    assert [spec.name for spec in admitted.unbuilt_specs] == ["web"]
    assert admitted.start.warnings == ()

"""A build that produces the running image replaces no container and runs no task."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_deploys import RETAINED_REVISIONS, count_deploy_changes
from reconciler.fsm.state_records import Deploy, DeployTrigger, Source
from reconciler.plan.releases.rollback_targets import find_service_rollback_target
from tests.executor.admission_harness import AdmissionHarness
from tests.executor.leader.built_images import (
    NEW,
    OLD,
    SAME,
    WEB,
    admit_built,
    build_in_deploy,
    install,
)

pytestmark = pytest.mark.asyncio(loop_scope="session")

MIGRATE = 'task "migrate" {{\n build {{ }}\n cpu = 0.1\n {}\n}}\n'
VOLUME = 'volume "data" { path = "/data"; size = "10M" }'


def commit(content: str, web: str = "", task: str | None = None) -> DeployRequest:
    text = WEB.format(web) + ("" if task is None else MIGRATE.format(task))
    return DeployRequest(
        files={"app.mill": text.encode(), "./": content.encode()},
        origin=DeployTrigger(kind="git", source="app", commit=content),
    )


def finish(harness: AdmissionHarness, deploy: Deploy) -> None:
    for command in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        harness.cluster.submit(command(deploy.id))


@pytest.mark.parametrize("web", ["replicas = 2", VOLUME, 'route "a.example.com" { }'])
@pytest.mark.parametrize("run", ["before", "after"])
async def test_commit_with_same_image_keeps_containers_and_skips_task(
    harness: AdmissionHarness, web: str, run: str
) -> None:
    await install(harness, commit("f1", web, f'run = "{run}"'))
    running = harness.cluster.live_alloc_nodes("web")
    deploy = await build_in_deploy(harness, commit("f2", web, f'run = "{run}"'), SAME)
    assert [task.run for task in deploy.tasks] == [""]
    finish(harness, deploy)
    assert harness.cluster.live_alloc_nodes("web") == running


async def test_commit_with_same_image_and_more_replicas_starts_only_those(
    harness: AdmissionHarness,
) -> None:
    await install(harness, commit("f1"))
    deploy = await build_in_deploy(harness, commit("f2", "replicas = 3"), SAME)
    assert [bool(slot.keep) for slot in deploy.changes[0].slots] == [True, False, False]


@pytest.mark.parametrize(("setting", "digest"), [("", NEW), ('command = ["other"]', SAME)])
async def test_commit_with_other_image_or_setting_is_deployed_in_full(
    harness: AdmissionHarness, setting: str, digest: str
) -> None:
    await install(harness, commit("f1", "", 'run = "before"'))
    deploy = await build_in_deploy(
        harness, commit("f2", setting, f'run = "before"\n{setting}'), digest
    )
    assert [slot.keep for slot in deploy.changes[0].slots] == [""]
    assert deploy.tasks[0].run == "before"


async def test_pull_always_with_same_image_changes_nothing(harness: AdmissionHarness) -> None:
    request = commit("f1", 'pull = "always"', 'pull = "always"\nrun = "before"')
    await install(harness, request)
    start = (await admit_built(harness, request, SAME)).start
    assert (start.changes, start.tasks) == ((), ())
    assert count_deploy_changes(await build_in_deploy(harness, request, SAME)) == 0


async def test_build_before_deploy_with_same_image_keeps_containers_and_skips_task(
    harness: AdmissionHarness,
) -> None:
    await install(harness, commit("f1", VOLUME, 'run = "before"'))
    start = (await admit_built(harness, commit("f2", VOLUME, 'run = "before"'), SAME)).start
    assert [slot.keep for slot in start.changes[0].slots] == [
        *harness.cluster.live_alloc_nodes("web")
    ]
    assert [task.run for task in start.tasks] == [""]


async def test_image_that_was_just_built_gets_no_warning_about_its_reuse(
    harness: AdmissionHarness,
) -> None:
    await install(harness, commit("f1"))
    assert "not rebuilt" not in str((await admit_built(harness, commit("f2"), NEW)).start.warnings)


async def test_rollback_after_many_commits_with_same_image_finds_the_previous_image(
    harness: AdmissionHarness,
) -> None:
    await install(harness, commit("f0"), OLD)
    await install(harness, commit("f1"))
    for number in range(RETAINED_REVISIONS + 1):
        finish(harness, await build_in_deploy(harness, commit(f"a{number}"), SAME))
    state = harness.cluster.state
    assert find_service_rollback_target(state, state.services["web"], None)[0].digest == OLD


def source_commit(content: str, web: str = "", **fields: object) -> DeployRequest:
    return replace(commit(content, web, 'run = "before"'), owner="app", prune=True, **fields)


async def install_hotfix(harness: AdmissionHarness) -> None:
    harness.cluster.submit(c.PutSource(Source(name="app", url="/srv/app")))
    await install(harness, source_commit("f1"), OLD)
    # Without an owner it is a manual change; the origin only spares the upload of a context.
    await install(harness, commit("fix", 'user = "1"', 'run = "before"'), SAME)


async def test_commit_with_image_and_settings_of_the_last_commit_keeps_hotfixes(
    harness: AdmissionHarness,
) -> None:
    await install_hotfix(harness)
    before = harness.cluster.state
    for content in ("readme-1", "readme-2"):
        deploy = await build_in_deploy(harness, source_commit(content), OLD)
        assert [warning.partition(":")[0] for warning in deploy.warnings] == [
            "web keeps its hotfix",
            "migrate keeps its hotfix",
        ]
        finish(harness, deploy)
    state = harness.cluster.state
    assert (state.services, state.tasks) == (before.services, before.tasks)
    # The image may also be known without a build, as after staging.
    start = (await admit_built(harness, source_commit("readme-3"), OLD)).start
    assert (start.changes, start.tasks) == ((), ())


@pytest.mark.parametrize(
    ("request_", "digest"),
    [
        (source_commit("f2"), NEW),
        (source_commit("f2", 'stop_timeout = "1m"'), OLD),
        (source_commit("f2", discard_hotfix=True), OLD),
        (source_commit("f2", discards=("web",)), OLD),
        (source_commit("f2", 'user = "1"'), SAME),
    ],
)
async def test_commit_with_other_image_or_setting_or_a_discard_ends_the_hotfix(
    harness: AdmissionHarness, request_: DeployRequest, digest: str
) -> None:
    await install_hotfix(harness)
    (change,) = (await build_in_deploy(harness, request_, digest)).changes
    assert (change.action, change.digest, change.diverged) == ("update", digest, False)

"""A source's commit must not redeploy a failed version or discard a hotfix by itself."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.admission.git_commit_safety_checks import (
    HotfixWouldBeLostError,
    VersionAlreadyRolledBackError,
)
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, DeployTrigger
from reconciler.versioned_structs import FORMAT
from tests.executor.admission_harness import AdmissionHarness, service_manifest

pytestmark = pytest.mark.asyncio(loop_scope="session")

GIT_FIELDS: dict[str, object] = {
    "owner": "repo",
    "prune": True,
    "origin": DeployTrigger(kind="git", source="repo", commit="a" * 40),
}
FAILING_WEB = service_manifest("web", extra='  user = "7"')


async def _deploy_and_roll_back(
    harness: AdmissionHarness, text: str, failure: DeployFailure
) -> str:
    admitted = await harness.admit(text, **GIT_FIELDS)
    assert isinstance(admitted, AdmittedDeploy)
    for store in admitted.store_commands:
        harness.cluster.submit(store)
    deploy = harness.cluster.submit(admitted.start).active_deploy
    harness.cluster.submit(c.RollBackDeploy(deploy, failure))
    harness.cluster.submit(
        c.EndRollback(deploy, "cancelled" if failure.cancelled else "rolled_back")
    )
    return deploy


async def test_unrelated_commit_does_not_redeploy_rolled_back_version(harness: AdmissionHarness):
    await harness.deploy(service_manifest("web"), **GIT_FIELDS)
    deploy = await _deploy_and_roll_back(
        harness, FAILING_WEB, DeployFailure(reason="web exited with code 3", service="web")
    )
    with pytest.raises(
        VersionAlreadyRolledBackError, match=f"rolled back by deploy {deploy}: web exited"
    ) as caught:
        await harness.admit(FAILING_WEB + service_manifest("api"), **GIT_FIELDS)
    assert caught.value.hint.endswith("mill git sync repo --retry")
    assert isinstance(
        await harness.admit(FAILING_WEB + service_manifest("api"), **GIT_FIELDS, retry=True),
        AdmittedDeploy,
    )
    assert isinstance(
        await harness.admit(service_manifest("web") + service_manifest("api"), **GIT_FIELDS),
        AdmittedDeploy,
    )


async def test_only_the_failed_service_blocks_a_commit(harness: AdmissionHarness):
    await _deploy_and_roll_back(
        harness,
        FAILING_WEB + service_manifest("api"),
        DeployFailure(reason="web is ill", service="web"),
    )
    await harness.deploy(service_manifest("web") + service_manifest("api"), **GIT_FIELDS)


@pytest.mark.parametrize(
    "failure",
    [
        DeployFailure(reason="node-1 is lost", service="web", has_external_cause=True),
        DeployFailure(reason="cancelled", cancelled=True),
    ],
)
async def test_external_failure_does_not_block_a_version(
    harness: AdmissionHarness, failure: DeployFailure
):
    await _deploy_and_roll_back(harness, FAILING_WEB, failure)
    await harness.deploy(FAILING_WEB, **GIT_FIELDS)


async def test_hotfix_survives_pruning_of_deploy_history(harness: AdmissionHarness):
    nodes = {
        name: replace(node, format=FORMAT) for name, node in harness.cluster.state.nodes.items()
    }
    harness.cluster.state = replace(harness.cluster.state, nodes=nodes)
    await harness.deploy(service_manifest("web") + service_manifest("api"), **GIT_FIELDS)
    await harness.deploy(service_manifest("web", extra='  user = "8"'))
    await harness.deploy(service_manifest("api", extra='  user = "8"'))
    harness.cluster.submit(c.Trim(harness.cluster.state.time_ms + 1))
    harness.cluster.state = replace(harness.cluster.state, deploys={})
    admitted = await harness.deploy(
        service_manifest("web") + service_manifest("api") + service_manifest("new"), **GIT_FIELDS
    )
    assert [(change.service, change.action) for change in admitted.start.changes] == [
        ("new", "create")
    ]
    assert {
        name for name, service in harness.cluster.state.services.items() if service.diverged
    } == {"web", "api"}
    await harness.deploy(
        service_manifest("web") + service_manifest("api") + service_manifest("new"),
        **GIT_FIELDS,
        discards=("web",),
    )
    live = harness.cluster.state.live_spec
    assert (live("web").user, live("api").user) == ("", "8")


async def test_version_is_unblocked_after_successful_retry(harness: AdmissionHarness):
    await _deploy_and_roll_back(
        harness, FAILING_WEB, DeployFailure(reason="web is ill", service="web")
    )
    await harness.deploy(FAILING_WEB, **GIT_FIELDS, retry=True)
    await harness.deploy(service_manifest("web"), **GIT_FIELDS)
    await harness.deploy(FAILING_WEB, **GIT_FIELDS)


async def test_manual_deploy_of_rolled_back_version_is_allowed(harness: AdmissionHarness):
    await _deploy_and_roll_back(
        harness, FAILING_WEB, DeployFailure(reason="web is ill", service="web")
    )
    await harness.deploy(FAILING_WEB)


async def test_commit_that_removes_hotfixed_service_requires_confirmation(
    harness: AdmissionHarness,
):
    await harness.deploy(service_manifest("web") + service_manifest("api"), **GIT_FIELDS)
    await harness.deploy(service_manifest("web", extra='  user = "9"'))
    with pytest.raises(
        HotfixWouldBeLostError, match="web would be removed, and manual changes would be lost"
    ):
        await harness.admit(service_manifest("api"), **GIT_FIELDS)
    await harness.deploy(service_manifest("api"), **GIT_FIELDS, discard_hotfix=True)
    assert "web" not in harness.cluster.state.services


async def test_discarded_hotfix_is_replaced_by_branch_version(harness: AdmissionHarness):
    await harness.deploy(service_manifest("web"), **GIT_FIELDS)
    await harness.deploy(service_manifest("web", extra='  user = "9"'))
    await harness.deploy(service_manifest("web"), **GIT_FIELDS)
    assert harness.cluster.state.live_spec("web").user == "9"
    await harness.deploy(service_manifest("web"), **GIT_FIELDS, discard_hotfix=True)
    assert not harness.cluster.state.live_spec("web").user
    assert not harness.cluster.state.services["web"].diverged

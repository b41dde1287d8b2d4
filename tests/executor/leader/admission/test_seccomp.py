"""Which services get mill's seccomp profile, and when."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.alloc_status import describe_container_exit
from reconciler.executor.rpc.messages import AllocReport
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.helpers import COMMIT, deploy_without_field

pytestmark = pytest.mark.asyncio(loop_scope="session")


def live_seccomp(harness: AdmissionHarness, name: str = "web") -> str:
    spec = harness.cluster.state.live_spec(name)
    assert spec is not None
    return spec.seccomp


async def test_existing_service_gets_seccomp_profile_with_its_next_containers(
    harness: AdmissionHarness,
) -> None:
    await deploy_without_field(harness, "seccomp", service_manifest())
    assert live_seccomp(harness) == ""
    assert (await harness.admit(service_manifest())).start.changes == ()
    await harness.deploy(service_manifest(extra="replicas = 2"))
    assert live_seccomp(harness) == "", "a scale starts none of them anew"
    admitted = await harness.deploy(service_manifest(extra='replicas = 2\nuser = "1"'))
    assert [(c.field, c.new) for c in admitted.view.services[0].changes] == [
        ("user", "1"),
        ("seccomp", "default"),
    ]
    assert (
        await harness.admit(service_manifest(extra='replicas = 2\nuser = "1"'))
    ).start.changes == ()
    harness.execute(await harness.rollback("web", None, COMMIT))
    assert live_seccomp(harness) == "", "a rollback brings what ran"


async def test_commit_from_before_seccomp_profile_keeps_hotfix(harness: AdmissionHarness) -> None:
    await deploy_without_field(harness, "seccomp", service_manifest(), owner="shop", origin=COMMIT)
    await harness.deploy(service_manifest(extra='user = "1"'))
    assert live_seccomp(harness) == "default"
    assert (
        await harness.admit(service_manifest(), owner="shop", origin=COMMIT)
    ).start.changes == ()


async def test_program_that_needs_unconfined_gets_hint_in_plan_and_on_exit(
    harness: AdmissionHarness,
) -> None:
    browser = service_manifest(extra='command = ["chromium", "--headless"]')
    (warning,) = (await harness.admit(browser)).start.warnings
    assert 'set seccomp = "unconfined"' in warning
    for more in (
        'command = ["chromium", "--no-sandbox"]',
        'command = ["serve"]',
        'command = ["chromium"]\nseccomp = "unconfined"',
    ):
        assert (await harness.admit(service_manifest(extra=more))).start.warnings == ()
    await harness.deploy(service_manifest())
    spec = harness.cluster.state.live_spec("web")
    ended = AllocReport(
        alloc="a",
        phase="exited",
        exit_code=1,
        tail=("unshare: unshare(0x10000000): Operation not permitted", "giving up"),
    )
    assert 'set seccomp = "unconfined"' in describe_container_exit(ended, spec)
    mode = replace(ended, tail=("chown: /data: Operation not permitted",))
    assert describe_container_exit(mode, spec) == "exited with code 1"

"""Every way to deploy passes the same stages of admission."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.executor.leader.admission.authorize_stage import authorize
from reconciler.executor.leader.admission.change_requests import (
    AnyDeployRequest,
    RestartRequest,
    RollbackRequest,
    ScaleRequest,
    SourceRollbackRequest,
)
from reconciler.executor.leader.admission.source_protection import SourceProtectedError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, ReleaseGates
from reconciler.language.preview_rewriting import PreviewNamespace
from reconciler.versioned_structs import OLDEST_PEER_FORMAT
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.helpers import push

pytestmark = pytest.mark.asyncio(loop_scope="session")


def make_manifest(user: int) -> str:
    """Return a manifest that needs format 8, because it has a project."""
    return 'project = "a"\n' + service_manifest(extra=f'user = "{user}"\nstop_signal = "SIGINT"')


FILES = {"app.mill": make_manifest(3).encode()}
COMMIT = DeployTrigger(kind="git", source="shop", commit="3" * 40)
PREVIEW = PreviewNamespace(name="shop-x", parent_source="shop", slug="x", ref="x", domain="p.test")
REQUESTS = {
    "by hand": DeployRequest(files=FILES),
    "commit": DeployRequest(files=FILES, owner="shop", origin=COMMIT),
    "preview": DeployRequest(
        files=FILES, owner="shop-x", origin=replace(COMMIT, source="shop-x"), preview=PREVIEW
    ),
    "rollback": RollbackRequest("web-a", None, DeployTrigger(kind="rollback")),
    "source rollback": SourceRollbackRequest("shop", "", DeployTrigger(kind="rollback")),
    "restart": RestartRequest(["web-a"], DeployTrigger(kind="restart")),
    "scale": ScaleRequest("web-a", 2, DeployTrigger(kind="scale")),
}


@pytest.mark.parametrize("deploy", REQUESTS.values(), ids=REQUESTS)
async def test_every_way_to_deploy_is_refused_by_the_same_authorize(
    harness: AdmissionHarness, deploy: AnyDeployRequest
) -> None:
    await push(harness, "1", make_manifest(1))
    await push(harness, "2", make_manifest(2))
    state = harness.cluster.state
    assert (await harness.admission.admit(state, deploy)).start.changes
    nodes = {name: replace(node, format=OLDEST_PEER_FORMAT) for name, node in state.nodes.items()}
    for admit in (harness.admission.admit, harness.admission.admit_dry_run):
        with pytest.raises(MillError, match="requires a newer version") as caught:
            await admit(replace(state, nodes=nodes), deploy)
        assert authorize.__code__ in [entry.frame.code.raw for entry in caught.traceback]


async def test_protection_set_during_admission_applies_to_the_request(
    harness: AdmissionHarness,
) -> None:
    await push(harness, "1", make_manifest(1))
    earlier = harness.cluster.state
    harness.cluster.submit(c.SetReleaseGates("shop", ReleaseGates(protected=True)))
    with pytest.raises(SourceProtectedError):
        await harness.admission.admit(earlier, REQUESTS["by hand"])

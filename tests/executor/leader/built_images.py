from __future__ import annotations

from msgspec.structs import replace

from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.builds import revise_deploy_command_after_builds
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import Deploy
from reconciler.versioned_structs import FORMAT
from tests.executor.admission_harness import AdmissionHarness

OLD, SAME, NEW = (f"sha256:{digit * 64}" for digit in "012")
WEB = 'service "web" {{\n build {{ }}\n port = 80\n cpu = 0.1\n {}\n}}\n'


def set_format(harness: AdmissionHarness, format_: int) -> None:
    for node in harness.cluster.state.nodes.values():
        harness.cluster.submit(
            c.RegisterNode(
                name=node.name,
                number=node.number,
                api="",
                agent="",
                cpu_milli=node.cpu_milli,
                memory_bytes=node.memory_bytes,
                format=format_,
            )
        )


async def admit_built(
    harness: AdmissionHarness, request: DeployRequest, digest: str
) -> AdmittedDeploy:
    """Admit the request as `mill deploy` does, after its build."""
    unbuilt = (await harness.admission.admit(harness.cluster.state, request)).unbuilt_specs
    admitted = await harness.admission.admit(
        harness.cluster.state, request, {spec.image: digest for spec in unbuilt}
    )
    for store in admitted.store_commands:
        harness.cluster.submit(store)
    return admitted


async def install(harness: AdmissionHarness, request: DeployRequest, digest: str = SAME) -> None:
    """Deploy the request to completion, without running its tasks."""
    set_format(harness, FORMAT)
    start = (await admit_built(harness, request, digest)).start
    harness.cluster.run_deploy(
        replace(start, tasks=tuple(replace(task, run="") for task in start.tasks))
    )


async def build_in_deploy(harness: AdmissionHarness, request: DeployRequest, digest: str) -> Deploy:
    """Start the request as a source does, and return the deploy after its build."""
    cluster = harness.cluster
    admitted = await harness.admission.admit(cluster.state, request)
    for command in (*admitted.store_commands, admitted.start):
        cluster.submit(command)
    deploy_id = cluster.state.active_deploy
    cluster.submit(c.FinishBuild(deploy_id, "web", admitted.unbuilt_specs[0].image, digest, 1))
    if revision := revise_deploy_command_after_builds(
        cluster.state, cluster.state.deploys[deploy_id]
    ):
        cluster.submit(revision)
    return cluster.state.deploys[deploy_id]

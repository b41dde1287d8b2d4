"""Helpers that several test modules share."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.rpc.messages import ProbeConfig
from reconciler.fsm import commands as c
from reconciler.fsm.commands import StartDeploy
from reconciler.fsm.state_records import Deploy, DeployTrigger, ServiceChange, Source
from reconciler.language.spec import (
    ServiceSpec,
    decode_service_spec,
    decode_task_spec,
    encode_canonical_spec,
    spec_hash,
)
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import DesiredService
from reconciler.plan.spec_commands import build_store_spec_commands
from tests.executor.admission_harness import AdmissionHarness
from tests.executor.world import ExecutorCluster


def record_push(harness: AdmissionHarness, repository: str, tag: str, digest: str) -> None:
    harness.cluster.submit(
        c.PushImage(
            repository=repository, tag=tag, digest=digest, size_bytes=1, nodes=("node-1", "node-2")
        )
    )


def deploy_of(service: str) -> Deploy:
    changes = (ServiceChange(service=service, action="update"),)
    return Deploy(id="d-1", changes=changes, origin=DeployTrigger(), started_ms=0, deadline_ms=0)


async def push(
    harness: AdmissionHarness, digit: str, text: str, **fields: object
) -> AdmittedDeploy:
    if "shop" not in harness.cluster.state.sources:
        harness.cluster.submit(c.PutSource(Source(name="shop", url="file:///shop")))
    sha = digit * 40
    admitted = await harness.deploy(
        text,
        owner="shop",
        prune=True,
        **fields,
        origin=DeployTrigger(kind="git", source="shop", commit=sha, subject=f"Commit {digit}"),
    )
    harness.cluster.submit(c.RecordSourcePoll(name="shop", status="synced", head=sha, applied=sha))
    return admitted


async def start_planned_deploy(w: ExecutorCluster, spec: ServiceSpec) -> str:
    await w.ledger.propose_command(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec)))
    plan = make_deploy_plan([DesiredService(spec, "sha256:" + "0" * 64)], w.ledger.state)
    start = c.StartDeploy(changes=plan.changes, origin=DeployTrigger(), budget_ms=60_000)
    return f"d-{await w.ledger.propose_command(start)}"


COMMIT = DeployTrigger(kind="git", source="shop", commit="1" * 40)


async def deploy_without_field(
    harness: AdmissionHarness, spec_field: str, text: str, **fields: object
) -> None:
    """Deploy a manifest as a version did whose specs lacked `spec_field`."""
    admitted = await harness.admit(text, **fields)
    start = msgspec.msgpack.encode(admitted.start)
    for store in admitted.store_commands:
        decode = decode_task_spec if store.kind == "task" else decode_service_spec
        spec = replace(decode(store.data), **{spec_field: ""})
        start = start.replace(store.spec_hash.encode(), spec_hash(spec).encode())
        harness.cluster.submit(*build_store_spec_commands(spec_hash(spec), spec))
    harness.cluster.run_deploy(msgspec.msgpack.decode(start, type=StartDeploy))


HTTP_PROBE = ProbeConfig(kind="http", path="/health")

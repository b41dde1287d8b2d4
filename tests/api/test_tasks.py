"""Tests for listing tasks, waiting for and stopping runs, and their permissions."""

from __future__ import annotations

import asyncio

import httpx

from reconciler.api.calls.tasks import ShowTaskOrRun
from reconciler.api.client import Client
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, TaskChange
from reconciler.language.spec import TaskSpec, encode_canonical_spec, spec_hash
from reconciler.ledger.replicated_state import Ledger
from tests.api.cluster import TOKENS, ApiTestCluster

REPORT_TASK = TaskSpec(
    name="report", image="registry.test/report:v1", schedule="0 7 * * *", command=("rake", "report")
)
DIGEST = "sha256:" + "a" * 64


async def _deploy_task(ledger: Ledger, spec: TaskSpec = REPORT_TASK) -> None:
    key = spec_hash(spec)
    await ledger.propose_command(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec), kind="task"))
    index = await ledger.propose_command(
        c.StartDeploy(
            changes=(),
            origin=DeployTrigger(),
            budget_ms=1,
            tasks=(
                TaskChange(
                    task=spec.name, action="create", spec_hash=key, digest=DIGEST, to_revision=1
                ),
            ),
        )
    )
    for command in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        await ledger.propose_command(command(f"d-{index}"))
    await ledger.propose_command(
        c.AdvanceTaskSchedule(
            task=spec.name, revision=1, was_ms=0, last_due_ms=1, next_due_ms=1_797_620_400_000
        )
    )


async def _start_run(ledger: Ledger, run: str, spec: TaskSpec = REPORT_TASK) -> None:
    await ledger.propose_command(
        c.StartRun(run=run, name=spec.name, spec_hash=spec_hash(spec), digest=DIGEST, node="node-1")
    )
    await ledger.propose_command(c.SetRunStatus(run=run, status="running", was="pending"))


async def test_task_shows_next_due_time_and_last_run_result(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    ledger = cluster.nodes[0].ledger
    await _deploy_task(ledger)
    await _start_run(ledger, "report-1")
    waiting = asyncio.create_task(api.get("/v1/tasks/report-1?wait=30s"))
    await ledger.propose_command(
        c.SetRunStatus(
            run="report-1",
            status="failed",
            was="running",
            exit_code=3,
            reason="exited with code 3",
            logs=("no such table",),
            ran_ms=0,
        )
    )
    ended = (await waiting).json()
    assert (ended["status"], ended["exit_code"], ended["logs"]) == ("failed", 3, ["no such table"])
    body = (await api.get("/v1/tasks")).json()
    [row] = body["tasks"]
    assert (row["name"], row["schedule"], row["next_due"], row["last"]["id"]) == (
        "report",
        "0 7 * * *",
        "2026-12-18T19:00:00.000Z",
        "report-1",
    )
    assert [run["command"] for run in body["runs"]] == ["rake report"]
    assert [run["id"] for run in (await api.get("/v1/tasks/report")).json()["runs"]] == ["report-1"]
    assert (await api.get("/v1/tasks/nobody")).status_code == 404


async def test_hint_for_a_task_leads_to_a_pause_that_its_token_may_set(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    async def make_client(service: str) -> httpx.AsyncClient:
        body = {"role": "deploy", "services": [service], "name": "ada"}
        return cluster.client(token=(await api.post("/v1/tokens", json=body)).json()["token"])

    await _deploy_task(cluster.nodes[0].ledger)
    refused = await api.post("/v1/services/report/scale", json={"replicas": 0})
    assert refused.json()["hint"].endswith("mill tasks report --pause")
    assert (await (await make_client("web")).post("/v1/tasks/report/pause")).status_code == 403
    ada = await make_client("report")
    task = (await ada.post("/v1/tasks/report/pause", params={"reason": "wrong totals"})).json()
    assert (task["paused"]["by"], task["paused"]["reason"]) == ("ada", "wrong totals")
    assert task["next_due"] is None
    assert "paused" not in (await ada.post("/v1/tasks/report/resume")).json()
    assert (await api.post("/v1/tasks/nobody/pause")).status_code == 404


async def test_stopping_or_spawning_a_run_requires_access_to_its_task(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    ledger = cluster.nodes[0].ledger
    await _deploy_task(ledger)
    await _start_run(ledger, "report-1")
    created = (await api.post("/v1/tokens", json={"role": "deploy", "services": ["web"]})).json()
    other = cluster.client(token=created["token"])
    assert (await other.delete("/v1/tasks/report-1")).status_code == 403
    assert (await other.post("/v1/tasks/spawn", json={"task": "report"})).status_code == 403
    assert (await other.post("/v1/tasks/spawn", json={"image": "x/y"})).status_code == 403
    assert (await api.delete("/v1/tasks/report-1")).json()["status"] == "stopping"
    assert "stopped by" in ledger.state.runs["report-1"].reason
    missing = await api.delete("/v1/tasks/report-2")
    assert (missing.status_code, missing.json()["hint"]) == (404, "list them with: mill tasks")
    assert (await api.post("/v1/tasks/spawn", json={"tusk": "report"})).status_code == 422


async def test_client_gets_a_task_or_a_run_from_one_call(
    cluster: ApiTestCluster,
) -> None:
    await _deploy_task(cluster.nodes[0].ledger)
    await _start_run(cluster.nodes[0].ledger, "report-1")
    async with Client([cluster.nodes[0].url], TOKENS["admin"]) as client:
        task = await client.call(ShowTaskOrRun("report"))
        assert [run.id for run in task.runs] == ["report-1"]
        assert (await client.call(ShowTaskOrRun("report-1"))).status == "running"

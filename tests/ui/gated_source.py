from __future__ import annotations

import httpx

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import GateState, GateVerdict, ReleaseGates, Source
from tests.api.cluster import ApiTestCluster
from tests.ui.conftest import XSS_PAYLOAD, sign_in

GATES = ReleaseGates(checks=("test",), window="* 9-15 * * 1-4", approval=True)
FIRST, SECOND = "a" * 40, "c" * 40


async def add_source(cluster: ApiTestCluster, **fields: object) -> None:
    ledger = cluster.nodes[0].ledger
    await ledger.propose_command(
        c.PutSource(Source(name="prod", url="https://git.example.com/app.git", **fields))
    )


async def hold_at_gates(cluster: ApiTestCluster, commit: str, gates: ReleaseGates = GATES) -> None:
    states = (
        GateState("checks", True, f"passed: {XSS_PAYLOAD}"),
        GateState("window", False, "opens on Monday at 09:00"),
        GateState("approval", False, "needs approval"),
    )
    verdict = GateVerdict(commit=commit, subject=XSS_PAYLOAD, author=XSS_PAYLOAD, states=states)
    propose = cluster.nodes[0].ledger.propose_command
    await propose(c.RecordGateVerdict(source="prod", gates=gates, verdict=verdict))
    await propose(c.RecordSourcePoll(name="prod", status="gated", head=commit))


async def sign_in_as(cluster: ApiTestCluster, role: str) -> httpx.AsyncClient:
    created = await cluster.client().post("/v1/tokens", json={"role": role, "name": role})
    return await sign_in(cluster, token=created.json()["token"])

"""Helpers that several test modules share."""

from __future__ import annotations

import hashlib
import hmac

import httpx

from reconciler.fsm import commands as c
from tests.api.cluster import ApiTestCluster


async def move_allocation(cluster: ApiTestCluster, alloc: str, to: str) -> None:
    """Move an allocation as the leader would: start a replacement on node `to`, then stop the
    original.
    """
    propose, state = cluster.nodes[0].ledger.propose_command, cluster.nodes[0].state
    old = state.allocations[alloc]
    new = f"{old.service}-moved{len(state.allocations)}"
    await propose(
        c.ScheduleAlloc(alloc=new, service=old.service, node=to, slot=old.slot, replaces=alloc)
    )
    for was, status in (("pending", "starting"), ("starting", "running"), ("running", "healthy")):
        await propose(c.SetAllocStatus(alloc=new, status=status, was=was))
    await propose(c.StopReplacedAlloc(alloc=alloc, successor=new, was="healthy"))
    await propose(c.SetAllocStatus(alloc=alloc, status="stopped", was="stopping"))


PUSH_BODY = b'{"ref": "refs/heads/main"}'


def signature_headers(secret: str, body: bytes = PUSH_BODY) -> dict[str, str]:
    return {
        "x-hub-signature-256": "sha256="
        + hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()
    }


async def add_source(api: httpx.AsyncClient, name: str = "shop") -> str:
    response = await api.post("/v1/sources", json={"name": name, "url": "https://git.test/x.git"})
    secret: str = response.json()["webhook_secret"]
    return secret

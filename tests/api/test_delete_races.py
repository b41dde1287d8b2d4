"""Deleting a resource that vanishes during the request is 404, as if it had been gone before."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.ledger.replicated_state import ProposalRejectedError
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import ApiTestCluster, running_cluster


@pytest.mark.parametrize("kind", ["secrets", "tokens", "sources", "nodes"])
async def test_loser_of_two_deletes_gets_404(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster(3, format=FORMAT) as cluster:
        api = cluster.client(1)
        await api.put("/v1/secrets/db", json={"value": "text"})
        await api.post("/v1/sources", json={"name": "shop", "url": "https://git.test/shop.git"})
        token = (await api.post("/v1/tokens", json={"role": "read"})).json()["id"]
        name = {"secrets": "db", "tokens": token, "sources": "shop", "nodes": "node-3"}[kind]
        append = cluster.log.append

        def append_twice(entry: bytes) -> tuple[int, object]:
            append(entry)
            return append(entry)

        monkeypatch.setattr(cluster.log, "append", append_twice)
        raced, repeated = [await api.delete(f"/v1/{kind}/{name}") for _ in range(2)]
    assert (raced.status_code, repeated.status_code) == (404, 404), raced.text
    assert raced.json()["type"] == repeated.json()["type"]


@pytest.mark.parametrize(
    "command",
    [
        c.DeleteVolume("gone"),
        c.MarkVolumeLost("gone"),
        c.BindSecretToRegistries("gone", ("ghcr.io",)),
        c.SetPreviews("gone", None),
        c.SetRunStatus(run="gone", status="stopping", was="running"),
        c.FinishDeploy("d-99"),
    ],
    ids=lambda command: type(command).__name__,
)
async def test_command_on_a_missing_resource_is_404(
    cluster: ApiTestCluster, command: c.AnyCommand
) -> None:
    with pytest.raises(ProposalRejectedError) as rejected:
        await cluster.nodes[0].ledger.propose_command(command)
    assert rejected.value.status == 404

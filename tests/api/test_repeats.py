"""`Idempotency-Key`: a repeat is the same request, of the same caller, for the same thing."""

from __future__ import annotations

import httpx
import pytest

from tests.api.admitting import ONE_LOOP, TEXT, Admits, admits, reader
from tests.api.cluster import upgrade

__all__ = ["admits", "reader"]
pytestmark = ONE_LOOP

WEB, API = (f'service "{name}" {{ image = "x.test/{name}:1" }}' for name in ("web", "api"))
KEYED = {"idempotency-key": "run-42"}


async def asked(api: httpx.AsyncClient, text: str, query: str = "") -> httpx.Response:
    return await api.post(f"/v1/deploy?detach=true{query}", content=text, headers=TEXT | KEYED)


async def test_two_callers_with_one_key_make_two_deploys(admits: Admits) -> None:
    await upgrade(admits.cluster.nodes[0].ledger)
    assert (await admits.deploy(WEB)).status_code == 202  # without a key: nobody's repeat
    first = await asked(await admits.holder(role="deploy"), WEB)
    assert "\n" in admits.cluster.nodes[0].state.deploys[first.json()["id"]].key
    await admits.end(first.json()["id"])
    second = await asked(await admits.holder(role="deploy"), API)
    assert (second.status_code, second.json()["id"] == first.json()["id"]) == (202, False)


async def test_another_wish_under_the_same_key_is_refused(
    admits: Admits, subtests: pytest.Subtests
) -> None:
    await upgrade(admits.cluster.nodes[0].ledger)
    api = admits.api
    first = await asked(api, WEB)
    await admits.end(first.json()["id"])
    assert (await asked(api, WEB, "&timeout=5m")).json()["id"] == first.json()["id"]
    for text, query in ((API, ""), (WEB, "&prune=true"), (WEB, "&var=A=b")):
        with subtests.test(text=text, query=query):
            other = await asked(api, text, query)
            assert other.status_code == 422
            assert "Idempotency-Key" in other.json()["detail"]
    for verb, body, another in (("scale", {"replicas": 2}, {"replicas": 3}),
                                ("restart", None, None), ("rollback", {"to": 1}, {"to": 2})):
        with subtests.test(verb=verb):
            path = f"/v1/services/web/{verb}?detach=true"
            begun = await api.post(path, json=body, headers=KEYED)
            assert begun.status_code == 202, begun.text
            assert begun.json()["id"] != first.json()["id"]
            await admits.end(begun.json()["id"])
            again = await api.post(path, json=body, headers=KEYED)
            assert again.json()["id"] == begun.json()["id"]
            other = await api.post(path + ("" if another else "&also=api"), json=another,
                                   headers=KEYED)
            assert other.status_code == (422 if another else 404), other.text
    runs = [await api.post("/v1/tasks/spawn", headers=KEYED, json={
        "service": "web", "command": ["rake", what]}) for what in ("a", "a", "b")]
    assert [run.status_code for run in runs] == [201, 201, 422]
    assert runs[0].json()["id"] == runs[1].json()["id"]
    await api.put("/v1/secrets/a", json={"value": "one"}, headers=KEYED)
    assert (await api.put("/v1/secrets/a", json={"value": "two"}, headers=KEYED)).status_code == 422


async def test_a_repeat_finds_its_deploy_over_an_upgrade(admits: Admits) -> None:
    """Before it, and while an older node may lead, the log has the caller's bare key."""
    ledger, mine = admits.cluster.nodes[0].ledger, await admits.holder(role="deploy")
    (node,) = ledger.state.nodes.values()
    assert node.format < 5
    first = await asked(mine, WEB)
    assert ledger.state.deploys[first.json()["id"]].key == "run-42"
    await admits.end(first.json()["id"])
    await upgrade(ledger)
    assert (await asked(mine, WEB)).json()["id"] == first.json()["id"]
    others = await asked(await admits.holder(role="deploy"), WEB)
    assert others.json()["id"] != first.json()["id"]

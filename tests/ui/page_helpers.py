from __future__ import annotations

import html

import httpx

from tests.api.cluster import TOKENS, ApiTestCluster
from tests.ui.conftest import same_origin_headers


async def sign_in(cluster: ApiTestCluster, **token: object) -> httpx.AsyncClient:
    """Sign in on the follower, with a new token of these fields or else as the admin."""
    text = TOKENS["admin"]
    if token:
        text = (await cluster.client().post("/v1/tokens", json=token)).json()["token"]
    client = cluster.client(1, token=None)
    client.headers.update(same_origin_headers(client))
    response = await client.post("/login", data={"token": text})
    client.headers["cookie"] = response.headers["set-cookie"].partition(";")[0]
    return client


async def read_main(client: httpx.AsyncClient, path: str, **query: str) -> str:
    """Return the page's main element, unescaped, after checking that users' text was escaped."""
    response = await client.get(path, params=query)
    assert response.status_code == 200, response.text
    assert "<script>alert" not in response.text
    return html.unescape(response.text.partition("<main")[2].partition("</main>")[0])

"""The OpenAPI document matches the routes that the server serves."""

from __future__ import annotations

import json
import re

import httpx
import pytest

from reconciler.api.server.app import CALLS
from tests.api.cluster import ApiTestCluster


@pytest.mark.slow
async def test_every_route_is_described_and_every_description_is_routed(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    document = (await api.get("/v1/openapi.json")).json()
    described = {
        (method.upper(), path)
        for path, operations in document["paths"].items()
        for method in operations
    }
    routed = {path.template for path in cluster.nodes[0].server.api.router.routes}
    assert {path for _, path in described} == routed
    assert described == {(endpoint.method, endpoint.path) for endpoint in CALLS}
    for path in sorted(routed):
        # No path supports TRACE, so each responds with the methods that it really allows.
        response = await api.request("TRACE", re.sub(r"{\w+}", "x", path))
        assert response.status_code == 405
        allowed = {(method, path) for method in response.headers["allow"].split(", ")}
        assert allowed == {pair for pair in described if pair[1] == path}


async def test_openapi_document_is_complete_and_consistent(api: httpx.AsyncClient) -> None:
    document = (await api.get("/v1/openapi.json")).json()
    assert document["openapi"].startswith("3.1")
    referenced = set(re.findall(r'"#/components/schemas/(\w+)"', json.dumps(document)))
    assert referenced <= set(document["components"]["schemas"])
    ids = []
    for path, operations in document["paths"].items():
        for operation in operations.values():
            ids.append(operation["operationId"])
            in_path = {p["name"] for p in operation["parameters"] if p["in"] == "path"}
            assert in_path == set(re.findall(r"{(\w+)}", path))
            assert any(status.startswith(("2", "101")) for status in operation["responses"])
    assert len(ids) == len(set(ids))
    assert document["paths"]["/healthz"]["get"]["security"] == []
    assert "security" not in document["paths"]["/v1/status"]["get"]


async def test_openapi_lists_the_accepted_parameters_and_content_types(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    document = (await api.get("/v1/openapi.json")).json()
    parameters = document["paths"]["/v1/deploy"]["post"]["parameters"]
    names = {p["name"] for p in parameters if p["in"] == "query"}
    assert names == {
        "prune",
        "strategy",
        "timeout",
        "var",
        "detach",
        "wait",
        "no_cache",
        "refuse",
        "hold",
        "environment",
        "allow_unsafe",
    }
    content = document["paths"]["/v1/deploy"]["post"]["requestBody"]["content"]
    assert set(content) == {"text/plain", "multipart/form-data", "application/json"}
    status = document["paths"]["/v1/status"]["get"]["parameters"]
    assert [p["schema"]["enum"] for p in status if p["name"] == "stale"] == [["ok"]]


async def test_responses_match_their_openapi_schemas(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    """Every field that is sent is described, and every required field is sent."""
    document = (await api.get("/v1/openapi.json")).json()
    for path in (
        "/v1/status",
        "/v1/services",
        "/v1/nodes",
        "/v1/deploys",
        "/v1/secrets",
        "/v1/sources",
        "/v1/events",
        "/v1/tokens",
    ):
        success = document["paths"][path]["get"]["responses"]["200"]
        ref = success["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
        schema = document["components"]["schemas"][ref]
        sent = set((await api.get(path)).json())
        assert set(schema["required"]) <= sent <= set(schema["properties"])

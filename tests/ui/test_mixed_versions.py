"""A node's web UI works while the leader runs an older or a newer release."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from reconciler.ui.app import WebUiApp
from reconciler.versioned_structs import FORMAT
from tests.api import cluster as api_cluster
from tests.ui.conftest import sign_in
from tests.ui.gated_source import FIRST, GATES, add_source, hold_at_gates
from tests.ui.sample_cluster import SampleCluster

ENUMERATED_FIELDS = {"kind", "status", "severity", "outcome", "action", "gate", "cause"}
FIELDS_TO_OMIT = {"beside", "tasks", "runs", "commits", "hint", "advisories", "preview", "silent"}


def respond_as_newer_release(fields: dict[str, Any]) -> dict[str, Any]:
    """Add a field to an object, and give its enumerations a value that does not exist yet."""
    new_values = {
        name: "future"
        for name in ENUMERATED_FIELDS & fields.keys()
        if fields[name] and isinstance(fields[name], str)
    }
    is_record = not {"id", "name", "index"}.isdisjoint(fields)
    return fields | new_values | ({"future": [1]} if is_record else {})


def respond_as_older_release(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if name not in FIELDS_TO_OMIT}


def rewrite_json_responses(app: ASGIApp, rewrite: Callable[[dict[str, Any]], object]) -> ASGIApp:
    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_rewritten(message: Message) -> None:
            if message.get("body", b"").startswith(b"{"):
                body = json.dumps(json.loads(message["body"], object_hook=rewrite))
                message = {**message, "body": body.encode()}
            await send(message)

        await app(scope, receive, send_rewritten)

    return serve


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rewrite", "source_status"),
    [(respond_as_newer_release, "Status: future."), (respond_as_older_release, "Sync failed.")],
)
async def test_every_page_renders_responses_of_another_release(
    rewrite: Callable[[dict[str, Any]], object], source_status: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create_web_ui(app: ASGIApp, *arguments: Any) -> WebUiApp:
        return WebUiApp(rewrite_json_responses(app, rewrite), *arguments)

    monkeypatch.setattr(api_cluster, "WebUiApp", create_web_ui)
    async with api_cluster.running_cluster(1, format=FORMAT) as cluster:
        sample = SampleCluster(cluster)
        await sample.populate()
        deploy = await sample.deploy(("site",), "website", "Break", finish=False, site="3")
        await sample.fail_deploy(deploy, "site")
        await sample.fail_node("node-3")
        await add_source(cluster, gates=GATES)
        await hold_at_gates(cluster, FIRST)
        cluster.nodes[0].sources.commits[FIRST] = b"service added"
        client, pages = await sign_in(cluster), {}
        for path in (
            "/alarms",
            *("/", "/services", "/services/site", "/services/site/manifest", "/sources"),
            *("/deploys", f"/deploys/{deploy}", "/nodes", "/nodes/node-1", "/volumes", "/tasks"),
            *("/routes", "/logs", "/events?at=30", "/settings/tokens", "/settings/notifications"),
        ):
            response = await client.get(path)
            assert response.status_code == 200, path
            assert "UNSET" not in response.text, path
            pages[path] = response.text
        assert "node-3 is down" in pages["/"]
        assert source_status in pages["/sources"]

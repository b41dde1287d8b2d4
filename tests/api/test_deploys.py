"""Tests for deploys over HTTP: requests rejected before the stream starts, and the
stream's events.
"""

from __future__ import annotations

import json

import httpx
import pytest

from reconciler.executor.requests import DEFAULT_PULL_BUDGET_MS, DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.events import ImagePullProgressEvent
from reconciler.fsm.state_records import DeployFailure, DeployTrigger
from tests.api.cluster import ApiTestCluster, complete_deploy, iter_events, parse_events

TEXT_HEADERS = {"content-type": "text/plain"}


async def test_deploy_stream_sends_every_event_with_its_log_index_and_ends_with_done(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    deploys = cluster.nodes[0].deploys
    async with api.stream(
        "POST", "/v1/deploy", content="service web", headers=TEXT_HEADERS
    ) as response:
        assert response.status_code == 200
        assert response.headers["content-type"] == "text/event-stream"
        deploy_id = response.headers["mill-deploy"]
        await deploys.schedule(deploy_id)
        await deploys.finish(deploy_id)
        messages = [message async for message in iter_events(response)]
    alloc = next(cluster.nodes[0].state.allocs_of_deploy(deploy_id)).id
    place = {"service": "web", "alloc": alloc, "node": "node-1"}
    assert [(m.event, json.loads(m.data)) for m in messages] == [
        ("progress", {"phase": "started", "deploy": deploy_id, "services": 1}),
        ("progress", {"phase": "pulling"}),
        ("progress", {"phase": "scheduled", **place}),
        (
            "progress",
            {"phase": "pulled", "image": "registry.test/web:v1", "node": "node-1", "cached": False},
        ),
        ("progress", {"phase": "pulled"}),
        ("progress", {"phase": "starting", **place}),
        ("progress", {"phase": "healthy", **place, "elapsed": 1.2}),
        ("progress", {"phase": "healthy", "service": "web", "elapsed": 1.2}),
        ("progress", {"phase": "routed"}),
        ("done", {"elapsed": 0.0, "success": True, "outcome": "deployed", "changed": 1}),
    ]
    ids = [int(m.id or 0) for m in messages]
    assert ids == sorted(set(ids))
    assert ids == [e.index for e in cluster.nodes[0].state.deploy_events[deploy_id]]
    assert deploy_id == f"d-{ids[0]}"


async def test_failed_deploy_ends_with_one_failed_event(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    node = cluster.nodes[0]
    async with api.stream(
        "POST", "/v1/deploy", content="service web", headers=TEXT_HEADERS
    ) as response:
        deploy_id = response.headers["mill-deploy"]
        alloc = (await node.deploys.schedule(deploy_id))[0]
        await node.ledger.propose_command(
            c.RollBackDeploy(
                deploy_id,
                DeployFailure(
                    reason="exited with 1",
                    service="web",
                    alloc=alloc.id,
                    node="node-1",
                    logs=("boom",),
                ),
            )
        )
        await node.ledger.propose_command(
            c.SetAllocStatus(alloc=alloc.id, status="stopped", was="stopping")
        )
        await node.ledger.propose_command(c.EndRollback(deploy_id, "rolled_back"))
        messages = [message async for message in iter_events(response)]
    assert json.loads(messages[-2].data) == {"phase": "rolling_back", "reason": "exited with 1"}
    assert messages[-1].event == "failed"
    assert json.loads(messages[-1].data) == {
        "elapsed": 0.0,
        "success": False,
        "outcome": "rolled_back",
        "service": "web",
        "alloc": alloc.id,
        "node": "node-1",
        "reason": "exited with 1",
        "logs": ["boom"],
    }


async def test_pull_progress_has_no_event_id_and_is_sent_only_while_pulling(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    deploys = cluster.nodes[0].deploys
    early = ImagePullProgressEvent("registry.test/web:v1", "node-1", 1, 100)
    deploys.pulls.put_nowait(early)
    async with api.stream(
        "POST", "/v1/deploy", content="service web", headers=TEXT_HEADERS
    ) as response:
        deploy_id = response.headers["mill-deploy"]
        stream = iter_events(response)
        assert json.loads((await anext(stream)).data)["phase"] == "started"
        await deploys.schedule(deploy_id)
        assert json.loads((await anext(stream)).data) == {"phase": "pulling"}
        assert json.loads((await anext(stream)).data)["phase"] == "scheduled"
        deploys.pulls.put_nowait(ImagePullProgressEvent("registry.test/web:v1", "node-1", 50, 100))
        message = await anext(stream)
        assert (message.id, message.event) == (None, "progress")
        assert json.loads(message.data) == {
            "phase": "pulling",
            "image": "registry.test/web:v1",
            "node": "node-1",
            "bytes": 50,
            "total": 100,
        }
        # A registry may not report the total size; the event still has every key.
        deploys.pulls.put_nowait(ImagePullProgressEvent("registry.test/web:v1", "node-1", 60))
        assert json.loads((await anext(stream)).data) == {
            "phase": "pulling",
            "image": "registry.test/web:v1",
            "node": "node-1",
            "bytes": 60,
            "total": 0,
        }
        await deploys.finish(deploy_id)
        assert all([message.id is not None async for message in stream])


async def test_deploy_stream_resumes_after_last_event_id(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    deploy_id = await complete_deploy(cluster)
    all_events = parse_events(await api.get(f"/v1/deploys/{deploy_id}/events"))
    for seen in range(len(all_events)):
        headers = {"last-event-id": all_events[seen].id or ""}
        rest = parse_events(await api.get(f"/v1/deploys/{deploy_id}/events", headers=headers))
        assert rest == all_events[seen + 1 :]


async def test_events_after_the_terminal_event_are_not_in_the_deploy_stream(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    deploy_id = await complete_deploy(cluster)
    before = parse_events(await api.get(f"/v1/deploys/{deploy_id}/events"))
    await cluster.nodes[0].ledger.propose_command(c.WarnDeploy(deploy_id, "late"))
    assert parse_events(await api.get(f"/v1/deploys/{deploy_id}/events")) == before
    events = (await api.get("/v1/events")).json()["events"]
    assert events[-1]["data"] == {"phase": "warning", "message": "late"}


async def test_invalid_last_event_id_is_400(
    cluster: ApiTestCluster, api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    path = f"/v1/deploys/{await complete_deploy(cluster)}/events"
    for bad in ("x", "-1", "1.5", "²", "9" * 30):
        with subtests.test(bad=bad):
            response = await api.get(path, headers={b"last-event-id": bad.encode()})
            assert response.status_code == 400


async def test_detached_deploy_is_202_with_its_events_url(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    response = await api.post("/v1/deploy?detach=true", content="service web", headers=TEXT_HEADERS)
    assert response.status_code == 202
    body = response.json()
    assert body["events"] == f"/v1/deploys/{body['id']}/events"
    assert response.headers["mill-deploy"] == body["id"]
    assert cluster.nodes[0].state.active_deploy == body["id"]


async def test_same_idempotency_key_returns_the_same_deploy(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    headers = {**TEXT_HEADERS, "idempotency-key": "k-1"}
    first = await api.post("/v1/deploy?detach=true", content="service web", headers=headers)
    repeated = await api.post("/v1/deploy?detach=true", content="service web", headers=headers)
    assert first.json()["id"] == repeated.json()["id"]
    assert len(cluster.nodes[0].state.deploys) == 1


@pytest.mark.parametrize("key", ["k" * 256, "k\u00e9"])
async def test_too_long_or_non_ascii_idempotency_key_is_400(
    api: httpx.AsyncClient, key: str
) -> None:
    headers = {b"content-type": b"text/plain", b"idempotency-key": key.encode("latin-1")}
    response = await api.post("/v1/deploy", content="service web", headers=headers)
    assert response.status_code == 400


async def test_concurrent_deploy_is_409_and_names_the_running_deploy(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    first = (
        await api.post("/v1/deploy?detach=true", content="service web", headers=TEXT_HEADERS)
    ).json()
    response = await api.post("/v1/deploy", content="service api", headers=TEXT_HEADERS)
    assert response.status_code == 409
    assert response.headers["content-type"] == "application/problem+json"
    assert first["id"] in response.json()["detail"]
    assert "mill cancel" in response.json()["hint"]


async def test_queued_deploy_reports_its_blocker_and_then_its_own_outcome(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    node = cluster.nodes[0]
    node.deploys.blocking_deploy = await node.deploys.start(
        DeployRequest(files={"a.mill": b"service web"})
    )
    waiting = {
        "phase": "waiting",
        "for": node.deploys.blocking_deploy,
        "reason": "it has service web",
    }
    path = "/v1/deploy?wait=true"
    async with (
        api.stream("POST", path, content="service api", headers=TEXT_HEADERS) as good,
        api.stream("POST", path, content="huge", headers=TEXT_HEADERS) as bad,
    ):
        good_events, bad_events = iter_events(good), iter_events(bad)
        for first in (await anext(good_events), await anext(bad_events)):
            assert (first.id, first.event, json.loads(first.data)) == (None, "progress", waiting)
        await node.deploys.schedule(node.deploys.blocking_deploy)
        await node.deploys.finish(node.deploys.blocking_deploy)
        assert json.loads((await anext(good_events)).data)["phase"] == "started"
        (last,) = [message async for message in bad_events]
    rejection = json.loads(last.data)
    assert (last.event, rejection["outcome"], rejection["success"]) == ("failed", "refused", False)
    assert (rejection["problem"]["status"], rejection["problem"]["hint"]) == (
        409,
        "nearest: node-1",
    )


@pytest.mark.parametrize("path", ["/v1/deploy", "/v1/plan"])
async def test_invalid_manifest_is_422_with_the_position_of_every_error(
    cluster: ApiTestCluster, api: httpx.AsyncClient, path: str
) -> None:
    response = await api.post(path, content="wrong", headers=TEXT_HEADERS)
    assert response.status_code == 422
    body = response.json()
    assert body["type"] == "urn:mill:problem:invalid-manifest"
    assert body["errors"] == [
        {
            "file": "web.mill",
            "line": 3,
            "column": 7,
            "message": "unknown attribute",
            "hint": "remove it",
        },
        {"file": "web.mill", "line": 9, "column": 1, "message": "no image", "hint": ""},
    ]
    assert not cluster.nodes[0].state.deploys


async def test_deploy_exceeding_capacity_is_409_before_the_stream_starts(
    api: httpx.AsyncClient,
) -> None:
    response = await api.post("/v1/deploy", content="huge", headers=TEXT_HEADERS)
    assert response.status_code == 409
    assert "4 cores short" in response.json()["detail"]


async def test_plan_describes_the_deploy_and_changes_nothing(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    before = cluster.nodes[0].state
    response = await api.post("/v1/plan", content="service web", headers=TEXT_HEADERS)
    assert response.status_code == 200
    assert response.json() == {
        "index": before.index,
        "warnings": [],
        "tasks": [],
        "services": [
            {
                "name": "web",
                "action": "create",
                "changes": [],
                "strategy": "surge",
                "reason": "it fits",
                "image": "registry.test/web:v1@sha256:" + "a" * 64,
                "placements": [{"node": "node-1", "kept": False}],
            }
        ],
    }
    assert cluster.nodes[0].state is before


async def test_deploy_query_options_are_passed_to_the_executor(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await api.post(
        "/v1/deploy?detach=true&prune=true&strategy=rolling&timeout=1h30m"
        "&var=tag%3Dv2&var=empty%3D&var=eq%3Da%3Db",
        content="service web",
        headers=TEXT_HEADERS,
    )
    await api.post("/v1/deploy?detach=true", content="service web", headers=TEXT_HEADERS)
    chosen, default = cluster.nodes[0].deploys.requests
    assert (chosen.prune, chosen.strategy, chosen.pull_budget_ms) == (True, "rolling", 5_400_000)
    assert chosen.variables == {"tag": "v2", "empty": "", "eq": "a=b"}
    assert chosen.origin.token == "t-admin"
    assert (default.prune, default.strategy) == (False, None)
    assert default.pull_budget_ms == DEFAULT_PULL_BUDGET_MS


BAD_QUERIES = [
    "strategy=fast",
    "prune=yes",
    "timeout=5",
    "timeout=-1s",
    "timeout=31d",
    "timeout=0s",
    "var=novalue",
    "var==x",
    "var=a%3D1&var=a%3D2",
    "prune=true&prune=true",
    "unknown=1",
]


async def test_invalid_deploy_query_is_422(
    cluster: ApiTestCluster, api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    for query in BAD_QUERIES:
        with subtests.test(query=query):
            response = await api.post(
                f"/v1/deploy?{query}", content="service web", headers=TEXT_HEADERS
            )
            assert response.status_code == 422
            assert not cluster.nodes[0].deploys.requests


async def test_manifest_is_accepted_as_json_multipart_or_plain_text(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    files = {"a.mill": "service web", "b.mill": "service api"}
    await api.post("/v1/deploy?detach=true", json={"files": files})
    deploys = cluster.nodes[0].deploys
    await api.post(
        "/v1/deploy?detach=true", files=[("file", (name, text)) for name, text in files.items()]
    )
    await api.post(
        "/v1/deploy?detach=true", files=[(name, (None, text)) for name, text in files.items()]
    )
    await api.post(
        "/v1/deploy?detach=true",
        content="service web",
        headers={"content-type": "text/plain; charset=UTF-8"},
    )
    expected = {name: text.encode() for name, text in files.items()}
    assert [request.files for request in deploys.requests] == [
        expected,
        expected,
        expected,
        {"mill.mill": b"service web"},
    ]


async def test_duplicate_multipart_file_name_is_422(api: httpx.AsyncClient) -> None:
    response = await api.post(
        "/v1/deploy", files=[("f", ("a.mill", "service web")), ("f", ("a.mill", "service api"))]
    )
    assert response.status_code == 422


BAD_BODIES: list[tuple[dict[str, str], bytes, int]] = [
    ({"content-type": "application/json"}, b'{"files": {"a": "x"', 400),
    ({"content-type": "application/json"}, b"\xff\xfe", 400),
    ({"content-type": "application/json"}, b'{"files": {"a": 5}}', 422),
    ({"content-type": "application/json"}, b'{"files": {}}', 422),
    ({"content-type": "application/json"}, b'{"files": {"a": "x"}, "more": 1}', 422),
    ({"content-type": "application/json"}, b'{"files": {"a\\u0000b": "x"}}', 422),
    ({"content-type": "application/json"}, b'{"files": {"\\ud800": "x"}}', 400),
    ({"content-type": "application/json"}, b'{"files": {"a": "\\ud800"}}', 400),
    ({"content-type": "multipart/form-data"}, b"x", 400),
    ({"content-type": "multipart/form-data; boundary=b"}, b"--b\r\nx", 400),
    ({"content-type": "text/plain; charset=latin-1"}, b"service web", 415),
    ({"content-type": "application/x-www-form-urlencoded"}, b"service web", 415),
    ({}, b"service web", 415),
]


async def test_malformed_deploy_bodies_are_rejected(
    cluster: ApiTestCluster, api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    for headers, content, status in BAD_BODIES:
        with subtests.test(headers=headers, content=content):
            response = await api.post("/v1/deploy", content=content, headers=headers)
            assert response.status_code == status, response.text
            assert response.headers["content-type"] == "application/problem+json"
            assert not cluster.nodes[0].deploys.requests


async def test_invalid_json_error_includes_its_location(api: httpx.AsyncClient) -> None:
    headers = {"content-type": "application/json"}
    typed = await api.post("/v1/plan", content=b'{"files": {"a": 5}}', headers=headers)
    assert "$.files[...]" in typed.json()["detail"]
    broken = await api.post("/v1/plan", content=b'{"files": nope}', headers=headers)
    assert "byte 14" in broken.json()["detail"]


async def test_deploys_are_listed_newest_first_with_details(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    first = await complete_deploy(cluster)
    cluster.clock.advance(90)
    response = await api.post("/v1/deploy?detach=true", content="service web", headers=TEXT_HEADERS)
    second = response.json()["id"]
    cluster.clock.advance(1.5)
    body = (await api.get("/v1/deploys")).json()
    assert body["index"] == cluster.nodes[0].state.index
    assert [row["id"] for row in body["deploys"]] == [second, first]
    assert body["deploys"][0] == {
        "id": second,
        "outcome": "running",
        "started_at": "2023-11-14T22:14:50.000Z",
        "elapsed": 1.5,
        "reason": "",
        "services": [{"name": "web", "action": "update", "from": 1, "to": 2}],
        "tasks": [],
        "logs": [],
        "reverts": "",
        "reverted_by": "",
        "origin": {
            "kind": "manual",
            "source": "",
            "commit": "",
            "author": "",
            "subject": "",
            "token": "t-admin",
        },
    }
    record = (await api.get(f"/v1/deploys/{first}")).json()
    assert (record["id"], record["outcome"], record["index"]) == (first, "deployed", body["index"])
    assert len((await api.get("/v1/deploys?limit=1")).json()["deploys"]) == 1


async def test_cancel_rolls_back_a_running_deploy_and_is_409_for_a_finished_one(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    response = await api.post("/v1/deploy?detach=true", content="service web", headers=TEXT_HEADERS)
    deploy_id = response.json()["id"]
    cancelled = await api.post(f"/v1/deploys/{deploy_id}/cancel")
    assert cancelled.status_code == 202
    assert cancelled.json()["outcome"] == "rolling_back"
    await cluster.nodes[0].ledger.propose_command(c.EndRollback(deploy_id, "cancelled"))
    repeated = await api.post(f"/v1/deploys/{deploy_id}/cancel")
    assert repeated.status_code == 409
    assert "cancelled" in repeated.json()["detail"]


REQUESTS_FOR_UNKNOWN_NAMES = [
    ("GET", "/v1/deploys/d-999"),
    ("GET", "/v1/deploys/d-999/events"),
    ("POST", "/v1/deploys/d-999/cancel"),
    ("POST", "/v1/services/nope/restart"),
    ("POST", "/v1/restart/nope"),
    ("POST", "/v1/services/nope/rollback"),
]


async def test_unknown_deploy_or_service_is_404(
    api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    for method, path in REQUESTS_FOR_UNKNOWN_NAMES:
        with subtests.test(call=f"{method} {path}"):
            response = await api.request(method, path)
            assert response.status_code == 404
            assert response.json()["hint"]


@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        ("/v1/services/web/restart", None, ("restart", "web")),
        ("/v1/restart/web", None, ("restart", "web")),
        ("/v1/services/web/rollback", None, ("rollback", "web", None)),
        ("/v1/services/web/rollback", {"to": 3}, ("rollback", "web", 3)),
        ("/v1/services/web/scale", {"replicas": 4}, ("scale", "web", 4)),
    ],
)
async def test_restart_rollback_and_scale_stream_like_a_deploy(
    cluster: ApiTestCluster,
    api: httpx.AsyncClient,
    path: str,
    body: object,
    expected: tuple[object, ...],
) -> None:
    await complete_deploy(cluster)
    response = await api.post(path, json=body, headers={"idempotency-key": "k"})
    messages = parse_events(response)
    assert messages[0].event == "progress"
    assert json.loads(messages[-1].data)["changed"] == 0
    assert response.headers["mill-deploy"] == json.loads(messages[0].data)["deploy"]
    *arguments, origin, key = cluster.nodes[0].deploys.service_requests[0]
    assert tuple(arguments) == expected
    assert (key.partition("\n")[0], origin) == (
        "k",
        DeployTrigger(kind=expected[0], token="t-admin"),
    )


OUT_OF_RANGE_BODIES: list[tuple[str, object]] = [
    ("/v1/services/web/scale", {"replicas": -1}),
    ("/v1/services/web/scale", {"replicas": 1001}),
    ("/v1/services/web/scale", {"replicas": "2"}),
    ("/v1/services/web/scale", {}),
    ("/v1/services/web/scale", {"replicas": 1, "x": 1}),
    ("/v1/services/web/rollback", {"to": 0}),
]


async def test_invalid_scale_or_rollback_body_is_422(
    cluster: ApiTestCluster, api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    await complete_deploy(cluster)
    for path, body in OUT_OF_RANGE_BODIES:
        with subtests.test(path=path, body=body):
            assert (await api.post(path, json=body)).status_code == 422
            assert not cluster.nodes[0].deploys.service_requests

"""The web UI over HTTP: authentication, form protection and page content."""

from __future__ import annotations

import re
from pathlib import Path

import httpx
import pytest
from msgspec.structs import force_setattr

from reconciler.api.server.audit_log import AuditLog
from reconciler.api.server.browser_session import MAX_COOKIE_CHARS, SESSION_TTL_MS
from reconciler.api.types.tokens import AuditRow
from reconciler.executor.requests import DeployRequest
from reconciler.executor.rpc.node_lag import NodeLag
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import AlarmChange, DeployTrigger, ServiceChange, Source
from reconciler.language.spec import AlarmSpec
from reconciler.ui import api_client, app, cluster_snapshot
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy
from tests.ui.conftest import (
    XSS_PAYLOAD,
    record_failed_deploy,
    same_origin_headers,
    sign_in,
    start_concurrent_deploy,
)
from tests.ui.sample_cluster import SampleCluster

PAGE_PATHS = (
    "/",
    "/services",
    "/services/web",
    "/deploys",
    "/sources",
    "/nodes",
    "/volumes",
    "/tasks",
    "/routes",
    "/events",
    "/events?at=5",
)
NO_QUORUM_TEXT = "cannot reach a quorum"


@pytest.mark.slow
async def test_every_page_renders_and_escapes_user_input(
    cluster: ApiTestCluster, tmp_path: Path
) -> None:
    """Covers commits, authors, failure reasons, log lines, sources, tokens and the audit log."""
    audit = AuditLog(tmp_path, cluster.clock)
    force_setattr(cluster.nodes[0].server.api.server_context.backend, "audit", audit)
    audit.write(
        AuditRow(
            at="2023-11-15T20:10:00.000Z",
            node="node-1",
            by=XSS_PAYLOAD,
            token="t-1",
            address=XSS_PAYLOAD,
            method="POST",
            path="/",
            what=XSS_PAYLOAD,
            name=XSS_PAYLOAD,
            status=403,
            why=XSS_PAYLOAD,
            detail=XSS_PAYLOAD,
        )
    )
    sample = SampleCluster(cluster, XSS_PAYLOAD)
    await sample.populate()
    deploy = await sample.deploy(
        ("search", "site"), "website", XSS_PAYLOAD, finish=False, search="1.0"
    )
    await sample.fail_deploy(deploy, "search")
    await sample.run_task("stock", 1)
    created = await cluster.client().post("/v1/tokens", json={"role": "admin", "name": "<b>ann"})
    client = await sign_in(cluster, token=created.json()["token"])
    min_escaped = {"/nodes": 0, "/routes": 0, "/volumes": 0}  # These pages show no user input.
    for path in (
        "/",
        "/services",
        "/services/site",
        "/deploys",
        f"/deploys/{deploy}",
        "/sources",
        "/nodes",
        "/volumes",
        "/tasks",
        "/routes",
        "/events",
        "/events?at=60",
        "/audit",
    ):
        response = await client.get(path)
        assert response.status_code == 200, (path, response.text)
        assert "<script>alert" not in response.text, path
        assert "<b>ann" not in response.text, path
        assert response.text.count("&lt;script&gt;") >= min_escaped.get(path, 1), path
        assert "script-src 'self'" in response.headers["content-security-policy"]
    assert (await client.get("/services/nope")).status_code == 404


@pytest.mark.slow
async def test_pages_render_deploys_and_volumes_that_have_no_service(
    cluster: ApiTestCluster,
) -> None:
    """Covers a deploy that changes only alarms, an unused volume, and a volume whose node
    is down.
    """
    sample = SampleCluster(cluster)
    await sample.populate()
    ledger = cluster.nodes[0].ledger
    for kind in ("git", "manual"):
        await ledger.propose_command(
            c.StartDeploy(
                changes=(),
                origin=DeployTrigger(kind=kind, author="ann"),
                budget_ms=60_000,
                alarms=(AlarmChange(alarm=kind, action="create", spec=AlarmSpec(name=kind)),),
            )
        )
        deploy = ledger.state.running_deploys()[0].id
        client = await sign_in(cluster)
        assert "no service is being deployed" in (await client.get("/")).text
        for step in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
            await ledger.propose_command(step(deploy))
        assert (await client.get(f"/deploys/{deploy}")).status_code == 200
    index = await ledger.propose_command(
        c.StartDeploy(
            changes=(ServiceChange(service="thumbs", action="remove", from_revision=1),),
            origin=DeployTrigger(),
            budget_ms=60_000,
        )
    )
    for step in (c.CommitDeploy, c.ConfirmDeployRoutes):
        await ledger.propose_command(step(f"d-{index}"))
    await sample.finish_stopping_allocations()
    await ledger.propose_command(c.FinishDeploy(f"d-{index}"))
    for path in ("/", "/deploys", "/events", "/volumes"):
        response = await client.get(path)
        words = "<p>unused, on" if path == "/volumes" else "no service"
        assert (response.status_code, words in response.text) == (200, True), path
    await sample.fail_node("node-2")
    for path in ("/", "/volumes", "/services/db"):
        assert (await client.get(path)).status_code == 200, path


@pytest.mark.slow
async def test_overview_shows_the_most_severe_of_many_alarms(cluster: ApiTestCluster) -> None:
    propose = cluster.nodes[0].ledger.propose_command
    for number in range(500):
        await propose(c.PutSource(Source(name=f"s-{number}", url="https://git.example.com/a.git")))
        await propose(
            c.RecordSourcePoll(name=f"s-{number}", status="unreachable", reason="no route")
        )
    await propose(c.SetNodeStatus("node-1", "down"))
    page = (await (await sign_in(cluster)).get("/")).text
    assert "web is down" in page.partition("</h1>")[0]
    assert page.count(" is unreachable") < 50
    assert re.search(r"And 4\d\d more", page)


async def test_sources_page_shows_failure_reason_and_advice(cluster: ApiTestCluster) -> None:
    propose, client = cluster.nodes[0].ledger.propose_command, await sign_in(cluster)
    await propose(c.PutSource(Source(name="app", url="https://git.example.com/app.git")))
    for status, advice in (
        ("failing", "Fix the error and push."),
        ("unreachable", "Check the repository URL"),
    ):
        await propose(
            c.RecordSourcePoll(
                name="app",
                status=status,
                head="a" * 40,
                reason="web.mill:3:7: unknown attribute prot",
            )
        )
        page = (await client.get("/sources")).text
        assert "web.mill:3:7: unknown attribute prot." in page
        assert advice in page


async def test_deploy_timeline_stays_complete_after_many_later_events(
    cluster: ApiTestCluster,
) -> None:
    client, ledger = await sign_in(cluster), cluster.nodes[0].ledger
    (deploy,) = ledger.state.deploys
    timeline = (await client.get(f"/deploys/{deploy}")).text.partition('class="deploy-timeline"')[2]
    assert timeline
    for number in range(cluster_snapshot.MAX_RECENT_EVENTS + 1):
        await ledger.propose_command(c.SetSecret(f"s{number % 3}", b"n" * 12, b"x"))
    later_timeline = (await client.get(f"/deploys/{deploy}")).text.partition(
        'class="deploy-timeline"'
    )[2]
    assert later_timeline.partition("</table>")[0] == timeline.partition("</table>")[0]


async def test_assets_are_cacheable_only_with_a_matching_content_hash(
    cluster: ApiTestCluster,
) -> None:
    client = await sign_in(cluster)
    page = (await client.get("/")).text
    for address in re.findall(r'(?:href|src)="(/[a-z]+\.(?:css|js|svg)\?\w+)"', page):
        assert "immutable" in (await client.get(address)).headers["cache-control"]
        other_version_headers = (
            await client.get(f"{address.partition('?')[0]}?{'0' * 12}")
        ).headers
        assert other_version_headers["cache-control"] == "no-cache"
    assert address


async def test_overview_reports_healthy_cluster_or_failed_deploy(cluster: ApiTestCluster) -> None:
    client = await sign_in(cluster)
    assert "All services are healthy." in (await client.get("/")).text
    await record_failed_deploy(cluster, "no such table")
    page = (await client.get("/")).text
    assert "The deploy of web failed." in page
    assert "no such table" in page


async def test_missing_session_redirects_to_login_and_invalid_token_is_rejected(
    cluster: ApiTestCluster,
) -> None:
    anonymous = cluster.client(token=None)
    assert (await anonymous.get("/")).headers["location"] == "/login"
    rejected = await anonymous.post(
        "/login", data={"token": "guess"}, headers=same_origin_headers(anonymous)
    )
    assert rejected.status_code == 401
    assert "set-cookie" not in rejected.headers
    assert (await anonymous.get("/v1/status")).status_code == 401


async def test_damaged_expired_or_revoked_session_is_rejected(cluster: ApiTestCluster) -> None:
    cluster.add_token("read")
    client, other = await sign_in(cluster), await sign_in(cluster, "read")
    assert (await other.get("/")).status_code == 200
    # Base64 decoding skips the dots, so only the size limit rejects this cookie.
    valid = other.headers["cookie"]
    for cookie in (valid + "." * MAX_COOKIE_CHARS, valid[:-8], valid[:-8] + "A" * 8):
        assert (await other.get("/", headers={"cookie": cookie})).headers["location"] == "/login"
    assert (await cluster.client().delete("/v1/tokens/t-read")).status_code == 200
    assert "Log in" in (await other.get("/")).text
    cluster.clock.advance(SESSION_TTL_MS / 1000 + 1)
    assert (await client.get("/")).headers["location"] == "/login"


async def test_login_link_is_valid_for_one_minute(cluster: ApiTestCluster) -> None:
    login_path = (await cluster.client().post("/v1/session")).json()["path"]
    browser = cluster.client(token=None)
    response = await browser.get(login_path)
    assert (response.status_code, response.headers["location"]) == (303, "/")
    assert TOKENS["admin"] not in response.headers["set-cookie"] + login_path
    cluster.clock.advance(61)
    assert (await browser.get(login_path)).status_code == 401


@pytest.mark.parametrize(
    "sent", [{"origin": "http://evil.example.com"}, {}, {"sec-fetch-site": "cross-site"}]
)
async def test_cross_origin_form_is_rejected(cluster: ApiTestCluster, sent: dict[str, str]) -> None:
    client = await sign_in(cluster)
    headers = {**(same_origin_headers(client) if "sec-fetch-site" in sent else {}), **sent}
    response = await client.post("/services/web/restart", headers=headers)
    assert response.status_code == 403
    assert cluster.nodes[0].deploys.service_requests == []


async def test_unknown_host_header_is_rejected(cluster: ApiTestCluster) -> None:
    client = await sign_in(cluster)
    assert (await client.get("/", headers={"host": "rebound.example.com"})).status_code == 421


async def test_action_button_calls_the_api_and_shows_errors(cluster: ApiTestCluster) -> None:
    client = await sign_in(cluster)
    response = await client.post(
        "/services/web/scale",
        data={"replicas": "3", "view": "9"},
        headers=same_origin_headers(client),
    )
    assert re.fullmatch(r"/deploys/d-\d+", response.headers["location"])
    assert cluster.nodes[0].deploys.service_requests[0][:3] == ("scale", "web", 3)
    rejected = await client.post("/services/gone/restart", headers=same_origin_headers(client))
    assert rejected.status_code == 404
    assert "Action failed: service gone not found" in rejected.text


async def test_service_action_can_be_rehearsed_without_deploying(cluster: ApiTestCluster) -> None:
    client = await sign_in(cluster)
    for change in ("restart", "scale"):
        response = await client.post(
            f"/services/web/{change}",
            headers=same_origin_headers(client),
            data={"rehearse": "1", "replicas": "7", "view": "9"},
        )
        assert response.status_code == 200
        text = " ".join(re.sub("<[^>]+>", " ", response.text.partition('role="status"')[2]).split())
        assert "Pause: about 2.0 s, requests to web wait up to 1.0 s." in text
        assert "if node-1 goes down during the deploy: web is unavailable for 3.0 s" in text
    assert 'value="7"' in response.text
    assert cluster.nodes[0].deploys.service_requests == []
    rejected = await client.post(
        "/nodes/node-1/drain", headers=same_origin_headers(client), data={"rehearse": "1"}
    )
    assert "Action failed: only service actions can be rehearsed" in rejected.text


@pytest.mark.slow
async def test_read_only_user_sees_no_action_buttons(cluster: ApiTestCluster) -> None:
    cluster.add_token("read")
    reader, admin = await sign_in(cluster, "read"), await sign_in(cluster)
    running = await cluster.nodes[0].deploys.start(DeployRequest(files={"a.mill": b"service api"}))
    paths_with_buttons = []
    for path in (*PAGE_PATHS, f"/deploys/{running}"):
        main = (await reader.get(path)).text.partition("<main")[2]
        paths_with_buttons += [path] if 'class="action"' in (await admin.get(path)).text else []
        assert not re.search(r'method="post"|data-shell|<dialog', main), path
    assert {"/services/web", "/nodes", f"/deploys/{running}"} <= set(paths_with_buttons)


@pytest.mark.parametrize(
    ("given", "enters"),
    [
        ({"role": "deploy"}, True),
        ({"role": "deploy", "without": ["exec"]}, False),
        ({"role": "deploy", "services": ["web"]}, True),
        ({"role": "deploy", "services": ["a"]}, False),
    ],
)
async def test_shell_button_is_shown_only_with_exec_permission(
    cluster: ApiTestCluster, given: dict[str, object], enters: bool
) -> None:
    created = (await cluster.client().post("/v1/tokens", json=given)).json()["token"]
    client = await sign_in(cluster, token=created)
    assert ("data-shell" in (await client.get("/services/web")).text) == enters


async def test_live_updates_continue_after_a_leader_change() -> None:
    pair = ApiTestCluster(format=FORMAT)
    try:
        await pair.start(2)
        await complete_deploy(pair)
        client = await sign_in(pair)
        async with client.stream("GET", "/stream?page=/services&index=0") as stream:
            chunks = stream.aiter_text()
            assert "web" in await anext(chunks)
            pair.log.leader = "node-2"
            deploys = pair.nodes[1].deploys
            deploy = await deploys.start(DeployRequest(files={"b.mill": b"service later"}))
            await deploys.schedule(deploy)
            text = ""
            async for chunk in chunks:
                text += chunk
                if "/services/later" in text:
                    break
    finally:
        await pair.stop()


async def test_open_page_receives_live_updates(cluster: ApiTestCluster) -> None:
    client = await sign_in(cluster)
    async with client.stream("GET", "/stream?page=/deploys") as stream:
        chunks = stream.aiter_text()
        assert "All services are healthy" not in await anext(chunks)
        await record_failed_deploy(cluster, "later")
        text = ""
        async for chunk in chunks:
            text += chunk
            if "later" in text:
                break


async def test_live_updates_end_when_the_token_is_revoked(cluster: ApiTestCluster) -> None:
    cluster.add_token("read")
    client = await sign_in(cluster, "read")
    async with client.stream("GET", "/stream?page=/") as stream:
        chunks = stream.aiter_text()
        await anext(chunks)
        await cluster.nodes[0].ledger.propose_command(c.RevokeToken("t-read"))
        text = "".join([chunk async for chunk in chunks])
    assert "event: over" in text


async def test_follower_serves_the_web_ui() -> None:
    pair = ApiTestCluster()
    try:
        await pair.start(2)
        client = pair.client(1, token=None)
        response = await client.post(
            "/login", data={"token": TOKENS["admin"]}, headers=same_origin_headers(client)
        )
        client.headers["cookie"] = response.headers["set-cookie"].partition(";")[0]
        page = await client.get("/")
        assert isinstance(page, httpx.Response)
        assert "No services yet." in page.text
    finally:
        await pair.stop()


async def test_concurrent_deploys_are_all_shown_with_their_own_services(
    cluster: ApiTestCluster,
) -> None:
    client = await sign_in(cluster)
    running = [await start_concurrent_deploy(cluster, name) for name in ("api", "shop")]
    page = (await client.get("/")).text
    assert "2 deploys are in progress." in page
    assert all(f"/deploys/{deploy}" in page for deploy in running)
    tree = (await client.get("/services")).text
    grouped = re.findall(r'/deploys/(d-\d+)">New (?:api|shop)<.*?/services/(api|shop)"', tree, re.S)
    assert sorted(grouped) == sorted(zip(running, ("api", "shop"), strict=True))


async def test_node_without_quorum_shows_stale_state_with_a_warning(
    cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "LEADER_WAIT_TIMEOUT_S", 0.0)
    monkeypatch.setattr(app, "MAX_REFRESH_INTERVAL_S", 0.05)
    client = await sign_in(cluster)
    async with client.stream("GET", "/stream?page=/services&index=0") as stream:
        chunks = stream.aiter_text()
        assert NO_QUORUM_TEXT not in await anext(chunks)
        cluster.log.has_quorum = False
        async for chunk in chunks:
            if NO_QUORUM_TEXT in chunk:
                break
    for path in PAGE_PATHS[:-1]:
        page = await client.get(path)
        assert (page.status_code, NO_QUORUM_TEXT in page.text) == (200, True), path


async def test_unavailable_api_renders_an_error_page(
    cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await sign_in(cluster)

    async def fail_unavailable(*_: object) -> object:
        raise api_client.ApiResponseError(503, "nobody answers", "try again")

    monkeypatch.setattr(app, "fetch_cluster_snapshot", fail_unavailable)
    monkeypatch.setattr(app, "LEADER_WAIT_TIMEOUT_S", 0.0)
    page = await client.get("/")
    assert (page.status_code, page.headers["content-type"]) == (503, "text/html; charset=utf-8")
    assert "Nobody answers. Try again." in page.text


async def test_volume_is_not_offered_as_lost_while_a_node_reaches_its_machine(
    cluster: ApiTestCluster,
) -> None:
    sample = SampleCluster(cluster)
    await sample.populate()
    await sample.fail_node("node-2")
    client = await sign_in(cluster)
    assert "Mark as lost" in (await client.get("/volumes")).text
    await sample.ledger.propose_command(c.SetNodeWitnesses("node-2", ("node-3",)))
    page = (await client.get("/volumes")).text
    assert "Mark as lost" not in page
    assert "its machine is running, as node-3 reaches it" in page


async def test_failover_summary_does_not_count_a_lagging_voter(cluster: ApiTestCluster) -> None:
    await SampleCluster(cluster).populate()
    client, warning = await sign_in(cluster), "If one more voter fails"
    assert warning not in (await client.get("/nodes")).text
    cluster.nodes[0].health.lags["node-2"] = NodeLag(is_log=True, since_ms=1)
    assert warning in (await client.get("/nodes")).text

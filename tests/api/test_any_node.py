"""Every route responds the same on a follower as on the leader, and no header causes a 500."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Iterable

import httpx
import pytest
from structlog.testing import capture_logs
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus
from websockets.typing import Origin

from reconciler.api.server import auth_rate_limit
from reconciler.api.server.app import CALLS
from reconciler.api.server.endpoint_definitions import Endpoint
from reconciler.executor.rpc.exec_session_frames import (
    STDIN,
    STDOUT,
    ExitFrame,
    decode_frame,
    encode_frame,
)
from reconciler.ui.app import UI_PATH_PREFIXES
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy, running_cluster
from tests.ui.conftest import same_origin_headers, sign_in

Headers = Iterable[tuple[bytes, bytes]]
ADMIN_HEADER = (b"authorization", f"Bearer {TOKENS['admin']}".encode())
UNUSUAL_NAMES = (
    "missing",
    ".",
    "..",
    "%2e%2E",
    "a%2Fb",
    "a%3Fb%23c",
    "%252e",
    "%C3%A4%FF",
    "a%0Ab",
)
UNUSUAL_HEADER_VALUES = (
    b"\xc3\xa4\xff",
    b"Basic \xff",
    b"sha256=\xff",
    b"0" * 5_000,
    b"http://[",
    b"1 \t",
    b"\xb2",
    b"",
    b"multipart/form-data; boundary=\xff; a*9" + b"9" * 5_000 + b"=b",
)
HEADERS = (
    b"authorization",
    b"host",
    b"origin",
    b"referer",
    b"cookie",
    b"content-type",
    b"last-event-id",
    b"idempotency-key",
    b"x-hub-signature-256",
    b"x-gitlab-token",
    b"mill-passphrase",
    b"mill-asked-from",
    b"x-forwarded-for",
    b"x-unknown",
)


@pytest.fixture
async def two_nodes(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ApiTestCluster]:
    """Start a leader and a follower with one service, and without the limit on wrong tokens."""
    monkeypatch.setattr(auth_rate_limit, "AUTH_FAILURE_BURST", 10**6)
    async with running_cluster(2, format=FORMAT) as cluster:
        await complete_deploy(cluster)
        cluster.add_token("read")
        yield cluster


async def send_raw_request(
    cluster: ApiTestCluster, node: int, method: str, target: str, headers: Headers
) -> tuple[int, bytes]:
    """Send a request byte for byte; return the status, and the body of an error."""
    port = cluster.nodes[node].port
    sent = {b"host": b"127.0.0.1", b"origin": b"http://127.0.0.1", **dict(headers)}
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(
            f"{method} {target} HTTP/1.1\r\n".encode("latin-1")
            + b"".join(b"%s: %s\r\n" % header for header in sent.items())
            + b"\r\n"
        )
        head = await reader.readuntil(b"\r\n\r\n")
        status, length = int(head.split()[1]), re.search(rb"content-length: (\d+)", head)
        if status < 400 or length is None or b"text/html" in head:
            return status, b""
        return status, await reader.readexactly(int(length[1]))
    finally:
        writer.close()


async def assert_same_on_both_nodes(
    cluster: ApiTestCluster, method: str, target: str, *headers: tuple[bytes, bytes]
) -> int:
    on_leader = await send_raw_request(cluster, 0, method, target, headers)
    on_follower = await send_raw_request(cluster, 1, method, target, headers)
    assert on_follower == on_leader, (method, target, ascii(headers)[:300])
    return on_leader[0]


def fill_path(endpoint: Endpoint, name: str) -> str:
    return re.sub(r"\{\w+\}", name, endpoint.path)


@pytest.mark.slow
async def test_every_endpoint_responds_the_same_on_a_follower(two_nodes: ApiTestCluster) -> None:
    for endpoint in CALLS:
        for name in UNUSUAL_NAMES if "{" in endpoint.path else ("",):
            await assert_same_on_both_nodes(
                two_nodes, endpoint.method, fill_path(endpoint, name), ADMIN_HEADER
            )
        if endpoint.method == "GET":
            await assert_same_on_both_nodes(
                two_nodes, "GET", fill_path(endpoint, "web"), ADMIN_HEADER
            )


@pytest.mark.slow
async def test_every_cluster_read_has_the_same_body_on_a_follower(
    two_nodes: ApiTestCluster,
) -> None:
    leader, follower = two_nodes.client(0), two_nodes.client(1)
    for endpoint in CALLS:
        if (
            endpoint.method == "GET"
            and endpoint.served_by != "here"
            and endpoint.response_type is not None
        ):
            target = fill_path(endpoint, "web")
            assert (await follower.get(target)).text == (await leader.get(target)).text, target


@pytest.mark.slow
async def test_every_endpoint_rejects_a_wrong_token_the_same_on_a_follower(
    two_nodes: ApiTestCluster,
) -> None:
    wrong = (b"authorization", b"Bearer wrong")
    for endpoint in CALLS:
        await assert_same_on_both_nodes(
            two_nodes, endpoint.method, fill_path(endpoint, "web") + "?unknown=1", wrong
        )
    assert await assert_same_on_both_nodes(two_nodes, "GET", "/v1/nothing", wrong) == 401
    assert await assert_same_on_both_nodes(two_nodes, "PATCH", "/v1/status", wrong) == 401


async def test_new_token_on_a_lagging_follower_gets_the_real_error(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.log.lagging.add("node-2")
    token = (await two_nodes.client().post("/v1/tokens", json={"role": "read"})).json()["token"]
    header = (b"authorization", f"Bearer {token}".encode())
    assert await assert_same_on_both_nodes(two_nodes, "GET", "/v1/nothing", header) == 404
    assert await assert_same_on_both_nodes(two_nodes, "GET", "/v1/status?unknown=1", header) == 422


@pytest.mark.slow
async def test_every_web_page_responds_the_same_on_a_follower(two_nodes: ApiTestCluster) -> None:
    cookie = (b"cookie", (await sign_in(two_nodes)).headers["cookie"].encode())
    for page in sorted(UI_PATH_PREFIXES):
        assert await assert_same_on_both_nodes(two_nodes, "GET", f"/{page}", cookie) != 500
    for name in ("web", *UNUSUAL_NAMES):
        assert await assert_same_on_both_nodes(two_nodes, "GET", f"/services/{name}", cookie) != 500
        assert (
            await assert_same_on_both_nodes(two_nodes, "POST", f"/nodes/{name}/undrain", cookie)
            != 500
        )


@pytest.mark.slow
@pytest.mark.parametrize("token", ["wrong", "two\nlines", "ä€"])
async def test_login_with_a_wrong_token_is_401_on_every_node(
    two_nodes: ApiTestCluster, token: str
) -> None:
    for node in (0, 1):
        browser = two_nodes.client(node, token=None)
        response = await browser.post(
            "/login", data={"token": token}, headers=same_origin_headers(browser)
        )
        assert response.status_code == 401


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("POST", "/v1/hooks/web"),
        ("GET", "/v1/events"),
        ("POST", "/v1/plan"),
        ("DELETE", "/v1/secrets/missing"),
        ("GET", "/login"),
        ("POST", "/you"),
        ("GET", "/git/app.git/info/refs"),
        ("GET", "/v2/"),
    ],
)
async def test_odd_header_values_cause_no_internal_error(
    two_nodes: ApiTestCluster, method: str, target: str
) -> None:
    cases = [(name, value) for name in HEADERS for value in UNUSUAL_HEADER_VALUES]
    with capture_logs() as logged:
        for header in (*cases, (b"content-length", b"0" * 5_000)):
            status = await assert_same_on_both_nodes(
                two_nodes, method, target, ADMIN_HEADER, header
            )
            assert status < 500, ascii(header)[:100]
    assert not [entry for entry in logged if entry["log_level"] == "error"]


async def test_theme_form_never_redirects_to_another_site(two_nodes: ApiTestCluster) -> None:
    browser = two_nodes.client(token=None)
    for referer, location in (
        ("http://a/nodes", "/nodes"),
        ("http://a/logs?grep=x", "/logs?grep=x"),
        ("http://a//b.test/", "/b.test/"),
    ):
        response = await browser.post(
            "/you", headers={**same_origin_headers(browser), "referer": referer}
        )
        assert response.headers["location"] == location


def connect_web_shell(
    cluster: ApiTestCluster, node: int, browser: httpx.AsyncClient, target: str, origin: str = ""
) -> connect:
    url = cluster.nodes[node].url
    cookie = b'g_state={"a":"\xc3\xa4"}; '.decode("latin-1") + browser.headers.get("cookie", "")
    return connect(
        f"{url.replace('http', 'ws')}/shell/{target}",
        origin=Origin(origin or url),
        additional_headers={"cookie": cookie},
        proxy=None,
    )


@pytest.mark.parametrize("node", [0, 1])
async def test_web_shell_works_on_every_node(two_nodes: ApiTestCluster, node: int) -> None:
    alloc = next(iter(two_nodes.nodes[0].state.allocations))
    async with connect_web_shell(
        two_nodes, node, await sign_in(two_nodes), f"{alloc}?terminal=true&errors=frame"
    ) as ws:
        await ws.send(encode_frame(STDIN, b"ls\n"))
        assert decode_frame(await ws.recv(decode=False)) == (STDOUT, b"ls\n")


@pytest.mark.parametrize("node", [0, 1])
async def test_web_shell_that_cannot_open_reports_the_reason(
    two_nodes: ApiTestCluster, node: int
) -> None:
    for browser, reason in (
        (await sign_in(two_nodes), "service or allocation gone not found"),
        (await sign_in(two_nodes, "read"), "role read may not"),
        (two_nodes.client(token=None), "session has ended"),
    ):
        async with connect_web_shell(two_nodes, node, browser, "gone?errors=frame") as ws:
            _, end = decode_frame(await ws.recv(decode=False))
        assert isinstance(end, ExitFrame)
        assert reason in end.reason
    assert not two_nodes.exec_peers.requests


@pytest.mark.parametrize("origin", ["http://other.test", "http://["])
async def test_web_shell_rejects_the_handshake_of_another_site(
    two_nodes: ApiTestCluster, origin: str
) -> None:
    with pytest.raises(InvalidStatus) as rejected:
        await connect_web_shell(two_nodes, 1, await sign_in(two_nodes), "web?errors=frame", origin)
    assert rejected.value.response.status_code == 401


@pytest.mark.slow
async def test_permission_error_names_the_action(two_nodes: ApiTestCluster) -> None:
    reader = two_nodes.client(1, "read")
    details = {}
    for endpoint in CALLS:
        if endpoint.role != "read" and not endpoint.public:
            response = await reader.request(endpoint.method, fill_path(endpoint, "web"))
            details[endpoint.method, endpoint.path] = response.json()["detail"]
    assert details["PUT", "/v1/secrets/{name}"] == "a token of role read may not set a secret"
    for detail in details.values():
        action = detail.removeprefix("a token of role read may not ")
        assert re.fullmatch(r"(?!(a|an|the|another|new|what|who) )[a-z][^/{]+", action), detail


@pytest.mark.parametrize(("role", "status"), [("", 401), ("read", 403), ("admin", 200)])
async def test_unknown_token_is_checked_if_the_follower_becomes_leader_during_the_request(
    two_nodes: ApiTestCluster, role: str, status: int
) -> None:
    two_nodes.log.lagging.add("node-2")
    token = (
        (await two_nodes.client().post("/v1/tokens", json={"role": role})).json()["token"]
        if role
        else "wrong"
    )
    body = b'{"value": "new"}'
    reader, writer = await asyncio.open_connection("127.0.0.1", two_nodes.nodes[1].port)
    with contextlib.closing(writer):
        writer.write(
            f"PUT /v1/secrets/db HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\n"
            f"content-length: {len(body)}\r\nexpect: 100-continue\r\n\r\n".encode()
        )
        assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
        two_nodes.log.lagging.clear()
        two_nodes.log.catch_up("node-2")
        two_nodes.log.leader = "node-2"
        writer.write(body)
        assert int((await reader.readline()).split()[1]) == status
    assert ("db" in two_nodes.nodes[1].state.secrets) == (status == 200)

"""Tests for the API over TLS: certificate verification, errors, and certificate rotation."""

from __future__ import annotations

import asyncio
import hashlib
import json
import socket
import ssl
import time
from collections.abc import AsyncIterator
from email.utils import formatdate
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.nodes import ListNodes
from reconciler.api.calls.secrets import SetSecret, ShowSecret
from reconciler.api.client import Client
from reconciler.api.client.connection import (
    ApiConnection,
    ClusterUnreachableError,
    exit_code_for_error,
)
from reconciler.api.client.join import fetch_cluster_ca
from reconciler.api.tls import create_client_tls_context, create_server_tls_context
from reconciler.api.types.rows import SetSecretRequest
from reconciler.errors import Malformed
from reconciler.pki.certificates import certificate_fingerprint, create_ca, issue_tls_identity
from tests.api.cluster import (
    TOKENS,
    WAIT_TIMEOUT_S,
    ApiTestCluster,
    ApiTestNode,
    complete_deploy,
    iter_events,
    parse_events,
    running_cluster,
)

TEXT_HEADERS = {"content-type": "text/plain"}


@pytest.fixture
async def tls_cluster() -> AsyncIterator[ApiTestCluster]:
    """Yield two nodes that serve TLS, with node-1 as the leader."""
    async with running_cluster(2, tls=True) as cluster:
        yield cluster


async def fetch_fingerprint(node: ApiTestNode, context: ssl.SSLContext) -> str:
    """Return the fingerprint of the certificate that the node presents to a new connection."""
    _, writer = await asyncio.open_connection("127.0.0.1", node.port, ssl=context)
    try:
        der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        return hashlib.sha256(der).hexdigest()
    finally:
        writer.close()


async def test_client_with_cluster_ca_reads_and_writes_over_tls(
    tls_cluster: ApiTestCluster,
) -> None:
    ca = tls_cluster.ca.cert_pem
    addresses = [node.url for node in tls_cluster.nodes]
    assert all(address.startswith("https://127.0.0.1:") for address in addresses)
    async with Client(addresses, TOKENS["admin"], ca) as client:
        assert [row.name for row in (await client.call(ListNodes())).nodes] == ["node-1", "node-2"]
        await client.call(SetSecret("a", SetSecretRequest("x")))
        assert (await client.call(ShowSecret("a"))).value == "x"


async def test_follower_forwards_requests_and_streams_over_tls(tls_cluster: ApiTestCluster) -> None:
    follower = tls_cluster.client(1)
    assert (await follower.put("/v1/secrets/a", json={"value": "x"})).status_code == 200
    deploys = tls_cluster.nodes[0].deploys
    request = follower.stream("POST", "/v1/deploy", content="service web", headers=TEXT_HEADERS)
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        stream = iter_events(response)
        assert json.loads((await anext(stream)).data)["phase"] == "started"
        deploy_id = response.headers["mill-deploy"]
        await deploys.schedule(deploy_id)
        await deploys.finish(deploy_id)
        assert [message async for message in stream][-1].event == "done"
    assert parse_events(await follower.get(f"/v1/deploys/{deploy_id}/events"))[-1].event == "done"


async def test_follower_does_not_forward_to_a_leader_with_an_untrusted_certificate(
    tls_cluster: ApiTestCluster,
) -> None:
    leader, other = tls_cluster.nodes[0], create_ca()
    tls_cluster.ca = other
    cert, key, _ = tls_cluster.issue_identity(leader)
    leader.server.reload_certificate(cert, key)
    context = create_client_tls_context(tls_cluster.nodes[1].server.api.server_context.backend.ca)
    async with httpx.AsyncClient(
        base_url=tls_cluster.nodes[1].url,
        verify=context,
        headers={"authorization": f"Bearer {TOKENS['admin']}"},
    ) as client:
        response = await client.get("/v1/services")
    assert response.status_code == 503
    assert "cannot reach the leader" in response.json()["detail"]


async def test_api_is_also_served_on_loopback_without_tls(tls_cluster: ApiTestCluster) -> None:
    node = tls_cluster.nodes[0]
    async with Client([f"127.0.0.1:{node.plain_port}"], TOKENS["admin"]) as client:
        assert (await client.call(ShowStatus())).leader == "node-1"
    await node.server.stop()
    for port in (node.port, node.plain_port):
        with pytest.raises(OSError, match=r"refused|failed"):
            await asyncio.open_connection("127.0.0.1", port)


@pytest.mark.parametrize("ca", ["none", "another"])
async def test_client_rejects_certificate_not_signed_by_its_ca(
    tls_cluster: ApiTestCluster, ca: str
) -> None:
    pem = create_ca().cert_pem if ca == "another" else None
    client = Client([tls_cluster.nodes[0].url], TOKENS["admin"], pem)
    async with client:
        with pytest.raises(
            ClusterUnreachableError, match="is not trusted: certificate verification failed"
        ) as caught:
            await client.call(ShowStatus())
    assert exit_code_for_error(caught.value) == 3
    assert "MILL_CA" in caught.value.hint


async def test_client_rejects_certificate_for_another_host(tls_cluster: ApiTestCluster) -> None:
    """The host name is checked as well as the CA, so one node's certificate is not valid for
    another node.
    """
    address = tls_cluster.nodes[0].url.replace("127.0.0.1", "127.0.0.7")
    port = tls_cluster.nodes[0].port
    cert, key, _ = tls_cluster.issue_identity(tls_cluster.nodes[0])
    server = await asyncio.start_server(
        lambda _r, w: w.close(), "127.0.0.7", port, ssl=create_server_tls_context(cert, key)
    )
    async with server:
        client = Client([address], TOKENS["admin"], tls_cluster.ca.cert_pem)
        async with client:
            with pytest.raises(ClusterUnreachableError, match=r"not valid for '127\.0\.0\.7'"):
                await client.call(ShowStatus())


async def test_expired_certificate_error_suggests_checking_the_clock(tmp_path: Path) -> None:
    authority = create_ca()
    expired = issue_tls_identity(authority, "node-1", ("127.0.0.1",), days=-0.01)
    cert, key = tmp_path / "cert", tmp_path / "key"
    cert.write_bytes(expired.cert_pem)
    key.write_bytes(expired.key_pem)
    server = await asyncio.start_server(
        lambda _r, w: w.close(), "127.0.0.1", 0, ssl=create_server_tls_context(cert, key)
    )
    async with server:
        address = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with Client([address], TOKENS["admin"], authority.cert_pem) as client:
            with pytest.raises(ClusterUnreachableError, match="has expired") as caught:
                await client.call(ShowStatus())
    assert "timedatectl" in caught.value.hint


async def test_joining_machine_is_warned_about_clock_skew(tmp_path: Path) -> None:
    authority = create_ca()
    identity = issue_tls_identity(authority, "node-1", ("127.0.0.1",))
    cert, key = tmp_path / "cert", tmp_path / "key"
    cert.write_bytes(identity.cert_pem)
    key.write_bytes(identity.key_pem)
    dates = [
        formatdate(time.time() + 3 * 86_400 + 60, usegmt=True),
        formatdate(usegmt=True),
        "no date",
    ]

    async def respond(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        body = authority.cert_pem
        writer.write(
            f"HTTP/1.1 200 OK\r\nDate: {dates.pop(0)}\r\nContent-Length: {len(body)}\r\n"
            "Connection: close\r\n\r\n".encode()
            + body
        )
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(
        respond, "127.0.0.1", 0, ssl=create_server_tls_context(cert, key)
    )
    async with server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        warnings: list[str] = []
        while dates:
            pem = await fetch_cluster_ca(
                address, certificate_fingerprint(authority.cert_pem), warnings.append
            )
            assert pem == authority.cert_pem
    assert warnings == [
        f"this machine's clock is 3 days behind that of {address}; on the machine "
        "with the wrong time, run: timedatectl set-ntp true"
    ]


async def test_https_to_a_plain_port_reports_a_tls_error(tls_cluster: ApiTestCluster) -> None:
    address = f"https://127.0.0.1:{tls_cluster.nodes[0].plain_port}"
    async with Client([address], TOKENS["admin"], tls_cluster.ca.cert_pem) as client:
        with pytest.raises(ClusterUnreachableError, match="is not trusted: TLS error"):
            await client.call(ShowStatus())


async def test_client_uses_the_first_trusted_address(tls_cluster: ApiTestCluster) -> None:
    addresses = [f"https://127.0.0.1:{tls_cluster.nodes[0].plain_port}", tls_cluster.nodes[1].url]
    async with Client(addresses, TOKENS["admin"], tls_cluster.ca.cert_pem) as client:
        assert (await client.call(ShowStatus())).node == "node-1"


async def test_invalid_ca_pem_is_rejected_before_connecting() -> None:
    for pem in (b"", b"junk", b"\xff"):
        with pytest.raises(Malformed, match="not a valid PEM certificate"):
            ApiConnection(["https://127.0.0.1:1"], "", pem)


async def test_rotated_certificate_is_served_without_a_restart(tls_cluster: ApiTestCluster) -> None:
    node, context = tls_cluster.nodes[0], create_client_tls_context(tls_cluster.ca.cert_pem)
    before = await fetch_fingerprint(node, context)
    connected_client = tls_cluster.client()
    assert (await connected_client.get("/v1/services")).status_code == 200
    cert, key, identity = tls_cluster.issue_identity(node)
    node.server.reload_certificate(cert, key)
    assert (
        await fetch_fingerprint(node, context)
        == certificate_fingerprint(identity.cert_pem)
        != before
    )
    assert (await connected_client.get("/v1/services")).status_code == 200
    assert (await tls_cluster.client().get("/v1/services")).status_code == 200


async def test_mismatched_or_missing_certificate_files_keep_the_old_certificate(
    tls_cluster: ApiTestCluster, tmp_path: Path
) -> None:
    node, context = tls_cluster.nodes[0], create_client_tls_context(tls_cluster.ca.cert_pem)
    before = await fetch_fingerprint(node, context)
    _, _, first = tls_cluster.issue_identity(node)
    _, _, second = tls_cluster.issue_identity(node)
    (tmp_path / "cert.pem").write_bytes(first.cert_pem)
    (tmp_path / "key.pem").write_bytes(second.key_pem)
    with pytest.raises(ssl.SSLError):
        node.server.reload_certificate(tmp_path / "cert.pem", tmp_path / "key.pem")
    with pytest.raises(OSError, match="No such file"):
        node.server.reload_certificate(tmp_path / "none.pem", tmp_path / "key.pem")
    assert await fetch_fingerprint(node, context) == before


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion:DeprecationWarning")
async def test_old_tls_versions_are_rejected(tls_cluster: ApiTestCluster) -> None:
    context = create_client_tls_context(tls_cluster.ca.cert_pem)
    context.minimum_version = ssl.TLSVersion.TLSv1
    context.maximum_version = ssl.TLSVersion.TLSv1_1
    context.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await fetch_fingerprint(tls_cluster.nodes[0], context)


async def test_invalid_and_idle_tls_handshakes_do_not_block_other_clients(
    tls_cluster: ApiTestCluster,
) -> None:
    node = tls_cluster.nodes[0]
    await complete_deploy(tls_cluster)
    idle = [socket.create_connection(("127.0.0.1", node.port)) for _ in range(200)]
    try:
        for number, sock in enumerate(idle[:100]):
            sock.sendall(b"GET / HTTP/1.1\r\n\r\n" if number % 2 else b"\x16\x03\x01\xff\xff" * 9)
        responses = await asyncio.gather(
            *(tls_cluster.client().get("/v1/services") for _ in range(10))
        )
    finally:
        for sock in idle:
            sock.close()
    assert {response.status_code for response in responses} == {200}


async def test_failed_server_start_closes_its_sockets(tls_cluster: ApiTestCluster) -> None:
    """If listening on the second socket fails, the first socket is closed too."""
    from reconciler.api.server.app import ApiServer

    backend = tls_cluster.nodes[0].server.api.server_context.backend
    cert, key, _ = tls_cluster.issue_identity(tls_cluster.nodes[0])
    open_socket, closed = (
        socket.create_server(("127.0.0.1", 0)),
        socket.create_server(("127.0.0.1", 0)),
    )
    port = open_socket.getsockname()[1]
    closed.close()
    with pytest.raises(OSError, match=r"Bad file descriptor|Invalid argument"):
        await ApiServer(backend).start(
            sockets=[open_socket], tls=create_server_tls_context(cert, key), plain=[closed]
        )
    with socket.create_server(("127.0.0.1", port)):
        pass

"""Tests of `mill certificates` against a real API. `tests/executor` covers a real ACME server."""

from __future__ import annotations

import json
import socket

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.secret_encryption import encrypt_secret_value
from reconciler.fsm.state_records import (
    AcmeAccount,
    AcmeOrder,
    EncryptedText,
    HttpChallengeResponse,
)
from reconciler.language.spec import Route
from tests.api.cluster import CLUSTER_KEY, ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner
from tests.edge.hosts import FakePublicCa

HOST, OTHER_HOST = "app.example.com", "www.example.com"
VALID_FROM_MS, VALID_UNTIL_MS = 1_700_000_000_000, 1_707_776_000_000


async def set_up_certificates(cluster: ApiTestCluster) -> None:
    """Set up two hosts: one has a certificate, and the other's order failed because it resolves
    elsewhere.
    """
    cluster.nodes[0].deploys.routes["web"] = tuple(Route(host=host) for host in (HOST, OTHER_HOST))
    await complete_deploy(cluster)
    ledger = cluster.nodes[0].ledger
    account = AcmeAccount(
        directory="https://acme-v02.api.letsencrypt.org/directory",
        url="me",
        key=EncryptedText(b"n" * 12, b"sealed"),
        contact=("ops@example.com",),
    )
    await ledger.propose_command(c.SetAcmeAccount(account))
    order = AcmeOrder(
        url="one", account="me", key=account.key, answers=(HttpChallengeResponse("a", "a.b"),)
    )
    await ledger.propose_command(c.BeginCertificateOrder(HOST, order))
    issued, nonce = FakePublicCa().issue(HOST), b"p" * 12
    await ledger.propose_command(
        c.StoreCertificate(
            host=HOST,
            order="one",
            begins_ms=VALID_FROM_MS,
            ends_ms=VALID_UNTIL_MS,
            pair=EncryptedText(
                nonce, encrypt_secret_value(CLUSTER_KEY, nonce, HOST, issued.chain + issued.key)
            ),
        )
    )
    await ledger.propose_command(
        c.FailCertificateOrder(
            host=OTHER_HOST,
            error=f"{OTHER_HOST} resolves to 203.0.113.9, which is not a node of this cluster",
            at_ms=1,
            retry_ms=1,
        )
    )


async def test_certificates_lists_each_host_with_its_certificate_or_error(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    assert (await mill.run_async("certificates")).lines == [
        "  no ACME server is configured; set one with: mill certificates set letsencrypt --email "
        "YOU@EXAMPLE.COM --agree-tos"
    ]
    await set_up_certificates(cluster)
    lines = (await mill.run_async("certificates")).lines
    assert lines[0] == "letsencrypt issues certificates; contact: ops@example.com"
    assert lines[-1] == "account me"
    assert [line.split()[:3] for line in lines[2:-1]] == [
        [HOST, "letsencrypt", "2024-02-12"],
        [OTHER_HOST, "cluster", "CA"],
    ]
    assert lines[3].endswith("resolves to 203.0.113.9, which is not a node of this cluster")
    routes = (await mill.run_async("routes")).lines
    assert "letsencrypt, until 2024-02-12" in routes[1]
    assert "resolves to 203.0.113.9" in routes[2]
    status = (await mill.run_async("status")).out
    assert f"warning: {OTHER_HOST} has no certificate yet: it resolves to 203.0.113.9" in status
    for command in ("certificates", "routes", "status"):
        assert "PRIVATE" not in (await mill.run_async("--json", command)).out


async def test_certificates_can_be_renewed_and_disabled(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await set_up_certificates(cluster)
    assert (await mill.run_async("certificates", "renew", HOST.upper())).code == 0
    assert cluster.nodes[0].state.certificates[HOST].is_renewal_requested
    rejected = await mill.run_async("certificates", "renew", "else.example.com")
    assert (rejected.code, "no route needs an ACME certificate" in rejected.err) == (6, True)
    assert (await mill.run_async("certificates", "forget")).code == 0
    assert cluster.nodes[0].state.acme is None
    document = json.loads((await mill.run_async("--json", "certificates")).out)
    assert [row.get("ends", "") for row in document["hosts"]] == ["2024-02-12T22:13:20.000Z", ""]


@pytest.mark.slow
async def test_certificates_set_rejects_invalid_settings_and_stores_nothing(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    async def first_error_line(*arguments: str) -> str:
        result = await mill.run_async("certificates", "set", *arguments)
        assert result.code != 0
        return result.err.splitlines()[0]

    good = "https://127.0.0.1:1/dir"
    assert await first_error_line("--agree-tos") == "error: no certificate authority is configured"
    assert "invalid certificate authority: 'http://ca.test'" in await first_error_line(
        "http://ca.test"
    )
    assert "a contact email address is required" in await first_error_line(good, "--agree-tos")
    assert "invalid email address: 'me'" in await first_error_line(good, "--email", "me")
    contact = (good, "--email", "ops@example.com")
    assert "invalid address: 'here'" in await first_error_line(*contact, "--public-ip", "here")
    invalid_root = mill.write("root.pem", "no certificate")
    assert "cannot read the root certificate" in await first_error_line(
        *contact, "--ca-file", str(invalid_root)
    )
    assert "both a key ID and a key" in await first_error_line(*contact, "--eab-kid", "me")
    with socket.create_server(("127.0.0.1", 0)) as closed_server:
        port = closed_server.getsockname()[1]
    assert f"127.0.0.1:{port} cannot be reached" in await first_error_line(
        f"https://127.0.0.1:{port}/dir", "--email", "ops@example.com", "--agree-tos"
    )
    assert cluster.nodes[0].state.acme is None

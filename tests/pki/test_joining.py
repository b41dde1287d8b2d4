"""Joining a cluster: tokens have limited uses, expire, can be revoked and cannot be replayed."""

from __future__ import annotations

import asyncio
import base64
import hashlib
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.x509.oid import NameOID
from msgspec.structs import replace

from reconciler.api.server.handlers.tokens import DEFAULT_JOIN_TOKEN_TTL_MS
from reconciler.errors import MillError, Unavailable, Unprocessable
from reconciler.executor.leader.nodes.ca import decrypt_cluster_ca
from reconciler.executor.requests import JoinRequest, JoinTokenExpiredError, UnknownJoinTokenError
from reconciler.fsm import commands as c
from reconciler.fsm.codec import encode_state_snapshot
from reconciler.fsm.state_records import Token
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.pki.certificates import (
    certificate_fingerprint,
    create_key_and_csr,
    public_key_sha256,
)
from tests.pki.cluster import TEST_CLUSTER_KEY, PkiCluster, running_cluster


@pytest.fixture
async def single_node(tmp_path: Path) -> AsyncIterator[PkiCluster]:
    async with running_cluster(tmp_path) as cluster:
        yield cluster


async def create_join_token(ledger: Ledger, uses: int = 1) -> tuple[str, str]:
    """Create a join token and return its id and secret."""
    id_and_secret = f"join-{ledger.state.index}", f"secret-{ledger.state.index}"
    await ledger.propose_command(
        c.CreateToken(
            Token(
                id=id_and_secret[0],
                sha256=hashlib.sha256(id_and_secret[1].encode()).hexdigest(),
                role="join",
                uses=uses,
                expires_ms=ledger.clock.wall_ms() + DEFAULT_JOIN_TOKEN_TTL_MS,
            )
        )
    )
    return id_and_secret


def join_request(
    token: tuple[str, str], name: str, csr: bytes, host: str = "192.0.2.7"
) -> JoinRequest:
    return JoinRequest(
        token=token[1],
        id=token[0],
        name=name,
        csr=csr.decode(),
        api=f"{host}:4400",
        agent=f"{host}:4402",
        log=f"{host}:4401",
        cpu_milli=2000,
        memory_bytes=1_000_000_000,
    )


async def test_join_returns_node_number_certificate_and_members(single_node: PkiCluster) -> None:
    token = await create_join_token(single_node.ledger)
    key, csr = create_key_and_csr("node-2", ("203.0.113.1",))
    response = await single_node.joining.admit_new_node(join_request(token, "node-2", csr))
    assert (response.cluster, response.number, response.ca) == (
        "test",
        2,
        single_node.ca.cert_pem.decode(),
    )
    assert [node.name for node in response.nodes] == ["node-1", "node-2"]
    assert [(m.name, m.voter) for m in response.members] == [("node-1", True)]
    certificate = x509.load_pem_x509_certificate(response.certificate.encode())
    certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(single_node.ca.cert_pem))
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["node-2", "localhost"]
    # The certificate's addresses come from the node record, not from the CSR.
    assert [str(ip) for ip in names.get_values_for_type(x509.IPAddress)] == [
        "192.0.2.7",
        "127.0.0.1",
    ]
    assert public_key_sha256(response.certificate.encode()) == public_key_sha256(csr)
    (single_node.directory / "pair.pem").write_bytes(response.certificate.encode() + key)
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(single_node.directory / "pair.pem")


async def test_retried_join_with_same_key_does_not_consume_a_use(single_node: PkiCluster) -> None:
    token = await create_join_token(single_node.ledger)
    _, csr = create_key_and_csr("node-2")
    first = await single_node.joining.admit_new_node(join_request(token, "node-2", csr))
    second = await single_node.joining.admit_new_node(join_request(token, "node-2", csr))
    assert (first.number, second.number) == (2, 2)
    assert len(single_node.ledger.state.tokens[token[0]].joined) == 1


async def test_used_token_rejects_another_key_under_any_name(single_node: PkiCluster) -> None:
    token = await create_join_token(single_node.ledger)
    await single_node.joining.admit_new_node(
        join_request(token, "node-2", create_key_and_csr("node-2")[1])
    )
    for name in ("node-2", "node-3"):
        replayed = join_request(token, name, create_key_and_csr(name)[1], "192.0.2.8")
        with pytest.raises(JoinTokenExpiredError) as caught:
            await single_node.joining.admit_new_node(replayed)
        assert "1 of 1 uses" in caught.value.what
        assert caught.value.hint
    assert sorted(single_node.ledger.state.nodes) == ["node-1", "node-2"]


async def test_token_with_two_uses_rejects_third_node(single_node: PkiCluster) -> None:
    token = await create_join_token(single_node.ledger, uses=2)
    for number in (2, 3):
        name = f"node-{number}"
        csr = create_key_and_csr(name)[1]
        response = await single_node.joining.admit_new_node(
            join_request(token, name, csr, f"192.0.2.{number}")
        )
        assert response.number == number
    with pytest.raises(JoinTokenExpiredError):
        await single_node.joining.admit_new_node(
            join_request(token, "node-4", create_key_and_csr("node-4")[1], "192.0.2.4")
        )


async def test_wrong_secret_unknown_id_and_wrong_role_give_same_error(
    single_node: PkiCluster,
) -> None:
    token_id, secret = await create_join_token(single_node.ledger)
    _, csr = create_key_and_csr("node-2")
    messages = set()
    for wrong in ((token_id, secret[:-1]), ("join-00000000", secret), ("t", secret), ("t", "")):
        with pytest.raises(UnknownJoinTokenError) as caught:
            await single_node.joining.admit_new_node(join_request(wrong, "node-2", csr))
        messages.add((caught.value.what, caught.value.hint))
    assert len(messages) == 1


async def test_join_token_expires_after_an_hour(single_node: PkiCluster) -> None:
    token = await create_join_token(single_node.ledger)
    single_node.clock.step_ms = DEFAULT_JOIN_TOKEN_TTL_MS
    with pytest.raises(JoinTokenExpiredError, match="expired"):
        await single_node.joining.admit_new_node(
            join_request(token, "node-2", create_key_and_csr("node-2")[1])
        )
    assert list(single_node.ledger.state.nodes) == ["node-1"]


async def test_a_revoked_token_is_unknown(single_node: PkiCluster) -> None:
    token = await create_join_token(single_node.ledger)
    await single_node.ledger.propose_command(c.RevokeToken(token[0]))
    with pytest.raises(UnknownJoinTokenError):
        await single_node.joining.admit_new_node(
            join_request(token, "node-2", create_key_and_csr("node-2")[1])
        )


async def test_duplicate_node_name_is_rejected_without_consuming_a_use(
    single_node: PkiCluster,
) -> None:
    token = await create_join_token(single_node.ledger)
    with pytest.raises(ProposalRejectedError, match="already used") as caught:
        await single_node.joining.admit_new_node(
            join_request(token, "node-1", create_key_and_csr("node-1")[1])
        )
    assert caught.value.status == 409
    assert "mill remove node-1" in caught.value.hint
    assert single_node.ledger.state.tokens[token[0]].joined == ()


def _rsa_csr(name: str) -> bytes:
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    csr = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, hashes.SHA256())
    return csr.public_bytes(serialization.Encoding.PEM)


def _forged_csr() -> bytes:
    """Return a CSR with a corrupted signature."""
    lines = create_key_and_csr("node-2")[1].splitlines()
    der = bytearray(base64.b64decode(b"".join(lines[1:-1])))
    der[-1] ^= 1
    return b"\n".join([lines[0], base64.b64encode(der), lines[-1], b""])


@pytest.mark.parametrize(
    ("csr", "message"),
    [
        (b"", "cannot parse"),
        (
            b"-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n",
            "cannot parse",
        ),
        (b"x" * 20_000, "20000 bytes"),
        (create_key_and_csr("node-3")[1], "for node-3, not for node-2"),
        (_rsa_csr("node-2"), "P-256"),
        (_forged_csr(), "not signed with its own key"),
    ],
)
async def test_invalid_csr_is_rejected_without_consuming_a_use(
    single_node: PkiCluster, csr: bytes, message: str
) -> None:
    token = await create_join_token(single_node.ledger)
    with pytest.raises(MillError, match=message) as caught:
        await single_node.joining.admit_new_node(join_request(token, "node-2", csr))
    assert caught.value.status == 422
    assert single_node.ledger.state.tokens[token[0]].joined == ()
    assert list(single_node.ledger.state.nodes) == ["node-1"]


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("agent", "192.0.2.7"),
        ("agent", "0.0.0.0:4402"),
        ("agent", "host.example:4402"),
        ("log", "192.0.2.7:0"),
        ("log", "192.0.2.7:70000"),
        ("api", "192.0.2.8:4400"),
        ("api", "239.0.0.1:4400"),
        ("api", "192.0.2.7:४"),
        ("cpu_milli", 0),
        ("memory_bytes", -1),
        ("name", "localhost"),
    ],
)
async def test_invalid_node_fields_are_rejected_without_consuming_a_use(
    single_node: PkiCluster, field: str, value: object
) -> None:
    token = await create_join_token(single_node.ledger)
    name = str(value) if field == "name" else "node-2"
    valid_request = join_request(token, name, create_key_and_csr(name)[1])
    with pytest.raises(Unprocessable):
        await single_node.joining.admit_new_node(replace(valid_request, **{field: value}))
    assert single_node.ledger.state.tokens[token[0]].joined == ()


async def test_address_of_another_node_is_rejected(single_node: PkiCluster) -> None:
    token = await create_join_token(single_node.ledger, uses=2)
    await single_node.joining.admit_new_node(
        join_request(token, "node-2", create_key_and_csr("node-2")[1])
    )
    with pytest.raises(ProposalRejectedError, match="is already used by node-2"):
        await single_node.joining.admit_new_node(
            join_request(token, "node-3", create_key_and_csr("node-3")[1])
        )


async def test_deposed_leader_rejects_join(single_node: PkiCluster) -> None:
    token = await create_join_token(single_node.ledger)
    single_node.replica.leading = False
    with pytest.raises(Unavailable):
        await single_node.joining.admit_new_node(
            join_request(token, "node-2", create_key_and_csr("node-2")[1])
        )
    assert list(single_node.ledger.state.nodes) == ["node-1"]


async def test_ca_key_is_encrypted_in_log_and_needs_cluster_key(single_node: PkiCluster) -> None:
    state = single_node.ledger.state
    assert decrypt_cluster_ca(state, TEST_CLUSTER_KEY) == (
        single_node.ca.cert_pem,
        single_node.ca.key_pem,
    )
    assert b"PRIVATE KEY" not in encode_state_snapshot(state) + b"".join(
        single_node.replica.entries
    )
    with pytest.raises(MillError, match="cannot decrypt the cluster CA"):
        decrypt_cluster_ca(state, bytes(32))
    assert state.authority is not None
    other = replace(state, authority=replace(state.authority, cert_pem=b"another"))
    with pytest.raises(MillError, match="cannot decrypt the cluster CA"):
        decrypt_cluster_ca(other, TEST_CLUSTER_KEY)
    assert certificate_fingerprint(state.authority.cert_pem) == certificate_fingerprint(
        single_node.ca.cert_pem
    )


async def test_token_that_is_revoked_during_a_join_admits_no_node(single_node: PkiCluster) -> None:
    token = await create_join_token(single_node.ledger)
    request = join_request(token, "node-2", create_key_and_csr("node-2")[1])
    with pytest.raises(UnknownJoinTokenError, match="the join token was revoked"):
        await asyncio.gather(
            single_node.ledger.propose_command(c.RevokeToken(token[0])),
            single_node.joining.admit_new_node(request),
        )
    assert list(single_node.ledger.state.nodes) == ["node-1"]

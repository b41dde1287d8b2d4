"""Parsing of PEM text from secrets: accepted variants and error messages."""

from __future__ import annotations

import base64
import os

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from reconciler.pki.certificates import CertificateError
from reconciler.pki.pem import parse_host_certificate
from tests.edge.hosts import FakePublicCa

WEB = FakePublicCa()
APP = WEB.issue("app.example.com", "*.apps.example.com")
OTHER = WEB.issue("other.example.org")


@pytest.mark.parametrize(
    "text",
    [
        APP.chain + APP.key,
        APP.key + APP.chain,
        (APP.chain + APP.key).replace("\n", "\r\n"),
        (APP.chain + APP.key).replace("\n", "\\n"),
        (APP.chain + APP.key).replace("\n", " "),
        "\ufeffsubject=CN = app.example.com\n" + APP.chain + "\n\n  " + APP.key,
        APP.root + APP.intermediate + APP.cert + APP.key,
        OTHER.cert + APP.chain + APP.key + OTHER.key,
    ],
    ids=[
        "chain, key",
        "key, chain",
        "CRLF",
        "escaped",
        "one line",
        "remarks",
        "from the root on",
        "another one beside it",
    ],
)
def test_pem_variants_parse_to_same_chain_and_key(text: str) -> None:
    certificate = parse_host_certificate(text, "secret app")
    assert certificate.chain_pem.decode() == APP.chain
    assert certificate.key_pem.decode() == APP.key
    assert certificate.missing_issuer == ""
    assert "PRIVATE" not in repr(certificate)


def test_certificate_covers_its_names_and_one_wildcard_label() -> None:
    certificate = parse_host_certificate(APP.chain + APP.key, "secret app")
    hosts = (
        "app.example.com",
        "a.apps.example.com",
        "*.apps.example.com",
        "*",
        "a.b.apps.example.com",
        "apps.example.com",
        "example.com",
    )
    assert [certificate.is_valid_for_host(host) for host in hosts] == [True] * 4 + [False] * 3


def test_missing_intermediate_is_reported_by_name() -> None:
    assert parse_host_certificate(APP.cert + APP.key, "secret app").missing_issuer == "CN=Middle"


def _encrypted_key() -> str:
    key = load_pem_private_key(APP.key.encode(), None)
    return key.private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"word")
    ).decode()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "no certificate found"),
        (base64.b64encode(os.urandom(99)).decode(), "no certificate found"),
        (APP.key, "no certificate found"),
        (APP.chain, "no private key found"),
        (APP.chain + OTHER.key, "the private key does not match the certificate"),
        (APP.chain + _encrypted_key(), "the private key has a passphrase"),
        (APP.chain + APP.key[:-30], "the PEM data is truncated"),
        (APP.cert.replace("M", "N", 3) + APP.key, "cannot parse the certificate"),
        (APP.chain + APP.key.replace("\nM", "\nN", 1), "cannot parse the private key"),
    ],
)
def test_invalid_pem_error_names_the_cause(text: str, message: str) -> None:
    with pytest.raises(CertificateError) as caught:
        parse_host_certificate(text, "secret app.crt and app.key")
    assert caught.value.what == f"secret app.crt and app.key: {message}"
    assert caught.value.hint

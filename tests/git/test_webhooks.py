"""Webhooks are authenticated by their signature, in each forge's format."""

from __future__ import annotations

import base64
import hashlib
import hmac
from urllib.parse import quote, quote_plus

import pytest

from reconciler.git.forges.webhooks import (
    MAX_CLOCK_SKEW_S,
    is_webhook_authentic,
    make_webhook_secret,
    parse_pushed_branch,
)

SECRET = make_webhook_secret(bytes(range(32)))
BODY = b'{"ref": "refs/heads/main", "after": "1234"}'
BODY_HMAC_HEX = hmac.new(SECRET.encode(), BODY, hashlib.sha256).hexdigest()
NOW_S = 1_700_000_000.0


def standard_webhook_headers(timestamp: str, key: bytes) -> dict[str, str]:
    signed = hmac.new(key, f"m-1.{timestamp}.".encode() + BODY, hashlib.sha256).digest()
    return {
        "webhook-id": "m-1",
        "webhook-timestamp": timestamp,
        "webhook-signature": f"v1,AAAA v1,{base64.b64encode(signed).decode()}",
    }


SIGNED_HEADERS_BY_FORGE = {
    "github": {"x-hub-signature-256": f"sha256={BODY_HMAC_HEX}"},
    "bitbucket": {"x-hub-signature": f"sha256={BODY_HMAC_HEX}"},
    "gitea": {"x-gitea-signature": BODY_HMAC_HEX},
    "forgejo": {"x-forgejo-signature": BODY_HMAC_HEX},
    "gitlab, by token": {"x-gitlab-token": SECRET},
    "gitlab, signed": standard_webhook_headers(
        "1700000000", base64.b64decode(SECRET.removeprefix("whsec_"))
    ),
    "signed with the whole text": standard_webhook_headers("1700000000", SECRET.encode()),
}


@pytest.mark.parametrize("headers", SIGNED_HEADERS_BY_FORGE.values(), ids=SIGNED_HEADERS_BY_FORGE)
def test_webhook_of_each_forge_is_accepted_only_with_valid_signature(
    headers: dict[str, str],
) -> None:
    assert is_webhook_authentic(headers, BODY, SECRET, NOW_S)
    assert not is_webhook_authentic(headers, BODY, make_webhook_secret(bytes(32)), NOW_S)
    if "x-gitlab-token" not in headers:
        assert not is_webhook_authentic(headers, BODY + b" ", SECRET, NOW_S)
    assert not is_webhook_authentic(dict.fromkeys(headers, "ü"), BODY, SECRET, NOW_S)


def test_form_webhook_is_verified_by_its_json_payload_as_gitea_signs_it() -> None:
    headers = {
        "content-type": "application/x-www-form-urlencoded",
        "x-gitea-signature": BODY_HMAC_HEX,
        "x-gogs-signature": BODY_HMAC_HEX,
        "x-hub-signature-256": f"sha256={BODY_HMAC_HEX}",
    }
    form = f"payload={quote_plus(BODY.decode())}".encode()
    assert is_webhook_authentic(headers, form, SECRET, NOW_S)
    assert not is_webhook_authentic(headers, form + b"1", SECRET, NOW_S)
    assert not is_webhook_authentic(headers, b"&".join([b"a=%ff"] * 99), SECRET, NOW_S)


def test_github_documented_signature_example_is_accepted() -> None:
    """Uses the example from docs.github.com, "Validating webhook deliveries"."""
    assert is_webhook_authentic(
        {
            "x-hub-signature-256": "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c"
            "22c46f4379c8b043e17"
        },
        b"Hello, World!",
        "It's a Secret to Everybody",
        NOW_S,
    )


def test_unsigned_or_expired_webhook_is_rejected() -> None:
    assert not is_webhook_authentic({}, BODY, SECRET, NOW_S)
    assert not is_webhook_authentic({"x-gitlab-token": ""}, BODY, SECRET, NOW_S)
    expired = standard_webhook_headers(str(int(NOW_S) - MAX_CLOCK_SKEW_S - 1), SECRET.encode())
    assert not is_webhook_authentic(expired, BODY, SECRET, NOW_S)


@pytest.mark.parametrize(
    ("event", "body", "branch"),
    [
        ({"x-github-event": "push"}, BODY, "main"),
        ({"x-gitlab-event": "Push Hook"}, b'{"ref": "refs/heads/a/b"}', "a/b"),
        ({"x-github-event": "push"}, b'{"ref": "refs/tags/v1"}', None),
        ({"x-gitea-event": "issues"}, BODY, None),
        ({"x-github-event": "ping"}, b'{"zen": "x"}', None),
        ({}, b"not JSON \xff", ""),
        ({}, b"{}", ""),
        (
            {"content-type": "application/x-www-form-urlencoded"},
            f"payload={quote(BODY.decode())}".encode(),
            "main",
        ),
    ],
)
def test_pushed_branch_is_parsed_only_from_branch_push_events(
    event: dict[str, str], body: bytes, branch: str | None
) -> None:
    assert parse_pushed_branch(event, body) == branch

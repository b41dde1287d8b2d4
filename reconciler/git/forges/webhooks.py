"""Verify the signatures of forge webhooks, and read the pushed ref."""

from __future__ import annotations

import base64
import binascii
import contextlib
import hashlib
import hmac
from collections.abc import Mapping

import msgspec

from reconciler.fsm.apply_sources import BRANCH_PREFIX
from reconciler.fsm.state_records import Source
from reconciler.git.tag_selection import is_matching_tag_ref

# A webhook only triggers a poll; its content is never trusted. Forges sign as follows:
#
# - GitHub, Gitea, Forgejo: `X-Hub-Signature-256: sha256=HEX`, the HMAC-SHA256 of the body
# - Bitbucket: `X-Hub-Signature`, in the same format; GitHub puts SHA-1 there
# - Gitea, Forgejo, Gogs: `X-Gitea-Signature` and similar, the same HMAC as bare hex
# - GitLab: `X-Gitlab-Token` with the secret itself, or Standard Webhooks if it signs
# - Standard Webhooks: `webhook-signature: v1,BASE64` of the HMAC of ID.TIMESTAMP.BODY


MAX_CLOCK_SKEW_S = 300
"""The maximum difference between a signed timestamp and the local clock."""
WEBHOOK_SECRET_PREFIX = "whsec_"  # noqa: S105
"""The prefix of a Standard Webhooks secret, which is followed by the key in base64. Other schemes
use the whole text as the key, so one secret works with any forge.
"""
_HEX_SIGNATURE_HEADERS = ("x-gitea-signature", "x-forgejo-signature", "x-gogs-signature")


class _PushPayload(msgspec.Struct):
    ref: str = ""


def make_webhook_secret(random: bytes) -> str:
    """Format 32 random bytes as a webhook secret that every forge accepts."""
    return WEBHOOK_SECRET_PREFIX + base64.b64encode(random).decode()


def is_webhook_authentic(
    headers: Mapping[str, str], body: bytes, secret: str, now_s: float
) -> bool:
    """Return True if the webhook's sender knows the secret. Header names must be lower case."""
    if _has_valid_signature(headers, body, secret, now_s):
        return True
    # GitHub signs a whole form; Gitea and Forgejo only its payload.
    payload = _extract_json_payload(headers, body)
    return payload != body and _has_valid_signature(headers, payload, secret, now_s)


def _has_valid_signature(
    headers: Mapping[str, str], body: bytes, secret: str, now_s: float
) -> bool:
    key = secret.encode()
    digest = hmac.new(key, body, hashlib.sha256).hexdigest()
    given = headers.get("x-hub-signature-256") or headers.get("x-hub-signature", "")
    if given.startswith("sha256="):
        return _constant_time_equals(given, f"sha256={digest}")
    for name in _HEX_SIGNATURE_HEADERS:
        if name in headers:
            return _constant_time_equals(headers[name], digest)
    if "webhook-signature" in headers:
        return _has_valid_standard_signature(headers, body, secret, now_s)
    return _constant_time_equals(headers.get("x-gitlab-token", ""), secret)


def _extract_json_payload(headers: Mapping[str, str], body: bytes) -> bytes:
    """Return a webhook's JSON, decoding it from the `payload` field if the body is a form."""
    if not headers.get("content-type", "").startswith("application/x-www-form-urlencoded"):
        return body
    # Quoted-printable is percent-encoding with another escape character, and decodes much faster:
    # urllib takes seconds on a body that any unauthenticated client may send.
    return binascii.a2b_qp(body.removeprefix(b"payload=").replace(b"+", b" ").replace(b"%", b"="))


def _constant_time_equals(given: str, expected: str) -> bool:
    return hmac.compare_digest(given.strip().encode(), expected.encode())


def _has_valid_standard_signature(
    headers: Mapping[str, str], body: bytes, secret: str, now_s: float
) -> bool:
    timestamp = headers.get("webhook-timestamp", "")
    if not (
        timestamp.isascii()
        and timestamp.isdigit()
        and abs(int(timestamp[:12]) - now_s) <= MAX_CLOCK_SKEW_S
    ):
        return False
    signed = f"{headers.get('webhook-id', '')}.{timestamp}.".encode() + body
    keys = [secret.encode()]
    if secret.startswith(WEBHOOK_SECRET_PREFIX):
        with contextlib.suppress(binascii.Error):  # a plain secret that happens to have the prefix
            keys.append(base64.b64decode(secret.removeprefix(WEBHOOK_SECRET_PREFIX), validate=True))
    expected = [
        f"v1,{base64.b64encode(hmac.new(key, signed, hashlib.sha256).digest()).decode()}"
        for key in keys
    ]
    return any(
        _constant_time_equals(signature, candidate)
        for signature in headers["webhook-signature"].split()
        for candidate in expected
    )


def parse_pushed_branch(headers: Mapping[str, str], body: bytes) -> str | None:
    """Return the branch that a webhook reports as pushed.

    Return "" if the body does not say, in which case the caller should poll. Return None for other
    events, such as a tag, a comment or the test of a new hook.
    """
    ref = parse_pushed_ref(headers, body)
    if ref and not ref.startswith(BRANCH_PREFIX):
        return None
    return ref and ref.removeprefix(BRANCH_PREFIX)


def is_push_of_followed_tag(source: Source, headers: Mapping[str, str], body: bytes) -> bool:
    """Return True if the source follows tags, and a webhook may report the push of one of them."""
    if not source.tags:
        return False
    ref = parse_pushed_ref(headers, body)
    return ref is not None and (not ref or is_matching_tag_ref(source, ref))


def parse_pushed_ref(headers: Mapping[str, str], body: bytes) -> str | None:
    """Return the full name of the pushed ref, "" if the body does not say, or None if the webhook
    reports no push.
    """
    event = next(
        (
            headers[name]
            for name in (
                "x-github-event",
                "x-gitea-event",
                "x-forgejo-event",
                "x-gogs-event",
                "x-gitlab-event",
            )
            if name in headers
        ),
        "push",
    )
    if event.lower() not in ("push", "push hook", "tag push hook", "system hook"):
        return None
    try:
        return msgspec.json.decode(_extract_json_payload(headers, body), type=_PushPayload).ref
    except msgspec.MsgspecError, UnicodeDecodeError:
        return ""

"""Exchange an AWS access key for a login to Amazon ECR, whose tokens last only 12 hours. Pure.

Follows the ECR API reference (`GetAuthorizationToken`) and AWS Signature Version 4. This is mill's
only request to an AWS API, so it does not use botocore, which is larger than mill itself.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from datetime import datetime

import msgspec

from reconciler.oci.registry_login import RegistryLogin
from reconciler.versioned_structs import DECODE_ERRORS

_REGISTRY_RE = re.compile(
    r"\d{12}\.dkr\.(?P<api>ecr|ecr-fips)\.(?P<region>[a-z0-9-]+)\.(?P<domain>amazonaws\.com(\.cn)?)"
)
_ACCESS_KEY_ID_RE = re.compile(r"AKIA[A-Z0-9]{12,124}")
_ALGORITHM = "AWS4-HMAC-SHA256"
_BODY = b"{}"


class TokenRequest(msgspec.Struct, frozen=True):
    """A signed POST request for a registry token."""

    url: str
    headers: dict[str, str]
    body: bytes = _BODY


class _Authorization(msgspec.Struct, rename="camel"):
    authorization_token: str


class _TokenResponse(msgspec.Struct, rename="camel"):
    authorization_data: list[_Authorization]


def is_ecr_access_key(login: RegistryLogin, registry: str) -> bool:
    """Return whether `login` is a long-term AWS access key and `registry` a private ECR host."""
    return bool(
        _ACCESS_KEY_ID_RE.fullmatch(login.user.strip()) and _REGISTRY_RE.fullmatch(registry.lower())
    )


def build_token_request(key: RegistryLogin, registry: str, now: datetime) -> TokenRequest:
    """Return the request for a token of `registry`, signed with `key` at the UTC time `now`."""
    location = _REGISTRY_RE.fullmatch(registry.lower())
    assert location is not None, "checked by is_ecr_access_key"
    timestamp = now.strftime("%Y%m%dT%H%M%SZ")
    headers = {  # the signature needs them in this order
        "content-type": "application/x-amz-json-1.1",
        "host": f"api.{location['api']}.{location['region']}.{location['domain']}",
        "x-amz-date": timestamp,
        "x-amz-target": "AmazonEC2ContainerRegistry_V20150921.GetAuthorizationToken",
    }
    header_names = ";".join(headers)
    header_lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
    canonical_request = f"POST\n/\n\n{header_lines}\n{header_names}\n{_hash(_BODY)}"
    scope_parts = (timestamp[:8], location["region"], "ecr", "aws4_request")
    scope = "/".join(scope_parts)
    signed_text = f"{_ALGORITHM}\n{timestamp}\n{scope}\n{_hash(canonical_request.encode())}"
    signature = f"AWS4{key.password.strip()}".encode()
    for part in (*scope_parts, signed_text):
        signature = hmac.digest(signature, part.encode(), "sha256")
    headers["authorization"] = (
        f"{_ALGORITHM} Credential={key.user.strip()}/{scope}, SignedHeaders={header_names}, "
        f"Signature={signature.hex()}"
    )
    return TokenRequest(f"https://{headers['host']}/", headers)


def parse_token_response(body: bytes) -> RegistryLogin | None:
    """Return the login in a successful response, or None if it has none."""
    try:
        response = msgspec.json.decode(body, type=_TokenResponse)
        text = base64.b64decode(response.authorization_data[0].authorization_token).decode()
    except (*DECODE_ERRORS, IndexError, ValueError):
        return None
    user, _, password = text.partition(":")
    return RegistryLogin(user, password) if password else None


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()

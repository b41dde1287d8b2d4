"""A fake OpenID provider that signs everyone in with the configured claims, and
validates requests.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode, urlsplit

from cryptography.hazmat.primitives.asymmetric import rsa
from josepy.jwa import HS256, RS256
from josepy.jwk import JWKRSA, JWKOct
from josepy.jws import JWS

CLIENT_SECRET = "given out: 50% + more"


def _generate_key() -> JWKRSA:
    return JWKRSA(key=rsa.generate_private_key(public_exponent=65537, key_size=2048))


SIGNING_KEY, UNTRUSTED_KEY = _generate_key(), _generate_key()


@dataclass
class FakeOidcProvider:
    """An OpenID provider whose responses a test can alter.

    `claims` override those of a valid ID token. `userinfo` holds claims that only /userinfo
    returns. `signer` is the signing key. `metadata` and `key_set_members` are added to those
    documents, and `token_members` to the token response. `statuses` override those of paths.
    """

    now_s: float
    url: str = ""
    claims: dict[str, Any] = field(default_factory=dict)
    userinfo: dict[str, Any] = field(default_factory=dict)
    signer: Any = SIGNING_KEY
    metadata: dict[str, Any] = field(default_factory=dict)
    key_set_members: dict[str, Any] = field(default_factory=dict)
    token_members: dict[str, Any] = field(default_factory=dict)
    statuses: dict[str, int] = field(default_factory=dict)
    key_id: str | None = None
    token_form: dict[str, str] = field(default_factory=dict)
    auth_params: dict[str, str] = field(default_factory=dict)

    def sign_in(self, address: str) -> str:
        """Simulate a user's sign-in and return the URL that the browser is redirected to."""
        self.auth_params = dict(parse_qsl(urlsplit(address).query))
        query = urlencode({"code": "c-1", "state": self.auth_params["state"]})
        return f"{self.auth_params['redirect_uri']}?{query}"

    def respond(self, path: str, headers: dict[str, str], form: dict[str, str]) -> tuple[int, Any]:
        match path:
            case "/.well-known/openid-configuration":
                return 200, {
                    "issuer": self.url,
                    "authorization_endpoint": f"{self.url}/auth",
                    "token_endpoint": f"{self.url}/token",
                    "jwks_uri": f"{self.url}/keys",
                    "userinfo_endpoint": f"{self.url}/userinfo",
                    **self.metadata,
                }
            case "/keys":
                return 200, {
                    "keys": [
                        {"kty": "OKP", "crv": "Ed25519", "x": "AA"},
                        SIGNING_KEY.public_key().to_json() | {"kid": "1", "use": "sig"},
                    ],
                    **self.key_set_members,
                }
            case "/userinfo":
                return 200, {"sub": "7", **self.userinfo}
            case "/token":
                return self._token(headers, form)
            case _:
                return 404, {}

    def _token(self, headers: dict[str, str], form: dict[str, str]) -> tuple[int, Any]:
        self.token_form = form
        credentials = f"{quote('mill', safe='')}:{quote(CLIENT_SECRET, safe='')}".encode()
        if "authorization" in headers and "client_id" in form:  # Okta counts two credentials
            return 400, {"error": "invalid_request"}
        if headers.get("authorization") != f"Basic {base64.b64encode(credentials).decode()}" and (
            form.get("client_id"),
            form.get("client_secret"),
        ) != ("mill", CLIENT_SECRET):
            return 401, {
                "error": "invalid_client",
                "error_description": form.get("client_secret", ""),
            }
        digest = hashlib.sha256(form["code_verifier"].encode()).digest()
        if (form["code"], form["redirect_uri"]) != (
            "c-1",
            self.auth_params["redirect_uri"],
        ) or base64.urlsafe_b64encode(digest).rstrip(b"=").decode() != self.auth_params[
            "code_challenge"
        ]:
            return 400, {"error": "invalid_grant"}
        payload = {
            "iss": self.url,
            "aud": "mill",
            "sub": "7",
            "exp": int(self.now_s) + 60,
            "nonce": self.auth_params["nonce"],
            "email": "ann@example.com",
            **self.claims,
        }
        alg = HS256 if isinstance(self.signer, JWKOct) else RS256
        token = (
            JWS.sign(
                json.dumps(payload).encode(),
                key=self.signer,
                alg=alg,
                protect={"alg", "kid"},
                kid=self.key_id,
                include_jwk=False,
            )
            .to_compact()
            .decode()
        )
        return 200, {
            "id_token": token,
            "access_token": "a-1",
            "token_type": "Bearer",
            **self.token_members,
        }

    async def handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, OSError):
            head, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
            headers = {
                name.lower(): value.strip()
                for name, _, value in (line.partition(":") for line in lines)
            }
            form = dict(
                parse_qsl(
                    (await reader.readexactly(int(headers.get("content-length", 0)))).decode(),
                    keep_blank_values=True,
                )
            )
            path = head.split()[1]
            status, payload = self.respond(path, headers, form)
            status = self.statuses.get(path, status)
            body = json.dumps(payload).encode()
            writer.write(
                f"HTTP/1.1 {status} Said\r\ncontent-length: {len(body)}\r\n"
                "connection: close\r\n\r\n".encode()
                + body
            )
            await writer.drain()
        writer.close()


@contextlib.asynccontextmanager
async def run_oidc_provider(now_s: float) -> AsyncIterator[FakeOidcProvider]:
    fake = FakeOidcProvider(now_s)
    server = await asyncio.start_server(fake.handle_connection, "127.0.0.1", 0)
    fake.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield fake
    finally:
        server.close()

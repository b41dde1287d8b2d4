"""Web UI sessions: the user's token, encrypted into a cookie with a key that every node has.

Any node can therefore start and serve a session without storing anything. A session ends when its
token does, after 12 hours, or with a logout, which is stored. The browser never sees the token.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
import secrets

import msgspec

from reconciler.fsm.secret_encryption import NONCE_BYTES, decrypt_file_data, encrypt_file_data
from reconciler.fsm.state import State

SESSION_TTL_MS = 12 * 3_600_000
LOGIN_LINK_TTL_MS = 60_000
"""How long the login link from `mill open` is valid."""
MAX_LOGIN_LINKS = 20
"""For each token, so that no user can displace the links of another."""
SEALED_LOGIN_TTL_MS = 5 * 60_000
"""How long the code for `mill login --sso` is valid."""
MAX_COOKIE_CHARS = 4_000


class BrowserSession(msgspec.Struct, frozen=True):
    """A web UI session: the user's API token and the session's expiry time.

    `own`: the token was created for this session at sign-in, and is revoked at sign-out.
    """

    token: str
    until_ms: int
    own: bool = False
    id: str = ""

    @property
    def key(self) -> str:
        """Return the name under which a logout is stored. A cookie from before 0.22.0 has no id."""
        return self.id or str(self.until_ms)

    def has_logged_out(self, state: State, token_id: str) -> bool:
        return any(
            ended.id == self.key if ended.id else self.until_ms <= ended.expires_ms
            for ended in state.ended_sessions.get(token_id, ())
        )


class LoginLinks:
    """The unused links that this node has made for `mill open`."""

    def __init__(self) -> None:
        self._links: dict[str, tuple[str, int]] = {}

    def create(self, token: str, now_ms: int) -> str:
        """Return the code of a new link."""
        self._links = {code: link for code, link in self._links.items() if now_ms < link[1]}
        own_codes = [code for code, link in self._links.items() if link[0] == token]
        if len(own_codes) >= MAX_LOGIN_LINKS:
            del self._links[own_codes[0]]
        code = secrets.token_urlsafe()
        self._links[code] = token, now_ms + LOGIN_LINK_TTL_MS
        return code

    def redeem(self, code: str, now_ms: int) -> str:
        """Use up a link and return its token, or "" if it is unknown or has expired."""
        token, until_ms = self._links.pop(code, ("", 0))
        return token if now_ms < until_ms else ""


class CliLoginRequest(msgspec.Struct, frozen=True):
    """A waiting `mill login --sso`: its PKCE challenge, its loopback port, and the `state` by which
    it recognizes the response.
    """

    challenge: str
    port: int
    state: str


class SealedLogin(msgspec.Struct, frozen=True, array_like=True):
    """A token for the CLI that knows the verifier of `challenge`.

    It has no field names, because a terminal on macOS accepts only 1,024 characters in a line.
    """

    token: str
    challenge: str
    until_ms: int


class PendingSignIn(msgspec.Struct, frozen=True):
    """An OpenID Connect sign-in that awaits the provider's redirect. `verifier` is the PKCE code
    verifier. It ends at the page `target`, or with a login code if `cli` is set.
    """

    state: str
    nonce: str
    verifier: str
    until_ms: int
    target: str = "/"
    cli: CliLoginRequest | None = None


CookiePayload = BrowserSession | PendingSignIn | SealedLogin
ASSOCIATED_DATA: dict[type, bytes] = {
    BrowserSession: b"session",
    PendingSignIn: b"pending",
    SealedLogin: b"login",
}
"""Authenticated with each cookie. Changing a value signs every user out."""


class SessionCookieCipher:
    """Encrypts and decrypts session cookies with a key derived from the cluster key."""

    def __init__(self, cluster_key: bytes) -> None:
        purpose = b"mill: sessions of pages, 1"
        self._key = hmac.new(cluster_key, purpose, hashlib.sha256).digest()

    def encrypt(self, session: CookiePayload) -> str:
        """Encrypt a session or pending sign-in as a cookie value."""
        nonce = os.urandom(NONCE_BYTES)
        associated_data = ASSOCIATED_DATA[type(session)]
        data = nonce + encrypt_file_data(
            self._key, nonce, associated_data, msgspec.msgpack.encode(session)
        )
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    def decrypt_session(self, text: str, now_ms: int) -> BrowserSession | None:
        """Decrypt a session cookie. Return None if it is invalid or expired."""
        return self.decrypt_cookie(BrowserSession, text, now_ms)

    def decrypt_cookie[K: (BrowserSession, PendingSignIn, SealedLogin)](
        self, kind: type[K], text: str, now_ms: int
    ) -> K | None:
        """Decrypt a cookie of the given type. Return None if it is invalid or expired."""
        if not text or len(text) > MAX_COOKIE_CHARS:
            return None
        try:
            data = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
            associated_data = ASSOCIATED_DATA[kind]
            plaintext = decrypt_file_data(
                self._key, data[:NONCE_BYTES], associated_data, data[NONCE_BYTES:]
            )
            payload = msgspec.msgpack.decode(plaintext or b"", type=kind)
        except ValueError, msgspec.MsgspecError:
            return None
        return payload if now_ms < payload.until_ms else None

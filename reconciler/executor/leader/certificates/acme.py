"""An ACME client for one account (RFC 8555). All calls block, so run them in a thread with a
timeout.

Each call first fetches the order's current status, so a new leader can resume an order that another
leader started.
"""

from __future__ import annotations

import base64
import hashlib
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import urlsplit

import msgspec
import requests
from acme import errors, messages
from acme.client import ClientNetwork
from acme.jws import JWS
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from josepy.errors import Error as JoseError
from josepy.interfaces import JSONDeSerializable
from josepy.jwa import ES256, HS256, JWASignature
from josepy.jwk import JWK, JWKEC, JWKOct
from msgspec import MsgspecError
from requests import Response
from requests.adapters import HTTPAdapter

from reconciler.errors import MillError
from reconciler.executor.leader.certificates.errors import (
    MAX_ERROR_CHARS,
    AcmeAccountRejectedError,
    AcmeRateLimitedError,
    AcmeRejectedError,
    AcmeUnavailableError,
)
from reconciler.fsm.state_records import HttpChallengeResponse
from reconciler.net.external_http import (
    USER_AGENT,
    parse_retry_after_s,
    proxy_url_for,
    ssl_context_for_ca,
    system_ssl_context,
)

HTTP_01 = "http-01"
DNS_01 = "dns-01"
PREFERRED_PROFILES = ("classic", "tlsserver")
"""Certificate profiles in order of preference. A longer lifetime survives a longer outage of the
ACME server. Without a profile, some servers issue six-day certificates.
"""
_ACCEPTED_STATUSES = ("processing", "valid")
_STALE_STEP_ERRORS = ("malformed", "conflict", "orderNotReady")
"""The error types with which ACME servers reject a step that has already been taken."""


class _DirectoryMeta(msgspec.Struct, rename="camel"):
    terms_of_service: str = ""
    external_account_required: bool = False
    profiles: dict[str, str] = {}


class AcmeDirectory(msgspec.Struct, rename="camel"):
    """The endpoint URLs of an ACME server (RFC 8555, 7.1.1)."""

    new_nonce: str
    new_account: str
    new_order: str
    renewal_info: str = ""
    meta: _DirectoryMeta = msgspec.field(default_factory=_DirectoryMeta)


class _AcmeProblem(msgspec.Struct):
    type: str = ""
    detail: str = ""


class _ResourceStatus(msgspec.Struct):
    status: str


class _AcmeOrder(msgspec.Struct):
    status: str
    finalize: str
    authorizations: tuple[str, ...] = ()
    certificate: str = ""
    error: _AcmeProblem | None = None


class _AcmeChallenge(msgspec.Struct):
    type: str
    url: str
    status: str = "pending"
    token: str = ""
    error: _AcmeProblem | None = None


class _AcmeAuthorization(msgspec.Struct):
    status: str
    challenges: tuple[_AcmeChallenge, ...] = ()


class _RenewalWindow(msgspec.Struct):
    start: str
    end: str


class _RenewalInfo(msgspec.Struct, rename="camel"):
    suggested_window: _RenewalWindow


class NewAcmeOrder(msgspec.Struct, frozen=True):
    """A newly created ACME order: its URL, and the responses that prove control of the host.

    `http_responses` are for HTTP-01 challenges, and `txt` is for DNS-01.
    """

    url: str
    http_responses: tuple[HttpChallengeResponse, ...] = ()
    txt: tuple[str, ...] = ()


class AcmeClient:
    """An ACME client for one account. It is not thread-safe."""

    def __init__(self, directory: str, account: str, key_pem: str, root: str = "") -> None:
        key = load_pem_private_key(key_pem.encode(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey), "made by new_key"
        self._url = directory
        self._key = JWKEC(key=key)
        self._network = AcmeTransport(self._key, account, root)
        self._directory: AcmeDirectory | None = None

    @property
    def server_time_ms(self) -> int:
        """The server's time in its last response, or 0 if it sent none."""
        return self._network.server_time_ms

    def get_acme_directory(self) -> AcmeDirectory:
        """Return the server's ACME directory, which is fetched only once."""
        if self._directory is None:
            with translate_acme_errors(self._url, self._network):
                self._directory = _decode_json(self._network.get(self._url).content, AcmeDirectory)
        return self._directory

    def register_account(
        self, contact: tuple[str, ...], eab_credentials: tuple[str, str] | None
    ) -> str:
        """Create or look up the account for this key, agreeing to the terms, and return its URL.

        `eab_credentials` are the key ID and base64url key for External Account Binding.
        """
        url = self.get_acme_directory().new_account
        fields: dict[str, object] = {
            "termsOfServiceAgreed": True,
            "contact": [f"mailto:{address}" for address in contact],
        }
        if eab_credentials is not None:
            kid, secret = eab_credentials
            hmac_key = JWKOct(key=_decode_base64(secret))
            fields["externalAccountBinding"] = external_account_binding(
                self._key, url, kid, hmac_key, HS256
            )
        with translate_acme_errors(self._url, self._network):
            return str(self._post(url, AcmePayload(**fields)).headers["Location"])

    def update_contact(self, contact: tuple[str, ...]) -> None:
        """Change the account's contact addresses, keeping its URL (RFC 8555, 7.3.2)."""
        account = self._network.account
        assert account is not None, "an account that is there"
        with translate_acme_errors(self._url, self._network):
            self._post(
                account.uri, AcmePayload(contact=[f"mailto:{address}" for address in contact])
            )

    def create_order(self, host: str, profile: str = "", replaces: str = "") -> NewAcmeOrder:
        """Create an order for a host.

        `replaces` is the `certificate_renewal_id` of the certificate being renewed, which exempts
        the order from rate limits.
        """
        directory = self.get_acme_directory()
        profile = profile or next(
            (name for name in PREFERRED_PROFILES if name in directory.meta.profiles), ""
        )
        fields: dict[str, object] = {"identifiers": [{"type": "dns", "value": host}]}
        if profile:
            fields["profile"] = profile
        if replaces and directory.renewal_info:
            try:
                return self._post_new_order(host, AcmePayload(**fields, replaces=replaces))
            except AcmeAccountRejectedError:
                raise
            except AcmeRejectedError:
                pass  # already replaced, or unknown to the server: place an ordinary order
        return self._post_new_order(host, AcmePayload(**fields))

    def perform_next_order_step(self, url: str, host: str, key_pem: str) -> str | None:
        """Take an order's next step. Return the PEM chain once it is issued, or None until then.

        Raises AcmeRejectedError if the order has failed.
        """
        with translate_acme_errors(self._url, self._network):
            order = _decode_json(self._post(url).content, _AcmeOrder)
            match order.status:
                case "valid":
                    return str(self._post(order.certificate).text)
                case "ready":
                    self._request_step(
                        order.finalize,
                        AcmePayload(csr=_build_csr(host, key_pem)),
                        url,
                        _ACCEPTED_STATUSES,
                    )
                case "pending":
                    for challenge in self._fetch_challenges(order, "pending", host):
                        if challenge.status == "pending":
                            self._request_step(
                                challenge.url,
                                AcmePayload(),
                                challenge.url,
                                (*_ACCEPTED_STATUSES, "invalid"),
                            )
                case "invalid":
                    raise self._invalid_order_error(order, host)
                case _:
                    pass  # "processing"
        return None

    @property
    def retry_after_s(self) -> float:
        """The delay that the server requested in its last response."""
        return self._network.requested_delay_s

    def renewal_window(self, certificate: str) -> tuple[str, str] | None:
        """Return the suggested renewal window (RFC 3339 times) for a certificate's
        `certificate_renewal_id`.

        Returns None if the server does not offer renewal information (RFC 9773).
        """
        base = self.get_acme_directory().renewal_info
        if not base:
            return None
        with translate_acme_errors(self._url, self._network):
            response = self._network.get(f"{base.rstrip('/')}/{certificate}").content
            window = _decode_json(response, _RenewalInfo).suggested_window
        return window.start, window.end

    def _post_new_order(self, host: str, body: AcmePayload) -> NewAcmeOrder:
        with translate_acme_errors(self._url, self._network):
            response = self._post(self.get_acme_directory().new_order, body)
            order = _decode_json(response.content, _AcmeOrder)
            url = str(response.headers["Location"])
            challenges = self._fetch_challenges(order, "pending", host)
        http_responses = tuple(
            HttpChallengeResponse(challenge.token, f"{challenge.token}.{_thumbprint(self._key)}")
            for challenge in challenges
        )
        if _challenge_type(host) == HTTP_01:
            return NewAcmeOrder(url, http_responses=http_responses)
        return NewAcmeOrder(
            url,
            txt=tuple(  # RFC 8555, 8.4
                _base64url(hashlib.sha256(http_response.text.encode()).digest())
                for http_response in http_responses
            ),
        )

    def _request_step(
        self, url: str, body: AcmePayload, status_url: str, accepted: tuple[str, ...]
    ) -> None:
        """Request an order step, tolerating that it has already been taken.

        The server rejects a step that this leader or the previous one already requested. That is
        not an error if the status at `status_url` is in `accepted`.
        """
        try:
            self._post(url, body)
        except messages.Error as error:
            if (
                error.typ.rpartition(":")[2] not in _STALE_STEP_ERRORS
                or _decode_json(self._post(status_url).content, _ResourceStatus).status
                not in accepted
            ):
                raise

    def _fetch_challenges(self, order: _AcmeOrder, status: str, host: str) -> list[_AcmeChallenge]:
        """Return the challenge to use from each of the order's authorizations that has
        this status.
        """
        challenges = []
        for url in order.authorizations:
            authorization = _decode_json(self._post(url).content, _AcmeAuthorization)
            if authorization.status != status:
                continue
            kind = _challenge_type(host)
            offered = [
                challenge for challenge in authorization.challenges if challenge.type == kind
            ]
            if not offered:
                raise AcmeRejectedError(
                    f"the certificate authority does not offer the {kind} challenge for {host}",
                    kind,
                )
            challenges.append(offered[0])
        return challenges

    def _invalid_order_error(self, order: _AcmeOrder, host: str) -> AcmeRejectedError:
        """Return the error for an invalid order, including the server's own explanation."""
        problems = [order.error] if order.error else []
        problems += [
            challenge.error
            for challenge in self._fetch_challenges(order, "invalid", host)
            if challenge.error
        ]
        last = problems[-1] if problems else _AcmeProblem()
        detail = " ".join(last.detail.split()) or "no reason given"
        return AcmeRejectedError(
            f"the certificate authority did not issue a certificate for {host}: {detail}",
            last.type.rpartition(":")[2],
        )

    def _post(self, url: str, body: AcmePayload | None = None) -> Response:
        return self._network.post(url, body, new_nonce_url=self.get_acme_directory().new_nonce)


def generate_key_pem() -> str:
    """Generate a P-256 private key in PEM format, for an account or a certificate."""
    return (
        ec.generate_private_key(ec.SECP256R1())
        .private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        .decode()
    )


def certificate_renewal_id(chain_pem: str) -> str:
    """Return a certificate's ACME renewal identifier (RFC 9773, 4.1), or "" if it has none."""
    leaf = x509.load_pem_x509_certificates(chain_pem.encode())[0]
    try:
        signer = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    except x509.ExtensionNotFound:
        return ""
    if signer.key_identifier is None:
        return ""
    number = leaf.serial_number
    # DER encoding, with room for the sign bit.
    serial = number.to_bytes(number.bit_length() // 8 + 1, "big")
    return f"{_base64url(signer.key_identifier)}.{_base64url(serial)}"


def _build_csr(host: str, key_pem: str) -> str:
    """Return a base64url certificate signing request (RFC 2986) for the host."""
    key = load_pem_private_key(key_pem.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey), "made by new_key"
    names = x509.SubjectAlternativeName([x509.DNSName(host)])
    request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .add_extension(names, critical=False)
        .sign(key, hashes.SHA256())
    )
    return _base64url(request.public_bytes(Encoding.DER))


def _challenge_type(host: str) -> str:
    """Return the challenge type for a host: DNS-01 for a wildcard, otherwise HTTP-01."""
    return DNS_01 if host.startswith("*.") else HTTP_01


def _thumbprint(key: JWKEC) -> str:
    return _base64url(key.public_key().thumbprint())


def _decode_json[T](data: bytes, kind: type[T]) -> T:
    return msgspec.json.decode(data, type=kind)


def _base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _decode_base64(text: str) -> bytes:
    """Decode standard or URL-safe base64, with or without padding."""
    plain = text.strip().replace("+", "-").replace("/", "_").rstrip("=")
    return base64.urlsafe_b64decode(plain + "=" * (-len(plain) % 4))


# HTTP transport and error handling for ACME requests.
#
# The `acme` library signs requests and sends them with `requests`; both block. This section adds
# the machine's trusted roots and proxies, timeouts, and actionable error messages.


REQUEST_TIMEOUT_S = 20
"""The timeout for connecting, and for each read of a response."""
MAX_NONCE_RETRIES = 4

_CLOCK_ERROR_PHRASES = ("has expired", "not yet valid")
_OVERLOADED_STATUS = 503
"""Let's Encrypt sends this status when it is busy, with the same `rateLimited` type as a per-host
limit.
"""
_BUSY_STATUSES = (429, _OVERLOADED_STATUS)
_MIN_SERVER_ERROR_STATUS = 500
ACCOUNT_ERROR_HINTS = {
    "accountDoesNotExist": "create a new account: mill certificates set --agree-tos",
    "externalAccountRequired": "provide External Account Binding (EAB) credentials: mill "
    "certificates set --eab-kid ID --eab-key-file FILE --agree-tos",
    "userActionRequired": "follow the certificate authority's instructions, such as accepting new "
    "terms of service",
}
"""Maps the ACME error types that affect a whole account to hints for fixing them."""


class AcmePayload(JSONDeSerializable):
    """The JSON fields of a signed ACME request."""

    def __init__(self, **fields: object) -> None:
        self._fields = fields

    def __bool__(self) -> bool:
        # `{}` accepts a challenge (RFC 8555, 7.5.1), while an empty payload only fetches it
        return True

    def to_partial_json(self) -> dict[str, object]:
        """Return the fields to send."""
        return self._fields

    @classmethod
    def from_json(cls, jobj: Any) -> AcmePayload:
        """Build a payload from JSON. The base class requires this, but payloads are only sent."""
        return cls(**jobj)


class AcmeTransport(ClientNetwork):
    """Sends one account's signed requests.

    `status`, `requested_delay_s` and `server_time_ms` (0 if absent) describe the last response.
    """

    def __init__(self, key: JWKEC, account: str, root: str) -> None:
        super().__init__(key, alg=ES256, user_agent=USER_AGENT, timeout=REQUEST_TIMEOUT_S)
        if account:
            self.account = messages.RegistrationResource(uri=account, body=messages.Registration())
        self.session.trust_env = False
        self.session.mount(
            "https://",
            _SslContextAdapter(ssl_context_for_ca(root) if root else system_ssl_context()),
        )
        self.requested_delay_s = 0.0
        self.server_time_ms = 0
        self.status = 0

    def post(self, *args: Any, **kwargs: Any) -> requests.Response:
        """Send a signed request, with more retries on a rejected nonce than `acme` makes (RFC 8555,
        6.5).
        """
        for _ in range(MAX_NONCE_RETRIES):
            try:
                return super().post(*args, **kwargs)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(*args, **kwargs)

    def _send_request(self, method: str, url: str, *args: Any, **kwargs: Any) -> requests.Response:
        proxy = proxy_url_for(url)
        kwargs["proxies"] = {urlsplit(url).scheme: proxy} if proxy else {}
        response = super()._send_request(method, url, *args, **kwargs)
        self.status = response.status_code
        self.server_time_ms = _parse_http_date_ms(response.headers.get("Date", ""))
        retry_after = response.headers.get("Retry-After", "")
        self.requested_delay_s = parse_retry_after_s(response.status_code, response.headers) or (
            float(retry_after) if retry_after.isdecimal() and retry_after.isascii() else 0.0
        )
        return response

    @classmethod
    def _check_response(
        cls, response: requests.Response, content_type: str | None = None
    ) -> requests.Response:
        """Check a response, and raise the server's actual problem for a 409.

        `acme` treats every 409 as "this key already has an account", but it can also mean that a
        certificate was already replaced (RFC 9773, 5).
        """
        try:
            return super()._check_response(response, content_type)
        except errors.ConflictError:
            try:
                problem = messages.Error.from_json(response.json())
            except (ValueError, JoseError) as error:
                raise errors.ClientError(response) from error
            raise problem from None


class _SslContextAdapter(HTTPAdapter):
    """An HTTP adapter that trusts only the roots of the given SSL context."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context
        super().__init__()

    def init_poolmanager(self, *args: Any, **kwargs: Any) -> None:
        """Use the SSL context for direct connections."""
        super().init_poolmanager(*args, **kwargs, ssl_context=self._context)

    def proxy_manager_for(self, proxy: str, **kwargs: Any) -> Any:
        """Use the SSL context for connections through a proxy."""
        return super().proxy_manager_for(
            proxy, **kwargs, ssl_context=self._context, proxy_ssl_context=system_ssl_context()
        )

    def cert_verify(self, conn: Any, url: str, verify: Any, cert: Any) -> None:
        """Do nothing, so that `requests` adds no roots to the SSL context."""


def external_account_binding(
    key: JWKEC, url: str, kid: str, hmac_key: JWK, alg: JWASignature
) -> object:
    """Sign the account's public key with the External Account Binding key (RFC 8555, 7.3.4)."""
    public = key.public_key().json_dumps().encode()
    return JWS.sign(public, hmac_key, alg, None, url, kid).to_partial_json()


@contextmanager
def translate_acme_errors(directory: str, network: AcmeTransport) -> Iterator[None]:
    """Convert ACME, TLS and network exceptions to the errors in `errors.py`."""
    host = urlsplit(directory).netloc
    try:
        yield
    except messages.Error as error:
        raise _error_from_problem(error, host, network) from error
    except requests.exceptions.SSLError as error:
        is_clock_error = any(word in str(error) for word in _CLOCK_ERROR_PHRASES)
        raise AcmeUnavailableError(
            f"{host} has a certificate that this machine does not trust: "
            f"{_root_cause_message(error)}",
            hint="check this machine's clock"
            if is_clock_error
            else "provide its root certificate: mill certificates set URL --ca-file FILE",
        ) from error
    except (requests.RequestException, OSError) as error:
        raise AcmeUnavailableError(
            f"{host} cannot be reached: {_root_cause_message(error)}",
            hint="check this machine's outbound connectivity: proxy, firewall, DNS",
        ) from error
    except (errors.Error, JoseError, MsgspecError) as error:
        if network.status in _BUSY_STATUSES or network.status >= _MIN_SERVER_ERROR_STATUS:
            # Probably from a proxy in front of the server.
            raise AcmeUnavailableError(
                f"{host} is unavailable: HTTP {network.status}", wait_s=network.requested_delay_s
            ) from error
        raise AcmeUnavailableError(
            f"{host} did not return a valid ACME response: {_root_cause_message(error)}",
            hint="use the URL of its ACME directory",
        ) from error


def _error_from_problem(error: messages.Error, host: str, network: AcmeTransport) -> MillError:
    """Convert an ACME problem to an error by its type (RFC 8555, 6.7).

    The status is unreliable: smallstep sends 400 where others send 429 or 403.
    """
    kind = error.typ.rpartition(":")[2]
    detail = " ".join((error.detail or error.title or kind).split())[:MAX_ERROR_CHARS]
    if kind == "rateLimited" and network.status != _OVERLOADED_STATUS:
        return AcmeRateLimitedError(
            f"{host} is rate limiting requests: {detail}", network.requested_delay_s
        )
    if kind in ("rateLimited", "serverInternal", "badNonce"):
        return AcmeUnavailableError(
            f"{host} is unavailable: {detail}", wait_s=network.requested_delay_s
        )
    if kind in ACCOUNT_ERROR_HINTS:
        return AcmeAccountRejectedError(
            f"{host} rejected the ACME account: {detail}", kind, ACCOUNT_ERROR_HINTS[kind]
        )
    return AcmeRejectedError(f"{host} rejected the request: {detail}", kind)


def _root_cause_message(error: BaseException) -> str:
    """Return the message of the innermost cause, since `requests` wraps errors three times."""
    while (inner := error.__cause__ or error.__context__) is not None:
        error = inner
    return " ".join(str(error).split())[:MAX_ERROR_CHARS] or type(error).__name__


def _parse_http_date_ms(date: str) -> int:
    try:
        return int(parsedate_to_datetime(date).timestamp() * 1000)
    except ValueError, TypeError:
        return 0

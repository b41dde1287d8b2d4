"""Outbound HTTP to external services: registries, git repositories, forges and ACME servers.

This module applies the machine's trusted CAs and proxy settings, and defines timeouts, the user
agent and Retry-After handling. mill's own components (nodes, agents, Raft, Envoy, probes) are
always reached directly, regardless of the environment.
"""

from __future__ import annotations

import ipaddress
import os
import re
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import aclosing, suppress
from email.utils import parsedate_to_datetime
from functools import lru_cache
from pathlib import Path
from urllib.parse import urlsplit

import httpx

from reconciler.errors import MillError, redact_url

# The machine's outbound settings: its trusted CAs, and its proxies as curl interprets them.
#
# This part uses only the standard library, because the child processes that read repositories load
# it too.


USER_AGENT = "mill"

_PROXY_VARIABLES = {"http": ("http_proxy", "all_proxy"), "https": ("https_proxy", "all_proxy")}
_NO_PROXY_VARIABLE = "no_proxy"
_CA_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")

OUTBOUND_ENV_VARIABLES = (
    *_CA_VARIABLES,
    *(
        spelling
        for name in ("http_proxy", "https_proxy", "all_proxy", _NO_PROXY_VARIABLE)
        for spelling in (name, name.upper())
    ),
)
"""All environment variables that this module reads. Pass them to child processes that must connect
the same way.
"""

CA_BUNDLE_PATHS = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
"""The CA bundles of Debian, Fedora, SUSE and Alpine, for a Python that was built on another system.
"""


class InvalidProxyError(MillError):
    """The machine's proxy setting is not a usable URL."""

    problem_type = "bad-proxy"
    status = 502


def proxy_url_for(url: str, environment: Mapping[str, str] | None = None) -> str:
    """Return the URL of the proxy to use for `url`, or "" to connect directly.

    Lower-case variables take precedence over upper-case ones. Loopback is always reached directly.
    Raises `InvalidProxyError`.
    """
    env = os.environ if environment is None else environment
    parts = urlsplit(url)
    host = (parts.hostname or "").rstrip(".")
    if is_loopback(host) or _bypasses_proxy(host, parts.port, _read_env(env, _NO_PROXY_VARIABLE)):
        return ""
    value = next(
        filter(None, (_read_env(env, name) for name in _PROXY_VARIABLES[parts.scheme])), ""
    )
    return _normalize_proxy_url(value) if value else ""


def is_loopback(host: str) -> bool:
    """Return True if `host` is a loopback address or `localhost`. Names are not resolved."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower().rstrip(".") == "localhost"


def system_ssl_context() -> ssl.SSLContext:
    """Return a TLS context with the machine's trusted CAs. A newly added CA applies from the next
    connection.
    """
    return _load_ssl_context(tuple(_ca_path_mtimes()))


def ssl_context_for_ca(root_pem: str) -> ssl.SSLContext:
    """Return a TLS context that trusts only one CA, such as a company's own. Raises ValueError if
    the PEM is invalid.
    """
    try:
        return _relax_verify_flags(ssl.create_default_context(cadata=root_pem))
    except ssl.SSLError as error:
        raise ValueError(f"invalid PEM certificate: {error.reason}") from error


def _relax_verify_flags(context: ssl.SSLContext) -> ssl.SSLContext:
    """Verify certificates as curl does. Python 3.13's stricter default rejects many private CAs."""
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _read_env(env: Mapping[str, str], name: str) -> str:
    return env.get(name, "").strip() or env.get(name.upper(), "").strip()


def _bypasses_proxy(host: str, port: int | None, no_proxy: str) -> bool:
    """Return True if `no_proxy` matches the host, by `*`, a domain with its subdomains, an address
    or a network.
    """
    return any(
        entry == "*" or _matches_no_proxy_entry(entry.lower(), host, port)
        for entry in re.split(r"[,\s]+", no_proxy)
        if entry
    )


def _matches_no_proxy_entry(entry: str, host: str, port: int | None) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        name, _, entry_port = entry.partition(":")
        if entry_port and entry_port != str(port):
            return False
        name = name.removeprefix("*").strip(".")
        return bool(name) and (host == name or host.endswith(f".{name}"))
    network = re.sub(r"^\[(.*)\](:\d+)?$|^([\d.]+):\d+$", r"\1\3", entry)
    try:
        return address in ipaddress.ip_network(network, strict=False)
    except ValueError:
        return False


def _normalize_proxy_url(value: str) -> str:
    url = value if "://" in value else f"http://{value}"
    url = url.replace("\\", "%5C")  # urllib3 would end the host there, and quote the password
    try:
        parts = urlsplit(url)
        # An `@` after the host means that a `/`, `?` or `#` in the password has cut it short.
        usable = (
            bool(parts.hostname)
            and parts.port != 0
            and url.isprintable()
            and url.count("@") == parts.netloc.count("@")
        )
    except ValueError:
        usable = False
    if not usable or parts.scheme not in ("http", "https"):
        hint = (
            "set https_proxy to http://HOST:PORT, with any user and password percent-encoded, "
            "or list the hosts that bypass the proxy in no_proxy"
        )
        raise InvalidProxyError(f"invalid proxy URL: {redact_url(url)}", hint=hint)
    return url


def _ca_path_mtimes() -> Iterator[tuple[str, int]]:
    """Yield each existing CA file or directory with its modification time."""
    paths = ssl.get_default_verify_paths()
    for path in (paths.cafile, paths.capath, *CA_BUNDLE_PATHS):
        if path:
            with suppress(FileNotFoundError, NotADirectoryError):
                yield path, os.stat(path).st_mtime_ns  # pathlib slows each git poll


@lru_cache(maxsize=2)
def _load_ssl_context(mtimes: tuple[tuple[str, int], ...]) -> ssl.SSLContext:
    """Load the trusted CAs. That takes 20 ms, so the result is cached until `mtimes` changes."""
    context = _relax_verify_flags(ssl.create_default_context())
    paths = ssl.get_default_verify_paths()
    has_default_cas = paths.cafile or (paths.capath and any(Path(paths.capath).glob("*.0")))
    if not has_default_cas:
        bundles = [path for path, _ in mtimes if path in CA_BUNDLE_PATHS] or [
            _certifi_bundle_path()
        ]
        context.load_verify_locations(bundles[0])
    return context


def _certifi_bundle_path() -> str:
    """Return the path of certifi's CA bundle, for a machine without `ca-certificates`."""
    import certifi

    return certifi.where()


RETRY_AFTER_STATUSES = frozenset({403, 413, 429, 503})
"""The statuses for which Retry-After is honoured. GitHub uses 403 for rate limits."""

MAX_RETRY_AFTER_S = 86_400.0
"""A longer Retry-After indicates a broken clock."""


def parse_retry_after_s(status: int, headers: Mapping[str, str]) -> float:
    """Return the delay in seconds that a response's Retry-After header requests, or 0 if there is
    none.

    A date is compared with the server's own `Date` header, so that neither clock has to be correct.
    """
    value = headers.get("Retry-After", "").strip()
    if status not in RETRY_AFTER_STATUSES or not value:
        return 0.0
    if value.replace(".", "", 1).isdecimal() and value.isascii():
        return min(float(value), MAX_RETRY_AFTER_S)
    retry_at = _parse_http_date(value)
    if retry_at is None:
        return 0.0
    now = _parse_http_date(headers.get("Date", "")) or time.time()
    return min(max(retry_at - now, 0.0), MAX_RETRY_AFTER_S)


DEFAULT_RATE_LIMIT_DELAY_S = 60.0


def rate_limit_delay_s(status: int, headers: Mapping[str, str], body: bytes = b"") -> float:
    """Return how long to pause after a response that reports a rate limit, or 0 for another one.

    Without Retry-After, GitHub and GitLab send the time at which the limit is reset.
    """
    if delay_s := parse_retry_after_s(status, headers):
        return delay_s
    if status != 429 and (status, headers.get("X-RateLimit-Remaining")) != (403, "0"):
        # Only the message may show one of GitHub's secondary limits.
        return (
            DEFAULT_RATE_LIMIT_DELAY_S if status == 403 and b"rate limit" in body.lower() else 0.0
        )
    reset = headers.get("X-RateLimit-Reset") or headers.get("RateLimit-Reset", "")
    if not re.fullmatch(r"[0-9]{10}", reset):
        return DEFAULT_RATE_LIMIT_DELAY_S
    now = _parse_http_date(headers.get("Date", "")) or time.time()
    return min(max(int(reset) - now, 1.0), MAX_RETRY_AFTER_S)


def _parse_http_date(value: str) -> float | None:
    try:
        return parsedate_to_datetime(value).timestamp()
    except (ValueError, TypeError, IndexError, OverflowError):
        return None


HttpRequestError = httpx.HTTPError
"""The server could not be reached, or the connection broke."""
InvalidUrlError = httpx.InvalidURL
"""A string is not a valid URL."""
MAX_REDIRECTS = 3
"""Enough redirects for a repository that was renamed and then transferred."""
DEFAULT_HTTP_TIMEOUT = httpx.Timeout(30.0, connect=10.0)
"""The timeout for one read, write or connect. Longer operations set their own overall deadline."""
_INVALID_HEADER_MESSAGE = (
    "the request is not valid HTTP; check its secret for line breaks and non-ASCII characters"
)


def create_external_http_client(
    base_url: str = "", timeout: httpx.Timeout = DEFAULT_HTTP_TIMEOUT
) -> httpx.AsyncClient:
    """Return an HTTP client for external services. It follows redirects, and drops credentials if
    they lead to another host.
    """
    return httpx.AsyncClient(
        base_url=base_url,
        timeout=timeout,
        follow_redirects=True,
        trust_env=False,
        headers={"User-Agent": USER_AGENT},
        transport=_ProxyRoutingTransport(),
    )


async def post_json(url: str, headers: dict[str, str], body: dict[str, str]) -> httpx.Response:
    """POST a JSON body, repeating the POST if the server redirects to itself.

    Following a 301 as browsers do would turn it into a GET, which succeeds but changes nothing. A
    redirect to another server is returned as the response, because that server must not get the
    credentials in `headers`.
    """
    async with create_external_http_client() as client:
        for _ in range(MAX_REDIRECTS):
            try:
                response = await client.post(
                    url, headers=headers, json=body, follow_redirects=False
                )
            except UnicodeEncodeError:
                raise httpx.LocalProtocolError(_INVALID_HEADER_MESSAGE) from None
            if response.next_request is None or not _is_same_server(
                response.url, response.next_request.url
            ):
                break
            url = str(response.next_request.url)
    return response


async def get_with_size_limit(
    url: str, headers: dict[str, str], max_bytes: int
) -> tuple[int, Mapping[str, str], bytes]:
    """GET a URL, and return the status, headers and body. Redirects are handled as in `post_json`.

    Raises HttpRequestError if there is no response, or its body exceeds `max_bytes`.
    """
    async with create_external_http_client() as client:
        for _ in range(MAX_REDIRECTS):
            try:
                request = client.build_request("GET", url, headers=headers)
            except UnicodeEncodeError:
                raise httpx.LocalProtocolError(_INVALID_HEADER_MESSAGE) from None
            response = await client.send(request, stream=True, follow_redirects=False)
            body = bytearray()
            async with aclosing(response):
                async for chunk in response.aiter_bytes():
                    body += chunk
                    if len(body) > max_bytes:
                        raise httpx.DecodingError(
                            f"the external server's HTTP response exceeds {max_bytes >> 20} MiB"
                        )
            redirect = response.next_request
            if redirect is None or not _is_same_server(response.url, redirect.url):
                break
            url = str(redirect.url)
    return response.status_code, response.headers, bytes(body)


def _is_same_server(server: httpx.URL, other: httpx.URL) -> bool:
    """Return True if `other` is the same server, or its upgrade from HTTP to HTTPS."""
    return server.host == other.host and (
        (server.scheme, server.port) == (other.scheme, other.port)
        or (server.scheme, other.scheme, other.port) == ("http", "https", None)
    )


class _ProxyRoutingTransport(httpx.AsyncBaseTransport):
    """A transport that chooses the proxy for each request, because a redirect may need a different
    one, or none.
    """

    def __init__(self) -> None:
        self._transports_by_proxy: dict[str, httpx.AsyncHTTPTransport] = {}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send the request through the cached transport for its proxy."""
        proxy = proxy_url_for(str(request.url))
        if proxy not in self._transports_by_proxy:
            self._transports_by_proxy[proxy] = httpx.AsyncHTTPTransport(
                verify=system_ssl_context(), proxy=_build_proxy(proxy) if proxy else None
            )
        try:
            return await self._transports_by_proxy[proxy].handle_async_request(request)
        except httpx.LocalProtocolError:  # h11 quotes the header's value, which may be a token
            raise httpx.LocalProtocolError(_INVALID_HEADER_MESSAGE) from None

    async def aclose(self) -> None:
        for transport in self._transports_by_proxy.values():
            await transport.aclose()


def _build_proxy(url: str) -> httpx.Proxy:
    return httpx.Proxy(url, ssl_context=system_ssl_context() if url.startswith("https:") else None)

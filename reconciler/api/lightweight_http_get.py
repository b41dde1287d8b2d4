"""A minimal HTTP GET, so that read-only commands start without importing an HTTP library."""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from io import BufferedReader
from reconciler.api.address import QueryParams, address_to_base_url

# Importing an HTTP library would take half the run time of `mill status`. Anything other than a
# complete 200 response within a second is left to `Client`, which diagnoses the problem.

FAST_GET_TIMEOUT_S = 1.0
MAX_HEAD_BYTES = 64 * 1024
_BASE_URL_RE = re.compile(r"(https?)://(?:\[([^\]/]+)\]|([^:/\[\]]+))(?::(\d+))?")
_URL_SAFE_RE = re.compile(r"[A-Za-z0-9-]+")
_DEFAULT_PORTS = {"http": 80, "https": 443}


def build_path_and_query(path: Sequence[str], params: QueryParams = ()) -> str:
    """Build the path below /v1 from its segments, and append the query string."""
    return append_query("/v1/" + "/".join(map(escape_path_segment, path)), params)


def escape_path_segment(text: str) -> str:
    """Percent-encode text, and import urllib only if that is necessary."""
    if _URL_SAFE_RE.fullmatch(text):
        return text
    from urllib.parse import quote

    return quote(text, safe="")


def append_query(path: str, params: QueryParams) -> str:
    """Return the path followed by the encoded query string, if there are parameters."""
    pairs = ("=".join(map(escape_path_segment, pair)) for pair in params)
    return f"{path}?{'&'.join(pairs)}" if params else path


def try_get_without_http_library(
    addresses: Sequence[str], token: str, ca: bytes | None, target: str
) -> bytes | None:
    """Send `GET target` to the first address that accepts a connection, and return the response
    body.

    Return None unless the status is 200. `target` is ASCII and includes the query.
    """
    for address in addresses:
        base = _BASE_URL_RE.fullmatch(address_to_base_url(address))
        if base is None:
            return None
        host = base[2] or base[3]
        port = int(base[4] or _DEFAULT_PORTS[base[1]])
        # A host that is given as text makes `socket` import the IDNA codec, which takes 1.5 ms.
        peer: tuple[Any, int] = (host.encode() if host.isascii() else host, port)
        try:
            with socket.create_connection(peer, FAST_GET_TIMEOUT_S) as tcp_socket:
                if base[1] == "http":
                    return _send_get(tcp_socket, address, token, target)
                from reconciler.api.tls import create_client_tls_context

                if ca is None:
                    return None  # loading the system's CAs is slow; leave that to Client
                with create_client_tls_context(ca).wrap_socket(
                    tcp_socket, server_hostname=host
                ) as tls_socket:
                    return _send_get(tls_socket, address, token, target)
        except ConnectionRefusedError:
            continue  # the next node may be up
        except OSError, ValueError:  # TLS errors are OSErrors too
            return None
    return None


def _send_get(connection: socket.socket, address: str, token: str, target: str) -> bytes | None:
    head = [
        f"GET {target} HTTP/1.1",
        f"Host: {address_to_base_url(address).partition('://')[2]}",
        "Accept: application/json",
        "Connection: close",
    ]
    head += [f"Authorization: Bearer {token}"] if token else []
    connection.sendall("\r\n".join([*head, "", ""]).encode("ascii"))
    with connection.makefile("rb") as response:
        return _read_body(response)


def _read_body(response: BufferedReader) -> bytes | None:
    """Return the body of a 200 response with a Content-Length, which nodes always send; otherwise
    None.
    """
    if not response.readline(MAX_HEAD_BYTES).startswith(b"HTTP/1.1 200 "):
        return None
    length = -1
    while line := response.readline(MAX_HEAD_BYTES).strip():
        name, _, value = line.partition(b":")
        if name.lower() == b"content-length":
            length = int(value)
    body = response.read(length) if length >= 0 else b""
    return body if len(body) == length else None

"""Where an API is, as people and records write it, and as a URL: the scheme follows from the host.

The API speaks TLS on every address that is not loopback (contracts: Ports and files).
"""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from io import BufferedReader

API_PORT = 4400
"""Of a machine's node (contracts: Ports and files)."""
Params = Sequence[tuple[str, str]]


def base_url(address: str) -> str:
    """`http://127.0.0.1:4400` or `https://10.0.0.1:4400` of host:port; one that names its scheme
    stays as it is, without a final slash."""
    if "://" in address:
        return address.rstrip("/")
    scheme = "http" if is_loopback(host_of(address)) else "https"
    return f"{scheme}://{address.rstrip('/')}"


def is_loopback(host: str) -> bool:
    """127.0.0.0/8, ::1, localhost: nobody listens in between."""
    if host == "localhost":
        return True
    try:
        return socket.inet_pton(socket.AF_INET, host)[0] == 127
    except OSError:
        return host in ("::1", "0:0:0:0:0:0:0:1")  # else a name; what it stands for may change


def host_of(address: str) -> str:
    """The host of host:port or of a URL."""
    address = address.rpartition("://")[2]
    plain = address.partition("/")[0]
    if plain.startswith("["):
        return plain[1:].partition("]")[0]
    # Two colons or more without brackets: an IPv6 address that names no port.
    return plain if plain.count(":") > 1 else plain.partition(":")[0]


# -- one read over one connection ------------------------------------------------------------------
#
# Without what a client for everything needs: half of what a person waits for after `mill status`
# would be the imports of an HTTP library. Whatever is not a whole 200 within a second is left to
# `Client`, which finds out why.

PATIENCE_S = 1.0
MAX_HEAD_BYTES = 64 * 1024
_BASE = re.compile(r"(https?)://(?:\[([^\]/]+)\]|([^:/\[\]]+))(?::(\d+))?")
_PLAIN = re.compile(r"[A-Za-z0-9-]+")
_PORTS = {"http": 80, "https": 443}


def target(path: Sequence[str], params: Params = ()) -> str:
    """The path below /v1 of these pieces, with a query."""
    if all(map(_PLAIN.fullmatch, (*path, *(text for pair in params for text in pair)))):
        query = "&".join(f"{name}={value}" for name, value in params)
        return "/v1/" + "/".join(path) + (f"?{query}" if query else "")
    from urllib.parse import quote, urlencode

    return "/v1/" + "/".join(quote(piece, safe="") for piece in path) \
        + (f"?{urlencode(params)}" if params else "")


def get(
    addresses: Sequence[str], token: str, ca: bytes | None, target: str
) -> bytes | None:
    """The body of the answer to `GET target`, of the first address that takes a connection; None
    where that is no 200. `target` is ASCII, with its query."""
    for address in addresses:
        base = _BASE.fullmatch(base_url(address))
        if base is None:
            return None
        host, port = base[2] or base[3], int(base[4] or _PORTS[base[1]])
        try:
            with socket.create_connection((host, port), PATIENCE_S) as plain:
                if base[1] == "http":
                    return _asked(plain, address, token, target)
                from reconciler.api.tls import client_context

                if ca is None:
                    return None  # the system's roots take their time, and are asked for elsewhere
                with client_context(ca).wrap_socket(plain, server_hostname=host) as guarded:
                    return _asked(guarded, address, token, target)
        except ConnectionRefusedError:
            continue  # the next node may live
        except (OSError, ValueError):  # what TLS says is an OSError too
            return None
    return None


def _asked(connection: socket.socket, address: str, token: str, target: str) -> bytes | None:
    head = [f"GET {target} HTTP/1.1", f"Host: {base_url(address).partition('://')[2]}",
            "Accept: application/json", "Connection: close"]
    head += [f"Authorization: Bearer {token}"] if token else []
    connection.sendall("\r\n".join([*head, "", ""]).encode("ascii"))
    with connection.makefile("rb") as answer:
        return _body(answer)


def _body(answer: BufferedReader) -> bytes | None:
    """Of an answer with a length, as every node's are."""
    if not answer.readline(MAX_HEAD_BYTES).startswith(b"HTTP/1.1 200 "):
        return None
    length = -1
    while line := answer.readline(MAX_HEAD_BYTES).strip():
        name, _, value = line.partition(b":")
        if name.lower() == b"content-length":
            length = int(value)
    body = answer.read(length) if length >= 0 else b""
    return body if len(body) == length else None

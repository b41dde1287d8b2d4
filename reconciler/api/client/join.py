"""A joining machine's first requests to its cluster, verified with the join token."""

from __future__ import annotations

import contextlib
import hashlib
import ssl
import time
from collections.abc import Callable, Mapping
from email.utils import parsedate_to_datetime

import httpx
import msgspec

from reconciler.api.calls.join import DownloadClusterCa, JoinNode
from reconciler.api.client.connection import (
    clock_skew_hint,
    describe_os_error,
    read_response_as_error,
)
from reconciler.api.tls import describe_tls_error
from reconciler.errors import MillError, Unavailable
from reconciler.executor.requests import JoinRequest, JoinResponse
from reconciler.fsm.node_versions import LOCAL_VERSION
from reconciler.util.durations import format_human_duration
from reconciler.versioned_structs import DECODE_ERRORS

JOIN_REQUEST_TIMEOUT_S = 20.0
FORMAT, VERSION = "mill-format", "mill-version"
"""Header names. These values are not in the body, because an older node rejects unknown fields."""
MAX_CA_BYTES = 64 << 10
MAX_CLOCK_SKEW_S = 10.0
"""A clock difference of this size or more between nodes causes a warning."""


class WrongClusterError(MillError):
    """The cluster at the address is not the one that issued the join token."""

    problem_type = "wrong-cluster"
    status = 403


async def fetch_cluster_ca(
    address: str, fingerprint: str, warn: Callable[[str], None] = lambda _text: None
) -> bytes:
    """Fetch the CA (PEM) of the cluster at `address` (host:port), and check it against
    `fingerprint`.

    `warn` is called if the two clocks differ. The connection is not verified; the CA is verified by
    its SHA-256 instead.
    """
    # The docstring explains verify=False.
    async with httpx.AsyncClient(
        verify=False,  # noqa: S501
        trust_env=False,
        timeout=JOIN_REQUEST_TIMEOUT_S,
    ) as client:
        response = await _send_request(
            client, "GET", f"https://{address}{DownloadClusterCa.route.path}", address
        )
    pem = response.content[:MAX_CA_BYTES]
    try:
        der = ssl.PEM_cert_to_DER_cert(pem.decode("ascii"))
    except ValueError as error:
        raise MillError(
            "cannot join: the server at this address is not a mill node",
            at=address,
            hint="check the address; list the nodes' addresses with: mill nodes",
        ) from error
    if hashlib.sha256(der).hexdigest() != fingerprint:
        raise WrongClusterError(
            "cannot join: the CA of the cluster at this address does not match the token",
            at=address,
            hint="check the address; if it is correct, the connection is being intercepted",
        )
    with contextlib.suppress(ValueError, TypeError):
        ahead_s = time.time() - parsedate_to_datetime(response.headers.get("date", "")).timestamp()
        if abs(ahead_s) >= MAX_CLOCK_SKEW_S:
            warn(
                f"this machine's clock is {format_human_duration(abs(ahead_s))} "
                f"{'ahead of' if ahead_s > 0 else 'behind'} that of {address}; on the machine "
                "with the wrong time, run: timedatectl set-ntp true"
            )
    return pem


async def request_join(address: str, ca_pem: bytes, request: JoinRequest) -> JoinResponse:
    """Send a join request over a connection that is verified with the cluster's CA."""
    context = ssl.create_default_context(cadata=ca_pem.decode("ascii"))
    async with httpx.AsyncClient(
        verify=context, trust_env=False, timeout=JOIN_REQUEST_TIMEOUT_S
    ) as client:
        response = await _send_request(
            client,
            "POST",
            f"https://{address}{JoinNode.route.path}",
            address,
            msgspec.json.encode(request),
            {FORMAT: str(LOCAL_VERSION.format), VERSION: LOCAL_VERSION.version},
        )
    try:
        return msgspec.json.decode(response.content, type=JoinResponse)
    except DECODE_ERRORS as error:
        raise MillError(
            f"cannot join: cannot decode the node's response: {error}",
            at=address,
            hint="check that both machines run the same version of mill",
        ) from error


async def _send_request(
    client: httpx.AsyncClient,
    method: str,
    url: str,
    address: str,
    body: bytes = b"",
    extra_headers: Mapping[str, str] | None = None,
) -> httpx.Response:
    try:
        response = await client.request(
            method,
            url,
            content=body,
            headers={"content-type": "application/json", **(extra_headers or {})},
        )
    except (
        httpx.HTTPError,
        ssl.SSLError,
    ) as error:  # httpx does not wrap TLS errors after the handshake
        reason = describe_tls_error(error) or describe_os_error(error) or "timed out"
        raise Unavailable(
            f"cannot connect to the node: {reason}",
            at=address,
            hint=clock_skew_hint(reason)
            or "check that its agent is running and its port (4400) is reachable from here; "
            "machines cannot join a mill dev cluster",
        ) from error
    if response.is_error:
        raise await read_response_as_error(response)
    return response

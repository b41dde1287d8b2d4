"""Post requests to a receiver, which is an external server or a service of the cluster."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import urlsplit

import h11

from reconciler.errors import MillError
from reconciler.executor.agent.health_probes import MakeSocket
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Secret
from reconciler.language.spec import LogExportSpec
from reconciler.log_export import otlp
from reconciler.log_export.otlp import ExportResult, HttpResponse
from reconciler.net.external_http import (
    USER_AGENT,
    HttpRequestError,
    InvalidUrlError,
    create_external_http_client,
)

REQUEST_TIMEOUT_S = 30.0
CONNECT_TIMEOUT_S = 5.0
MAX_RESPONSE_BYTES = 64 * 1024
"""The rest of a response is not read: only a count and a short message are used."""


class ReceiverClient:
    """Sends the requests of one export, with the current value of its secret.

    `make_socket` creates sockets in the node's network namespace, which reaches every container.
    """

    def __init__(self, make_socket: MakeSocket, decrypt: Callable[[Secret], str]) -> None:
        self._make_socket = make_socket
        self._decrypt = decrypt
        self._external_client = create_external_http_client()

    async def close(self) -> None:
        await self._external_client.aclose()

    async def send(self, spec: LogExportSpec, state: State, body: bytes) -> ExportResult:
        """Post a request once. Every failure is a result."""
        headers, credentials = dict(otlp.REQUEST_HEADERS), []
        try:
            if spec.auth:
                if spec.auth not in state.secrets:
                    return ExportResult("misconfigured", f"secret {spec.auth} not found")
                value = self._decrypt(state.secrets[spec.auth]).strip()
                header = headers["Authorization"] = otlp.format_authorization(value)
                if not header:
                    return ExportResult(
                        "misconfigured",
                        f"secret {spec.auth} must be one line: USER:PASSWORD, or a token",
                    )
                credentials = [value, value.partition(":")[2], header.partition(" ")[2]]
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                response = await (
                    self._post_to_service(spec, state, headers, body)
                    if spec.receiver_service
                    else self._post_to_external_server(spec.url, headers, body)
                )
        except (MillError, InvalidUrlError, UnicodeError) as error:
            return ExportResult("misconfigured", str(error))
        except (OSError, HttpRequestError, h11.ProtocolError) as error:
            cause = _describe_connection_error(error)
            return ExportResult(
                "unavailable", f"cannot send to {urlsplit(spec.url).netloc}: {cause}"
            )
        return otlp.interpret_response(response, credentials)

    async def _post_to_external_server(
        self, url: str, headers: dict[str, str], body: bytes
    ) -> HttpResponse:
        content = b""
        async with self._external_client.stream(
            "POST", url, headers=headers, content=body, follow_redirects=False
        ) as response:
            async for chunk in response.aiter_raw():
                content += chunk
                if len(content) >= MAX_RESPONSE_BYTES:
                    break
        return HttpResponse(response.status_code, response.headers, content)

    async def _post_to_service(
        self, spec: LogExportSpec, state: State, headers: dict[str, str], body: bytes
    ) -> HttpResponse:
        """Post directly to a replica, because the node's process cannot resolve `.mill` names."""
        url, service = urlsplit(spec.url), spec.receiver_service
        replicas = [
            alloc
            for alloc in state.active_allocs_of_service(service)
            if (alloc.live or alloc.ahead) and alloc.status == "healthy"
        ]
        if not replicas:
            problem = "has no healthy replica" if service in state.services else "does not exist"
            raise ConnectionError(f"service {service} {problem}")
        alloc = random.choice(replicas)  # noqa: S311
        connection = h11.Connection(h11.CLIENT)
        request = h11.Request(
            method="POST",
            target=url._replace(scheme="", netloc="").geturl(),
            headers=[
                ("Host", url.netloc),
                ("User-Agent", USER_AGENT),
                ("Content-Length", str(len(body))),
                ("Connection", "close"),
                *headers.items(),
            ],
        )
        loop = asyncio.get_running_loop()
        with await self._make_socket() as sock:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await loop.sock_connect(sock, (alloc.address, url.port or alloc.port or 80))
            # A receiver may respond with 401 or 413 and close before it has read the body.
            with suppress(BrokenPipeError, ConnectionResetError):
                await loop.sock_sendall(sock, (connection.send(request) or b"") + body)
            return await _read_response(connection, sock)


async def _read_response(connection: h11.Connection, sock: socket.socket) -> HttpResponse:
    status, headers, content = 0, {}, b""
    while len(content) < MAX_RESPONSE_BYTES:
        event = connection.next_event()
        if event is h11.NEED_DATA:
            data = await asyncio.get_running_loop().sock_recv(sock, MAX_RESPONSE_BYTES)
            if not (data or status):
                raise ConnectionError("it closed the connection without a response")
            connection.receive_data(data)
        elif isinstance(event, h11.Response):
            status = event.status_code
            headers = {key.decode().title(): text.decode("latin-1") for key, text in event.headers}
        elif isinstance(event, h11.Data):
            content += event.data
        elif not isinstance(event, h11.InformationalResponse):
            break
    return HttpResponse(status, headers, content)


def _describe_connection_error(error: BaseException) -> str:
    """Return the innermost cause, because httpx's own messages are often empty or vague."""
    seen = {id(error)}
    while (cause := error.__cause__ or error.__context__) and id(cause) not in seen:
        if isinstance(error, TimeoutError):
            break
        seen.add(id(cause))
        error = cause
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, h11.ProtocolError):  # its message may quote the response
        return "its response is not valid HTTP/1.1; check that the URL is for OTLP/HTTP, not gRPC"
    return str(error) or type(error).__name__

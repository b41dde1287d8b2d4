"""A node's API application: routes and authenticates each request, then handles it or forwards it
to the leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable
from http import HTTPStatus

import msgspec
import structlog
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from reconciler.api.calls.tokens import ShowCallerToken
from reconciler.api.server.audit import AuditAction, write_audit_record_for_request
from reconciler.api.server.auth import (
    TokenLookup,
    check_session_not_ended,
    check_token_may_call_endpoint,
    check_token_not_expired,
    parse_bearer_token,
    unknown_token_error,
    wait_until_token_invalid,
)
from reconciler.api.server.auth_rate_limit import client_address_for_rate_limit
from reconciler.api.server.cluster_file.drift import handle_and_record_drift
from reconciler.api.server.drill_guard import check_call_is_allowed_in_drill
from reconciler.api.server.endpoint_definitions import (
    STREAM_KEEPALIVE_INTERVAL_S,
    Endpoint,
    ForwardToLeaderError,
    RequestContext,
    ServerContext,
    cancel_on_disconnect,
    parse_query,
)
from reconciler.api.server.error_responses import (
    MethodNotAllowedError,
    UpgradeRequiredError,
    build_error_response,
    handle_internal_error,
    path_not_found_error,
)
from reconciler.api.server.handlers import (
    alarms,
    audit,
    backups,
    certificates,
    cluster,
    cluster_file,
    deploys,
    events,
    exec_sessions,
    folders,
    history,
    hotfixes,
    images,
    login,
    logs,
    maintenance,
    metrics,
    nodes,
    receipts,
    registries,
    restores,
    routes,
    secrets,
    services,
    sources,
    tasks,
    tokens,
    users,
    volumes,
    web_ui,
)
from reconciler.api.server.handlers.git_http import GIT_PATH_PREFIX as GIT_ROOT
from reconciler.api.server.handlers.git_http import GitServer, describe_git_push_for_audit_log
from reconciler.api.server.handlers.image_registry import (
    REGISTRY_PATH_PREFIX,
    RegistryServer,
    describe_image_request_for_audit_log,
)
from reconciler.api.server.leader_forwarding import (
    FORWARDED_HEADER,
    IDLE_CONNECTION_TIMEOUT_S,
    LeaderForwarder,
)
from reconciler.api.server.openapi import create_openapi_endpoint
from reconciler.api.server.read_pacing import ReadPacer
from reconciler.api.server.request_bodies import read_body
from reconciler.api.server.responses import ClosingStreamingResponse
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.server.uvicorn_server import EmbeddedUvicornServer
from reconciler.api.server.web_ui_interface import SHELL_PATH_PREFIX, WebUi, WebUiFactory
from reconciler.api.tls import replace_certificate
from reconciler.errors import MillError, Unavailable, printable
from reconciler.executor.rpc.exec_session_frames import (
    EXIT_CONNECTION_LOST,
    ExitFrame,
    encode_control_frame,
)
from reconciler.fsm.commands import AnyCommand, BindSecretToRegistries, RestoreState, StoreSpec
from reconciler.fsm.state_records import Token
from reconciler.ledger.replicated_state import record_proposed_commands
from reconciler.versioned_structs import DECODE_ERRORS

log = structlog.get_logger()

FORWARD_QUIET_PERIOD_S, FORWARD_DRAIN_TIMEOUT_S = IDLE_CONNECTION_TIMEOUT_S + 0.5, 3.0
"""Before closing, wait until no node has forwarded a request for the quiet period, up to the
timeout. By then, even a node that does not know the new leader no longer reuses its connections.
"""
MAX_UNCHECKED_BODY_BYTES = 64 << 20
EXEC_CLOSE_TIMEOUT_S = 1.0
"""Time allowed for sending the final frame to open exec sessions."""

WEBSOCKET_KEY_HEADER = "sec-websocket-key"
"""The header that identifies a websocket handshake (RFC 6455, 4.1), even in a forwarded request."""

ERRORS_AS_FRAME = b"errors=frame"
"""In the query of a web shell: report a rejection in an exit frame, because browsers hide the
response to a failed handshake from scripts."""

_AUTH_FAILURE_STATUSES = (401, 403)
"""Statuses that count as a failed authentication if the request had no known token."""

_DOCUMENTED_ENDPOINTS = (
    *alarms.CALLS,
    *audit.CALLS,
    *backups.CALLS,
    *restores.CALLS,
    *certificates.CALLS,
    *cluster.CALLS,
    *cluster_file.CALLS,
    *deploys.CALLS,
    *events.CALLS,
    *exec_sessions.CALLS,
    *folders.CALLS,
    *registries.CALLS,
    *history.CALLS,
    *hotfixes.CALLS,
    *images.CALLS,
    *login.CALLS,
    *logs.CALLS,
    *maintenance.CALLS,
    *metrics.CALLS,
    *nodes.CALLS,
    *receipts.CALLS,
    *routes.CALLS,
    *secrets.CALLS,
    *services.CALLS,
    *sources.CALLS,
    *tasks.CALLS,
    *tokens.CALLS,
    *users.CALLS,
    *volumes.CALLS,
    *web_ui.CALLS,
)
CALLS: tuple[Endpoint, ...] = (
    *_DOCUMENTED_ENDPOINTS,
    create_openapi_endpoint(_DOCUMENTED_ENDPOINTS),
)
"""All API endpoints. Any other path gets a 404."""
_SHOW_TOKEN_ENDPOINT = next(
    endpoint for endpoint in CALLS if endpoint.path == ShowCallerToken.route.path
)


MountHandler = Callable[[Request], Awaitable[Response | None]]
AuditActionGetter = Callable[[Request], AuditAction | None]


class ApiApp:
    """A node's ASGI application, and the state that its requests share."""

    def __init__(
        self,
        backend: ApiServerDependencies,
        heartbeat_s: float = STREAM_KEEPALIVE_INTERVAL_S,
        *,
        ui: WebUiFactory | None = None,
    ) -> None:
        closing = asyncio.Event()
        self._ui = web_ui = (
            ui(self.handle_asgi_connection, backend, closing, heartbeat_s) if ui else None
        )
        self.server_context = ServerContext(
            backend,
            closing,
            heartbeat_s,
            preload_ui=web_ui.preload if web_ui else None,
            endpoints={endpoint.binding.call: endpoint for endpoint in CALLS},
        )
        self.forwarder = LeaderForwarder(self.server_context)
        self.router = PathRouter(CALLS)
        self._read_pacer = ReadPacer(lambda: bool(backend.ledger.state.running_deploys()))
        self._authenticator = _Authenticator(self.server_context)
        registry = RegistryServer(self.server_context)
        git = GitServer(self.server_context)
        self.mounts: dict[str, tuple[Callable[[str], bool], MountHandler, AuditActionGetter]] = {
            "images": (
                lambda path: path.startswith(f"{REGISTRY_PATH_PREFIX}/"),
                registry.handle_request,
                describe_image_request_for_audit_log,
            ),
            "repositories": (
                lambda path: path.startswith(f"{GIT_ROOT}/"),
                git.handle_request,
                describe_git_push_for_audit_log,
            ),
        }
        """Handlers mounted next to the API endpoints, as (path predicate, handler, audit action
        getter).
        """
        if web_ui is not None:
            # The UI acts through API calls, which are audited themselves.
            self.mounts["pages"] = (
                web_ui.is_ui_path,
                lambda request: self._catch_errors(web_ui.handle_request(request), request),
                lambda _: None,
            )

    async def handle_asgi_connection(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one HTTP request or websocket connection. This is the ASGI 3.0 entry point."""
        if _is_private_path_via_ingress(scope, self._ui):
            await _reject_as_not_found(scope, receive, send)
            return
        # Trailing blanks are not part of a value (RFC 9110, 5.5), but llhttp passes them on.
        scope["headers"] = [(name, value.strip(b" \t")) for name, value in scope["headers"]]
        if scope["type"] == "websocket":
            await self._handle_websocket(scope, receive, send)
            return
        request = Request(scope, receive)
        if scope["method"] in ("GET", "HEAD"):
            pacing = self._read_pacer.take_turn((scope["path"], request.headers.get("user-agent")))
        else:
            pacing = self._read_pacer.track_write()
        handler, get_audit_action = next(
            (
                (handler, get_audit_action)
                for serves, handler, get_audit_action in self.mounts.values()
                if serves(scope["path"])
            ),
            (self._handle_api_request, lambda _: None),
        )
        response = None
        try:
            async with pacing:
                response = await handler(request)
        finally:
            write_audit_record_for_request(
                self.server_context.backend, request, response, get_audit_action(request)
            )
        if response is None:
            return  # the client has disconnected
        if request.method == "HEAD" and isinstance(response, ClosingStreamingResponse):
            response = await response.to_head_response()
        await response(scope, receive, send)
        if FORWARDED_HEADER in request.headers:
            self.server_context.forwarded_requests.record()  # its connection is idle from now on

    async def _handle_websocket(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an exec websocket: authorize the handshake as an HTTP request, then run the
        session.
        """
        request = Request({**scope, "type": "http", "method": "GET"}, _receive_empty_body)
        errors_as_frame = False
        if self._ui is not None and scope["path"].startswith(SHELL_PATH_PREFIX):
            errors_as_frame = ERRORS_AS_FRAME in scope["query_string"].split(
                b"&"
            ) and self._ui.is_same_origin(request)
            request = self._exec_request(request, self._ui.build_session_headers(request))
        response = await self._handle_api_request(request)
        authorized = response is not None and response.status_code == HTTPStatus.OK
        exec_request = (
            exec_sessions.parse_exec_request(
                request.path_params["alloc"], parse_query(exec_sessions.EXEC_ENDPOINT, request)
            )
            if authorized
            else None
        )
        write_audit_record_for_request(
            self.server_context.backend,
            request,
            response,
            None,
            exec_sessions.describe_exec_request(exec_request) if exec_request else "",
        )
        await receive()  # consume the initial websocket.connect
        if response is None:
            return
        if exec_request is None and errors_as_frame:
            await _send_shell_error(response, send)
            return
        if exec_request is None:
            head = {"status": response.status_code, "headers": response.raw_headers}
            await send({"type": "websocket.http.response.start", **head})
            await send({"type": "websocket.http.response.body", "body": response.body})
            return
        admitted = msgspec.json.decode(response.body, type=exec_sessions.ExecTarget)
        token_invalidated = wait_until_token_invalid(
            self.server_context.backend,
            request.scope["mill.token"],
            parse_bearer_token(request.headers),
            request.headers,
        )
        await exec_sessions.relay_exec_websocket(
            self.server_context, admitted, exec_request, receive, send, token_invalidated
        )

    def _exec_request(self, shell: Request, session_headers: dict[str, str]) -> Request:
        """Translate a web shell's handshake into the API call. Browsers cannot set its headers."""
        scope = shell.scope
        added = [(name.encode(), value.encode()) for name, value in session_headers.items()]
        query = [item for item in scope["query_string"].split(b"&") if item != ERRORS_AS_FRAME]
        return Request(
            {
                **scope,
                "path": exec_sessions.EXEC_ENDPOINT.path.partition("{")[0]
                + scope["path"].removeprefix(SHELL_PATH_PREFIX),
                "query_string": b"&".join(query),
                "headers": [*added, *scope["headers"]],  # the first of a name counts
            },
            _receive_empty_body,
        )

    async def _handle_api_request(self, request: Request) -> Response | None:
        return await self._catch_errors(self._respond(request), request)

    async def _catch_errors(
        self, response: Awaitable[Response], request: Request
    ) -> Response | None:
        """Await a response and convert errors to problem responses. Return None if the client
        disconnected.
        """
        try:
            return await response
        except MillError as error:
            return build_error_response(error)
        except ClientDisconnect:
            return None
        except Exception as error:  # noqa: BLE001  # top-level handler; the error is logged
            return handle_internal_error(request, error)

    async def _respond(self, request: Request) -> Response:
        scope = request.scope
        scope["mill.token"] = self._authenticator.token(request)
        try:
            endpoint = self._route(request)
            ctx = await self._validate(endpoint, request)
        except MillError:
            # The leader checks the token first, so a wrong one must not learn more from here.
            if scope["mill.token"] is None and not self._authenticator.is_public(scope["path"]):
                rejection = await self._check_token_at_leader(request)
                if rejection is not None:
                    return rejection
            raise
        if endpoint.served_by == "lead":
            return await retry_until_leader_accepts(
                lambda: self._handle_or_forward(ctx, endpoint),
                retry_here=FORWARDED_HEADER not in request.headers,
            )
        return await self._handle_or_forward(ctx, endpoint)

    async def _check_token_at_leader(self, request: Request) -> Response | None:
        """Return the leader's rejection of a token that is unknown here, or None if it is valid."""
        probe = Request(
            {**request.scope, "path": _SHOW_TOKEN_ENDPOINT.path, "query_string": b""},
            _receive_empty_body,
        )
        response = await self._forward(
            RequestContext(self.server_context, probe, None, {}, b""), _SHOW_TOKEN_ENDPOINT
        )
        return None if response.status_code == HTTPStatus.OK else response

    def _route(self, request: Request) -> Endpoint:
        """Find the endpoint for a request, and record it and its path parameters in the scope."""
        scope = request.scope
        matched = self.router.match_path(scope["path"])
        if matched is None:
            raise path_not_found_error(scope["path"])
        path, scope["path_params"] = matched
        # Every GET endpoint also supports HEAD (RFC 9110, 9.1), which monitoring tools use.
        endpoint = path.endpoints.get("GET" if request.method == "HEAD" else request.method)
        if endpoint is None:
            raise MethodNotAllowedError(
                request.method, scope["path"], tuple(sorted(path.endpoints))
            )
        scope["mill.call"] = endpoint
        return endpoint

    async def _validate(self, endpoint: Endpoint, request: Request) -> RequestContext:
        """Check the token's role, parse the query and read the body, and return the request's
        context.
        """
        token: Token | None = request.scope["mill.token"]
        if FORWARDED_HEADER in request.headers:
            self.server_context.forwarded_requests.record()
        if token is not None:
            check_token_may_call_endpoint(endpoint, token)
        if (
            endpoint.status == HTTPStatus.SWITCHING_PROTOCOLS
            and WEBSOCKET_KEY_HEADER not in request.headers
        ):
            raise UpgradeRequiredError(
                "this endpoint requires a WebSocket connection", hint="use: mill exec"
            )
        max_body_bytes = endpoint.max_body_bytes
        if token is None:  # only the leader will check it
            max_body_bytes = min(max_body_bytes, MAX_UNCHECKED_BODY_BYTES)
        return RequestContext(
            self.server_context,
            request,
            token,
            parse_query(endpoint, request),
            await read_body(request, max_body_bytes),
        )

    async def _handle_or_forward(self, ctx: RequestContext, endpoint: Endpoint) -> Response:
        token = ctx.token
        unchecked = token is None and not endpoint.public
        if not self.server_context.backend.ledger.is_leader and (
            endpoint.served_by == "lead" or unchecked
        ):
            return await self._forward(ctx, endpoint)
        if unchecked:
            # This node has become the leader since it left the token for the leader to check.
            token = ctx.request.scope["mill.token"] = self._authenticator.token(ctx.request)
            assert token is not None, "on the leader, the token is found or rejected"
            check_token_may_call_endpoint(endpoint, token)
            ctx = msgspec.structs.replace(ctx, token=token)
        check_call_is_allowed_in_drill(endpoint.method, endpoint.path, ctx.local_cluster_state)
        failures = self.server_context.backend.failures
        try:
            if failures is None or endpoint.method != "GET":  # a write must not be half done
                return await handle_and_record_drift(ctx, endpoint)
            with failures.track(f"GET {endpoint.path}"):
                return await endpoint.handler(ctx)
        except ForwardToLeaderError:
            return await self._forward(ctx, endpoint)
        except MillError as error:
            if token is None and error.status in _AUTH_FAILURE_STATUSES:
                raise self._record_auth_failure(ctx.request) or error from None
            raise

    async def _forward(self, ctx: RequestContext, endpoint: Endpoint) -> Response:
        forwarding = self.forwarder.forward(endpoint, ctx.request, ctx.body)
        # A deploy may wait a long time before it writes anything. If the client disconnects, so do
        # we, and the leader abandons the deploy.
        abandon_on_disconnect = endpoint.accepts_manifest or endpoint.streams == "deploy"
        response = await (
            cancel_on_disconnect(ctx.request, forwarding) if abandon_on_disconnect else forwarding
        )
        if ctx.token is None and response.status_code in _AUTH_FAILURE_STATUSES:
            rate_limit_error = self._record_auth_failure(ctx.request)
            if rate_limit_error is not None:
                raise rate_limit_error
        return response

    def _record_auth_failure(self, request: Request) -> MillError | None:
        """Count a failed authentication from the client. Return a rate limit error if there were
        too many.
        """
        host = client_address_for_rate_limit(request)
        rate_limit_error = self.server_context.auth_failures.rate_limit_error(host)
        self.server_context.auth_failures.record_failure(host)
        return rate_limit_error


class _Authenticator:
    """Authenticates a request before anything is revealed, even which paths exist.

    A follower may not have replicated a new token yet, so it leaves unknown tokens to the leader.
    """

    def __init__(self, server_context: ServerContext) -> None:
        self._server_context = server_context
        self._token_lookup = TokenLookup(server_context.backend.cluster_key)
        self._public_paths = {endpoint.path for endpoint in CALLS if endpoint.public}
        self._public_prefixes = tuple(
            path.partition("{")[0] for path in self._public_paths if "{" in path
        )

    def is_public(self, path: str) -> bool:
        """Return True if a path needs no token."""
        return path in self._public_paths or path.startswith(self._public_prefixes)

    def token(self, request: Request) -> Token | None:
        """Return the caller's token, or None if the path is public or the leader must check the
        token.
        """
        if self.is_public(request.scope["path"]):
            return None
        presented = parse_bearer_token(request.headers)
        backend = self._server_context.backend
        ledger = backend.ledger
        token = self._token_lookup.find_by_secret_value(ledger.state.tokens.values(), presented)
        if token is None:
            host = client_address_for_rate_limit(request)
            rate_limit_error = self._server_context.auth_failures.rate_limit_error(host)
            if rate_limit_error is not None:
                raise rate_limit_error
            reachable = ledger.leader not in (None, backend.node)
            # Cannot be forwarded in a header.
            malformed = not (presented.isascii() and presented.isprintable())
            if (
                ledger.is_leader
                or not reachable
                or malformed
                or FORWARDED_HEADER in request.headers
            ):
                error = unknown_token_error(
                    ledger.state, backend.health.raft_log_error(backend.node)
                )
                if error.status in _AUTH_FAILURE_STATUSES:
                    self._server_context.auth_failures.record_failure(host)
                raise error
        else:
            check_token_not_expired(token, backend.clock.wall_ms())
            check_session_not_ended(backend, token, request.headers)
            backend.token_usage.record_use(token.id)
        return token


class ApiServer:
    """Serves the API on its sockets from `start` until `stop`.

    Signal handling is left to the node.
    """

    def __init__(
        self,
        backend: ApiServerDependencies,
        heartbeat_s: float = STREAM_KEEPALIVE_INTERVAL_S,
        *,
        ui: WebUiFactory | None = None,
    ) -> None:
        self.api = ApiApp(backend, heartbeat_s, ui=ui)
        self._running: dict[asyncio.Task[None], EmbeddedUvicornServer] = {}
        self._tls: ssl.SSLContext | None = None

    async def start(
        self,
        *,
        sockets: list[socket.socket] | None = None,
        host: str = "127.0.0.1",
        port: int = 0,
        tls: ssl.SSLContext | None = None,
        plain: list[socket.socket] | None = None,
    ) -> int:
        """Serve on `sockets`, or on a new socket, and return the first socket's port.

        `tls` applies to those sockets. `plain` are additional sockets without TLS, for loopback.
        Raises OSError if the port is in use.
        """
        listening = sockets or [_listen_on_tcp(host, port)]
        self._tls = tls
        try:
            await self._serve(listening, tls)
            if plain:
                await self._serve(plain, None)
        except BaseException:
            await self.stop()
            raise
        bound: int = listening[0].getsockname()[1]
        return bound

    def reload_certificate(self, cert: pathlib.Path, key: pathlib.Path) -> None:
        """Use this PEM certificate and key for new connections. Do nothing if the server has no
        TLS.

        Raises ssl.SSLError or OSError if they do not match; the old certificate then stays in use.
        """
        if self._tls is not None:
            replace_certificate(self._tls, cert, key)

    async def stop(self) -> None:
        """End streams, give responses a moment to finish, and close all sockets.

        First wait until other nodes stop forwarding to this node: closing a connection just as it
        is used would leave the outcome of a write unknown.
        """
        await self.api.server_context.forwarded_requests.wait_until_requests_stop_arriving(
            FORWARD_QUIET_PERIOD_S, FORWARD_DRAIN_TIMEOUT_S
        )
        self.api.server_context.closing.set()
        if self.api.server_context.exec_sessions:
            await asyncio.wait(self.api.server_context.exec_sessions, timeout=EXEC_CLOSE_TIMEOUT_S)
        for server in self._running.values():
            server.request_stop()
        if self._running:
            await asyncio.wait(self._running)
        await self.api.forwarder.close()

    async def _serve(self, sockets: list[socket.socket], tls: ssl.SSLContext | None) -> None:
        for sock in sockets:
            # Accepted sockets inherit TCP_NODELAY. asyncio sets it only if the socket was created
            # with an explicit protocol; without it, each response waits 40 ms for a delayed ACK.
            if sock.family != socket.AF_UNIX:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        server = EmbeddedUvicornServer(self.api.handle_asgi_connection, tls)
        task = asyncio.create_task(server.serve(sockets=sockets), name="api")
        self._running[task] = server
        ready = asyncio.create_task(server.ready.wait())
        await asyncio.wait({ready, task}, return_when=asyncio.FIRST_COMPLETED)
        ready.cancel()
        if task.done():
            task.result()


def _is_private_path_via_ingress(scope: Scope, ui: WebUi | None) -> bool:
    """Return True if a request came through the ingress for a path that the ingress must not
    expose.

    The ingress connects over a Unix socket, so its requests have no client address.
    """
    path: str = scope["path"]
    return (
        scope["client"] is None
        and not (ui is not None and ui.is_ui_path(path))
        and not path.startswith((SHELL_PATH_PREFIX, "/v1/hooks/"))
    )


async def _reject_as_not_found(scope: Scope, receive: Receive, send: Send) -> None:
    """Reject a request as if its path did not exist."""
    if scope["type"] == "websocket":
        await receive()  # consume the initial websocket.connect
        await send({"type": "websocket.close"})
    else:
        await build_error_response(path_not_found_error(scope["path"]))(scope, receive, send)


async def _send_shell_error(rejection: Response, send: Send) -> None:
    """Accept a web shell's websocket only to report why the shell cannot be opened."""
    if rejection.status_code == HTTPStatus.UNAUTHORIZED:
        reason = "your session has ended; reload the page and log in again"
    else:
        try:
            problem = msgspec.json.decode(rejection.body, type=_ProblemSummary)
        except DECODE_ERRORS:
            problem = _ProblemSummary(detail=f"the leader responded with {rejection.status_code}")
        reason = "; ".join(filter(None, (problem.detail, problem.hint)))
    with contextlib.suppress(OSError):  # the browser has disconnected
        await send({"type": "websocket.accept"})
        await send(
            {
                "type": "websocket.send",
                "bytes": encode_control_frame(
                    ExitFrame(EXIT_CONNECTION_LOST, f"cannot open the shell: {printable(reason)}")
                ),
            }
        )
        await send({"type": "websocket.close", "code": exec_sessions.WS_CLOSE_POLICY_VIOLATION})


async def _receive_empty_body() -> Message:
    return {"type": "http.request", "body": b"", "more_body": False}


def listen_on_unix_socket(path: pathlib.Path) -> socket.socket:
    """Listen on a Unix socket that only its owner (root) can use, replacing any stale
    socket file.
    """
    path.unlink(missing_ok=True)
    listening = socket.socket(socket.AF_UNIX)
    listening.bind(str(path))
    path.chmod(0o600)
    listening.listen(128)
    return listening


def _listen_on_tcp(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=1024)


# -- routing by path segments, without trying each pattern in turn ---------------------------------


class PathTemplateEndpoints(msgspec.Struct, frozen=True):
    """A path template and its endpoints, by HTTP method."""

    template: str
    endpoints: dict[str, Endpoint]

    @property
    def segments(self) -> tuple[str, ...]:
        """Return the template split at its slashes."""
        return tuple(self.template.split("/"))


class PathRouter:
    """Maps request paths to endpoints. Any other path gets a 404."""

    def __init__(self, endpoints: Iterable[Endpoint]) -> None:
        by_path: dict[str, dict[str, Endpoint]] = {}
        for endpoint in endpoints:
            methods = by_path.setdefault(endpoint.path, {})
            assert endpoint.method not in methods, f"{endpoint.method} {endpoint.path} twice"
            methods[endpoint.method] = endpoint
        self.routes = tuple(
            PathTemplateEndpoints(template, methods) for template, methods in by_path.items()
        )
        self._static_routes = {
            path.template: path for path in self.routes if "{" not in path.template
        }
        self._parameterized_routes: dict[tuple[int, str], list[PathTemplateEndpoints]] = {}
        for path in self.routes:
            if "{" in path.template:
                self._parameterized_routes.setdefault(_bucket_key(path.segments), []).append(path)

    def match_path(self, path: str) -> tuple[PathTemplateEndpoints, dict[str, str]] | None:
        """Return the route that matches a path and its path parameters, or None."""
        fixed = self._static_routes.get(path)
        if fixed is not None:
            return fixed, {}
        segments = tuple(path.split("/"))
        if path.startswith("/v1/alarms/") and len(segments) > 5:  # an alarm's ID may have slashes
            segments = (*segments[:3], "/".join(segments[3:-1]), segments[-1])
        for route in self._parameterized_routes.get(_bucket_key(segments), ()):
            path_params = _match_path_params(route.segments, segments)
            if path_params is not None:
                return route, path_params
        return None


def _bucket_key(segments: tuple[str, ...]) -> tuple[int, str]:
    """Return the key that groups candidate routes: the segment count, and KIND in `/v1/KIND/…`."""
    return len(segments), segments[2] if len(segments) > 2 else ""


def _match_path_params(
    template: tuple[str, ...], segments: tuple[str, ...]
) -> dict[str, str] | None:
    path_params = {}
    for expected, actual in zip(template, segments, strict=True):
        if expected.startswith("{"):
            if not actual:
                return None
            path_params[expected[1:-1]] = actual
        elif expected != actual:
            return None
    return path_params


# -- retrying writes across a leader change --------------------------------------------------------


LEADER_RETRY_TIMEOUT_S = 3.0
"""An election takes one to two seconds. After this timeout, the missing quorum is reported."""
LEADER_RETRY_DELAY_S = 0.05
_NO_LEADER_PROBLEM_TYPES = frozenset({"urn:mill:problem:not-leader", "urn:mill:problem:no-leader"})
"""Problem types from a node that was wrongly assumed to be the leader. It never forwards to a third
node, so nothing was written.
"""
_REPEATABLE_COMMANDS = (StoreSpec, BindSecretToRegistries, RestoreState)
"""Commands that are safe to propose again: each is part of an operation that a retry restarts."""


class LeaderChangedError(Unavailable):
    """The leader changed during a request that had already written to the log (503)."""

    problem_type = "leader-left"


class _ProblemSummary(msgspec.Struct):
    type: str = ""
    detail: str = ""
    hint: str = ""


async def retry_until_leader_accepts(
    attempt: Callable[[], Awaitable[Response]], *, retry_here: bool
) -> Response:
    """Run a request attempt, and retry it while it fails without effect because there is no leader.

    A request with an unknown outcome is never retried; that is the client's decision. `retry_here`
    is False for a forwarded request, which the forwarding node retries.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + LEADER_RETRY_TIMEOUT_S
    while True:
        try:
            with record_proposed_commands() as written:
                response = await attempt()
        except MillError as error:
            if not error.unwritten:
                raise
            if not all(isinstance(command, _REPEATABLE_COMMANDS) for command in written):
                raise _leader_changed_error(written) from error
            if not retry_here or loop.time() >= deadline:
                raise
        else:
            if not is_no_leader_response(response) or loop.time() >= deadline:
                return response
        await asyncio.sleep(LEADER_RETRY_DELAY_S)


def _leader_changed_error(written: list[AnyCommand]) -> LeaderChangedError:
    names = ", ".join(sorted({type(command).__name__ for command in written}))
    return LeaderChangedError(
        f"the leader changed during the request; already written: {names}",
        hint="check whether it took effect before you retry, or retry with the same "
        "Idempotency-Key",
    )


def is_no_leader_response(response: Response) -> bool:
    """Return True if a response says that the node it was forwarded to is not the leader."""
    if response.status_code != 503 or not isinstance(response.body, bytes):
        return False
    try:
        return (
            msgspec.json.decode(response.body, type=_ProblemSummary).type
            in _NO_LEADER_PROBLEM_TYPES
        )
    except DECODE_ERRORS:
        return False

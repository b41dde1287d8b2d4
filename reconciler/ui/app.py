"""The web UI's HTTP handlers, served on the API's port: sessions, forms and live page updates.

All data comes from the API with the user's own token. A page therefore shows and does exactly what
`mill` would for that user, and authorization is not duplicated here.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import re
import secrets
import string
from collections.abc import AsyncGenerator
from functools import cache
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlencode, urlsplit

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp

from reconciler.api.calls.tokens import EndBrowserSession, ShowCallerToken
from reconciler.api.server.audit import build_already_audited_header, get_client_ip_address
from reconciler.api.server.auth import SESSION_ENDED_MESSAGE, TokenLookup
from reconciler.api.server.browser_session import (
    SESSION_TTL_MS,
    BrowserSession,
    CliLoginRequest,
    PendingSignIn,
    SessionCookieCipher,
)
from reconciler.api.server.call_permissions import LocalCaller
from reconciler.api.server.cli_login import (
    build_loopback_link,
    build_sealed_login_code,
    is_cli_login,
    parse_cli_login_request,
)
from reconciler.api.server.gate_permissions import has_trusted_name
from reconciler.api.server.handlers.web_ui import OIDC_REDIRECT_PATH
from reconciler.api.server.responses import EVENT_STREAM_MEDIA_TYPE, ClosingStreamingResponse
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.sse import add_keepalive_comments
from reconciler.api.token_formats import (
    LOGIN_PREFIX,
    derive_root_token,
    parse_login_code,
    remove_paste_noise,
)
from reconciler.api.types.tokens import SESSION_HEADER
from reconciler.errors import MillError, NotFound
from reconciler.fsm.secret_encryption import decrypt_latest_secret_version
from reconciler.fsm.state import State
from reconciler.fsm.state_records import SignInProvider
from reconciler.plan.access.remaining_tokens import TOKEN_ID_PREFIX
from reconciler.ui.alarm_cards import build_alarm_cards
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient
from reconciler.ui.assets import ASSET_CONTENT_TYPES, asset_headers, load_asset
from reconciler.ui.cluster_snapshot import ClusterSnapshot, fetch_cluster_snapshot
from reconciler.ui.form_actions import (
    Rehearsal,
    build_form_call,
    get_page_of_form,
    rehearse_form,
    submit_form,
)
from reconciler.ui.form_results import FormResult, build_acceptance, build_refusal
from reconciler.ui.form_targets import check_form_target, needs_target_check
from reconciler.ui.formatting import CLUSTER_NAMES, capitalize_and_add_period
from reconciler.ui.link_targets import PAGE_SECTIONS, add_link_target, sanitize_link_target
from reconciler.ui.log_search import follow_logs
from reconciler.ui.page import VIEW_OPTIONS, PageRequest
from reconciler.ui.sign_on_audit import SignOnAuditor
from reconciler.ui.waiting_commit_plans import WaitingCommitPlanCache
from reconciler.util.clock import format_rfc3339

if TYPE_CHECKING:
    from reconciler.api.server.oidc import Claims, OidcProviderMetadata
    from reconciler.api.types.tokens import CreateTokenResponse
UI_PATH_PREFIXES = frozenset(
    {
        *PAGE_SECTIONS,
        "login",
        "logout",
        "you",
        "stream",
        "follow",
        "in",
        "sign-in",
        OIDC_REDIRECT_PATH[1:],
        *ASSET_CONTENT_TYPES,
    }
)
"""The first path segments that belong to the web UI. The API uses none of them."""
SECURITY_HEADERS = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src "
    "'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cache-control": "no-store",
}
MAX_FORM_BYTES = 16_000
MIN_REFRESH_INTERVAL_S = 0.5
"""A live page is updated at most twice a second, and only if it has changed."""
MAX_REFRESH_INTERVAL_S = 30.0
"""Render a live page at least this often, because some alarms do not come from the log."""
LEADER_WAIT_TIMEOUT_S = 4.0
"""An election takes about two seconds; a page request waits this long before it uses stale data."""
VISIT_IDLE_TIMEOUT_MS = 30 * 60_000
"""A page view within this time of the previous one belongs to the same visit."""
PROVIDER_CACHE_TTL_S = 300.0
"""How long the endpoints of an OpenID provider are cached."""
ACCEPTED_FORM_COOKIE = "mill-done"
"""Carries the path of an accepted form across its redirect, so that the page can confirm it."""
LOGOUT_FORMAT = 22
"""Nodes of an older format ignore stored logouts."""
CLI_STATE_PREFIX = "cli-"
"""Marks the `state` of a sign-in for the CLI, whose page may be reloaded without its cookie."""
THEMES = ("light", "dark")


@cache
def _preload_templates() -> None:
    """Import and compile the templates in a thread. A node does without them until then.

    Runs only once, or each of several concurrent requests would compile all templates.
    """

    def load() -> None:
        from reconciler.ui import pages  # noqa: F401
        from reconciler.ui.rendering import compile_templates

        compile_templates()

    asyncio.get_running_loop().run_in_executor(None, load)


class WebUiApp:
    """The HTTP application that serves one node's web UI: pages, sign-in, forms and live updates.

    `app` is the node's API.
    """

    def __init__(
        self,
        app: ASGIApp,
        backend: ApiServerDependencies,
        closing: asyncio.Event,
        heartbeat_s: float,
    ) -> None:
        self._app = app
        self._backend = backend
        self._closing = closing
        self._heartbeat_s = heartbeat_s
        self.sessions = SessionCookieCipher(backend.cluster_key)
        self._tokens = TokenLookup(backend.cluster_key)
        self._provider: tuple[float, OidcProviderMetadata] | None = None
        self._discovery_lock = asyncio.Lock()
        self._auditor = SignOnAuditor(backend)
        self._waiting_plans = WaitingCommitPlanCache()

    @staticmethod
    def is_ui_path(path: str) -> bool:
        """Return whether the path belongs to the web UI. All other paths belong to the API."""
        return path[1:].partition("/")[0] in UI_PATH_PREFIXES

    async def handle_request(self, request: Request) -> Response:
        """Serve a page or a static file, or process a submitted form."""
        path = request.scope["path"]
        host = request.headers.get("host", "")
        state = self._backend.ledger.state
        CLUSTER_NAMES.set((state.services, state.tasks, state.sources, state.volumes, state.nodes))
        if not self._is_allowed_host(
            host
        ):  # Prevents DNS rebinding: a foreign site could read the pages.
            return _text_response(
                421,
                "The web UI is not configured for this host name. Use the node's IP "
                "address, run mill open, or set the name with: mill ui set --host "
                "NAME",
            )
        if self._scheme(request) == "http" and not _is_ip_or_localhost(host):
            port = self._backend.https_port
            origin = f"https://{self._configured_host}{'' if port == 443 else f':{port}'}"
            query = request.scope["query_string"].decode("latin-1")
            return _redirect(origin + quote(path) + (f"?{query}" if query else ""))
        if path[1:] in ASSET_CONTENT_TYPES:
            return Response(
                load_asset(path[1:])[0],
                200,
                {
                    **SECURITY_HEADERS,
                    **asset_headers(path[1:], request.scope["query_string"].decode("latin-1")),
                },
            )
        browser = _BrowserRequest(request)
        if request.method in ("GET", "HEAD"):
            return await self._handle_get(browser, path)
        if request.method != "POST" or not _has_same_origin(request, host):
            return _text_response(
                403, "Request rejected: the web UI only accepts forms from its own pages."
            )
        return await self._handle_post(browser, path)

    def preload(self) -> None:
        """Start loading the templates, because a browser is about to connect."""
        _preload_templates()

    def build_session_headers(self, request: Request) -> dict[str, str]:
        """Return the headers that authorize a request for a container shell.

        There are none if the request is cross-origin or has no session.
        """
        api = self._session_client(_BrowserRequest(request))
        if api is None or not self.is_same_origin(request):
            return {}
        return {"authorization": f"Bearer {api.token}", **api.headers}

    def is_same_origin(self, request: Request) -> bool:
        """Return whether a page of this web UI sent the request."""
        host = request.headers.get("host", "")
        return self._is_allowed_host(host) and _has_same_origin(request, host)

    @property
    def _cookie_name(self) -> str:
        """Return the session cookie's name. It includes the cluster, because ports share their
        cookies.
        """
        return f"__Host-mill-{self._backend.ledger.state.cluster or 'new'}"

    @property
    def _configured_host(self) -> str:
        """Return the host name that the edge routes to the web UI, or "" if none is set."""
        return self._backend.ledger.state.ui_settings.host

    def _is_allowed_host(self, host: str) -> bool:
        return _is_ip_or_localhost(host) or (
            self._configured_host != "" and _hostname(host) == self._configured_host
        )

    def _scheme(self, request: Request) -> str:
        """Return the scheme that the browser used. The edge reports it in `X-Forwarded-Proto`."""
        if request.client is not None:
            return str(request.scope["scheme"])
        return "http" if request.headers.get("x-forwarded-proto") == "http" else "https"

    def _session(self, browser: _BrowserRequest) -> BrowserSession | None:
        """Return the browser's session, unless this node knows that it has ended."""
        session = self.sessions.decrypt_session(
            browser.cookies.get(self._cookie_name, ""), self._backend.clock.wall_ms()
        )
        state = self._backend.ledger.state
        if session is not None and state.ended_sessions:
            token = self._tokens.find_by_secret_value(state.tokens.values(), session.token)
            if token and session.has_logged_out(state, token.id):
                return None
        return session

    def _session_client(self, browser: _BrowserRequest) -> InProcessApiClient | None:
        session = self._session(browser)
        if session is None:
            return None
        client = self._client_with_token(browser, session.token)
        # The API ends the session's streams, and the leader knows a logout even if this node lags.
        client.headers[SESSION_HEADER] = self.sessions.encrypt(session)
        return client

    def _client_with_token(self, browser: _BrowserRequest, token: str) -> InProcessApiClient:
        return InProcessApiClient(self._app, token, (get_client_ip_address(browser.request), 0))

    def _login_page(
        self,
        browser: _BrowserRequest,
        error_message: str = "",
        status: int = 200,
        target: str = "/",
    ) -> Response:
        from reconciler.ui import rendering  # Import Jinja only when a page is needed.

        self.preload()
        state = self._backend.ledger.state
        provider_host = (
            urlsplit(state.ui_settings.sign_in.issuer).hostname if state.ui_settings.sign_in else ""
        )
        page = rendering.LoginPage(
            cluster=state.cluster,
            theme=browser.theme,
            error_message=error_message,
            provider_host=provider_host or "",
            target=sanitize_link_target(target),
            sign_in_url=add_link_target("/sign-in", target),
        )
        return _html_response(rendering.render_public_page(page), status)

    async def _handle_get(self, browser: _BrowserRequest, path: str) -> Response:
        if path.startswith("/in/"):
            return await self._handle_login_link(browser, path.removeprefix("/in/"))
        if path == "/sign-in":
            return await self._start_sign_in(browser)
        if path == OIDC_REDIRECT_PATH:
            return await self._finish_sign_in(browser)
        api = self._session_client(browser)
        if path == "/stream":
            return self._event_stream_response(self._stream_page_updates(browser, api))
        if path == "/follow" and api is not None:
            name = browser.request.query_params.get("name", "")
            after = browser.request.query_params.get("after")
            return self._event_stream_response(follow_logs(api, name, after))
        if path == "/login":
            target = sanitize_link_target(browser.request.query_params.get("next", ""))
            return self._login_page(browser, target=target) if api is None else _redirect(target)
        if api is None:
            return _redirect(add_link_target("/login", f"{path}?{browser.request.query_params}"))
        response = await self._respond_with_page(
            browser,
            api,
            path,
            dict(browser.request.query_params),
            form_result=build_acceptance(browser.accepted_form),
        )
        if browser.accepted_form:
            response.delete_cookie(ACCEPTED_FORM_COOKIE)
        if path == "/" and response.status_code == 200:
            browser.record_visit(response, self._backend.clock.wall_ms())
        return response

    async def _respond_with_page(
        self,
        browser: _BrowserRequest,
        api: InProcessApiClient,
        path: str,
        query: dict[str, str],
        *,
        form_result: FormResult | None = None,
        rehearsal: Rehearsal | None = None,
    ) -> Response:
        """Respond with a page. If it cannot be loaded, show why, or the login form."""
        refusal = form_result.error if form_result else None
        try:
            page, status = await self._render_page(
                browser, api, path, query, form_result=form_result, rehearsal=rehearsal
            )
        except ApiResponseError as error:
            if error.status == 401:
                message = capitalize_and_add_period(error.what)
                if refusal:
                    message += " Nothing was changed."
                elif form_result and form_result.subject.startswith("/settings/tokens/"):
                    # The user has revoked their own token.
                    lines = (form_result.message, *form_result.warnings)
                    message = " ".join(map(capitalize_and_add_period, lines))
                return self._login_page(
                    browser, message, 401 if refusal else 200, f"{path}?{urlencode(query)}"
                )
            cluster = self._backend.ledger.state.cluster
            return _html_response(
                _render_error_page(cluster, error, refusal, browser.theme), error.status
            )
        return _html_response(page, refusal.status if refusal else status)

    async def _render_page(
        self,
        browser: _BrowserRequest,
        api: InProcessApiClient,
        path: str,
        query: dict[str, str],
        *,
        live: bool = False,
        form_result: FormResult | None = None,
        rehearsal: Rehearsal | None = None,
    ) -> tuple[str, int]:
        """Render the page at `path` and return its HTML and status, which is 404 for an unknown
        path.
        """
        from reconciler.ui import pages, rendering

        state = await self._fetch_cluster_state(api, path)
        request = PageRequest(
            path, query, live, browser.previous_visit_at or state.now, browser.view_id
        )
        cards = build_alarm_cards(state)
        page = await pages.load_page(api, state, cards, request, self._waiting_plans)
        html = rendering.render_page(
            page or pages.NotFoundPage(),
            state,
            cards,
            request,
            theme=browser.theme,
            form_result=form_result,
            rehearsal=rehearsal,
        )
        return html, 200 if page else 404

    async def _fetch_cluster_state(self, api: InProcessApiClient, path: str) -> ClusterSnapshot:
        """Fetch the cluster's state. Without a quorum, fall back to this node's last
        known state.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LEADER_WAIT_TIMEOUT_S
        token = self._tokens.find_by_secret_value(
            self._backend.ledger.state.tokens.values(), api.token
        )
        may_make = LocalCaller(self._backend, token).may_make
        while True:
            try:
                if token is None:
                    # Each of a page's calls would count against the limit for invalid tokens.
                    await api.call(ShowCallerToken())
                now_ms = self._backend.clock.wall_ms()
                snapshot = await fetch_cluster_snapshot(api, now_ms, path, may_make)
                is_unverified = token is not None and not has_trusted_name(token)
                return replace(snapshot, has_unverified_name=is_unverified)
            except ApiResponseError as error:
                if error.status != 503 or api.stale:
                    raise
                api.stale = loop.time() >= deadline
            await asyncio.sleep(0 if api.stale else MIN_REFRESH_INTERVAL_S)

    # -- live page updates -------------------------------------------------------------------------

    def _event_stream_response(self, frames: AsyncGenerator[bytes]) -> Response:
        return ClosingStreamingResponse(
            add_keepalive_comments(frames, self._closing, self._heartbeat_s),
            200,
            {
                **SECURITY_HEADERS,
                "content-type": EVENT_STREAM_MEDIA_TYPE,
                "x-accel-buffering": "no",
            },
        )

    async def _stream_page_updates(
        self, browser: _BrowserRequest, api: InProcessApiClient | None
    ) -> AsyncGenerator[bytes]:
        """Yield the page as a server-sent event each time its content changes."""
        path, index = (browser.request.query_params.get(name, "") for name in ("page", "index"))
        query = {name: browser.request.query_params.get(name, "") for name in VIEW_OPTIONS}
        last_page = ""
        ledger = self._backend.ledger
        # The browser already has this version, unless it lacks a plan that was not ready.
        if str(ledger.state.index) == index and not path.startswith("/sources"):
            await self._wait_for_state_change(ledger.state)
            api = self._session_client(browser)
        while api is not None:
            rendered_state = ledger.state
            try:
                page, _ = await self._render_page(browser, api, path, query, live=True)
            except MillError as error:
                if isinstance(error, ApiResponseError) and error.status == 401:
                    break
                await asyncio.sleep(MIN_REFRESH_INTERVAL_S)  # The browser keeps the current page.
                continue
            awaits_plan = path.startswith("/sources") and self._waiting_plans.has_pending_requests
            if _strip_timestamps(page) != _strip_timestamps(last_page):
                last_page = page
                yield b"".join(b"data: %s\n" % line for line in page.encode().split(b"\n")) + b"\n"
            await asyncio.sleep(MIN_REFRESH_INTERVAL_S)
            if not api.stale and not awaits_plan:
                await self._wait_for_state_change(rendered_state)
            api = self._session_client(browser)
        yield b"event: over\ndata:\n\n"

    async def _wait_for_state_change(self, previous_state: State) -> None:
        """Wait until the state changes, or for a timeout: a disk can fill up without a
        log entry.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(MAX_REFRESH_INTERVAL_S):
                await self._backend.ledger.wait_for_change(previous_state)

    # -- forms -------------------------------------------------------------------------------------

    async def _handle_post(self, browser: _BrowserRequest, path: str) -> Response:
        body = await _read_form_body(browser.request)
        if body is None:
            return _text_response(413, f"The form exceeds the limit of {MAX_FORM_BYTES} bytes.")
        form = dict(parse_qsl(body.decode(errors="replace"), keep_blank_values=True))
        match path:
            case "/login":
                return await self._handle_login(
                    browser, form.get("token", "").strip(), form.get("next", ""), "a token"
                )
            case "/logout":
                return await self._handle_logout(browser)
            case "/you":
                return browser.set_theme(form.get("theme", ""))
            case _:
                return await self._handle_action(browser, path, form)

    async def _handle_login(
        self, browser: _BrowserRequest, token: str, target: str, method: str
    ) -> Response:
        """Start a session. `token` may also be a login code, or a line that contains one."""
        if not token or token.startswith(TOKEN_ID_PREFIX):
            problem = "That is a token's ID, not the token." if token else "The token is blank."
            return self._login_page(browser, problem, 401, target)
        try:
            if LOGIN_PREFIX in remove_paste_noise(token):
                token = parse_login_code(token).token
            caller = await self._client_with_token(browser, token).call(ShowCallerToken())
        except MillError as error:
            self._auditor.record_refusal(browser.request, "", error)
            return self._login_page(
                browser, capitalize_and_add_period(error.what), error.status, target
            )
        detail = f"web UI with {method}, role {caller.role}"
        self._auditor.record(browser.request, "Sign in", caller.name, caller.id, detail=detail)
        target = sanitize_link_target(target)
        return await self._start_session(browser, _redirect(target), token, owns_token=False)

    async def _handle_login_link(self, browser: _BrowserRequest, code: str) -> Response:
        token = self._backend.login_links.redeem(code, self._backend.clock.wall_ms())
        if not token:
            error = ApiResponseError(
                401,
                "the sign-in link was already used, has expired, or belongs to another node",
                "run mill open again",
            )
            self._auditor.record_refusal(browser.request, "", error)
            if self._session(browser) is None:
                return self._login_page(browser, _format_error(error), 401)
            message = f"{capitalize_and_add_period(error.what)} This browser is still signed in."
            return self._respond_with_message(browser, "Link expired", message, status=401)
        return await self._handle_login(browser, token, "/", "a link")

    async def _handle_logout(self, browser: _BrowserRequest) -> Response:
        """End the session. The cookie is deleted even if that fails: the user may be leaving."""
        session = self._session(browser)
        response = _redirect("/login")
        if session is not None and (failure := await self._end_session(browser, session)):
            message = (
                f"This browser is logged out, but {failure}. Close its other tabs. The session's "
                "shells, and any copy of its cookie, may work until "
                f"{format_rfc3339(session.until_ms)[11:16]} UTC, or until its token is revoked."
            )
            response = self._login_page(browser, message, 503)
        response.delete_cookie(self._cookie_name, secure=True, httponly=True, samesite="lax")
        return response

    async def _end_session(self, browser: _BrowserRequest, session: BrowserSession) -> str:
        """End a session on every node. Return "", or the reason why it may still work."""
        api = self._client_with_token(browser, session.token)
        nodes = self._backend.ledger.state.nodes.values()
        outdated = [node.name for node in nodes if node.format < LOGOUT_FORMAT and not session.own]
        try:
            if session.own:
                from reconciler.api.server.sign_on_tokens import end_session

                caller = await api.call(ShowCallerToken())
                await end_session(self._admin_client(browser), caller.id)
                self._auditor.record(browser.request, "Sign out", caller.name, caller.id)
            else:
                await api.call(EndBrowserSession(self.sessions.encrypt(session)))
        except ApiResponseError as error:
            if error.status in (401, 404):  # the session or its token has already ended
                return ""
            cause = "the leader runs an older version" if error.status == 405 else error.what
            return f"the logout could not be stored: {cause}"
        return f"the older version on {', '.join(outdated)} ignores logouts" if outdated else ""

    # -- sign-in with OpenID Connect ---------------------------------------------------------------

    def _admin_client(self, browser: _BrowserRequest) -> InProcessApiClient:
        """Return a client with the node's local token, to create and revoke sign-in tokens for a
        user. Its calls are not audited, because the record must name that user.
        """
        client = self._client_with_token(browser, derive_root_token(self._backend.cluster_key))
        client.headers.update([build_already_audited_header(self._backend)])
        return client

    def _get_provider_settings(self) -> SignInProvider:
        config = self._backend.ledger.state.ui_settings.sign_in
        if config is None:
            raise NotFound("single sign-on is not configured", hint="log in with a token")
        return config

    def _build_callback_url(self, browser: _BrowserRequest) -> str:
        request = browser.request
        return f"{self._scheme(request)}://{request.headers['host']}{OIDC_REDIRECT_PATH}"

    async def _start_sign_in(self, browser: _BrowserRequest) -> Response:
        """Redirect to the OpenID provider, even with a session: it must not create its own
        successor.
        """
        from reconciler.api.server.oidc import build_authorization_url, create_pending_sign_in

        backend = self._backend
        query = browser.request.query_params
        target = sanitize_link_target(query.get("next", ""))
        try:
            config = self._get_provider_settings()
            cli = (
                parse_cli_login_request(query, backend.ledger.state)
                if is_cli_login(query)
                else None
            )
            provider = await self._discover_provider(config.issuer)
        except MillError as error:
            return self._respond_with_refusal(
                browser, error, target, is_for_cli=is_cli_login(query)
            )
        pending = create_pending_sign_in(backend.clock.wall_ms(), backend.random_bytes)
        state = CLI_STATE_PREFIX + pending.state if cli else pending.state
        pending = replace(pending, state=state, target=target, cli=cli)
        response = _redirect(
            build_authorization_url(provider, config, pending, self._build_callback_url(browser))
        )
        # SameSite=Lax, so that the browser sends the cookie when the provider redirects back.
        response.set_cookie(
            f"{self._cookie_name}-sign-in",
            self.sessions.encrypt(pending),
            max_age=600,
            secure=True,
            httponly=True,
            samesite="lax",
        )
        return response

    async def _finish_sign_in(self, browser: _BrowserRequest) -> Response:
        """Handle the provider's callback: start a session, or hand out a code for the CLI."""
        from reconciler.api.server.oidc import SignInDeniedError, user_display_name
        from reconciler.api.server.sign_on_tokens import create_sign_on_token

        cookie_name = f"{self._cookie_name}-sign-in"
        pending = self.sessions.decrypt_cookie(
            PendingSignIn, browser.cookies.get(cookie_name, ""), self._backend.clock.wall_ms()
        )
        state = browser.request.query_params.get("state", "")
        if pending is None and state.startswith(CLI_STATE_PREFIX):
            message = (
                "This sign-in is over, or was started in another browser. If the command line is "
                "still waiting, run mill login --sso again."
            )
            return self._respond_with_message(browser, "Sign-in is over", message, status=403)
        user = ""
        try:
            config = self._get_provider_settings()
            if pending is None or state != pending.state:
                raise SignInDeniedError(
                    "the sign-in was started in another browser or tab, or has expired",
                    hint="sign in again",
                )
            claims = await self._fetch_claims(browser, config, pending)
            user = user_display_name(claims)
            created = await create_sign_on_token(
                self._backend.ledger, self._admin_client(browser), config, claims
            )
        except MillError as error:
            self._auditor.record_refusal(browser.request, user, error)
            target = pending.target if pending else "/"
            is_for_cli = pending is not None and pending.cli is not None
            return self._respond_with_refusal(browser, error, target, is_for_cli=is_for_cli)
        detail = f"{'command line' if pending.cli else 'web UI'}, role {created.role}"
        self._auditor.record(
            browser.request, "Sign in", created.name or user, created.id, detail=detail
        )
        if pending.cli:
            response = self._respond_with_login_code(browser, pending.cli, created)
        else:
            # Unlike a redirect, a page makes the next request one from this site.
            response = self._respond_with_message(
                browser, "Signed in", "You are signed in.", continues_at=pending.target
            )
            response = await self._start_session(browser, response, created.token, owns_token=True)
        response.delete_cookie(cookie_name, secure=True, httponly=True, samesite="lax")
        return response

    async def _fetch_claims(
        self, browser: _BrowserRequest, config: SignInProvider, pending: PendingSignIn
    ) -> Claims:
        from reconciler.api.server.oidc import SignInDeniedError, exchange_code_for_claims

        params = browser.request.query_params
        if "code" not in params:
            reason = params.get("error_description") or params.get("error") or "no reason given"
            raise SignInDeniedError(
                f"{config.issuer} rejected the sign-in: {reason[:200]}",
                hint="sign in again, or contact the provider's administrator",
            )
        return await exchange_code_for_claims(
            await self._discover_provider(config.issuer),
            config,
            pending,
            params["code"],
            self._build_callback_url(browser),
            self._read_secret(config.secret),
            self._backend.clock.wall_ms() / 1000,
        )

    def _respond_with_login_code(
        self, browser: _BrowserRequest, cli: CliLoginRequest, created: CreateTokenResponse
    ) -> Response:
        """Show the code for the CLI. With a session cookie, a sign-out would end its token."""
        from reconciler.ui.rendering import CliLoginPage, render_public_page

        code = build_sealed_login_code(self._backend, cli, created.token)
        page = CliLoginPage(
            cluster=self._backend.ledger.state.cluster,
            theme=browser.theme,
            user_name=created.name or created.id,
            code=code,
            link=build_loopback_link(cli, code),
        )
        return _html_response(render_public_page(page))

    def _respond_with_refusal(
        self, browser: _BrowserRequest, error: MillError, target: str, *, is_for_cli: bool
    ) -> Response:
        if not is_for_cli:
            return self._login_page(browser, _format_error(error), error.status, target)
        # The login form would sign in the browser instead.
        message = f"{_format_error(error)} The command line is not signed in; stop it with Ctrl-C."
        return self._respond_with_message(browser, "Not signed in", message, status=error.status)

    def _respond_with_message(
        self,
        browser: _BrowserRequest,
        title: str,
        message: str,
        *,
        continues_at: str = "",
        status: int = 200,
    ) -> Response:
        from reconciler.ui.rendering import MessagePage, render_public_page

        page = MessagePage(
            cluster=self._backend.ledger.state.cluster,
            theme=browser.theme,
            title=title,
            message=message,
            refresh=f"0; url={continues_at}" if continues_at else "",
            target=continues_at or "/",
        )
        return _html_response(render_public_page(page), status)

    async def _discover_provider(self, issuer: str) -> OidcProviderMetadata:
        """Return the provider's endpoints. Cached, because unauthenticated clients can trigger the
        lookup.
        """
        from reconciler.api.server.oidc import discover_provider

        async with self._discovery_lock:
            now_s = asyncio.get_running_loop().time()
            if (
                self._provider is None
                or self._provider[0] < now_s
                or self._provider[1].issuer != issuer
            ):
                self._provider = now_s + PROVIDER_CACHE_TTL_S, await discover_provider(issuer)
            return self._provider[1]

    def _read_secret(self, name: str) -> str:
        secret = self._backend.ledger.state.secrets.get(name)
        return (
            decrypt_latest_secret_version(self._backend.cluster_key, secret).strip()
            if secret
            else ""
        )

    # -- sessions ------------------------------------------------------------------------------

    async def _start_session(
        self, browser: _BrowserRequest, response: Response, token: str, *, owns_token: bool
    ) -> Response:
        """Give a browser a session. Its previous one is renewed or ended, because Log out can end
        only the session in the cookie.
        """
        until_ms = self._backend.clock.wall_ms() + SESSION_TTL_MS
        session = BrowserSession(token, until_ms, owns_token, secrets.token_hex(8))
        previous = self._session(browser)
        if previous and previous.token == token:
            session = replace(previous, until_ms=until_ms, id=previous.key)
        elif previous and (failure := await self._end_session(browser, previous)):
            message = (
                f"You are signed in, but this browser's previous session has not ended, because "
                f"{failure}. Close the other tabs, whose shells still work."
            )
            response = self._respond_with_message(browser, "Signed in", message)
        response.set_cookie(
            self._cookie_name,
            self.sessions.encrypt(session),
            max_age=SESSION_TTL_MS // 1000,
            secure=True,
            httponly=True,
            # Links from other sites open their page. No GET changes anything with the session, and
            # forms and shells check their origin.
            samesite="lax",
        )
        return response

    # -- action buttons ----------------------------------------------------------------------------

    async def _handle_action(
        self, browser: _BrowserRequest, path: str, form: dict[str, str]
    ) -> Response:
        """Make the API call for a submitted action, the same call that the equivalent command
        makes.
        """
        api = self._session_client(browser)
        if api is None:
            message = f"{capitalize_and_add_period(SESSION_ENDED_MESSAGE)} Nothing was changed."
            return self._login_page(browser, message, 401, form.get("page", ""))
        page = _split_url(form.get("page", ""))
        if not re.fullmatch(r"/[a-z][\w/.-]*", page.path) or not self.is_ui_path(page.path):
            page = urlsplit(get_page_of_form(path))
        query = dict(parse_qsl(page.query))
        try:
            call = build_form_call(path, form)
            if call is None:
                raise ApiResponseError(
                    404, "the form is incomplete, or has an invalid value", "fill it in again"
                )
            if form.get("rehearse"):
                rehearsal = await rehearse_form(api, path, call, form)
                return await self._respond_with_page(
                    browser, api, page.path, query, rehearsal=rehearsal
                )
            if needs_target_check(call):
                state = await self._fetch_cluster_state(api, path)
                check_form_target(state, call, form.get("expected", ""))
            try:
                deploy, warnings = await submit_form(api, call, form)
            finally:  # The form has changed the plans, or was refused for an outdated one.
                self._waiting_plans.forget(path.split("/")[2])
        except ApiResponseError as error:
            return await self._respond_with_page(
                browser, api, page.path, query, form_result=build_refusal(path, error)
            )
        if deploy:
            return _redirect(f"/deploys/{deploy}")
        if warnings:  # they would not fit into a cookie
            result = build_acceptance(path, warnings)
            return await self._respond_with_page(browser, api, page.path, query, form_result=result)
        response = _redirect(PageRequest(page.path, query).url)
        response.set_cookie(
            ACCEPTED_FORM_COOKIE, quote(path, safe=""), max_age=30, httponly=True, samesite="strict"
        )
        return response


class _BrowserRequest:
    """A browser's request, with the theme and visit times from its cookies."""

    def __init__(self, request: Request) -> None:
        self.request = request
        self.view_id = secrets.token_hex(8)
        self.cookies = _parse_cookies(request)
        theme = self.cookies.get("mill-theme", "")
        self.theme = theme if theme in THEMES else ""
        self.accepted_form = unquote(self.cookies.get(ACCEPTED_FORM_COOKIE, ""))
        times = re.fullmatch(r"([0-9]{1,18})-([0-9]{1,18})", self.cookies.get("mill-seen", ""))
        self._visit_times_ms = (int(times[1]), int(times[2])) if times else (0, 0)

    @property
    def previous_visit_at(self) -> str:
        """Return the time of the user's previous visit, or "" if it is unknown."""
        return (
            format_rfc3339(self._visit_times_ms[0]) if 0 < self._visit_times_ms[0] < 1 << 42 else ""
        )

    def record_visit(self, response: Response, now_ms: int) -> None:
        """Store the times of this visit and the previous one in a cookie."""
        previous_ms, last_ms = self._visit_times_ms
        if now_ms - last_ms > VISIT_IDLE_TIMEOUT_MS:
            previous_ms = last_ms
        response.set_cookie(
            "mill-seen",
            f"{previous_ms}-{now_ms}",
            max_age=90 * 86_400,
            httponly=True,
            samesite="lax",
        )

    def set_theme(self, theme: str) -> Response:
        """Store the chosen theme in a cookie and redirect to the referring page."""
        referer = _split_url(self.request.headers.get("referer", ""))
        path = "/" + referer.path.lstrip("/\\")  # two slashes would name another site
        response = _redirect(f"{path}?{referer.query}" if referer.query else path)
        response.set_cookie(
            "mill-theme",
            theme if theme in THEMES else "",
            max_age=365 * 86_400,
            httponly=True,
            samesite="lax",
        )
        return response


def _parse_cookies(request: Request) -> dict[str, str]:
    """Split the Cookie headers into names and values, whatever other sites' cookies contain.

    `SimpleCookie` gives up at a value with JSON or a space. Starlette's parser strips Unicode
    blanks from names, which would let a sibling domain overwrite a `__Host-` cookie.
    """
    pairs = (
        pair.partition("=")
        for header in request.headers.getlist("cookie")
        for pair in header.split(";")
    )
    return {name.strip(" \t"): value.strip(" \t") for name, _, value in pairs}


def _render_error_page(
    cluster: str, error: MillError, refusal: MillError | None, theme: str
) -> str:
    """Render why a page is unavailable. It reloads, unless it shows the refusal of a form."""
    from reconciler.ui.rendering import MessagePage, render_public_page

    return render_public_page(
        MessagePage(
            cluster=cluster,
            theme=theme,
            title="Unavailable",
            message=f"Action failed. {_format_error(refusal)}" if refusal else _format_error(error),
            refresh="" if refusal else "5",
        )
    )


def _format_error(error: MillError) -> str:
    return capitalize_and_add_period(error.what) + (
        f" {capitalize_and_add_period(error.hint)}" if error.hint else ""
    )


def _split_url(url: str) -> SplitResult:
    """Split a URL from a header; all parts of a malformed one are empty."""
    try:
        return urlsplit(url)
    except ValueError:
        return urlsplit("")


def _hostname(host: str) -> str:
    return _split_url(f"//{host}").hostname or ""


def _is_ip_or_localhost(host: str) -> bool:
    name = _hostname(host)
    if name == "localhost":
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _has_same_origin(request: Request, host: str) -> bool:
    """Return whether the browser's `Origin` and `Sec-Fetch-Site` headers show a same-origin
    request.
    """
    site = request.headers.get("sec-fetch-site", "same-origin")
    return site == "same-origin" and _split_url(request.headers.get("origin", "")).netloc == host


async def _read_form_body(request: Request) -> bytes | None:
    body = b""
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_FORM_BYTES:
            return None
    return body


def _strip_timestamps(page: str) -> str:
    """Return the page without the lines that change with the clock, for comparison."""
    return "".join(
        line
        for line in page.splitlines(True)
        if not any(marker in line for marker in ('id="clock"', "<html", "<footer>"))
    )


def _html_response(page: str, status: int = 200) -> Response:
    return Response(page, status, {**SECURITY_HEADERS, "content-type": "text/html; charset=utf-8"})


def _text_response(status: int, message: str) -> Response:
    return Response(
        f"{message}\n", status, {**SECURITY_HEADERS, "content-type": "text/plain; charset=utf-8"}
    )


def _redirect(location: str) -> Response:
    return Response(
        None, 303, {**SECURITY_HEADERS, "location": quote(location, safe=string.punctuation)}
    )

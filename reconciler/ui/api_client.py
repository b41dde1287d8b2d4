"""The web UI's access to the API: the data for each page, and the call behind each button.

Requests run in-process with the user's own token, so a page shows and does only what that user is
allowed to.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
from msgspec import MsgspecError
from msgspec.json import decode, encode
from starlette.types import ASGIApp, Message, Scope

from reconciler.errors import MillError
from reconciler.ui.formatting import Json
from reconciler.ui.view_models import find_deploy
from reconciler.util.clock import format_rfc3339

API_TIMEOUT_S = 20.0
"""The timeout of each API request that a page makes."""
PLAN_TIMEOUT_S = 3.0
"""A plan reads the repository again; if that takes longer, the page is shown without it."""
LOG_TAIL_LINES = 30
MAX_AUDIT_CALLS = 200
NODE_LOCAL_PATHS = ("/v1/token", "/v1/audit")
"""Paths that are always served by this node and never forwarded to the leader."""
MAX_QUEUED_CHUNKS = 64
SILENCE_DURATION = "2h"
"""How long the Silence button silences an alarm."""
MAX_CHANGES = 500
MAX_RECENT_EVENTS, MAX_DEPLOY_EVENTS = 1_000, 10_000
"""Event limits for the events page and for one deploy. The latter covers any possible deploy."""


class ApiResponseError(MillError):
    """An error response from the API, with its status, message and hint."""

    problem_type = "refused"

    def __init__(self, status: int, problem: Json) -> None:
        super().__init__(
            str(problem.get("detail") or problem.get("title") or status),
            hint=str(problem.get("hint") or ""),
        )
        self.status = status


class InProcessApiClient:
    """Calls the API's ASGI app directly with a user's token.

    `client` is the address that requests are attributed to. If `stale` is set, reads accept this
    node's local state.
    """

    def __init__(self, app: ASGIApp, token: str, client: tuple[str, int]) -> None:
        self._app = app
        self._token = token
        self._client = client
        self.stale = False

    async def get(self, path: str, **query: str) -> Any:
        """Send a GET request and return the decoded JSON response."""
        if self.stale and path not in NODE_LOCAL_PATHS:
            query["stale"] = "ok"
        return decode(await self.send("GET", path, query))

    async def send(
        self,
        method: str,
        path: str,
        query: dict[str, str] | None = None,
        body: Json | None = None,
        *,
        idempotency_key: str = "",
        first_chunk_only: bool = False,
    ) -> bytes:
        """Send a request and return the response body. Raises ApiResponseError on an error or
        timeout.

        With `first_chunk_only`, disconnect after the first chunk; the operation continues on the
        server.
        """
        request_body = b"" if body is None else encode(body)
        exchange = _AsgiExchange(request_body, first_chunk_only)
        try:
            async with asyncio.timeout(API_TIMEOUT_S):
                await self.call(method, path, query or {}, exchange, idempotency_key)
        except TimeoutError:
            raise ApiResponseError(
                503,
                {
                    "detail": "timed out waiting for the cluster to respond",
                    "hint": "try again in a moment",
                },
            ) from None
        response_body = b"".join(exchange.chunks)
        if exchange.status >= 400:
            raise ApiResponseError(exchange.status, _parse_problem(response_body))
        return response_body

    async def call(
        self,
        method: str,
        path: str,
        query: Mapping[str, str | list[str]],
        exchange: _AsgiExchange,
        idempotency_key: str = "",
    ) -> None:
        """Run one ASGI request and deliver its response to `exchange`."""
        headers = [
            (b"authorization", f"Bearer {self._token}".encode()),
            (b"host", b"screen"),
            (b"content-type", b"application/json"),
            (b"content-length", str(exchange.length).encode()),
        ]
        if idempotency_key:
            headers.append((b"idempotency-key", idempotency_key.encode()))
        scope: Scope = {
            "type": "http",
            "asgi": {"version": "3.0"},
            "http_version": "1.1",
            "method": method,
            "scheme": "http",
            "path": path,
            "raw_path": quote(path).encode(),
            "root_path": "",
            "query_string": urlencode(query, doseq=True).encode(),
            "headers": headers,
            "client": self._client,
            "server": None,
        }
        await self._app(scope, exchange.receive, exchange.send)


async def stream_api_response(
    api: InProcessApiClient, path: str, query: Mapping[str, str | list[str]], *, check: bool = False
) -> AsyncGenerator[bytes, None]:
    """Yield a streaming API response as it arrives.

    With `check`, an error response raises ApiResponseError.
    """
    chunks: asyncio.Queue[bytes] = asyncio.Queue(MAX_QUEUED_CHUNKS)
    exchange = _AsgiExchange(b"", first_chunk_only=False, chunks=chunks)
    request_task = asyncio.create_task(api.call("GET", path, query, exchange))
    try:
        while not request_task.done() or not chunks.empty():
            next_chunk = asyncio.ensure_future(chunks.get())
            await asyncio.wait({request_task, next_chunk}, return_when=asyncio.FIRST_COMPLETED)
            if not next_chunk.done():
                next_chunk.cancel()
                break
            if check and exchange.status >= 400:
                raise ApiResponseError(exchange.status, _parse_problem(next_chunk.result()))
            yield next_chunk.result()
    finally:
        request_task.cancel()
        await asyncio.wait({request_task})


class _AsgiExchange:
    """The client side of one in-process ASGI request and its response."""

    def __init__(
        self, body: bytes, first_chunk_only: bool, chunks: asyncio.Queue[bytes] | None = None
    ) -> None:
        self.status = 0
        self.chunks: list[bytes] = []
        self._queue = chunks
        self._body: bytes | None = body
        self.length = len(body)
        self._first_chunk_only = first_chunk_only
        self._finished = asyncio.Event()

    async def receive(self) -> Message:
        if self._body is not None:
            body, self._body = self._body, None
            return {"type": "http.request", "body": body, "more_body": False}
        await self._finished.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self.status = message["status"]
            return
        if message.get("body") and self._queue is not None:
            await self._queue.put(message["body"])  # a slow reader slows the sender
        elif message.get("body"):
            self.chunks.append(message["body"])
        if self._first_chunk_only or not message.get("more_body"):
            self._finished.set()


def _parse_problem(body: bytes) -> Json:
    try:
        problem = decode(body)
    except (ValueError, MsgspecError):
        return {}
    return problem if isinstance(problem, dict) else {}


async def fetch_cluster_state(api: InProcessApiClient, now_ms: int, path: str) -> Json:
    """Fetch the cluster data that every web UI page needs from the API: status, deploys, volumes,
    tasks, routes and recent changes.

    This includes all that the status banner uses.
    """
    (
        status,
        deploys,
        volumes,
        tasks,
        routes,
        certificates,
        hotfixes,
        store,
        changes,
    ) = await asyncio.gather(
        api.get("/v1/status", alarms="true"),
        api.get("/v1/deploys"),
        _fetch_volumes(api),
        api.get("/v1/tasks"),
        api.get("/v1/routes"),
        api.get("/v1/certificates"),
        api.get("/v1/hotfixes"),
        api.get("/v1/store"),
        _fetch_changes(api),
    )
    running = [*([status["deploy"]] if status["deploy"] else []), *status["beside"]]
    by_deploy = {change["deploy"]: change for change in changes}
    for deploy in (*running, *deploys["deploys"]):
        deploy["change"] = by_deploy.get(deploy["id"])
    return {
        **status,
        "now": format_rfc3339(now_ms),
        "running": running,
        "changes": changes,
        "events": await _fetch_events(api, path, running, deploys["deploys"]),
        "deploys": deploys["deploys"],
        "volumes": volumes["volumes"],
        "tasks": tasks["tasks"],
        "runs": tasks["runs"],
        "routes": routes["routes"],
        "certificates": certificates["hosts"],
        "hotfixes": hotfixes["hotfixes"],
        "store": store,
    }


async def _fetch_changes(api: InProcessApiClient) -> list[Json]:
    """Fetch the most recent changes to the cluster from the API, including those of preview
    environments.
    """
    query = {"previews": "true", "limit": str(MAX_CHANGES)}
    try:
        response = await api.get("/v1/changes", **query)
    except ApiResponseError as error:
        if error.status != 404:
            raise
        # The leader runs an older version without this call, so use this node's own state.
        response = await api.get("/v1/changes", **query, stale="ok")
    return list(response["changes"])


async def _fetch_events(
    api: InProcessApiClient, path: str, running: list[Json], deploys: list[Json]
) -> list[Json]:
    """Fetch the events for a page: the recent ones, or those of the deploys that the page shows."""
    match path.strip("/").split("/"):
        case ["events"]:
            return list((await api.get("/v1/events", limit=str(MAX_RECENT_EVENTS)))["events"])
        case ["deploys", ident]:
            deploy_ids = [(find_deploy(deploys, ident) or {"id": ident})["id"]]
        case [""]:
            deploy_ids = [item["id"] for item in running]
        case _:
            return []
    responses = await asyncio.gather(
        *(api.get("/v1/events", deploy=item, limit=str(MAX_DEPLOY_EVENTS)) for item in deploy_ids)
    )
    return [event for item in responses for event in item["events"]]


async def _fetch_volumes(api: InProcessApiClient) -> Json:
    """Fetch the volumes from the API, or return an empty list if the client reads only this node's
    local state.

    Only the leader knows the volumes' backups.
    """
    return {"volumes": []} if api.stale else await api.get("/v1/volumes")


async def fetch_page_data(
    api: InProcessApiClient, cluster: Json, path: str, query: dict[str, str], *, live: bool
) -> Json:
    """Fetch the data that only the page at `path` needs.

    `live` means that the browser already shows the page and this is an update.
    """
    match path.strip("/").split("/"):
        case ["services", name] if name in {item["name"] for item in cluster["services"]}:
            row, log, metrics = await asyncio.gather(
                api.get(f"/v1/services/{name}"), _fetch_log_tail(api, name), api.get("/v1/curves")
            )
            return {"service": row, "log": log, "day": metrics}
        case ["volumes"]:
            rows = await asyncio.gather(
                *(api.get(f"/v1/volumes/{item['name']}") for item in cluster["volumes"])
            )
            return {"kept": rows}
        case ["deploys", ident] if not live:
            deploy = next((item for item in cluster["deploys"] if item["id"] == ident), None)
            return {"plan": await _fetch_plan(api, deploy) if deploy else None}
        case ["audit"]:
            return {"audit": await _fetch_audit_log(api)}
        case ["events"]:
            at = query.get("at", "")
            if at.isdecimal() and int(at) < cluster["index"]:
                return {"then": await _fetch_status_at(api, int(at))}
        case _:
            pass
    return {}


async def _fetch_log_tail(api: InProcessApiClient, name: str) -> list[Json]:
    """Fetch a service's last log lines; empty if the API has none, as when it never ran."""
    try:
        response = await api.send(
            "GET",
            f"/v1/logs/{name}",
            {"tail": str(LOG_TAIL_LINES), **({"stale": "ok"} if api.stale else {})},
        )
    except ApiResponseError:
        return []
    return [decode(line[5:]) for line in response.decode().splitlines() if line.startswith("data:")]


async def _fetch_plan(api: InProcessApiClient, deploy: Json) -> Json | None:
    """Fetch the plan of a git deploy that has not succeeded, or None if it is unavailable."""
    origin = deploy["origin"]
    if origin["kind"] != "git" or deploy["outcome"] == "deployed":
        return None
    try:
        async with asyncio.timeout(PLAN_TIMEOUT_S):
            plan: Json = decode(
                await api.send(
                    "POST", f"/v1/sources/{origin['source']}/plan", {"commit": origin["commit"]}
                )
            )
    except (ApiResponseError, TimeoutError):
        return None
    return plan | {"commit": origin["commit"][:7]}


async def rehearse_service_action(api: InProcessApiClient, path: str, body: Json) -> Json:
    """Run a rehearsal (simulated deploy) of a service's restart, rollback or scaling, and return
    its final event.
    """
    section, name, change = path.strip("/").split("/")
    if section != "services":
        raise ApiResponseError(404, {"detail": "only service actions can be rehearsed"})
    response = await api.send(
        "POST",
        f"/v1/services/{name}/rehearse",
        {"change": change, **{key: str(value) for key, value in body.items()}},
    )
    *_, last = (line for line in response.decode().splitlines() if line.startswith("data:"))
    return {**body, **decode(last[5:])}


async def _fetch_audit_log(api: InProcessApiClient) -> Json | None:
    """Fetch the audit log, or return None if the user may not read it."""
    try:
        return dict(await api.get("/v1/audit", limit=str(MAX_AUDIT_CALLS)))
    except ApiResponseError as error:
        if error.status != 403:
            raise
        return None


async def _fetch_status_at(api: InProcessApiClient, index: int) -> Json | None:
    """Fetch the cluster's status at a log index, or None if the log does not go back that far."""
    try:
        status: Json = await api.get("/v1/status", at=str(index))
    except ApiResponseError:
        return None
    return status


# -- form actions: each makes the same API call as the equivalent command --------------------------

_DETACH_QUERY = {"detach": "true"}


class ApiRequestForForm(msgspec.Struct, frozen=True, kw_only=True):
    """The API call that a submitted form makes.

    `first_chunk_only`: the response streams an operation that continues after the client
    disconnects. `redirect_depth`: how many segments of the form's path name the page to return to.
    """

    path: str
    method: str = "POST"
    query: dict[str, str] = {}
    body: Json | None = None
    first_chunk_only: bool = False
    use_idempotency_key: bool = True
    redirect_depth: int = 1


def api_call_for_form(path: str, form: dict[str, str]) -> ApiRequestForForm | None:
    """Return the API call for a form posted to `path`, or None if the path or the values are
    invalid.
    """
    match path.strip("/").split("/"):
        case ["services", name, "restart"]:
            return _detached_deploy_call(f"/v1/services/{name}/restart")
        case ["services", name, "rollback"]:
            return _detached_deploy_call(
                f"/v1/services/{name}/rollback", {"hold": True} if form.get("hold") else {}
            )
        case ["services", name, "scale"] if form.get("replicas", "").isdecimal():
            return _detached_deploy_call(
                f"/v1/services/{name}/scale", {"replicas": int(form["replicas"][:6])}
            )
        case ["deploys", ident, "cancel"]:
            return ApiRequestForForm(
                path=f"/v1/deploys/{ident}/cancel", use_idempotency_key=False, redirect_depth=2
            )
        case ["nodes", name, "drain"]:
            return ApiRequestForForm(
                path=f"/v1/nodes/{name}/drain", first_chunk_only=True, use_idempotency_key=False
            )
        case ["nodes", name, "undrain"]:
            return ApiRequestForForm(path=f"/v1/nodes/{name}/undrain", use_idempotency_key=False)
        case ["volumes", name, ("backup" | "verify" | "restore") as operation] if (
            operation != "restore" or form.get("typed") == name
        ):
            return ApiRequestForForm(path=f"/v1/volumes/{name}/{operation}", first_chunk_only=True)
        case ["volumes", name, "forget"] if form.get("typed") == name:
            return ApiRequestForForm(
                method="DELETE",
                path=f"/v1/volumes/{name}",
                query={"lost": "true"},
                use_idempotency_key=False,
            )
        case ["sources", name, ("sync" | "suspend" | "resume") as operation]:
            return ApiRequestForForm(
                path=f"/v1/sources/{name}/{operation}", use_idempotency_key=False
            )
        case ["sources", name, "approve", commit]:
            return ApiRequestForForm(
                path=f"/v1/sources/{name}/approve",
                query={"commit": commit},
                use_idempotency_key=False,
            )
        case ["sources", name, "retry"]:
            return ApiRequestForForm(
                path=f"/v1/sources/{name}/sync", query={"retry": "true"}, use_idempotency_key=False
            )
        case ["settings", "tokens", ident, "revoke"] if form.get("typed") == ident:
            return ApiRequestForForm(
                method="DELETE",
                path=f"/v1/tokens/{ident}",
                use_idempotency_key=False,
                redirect_depth=2,
            )
        case ["settings", "notifications", alarm, ("silence" | "unsilence") as action]:
            return ApiRequestForForm(
                method="PUT",
                path=f"/v1/alarms/{alarm}/silence",
                use_idempotency_key=False,
                redirect_depth=2,
                body={"for": SILENCE_DURATION if action == "silence" else "0"},
            )
        case ["tasks", name, "spawn"]:
            return ApiRequestForForm(path="/v1/tasks/spawn", body={"task": name})
        case _:
            return None


def _detached_deploy_call(path: str, body: Json | None = None) -> ApiRequestForForm:
    return ApiRequestForForm(path=path, query=_DETACH_QUERY, body=body, redirect_depth=2)

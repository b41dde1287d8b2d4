"""The declaration of each API call: its route, role, parameters and response type.

The server, the Python client, the CLI, the web UI, MCP, OpenAPI and the manual all use these
classes. The first paragraph of a class's docstring is the call's summary. Its fields are the path
parameters, the query parameters (marked with `Query`), the headers that its route names, and
`body`. A trailing underscore is not part of a parameter's name.

`mill status` imports this package, so it imports nothing slow, and a client never evaluates a
call's annotations.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, Self, get_args

import msgspec

from reconciler.api.address import QueryParams
from reconciler.api.decoding import decode_response
from reconciler.api.lightweight_http_get import append_query, escape_path_segment

if TYPE_CHECKING:
    from starlette.responses import Response

    from reconciler.fsm.state_records import TokenPermission


Method = Literal["GET", "POST", "PUT", "DELETE"]
Role = Literal["read", "deploy", "admin"]
ServedBy = Literal["lead", "read", "here"]
"""Which node handles a call. `lead`: the leader (writes). `read`: the leader after a read barrier,
or any node with `?stale=ok`. `here`: the node that received the request.
"""
StreamKind = Literal["deploy", "drain", "backup", "move", "rehearsal", "EventRow", "LogRow"]

MAX_BODY_BYTES = 2 * 1024 * 1024
"""The size limit for all files of a manifest, also used for most other bodies."""
MAX_INDEX = 10**18
"""An upper bound for log indexes."""


class Header(msgspec.Struct, frozen=True):
    """A request header that carries the call's field `field` as percent-encoded UTF-8.

    `subject` names the value in an error message.
    """

    field: str
    name: str
    subject: str
    description: str


class Query(msgspec.Struct, frozen=True):
    """Marks a field as a query parameter, which is sent unless it has its default value.

    The field is a `bool`, an `int`, a `str`, or a `tuple[str, ...]` for a repeated parameter. Its
    default is None if the handler must know whether it was given. `values` lists the allowed
    strings; `minimum` and `maximum` bound an integer. With `is_audited`, the audit record contains
    the value.
    """

    description: str
    values: tuple[str, ...] = ()
    minimum: int = 0
    maximum: int = 0
    is_duration: bool = False
    is_audited: bool = False


class Route(msgspec.Struct, frozen=True):
    """The method and path of a call, who may make it, and how it is served."""

    method: Method
    path: str
    role: Role
    served_by: ServedBy | None = None
    """By default, `read` for a GET and `lead` for any other method."""
    status: int = 200
    error_statuses: tuple[int, ...] = ()
    """The error statuses that are specific to this call."""
    public: bool = False
    right: TokenPermission | None = None
    """A right that the token must have besides its role."""
    checks_service_scope: bool = False
    """The handler enforces a token's limit to some services. Such a token may make only these calls
    and those of role `read`.
    """
    admits_secret_setters: bool = False
    """Tokens that were created with `--set-secrets` may make the call, whatever their role."""
    audit_exempt: bool = False
    """The call is not a plain read, but changes nothing and reveals no secret."""
    idempotent: bool = False
    """The client sends an idempotency key, and retries across a failover."""
    allows_local_stale: bool = False
    """The call accepts `?stale=ok`, although it is served `here`."""
    streams: StreamKind | None = None
    accepts_manifest: bool = False
    download_media_type: str = ""
    upload_media_type: str = ""
    headers: tuple[Header, ...] = ()
    max_body_bytes: int = MAX_BODY_BYTES

    @property
    def server(self) -> ServedBy:
        """Return which node handles the call."""
        return self.served_by or ("read" if self.method == "GET" else "lead")

    @property
    def accepts_stale(self) -> bool:
        """Return True if the call accepts `?stale=ok`."""
        return self.server == "read" or self.allows_local_stale


ProjectParam = Annotated[str, Query("List only this project")]


class HttpRequest(msgspec.Struct, frozen=True):
    """A call as it is sent. `path` is percent-encoded."""

    method: Method
    path: str
    query: QueryParams
    headers: dict[str, str]
    body: bytes

    @property
    def target(self) -> str:
        """Return the path with the query string."""
        return append_query(self.path, self.query)


class BaseCall(msgspec.Struct, frozen=True):
    """An API request with any kind of response."""

    route: ClassVar[Route]

    def to_http(self, *, stale: bool = False) -> HttpRequest:
        """Return the HTTP request. `stale` accepts the node's local state, if the route can."""
        route = self.route
        values = msgspec.structs.asdict(self)
        path = "/".join(
            escape_path_segment(values.pop(segment[1:-1])) if segment.startswith("{") else segment
            for segment in route.path.split("/")
        )
        headers = {item.name: escape_path_segment(values.pop(item.field)) for item in route.headers}
        body = values.pop("body", None)
        if body is not None:
            headers["content-type"] = route.upload_media_type or "application/json"
            body = body if isinstance(body, bytes) else msgspec.json.encode(body)
        # The defaults belong to the last fields.
        fields = self.__struct_fields__
        defaults = self.__struct_defaults__
        default_of = dict(zip(reversed(fields), reversed(defaults), strict=False))
        query = [
            (name.removesuffix("_"), "true" if item is True else str(item))
            for name, value in values.items()
            if value is not None and value != default_of.get(name)
            for item in (value if isinstance(value, tuple | list) else (value,))
        ]
        if stale and route.accepts_stale:
            query.append(("stale", "ok"))
        return HttpRequest(route.method, path, query, headers, body or b"")


class Binding[Context](msgspec.Struct, frozen=True):
    """A call and the server's handler for it."""

    call: type[BaseCall]
    handler: Callable[[Context, Any], Awaitable[msgspec.Struct | Response]]


class Call[R: msgspec.Struct](BaseCall, frozen=True):
    """A call whose response is `R` as JSON."""

    @classmethod
    def response_type(cls) -> type[R]:
        """Return `R`."""
        kind: type[R] = get_args(cls.__orig_bases__[0])[0]  # type: ignore[attr-defined]
        return kind

    @classmethod
    def decode(cls, body: bytes) -> R:
        """Decode the response body, which may come from an older or newer server."""
        return decode_response(body, cls.response_type())

    @classmethod
    def handled_by[Context](
        cls, handler: Callable[[Context, Self], Awaitable[R]]
    ) -> Binding[Context]:
        """Pair the call with its handler, so that mypy checks the request and response types."""
        return Binding(cls, handler)


class CallOrStream[R: msgspec.Struct](Call[R], frozen=True):
    """A call whose response is either `R` or a stream of events, depending on a parameter."""

    @classmethod
    def handled_by[Context](
        cls, handler: Callable[[Context, Self], Awaitable[R | Response]]
    ) -> Binding[Context]:
        """Pair the call with a handler that returns `R` or the stream."""
        return Binding(cls, handler)


class RawCall(BaseCall, frozen=True):
    """A call whose response is not a JSON struct: a download, a WebSocket or a stream."""

    @classmethod
    def handled_by[Context](
        cls, handler: Callable[[Context, Self], Awaitable[Response]]
    ) -> Binding[Context]:
        """Pair the call with a handler that builds the HTTP response."""
        return Binding(cls, handler)


class Stream[R: msgspec.Struct](RawCall, frozen=True):
    """A call whose response is a stream of server-sent events, each with `R` as its data."""

    @classmethod
    def decode_events(cls, events: Iterable[str]) -> list[R]:
        """Decode the data of events, which may come from an older or newer server."""
        kind: type[R] = get_args(cls.__orig_bases__[0])[0]  # type: ignore[attr-defined]
        return [decode_response(data, kind) for data in events]

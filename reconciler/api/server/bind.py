"""Derive an `Endpoint` from a call's declaration and its handler."""

from __future__ import annotations

import re
from functools import wraps
from typing import Annotated, Any, get_args, get_origin
from urllib.parse import unquote

import msgspec
from starlette.responses import Response

from reconciler.api.calls import BaseCall, Binding, Call, Header, Query
from reconciler.api.server.call_permissions import check_call_permissions
from reconciler.api.server.endpoint_definitions import (
    LOCAL_STALE_PARAM,
    Endpoint,
    QueryKind,
    QueryParam,
    RequestContext,
)
from reconciler.api.server.hidden_values import hide_values
from reconciler.api.server.request_bodies import decode_json, read_manifest_files
from reconciler.api.server.responses import json_response
from reconciler.errors import MillError, Unprocessable
from reconciler.plan.access.log_access import LogAccess

_QUERY_KINDS: dict[object, QueryKind] = {
    bool: "flag",
    int | None: "integer",
    str: "text",
    str | None: "text",
    tuple[str, ...]: "list",
}


class _CallWithInvalidBody:
    """Stands for a call, and raises `error` when its body is read.

    The checks that a handler makes first take precedence: a token that may not change a service
    gets a 403 whatever it sends. A handler must therefore read the body before it writes.
    """

    def __init__(self, call: BaseCall, error: MillError) -> None:
        self._call = call
        self._error = error

    def __getattr__(self, name: str) -> object:
        if name == "body":
            raise self._error
        return getattr(self._call, name)


def bind(*bindings: Binding[RequestContext]) -> tuple[Endpoint, ...]:
    """Return the endpoints that serve the calls."""
    return tuple(map(_build_endpoint, bindings))


def _build_endpoint(binding: Binding[RequestContext]) -> Endpoint:
    call = binding.call
    route = binding.call.route
    types = {field.name: field.type for field in msgspec.structs.fields(call)}
    query = {
        name: _describe_query_param(name, kind)
        for name, kind in types.items()
        if get_origin(kind) is Annotated
    }
    declared = {*re.findall(r"{(\w+)}", route.path), *(header.field for header in route.headers)}
    if declared != types.keys() - query.keys() - {"body"}:
        raise TypeError(f"the fields of {call.__name__} do not match its route {route.path}")
    body_type = None if route.accepts_manifest or route.upload_media_type else types.get("body")

    async def run(ctx: RequestContext, arguments: object) -> msgspec.Struct | Response:
        token = check_call_permissions(ctx, call, arguments)
        try:
            return await binding.handler(msgspec.structs.replace(ctx, token=token), arguments)
        except MillError as error:
            if route.role == "read":  # any other call has checked that it is the token's business
                error.what, error.hint = hide(ctx, (error.what, error.hint))
            raise

    def hide[T](ctx: RequestContext, response: T) -> T:
        source = ctx.request.path_params.get("name", "") if "/sources/" in route.path else ""
        return hide_values(LogAccess(ctx.local_cluster_state, ctx.token), response, source)

    @wraps(binding.handler, assigned=("__module__", "__name__"))
    async def handle(ctx: RequestContext) -> Response:
        request = ctx.request
        fields = {**request.path_params}
        for name, param in query.items():
            if param.name in ctx.query:
                # A duration stays text, as the client wrote it. It has been validated.
                values = request.query_params if param.kind == "duration" else ctx.query
                fields[name] = values[param.name]
        for header in route.headers:
            fields[header.field] = _read_header(ctx, header)
        if route.accepts_manifest:
            fields["body"] = await read_manifest_files(request.headers, ctx.body)
        elif route.upload_media_type:
            fields["body"] = ctx.body
        elif body_type is not None:
            try:
                fields["body"] = decode_json(request.headers, ctx.body, body_type)
            except MillError as error:
                await run(ctx, _CallWithInvalidBody(call(**fields, body=None), error))
                raise
        result = await run(ctx, call(**fields))
        return (
            result
            if isinstance(result, Response)
            else json_response(hide(ctx, result), route.status)
        )

    return Endpoint(
        **msgspec.structs.asdict(msgspec.structs.replace(route, served_by=route.server)),
        handler=handle,
        binding=binding,
        summary=summarize_call(call),
        response_type=call.response_type() if issubclass(call, Call) else None,
        body_type=body_type,
        query=(*query.values(), *([LOCAL_STALE_PARAM] if route.allows_local_stale else [])),
    )


def summarize_call(call: type[BaseCall]) -> str:
    """Return the first paragraph of a call's docstring, on one line and without its period."""
    return " ".join((call.__doc__ or "").partition("\n\n")[0].split()).removesuffix(".")


def _describe_query_param(field: str, annotation: Any) -> QueryParam:
    kind, query = get_args(annotation)
    assert isinstance(query, Query), f"{field} is not marked as a query parameter"
    return QueryParam(
        field.removesuffix("_"),
        query.description,
        "duration" if query.is_duration else _QUERY_KINDS[kind],
        query.values,
        query.minimum,
        query.maximum,
        query.is_audited,
    )


def _read_header(ctx: RequestContext, header: Header) -> str:
    try:
        return unquote(ctx.request.headers.get(header.name, ""), errors="strict")
    except UnicodeDecodeError:
        raise Unprocessable(
            f"invalid {header.subject}: the header {header.name} is not percent-encoded UTF-8",
            hint=f"percent-encode the UTF-8 bytes of the {header.field}, as in a URL",
        ) from None

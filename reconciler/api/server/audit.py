"""Write an audit record for each request that changes something, reads a secret or opens an exec
session.

The node that responds writes the record, whichever interface the request used. Request and response
bodies are never recorded.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from contextlib import suppress
from urllib.parse import unquote

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from reconciler.api.calls.alarms import SilenceAlarm
from reconciler.api.server.audit_log import TOKENS_PATH
from reconciler.api.server.deploy_events import DEPLOY_HEADER
from reconciler.api.server.endpoint_definitions import Endpoint
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.token_formats import API_TOKEN_PREFIX, MAX_NAME_CHARS
from reconciler.api.types.tokens import REASON, AuditRow
from reconciler.fsm.state_records import Token
from reconciler.util.clock import format_rfc3339
from reconciler.versioned_structs import DECODE_ERRORS

MAX_FIELD_CHARS = 200
"""The length limit for each caller-supplied text in a record."""
MAX_SERVICES = 20

CLIENT_ADDRESS_HEADER = "mill-asked-from"
"""The header in which a forwarding node passes the client's address to the leader. The address is
empty if the forwarding node writes the audit record itself. It is signed, since any client can send
a header.
"""


AuditAction = tuple[str, str]
"""An audited action: its description, and the name of the affected object."""


def is_endpoint_audited(endpoint: Endpoint) -> bool:
    """Return True if requests to an endpoint are audited: all except plain reads and exempt
    endpoints.
    """
    return not endpoint.audit_exempt and (endpoint.method != "GET" or endpoint.role != "read")


def write_audit_record_for_request(
    backend: ApiServerDependencies,
    request: Request,
    response: Response | None,
    action: AuditAction | None,
    detail: str = "",
) -> None:
    """Write an audit record for a request, if it needs one.

    `action` describes a request that is not for an API endpoint. `response` is None if the client
    disconnected.
    """
    endpoint: Endpoint | None = request.scope.get("mill.call")
    token: Token | None = request.scope.get("mill.token")
    if backend.audit is None or (
        action is None and (endpoint is None or not is_endpoint_audited(endpoint))
    ):
        return
    address = _verify_forwarded_address(backend, request)
    if address == "":
        return  # the forwarding node records it
    status = 0 if response is None else response.status_code
    if token is None and (endpoint is None or not endpoint.public or status >= 400):
        # anonymous clients could fill the disk; the leader records tokens that only it knows
        return
    result = _read_result(response)
    summary, name = action or (endpoint.summary if endpoint else "", _object_name(request, result))
    if endpoint and endpoint.path.startswith(TOKENS_PATH) and result.id != name:
        detail = result.owner or result.id
    if endpoint and endpoint.path == SilenceAlarm.route.path and result.until is None:
        summary = "End a silence"
    deploy = response.headers.get(DEPLOY_HEADER, "") if response is not None else ""
    deploy_record = backend.ledger.state.deploys.get(deploy)
    backend.audit.write(
        AuditRow(
            at=format_rfc3339(backend.clock.wall_ms()),
            node=backend.node,
            by=token.name if token else "",
            token=token.id if token else "",
            address=address or get_client_ip_address(request),
            method=request.method,
            path=endpoint.path if endpoint else request.scope["path"][:MAX_FIELD_CHARS],
            what=summary,
            name=(name or deploy)[:MAX_FIELD_CHARS],
            detail=detail or _format_audited_params(request, endpoint),
            deploy=deploy,
            services=tuple(
                change.service for change in deploy_record.changes if change.action != "unchanged"
            )[:MAX_SERVICES]
            if deploy_record
            else (),
            status=status,
            why=unquote(request.headers.get(REASON, ""))[:MAX_FIELD_CHARS],
        )
    )


def write_audit_details(
    backend: ApiServerDependencies, request: Request, name: str, details: Iterable[str]
) -> None:
    """Write a record for each change that one request has made, besides the request's own."""
    endpoint: Endpoint = request.scope["mill.call"]
    token: Token = request.scope["mill.token"]
    forwarded_address = _verify_forwarded_address(backend, request)
    row = AuditRow(
        at=format_rfc3339(backend.clock.wall_ms()),
        node=backend.node,
        by=token.name,
        token=token.id,
        address=get_client_ip_address(request) if forwarded_address is None else forwarded_address,
        method=request.method,
        path=endpoint.path,
        what=endpoint.summary,
        name=name,
        status=endpoint.status,
        why=unquote(request.headers.get(REASON, ""))[:MAX_FIELD_CHARS],
    )
    for detail in details:
        if backend.audit is not None:
            backend.audit.write(msgspec.structs.replace(row, detail=detail))


def _format_audited_params(request: Request, endpoint: Endpoint | None) -> str:
    """Return the query parameters that belong in an audit record, such as `now=true`."""
    return " ".join(
        f"{param.name}={','.join(request.query_params.getlist(param.name))}"
        for param in (endpoint.query if endpoint else ())
        if param.is_audited and param.name in request.query_params
    )[:MAX_FIELD_CHARS]


def build_client_address_header(
    backend: ApiServerDependencies, request: Request, endpoint: Endpoint
) -> tuple[str, str]:
    """Return the signed header that passes a forwarded request's client address to the leader for
    auditing.

    The first node that knows the token writes the audit record. If that is this node, the address
    is empty.
    """
    if endpoint.public or request.scope.get("mill.token") is not None:
        return build_already_audited_header(backend)
    address = get_client_ip_address(request)
    return CLIENT_ADDRESS_HEADER, f"{_sign_address(backend, address)} {address}"


def build_already_audited_header(backend: ApiServerDependencies) -> tuple[str, str]:
    """Return the signed header of a request whose sender writes the audit record itself."""
    return CLIENT_ADDRESS_HEADER, _sign_address(backend, "")


def _verify_forwarded_address(backend: ApiServerDependencies, request: Request) -> str | None:
    """Return the signed client address from a forwarding node, or None if the request was not
    forwarded.
    """
    signature, _, address = request.headers.get(CLIENT_ADDRESS_HEADER, "").partition(" ")
    is_valid = hmac.compare_digest(
        signature.encode(errors="replace"), _sign_address(backend, address).encode()
    )
    return address if is_valid else None


def _sign_address(backend: ApiServerDependencies, address: str) -> str:
    return hmac.digest(
        backend.cluster_key, b"asked from " + address.encode(errors="replace"), "sha256"
    ).hex()


def get_client_ip_address(request: Request) -> str:
    """Return the client's IP address, or "this machine" for a local client."""
    if request.client is not None and request.client.host:
        return request.client.host
    # A Unix socket connection. If it is from the ingress, X-Forwarded-For names the client.
    return request.headers.get("x-forwarded-for", "").rpartition(",")[2].strip() or "this machine"


def format_user_names(request: Request) -> str:
    """Return the names in a request that revokes a user, without any token pasted by mistake."""
    return ", ".join(
        name[:MAX_NAME_CHARS]
        for name in request.query_params.getlist("user")
        if "@" in name or (len(name) <= MAX_NAME_CHARS and API_TOKEN_PREFIX not in name)
    )


class _Result(msgspec.Struct):
    """The fields of a response that say what a call has done.

    `owner` is the name of a revoked token. `until` is null after the end of a silence.
    """

    name: str = ""
    id: str = ""
    owner: str = ""
    until: str | None = ""


def _read_result(response: Response | None) -> _Result:
    if response is not None and response.status_code < 400:
        with suppress(*DECODE_ERRORS):
            return msgspec.json.decode(getattr(response, "body", b""), type=_Result)
    return _Result()


def _object_name(request: Request, result: _Result) -> str:
    """Return the name of the affected object: from the path or the query, or from the response if
    it was just created.
    """
    path_values = " ".join(map(str, request.scope.get("path_params", {}).values()))
    return path_values or format_user_names(request) or result.name or result.id

"""The audit log: one record for each request that changes something, reads a secret or opens an
exec session.

The node that responds writes the record, whichever interface the request used. Request and response
bodies are never recorded.

Records go to `DIRECTORY/NUMBER.jsonl`, in files of at most 4 MiB. A record is written before the
response is sent, without fsync, so it survives a killed process.
"""

from __future__ import annotations

import asyncio
import errno
import hmac
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

import msgspec
import structlog
from starlette.requests import Request
from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, QueryParam, RequestContext
from reconciler.api.server.handlers.deploys import DEPLOY_HEADER
from reconciler.api.server.handlers.logs_and_events import parse_time_param
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.types.tokens import REASON, AuditList, AuditRow
from reconciler.errors import MillError
from reconciler.executor.rpc import peer_client
from reconciler.fsm.state_records import Token
from reconciler.util.clock import Clock, format_rfc3339
from reconciler.versioned_structs import DECODE_ERRORS

log = structlog.get_logger()

MAX_FILE_BYTES, MAX_FILES = 4 << 20, 16
RETENTION_DAYS = 90
"""A file is deleted once its last record is this old, or earlier if there are more than
`MAX_FILES`.
"""
DEFAULT_ROWS, MAX_ROWS = 1_000, 10_000
MAX_FIELD_CHARS = 200
"""The length limit for each caller-supplied text in a record."""
MAX_SERVICES = 20
PEER_QUERY_TIMEOUT_S = 5.0
AUDIT_MIN_FORMAT = 5
"""The first format version whose nodes have an audit log."""

CLIENT_ADDRESS_HEADER = "mill-asked-from"
"""The header in which a forwarding node passes the client's address to the leader. The address is
empty if the forwarding node writes the audit record itself. It is signed, since any client can send
a header.
"""


class AuditQuery(msgspec.Struct, frozen=True):
    """A query for the newest `limit` audit records after `since`.

    `by` filters by token name or ID, and `name` by the affected object.
    """

    limit: int
    since: str = ""
    by: str = ""
    name: str = ""


class AuditQueryResult(msgspec.Struct, frozen=True):
    """One node's matching audit records, oldest first. `error` says why records are missing, if any
    are.
    """

    rows: tuple[AuditRow, ...]
    error: str = ""


AUDIT_QUERY_RPC = peer_client.RpcMethod("Audited", AuditQuery, AuditQueryResult, streaming=False)


class AuditLog:
    """The audit log files of one node."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._directory, self._clock = directory, clock
        self._fd = -1
        self._lost_records = 0
        self._write_error = ""

    @property
    def write_failure_warning(self) -> str:
        """Return the warning that the node reports while records cannot be written, or ""."""
        return (
            f"API calls are missing from the audit log: {self._write_error}"
            if self._write_error
            else ""
        )

    def write(self, row: AuditRow) -> None:
        """Append a record. A write error is logged and reported, but does not fail the request."""
        try:
            self._append(msgspec.json.encode(row) + b"\n")
        except OSError as error:
            self._close()
            self._lost_records += 1
            reason = error.strerror or str(error)
            if reason != self._write_error:
                log.error("audit_not_written", folder=str(self._directory), reason=reason)
            self._write_error = reason
        else:
            self._write_error = ""

    async def query(self, query: AuditQuery) -> AuditQueryResult:
        """Return this node's records that match the query."""
        rows = await asyncio.to_thread(lambda: tuple(self._read(query))[::-1])
        return AuditQueryResult(
            rows,
            f"{self._lost_records} calls could not be recorded since the node started"
            + (f": {self._write_error}" if self._write_error else "")
            if self._lost_records
            else "",
        )

    def _append(self, line: bytes) -> None:
        file = self._open_for_append(len(line))
        size = os.fstat(file).st_size
        if os.write(file, line) < len(line):  # partial write: the disk is full
            os.ftruncate(file, size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _open_for_append(self, extra_bytes: int) -> int:
        """Return the descriptor of the newest file, starting a new file if `extra_bytes` would not
        fit.
        """
        if self._fd >= 0:
            stat = os.fstat(self._fd)
            if stat.st_nlink and stat.st_size + extra_bytes <= MAX_FILE_BYTES:
                return self._fd
            self._close()
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        files = self._list_files()
        if files and files[-1].stat().st_size + extra_bytes <= MAX_FILE_BYTES:
            path = files[-1]
        else:
            path = self._directory / f"{int(files[-1].stem) + 1 if files else 1:08}.jsonl"
            self._prune_files(files)
        self._fd = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        size = os.fstat(self._fd).st_size
        if size and os.pread(self._fd, 1, size - 1) != b"\n":
            os.write(self._fd, b"\n")  # terminate a line that a power failure cut short
        return self._fd

    def _prune_files(self, files: Sequence[Path]) -> None:
        oldest_s = self._clock.wall_ms() / 1000 - RETENTION_DAYS * 86_400
        for number, path in enumerate(
            reversed(files), 2
        ):  # the file about to be created counts as number 1
            if number > MAX_FILES or path.stat().st_mtime < oldest_s:
                path.unlink()

    def _list_files(self) -> list[Path]:
        """Return the audit log files, oldest first."""
        return sorted(path for path in self._directory.glob("*.jsonl") if path.stem.isdecimal())

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _read(self, query: AuditQuery) -> Iterator[AuditRow]:
        """Yield the matching records, newest first."""
        remaining = query.limit
        for path in reversed(self._list_files()):
            with suppress(FileNotFoundError):  # pruned in the meantime
                for line in reversed(path.read_bytes().split(b"\n")):
                    with suppress(*DECODE_ERRORS):
                        row = _decoder.decode(line)
                        if remaining and _matches_query(row, query):
                            remaining -= 1
                            yield row
            if not remaining:
                return


_decoder = msgspec.json.Decoder(AuditRow)


def _matches_query(row: AuditRow, query: AuditQuery) -> bool:
    return (
        row.at >= query.since
        and query.by in ("", row.by, row.token)
        and query.name in ("", row.name, *row.services)
    )


# -- recording requests ----------------------------------------------------------------------------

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
    summary, name = action or (
        endpoint.summary if endpoint else "",
        _object_name(request, response),
    )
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


def _format_audited_params(request: Request, endpoint: Endpoint | None) -> str:
    """Return the query parameters that belong in an audit record, such as `now=true`."""
    return " ".join(
        f"{param.name}={request.query_params[param.name]}"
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
    audited_here = endpoint.public or request.scope.get("mill.token") is not None
    address = "" if audited_here else get_client_ip_address(request)
    return CLIENT_ADDRESS_HEADER, f"{_sign_address(backend, address)} {address}".rstrip()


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


class _CreatedObject(msgspec.Struct):
    """The name or ID of a newly created object, as found in a response body."""

    name: str = ""
    id: str = ""


def _object_name(request: Request, response: Response | None) -> str:
    """Return the name of the affected object: from the path, or from the response if it was just
    created.
    """
    path_values = [str(value) for value in request.scope.get("path_params", {}).values()]
    body = getattr(response, "body", b"")
    if not path_values and response is not None and response.status_code < 400 and body:
        with suppress(*DECODE_ERRORS):
            created = msgspec.json.decode(body, type=_CreatedObject)
            return created.name or created.id
    return " ".join(path_values)


# -- querying --------------------------------------------------------------------------------------


async def list_audit_records(ctx: RequestContext) -> Response:
    """List the newest audit records of all nodes, oldest first."""
    backend, state = ctx.server_dependencies, ctx.local_cluster_state
    limit = ctx.get_int_query_param("limit", DEFAULT_ROWS)
    query = AuditQuery(
        limit,
        parse_time_param(ctx.get_str_query_param("since"), backend.clock.wall_ms()),
        ctx.get_str_query_param("by"),
        ctx.get_str_query_param("name"),
    )

    async def query_node(node: str) -> AuditQueryResult:
        if node == backend.node and backend.audit is not None:
            return await backend.audit.query(query)
        if state.nodes[node].format < AUDIT_MIN_FORMAT:
            return AuditQueryResult(
                (), "the node runs an older version of mill, which has no audit log"
            )
        if backend.peers is None or state.nodes[node].status == "down":
            return AuditQueryResult((), "the node is not responding")
        try:
            return await backend.peers.call(node, AUDIT_QUERY_RPC, query, PEER_QUERY_TIMEOUT_S)
        except MillError as error:
            return AuditQueryResult((), error.what)

    names = sorted(state.nodes)
    results = await asyncio.gather(*map(query_node, names))
    rows = sorted((row for result in results for row in result.rows), key=lambda row: row.at)
    return responses.json_response(
        AuditList(
            index=state.index,
            calls=tuple(rows[-limit:]),
            missing={
                name: result.error
                for name, result in zip(names, results, strict=True)
                if result.error
            },
        )
    )


CALLS = (
    Endpoint(
        "GET",
        "/v1/audit",
        list_audit_records,
        "List audit records of changes, secret reads and exec sessions",
        role="admin",
        served_by="here",
        response_type=AuditList,
        audit_exempt=True,
        query=(
            QueryParam(
                "since", "Only records newer than a duration such as `10m`, or an RFC 3339 time"
            ),
            QueryParam("by", "Only calls made with the token that has this name or ID"),
            QueryParam(
                "name", "Only calls about the service, secret, node or other object with this name"
            ),
            QueryParam(
                "limit",
                "Maximum number of records; the newest are returned",
                "integer",
                minimum=1,
                maximum=MAX_ROWS,
            ),
        ),
    ),
)

"""HTTP errors as `application/problem+json` (RFC 9457)."""

from __future__ import annotations

import traceback
from http import HTTPStatus

import msgspec
import structlog
from msgspec import UNSET
from starlette.requests import Request
from starlette.responses import Response

from reconciler.api.server.auth_rate_limit import TooManyRequestsError
from reconciler.api.types.answers import ManifestError, Problem
from reconciler.errors import MillError, NotFound, Unavailable
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.ledger.replicated_state import ProposalRejectedError
from reconciler.plan.access.log_access import LogAccess

log = structlog.get_logger()

PROBLEM_MEDIA_TYPE = "application/problem+json"
RETRY_AFTER_S = 1
"""The Retry-After value of a 503: an election takes about a second."""


class UnauthorizedError(MillError):
    """The token is missing or invalid: 401, with a challenge (RFC 6750)."""

    problem_type = "unauthorized"
    status = 401

    def __init__(self, what: str, *, challenge: str) -> None:
        super().__init__(what, hint="send Authorization: Bearer TOKEN with a token of this cluster")
        self.challenge = challenge


class ForbiddenError(MillError):
    """The token is valid but lacks the permission: 403."""

    problem_type = "forbidden"
    status = 403


def build_reading_refusal(access: LogAccess, action: str) -> ForbiddenError:
    return ForbiddenError(f"this token may not {action}", hint=access.advise())


class UpgradeRequiredError(MillError):
    """The endpoint requires a websocket: 426 (RFC 9110, section 15.5.22)."""

    problem_type = "upgrade-required"
    status = 426


class MethodNotAllowedError(MillError):
    """The path exists but supports only the methods in `allow`: 405."""

    problem_type = "method-not-allowed"
    status = 405

    def __init__(self, method: str, path: str, allow: tuple[str, ...]) -> None:
        super().__init__(
            f"method {method} is not allowed for {path}", hint=f"use {', '.join(allow)}"
        )
        self.allow = allow


class BodyTooLargeError(MillError):
    """The request body exceeds the size limit, and nothing was stored: 413."""

    problem_type = "body-too-large"
    status = 413


class UnsupportedMediaTypeError(MillError):
    """The endpoint does not accept the body's content type: 415."""

    problem_type = "unsupported-media-type"
    status = 415


class NoLeaderError(Unavailable):
    """There is no known leader, or it cannot be reached: 503.

    `unwritten` is False if the leader stopped responding during a request, which may have taken
    effect.
    """

    problem_type = "no-leader"

    def __init__(self, what: str, *, at: str = "", hint: str = "", unwritten: bool = True) -> None:
        super().__init__(what, at=at, hint=hint)
        self.unwritten = unwritten


def error_to_problem_details(error: MillError) -> Problem:
    """Return the problem details body for `error`."""
    errors = error.problems if isinstance(error, InvalidManifestError) else None
    is_missing = isinstance(error, ProposalRejectedError) and error.status == HTTPStatus.NOT_FOUND
    return Problem(
        type="urn:mill:problem:" + (NotFound if is_missing else error).problem_type,
        title=HTTPStatus(error.status).phrase,
        status=error.status,
        detail=error.what,
        hint=error.hint,
        at=error.at or UNSET,
        errors=UNSET
        if errors is None
        else tuple(ManifestError(p.file, p.line, p.column, p.message, p.hint) for p in errors),
    )


def build_error_response(error: MillError) -> Response:
    """Return the response for an error, with the headers that its status requires."""
    headers = {}
    match error:
        case UnauthorizedError():
            headers["www-authenticate"] = error.challenge
        case TooManyRequestsError():
            headers["retry-after"] = str(error.retry_after_s)
        case UpgradeRequiredError():
            headers["upgrade"] = "websocket"
        case MethodNotAllowedError():
            headers["allow"] = ", ".join(error.allow)
        case _ if error.status == HTTPStatus.UNAUTHORIZED:
            headers["www-authenticate"] = 'Bearer realm="mill"'  # RFC 9110, section 15.5.2
        case _ if error.status == HTTPStatus.SERVICE_UNAVAILABLE:
            headers["retry-after"] = str(RETRY_AFTER_S)
        case _:
            pass
    return Response(
        msgspec.json.encode(error_to_problem_details(error)),
        error.status,
        headers,
        media_type=PROBLEM_MEDIA_TYPE,
    )


def path_not_found_error(path: str) -> NotFound:
    """Return the 404 error for an unknown path."""
    return NotFound(f"path {path} not found", hint="list the endpoints with GET /v1/openapi.json")


def handle_internal_error(request: Request, error: Exception) -> Response:
    """Log an unexpected exception without the request's values, and return a 500
    without details.
    """
    # Log frames without locals: request values, which may be secrets, must not reach the log.
    stack = "".join(traceback.format_tb(error.__traceback__)[-8:])
    log.error(
        "request_failed",
        method=request.method,
        path=request.scope["path"],
        error=type(error).__name__,
        where=stack,
    )
    return build_error_response(
        MillError("internal server error", hint="search this node's log for request_failed")
    )

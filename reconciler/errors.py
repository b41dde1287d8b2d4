"""The base classes of user-facing errors, each with a message, a location and a hint.

Subclasses are defined next to the code that raises them. The five here are the categories that the
API and the CLI translate into an HTTP status and an exit code.
"""

from __future__ import annotations

import re


class MillError(Exception):
    """An error with a message (`what`), a location (`at`) and a suggested fix (`hint`).

    `problem_type` names the error in the API (`urn:mill:problem:…`). Every subclass sets its own,
    and a released one never changes.

    `status` is the HTTP status (RFC 9110) of the API's response. `unwritten` means that nothing was
    written because no leader was available, so the request can safely be retried on the leader.
    """

    problem_type = "mill-error"
    status = 500
    unwritten = False

    def __init__(self, what: str, *, at: str = "", hint: str = "") -> None:
        super().__init__(what)
        self.what = what
        self.at = at
        self.hint = hint

    def __str__(self) -> str:
        where = f" (at {self.at})" if self.at else ""
        return f"{self.what}{where}"


class Malformed(MillError):
    """The request cannot be parsed (HTTP 400)."""

    problem_type = "malformed"
    status = 400


class NotFound(MillError):
    """The requested object does not exist (HTTP 404)."""

    problem_type = "not-found"
    status = 404


class Conflict(MillError):
    """Another object or operation, named in the message, holds a required resource (HTTP 409)."""

    problem_type = "conflict"
    status = 409


class Unprocessable(MillError):
    """The request is well-formed but invalid (HTTP 422)."""

    problem_type = "unprocessable"
    status = 422


class Unavailable(MillError):
    """The cluster has no leader or no quorum at the moment; a retry may succeed (HTTP 503)."""

    problem_type = "unavailable"
    status = 503


def printable(text: str) -> str:
    """Escape non-printable characters, so that `text` is safe to show on one terminal line."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def redact_url(url: str) -> str:
    """Mask the credentials and the query of a URL, which may be malformed, for an error message.

    No URL parser is used: it ends the host at a `/`, `?` or `#` in a password, and its own errors
    quote the text before that. Everything up to the last `@` is masked instead.
    """
    scheme = re.match(r"(?:[a-z0-9]+:)?[a-z][a-z0-9+.-]*://|s3:|sftp:", url, re.IGNORECASE)
    prefix = scheme[0] if scheme else ""
    credentials, at, rest = url.removeprefix(prefix).rpartition("@")
    if "=" in credentials.partition("?")[2]:  # the `@` may be inside a value of the query
        return f"{prefix}***"
    address, question_mark, _ = rest.partition("?")
    return f"{prefix}{'***@' if at else ''}{address}{'?***' if question_mark else ''}"


def suggest_longer_deadline(text: str) -> str:
    """Return a hint if a text quotes the failure of a container that was not healthy in time."""
    hint = "if it only starts slowly, raise `deadline` in its `health` block"
    return hint if " was not healthy within " in text else ""


def reports_full_disk(message: str) -> bool:
    """Return True if an error says that a disk is full, in the system's words or in mill's."""
    phrases = ("no space left", "enospc", "disk is full", "not enough disk")
    return any(phrase in message.lower() for phrase in phrases)

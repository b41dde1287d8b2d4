"""Turn the bytes of a user's file into text."""

from __future__ import annotations

import json
import re
from contextlib import suppress

from reconciler.errors import Malformed

_CONTROL_CHAR_RE = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f]")


class InvalidTextError(Malformed):
    """A file is not text. The message quotes no bytes, because the file may hold a secret."""

    problem_type = "malformed"

    def __init__(self, cause: UnicodeDecodeError, file: str) -> None:
        encoding = cause.encoding.upper().removesuffix("-LE").removesuffix("-BE")
        super().__init__(
            f"the file is not valid {encoding}",
            at=file,
            hint="check that it is a text file, and save it as UTF-8",
        )
        self.valid_prefix = decode_text(cause.object[: cause.start], errors="replace")


def decode_text(data: bytes, file: str = "", *, errors: str = "strict") -> str:
    """Decode UTF-8, UTF-16 or UTF-32, and remove a byte-order mark. Line endings are kept.

    Raises InvalidTextError, which names `file`, unless `errors` is "replace".
    """
    try:
        return data.decode(json.detect_encoding(data), errors)
    except UnicodeDecodeError as error:
        raise InvalidTextError(error, file) from None


def normalize_newlines(text: str) -> str:
    """Convert all line endings to LF."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def transcode_to_utf8(data: bytes) -> bytes:
    """Convert UTF-16 or UTF-32 text to UTF-8, and return all other data unchanged."""
    if not json.detect_encoding(data).startswith("utf-8"):
        with suppress(InvalidTextError):
            return decode_text(data).encode()
    return data


def parse_value_file(data: bytes) -> tuple[str, tuple[str, ...]]:
    """Decode the bytes of a file that holds one value, such as a secret. Return the value, and a
    description of each removed part that the user may not expect.

    Removes a byte-order mark and the newline after a single line. Multi-line values keep their
    final newline, because ssh rejects a key without it. Binary data is left unchanged, so only a
    mark makes a value UTF-16. Raises InvalidTextError or UnicodeDecodeError.
    """
    has_mark = json.detect_encoding(data) in ("utf-8-sig", "utf-16", "utf-32")
    text = decode_text(data) if has_mark else data.decode()
    if _CONTROL_CHAR_RE.search(text):
        return data.decode(), ()
    removed = ("its byte-order mark",) if has_mark else ()
    if is_multiline(text):
        return text, removed
    if text.endswith("\r\n"):
        return text[:-2], (*removed, "its trailing newline (CRLF)")
    return text.removesuffix("\n"), removed


def is_multiline(text: str) -> bool:
    """Return True if a value has several lines, in which case its final newline is part of it."""
    return "\n" in text.rstrip("\r\n")

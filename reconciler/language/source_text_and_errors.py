"""Decode manifest files, enforce their size limits, and report problems by line and column."""

# ruff: noqa: RUF001  # this module deliberately contains confusable characters

from __future__ import annotations

import re
import unicodedata
from bisect import bisect_right
from collections.abc import Mapping, Sequence

import msgspec

from reconciler.errors import Unprocessable, printable
from reconciler.util.text import (
    InvalidTextError,
    decode_text,
    normalize_newlines,
    transcode_to_utf8,
)

MAX_FILES = 1_000
MAX_FILE_BYTES = 256 * 1024
MAX_MANIFEST_BYTES = 2 * 1024 * 1024

_FILE_REFERENCE_RE = re.compile(rb"\b(?:(?:from|env_file|maintenance|error_page)\s*=|build\s*\{)")


class SourceText:
    """The text of one manifest file, with line endings normalized to LF (columns
    are unaffected).
    """

    __slots__ = ("_line_starts", "file", "text")

    def __init__(self, file: str, text: str) -> None:
        self.file = file
        self.text = text
        self._line_starts: list[int] = []

    def line_and_column(self, offset: int) -> tuple[int, int]:
        """Convert an offset in `text` to a 1-based (line, column) pair, counted in characters."""
        if not self._line_starts:
            self._line_starts = [0, *(m.end() for m in re.finditer("\n", self.text))]
        line = bisect_right(self._line_starts, min(offset, len(self.text)))
        return line, min(offset, len(self.text)) - self._line_starts[line - 1] + 1

    def to_problem(self, diagnostic: DiagnosticError) -> Problem:
        """Convert a diagnostic to a `Problem` with a file name, line and column."""
        line, column = self.line_and_column(diagnostic.offset)
        return Problem(self.file, line, column, diagnostic.message, diagnostic.hint)


def may_manifest_reference_other_files(data: bytes) -> bool:
    """Return True if a manifest may refer to other files or directories, without parsing it."""
    return _FILE_REFERENCE_RE.search(transcode_to_utf8(data)) is not None


def find_size_limit_problem(files: Mapping[str, bytes]) -> Problem | None:
    """Return a problem if the files exceed a count or size limit, or None. Runs before parsing."""
    first_file = min(files, default="")
    if len(files) > MAX_FILES:
        return Problem(
            first_file,
            1,
            1,
            f"the manifest has {len(files)} files, which exceeds the limit of {MAX_FILES}",
            "split it into several sources",
        )
    for file in sorted(files):
        if len(files[file]) > MAX_FILE_BYTES:
            return Problem(
                file,
                1,
                1,
                f"the file is {len(files[file])} bytes, which exceeds the limit of 256 KiB",
                "split the file: all .mill files in a directory form one manifest"
                if file.endswith(".mill")
                else "put large files into the image",
            )
    total = sum(map(len, files.values()))
    if total > MAX_MANIFEST_BYTES:
        return Problem(
            first_file,
            1,
            1,
            f"the manifest files total {total} bytes, which exceeds the limit of 2 MiB",
            "split it into several sources",
        )
    return None


class UnreadableFileError(Exception):
    """A file cannot be decoded as manifest text. `source` is the readable part, used to locate the
    error.
    """

    def __init__(self, source: SourceText, diagnostic: DiagnosticError) -> None:
        super().__init__(diagnostic.message)
        self.source = source
        self.diagnostic = diagnostic


def decode_source(file: str, data: bytes) -> SourceText:
    """Decode a file and check its characters. Raises UnreadableFileError if either step fails."""
    try:
        text = decode_text(data)
    except InvalidTextError as error:
        valid_prefix = normalize_newlines(error.valid_prefix)
        raise UnreadableFileError(
            SourceText(file, valid_prefix),
            DiagnosticError(len(valid_prefix), error.what, error.hint),
        ) from None
    source = SourceText(file, normalize_newlines(text))
    match = FORBIDDEN_CHAR_RE.search(source.text)
    if match:
        description, hint = describe_invalid_char(match[0])
        raise UnreadableFileError(
            source,
            DiagnosticError(match.start(), f"{description} is not allowed in a manifest", hint),
        )
    return source


# Manifest problems: the location, the message and a hint for the fix.


MAX_PROBLEMS = 50  # more would bury the first one; the rest are only counted
_MAX_QUOTED_CHARS = 60  # of user text quoted in a message
_MAX_EXCERPT_CHARS = 120  # of the source line shown above the caret


class Problem(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An error in a manifest. `line` and `column` are 1-based and count characters."""

    file: str
    line: int
    column: int
    message: str
    hint: str = ""

    @property
    def location(self) -> str:
        """The location as `FILE:LINE:COLUMN`, which editors and terminals can open."""
        return f"{printable(self.file)}:{self.line}:{self.column}"


class InvalidManifestError(Unprocessable):
    """A manifest has errors. Holds the first 50 problems in order, and the number omitted."""

    problem_type = "invalid-manifest"

    def __init__(self, problems: Sequence[Problem], omitted: int = 0) -> None:
        self.problems = tuple(problems)
        self.omitted = omitted
        count = len(self.problems) + omitted
        message = (
            "the manifest has a problem" if count == 1 else f"the manifest has {count} problems"
        )
        first = self.problems[0] if self.problems else None
        if first is not None:
            message += f": {first.message}" if count == 1 else f"; the first: {first.message}"
        super().__init__(
            message, at=first.location if first else "", hint=first.hint if first else ""
        )


class DiagnosticError(Exception):
    """A manifest error raised during parsing, located by its offset in the source text."""

    def __init__(self, offset: int, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.offset = offset
        self.message = message
        self.hint = hint


_ESCAPES = str.maketrans(
    {"\\": r"\\", '"': r"\"", "\n": r"\n", "\r": r"\r", "\t": r"\t", "\f": r"\u000c"}
)


def quote_string(value: str) -> str:
    """Quote a value as a manifest string literal, escaping any interpolation."""
    escaped = value.translate(_ESCAPES).replace("${", "$${").replace("%{", "%%{")
    return '"' + FORBIDDEN_CHAR_RE.sub(lambda match: f"\\u{ord(match[0]):04x}", escaped) + '"'


def quote_for_message(text: str) -> str:
    """Quote user text for an error message: truncated, made printable and put in backticks."""
    truncated = text if len(text) <= _MAX_QUOTED_CHARS else text[: _MAX_QUOTED_CHARS - 1] + "…"
    return f"`{printable(truncated)}`"


def format_problem(problem: Problem, text: str = "") -> str:
    """Format a problem for the terminal. `text` is the file's content, used for the source excerpt.

    The output is `error: MESSAGE`, `at FILE:LINE:COLUMN`, the source line with a caret, and `hint:
    FIX`.
    """
    lines = [f"error: {printable(problem.message)}", f"  at {problem.location}"]
    lines += _format_source_excerpt(problem, text)
    if problem.hint:
        lines.append(f"hint: {printable(problem.hint)}")
    return "\n".join(lines)


def format_problems(problems: Sequence[Problem], omitted: int, texts: dict[str, str]) -> str:
    """Format all problems, separated by blank lines and followed by the number omitted."""
    parts = [format_problem(problem, texts.get(problem.file, "")) for problem in problems]
    if omitted:
        parts.append(f"and {omitted} more")
    return "\n\n".join(parts)


def _format_source_excerpt(problem: Problem, text: str) -> list[str]:
    lines = normalize_newlines(text.removeprefix("\ufeff")).split("\n") if text else []
    if not 1 <= problem.line <= len(lines):
        return []
    line = lines[problem.line - 1]
    if not line.strip():
        return []
    # Trim a long line around the caret. Replace each tab with one space so that columns line up.
    start = (
        max(0, problem.column - _MAX_EXCERPT_CHARS // 2) if len(line) > _MAX_EXCERPT_CHARS else 0
    )
    excerpt = "".join(
        c if c.isprintable() else " " for c in line[start : start + _MAX_EXCERPT_CHARS]
    )
    gutter = " " * len(str(problem.line))
    caret = " " * max(0, problem.column - 1 - start) + "^"
    return [f"  {problem.line} | {excerpt}", f"  {gutter} | {caret}"]


# Invisible and confusable characters.


_UNICODE_LINE_SEPARATORS = "\x85\u2028\u2029"
_BIDI_CONTROL_CHARS = "\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069"
_INVISIBLE_CHARS = "\u200b\u200c\u200d\u2060\ufeff\u00ad"
CURLY_QUOTES = "“”„‟«»″〝〞＂"
_TYPOGRAPHIC_SINGLE_QUOTES = "‘’‚‛‹›′´＇"
_TYPOGRAPHIC_DASHES = "‐‑‒–—―−"

# Bidirectional controls make a file display differently from how it is parsed, and editors count
# Unicode line separators as line breaks while mill does not. Non-ASCII spaces and invisible
# characters are allowed inside strings.
FORBIDDEN_CHAR_RE = re.compile(
    f"[\\x00-\\x08\\x0b\\x0e-\\x1f\\x7f-\\x9f{_BIDI_CONTROL_CHARS}{_UNICODE_LINE_SEPARATORS}\ufeff]"
)
_CONFUSABLE_CHAR_RE = re.compile(
    f"[{_INVISIBLE_CHARS}{CURLY_QUOTES}\\u00a0\\u2000-\\u200a\\u202f\\u205f\\u3000]"
)


def describe_invalid_char(char: str) -> tuple[str, str]:
    """Return (description, hint) for a character that is not valid in a name, value or operator."""
    code = f"U+{ord(char):04X}"
    if char in CURLY_QUOTES:
        return f"a curly quote `{char}`", 'use a straight quote: "'
    if char in _TYPOGRAPHIC_SINGLE_QUOTES:
        return f"the quote `{char}`", 'use straight double quotes for strings: "..."'
    if char in _TYPOGRAPHIC_DASHES:
        return f"a typographic dash `{char}`", "use an ASCII hyphen: -"
    if char == "\N{HORIZONTAL ELLIPSIS}":
        return f"`{char}`", "replace the ellipsis with the text that it abbreviates"
    if char == "\xa0" or (unicodedata.category(char) == "Zs"):
        kind = "a non-breaking space" if char in "\xa0\u202f" else "a non-ASCII space"
        return f"{kind} ({code})", "replace it with a normal space"
    if char == "\ufeff":
        return (
            "a byte-order mark in the middle of the file (U+FEFF)",
            "delete it by retyping the surrounding text; it usually comes from concatenating "
            "two files",
        )
    if char in _INVISIBLE_CHARS:
        return (f"an invisible character ({code})", "delete it by retyping the surrounding text")
    if char in _BIDI_CONTROL_CHARS:
        return (
            f"an invisible text direction mark ({code})",
            f"delete it, or write \\u{ord(char):04x} in a string",
        )
    if char in _UNICODE_LINE_SEPARATORS:
        return f"a Unicode line separator ({code})", "replace it with a normal line break"
    normalized = unicodedata.normalize("NFKC", char)
    if normalized != char and normalized.isascii() and normalized.isprintable():
        return f"a full-width `{char}`", f"use the ASCII character: {normalized}"
    if char == "\x1b":
        return f"a terminal escape sequence ({code})", (
            "delete the sequence, up to and including `m`"
        )
    if not char.isprintable():
        escape_hint = f", or write \\u{ord(char):04x} in a string" if char != "\0" else ""
        return f"the control character {code}", f"delete it{escape_hint}"
    if char.isalpha():
        script = unicodedata.name(char, "LETTER").split()[0].capitalize()
        return (
            f"a non-Latin letter `{char}` ({script})" if script != "Latin" else f"`{char}`",
            "use only ASCII letters, digits, `_` and `-` in names",
        )
    return f"`{char}`", "use this character only in strings and comments"


def confusable_char_hint(text: str) -> str:
    """Return a hint about an invisible or confusable character in an invalid value, or ""."""
    match = _CONFUSABLE_CHAR_RE.search(text)
    return "the value contains {}: {}".format(*describe_invalid_char(match[0])) if match else ""

"""Parse `env_file` files (one NAME=VALUE per line, as in Compose) and resolve referenced
files.

A line is rejected if Compose and Docker interpret it differently, or if its meaning depends on the
calling shell. Single-quoted values are always literal.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from difflib import get_close_matches
from typing import NamedTuple

from reconciler.language.env_lines import EnvLine, split_env_lines
from reconciler.language.scanner import REFERENCE_PATTERN
from reconciler.language.shared_limits_and_parsers import RESERVED_ENV_VARS
from reconciler.language.source_text_and_errors import (
    DiagnosticError,
    SourceText,
    UnreadableFileError,
    decode_source,
    quote_for_message,
)
from reconciler.language.spec import EnvVar, LiteralTextPart, Template, TemplatePart
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import ListLiteral, SyntaxValue, try_parse_reference
from reconciler.language.value_parsers import (
    InvalidValueError,
    normalize_string_template,
    read_source_path,
    resolve_reference,
)

MAX_ENV_FILES = 100

_NAME_RE = re.compile(r"[A-Za-z_][\w.-]{0,255}", re.ASCII)
_SUBSTITUTION_RE = re.compile(
    rf"(?P<escape>\\.)|(?P<ref>{REFERENCE_PATTERN})|(?P<name>\$[A-Za-z_]\w*)|(?P<two>\$\$)",
    re.S | re.ASCII,
)
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$"}
_LITERAL_VALUE_HINT = "use single quotes for a literal value: NAME='text'"


def read_env_files(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[EnvVar, ...]:
    """Read variables from one or more env files, sorted by name.

    Later files override earlier ones.
    """
    variables: dict[str, EnvVar] = {}
    items = value.items if isinstance(value, ListLiteral) else (value,)
    for item in items[:MAX_ENV_FILES]:
        path, data = read_referenced_file(cursor, item)
        try:
            source = decode_source(path, data)
        except UnreadableFileError as error:
            cursor_for_referenced_file(cursor, path, error.source).report_error(error.diagnostic)
            continue
        variables |= _EnvFileParser(cursor_for_referenced_file(cursor, path, source)).parse()
    return tuple(variables[key] for key in sorted(variables))


def _check_line(line: EnvLine) -> None:
    """Raise DiagnosticError for a malformed line, without quoting it: it may be a password."""
    name = line.name
    if name and not (line.separator or line.value):
        subject = quote_for_message(name) if re.fullmatch(r"[A-Z_]+", name) else "this variable"
        raise DiagnosticError(
            line.start,
            f"{subject} has no value",
            "write NAME=VALUE; values are not inherited from the host environment",
        )
    if line.separator != "=" or not _NAME_RE.fullmatch(name):
        advice = ", with `=`" if line.separator == ":" else "; put a multi-line value in quotes"
        raise DiagnosticError(
            line.start, "this line is not a variable assignment", f"write NAME=VALUE{advice}"
        )
    if name in RESERVED_ENV_VARS:
        raise DiagnosticError(
            line.name_start,
            f"environment variable `{name}` is reserved by mill",
            "use a different name",
        )
    if not line.quote and (quote := line.value[:1]) in ("'", '"'):
        raise DiagnosticError(
            line.value_start, f"the quote `{quote}` is not closed", f"add the closing {quote}"
        )
    if line.trailing:
        raise DiagnosticError(
            line.value_start + len(line.value) + 1,
            "unexpected text after the closing quote",
            "put the whole value in quotes",
        )


class _EnvFileParser:
    """A parser for one env file. It reports each invalid line and continues."""

    def __init__(self, cursor: ManifestReadCursor) -> None:
        self._cursor = cursor._replace(prefix="")
        self._variables: dict[str, EnvVar] = {}

    def parse(self) -> dict[str, EnvVar]:
        for line in split_env_lines(self._cursor.source.text):
            try:
                _check_line(line)
                self._assign(line)
            except DiagnosticError as diagnostic:
                self._cursor.report_error(diagnostic)
        return self._variables

    def _assign(self, line: EnvLine) -> None:
        self._cursor.record_field_position(f"env.{line.name}", line.name_start)
        cursor = self._cursor.enter_block(f"env.{line.name}")
        parts = (
            (LiteralTextPart(line.value.replace("\\'", "'")),)
            if line.quote == "'"
            else self._expand_value(cursor, line.value, line.value_start, escapes=bool(line.quote))
        )
        self._variables[line.name] = EnvVar(line.name, normalize_string_template(parts))

    def _expand_value(
        self, cursor: ManifestReadCursor, raw: str, start: int, *, escapes: bool
    ) -> Template:
        parts: list[TemplatePart] = []
        last = 0
        for token in _SUBSTITUTION_RE.finditer(raw):
            if token.lastgroup == "escape" and not escapes:
                continue
            parts.append(LiteralTextPart(raw[last : token.start()]))
            last = token.end()
            if token.lastgroup == "escape":
                parts.append(LiteralTextPart(_ESCAPES.get(token[0][1], token[0])))
            else:
                parts += self._resolve_reference(cursor, token[0], start + token.start())
        return (*parts, LiteralTextPart(raw[last:]))

    def _resolve_reference(self, cursor: ManifestReadCursor, token: str, offset: int) -> Template:
        reference = try_parse_reference(token, offset)
        if reference is not None:
            return resolve_reference(cursor, reference)
        name = token.strip("${}")
        if name in self._variables and token in (f"${name}", f"${{{name}}}"):
            value = self._variables[name].value
            cursor.enforce_expanded_size_limit(
                sum(len(part.text) for part in value if isinstance(part, LiteralTextPart)), offset
            )
            return value
        if token == "$$":  # noqa: S105
            raise DiagnosticError(
                offset,
                "`$$` is ambiguous: some tools read it as one `$`, others as two",
                _LITERAL_VALUE_HINT,
            )
        if re.match(r"\$\{\w+:?[-+?]", token):
            raise DiagnosticError(
                offset,
                "a default or a condition in `${…}` is not supported",
                "write the value itself, or `${NAME}` for a variable that is set above",
            )
        # Without braces, this is often the rest of a password.
        subject = (
            quote_for_message(token)
            if re.fullmatch(r"\$\{\w+\}", token)
            else "the variable after `$`"
        )
        raise DiagnosticError(
            offset, f"{subject} is not defined earlier in this file", _LITERAL_VALUE_HINT
        )


# Files that a manifest refers to, through `env_file` or `from` in a `file` block.
#
# They are submitted with the manifests, and their paths are resolved against the manifest's
# directory: in `deploy/web.mill`, `conf/nginx.conf` means `deploy/conf/nginx.conf`.


_MAX_PATH_CHARS = 200


class MissingFileReason(NamedTuple):
    """The reason why a file that a manifest refers to is unavailable, and a hint for the fix."""

    message: str
    hint: str = ""


def resolve_referenced_path(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Resolve a file reference to a path. Raises InvalidValueError if it is outside the manifest's
    directory.
    """
    raw = read_source_path(cursor, value)
    normalized = posixpath.normpath(raw) if raw else "."
    hint = 'use a path relative to this file, such as "conf/nginx.conf"'
    if "\\" in raw:
        raise InvalidValueError(
            value.start,
            f"must use `/` as the path separator: {quote_for_message(raw)}",
            f'write "{raw.replace(chr(92), "/")}"' if len(raw) < 60 else hint,
        )
    if normalized.startswith(("/", "~")):
        raise InvalidValueError(
            value.start, f"must be a path relative to this file, not {quote_for_message(raw)}", hint
        )
    if normalized.split("/")[0] == "..":
        raise InvalidValueError(
            value.start,
            f"points outside the directory of this file: {quote_for_message(raw)}",
            "move the file into the manifest's directory or one of its subdirectories",
        )
    if normalized == "." or raw.endswith("/"):
        raise InvalidValueError(
            value.start, f"must be a file, not a directory: {quote_for_message(raw)}", hint
        )
    if len(normalized) > _MAX_PATH_CHARS or not normalized.isprintable():
        raise InvalidValueError(
            value.start, f"must be printable and at most {_MAX_PATH_CHARS} characters"
        )
    return posixpath.join(posixpath.dirname(cursor.source.file), normalized)


def read_referenced_file(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, bytes]:
    """Return the path and content of a referenced file. Raises DiagnosticError if it is missing."""
    path = resolve_referenced_path(cursor, value)
    symbols = cursor.symbols
    data = symbols.submitted_files.get(path)
    if data is None:
        missing = symbols.missing_files.get(path) or describe_missing_file(path, ())
        raise DiagnosticError(value.start, *missing)
    cursor.enforce_expanded_size_limit(len(data), value.start)
    return path, data


def describe_missing_file(path: str, available: Iterable[str]) -> MissingFileReason:
    """Describe a missing file, suggesting the closest name in `available`."""
    directory = posixpath.dirname(path)
    by_relative_path = {
        posixpath.relpath(candidate, directory or "."): candidate for candidate in available
    }
    name = posixpath.basename(path)
    matches = get_close_matches(name, sorted(by_relative_path), 1) if len(name) < 100 else []
    return MissingFileReason(
        f"file {quote_for_message(path)} not found",
        f"did you mean `{by_relative_path[matches[0]]}`?"
        if matches
        else "put the file next to the manifest, or correct the path",
    )


def cursor_for_referenced_file(
    cursor: ManifestReadCursor, path: str, source: SourceText
) -> ManifestReadCursor:
    """Return a reading context for a file that the manifest refers to, such as an env file.

    Errors are then reported at positions in that file.
    """
    symbols = cursor.symbols
    if path not in symbols.source_indexes:
        symbols.source_indexes[path] = len(symbols.sources)
        symbols.sources.append(source)
    return cursor._replace(
        source=symbols.sources[symbols.source_indexes[path]], file=symbols.source_indexes[path]
    )

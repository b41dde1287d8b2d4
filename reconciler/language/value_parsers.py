"""Readers for attribute values. Each returns a typed value in the spec's unit, or raises a
diagnostic.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterable
from decimal import Decimal
from typing import assert_never

from reconciler.language import error_suggestions, value_formatting
from reconciler.language.shared_limits_and_parsers import (
    MAX_DURATION_MS,
    NAME_RE,
    SECRET_NAME_RE,
    parse_duration_ms,
)
from reconciler.language.source_text_and_errors import DiagnosticError, quote_for_message
from reconciler.language.spec import (
    LiteralTextPart,
    SecretRef,
    ServiceAddressRef,
    Template,
    TemplatePart,
)
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import (
    BoolLiteral,
    InterpolationRef,
    ListLiteral,
    NumberLiteral,
    StringLiteral,
    SyntaxValue,
    UnsupportedExpression,
    decode_string,
    expand_reference_name,
)

ValueReader = Callable[[ManifestReadCursor, SyntaxValue], object]

_MAX_LINE_CHARS = 4096
_SIZE_RE = re.compile(r"([0-9]{1,18}(?:\.[0-9]{1,9})?)(|[KMGT]i?)")
_DECIMAL_RE = re.compile(r"-?[0-9]{1,32}(?:\.[0-9]{1,32})?(?:[eE][+-]?[0-9]{1,3})?")
_SECRET_EXPRESSION_RE = re.compile(r"""(?<![\w./-])(?i:secrets?) ?[(\[] ?["']?([\w.-]{0,99})""")
"""An attempt to read a secret. Advice to use a literal value would put a password into git."""
_BARE_VARIABLE_RE = re.compile(r"var\.([A-Za-z_][A-Za-z0-9_-]*)")
_OBJECT_KEY_RE = re.compile(r"([A-Za-z][\w-]*)\s*[=:]\s*\{")  # a key in an object of objects


class InvalidValueError(DiagnosticError):
    """An attribute's value is invalid.

    The message is completed by prefixing the attribute's name.
    """


def read_string(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a string, expanding variables and service addresses. Secret references are rejected."""
    parts = []
    for part in _string_parts(cursor, value):
        if isinstance(part, str):
            parts.append(part)
        elif part.kind == "variable":
            parts.append(cursor.resolve_variable(part.name, part.offset))
        elif part.kind == "secret":
            raise DiagnosticError(
                part.offset,
                "secrets are allowed only in env values and file content",
                "pass the secret in `env` or a `file`: here it would be visible in logs and plans",
            )
        else:
            parts.append(
                _resolve_address(cursor, expand_reference_name(part, cursor.resolve_variable))
            )
    return "".join(parts)


def read_source_path(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a path in the repository. The files are chosen before the tag and commit are known."""
    for part in _string_parts(cursor, value):
        if isinstance(part, InterpolationRef) and part.is_git_reference:
            raise InvalidValueError(
                part.offset, f"must not contain ${{{part.name}}}", "use a fixed path or a variable"
            )
    return read_string(cursor, value)


def read_string_template(cursor: ManifestReadCursor, value: SyntaxValue) -> Template:
    """Read a string as a template, expanding variables but keeping secret and
    address references.
    """
    return build_string_template(cursor, _string_parts(cursor, value))


def build_string_template(
    cursor: ManifestReadCursor, segments: Iterable[str | InterpolationRef]
) -> Template:
    """Build a template (text with secret and service placeholders) from the parts of a decoded
    string.

    Variables are expanded, and adjacent text is joined.
    """
    return normalize_string_template(
        part
        for segment in segments
        for part in (
            [LiteralTextPart(segment)]
            if isinstance(segment, str)
            else resolve_reference(cursor, segment)
        )
    )


def resolve_reference(cursor: ManifestReadCursor, reference: InterpolationRef) -> Template:
    """Resolve a `${...}` reference in a manifest string to the template parts that replace it.

    A variable becomes its value. A secret or service address stays a placeholder.
    """
    if reference.kind == "variable":
        return (LiteralTextPart(cursor.resolve_variable(reference.name, reference.offset)),)
    return (_record_reference(cursor, expand_reference_name(reference, cursor.resolve_variable)),)


def normalize_string_template(parts: Iterable[TemplatePart]) -> Template:
    """Join adjacent text parts and drop empty ones, so that equivalent templates are equal."""
    merged: list[TemplatePart] = []
    buffer: list[str] = []
    for part in parts:
        if isinstance(part, LiteralTextPart):
            buffer.append(part.text)
            continue
        if joined_text := "".join(buffer):
            merged.append(LiteralTextPart(joined_text))
        buffer = []
        merged.append(part)
    if joined_text := "".join(buffer):
        merged.append(LiteralTextPart(joined_text))
    return tuple(merged)


def _record_reference(
    cursor: ManifestReadCursor, part: InterpolationRef
) -> SecretRef | ServiceAddressRef:
    if part.kind == "secret":
        cursor.symbols.secrets.append(cursor.create_name_reference(part.name, part.offset))
        return SecretRef(part.name)
    _check_service_name(part)
    cursor.symbols.addresses.append(cursor.create_name_reference(part.name, part.offset))
    return ServiceAddressRef(part.name)


def _check_service_name(part: InterpolationRef) -> None:
    if not NAME_RE.fullmatch(part.name):
        raise DiagnosticError(
            part.offset,
            f"invalid service name {quote_for_message(part.name)}",
            "write ${service.NAME.address}",
        )


def _resolve_address(cursor: ManifestReadCursor, part: InterpolationRef) -> str:
    """Resolve a service address to `NAME.mill:PORT` now; only env and files are resolved at
    container start.
    """
    _check_service_name(part)
    header = cursor.symbols.declarations.get(part.name)
    if header is None:
        if cursor.symbols.has_unparsed_files:
            return ""
        raise DiagnosticError(
            part.offset,
            f"service {quote_for_message(part.name)} not found in this manifest",
            "check the name; the address of a service from another manifest is allowed only "
            "in env values and file content",
        )
    cursor.symbols.addresses.append(cursor.create_name_reference(part.name, part.offset))
    return f"{part.name}.mill:{header.port}"


def literal_source_text(value: NumberLiteral | BoolLiteral) -> str:
    """Return a number or bool literal as the user typed it."""
    return (
        value.text
        if isinstance(value, NumberLiteral)
        else value_formatting.format_bool(value.value)
    )


def read_printable_line(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a string, number or bool as one printable line, for a build argument or a
    header value.
    """
    raw = (
        literal_source_text(value)
        if isinstance(value, NumberLiteral | BoolLiteral)
        else read_string(cursor, value)
    )
    if not raw.isprintable() or len(raw) > _MAX_LINE_CHARS:
        raise InvalidValueError(
            value.start, f"must be a single line of at most {_MAX_LINE_CHARS} printable characters"
        )
    return raw


def read_scalar_as_string_template(cursor: ManifestReadCursor, value: SyntaxValue) -> Template:
    """Read a manifest value as text that may refer to secrets and services.

    A number or bool is accepted as literal text.
    """
    return (
        (LiteralTextPart(literal_source_text(value)),)
        if isinstance(value, NumberLiteral | BoolLiteral)
        else read_string_template(cursor, value)
    )


def _string_parts(cursor: ManifestReadCursor, value: SyntaxValue) -> list[str | InterpolationRef]:
    match value:
        case StringLiteral():
            return decode_string(cursor.source, value)
        case NumberLiteral() | BoolLiteral():
            kind = "a number" if isinstance(value, NumberLiteral) else "a bool"
            raise InvalidValueError(
                value.start,
                f"must be a string, not {kind}",
                f'write it in quotes: "{literal_source_text(value)}"',
            )
        case ListLiteral():
            raise InvalidValueError(value.start, "must be a string, not a list")
        case UnsupportedExpression():
            name = _bare_variable_name(cursor, value)
            if name:
                return [InterpolationRef("variable", name, value.start)]
            raise _unsupported_value_error(cursor, value, "a string")
        case _:
            assert_never(value)


def _bare_variable_name(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Return NAME for a bare `var.NAME` (equivalent to `"${var.NAME}"`), or "" for any
    other value.
    """
    if not isinstance(value, UnsupportedExpression):
        return ""
    match = _BARE_VARIABLE_RE.fullmatch(cursor.source.text, value.start, value.end)
    return match[1] if match else ""


def _variable_value(cursor: ManifestReadCursor, value: SyntaxValue) -> str | None:
    """Return the expanded text of a number or bool given through variables, or None if it uses
    none.
    """
    if _bare_variable_name(cursor, value):
        return read_string(cursor, value).strip()
    if isinstance(value, StringLiteral) and any(
        isinstance(part, InterpolationRef) and part.kind == "variable"
        for part in decode_string(cursor.source, value)
    ):
        return read_string(cursor, value).strip()
    return None


def _unsupported_value_error(
    cursor: ManifestReadCursor, value: UnsupportedExpression, expected: str
) -> DiagnosticError:
    raw = cursor.source.text[value.start : value.end]
    hint = "use a literal value: expressions are not supported"
    if secret := _SECRET_EXPRESSION_RE.search(raw):
        hint = f'write it in a string: "${{secret({secret[1] or "NAME"})}}"'
    elif re.fullmatch(r"service\.[\w-]+\.address", raw):
        hint = f'write it in a string: "${{{raw}}}"'
    elif value.what == "`null`":
        hint = "remove the attribute"
    elif expected == "a string" and re.fullmatch(r"[A-Za-z.][\w.:@/-]{0,99}", raw):
        hint = f'write it in quotes: "{raw}"'
        if raw.startswith(("secret.", "secrets.")):  # or a file, such as secrets.env
            hint += f', or "${{secret({raw.partition(".")[2]})}}" for a secret'
    elif value.what.startswith("an object"):
        hint = "write a block: NAME { ... }"
    elif value.what == "a bare word":
        hint = ""
    return InvalidValueError(value.start, f"must be {expected}, not {value.what}", hint)


def read_number(
    cursor: ManifestReadCursor,
    value: SyntaxValue,
    expected: str,
    suggest: Callable[[str], str] = error_suggestions.suggest_number,
) -> Decimal:
    """Read a numeric manifest value as an exact `Decimal`.

    For error messages, `expected` describes a valid value and `suggest` proposes a correction.
    """
    variable_value = _variable_value(cursor, value)
    if variable_value is not None:
        if not _DECIMAL_RE.fullmatch(variable_value):
            raise InvalidValueError(
                value.start,
                f"must be {expected}, but the variable's value is "
                f"{quote_for_message(variable_value)}",
                "set the variable to a number, such as 2",
            )
        return Decimal(variable_value)
    match value:
        case NumberLiteral():
            if _DECIMAL_RE.fullmatch(value.text):
                return Decimal(value.text)
            raise InvalidValueError(
                value.start,
                f"must be {expected} in decimal notation, not {quote_for_message(value.text)}",
                _format_hint(suggest(value.text)),
            )
        case StringLiteral():
            raise InvalidValueError(
                value.start,
                f"must be {expected}, not a string",
                _format_hint(suggest(read_string(cursor, value)), "write it without quotes:"),
            )
        case BoolLiteral() | ListLiteral():
            kind = "a bool" if isinstance(value, BoolLiteral) else "a list"
            raise InvalidValueError(value.start, f"must be {expected}, not {kind}")
        case UnsupportedExpression():
            raise _unsupported_value_error(cursor, value, expected)
        case _:
            assert_never(value)


def _format_hint(suggestion: str, prefix: str = "write") -> str:
    return f"{prefix} {suggestion}" if suggestion else ""


def whitespace_hint(raw: str) -> str:
    """Return a hint to remove surrounding whitespace, or "" if the text has none."""
    return _format_hint(error_suggestions.suggest_without_whitespace(raw))


def make_integer_parser(
    low: int, high: int, suggest: Callable[[str], str] = error_suggestions.suggest_number
) -> Callable[[ManifestReadCursor, SyntaxValue], int]:
    """Return a reader for an integer from `low` to `high`, inclusive."""
    expected = f"a whole number from {low} to {high}"

    def read(cursor: ManifestReadCursor, value: SyntaxValue) -> int:
        number = read_number(cursor, value, expected, suggest)
        if not low <= number <= high or number != number.to_integral_value():
            raise InvalidValueError(value.start, f"must be {expected}")
        return int(number)

    return read


def read_cpu_milli(cursor: ManifestReadCursor, value: SyntaxValue) -> int:
    """Read a number of cores from 0.01 to 1024, and return it in millicores."""
    cpu_milli = (
        read_number(cursor, value, "a number of cores", error_suggestions.suggest_cpu_cores) * 1000
    )
    if not 10 <= cpu_milli <= 1_024_000:
        raise InvalidValueError(value.start, "must be from 0.01 to 1024 cores")
    if cpu_milli != cpu_milli.to_integral_value():
        raise InvalidValueError(
            value.start, "has more than three decimal places", "use a multiple of 0.001 cores"
        )
    return int(cpu_milli)


def read_bool(cursor: ManifestReadCursor, value: SyntaxValue) -> bool:
    if isinstance(value, BoolLiteral):
        return value.value
    variable_value = _variable_value(cursor, value)
    if variable_value in {"true", "false"}:
        return variable_value == "true"
    if variable_value is not None:
        raise InvalidValueError(
            value.start,
            "must be true or false, but the variable's value is "
            f"{quote_for_message(variable_value)}",
            "set the variable to true or false",
        )
    if isinstance(value, UnsupportedExpression):
        raise _unsupported_value_error(cursor, value, "true or false")
    raw = (
        ""
        if isinstance(value, ListLiteral)
        else (value.text if isinstance(value, NumberLiteral) else read_string(cursor, value))
    )
    prefix = "write it without quotes:" if raw in {"true", "false"} else "write"
    raise InvalidValueError(
        value.start,
        "must be true or false",
        _format_hint(error_suggestions.suggest_bool(raw), prefix),
    )


def make_choice_parser(*choices: str) -> ValueReader:

    def read(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
        string = read_string(cursor, value)
        if string not in choices:
            choices_text = (
                ", ".join(f'"{choice}"' for choice in choices[:-1]) + f' or "{choices[-1]}"'
            )
            raise InvalidValueError(
                value.start,
                f"must be {choices_text}, not {quote_for_message(string)}",
                cursor.symbols.suggest_similar_name(string.strip().lower(), choices),
            )
        return string

    return read


def make_size_parser(low: int, high: int, range_text: str) -> ValueReader:
    """Return a reader for a size in bytes, written as a plain number or as a string such as `512M`
    or `1.5Gi`.
    """

    def read(cursor: ManifestReadCursor, value: SyntaxValue) -> int:
        size_bytes = (
            read_number(cursor, value, "a size")
            if isinstance(value, NumberLiteral)
            else _read_size_string(cursor, value)
        )
        if not low <= size_bytes <= high:
            looks_like_megabytes = (
                low <= size_bytes * 1_000_000 <= high
                and size_bytes == size_bytes.to_integral_value()
            )
            raise InvalidValueError(
                value.start,
                f"must be from {range_text}",
                f'a number without a unit is in bytes; did you mean "{size_bytes:f}M"?'
                if looks_like_megabytes
                else "",
            )
        if size_bytes != size_bytes.to_integral_value():
            raise InvalidValueError(value.start, "must be a whole number of bytes")
        return int(size_bytes)

    return read


def _read_size_string(cursor: ManifestReadCursor, value: SyntaxValue) -> Decimal:
    raw = read_string(cursor, value)
    match = _SIZE_RE.fullmatch(raw)
    if not match:
        suggestion = error_suggestions.suggest_size(raw)
        raise InvalidValueError(
            value.start,
            f'must be a size such as "512M" or "1Gi", not {quote_for_message(raw)}',
            f"did you mean {suggestion}?"
            if suggestion
            else "use K, M, G or T for powers of 1000, and Ki, Mi, Gi or Ti for powers of 1024",
        )
    unit = match[2]
    base = 1024 if unit.endswith("i") else 1000
    power = "KMGT".index(unit[0]) + 1 if unit else 0
    return Decimal(match[1]) * Decimal(base**power)


def read_duration_ms(cursor: ManifestReadCursor, value: SyntaxValue) -> int:
    """Read a duration such as `500ms` or `1h30m`, from 1 ms to 30 days, and return milliseconds."""
    if isinstance(value, NumberLiteral):
        raise InvalidValueError(
            value.start,
            'must be a duration such as "10s", not a number',
            _format_hint(error_suggestions.suggest_duration(value.text), "add a unit:"),
        )
    raw = read_string(cursor, value)
    total = parse_duration_ms(raw)
    if total is None:
        raise InvalidValueError(
            value.start,
            f'must be a duration such as "10s" or "1h30m", not {quote_for_message(raw)}',
            _format_hint(error_suggestions.suggest_duration(raw))
            or "use whole numbers with the units ms, s, m, h and d",
        )
    if not 1 <= total <= MAX_DURATION_MS:
        raise InvalidValueError(value.start, "must be from 1ms to 30d")
    return total


def read_duration_ms_or_false(cursor: ManifestReadCursor, value: SyntaxValue) -> int:
    """Read a duration and return milliseconds, or read `false` and return 0."""
    if isinstance(value, BoolLiteral) and value.value:
        raise InvalidValueError(
            value.start, "must be a duration or false", 'write a duration such as "5m"'
        )
    if isinstance(value, BoolLiteral) or _variable_value(cursor, value) == "false":
        return 0
    return read_duration_ms(cursor, value)


def read_argv(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read a command as a list of arguments."""
    return tuple(
        string for string, _ in read_string_list(cursor, value, error_suggestions.suggest_command)
    )


def read_string_list(
    cursor: ManifestReadCursor,
    value: SyntaxValue,
    suggest: Callable[[str], str] = error_suggestions.suggest_list,
) -> list[tuple[str, SyntaxValue]]:
    """Read a list of strings, each with its syntax node. `suggest` proposes a list if given a
    single string.
    """
    if isinstance(value, ListLiteral):
        return [(read_string(cursor, item), item) for item in value.items]
    raw = cursor.source.text[value.start : value.end]
    hint = ""
    if isinstance(value, StringLiteral):
        hint = _format_hint(suggest(raw[1:-1]) if raw[0] == '"' else "")
    elif _bare_variable_name(cursor, value):
        hint = f"write [{raw}]"
    elif isinstance(value, UnsupportedExpression) and value.what.startswith("an object"):
        hint = _format_hint(suggest(" ".join(_OBJECT_KEY_RE.findall(raw))))
    elif isinstance(value, UnsupportedExpression):
        raise _unsupported_value_error(cursor, value, "a list of strings")
    raise InvalidValueError(value.start, 'must be a list of strings, such as ["a", "b"]', hint)


def make_pattern_parser(pattern: str, expected: str, hint: str = "") -> ValueReader:
    """Return a reader for a string that matches a regular expression."""
    compiled = re.compile(pattern)

    def read(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
        string = read_string(cursor, value)
        if not compiled.fullmatch(string):
            raise InvalidValueError(
                value.start,
                f"must be {expected}, not {quote_for_message(string)}",
                whitespace_hint(string) or hint,
            )
        return string

    return read


def read_registry_auth_secret(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read the secret name in `registry_auth`, and record that this attribute uses the secret."""
    return read_secret_name(cursor._replace(prefix="registry_auth"), value)


def read_secret_name(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a secret name, and record that the current block uses the secret."""
    return record_secret_use(cursor, read_string(cursor, value), value)


def record_secret_use(cursor: ManifestReadCursor, name: str, value: SyntaxValue) -> str:
    """Validate a secret's name, and record in the symbol table that the current block uses the
    secret.
    """
    if not SECRET_NAME_RE.fullmatch(name):
        raise InvalidValueError(
            value.start,
            f"must be the name of a secret, not {quote_for_message(name)}",
            whitespace_hint(name),
        )
    cursor.symbols.secrets.append(cursor.create_name_reference(name, value.start))
    return name


def container_path_error(path: str) -> str:
    """Return why `path` is not a valid absolute path in a container, or "" if it is valid."""
    if path != path.strip():
        return "must not start or end with whitespace"
    if not path.startswith("/"):
        return "must start with `/`"
    if ".." in path.split("/"):
        return "must not contain `..`"
    if len(path) > 4096 or not path.isprintable():
        return "must be printable and at most 4096 characters"
    return ""


def read_container_path(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read an absolute path in a container, and strip trailing slashes."""
    path = read_string(cursor, value)
    if error := container_path_error(path):
        raise InvalidValueError(
            value.start, f"{error}: {quote_for_message(path)}", whitespace_hint(path)
        )
    return path.rstrip("/") or "/"


def read_container_paths(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read a list of absolute paths in a container, sorted."""
    items = read_string_list(cursor, value)
    return tuple(sorted({read_container_path(cursor, item) for _, item in items}))


_RESERVED_MOUNT_RE = re.compile(r"/|/dev|/(proc|sys)(/.*)?")
"""Paths that a mount must not hide: the image's root, /dev and the kernel file systems."""


def _check_mount_path(path: str, start: int) -> None:
    normalized = posixpath.normpath(path).replace("//", "/")
    if _RESERVED_MOUNT_RE.fullmatch(normalized):
        raise InvalidValueError(
            start,
            f"cannot be {quote_for_message(path)}: a mount there would hide files that the "
            "container needs to run",
            "use a dedicated directory, such as /data",
        )


def read_mount_path(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a container path at which a directory may be mounted."""
    path = read_container_path(cursor, value)
    _check_mount_path(path, value.start)
    return path


def read_mount_paths(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read a list of distinct mount paths, sorted."""
    paths: set[str] = set()
    for raw, item in read_string_list(cursor, value):
        error = container_path_error(raw)
        normalized = raw.rstrip("/")
        if error or not normalized:
            raise InvalidValueError(
                item.start,
                f"{error or 'must not be the root directory'}: {quote_for_message(raw)}",
                whitespace_hint(raw),
            )
        _check_mount_path(normalized, item.start)
        if normalized in paths:
            raise InvalidValueError(item.start, f"contains {quote_for_message(normalized)} twice")
        paths.add(normalized)
    return tuple(sorted(paths))

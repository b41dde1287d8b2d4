"""Load YAML into mappings, sequences and scalars with line numbers. The only module that uses
PyYAML.

Scalars keep their original text, because YAML 1.1 would interpret `no`, `22:22` and `1.10`
differently from Compose.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, Protocol

import msgspec
import yaml

from reconciler.errors import Malformed

MAX_YAML_CHARS = 1 << 20
MAX_YAML_NODES = 100_000
"""Counted after alias expansion, since a few lines of aliases can expand to billions of nodes."""
MAX_YAML_DEPTH = 40

_MAX_FIXED_POINT_DIGITS = 6
"""With more digits before the decimal point, Compose uses exponent notation: `1e+06`."""

_CODE_FENCE_RE = re.compile(r"\A\s*```\w*[ \t]*\r?\n(.*?)^\s*```\s*\Z", re.DOTALL | re.MULTILINE)
_NULL_SPELLINGS = frozenset({"", "~", "null", "Null", "NULL"})


class YamlScalar(msgspec.Struct, frozen=True):
    """A YAML scalar with its original text, which is None for null (`key:`, `~`, `null`)."""

    text: str | None
    line: int = 0
    tag: str = ""
    plain: bool = False
    """True if unquoted, so that it may be a number, boolean or date:
    see `coerce_scalar_like_compose`.
    """
    file: str = ""
    column: int = 0
    """With `file` and `line`, identifies the scalar, also in each alias of it."""
    variable: str = ""
    """The variable that supplied the whole text, after interpolation."""


class YamlSequence(msgspec.Struct, frozen=True):
    """A YAML sequence."""

    items: tuple[YamlNode, ...] = ()
    line: int = 0
    tag: str = ""


class YamlMapping(msgspec.Struct, frozen=True):
    """A YAML mapping, in file order."""

    entries: dict[str, YamlNode] = msgspec.field(default_factory=dict)
    line: int = 0
    tag: str = ""


YamlNode = YamlScalar | YamlSequence | YamlMapping


def load_yaml_documents(text: str, name: str) -> tuple[YamlMapping, ...]:
    """Parse a file into one mapping per YAML document. Raises `Malformed` if it is invalid or too
    large.
    """
    if len(text) > MAX_YAML_CHARS:
        raise Malformed(
            f"{name} exceeds the limit of {MAX_YAML_CHARS:,} characters",
            hint="check that this is the right file: Compose and Kamal files are small",
        )
    if fenced := _CODE_FENCE_RE.search(text):  # pasted from a README
        text = "\n" * text.count("\n", 0, fenced.start(1)) + fenced[1]
    builder = _YamlTreeBuilder(name, iter(_parse_events(text, name)))
    roots = tuple(node for node in builder.build_documents() if not _is_null(node))
    for node in roots:
        if not isinstance(node, YamlMapping):
            raise Malformed(
                f"{name} is not a YAML mapping of `name: value` pairs",
                at=f"{name}:{node.line}",
                hint="specify a Compose file or Kamal's deploy.yml",
            )
    return tuple(node for node in roots if isinstance(node, YamlMapping))


def _is_null(node: YamlNode) -> bool:
    return isinstance(node, YamlScalar) and node.text is None


def _parse_events(text: str, name: str) -> Iterator[Any]:
    try:
        yield from yaml.parse(text, Loader=yaml.SafeLoader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        location = f"{name}:{mark.line + 1}:{mark.column + 1}" if mark else name
        raise Malformed(
            f"{name} is not valid YAML: {error.problem or error.context}",
            at=location,
            hint=_syntax_error_hint(text, mark),
        ) from error
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        raise Malformed(
            f"{name} contains a control character",
            at=f"{name}:{line}",
            hint="remove it: YAML does not allow control characters",
        ) from error


def _syntax_error_hint(text: str, mark: Any) -> str:
    lines = text.splitlines()
    for number in (mark.line, mark.line - 1) if mark else ():
        if 0 <= number < len(lines):
            line = lines[number]
            if "\t" in line[: len(line) - len(line.lstrip())]:
                return "indent with spaces: replace each tab with two spaces"
            if "\u00a0" in line:
                return "replace the non-breaking space in this line with a normal space"
            if line.lstrip().startswith(("<<<<<<<", "=======", ">>>>>>>")):
                return "resolve the git merge conflict here"
    return "fix this line or the previous one; `docker compose config` would reject it too"


class _YamlTreeBuilder:
    """Builds YAML nodes from parser events, enforcing the size and depth limits."""

    def __init__(self, name: str, events: Iterator[Any]) -> None:
        self.name = name
        self.events = events
        self.anchors: dict[str, tuple[YamlNode, int]] = {}
        self.node_count = 0

    def build_documents(self) -> Iterator[YamlNode]:
        for event in self.events:
            if isinstance(event, yaml.DocumentStartEvent):
                self.anchors = {}
                yield self._build_node(next(self.events), 0)

    def _build_node(self, event: Any, depth: int) -> YamlNode:
        line = event.start_mark.line + 1
        if isinstance(event, yaml.AliasEvent):
            return self._resolve_alias(event, line)
        if depth > MAX_YAML_DEPTH:
            raise self._limit_error(line, f"is nested more than {MAX_YAML_DEPTH} levels deep")
        count_before = self.node_count
        self._count_nodes(1, line)
        tag = event.tag if event.tag and event.tag.startswith("!") else ""
        node: YamlNode
        if isinstance(event, yaml.ScalarEvent):
            is_null = event.style is None and event.value in _NULL_SPELLINGS
            text = None if is_null else event.value
            node = YamlScalar(
                text, line, tag, event.implicit[0], self.name, event.start_mark.column
            )
        elif isinstance(event, yaml.SequenceStartEvent):
            node = YamlSequence(
                tuple(
                    self._build_node(item, depth + 1)
                    for item in self._events_until(yaml.SequenceEndEvent)
                ),
                line,
                tag,
            )
        else:
            node = YamlMapping(self._build_entries(depth + 1), line, tag)
        if event.anchor:
            self.anchors[event.anchor] = node, self.node_count - count_before
        return node

    def _events_until(self, end: type) -> Iterator[Any]:
        while not isinstance(event := next(self.events), end):
            yield event

    def _build_entries(self, depth: int) -> dict[str, YamlNode]:
        entries: dict[str, YamlNode] = {}
        merged: dict[str, YamlNode] = {}
        for event in self._events_until(yaml.MappingEndEvent):
            line = event.start_mark.line + 1
            key = self._build_node(event, depth)
            value = self._build_node(next(self.events), depth)
            if not isinstance(key, YamlScalar):
                raise Malformed(
                    f"{self.name} uses a list or a mapping as a key",
                    at=f"{self.name}:{line}",
                    hint="use a string as the key",
                )
            if key.text == "<<":
                for item in value.items if isinstance(value, YamlSequence) else (value,):
                    if isinstance(item, YamlMapping):
                        merged = {**item.entries, **merged}
            else:
                entries[key.text or ""] = value
        return {**merged, **entries}

    def _resolve_alias(self, event: Any, line: int) -> YamlNode:
        if event.anchor not in self.anchors:
            raise Malformed(
                f"YAML alias `*{event.anchor}` has no preceding anchor `&{event.anchor}`",
                at=f"{self.name}:{line}",
                hint="define the anchor before the alias",
            )
        node, size = self.anchors[event.anchor]
        self._count_nodes(size, line)
        return node

    def _count_nodes(self, count: int, line: int) -> None:
        self.node_count += count
        if self.node_count > MAX_YAML_NODES:
            raise self._limit_error(line, f"expands to more than {MAX_YAML_NODES:,} values")

    def _limit_error(self, line: int, message: str) -> Malformed:
        return Malformed(
            f"{self.name} {message}",
            at=f"{self.name}:{line}",
            hint="check that this is the right file: Compose and Kamal files are small",
        )


_FLOAT_RE = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_TIMESTAMP_RE = re.compile(
    r"(\d{4})-(\d\d?)-(\d\d?)(?:(?:[Tt]|\s+)(\d\d?):(\d\d):(\d\d)(\.\d+)?"
    r"(?:Z|([-+]\d\d):(\d\d))?)?"
)
_BOOL_SPELLINGS = {
    item: item.lower() for word in ("true", "false") for item in (word, word.title(), word.upper())
}


def coerce_scalar_like_compose(node: YamlNode) -> YamlNode:
    """Normalize an unquoted YAML scalar to the text that Compose would pass to a container.

    The scalar is parsed as a number, boolean or date, and formatted again: `022` becomes 18 and
    `3.10` becomes 3.1.
    """
    if not isinstance(node, YamlScalar) or not node.plain or not node.text:
        return node
    return msgspec.structs.replace(node, text=_coerce_scalar_text(node.text), plain=False)


def _coerce_scalar_text(text: str) -> str:
    if text in _BOOL_SPELLINGS or text[0] not in "+-.0123456789":
        return _BOOL_SPELLINGS.get(text, text)
    digits_text = text.replace("_", "")
    if date := _TIMESTAMP_RE.fullmatch(text):
        year, month, day, hour, minute, second = (int(item or 0) for item in date.groups()[:6])
        zone = f"{date[8]}{date[9]}" if date[8] else ""
        if 0 < month < 13 and 0 < day < 32:
            return (
                f"{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}"
                f"{date[7] or ''} {zone or '+0000'} {zone or 'UTC'}"
            )
    if integer_match := re.fullmatch(
        r"([-+]?)(0[xX][0-9a-fA-F]+|0[bB][01]+|0[oO]?[0-7]+|[1-9][0-9]*)", digits_text
    ):
        number = int(re.sub(r"^0(?=[0-7])", "0o", integer_match[2]), 0)
        if number < 1 << 64:
            return f"{'-' * (integer_match[1] == '-')}{number}"
    if _FLOAT_RE.fullmatch(digits_text):
        sign, digits, power = Decimal(repr(float(digits_text))).normalize().as_tuple()
        if (
            isinstance(power, int)
            and not -4 <= (exponent := len(digits) + power - 1) < _MAX_FIXED_POINT_DIGITS
        ):
            rest = "".join(map(str, digits[1:]))
            return (
                f"{'-' * sign}{digits[0]}{'.' * bool(rest)}{rest}"
                f"e{'-' if exponent < 0 else '+'}{abs(exponent):02}"
            )
        return f"{Decimal(repr(float(digits_text))).normalize():f}"
    return text


def first_scalar(node: YamlNode | None) -> YamlScalar:
    """Return the first scalar in a node, which says where the node was written."""
    if isinstance(node, YamlScalar):
        return node
    items = node.entries.values() if isinstance(node, YamlMapping) else as_sequence(node)
    return next(map(first_scalar, items), YamlScalar(None))


def as_mapping(node: YamlNode | None) -> YamlMapping:
    """Return the node if it is a mapping, and an empty mapping otherwise."""
    return node if isinstance(node, YamlMapping) else YamlMapping()


def as_sequence(node: YamlNode | None) -> tuple[YamlNode, ...]:
    """Return the items of a sequence, treating any other node as a single item."""
    if node is None:
        return ()
    return node.items if isinstance(node, YamlSequence) else (node,)


def as_string_list(node: YamlNode | None) -> list[str]:
    """Return the non-empty strings of a sequence or of a single scalar."""
    return [item.text for item in as_sequence(node) if isinstance(item, YamlScalar) and item.text]


def scalar_text(node: YamlNode | None) -> str:
    """Return a scalar's text without surrounding whitespace, or "" for any other node."""
    return (node.text or "").strip() if isinstance(node, YamlScalar) else ""


# Access to the files around the imported file, as far as the caller allows.


class ProjectFiles(Protocol):
    """Read access to files relative to the imported file's directory. Inaccessible files count as
    missing.
    """

    def read_text(self, path: str) -> str | None:
        """Return a text file's content, or None if it is missing, binary or too large."""

    def has_file(self, path: str) -> bool:
        """Return True if a file, text or binary, exists and is small enough to submit with a
        manifest.
        """

    def list_directory(self, path: str) -> tuple[str, ...] | None:
        """Return the sorted names of the files directly in a directory, or None if it does not
        exist.
        """

    def explain_unreadable_file(self, path: str) -> str:
        """Return the reason why `read_text` gives None for a listed name, as a clause."""

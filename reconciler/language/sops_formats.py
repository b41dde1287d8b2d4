"""Read the text of a SOPS file into a tree, in each format that SOPS writes. Pure.

The content decides the format, because `--input-type` lets a file have any name.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Literal

import msgspec

from reconciler.errors import Unprocessable

MAX_SOPS_DEPTH = 40
RESTORE_FILE_HINT = "restore the file from git, and change it only with: sops edit FILE"

SopsFormat = Literal["yaml", "json", "dotenv", "ini", "binary"]

_DOTENV_METADATA_PREFIX = "sops_"
_DOTENV_METADATA_RE = re.compile(r"^sops_(?:mac|version|lastmodified)=.*", re.MULTILINE)
_INI_METADATA_RE = re.compile(r"^\[sops\][ \t\r]*$", re.MULTILINE)
_INI_LINE_RE = re.compile(
    r"[ \t]*(?:\[(?P<section>[^\n]*)\]|[#;][^\n]*"
    r"""|(?:`(?P<quoted_key>[^`\n]*)`|(?P<key>[^=\n]+))[ \t]*=[ \t]*"""
    r'''(?:"""(?P<lines>.*?)"""|`(?P<quoted>[^`]*)`|(?P<value>[^\n]*))|)[ \t]*(?:\n|\Z)''',
    re.DOTALL,
)
_FLAT_KEY_SEPARATOR_RE = re.compile(r"__(map|list)_")


class SopsFileError(Unprocessable):
    """A SOPS file cannot be read or decrypted."""

    problem_type = "invalid-sops-file"


class SopsScalar(msgspec.Struct, frozen=True):
    """A value with its original text, which the MAC covers. `line` is 0 if it is unknown."""

    text: str
    line: int
    is_unquoted: bool = False
    is_binary: bool = False


SopsNode = SopsScalar | list["SopsNode"] | dict[str, "SopsNode"]


class SopsTree(msgspec.Struct, frozen=True):
    """The content of a SOPS file. `metadata` is its `sops` section, or None if it has none.

    A key may occur in several `documents`; in dotenv and INI, each entry is a document.
    """

    format: SopsFormat
    documents: list[dict[str, SopsNode]]
    metadata: SopsNode | None


def load_sops_tree(path: str, text: str) -> SopsTree:
    """Parse the text of the file at `path`. Raises SopsFileError if its syntax is invalid."""
    if metadata_line := _DOTENV_METADATA_RE.search(text):
        # SOPS ends lines with LF. Any other CR is part of a value, and the MAC covers it.
        return _load_dotenv(text.replace("\r\n", "\n") if metadata_line[0][-1] == "\r" else text)
    if _INI_METADATA_RE.search(text):
        return _load_ini(text.replace("\r\n", "\n"))
    if path.endswith((".env", ".ini")) and "ENC[" not in text:
        return SopsTree("dotenv", [], None)
    is_json = text.lstrip().startswith("{")
    documents = [_load_json(text)] if is_json else _load_yaml_documents(text)
    metadata = documents[0].get("sops") if documents else None
    for document in documents:
        document.pop("sops", None)
    if not is_json:
        return SopsTree("yaml", documents, metadata)
    is_whole_file = list(documents[0]) == ["data"] and isinstance(documents[0]["data"], SopsScalar)
    return SopsTree("binary" if is_whole_file else "json", documents, metadata)


def _syntax_error(format_name: str, line: int) -> SopsFileError:
    return SopsFileError(f"it is not valid {format_name} at line {line}", hint=RESTORE_FILE_HINT)


def _check_depth(depth: int) -> None:
    if depth > MAX_SOPS_DEPTH:
        raise SopsFileError(
            f"it is nested more than {MAX_SOPS_DEPTH} levels deep", hint="use fewer levels"
        )


def _load_yaml_documents(text: str) -> list[dict[str, SopsNode]]:
    import yaml  # only the parser process and the CLI get here

    events = iter(yaml.parse(text, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader)))
    try:
        roots = [
            _build_node(next(events), events, 0)
            for event in events
            if isinstance(event, yaml.DocumentStartEvent)
        ]
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        location = f" at line {mark.line + 1}" if mark else ""
        raise SopsFileError(f"it is not valid YAML{location}", hint=RESTORE_FILE_HINT) from None
    return [root for root in roots if isinstance(root, dict)]


def _build_node(event: Any, events: Iterator[Any], depth: int) -> SopsNode:
    """Build the node that starts with `event`. Scalars keep their text, which the MAC covers."""
    kind = type(event).__name__
    line = event.start_mark.line + 1
    if kind == "ScalarEvent":
        is_binary = event.tag == "tag:yaml.org,2002:binary"
        return SopsScalar(event.value, line, not event.style and not event.tag, is_binary)
    if kind == "AliasEvent":
        raise SopsFileError(
            f"it has a YAML alias at line {line}, which SOPS never writes", hint=RESTORE_FILE_HINT
        )
    _check_depth(depth)
    children = []
    while not type(child := next(events)).__name__.endswith("EndEvent"):
        children.append(_build_node(child, events, depth + 1))
    if kind == "SequenceStartEvent":
        return children
    mapping: dict[str, SopsNode] = {}
    for key, value in zip(children[::2], children[1::2], strict=True):
        if not isinstance(key, SopsScalar):
            raise SopsFileError(
                f"the mapping at line {line} has a key that is not text", hint=RESTORE_FILE_HINT
            )
        if key.text in mapping:
            raise SopsFileError(f"it repeats a key at line {key.line}", hint=RESTORE_FILE_HINT)
        mapping[key.text] = value
    return mapping


def _load_json(text: str) -> dict[str, SopsNode]:
    def read_number(digits: str) -> SopsScalar:
        return SopsScalar(digits, 0, is_unquoted=True)

    try:
        root = json.loads(
            text,
            object_pairs_hook=tuple,
            parse_int=read_number,
            parse_float=read_number,
            parse_constant=read_number,
        )
    except json.JSONDecodeError as error:
        raise _syntax_error("JSON", error.lineno) from None
    except RecursionError:
        _check_depth(MAX_SOPS_DEPTH + 1)
        raise
    return _convert_json_object(root, 0)


def _convert_json_object(pairs: tuple[tuple[str, Any], ...], depth: int) -> dict[str, SopsNode]:
    mapping = {
        key.encode(errors="replace").decode(): _convert_json_value(value, depth + 1)
        for key, value in pairs
    }
    if len(mapping) < len(pairs):
        raise SopsFileError("it repeats a key", hint=RESTORE_FILE_HINT)
    return mapping


def _convert_json_value(value: Any, depth: int) -> SopsNode:
    if isinstance(value, SopsScalar):
        return value
    if isinstance(value, str):
        return SopsScalar(value, 0)
    if value is None or isinstance(value, bool):
        return SopsScalar(json.dumps(value), 0, is_unquoted=True)
    _check_depth(depth)
    if isinstance(value, tuple):
        return _convert_json_object(value, depth)
    return [_convert_json_value(item, depth + 1) for item in value]


def _load_dotenv(text: str) -> SopsTree:
    documents: list[dict[str, SopsNode]] = []
    metadata = []
    for number, line in enumerate(text.split("\n"), 1):
        if not line.strip() or line.startswith("#"):
            continue
        key, equals, value = line.partition("=")
        if not equals:
            raise _syntax_error("dotenv", number)
        if key.startswith(_DOTENV_METADATA_PREFIX):
            metadata.append((key.removeprefix(_DOTENV_METADATA_PREFIX), value, number))
        else:
            documents.append({key: SopsScalar(value.replace("\\n", "\n"), number)})
    return SopsTree("dotenv", documents, _unflatten_metadata(metadata))


def _load_ini(text: str) -> SopsTree:
    documents: list[dict[str, SopsNode]] = []
    metadata = []
    section = "DEFAULT"
    offset = 0
    number = 1
    while offset < len(text):
        match = _INI_LINE_RE.match(text, offset)
        if match is None:
            raise _syntax_error("INI", number)
        section = match["section"] or section
        if key := match["quoted_key"] or (match["key"] or "").strip():
            value = match["lines"] or match["quoted"] or _unquote_ini_value(match["value"] or "")
            if section == "sops":
                metadata.append((key, value, number))
            else:
                documents.append({section: {key: SopsScalar(value, number)}})
        offset = match.end()
        number = number + match[0].count("\n")
    return SopsTree("ini", documents, _unflatten_metadata(metadata))


def _unquote_ini_value(text: str) -> str:
    text = text.strip()
    is_quoted = len(text) > 1 and text[0] == text[-1] == '"' and '"' not in text[1:-1]
    return text[1:-1] if is_quoted else text


def _unflatten_metadata(entries: Iterable[tuple[str, str, int]]) -> SopsNode:
    """Build the `sops` section from keys such as `age__list_0__map_enc`."""
    return _group_by_first_step(
        [
            (
                ["map", *_FLAT_KEY_SEPARATOR_RE.split(key)],
                SopsScalar(value.replace("\\n", "\n"), line),
            )
            for key, value, line in entries
        ],
        0,
    )


def _group_by_first_step(entries: list[tuple[list[str], SopsScalar]], depth: int) -> SopsNode:
    """Build a node from values whose paths alternate between `map` or `list` and a key."""
    _check_depth(depth)
    groups: dict[str, list[tuple[list[str], SopsScalar]]] = {}
    for steps, scalar in entries:
        if not steps:
            return scalar
        groups.setdefault(steps[1], []).append((steps[2:], scalar))
    children = {key: _group_by_first_step(group, depth + 1) for key, group in groups.items()}
    return list(children.values()) if entries and entries[0][0][0] == "list" else children

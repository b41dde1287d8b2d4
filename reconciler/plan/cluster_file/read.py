"""Read a cluster file, and collect all its errors with their positions.

Only the form of each value is checked here. The commands' own validation follows on the server.
"""

from __future__ import annotations

import re
from functools import partial
from typing import assert_never

import msgspec

from reconciler.fsm.cluster_file import ClusterSettings, SettingValue
from reconciler.language import value_formatting, value_parsers
from reconciler.language.backups import parse_backup_location
from reconciler.language.cron import normalize_schedule, read_timezone
from reconciler.language.placement_settings import LABEL_HINT, LABEL_RE
from reconciler.language.read import SourcePosition
from reconciler.language.schema import (
    AttributeSchema,
    BlockSchema,
    NestedBlockSchema,
    iter_attributes,
    read_attribute_value,
    read_block,
    read_block_label,
)
from reconciler.language.shared_limits_and_parsers import NAME_RE
from reconciler.language.source_text_and_errors import (
    DiagnosticError,
    Problem,
    find_size_limit_problem,
    quote_for_message,
)
from reconciler.language.symbol_table import ManifestReadCursor, SymbolTable
from reconciler.language.syntax_tree import (
    Block,
    BoolLiteral,
    ListLiteral,
    NumberLiteral,
    StringLiteral,
    SyntaxDocument,
    SyntaxValue,
    decode_string,
)
from reconciler.language.top_level_blocks import (
    SyntaxTreeCache,
    is_cluster_file,
    parse_manifest_files,
    report_manifest_blocks_in_cluster_file,
)
from reconciler.language.value_parsers import InvalidValueError
from reconciler.plan.cluster_file.settings import BLOCK_KINDS, TOP_LEVEL_KINDS, BlockPath, Setting

MAX_BLOCKS = 1_000
"""As for the services of a manifest."""
MAX_NUMBER = 1_000_000
_URL_PASSWORD_RE = re.compile(r"[^/]*//[^/]*:[^/]*@")
_REGISTRY_RE = re.compile(r"[A-Za-z0-9.:\[\]-]{1,260}")
_EXAMPLES = {"bool": "true", "number": "3", "list": '["a", "b"]', "duration": '"30s"'}


class ClusterFileReadResult(msgspec.Struct, frozen=True):
    """The settings as a cluster file states them. They are complete only if `problems` is empty.

    `positions` holds the position of each block's attributes; "" is the block's header.
    """

    settings: ClusterSettings = {}
    positions: dict[str, dict[str, SourcePosition]] = {}
    problems: tuple[Problem, ...] = ()
    omitted: int = 0

    def locate(self, path: BlockPath, attribute: str = "") -> str:
        """Return `FILE:LINE:COLUMN` of an attribute, or else of its block, or "" if neither is in
        the file.
        """
        positions = self.positions.get(path.key, {})
        position = positions.get(attribute) or positions.get("")
        return position.to_problem("", "").location if position else ""


def read_cluster_file(name: str, data: bytes) -> ClusterFileReadResult:
    """Read a cluster file. Errors are returned in the result and never raised."""
    if excess := find_size_limit_problem({name: data}):
        hint = "remove comments or unused blocks"
        return ClusterFileReadResult(problems=(msgspec.structs.replace(excess, hint=hint),))
    symbols = SymbolTable()
    reader = _ClusterFileReader()
    (document,) = parse_manifest_files(symbols, {name: data}, SyntaxTreeCache())
    if document is not None:
        reader.read_document(ManifestReadCursor(symbols, document.source, 0), document)
    return ClusterFileReadResult(reader.settings, reader.positions, *symbols.collect_problems())


class _ClusterFileReader:
    def __init__(self) -> None:
        self.settings: ClusterSettings = {}
        self.positions: dict[str, dict[str, SourcePosition]] = {}

    def read_document(self, cursor: ManifestReadCursor, document: SyntaxDocument) -> None:
        for diagnostic in document.diagnostics:
            cursor.report_error(DiagnosticError(*diagnostic))
        if not is_cluster_file(document):
            cursor.report_error(
                DiagnosticError(
                    0,
                    "this is not a cluster file: it has no `cluster` block",
                    "add cluster { }, or create the file with: mill cluster export > cluster.mill",
                )
            )
            return
        statements = report_manifest_blocks_in_cluster_file(cursor, document)
        if len(statements) > MAX_BLOCKS:
            cursor.report_error(
                DiagnosticError(
                    statements[MAX_BLOCKS].start,
                    f"the file exceeds the limit of {MAX_BLOCKS} blocks",
                    "remove unused blocks",
                )
            )
            return
        blocks = {kind: self._build_nested_schema(kind, "") for kind in TOP_LEVEL_KINDS}
        whole = Block(0, 0, "", (), 0, statements)
        read_block(cursor, whole, BlockSchema("a cluster file", {}, blocks))

    def _build_nested_schema(self, kind: str, source: str) -> NestedBlockSchema:
        is_named = BLOCK_KINDS[kind].is_named
        return NestedBlockSchema(
            kind, partial(self._read_block, source), lambda _: {}, int(is_named), is_named
        )

    def _read_block(self, source: str, cursor: ManifestReadCursor, block: Block) -> None:
        kind = BLOCK_KINDS[block.kind]
        path = BlockPath(block.kind, _read_name(cursor, block) if kind.is_named else source)
        if earlier := self.positions.get(path.key):
            raise DiagnosticError(
                block.start,
                f"{path.key} is already declared at line {earlier[''].line}",
                "remove one of them",
            )
        if block.kind == "variables":
            values, offsets = _read_variables(cursor, block)
        else:
            schema = BlockSchema(
                f"`{block.kind}`",
                {name: _build_attribute_schema(name, row) for name, row in kind.attributes.items()},
                {child: self._build_nested_schema(child, path.name) for child in kind.children},
            )
            values, offsets = read_block(cursor, block, schema)
        self.settings[path.key] = {
            name: value
            for name, value in values.items()
            if isinstance(value, str | int | tuple)  # not a nested block
        }
        self.positions[path.key] = {
            name: SourcePosition(cursor.source.file, *cursor.source.line_and_column(offset))
            for name, offset in {**offsets, "": block.start}.items()
        }


def _read_name(cursor: ManifestReadCursor, block: Block) -> str:
    label = block.labels[0]
    name = read_block_label(cursor, label)
    pattern, hint = (
        (LABEL_RE, LABEL_HINT)
        if block.kind == "node"
        else (_REGISTRY_RE, "use the registry's host, such as docker.io, without https://")
        if block.kind == "registry"
        else (NAME_RE, "use at most 40 lowercase letters, digits and single `-`, from a letter on")
    )
    if not pattern.fullmatch(name):
        raise DiagnosticError(
            label.start, f"invalid {block.kind} name {quote_for_message(name)}", hint
        )
    return name


def _read_variables(
    cursor: ManifestReadCursor, block: Block
) -> tuple[dict[str, object], dict[str, int]]:
    values = dict[str, object]()
    offsets = dict[str, int]()
    for attribute in iter_attributes(cursor, block, 'write NAME = "value"'):
        with cursor.catch_and_record_errors():
            name, start = attribute.name, attribute.start
            if name.startswith('"'):  # such as "git.tag"
                name = value_parsers.read_string(cursor, StringLiteral(start, start + len(name)))
            if offsets.setdefault(name, start) != start:
                raise DiagnosticError(
                    start,
                    f"variable {quote_for_message(name)} is already set",
                    "remove one of them",
                )
            values[name] = (
                value_parsers.literal_source_text(attribute.value)
                if isinstance(attribute.value, NumberLiteral | BoolLiteral)
                else read_attribute_value(cursor, attribute, partial(_read_value, Setting()), '"3"')
            )
    return values, offsets


def _build_attribute_schema(name: str, setting: Setting) -> AttributeSchema:
    example = _EXAMPLES.get(setting.kind, '"..."')
    return AttributeSchema(
        name, partial(_read_value, setting), example, required=setting.is_required
    )


def _read_value(setting: Setting, cursor: ManifestReadCursor, value: SyntaxValue) -> SettingValue:
    items = value.items if isinstance(value, ListLiteral) else (value,)
    for item in items:
        _reject_references(cursor, item)
    match setting.kind:
        case "bool":
            return value_parsers.read_bool(cursor, value)
        case "number":
            return value_parsers.make_integer_parser(0, MAX_NUMBER)(cursor, value)
        case "duration":
            return value_formatting.format_duration(value_parsers.read_duration_ms(cursor, value))
        case "choice":
            return str(value_parsers.make_choice_parser(*setting.choices)(cursor, value))
        case "list":
            return _read_list(setting, cursor, value)
        case "emails":
            return tuple(value_parsers.read_string(cursor, item) for item in items)
        case "schedules":
            return tuple(_read_schedule(cursor, item) for item in items)
        case "string" | "url" | "location" | "secret" | "timezone":
            return _read_text(setting, cursor, value)
        case _:
            assert_never(setting.kind)


def _read_list(setting: Setting, cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    items = tuple(text for text, _ in value_parsers.read_string_list(cursor, value))
    if setting.unlimited and not items:
        raise InvalidValueError(
            value.start,
            "must not be empty",
            f"list a name, or remove the whole block; to allow {setting.unlimited}, remove only "
            "this attribute",
        )
    return items


def _read_schedule(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    return normalize_schedule(value_parsers.read_string(cursor, value), value.start)


def _read_text(setting: Setting, cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a string, which may be empty to leave its setting unset."""
    text = value_parsers.read_string(cursor, value)
    if not text:
        return ""
    if setting.kind == "secret":
        return value_parsers.read_secret_name(cursor, value)
    if setting.kind == "timezone":
        return read_timezone(cursor, value)
    if setting.kind in ("url", "location") and _URL_PASSWORD_RE.match(text):
        raise InvalidValueError(
            value.start,
            "must not contain a password",
            "store it with mill secret set NAME, and name that secret instead",
        )
    if setting.kind == "location":
        text, problem = parse_backup_location(text)
        if problem:
            raise DiagnosticError(value.start, problem)
    return text


def _reject_references(cursor: ManifestReadCursor, value: SyntaxValue) -> None:
    for part in decode_string(cursor.source, value) if isinstance(value, StringLiteral) else ():
        if isinstance(part, str):
            continue
        if part.kind == "secret":
            raise DiagnosticError(
                part.offset,
                "a cluster file cannot contain the value of a secret",
                f'write only the name of the secret, as in: secret_ref = "{part.name[:128]}"',
            )
        raise DiagnosticError(
            part.offset,
            "a cluster file cannot contain references",
            "write the value itself, or $${ for a literal ${",
        )

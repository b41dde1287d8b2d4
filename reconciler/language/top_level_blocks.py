"""Parse manifest files into top-level blocks, declare their variables and find the files they refer
to.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import NamedTuple, assert_never

from reconciler.language.build_block import (
    DEFAULT_DOCKERFILE,
    build_context_identifier,
    read_context_path,
    read_dockerfile_path,
)
from reconciler.language.env_file import resolve_referenced_path
from reconciler.language.project_settings import PROJECT_ATTRIBUTES
from reconciler.language.routes import PAGE_ATTRIBUTES, is_maintenance_page_file_reference
from reconciler.language.schema import TOP_LEVEL_MIGRATION_HINTS, read_attribute_value
from reconciler.language.service_and_task_blocks import SERVICE_SCHEMA
from reconciler.language.source_text_and_errors import (
    DiagnosticError,
    SourceText,
    UnreadableFileError,
    decode_source,
    may_manifest_reference_other_files,
    quote_for_message,
)
from reconciler.language.symbol_table import FileOffset, ManifestReadCursor, SymbolTable
from reconciler.language.syntax_tree import (
    Attribute,
    Block,
    BoolLiteral,
    ListLiteral,
    NumberLiteral,
    Statement,
    StringLiteral,
    SyntaxDocument,
    SyntaxValue,
    UnsupportedExpression,
    decode_string,
    parse_document,
)
from reconciler.language.value_parsers import InvalidValueError, literal_source_text, read_string

MAX_MANIFEST_TOKENS = 240_000  # for all files together; 1,000 services of 2 KB have 170,000
MAX_VARIABLES = 1_000
PREVIEW_VARIABLES = frozenset({"preview", "preview_branch", "preview_commit", "preview_host"})
"""Variables that mill sets for a preview. A manifest does not have to declare them."""
_MAX_VARIABLE_CHARS = 4_096
_VARIABLE_NAME_RE = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,63}")


class SyntaxTreeCache:
    """A cache of syntax trees, keyed by file name and content, and limited to `max_tokens` in
    total.
    """

    def __init__(self, max_tokens: int = 2 * MAX_MANIFEST_TOKENS) -> None:
        self._max_tokens = max_tokens
        self._documents: dict[tuple[str, bytes], SyntaxDocument] = {}
        self._token_count = 0

    def find(self, file: str, data: bytes) -> SyntaxDocument | None:
        """Return the cached syntax tree of a file, or None."""
        return self._documents.get((file, data))

    def add(self, file: str, data: bytes, document: SyntaxDocument) -> None:
        """Cache a syntax tree, evicting the oldest entries if the cache is full."""
        self._documents[file, data] = document
        self._token_count += document.token_count
        while self._token_count > self._max_tokens:
            oldest = next(iter(self._documents))
            self._token_count -= self._documents.pop(oldest).token_count


def parse_manifest_files(
    symbols: SymbolTable, files: Mapping[str, bytes], cache: SyntaxTreeCache
) -> list[SyntaxDocument | None]:
    """Parse each file, in name order. The result has None for a file with a syntax error."""
    documents: list[SyntaxDocument | None] = []
    tokens = 0
    for index, file in enumerate(sorted(files)):
        source = SourceText(file, "")
        document = None
        try:
            if tokens < MAX_MANIFEST_TOKENS:
                document = cache.find(file, files[file])
                source = document.source if document else decode_source(file, files[file])
                if document is None:
                    document = parse_document(source)
                    cache.add(file, files[file], document)
                tokens += document.token_count
                if tokens >= MAX_MANIFEST_TOKENS:
                    symbols.report_error(
                        FileOffset(index, 0),
                        "the manifest files together exceed the limit "
                        f"of {MAX_MANIFEST_TOKENS} syntax tokens",
                        "split the manifest into several sources",
                    )
        except UnreadableFileError as error:
            source = error.source
            ManifestReadCursor(symbols, source, index).report_error(error.diagnostic)
        except DiagnosticError as diagnostic:
            ManifestReadCursor(symbols, source, index).report_error(diagnostic)
        symbols.has_unparsed_files |= document is None
        symbols.sources.append(source)
        documents.append(document)
    return documents


class TopLevelBlock(NamedTuple):
    """A top-level manifest block, such as a `service`, paired with the reading context of
    its file.
    """

    cursor: ManifestReadCursor
    block: Block


def collect_top_level_blocks(
    symbols: SymbolTable, documents: list[SyntaxDocument | None]
) -> list[TopLevelBlock]:
    """Return the top-level blocks of all files, and record the project attributes in the symbol
    table. Report any other top-level statement.
    """
    blocks = []
    for index, document in enumerate(documents):
        if document is None:
            continue
        cursor = ManifestReadCursor(symbols, document.source, index)
        for offset, message, hint in document.diagnostics:
            cursor.report_error(DiagnosticError(offset, message, hint))
        if is_cluster_file(document):
            report_manifest_blocks_in_cluster_file(cursor, document)
            if all(
                other and is_cluster_file(other) for other in documents
            ):  # it must not pass for a manifest without services
                cursor.report_error(
                    DiagnosticError(
                        0,
                        "this is a cluster file, and there is no manifest beside it",
                        "apply it with: mill cluster apply",
                    )
                )
            continue
        for statement in document.body:
            diagnostic = _check_top_level_statement(cursor, statement)
            if diagnostic is not None:
                cursor.report_error(diagnostic)
            elif isinstance(statement, Block):
                blocks.append(TopLevelBlock(cursor, statement))
            else:
                symbols.top_level_attributes.append((cursor, statement))
    return blocks


_LABEL_COUNT_BY_KIND = {
    "service": 1,
    "task": 1,
    "alarm": 1,
    "log_export": 1,
    "secret": 1,
    "variables": 0,
}
_SERVICE_KEYWORDS = frozenset([*SERVICE_SCHEMA.attributes, *SERVICE_SCHEMA.blocks])
_CLUSTER_FILE_KINDS = ("source", "node", "ui", "certificates")


def is_cluster_file(document: SyntaxDocument) -> bool:
    """Return True if a file has a `cluster` block. Readers of manifests skip such a file."""
    return any(isinstance(item, Block) and item.kind == "cluster" for item in document.body)


def report_manifest_blocks_in_cluster_file(
    cursor: ManifestReadCursor, document: SyntaxDocument
) -> tuple[Statement, ...]:
    """Report the statements that belong into a manifest, and return the others.

    Skipping a service silently would make a source remove it.
    """
    others = []
    for item in document.body:
        name = item.kind if isinstance(item, Block) else item.name
        if name in _LABEL_COUNT_BY_KIND or name in PROJECT_ATTRIBUTES:
            cursor.report_error(
                DiagnosticError(
                    item.start,
                    f"`{name}` cannot be in the same file as a `cluster` block",
                    "keep manifests and the cluster's settings in separate files",
                )
            )
        else:
            others.append(item)
    return tuple(others)


def _check_top_level_statement(
    cursor: ManifestReadCursor, statement: Statement
) -> DiagnosticError | None:
    match statement:
        case Attribute(name=name, start=start):
            if name in PROJECT_ATTRIBUTES:
                return None
            hint = "move it into a service or task block"
            if name not in _SERVICE_KEYWORDS:
                hint = _top_level_hint(cursor, name) or hint
            return DiagnosticError(
                start, f"attribute {quote_for_message(name)} is outside any block", hint
            )
        case Block(kind=kind, start=start, labels=labels):
            if kind not in _LABEL_COUNT_BY_KIND:
                hint = _top_level_hint(cursor, kind)
                if kind in _SERVICE_KEYWORDS:
                    hint = f"move `{kind}` into a service block"
                elif kind in _CLUSTER_FILE_KINDS:
                    hint = (
                        f"`{kind}` belongs into a cluster file, which has the block cluster {{ }}"
                    )
                elif kind == "project":
                    hint = 'write it as an attribute: project = "NAME"'
                return DiagnosticError(
                    start,
                    f"unknown block {quote_for_message(kind)}",
                    hint or "use a service, task, alarm, log_export, secret or variables block",
                )
            if len(labels) != _LABEL_COUNT_BY_KIND[kind]:
                form = (
                    f'{kind} "NAME" {{ ... }}'
                    if _LABEL_COUNT_BY_KIND[kind]
                    else f"{kind} {{ ... }}"
                )
                expected = "one name" if _LABEL_COUNT_BY_KIND[kind] else "no name"
                return DiagnosticError(
                    start, f"`{kind}` takes {expected}, not {len(labels)}", f"write {form}"
                )
            return None
        case _:
            assert_never(statement)


def _top_level_hint(cursor: ManifestReadCursor, name: str) -> str:
    return (
        TOP_LEVEL_MIGRATION_HINTS[name].format_hint
        if name in TOP_LEVEL_MIGRATION_HINTS
        else cursor.symbols.suggest_similar_name(name, (*_LABEL_COUNT_BY_KIND, *PROJECT_ATTRIBUTES))
    )


def declare_variables(
    symbols: SymbolTable, top_level_blocks: list[TopLevelBlock], overrides: Mapping[str, str]
) -> None:
    """Record the values from the manifest's `variables` blocks in the symbol table, and apply
    overrides.

    This runs first, because any other block may use them.
    """
    locations: dict[str, FileOffset] = {}
    blocks = [entry for entry in top_level_blocks if entry.block.kind == "variables"]
    for cursor, block in blocks:
        for item in block.body:
            try:
                name, value = _read_variable(cursor, item, locations)
                symbols.variables[name] = overrides.get(name, value)
            except DiagnosticError as diagnostic:
                cursor.report_error(diagnostic)
                if isinstance(item, Attribute):
                    # Declare it anyway, to avoid follow-up errors at each use.
                    symbols.variables.setdefault(item.name, overrides.get(item.name, ""))
    default_location = (
        blocks[0].cursor.to_file_offset(blocks[0].block.start) if blocks else FileOffset(0, 0)
    )
    for name, value in sorted(overrides.items()):
        if (
            name not in symbols.variables
            and name not in PREVIEW_VARIABLES
            and name not in symbols.git_values
            and not symbols.has_unparsed_files
            and symbols.sources
        ):
            symbols.report_error(
                default_location,
                f"variable {quote_for_message(name)} is set, but no file declares it",
                symbols.suggest_similar_name(name, symbols.variables)
                or f'declare it: variables {{ {name[:40]} = "..." }}',
            )
        elif len(value) > _MAX_VARIABLE_CHARS or "\0" in value:
            symbols.report_error(
                locations.get(name, default_location),
                f"the value of variable {quote_for_message(name)} exceeds "
                f"the limit of {_MAX_VARIABLE_CHARS} characters or contains a NUL character",
                "use a shorter value without NUL characters",
            )
        elif name in symbols.git_values and value and "${" not in value:  # admission expands it
            symbols.git_values[name] = value


def _read_variable(
    cursor: ManifestReadCursor, item: Statement, locations: dict[str, FileOffset]
) -> tuple[str, str]:
    if not isinstance(item, Attribute):
        raise DiagnosticError(
            item.start, "`variables` cannot contain blocks", 'write NAME = "value"'
        )
    if not _VARIABLE_NAME_RE.fullmatch(item.name):
        raise DiagnosticError(
            item.start,
            f"invalid variable name {quote_for_message(item.name)}",
            "use at most 64 letters, digits, `_` and `-`",
        )
    first_location = locations.setdefault(item.name, cursor.to_file_offset(item.start))
    if first_location.offset != item.start or first_location.file != cursor.file:
        raise DiagnosticError(
            item.start,
            f"variable {quote_for_message(item.name)} is already declared at "
            f"{cursor.symbols.format_location(first_location)}",
            "remove one of them",
        )
    if len(locations) > MAX_VARIABLES:
        raise DiagnosticError(
            item.start,
            f"the manifest exceeds the limit of {MAX_VARIABLES} variables",
            "remove some variables",
        )
    value = read_attribute_value(cursor, item, _read_variable_value, '"value"')
    if len(value) > _MAX_VARIABLE_CHARS:
        raise DiagnosticError(
            item.start,
            f"the variable's value exceeds the limit of {_MAX_VARIABLE_CHARS} characters",
            "put long text into a file block",
        )
    return item.name, value


def _read_variable_value(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a variable's value as plain text. References are rejected: they would need an evaluation
    order.
    """
    if isinstance(value, NumberLiteral | BoolLiteral):
        return literal_source_text(value)
    if isinstance(value, StringLiteral) and any(
        not isinstance(part, str) for part in decode_string(cursor.source, value)
    ):
        raise InvalidValueError(value.start, "must be plain text, without references")
    if isinstance(value, UnsupportedExpression):
        raw = cursor.source.text[value.start : value.end]
        hint = f'write it in quotes: "{raw}"' if value.what == "a bare word" else ""
        raise InvalidValueError(value.start, f"must be plain text, not {value.what}", hint)
    return read_string(cursor, value)


# Finding referenced files, so that the caller can submit them with the manifests.


MANIFEST_SUFFIX = ".mill"


class ReferencedFile(NamedTuple):
    """A file that a manifest refers to: its `path` among the submitted files, and the reference's
    position.

    For a build context, `path` ends with `/` and `dockerfile` is relative to it.
    """

    path: str
    file: str
    line: int
    column: int
    dockerfile: str = ""


def find_referenced_files(
    files: Mapping[str, bytes],
    variables: Mapping[str, str],
    documents: SyntaxTreeCache | None = None,
) -> tuple[ReferencedFile, ...]:
    """Return the files and build contexts that the *.mill files refer to, in order and without
    duplicates.
    """
    manifests = {name: data for name, data in files.items() if name.endswith(MANIFEST_SUFFIX)}
    if not any(map(may_manifest_reference_other_files, manifests.values())):
        return ()
    symbols = SymbolTable()  # its errors are discarded: the full read reports them again
    blocks = collect_top_level_blocks(
        symbols, parse_manifest_files(symbols, manifests, documents or SyntaxTreeCache())
    )
    declare_variables(symbols, blocks, variables)
    references: dict[str, ReferencedFile] = {}
    for cursor, block in _iter_build_blocks(blocks):
        try:
            reference = _build_context_reference(cursor, block)
        except DiagnosticError:
            continue
        references.setdefault(f"{reference.path}{reference.dockerfile}", reference)
    for cursor, value, offset in chain(
        ((cursor, value, value.start) for cursor, value in _iter_file_references(blocks)),
        _iter_sops_file_references(blocks),
    ):
        try:
            path = resolve_referenced_path(cursor, value)
        except DiagnosticError:
            continue
        references.setdefault(
            path,
            ReferencedFile(path, cursor.source.file, *cursor.source.line_and_column(offset)),
        )
    return tuple(references.values())


def _iter_build_blocks(
    blocks: Iterable[TopLevelBlock],
) -> Iterator[tuple[ManifestReadCursor, Block]]:
    for cursor, block in blocks:
        yield from (
            (cursor, item)
            for item in block.body
            if isinstance(item, Block) and item.kind == "build"
        )


def _build_context_reference(cursor: ManifestReadCursor, block: Block) -> ReferencedFile:
    attributes = {item.name: item for item in block.body if isinstance(item, Attribute)}
    context_attribute = attributes.get("context")
    dockerfile = attributes.get("dockerfile")
    path = build_context_identifier(
        cursor.source.file,
        read_context_path(cursor, context_attribute.value) if context_attribute else ".",
    )
    return ReferencedFile(
        path,
        cursor.source.file,
        *cursor.source.line_and_column((context_attribute or block).start),
        read_dockerfile_path(cursor, dockerfile.value) if dockerfile else DEFAULT_DOCKERFILE,
    )


def _iter_sops_file_references(
    blocks: Iterable[TopLevelBlock],
) -> Iterator[tuple[ManifestReadCursor, SyntaxValue, int]]:
    """Yield the `from` of each `secret` block, and the block's offset, where its errors belong."""
    for cursor, block in blocks:
        for item in block.body if block.kind == "secret" else ():
            if isinstance(item, Attribute) and item.name == "from":
                yield cursor, item.value, block.start


def _iter_file_references(
    blocks: Iterable[TopLevelBlock],
) -> Iterator[tuple[ManifestReadCursor, SyntaxValue]]:
    for cursor, block in blocks:
        for item in block.body:
            if isinstance(item, Attribute) and item.name == "env_file":
                items = item.value.items if isinstance(item.value, ListLiteral) else (item.value,)
                yield from ((cursor, child) for child in items)
            elif isinstance(item, Block) and item.kind == "file":
                yield from (
                    (cursor, child.value)
                    for child in item.body
                    if isinstance(child, Attribute) and child.name == "from"
                )
            elif isinstance(item, Block) and item.kind == "route":
                yield from (
                    (cursor, child.value)
                    for child in item.body
                    if isinstance(child, Attribute)
                    and child.name in PAGE_ATTRIBUTES
                    and is_maintenance_page_file_reference(cursor, child.value)
                )

"""The symbol table of a manifest: errors, positions, declarations, references and claims.

There is one `SymbolTable` per manifest. A `ManifestReadCursor` tracks the file and the block being
read.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Literal, NamedTuple

from reconciler.language.git_references import GIT_PLACEHOLDERS
from reconciler.language.source_text_and_errors import (
    MAX_PROBLEMS,
    DiagnosticError,
    Problem,
    SourceText,
    quote_for_message,
)
from reconciler.language.syntax_tree import Attribute

MAX_EXPANDED_CHARS = 2 * 1024 * 1024  # of variables and files, counted once per reference
_MAX_SUGGESTION_SEARCHES = 200  # each search costs 100 us, and only 50 problems are shown


class FileOffset(NamedTuple):
    """A location in a manifest: a file's index (in name order) and an offset into its text."""

    file: int
    offset: int


class BlockDeclaration(NamedTuple):
    """The declaration of a service, task or alarm, recorded even if its body has errors."""

    kind: Literal["service", "task", "alarm"]
    location: FileOffset
    port: int | None  # -1 if the port is set but invalid


class NameReference(NamedTuple):
    """A place where a manifest block refers to a service or secret by name.

    `owner` is the referring block, and `field` is the field that contains `name`.
    """

    owner: str
    name: str
    field: str
    location: FileOffset


class ExclusiveResourceUse(NamedTuple):
    """A record that a workload uses a route, port, volume or certificate, kept to detect conflicts.

    `owner` is the workload. The resource must be exclusive, or declared identically by all its
    users.
    """

    owner: str
    resource: tuple[str, ...]
    location: FileOffset


class SymbolTable:
    """The declarations, references and errors collected while reading a manifest's files.

    The checks across services run on this data.
    """

    def __init__(self) -> None:
        self.sources: list[SourceText] = []
        self.diagnostics: list[tuple[FileOffset, str, str]] = []
        self.has_unparsed_files = (
            False  # if set, an undefined name may be declared in an unparsed file
        )
        self.variables: dict[str, str] = {}
        self.git_values = dict(GIT_PLACEHOLDERS)
        self.git_references: dict[str, FileOffset] = {}  # the first use of each
        self.declarations: dict[str, BlockDeclaration] = {}
        self.field_offsets: dict[str, dict[str, FileOffset]] = {}
        self.dependencies: list[NameReference] = []
        self.pre_deploy_tasks: set[str] = set()  # tasks with run = "before"
        self.addresses: list[NameReference] = []
        self.aliases: list[NameReference] = []
        self.top_level_attributes: list[tuple[ManifestReadCursor, Attribute]] = []
        self.secrets: list[NameReference] = []
        self.routes: list[ExclusiveResourceUse] = []
        self.certificates: list[ExclusiveResourceUse] = []
        self.listens: list[ExclusiveResourceUse] = []
        self.volumes: list[ExclusiveResourceUse] = []
        self.upgrade_volumes: list[NameReference] = []
        self.expanded_chars = 0
        self.submitted_files: Mapping[str, bytes] = {}  # files that the manifests may refer to
        self.missing_files: Mapping[str, tuple[str, str]] = {}  # path -> (message, hint)
        self.source_indexes: dict[str, int] = {}  # referenced file -> index in `sources`
        self._suggestion_budget = _MAX_SUGGESTION_SEARCHES

    def report_error(self, location: FileOffset, message: str, hint: str = "") -> None:
        """Record an error at a location in the manifest."""
        self.diagnostics.append((location, message, hint))

    def suggest_similar_name(self, name: str, candidates: Iterable[str]) -> str:
        """Return a "did you mean" hint with the candidate closest to `name`, or ""."""
        if self._suggestion_budget <= 0 or len(name) > 64:
            return ""
        self._suggestion_budget -= 1
        matches = difflib.get_close_matches(name, sorted(candidates), 1)
        return f"did you mean `{matches[0]}`?" if matches else ""

    def format_location(self, location: FileOffset) -> str:
        """Format a location as `FILE:LINE`, for a message that refers to it."""
        source = self.sources[location.file]
        return f"{source.file}:{source.line_and_column(location.offset)[0]}"

    def collect_problems(self) -> tuple[tuple[Problem, ...], int]:
        """Return the first 50 problems, ordered by file and offset, and the number omitted."""
        ordered = sorted(set(self.diagnostics))
        problems = tuple(
            self.sources[location.file].to_problem(DiagnosticError(location.offset, message, hint))
            for location, message, hint in ordered[:MAX_PROBLEMS]
        )
        return problems, len(ordered) - len(problems)


class ManifestReadCursor(NamedTuple):
    """The current reading context: the file, the enclosing service or task, and the block path
    within it.
    """

    symbols: SymbolTable
    source: SourceText
    file: int
    owner: str = ""
    prefix: str = ""

    def to_file_offset(self, offset: int) -> FileOffset:
        """Combine a character offset with the current file's index, to identify a position in the
        manifest.
        """
        return FileOffset(self.file, offset)

    def report_error(self, diagnostic: DiagnosticError) -> None:
        """Record an error in the current file."""
        self.symbols.report_error(
            self.to_file_offset(diagnostic.offset), diagnostic.message, diagnostic.hint
        )

    @contextmanager
    def catch_and_record_errors(self) -> Iterator[None]:
        """Record a DiagnosticError raised in the `with` body instead of propagating it."""
        try:
            yield
        except DiagnosticError as diagnostic:
            self.report_error(diagnostic)

    def record_field_position(self, field: str, offset: int) -> None:
        """Record the position of a field of the current service or task.

        The first occurrence wins.
        """
        if self.owner:
            offsets = self.symbols.field_offsets.setdefault(self.owner, {})
            offsets.setdefault(self.prefix + field, self.to_file_offset(offset))

    def enter_block(self, path: str) -> ManifestReadCursor:
        """Return a copy of this reading context whose field paths are prefixed with a nested
        block's path.
        """
        return self._replace(prefix=f"{self.prefix}{path}.")

    def create_name_reference(self, name: str, offset: int) -> NameReference:
        """Create a record that the current block refers to `name` at `offset`."""
        return NameReference(self.owner, name, self.prefix.rstrip("."), self.to_file_offset(offset))

    def resolve_variable(self, name: str, offset: int) -> str:
        """Return a variable's value. Raises DiagnosticError if the variable is not declared."""
        symbols = self.symbols
        if name in symbols.git_values:
            symbols.git_references.setdefault(name, self.to_file_offset(offset))
            self.enforce_expanded_size_limit(len(symbols.git_values[name]), offset)
            return symbols.git_values[name]
        if name not in symbols.variables:
            if symbols.has_unparsed_files:
                return ""
            raise DiagnosticError(
                offset,
                f"unknown variable {quote_for_message(name)}",
                symbols.suggest_similar_name(name, symbols.variables)
                or f'declare it: variables {{ {name} = "..." }}',
            )
        self.enforce_expanded_size_limit(len(symbols.variables[name]), offset)
        return symbols.variables[name]

    def enforce_expanded_size_limit(self, size: int, offset: int) -> None:
        """Count `size` characters toward the manifest's limit on expanded variables and included
        files.

        Raises DiagnosticError above the limit.
        """
        self.symbols.expanded_chars += size
        if self.symbols.expanded_chars > MAX_EXPANDED_CHARS:
            raise DiagnosticError(
                offset,
                "the manifest exceeds the limit of 2 MiB after variables and files are expanded",
                "make the variables and files smaller, or refer to them less often",
            )

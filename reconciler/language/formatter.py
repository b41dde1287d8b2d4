"""The formatter behind `mill fmt`. It preserves meaning and comments.

A block body is treated as rows: the statements and comments that share a line. A row with several
statements is kept if it fits, and is otherwise split into one row per statement. The `=` signs and
trailing comments of adjacent single attributes are aligned.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator

import msgspec

from reconciler.language.source_text_and_errors import (
    DiagnosticError,
    InvalidManifestError,
    SourceText,
    UnreadableFileError,
    decode_source,
)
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
    parse_document,
)

MAX_LINE_WIDTH = 100  # in columns, for a row with several statements
_INDENT_WIDTH = 2  # columns per nesting level


class _Comment(msgspec.Struct, frozen=True):
    start: int
    end: int


_Element = Attribute | Block | _Comment


class _SourceRow(msgspec.Struct, frozen=True):
    """The statements and comments on one line. `blank_before` requests an empty line above it."""

    elements: tuple[_Element, ...]
    blank_before: bool


def format_manifest(text: str, file: str = "") -> str:
    """Return the canonical formatting of a manifest file. Formatting is idempotent.

    Raises InvalidManifestError on a syntax error. Schema errors do not prevent formatting.
    """
    document = _parse_or_raise(text, file)
    rows = _ManifestFormatter(document).format_body(document.body, 0, len(document.source.text), 0)
    formatted = "".join(line + "\n" for line in rows)
    assert _semantic_content(_parse_or_raise(formatted, file)) == _semantic_content(document), (
        "formatting changed the meaning of the manifest"
    )
    return formatted


def _parse_or_raise(text: str, file: str) -> SyntaxDocument:
    source = SourceText(file, text)
    try:
        source = decode_source(file, text.encode("utf-8", "surrogatepass"))
        document = parse_document(source)
    except UnreadableFileError as error:
        raise InvalidManifestError([error.source.to_problem(error.diagnostic)]) from None
    except DiagnosticError as diagnostic:
        raise InvalidManifestError([source.to_problem(diagnostic)]) from None
    if document.diagnostics:
        raise InvalidManifestError(
            [
                source.to_problem(DiagnosticError(*diagnostic))
                for diagnostic in sorted(document.diagnostics)
            ]
        )
    return document


class _ManifestFormatter:
    """Formats one document. Methods that format a multi-line statement indent all but its first
    line.
    """

    def __init__(self, document: SyntaxDocument) -> None:
        self.text = document.source.text
        self.comments = [_Comment(*span) for span in document.comments]
        self.comment_starts = [comment.start for comment in self.comments]

    def format_body(
        self, statements: tuple[Statement, ...], start: int, end: int, indent: int
    ) -> list[str]:
        """Format the statements and comments between two offsets, and return the lines."""
        return self._format_rows(
            list(self._group_into_rows(self._interleave_comments(statements, start, end))), indent
        )

    # Input rows

    def _interleave_comments(
        self, statements: tuple[Statement, ...], start: int, end: int
    ) -> list[_Element]:
        elements: list[_Element] = []
        offset = start
        for statement in statements:
            elements += self._comments_in(offset, statement.start)
            elements.append(statement)
            offset = statement.end
        return elements + self._comments_in(offset, end)

    def _comments_in(self, start: int, end: int) -> list[_Comment]:
        first = bisect_left(self.comment_starts, start)
        stop = bisect_left(self.comment_starts, end)
        return self.comments[first:stop]

    def _group_into_rows(self, elements: list[_Element]) -> Iterator[_SourceRow]:
        row: list[_Element] = []
        blank = False
        for element in elements:
            if row:
                gap = self.text[row[-1].end : element.start].count("\n")
                if gap:
                    yield _SourceRow(tuple(row), blank)
                    row = []
                    blank = gap > 1
            row.append(element)
        if row:
            yield _SourceRow(tuple(row), blank)

    # Output rows

    def _format_rows(self, rows: list[_SourceRow], indent: int) -> list[str]:
        lines: list[str] = []
        group: list[Attribute] = []
        trailing: list[str] = []
        pad = " " * indent

        def flush() -> None:
            lines.extend(pad + line for line in self._align_attributes(group, trailing))
            group.clear()
            trailing.clear()

        for row in self._split_long_rows(rows, indent):
            if row.blank_before:
                flush()
                lines.append("")
            first, *rest = row.elements
            if (
                isinstance(first, Attribute)
                and not _without_comments(rest)
                and self._is_single_line(first)
            ):
                group.append(first)
                trailing.append(" ".join(map(self._original_text, rest)))
                continue
            flush()
            lines += self._format_row(row, indent)
        flush()
        return lines

    def _split_long_rows(self, rows: Iterable[_SourceRow], indent: int) -> Iterator[_SourceRow]:
        """Split rows that do not fit on one line, keeping each comment with the preceding
        statement.
        """
        for row in rows:
            inline = self._inline_row(row.elements)
            is_single = len(_without_comments(row.elements)) < 2
            if inline is not None and (is_single or indent + len(inline) <= MAX_LINE_WIDTH):
                has_block = any(isinstance(item, Block) for item in row.elements)
                if not has_block or indent + len(inline) <= MAX_LINE_WIDTH:
                    yield row
                    continue
            current: list[_Element] = []
            blank = row.blank_before
            for element in row.elements:
                if current and not isinstance(element, _Comment):
                    yield _SourceRow(tuple(current), blank)
                    current = []
                    blank = False
                current.append(element)
            yield _SourceRow(tuple(current), blank)

    def _format_row(self, row: _SourceRow, indent: int) -> list[str]:
        pad = " " * indent
        inline = self._inline_row(row.elements)
        has_block = any(isinstance(element, Block) for element in row.elements)
        if inline is not None and (not has_block or indent + len(inline) <= MAX_LINE_WIDTH):
            return [pad + inline]
        first, *rest = row.elements
        if isinstance(first, _Comment):
            return [pad + " ".join(map(self._original_text, row.elements))]
        lines = (
            self._format_block(first, indent)
            if isinstance(first, Block)
            else self._format_attribute(first, indent)
        )
        lines[0] = pad + lines[0]
        if rest:
            lines[-1] += " " + " ".join(map(self._original_text, rest))
        return lines

    def _align_attributes(self, group: list[Attribute], trailing: list[str]) -> Iterator[str]:
        name_width = max((len(attribute.name) for attribute in group), default=0)
        assignments = []
        for attribute in group:
            value = self._inline_value(attribute)
            is_plain = self._has_plain_assignment(attribute)
            assignments.append(
                f"{attribute.name.ljust(name_width)} = {value}"
                if is_plain
                else self._original_text(attribute)
            )
        # Align trailing comments only across consecutive rows that have one.
        index = 0
        while index < len(assignments):
            stop = index + 1
            while trailing[index] and stop < len(assignments) and trailing[stop]:
                stop += 1
            width = max(len(line) for line in assignments[index:stop])
            for line, comment in zip(assignments[index:stop], trailing[index:stop], strict=True):
                yield f"{line.ljust(width)} {comment}" if comment else line
            index = stop

    # Statements

    def _inline_row(self, elements: tuple[_Element, ...]) -> str | None:
        """Format the elements on one line, or return None if any needs several lines."""
        line = ""
        open_statement = False
        remaining = len(_without_comments(elements))
        for index, element in enumerate(elements):
            if isinstance(element, _Comment):
                rendered: str | None = self._original_text(element)
            else:
                rendered = self._inline_statement(element)
                remaining -= 1
            if rendered is None or "\n" in rendered:
                return None
            if index:
                gap = self.text[elements[index - 1].end : element.start]
                has_more = remaining > 0 or not isinstance(element, _Comment)
                needs_semicolon = open_statement and ";" in gap and has_more
                line += "; " if needs_semicolon else " "
                open_statement = open_statement and not needs_semicolon
            open_statement = open_statement or not isinstance(element, _Comment)
            line += rendered
        return line

    def _inline_statement(self, statement: Statement) -> str | None:
        """Format a statement on one line, or return None if it needs several lines."""
        if isinstance(statement, Attribute):
            value = self._inline_value(statement)
            if not self._has_plain_assignment(statement):
                return self._original_text(statement)
            return None if value is None else f"{statement.name} = {value}"
        elements = self._interleave_comments(statement.body, statement.brace + 1, statement.end - 1)
        if not elements:
            return f"{self._format_block_header(statement)}}}"
        if "\n" in self._slice(statement.brace, statement.end):
            return None
        inner = self._inline_row(tuple(elements))
        return None if inner is None else f"{self._format_block_header(statement)} {inner} }}"

    def _is_single_line(self, attribute: Attribute) -> bool:
        inline = self._inline_statement(attribute)
        return inline is not None and "\n" not in inline

    def _has_plain_assignment(self, attribute: Attribute) -> bool:
        """Return True if only `=` separates the attribute's name from its value."""
        between = self._slice(attribute.start + len(attribute.name), attribute.value.start)
        return between.strip() == "="

    def _format_block_header(self, block: Block) -> str:
        raw = self._slice(block.start, block.brace)
        if self._comments_in(block.start, block.brace):
            return f"{raw.strip()} {{"
        labels = [self._slice(label.start, label.end) for label in block.labels]
        return " ".join([block.kind, *labels, "{"])

    def _format_block(self, block: Block, indent: int) -> list[str]:
        elements = self._interleave_comments(block.body, block.brace + 1, block.end - 1)
        header = self._format_block_header(block)
        rows = list(self._group_into_rows(elements))
        if rows and len(rows[0].elements) == 1 and isinstance(rows[0].elements[0], _Comment):
            first = rows[0].elements[0]
            if "\n" not in self._slice(block.brace, first.end):
                header += " " + self._original_text(first)
                rows = [rows[1], *rows[2:]] if len(rows) > 1 else []
                rows[:1] = [_SourceRow(row.elements, False) for row in rows[:1]]
        return [header, *self._format_rows(rows, indent + _INDENT_WIDTH), " " * indent + "}"]

    def _format_attribute(self, attribute: Attribute, indent: int) -> list[str]:
        if not self._has_plain_assignment(attribute):
            return self._original_text(attribute).split("\n")
        value = attribute.value
        head = f"{attribute.name} = "
        if isinstance(value, ListLiteral) and _has_only_scalar_items(self.text, value):
            return [
                head + "[",
                *self._format_list_items(value, " " * (indent + _INDENT_WIDTH)),
                " " * indent + "]",
            ]
        return (head + self._slice(value.start, value.end)).split("\n")

    # Values

    def _inline_value(self, attribute: Attribute) -> str | None:
        value = attribute.value
        raw = self._slice(value.start, value.end)
        commented = bool(self._comments_in(value.start, value.end))
        if isinstance(value, ListLiteral) and _has_only_scalar_items(self.text, value):
            if not value.items and not commented:
                return "[]"
            if "\n" in raw:
                return None
            if not commented:
                items = (self._slice(item.start, item.end) for item in value.items)
                return f"[{', '.join(items)}]"
        return None if "\n" in raw else raw

    def _format_list_items(self, value: ListLiteral, pad: str) -> list[str]:
        """Format a list with one item per line, keeping trailing comments with their items."""
        comments = self._comments_in(value.start, value.end)
        lines: list[str] = []
        last: SyntaxValue | _Comment | None = None
        for element in sorted([*value.items, *comments], key=lambda node: node.start):
            raw = self._slice(element.start, element.end)
            if not isinstance(element, _Comment):
                lines.append(f"{pad}{raw},")
            elif last is not None and "\n" not in self._slice(last.end, element.start):
                lines[-1] += " " + raw.rstrip()
            else:
                lines.append(pad + raw.rstrip())
            last = element
        return lines

    def _original_text(self, element: _Element) -> str:
        return self._slice(element.start, element.end).rstrip()

    def _slice(self, start: int, end: int) -> str:
        return self.text[start:end]


def _without_comments(elements: Iterable[_Element]) -> list[Statement]:
    return [element for element in elements if not isinstance(element, _Comment)]


def _has_only_scalar_items(text: str, value: ListLiteral) -> bool:
    """Return True if all items are single-line scalars, so that the list can be reformatted."""
    return all(
        isinstance(item, NumberLiteral | BoolLiteral)
        or (isinstance(item, StringLiteral) and text[item.start] == '"')
        for item in value.items
    )


def _semantic_content(document: SyntaxDocument) -> tuple[object, ...]:
    """Extract the parts that formatting must preserve: names, literal values and comments."""
    text = document.source.text

    def value_content(value: SyntaxValue) -> object:
        if isinstance(value, ListLiteral):
            return tuple(map(value_content, value.items))
        return text[value.start : value.end]

    def statement_content(statement: Statement) -> object:
        if isinstance(statement, Attribute):
            return statement.name, value_content(statement.value)
        labels = [text[label.start : label.end] for label in statement.labels]
        return statement.kind, labels, [statement_content(child) for child in statement.body]

    comments = [text[start:end].rstrip() for start, end in document.comments]
    return [statement_content(child) for child in document.body], comments

"""Parse manifest text into a syntax tree with the python-hcl2 grammar, without interpreting it.

`schema` reads this tree and `format` prints it. Offsets index `SourceText.text`, and ends are
exclusive.
"""

from __future__ import annotations

import gc
import re
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Literal

import msgspec

from reconciler.language import error_suggestions
from reconciler.language.git_references import GIT_PLACEHOLDERS
from reconciler.language.scanner import (
    INNER_REFERENCE_PATTERN,
    REFERENCE_PATTERN,
    ScanResult,
    masked_string_literal_length,
    scan_source,
)
from reconciler.language.shared_limits_and_parsers import SECRET_NAME_RE
from reconciler.language.source_text_and_errors import (
    DiagnosticError,
    SourceText,
    quote_for_message,
)

if TYPE_CHECKING:
    from lark import Token, Tree
    from lark.exceptions import UnexpectedInput


class StringLiteral(msgspec.Struct, frozen=True, gc=False, tag=True):
    """The span of a string or heredoc, including its delimiters. `decode_string` decodes it."""

    start: int
    end: int


class NumberLiteral(msgspec.Struct, frozen=True, gc=False, tag=True):
    """A number literal with its original spelling: `2`, `1e3` or `0x10`."""

    start: int
    end: int
    text: str


class BoolLiteral(msgspec.Struct, frozen=True, gc=False, tag=True):
    """A `true` or `false` literal."""

    start: int
    end: int
    value: bool


class UnsupportedExpression(msgspec.Struct, frozen=True, gc=False, tag=True):
    """An expression that is valid HCL but is not supported in manifests.

    `what` describes its kind.
    """

    start: int
    end: int
    what: str


class ListLiteral(msgspec.Struct, frozen=True, tag=True):
    """A list literal."""

    start: int
    end: int
    items: tuple[
        StringLiteral | NumberLiteral | BoolLiteral | UnsupportedExpression | ListLiteral, ...
    ]


SyntaxValue = StringLiteral | NumberLiteral | BoolLiteral | UnsupportedExpression | ListLiteral


class Attribute(msgspec.Struct, frozen=True, tag=True):
    """A `NAME = VALUE` statement."""

    start: int
    end: int
    name: str
    value: SyntaxValue


class BlockLabel(msgspec.Struct, frozen=True, gc=False):
    """A block label, between the block's kind and its `{`. `quoted` is False for a bare word."""

    start: int
    end: int
    quoted: bool


class Block(msgspec.Struct, frozen=True, tag=True):
    """A `KIND "LABEL" { ... }` statement. `brace` is the offset of its `{`."""

    start: int
    end: int
    kind: str
    labels: tuple[BlockLabel, ...]
    brace: int
    body: tuple[Attribute | Block, ...]


Statement = Attribute | Block


class SyntaxDocument(msgspec.Struct, frozen=True):
    """The syntax tree of one file. `diagnostics` holds syntax errors that did not stop
    the parser.
    """

    source: SourceText
    body: tuple[Statement, ...]
    comments: tuple[tuple[int, int], ...]
    diagnostics: tuple[tuple[int, str, str], ...]
    token_count: int


def parse_document(source: SourceText) -> SyntaxDocument:
    """Parse one file. Raises DiagnosticError at the first fatal syntax error."""
    scanned = scan_source(source)
    builder = _SyntaxTreeBuilder(scanned)
    gc_was_enabled = gc.isenabled()
    gc.disable()  # repeated GC scans of the growing tree cost a third of a large parse
    try:
        body = builder.build_body(_parse_hcl(scanned).children[0])
    finally:
        if gc_was_enabled:
            gc.enable()
    return SyntaxDocument(
        source, body, scanned.comments, tuple(builder.diagnostics), scanned.token_count
    )


def _parse_hcl(scanned: ScanResult) -> Tree[Token]:
    import hcl2  # imported lazily, to save 80 ms in commands such as `mill --help`
    from lark.exceptions import UnexpectedInput

    try:
        return hcl2.parses_to_tree(scanned.masked)
    except UnexpectedInput as error:
        # Lark's message quotes the input at any length, so build ours from the position only.
        raise _diagnose_parse_error(error, scanned) from None


_FREE_FORM_BLOCKS = ("variables", "env", "hosts", "sysctls", "headers", "request_headers", "split")
"""Blocks whose attribute names are chosen by the user."""
_WORD_RE = re.compile(r"[\w.-]{1,60}")
_UNSUPPORTED_NODE_DESCRIPTIONS = {
    "object": "an object `{ ... }`",
    "function_call": "a function call",
    "get_attr_expr_term": "a reference",
    "index_expr_term": "an index",
    "attr_splat_expr_term": "a splat",
    "full_splat_expr_term": "a splat",
    "for_tuple_expr": "a `for` expression",
    "for_object_expr": "a `for` expression",
    "conditional": "a conditional expression",
    "binary_op": "an expression",
    "unary_op": "an expression",
}


class _SyntaxTreeBuilder:
    """Converts Lark's parse tree to mill's syntax tree. The scanner's nesting limit bounds the
    recursion.
    """

    def __init__(self, scanned: ScanResult) -> None:
        self.masked = scanned.masked
        self.strings = scanned.strings
        self.numbers = scanned.numbers
        self.text = scanned.source.text
        self.diagnostics: list[tuple[int, str, str]] = []

    def build_body(self, tree: Tree[Token], kind: str = "") -> tuple[Statement, ...]:
        return tuple(self._build_statements(tree, kind))

    def _build_statements(self, tree: Tree[Token], kind: str) -> Iterator[Statement]:
        for node in tree.children:
            if node.data == "new_line_or_comment":
                continue
            head = node.children[0].children[0]
            is_free_form = kind in _FREE_FORM_BLOCKS and node.data == "attribute"
            name = self._quoted_name(head) if is_free_form else None
            self._check_statement_start(head, name is not None)
            if node.data == "attribute":
                value = self.build_value(node.children[2])
                start, raw = name or (head.start_pos, str(head))
                yield Attribute(start, value.end, raw, value)
            else:
                yield self._build_block(node, head)

    def _quoted_name(self, head: Token) -> tuple[int, str] | None:
        """Return the offset and text (with quotes) of a quoted attribute name, or None if it is
        unquoted.
        """
        span = self._string_span(head)
        raw = self.text[slice(*span)] if span else ""
        return (span[0], raw) if span and raw.startswith('"') else None

    def _check_statement_start(self, head: Token, may_be_quoted: bool) -> None:
        start = head.start_pos
        if start in self.strings and not may_be_quoted:
            self.diagnostics.append(
                (
                    start - 1,
                    "an attribute name or block type must not be quoted",
                    _STATEMENT_SYNTAX_HINT,
                )
            )
        offset = start - 1
        while offset >= 0 and self.masked[offset] in " \t":
            offset -= 1
        if offset >= 0 and self.masked[offset] not in "\n{":
            self.diagnostics.append(
                (
                    start,
                    f"{quote_for_message(str(head))} needs a new line or `;` before it",
                    "put it on a line of its own",
                )
            )

    def _build_block(self, node: Tree[Token], head: Token) -> Block:
        *header_nodes, brace, body, closing = node.children
        labels = []
        for child in header_nodes[1:]:
            if child.data == "new_line_or_comment":
                self.diagnostics.append(
                    (
                        brace.start_pos,
                        "`{` must be on the same line as the block header",
                        "move it to the end of the block header",
                    )
                )
                continue
            word = child.children[0]
            span = self._string_span(word)
            labels.append(
                BlockLabel(*span, True) if span else BlockLabel(word.start_pos, word.end_pos, False)
            )
        return Block(
            head.start_pos,
            closing.end_pos,
            str(head),
            tuple(labels),
            brace.start_pos,
            self.build_body(body, str(head)),
        )

    def _string_span(self, word: Token) -> tuple[int, int] | None:
        """Return the span of the string that an identifier masks, or None if it is not exactly one
        mask.
        """
        span = self.strings.get(word.start_pos)
        return span if span and len(word) == masked_string_literal_length(*span) else None

    def build_value(self, node: Tree[Token]) -> SyntaxValue:
        if node.data == "expr_term" and len(node.children) == 1:
            inner = node.children[0]
            kind = str(inner.data)
            if kind == "identifier":
                word = inner.children[0]
                if self.numbers.get(word.start_pos) == word.end_pos:
                    digits = self.text[word.start_pos : word.end_pos]
                    return NumberLiteral(word.start_pos, word.end_pos, digits)
                span = self._string_span(word)
                return (
                    StringLiteral(*span) if span else self._build_unsupported(node, "a bare word")
                )
            if kind in {"int_lit", "float_lit"}:
                digits = inner.children[0]
                return NumberLiteral(digits.start_pos, digits.end_pos, str(digits))
            if kind == "literal_value":
                return self._build_literal(node, inner.children[0])
            if kind == "tuple":
                return self._build_list(inner)
            return self._build_unsupported(
                node, _UNSUPPORTED_NODE_DESCRIPTIONS.get(kind, "an expression")
            )
        if node.data == "unary_op":  # the grammar's numbers have no sign
            operator, operand = node.children
            if str(operator) == "-" and operand.data == "expr_term":
                number = self.build_value(operand)
                if isinstance(number, NumberLiteral):
                    return NumberLiteral(operator.start_pos, number.end, "-" + number.text)
        if node.data == "expr_term":
            return self._build_unsupported(node, "an expression in parentheses")
        return self._build_unsupported(
            node, _UNSUPPORTED_NODE_DESCRIPTIONS.get(str(node.data), "an expression")
        )

    def _build_literal(self, node: Tree[Token], word: Token) -> SyntaxValue:
        if str(word) == "null":
            return self._build_unsupported(node, "`null`")
        return BoolLiteral(word.start_pos, word.end_pos, str(word) == "true")

    def _build_list(self, node: Tree[Token]) -> ListLiteral:
        first, *inner, last = node.children
        items = tuple(
            self.build_value(child)
            for child in inner
            if hasattr(child, "data") and child.data != "new_line_or_comment"
        )
        return ListLiteral(first.start_pos, last.end_pos, items)

    def _build_unsupported(self, node: Tree[Token], description: str) -> UnsupportedExpression:
        start = node.meta.start_pos
        end = node.meta.end_pos
        trimmed = self.masked[start:end].rstrip()
        span = self.strings.get(start)
        return UnsupportedExpression(span[0] if span else start, start + len(trimmed), description)


_TOKEN_DISPLAY_NAMES = {"COMMA": "`,`", "RPAR": "`)`", "RSQB": "`]`"}
_VALUE_SYNTAX_HINT = 'a value is "text", a number, true, false or a list ["a", "b"]'
_STATEMENT_SYNTAX_HINT = "write NAME = VALUE for an attribute, or NAME { ... } for a block"


def _diagnose_parse_error(error: UnexpectedInput, scanned: ScanResult) -> DiagnosticError:
    """Convert a parser error to a diagnostic with the position, the unexpected token and a hint."""
    text = scanned.source.text
    token = getattr(error, "token", None)
    expected = frozenset(getattr(error, "expected", None) or ())
    offset = error.pos_in_stream or 0
    if expected == {"LBRACE"}:
        # A name with nothing after it: the grammar still expects `{` on the next line.
        end = len(scanned.masked[:offset].rstrip())
        if "\n" in scanned.masked[end:offset]:
            return DiagnosticError(end, "unexpected end of the line", _STATEMENT_SYNTAX_HINT)
    if offset >= len(text) or (token is not None and token.type == "$END"):
        end = len(scanned.masked.rstrip())
        hint = (
            _STATEMENT_SYNTAX_HINT
            if expected == {"LBRACE"}
            else _syntax_hint(scanned.masked[:end], expected)
        )
        return DiagnosticError(end, "unexpected end of the file", hint)
    offset += len(scanned.masked[offset:]) - len(scanned.masked[offset:].lstrip(" \t"))
    hint = _syntax_hint(scanned.masked[:offset], expected)
    if offset in scanned.strings:
        return DiagnosticError(offset - 1, "unexpected string", hint)
    char = text[offset]
    if scanned.masked[offset] == "\n":
        return DiagnosticError(
            offset, f"unexpected {'`;`' if char == ';' else 'end of the line'}", hint
        )
    bare = _find_unquoted_value(text, offset)
    if bare:
        port = error_suggestions.suggest_port(bare) if ":" in bare else ""
        hint = f"write {port}" if port else f'write it in quotes: "{bare}"'
    elif char == ":":
        hint = "write attributes as NAME = VALUE"
    elif char == "." and "EQ" in expected:
        hint = 'in `env` and `hosts`, quote a name that contains a dot: "discovery.type" = "x"'
    elif char == ",":
        hint = hint or "separate attributes with `;` or a new line"
    word = _WORD_RE.match(text, offset)
    return DiagnosticError(
        offset, f"unexpected {quote_for_message(word[0] if word else char)}", hint
    )


_BARE_VALUE_RE = re.compile(r"=[ \t]*([A-Za-z0-9_./:@~-]{1,100})(?=[\s;}]|$)")


def _find_unquoted_value(text: str, offset: int) -> str:
    """Return the unquoted value at `offset`, such as `/health` or `nginx:1`, or ""."""
    line_start = text.rfind("\n", 0, offset) + 1
    match = next(
        (
            candidate
            for candidate in _BARE_VALUE_RE.finditer(text, line_start)
            if candidate.end() > offset
        ),
        None,
    )
    return match[1] if match and match.start(1) <= offset else ""


def _syntax_hint(before: str, expected: frozenset[str]) -> str:
    if before.rstrip().endswith("="):
        return _VALUE_SYNTAX_HINT
    if "EQ" in expected:
        return _STATEMENT_SYNTAX_HINT
    if expected & {"COMMA", "RSQB"}:
        expected_tokens = sorted(
            _TOKEN_DISPLAY_NAMES[name] for name in expected & _TOKEN_DISPLAY_NAMES.keys()
        )
        return "expected " + " or ".join(expected_tokens) if expected_tokens else _VALUE_SYNTAX_HINT
    if "LBRACE" in expected and len(expected) < 8:
        return "expected `{`"
    return _STATEMENT_SYNTAX_HINT


# Decoding strings and heredocs: escapes, and secret, service and variable references.


REFERENCE_SYNTAX_HINT = "write ${secret(NAME)}, ${service.NAME.address} or ${var.NAME}"


class InterpolationRef(msgspec.Struct, frozen=True):
    """A `${...}` reference to a secret, service address or variable inside a manifest string.

    The forms are `${secret(NAME)}`, `${service.NAME.address}` and `${var.NAME}`, and `offset` is
    that of the `$`. Secret and service names may contain variables: `${secret(db-${var.env})}`.
    `${git.tag}` and the other git references are variables whose names include `git.`.
    """

    kind: Literal["secret", "service", "variable"]
    name: str
    offset: int

    @property
    def is_git_reference(self) -> bool:
        return self.kind == "variable" and self.name in GIT_PLACEHOLDERS


_STRING_TOKEN_RE = re.compile(
    r"(?P<plain>[^\\$%]+)|(?P<escape>\\(?:u[0-9A-Fa-f]{4}|U[0-9A-Fa-f]{8}|.))"
    rf"|(?P<literal>\$\$\{{|%%\{{)|(?P<ref>{REFERENCE_PATTERN})|(?P<sign>[$%])"
)
_HEREDOC_TOKEN_RE = re.compile(
    rf"(?P<plain>[^$%]+)|(?P<literal>\$\$\{{|%%\{{)|(?P<ref>{REFERENCE_PATTERN})"
    r"|(?P<broken>[$%]\{)|(?P<sign>[$%])"
)
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\"}
_SECRET_REFERENCE_RE = re.compile(r"\s*secret\s*\(\s*([^()\s]*)\s*\)\s*")
_SERVICE_REFERENCE_RE = re.compile(
    rf"\s*service\.((?:{INNER_REFERENCE_PATTERN}|[^.\s])*)\.address\s*"
)
_VARIABLE_REFERENCE_RE = re.compile(r"\s*var\.([A-Za-z_][A-Za-z0-9_-]*)\s*")


def decode_string(source: SourceText, value: StringLiteral) -> list[str | InterpolationRef]:
    """Decode a string into literal text and references. Raises DiagnosticError on a bad escape or
    reference.
    """
    text = source.text
    if text[value.start] == "<":
        parts = _decode_heredoc(text, value)
    else:
        content = text[value.start + 1 : value.end - 1]
        if not ("\\" in content or "$" in content or "%" in content):
            return [content] if content else []
        parts = _decode_quoted_string(content, value.start + 1)
    return _merge_adjacent_text(parts)


def try_parse_reference(token: str, offset: int) -> InterpolationRef | None:
    """Parse a secret, service or variable reference in a non-manifest file. Return None for any
    other `${…}`.
    """
    try:
        reference = _parse_reference(token, offset)
    except DiagnosticError:
        return None
    # Other tools, such as Maven and Spring, have their own `${git.commit}`.
    return None if reference.is_git_reference else reference


def expand_reference_name(
    ref: InterpolationRef, variable: Callable[[str, int], str]
) -> InterpolationRef:
    """Substitute the variables inside a secret or service reference, as in
    `${secret(db-${var.env})}`.

    Raises DiagnosticError if the resulting name is invalid.
    """
    name = ref.name
    if "${" in name:
        for inner in re.findall(INNER_REFERENCE_PATTERN, name):
            match = _VARIABLE_REFERENCE_RE.fullmatch(inner[2:-1])
            if match is None:
                raise DiagnosticError(
                    ref.offset,
                    f"{quote_for_message(inner)} is not allowed inside a name",
                    "use only variables inside a name: ${var.NAME}",
                )
            name = name.replace(inner, variable(match[1], ref.offset))
    if ref.kind == "secret" and not SECRET_NAME_RE.fullmatch(name):
        raise DiagnosticError(
            ref.offset,
            f"invalid secret name {quote_for_message(name)}",
            "use 1 to 128 letters, digits, `.`, `_` and `-`, starting with a letter or digit",
        )
    return msgspec.structs.replace(ref, name=name)


def _merge_adjacent_text(parts: Iterator[str | InterpolationRef]) -> list[str | InterpolationRef]:
    """Join adjacent text parts and drop empty ones, so that equivalent strings have one
    representation.
    """
    merged: list[str | InterpolationRef] = []
    buffer: list[str] = []
    for part in parts:
        if isinstance(part, str):
            buffer.append(part)
            continue
        if buffer:
            merged.append("".join(buffer))
            buffer = []
        merged.append(part)
    if buffer:
        merged.append("".join(buffer))
    return [part for part in merged if part != ""]


def _decode_quoted_string(content: str, base: int) -> Iterator[str | InterpolationRef]:
    for match in _STRING_TOKEN_RE.finditer(content):
        offset = base + match.start()
        token = match[0]
        kind = match.lastgroup
        if kind == "escape":
            yield _decode_escape(token, offset)
        elif kind == "ref":
            yield _parse_reference(token, offset)
        else:
            yield token[1:] if kind == "literal" else token


def _decode_escape(token: str, offset: int) -> str:
    char = token[1]
    if char in _ESCAPES:
        return _ESCAPES[char]
    if len(token) > 2:
        code = int(token[2:], 16)
        if code == 0 or 0xD800 <= code < 0xE000 or code > 0x10FFFF:
            raise DiagnosticError(
                offset,
                f"the character {quote_for_message(token)} is not allowed in a string",
                "use a code point from U+0001 to U+10FFFF that is not a surrogate",
            )
        return chr(code)
    if char in "uU":
        raise DiagnosticError(
            offset,
            f"`\\{char}` needs {4 if char == 'u' else 8} hexadecimal digits",
            "for example: \\u00e9",
        )
    raise DiagnosticError(
        offset,
        f"unknown escape {quote_for_message(token)}",
        'use \\n \\r \\t \\" \\\\ \\uXXXX or \\UXXXXXXXX; write \\\\ for a literal backslash',
    )


def _decode_heredoc(text: str, value: StringLiteral) -> Iterator[str | InterpolationRef]:
    """Decode a heredoc's lines. With `<<-`, their common indentation is removed."""
    head = text.index("\n", value.start)
    last = text.rindex("\n", value.start, value.end)
    lines = text[head + 1 : last + 1].splitlines(keepends=True)
    indent = 0
    if text[value.start + 2] == "-":
        indents = [len(line) - len(line.lstrip(" \t")) for line in lines if line.strip()]
        indent = min(indents, default=0)
    offset = head + 1
    for line in lines:
        cut = min(indent, len(line) - len(line.lstrip(" \t")))
        yield from _decode_heredoc_line(line[cut:], offset + cut)
        offset += len(line)


def _decode_heredoc_line(line: str, base: int) -> Iterator[str | InterpolationRef]:
    for match in _HEREDOC_TOKEN_RE.finditer(line):
        offset = base + match.start()
        token = match[0]
        kind = match.lastgroup
        if kind == "broken":
            raise DiagnosticError(
                offset,
                f"`{token}` does not start a valid reference",
                f"{REFERENCE_SYNTAX_HINT}; `{token[0]}{token}` is a literal `{token}`",
            )
        if kind == "ref":
            yield _parse_reference(token, offset)
        else:
            yield token[1:] if kind == "literal" else token


def _parse_reference(token: str, offset: int) -> InterpolationRef:
    inner = token[2:-1]
    if match := _SECRET_REFERENCE_RE.fullmatch(inner):
        return InterpolationRef("secret", match[1], offset)
    if match := _SERVICE_REFERENCE_RE.fullmatch(inner):
        return InterpolationRef("service", match[1], offset)
    if match := _VARIABLE_REFERENCE_RE.fullmatch(inner):
        return InterpolationRef("variable", match[1], offset)
    if inner.strip() in GIT_PLACEHOLDERS:
        return InterpolationRef("variable", inner.strip(), offset)
    hint = REFERENCE_SYNTAX_HINT
    if inner.strip().startswith("git."):
        hint = "write one of " + ", ".join(f"${{{name}}}" for name in GIT_PLACEHOLDERS)
    raise DiagnosticError(
        offset,
        f"unknown reference {quote_for_message(token)}",
        f"{hint}; `$${{` is a literal `${{`",
    )

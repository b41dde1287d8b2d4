"""Scan manifest text before parsing: limits, suspicious characters and `;` separators."""

from __future__ import annotations

import re
from typing import NoReturn

import msgspec

from reconciler.language.source_text_and_errors import (
    CURLY_QUOTES,
    DiagnosticError,
    SourceText,
    describe_invalid_char,
    quote_for_message,
)

# A single pass before the grammar handles strings, comments, `;` and the nesting limit.
#
# The python-hcl2 grammar then sees only structure, in a masked text of the same length: each string
# or heredoc becomes an identifier made of `_` (mill decodes its text by offset), a comment becomes
# spaces, a `;` between statements becomes a newline, and consecutive newlines collapse into one.
# Offsets therefore stay valid, no secret or literal can appear in a parser error, and the slow or
# lax parts of the grammar (heredocs, escapes, `$${`, long runs of blank lines) are never used.


MAX_NESTING = 16
MAX_TOKENS = 60_000  # per file; 256 KiB of typical services has 40,000

INNER_REFERENCE_PATTERN = r"\$\{[^{}\"\n]*\}"
REFERENCE_PATTERN = rf"\$\{{(?:[^{{}}\"\n$]|\$(?!\{{)|{INNER_REFERENCE_PATTERN})*\}}"
"""A `${...}` reference in a string, which may contain variables. Its target is validated
separately.
"""

# The repetition is possessive, so an unclosed string is detected without backtracking.
_STRING_BODY_PATTERN = (
    r'(?:[^"\\\n$%]|\\[^\n]|\$\$\{|%%\{|' + REFERENCE_PATTERN + r"|\$(?!\$?\{)|%(?!%?\{))*+"
)
_TOKEN_RE = re.compile(
    r"""
    (?P<blank>[ \t\n\f]+)
  | (?P<word>[A-Za-z0-9_.\-]+)
  | (?P<string>\""""
    + _STRING_BODY_PATTERN
    + r"""\")
  | (?P<semicolon>;)
  | (?P<open>[{(\[])
  | (?P<close>[})\]])
  | (?P<comment>\#[^\n]*|//[^\n]*|/\*(?s:.*?)\*/)
  | (?P<heredoc><<-?(?P<tag>[A-Za-z][A-Za-z0-9._-]*)[ \t]*\n)
  | (?P<other>.)
    """,
    re.X,
)
_STRING_PREFIX_RE = re.compile(f'"{_STRING_BODY_PATTERN}')
_HCL_NUMBER_RE = re.compile(r"-?[0-9]{1,32}(?:\.[0-9]{1,32})?(?:[eE][+-]?[0-9]{1,3})?")
_NON_HCL_NUMBER_RE = re.compile(
    r"-?(?:0[xX][0-9a-fA-F_]{1,32}|0[oO][0-7_]{1,32}|0[bB][01_]{1,64}"
    r"|[0-9][0-9_]{0,31}(?:\.[0-9_]{0,32})?|\.[0-9]{1,32})"
)
_NUMBER_START_RE = re.compile(r"-?\.?[0-9]")
_BLANK_LINES_RE = re.compile(r"\n[ \t\n]*\n[ \t\n]*")
_CHARS_BEFORE_VALUE = frozenset("=,[")
_OPENING_BRACKETS = {")": "(", "]": "[", "}": "{"}
_CLOSING_BRACKETS = {opened: closed for closed, opened in _OPENING_BRACKETS.items()}
# A `{` after one of these opens an object, not a block.
_CHARS_BEFORE_OBJECT = frozenset("=:,?([+-*/%!&|<>")


class ScanResult(msgspec.Struct, frozen=True):
    """A manifest file prepared for the HCL parser, with its strings and comments replaced by
    filler.

    `masked` is the text for the grammar. `strings` maps the offset of a mask's first `_` to the
    string's (start, end). `numbers` maps start to end for numbers that HCL does not support.
    """

    source: SourceText
    masked: str
    strings: dict[int, tuple[int, int]]
    numbers: dict[int, int]
    comments: tuple[tuple[int, int], ...]
    token_count: int


def scan_source(source: SourceText) -> ScanResult:
    """Tokenize a manifest file, and replace its strings and comments with filler for the HCL
    parser.

    Raises DiagnosticError at the first invalid token.
    """
    scanner = _Scanner(source.text)
    scanner.run()
    masked = _BLANK_LINES_RE.sub(
        lambda run: "\n" + " " * (len(run[0]) - 1), "".join(scanner.masked_chunks)
    )
    return ScanResult(
        source,
        masked,
        scanner.strings,
        scanner.numbers,
        tuple(scanner.comments),
        scanner.token_count,
    )


class _Scanner:
    """The state of one scan: the masked text so far and the stack of open brackets."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.masked_chunks: list[str] = []
        self.strings: dict[int, tuple[int, int]] = {}
        self.numbers: dict[int, int] = {}
        self.comments: list[tuple[int, int]] = []
        self.open_brackets: list[tuple[str, int]] = []
        self.token_count = 0

    def run(self) -> None:
        text = self.text
        size = len(self.text)
        match = _TOKEN_RE.match
        chunks = self.masked_chunks
        offset = 0
        previous_char = "\n"
        while offset < size:
            token_match = match(text, offset)
            assert token_match is not None
            kind = token_match.lastgroup
            token = token_match[0]
            end = token_match.end()
            if kind == "blank":
                chunks.append(token.replace("\f", " "))
            elif kind == "comment":
                self.comments.append((offset, end))
                chunks.append(" " * len(token))
            else:
                self.token_count += 1
                if kind == "word" and token.count(".") > 1:
                    # The grammar reads `a.b.c` as five tokens, so a 200 KB word would take seconds.
                    self.token_count += 2 * token.count(".")
                if self.token_count > MAX_TOKENS:
                    raise DiagnosticError(
                        offset,
                        f"the file exceeds the limit of {MAX_TOKENS} syntax tokens",
                        "split the file",
                    )
                if kind == "heredoc":
                    end = _find_heredoc_end(text, offset, end, token_match["tag"])
                    token = text[offset:end]
                chunks.append(self._mask_token(kind, token, offset, previous_char))
                previous_char = token[-1]
            offset = end
        if self.open_brackets:
            opened, open_offset = self.open_brackets[-1]
            char = "{" if opened == "object" else opened
            raise DiagnosticError(
                open_offset,
                f"`{char}` is never closed",
                f"add the closing `{_CLOSING_BRACKETS[char]}`",
            )

    def _mask_token(self, kind: str | None, token: str, offset: int, previous_char: str) -> str:
        """Validate a token and return its replacement in the masked text."""
        if kind in {"string", "heredoc"}:
            self.strings[offset + 1] = (offset, offset + len(token))
            return _mask_string(len(token))
        if kind == "word":
            if _is_non_hcl_number(token, offset) and previous_char in _CHARS_BEFORE_VALUE:
                # The grammar would reject this number; leave the decision to the value's reader.
                self.numbers[offset] = offset + len(token)
                return "_" * len(token)
        elif kind == "semicolon":
            _check_semicolon(self.open_brackets, offset)
            return "\n"
        elif kind == "open":
            bracket = "object" if token == "{" and previous_char in _CHARS_BEFORE_OBJECT else token  # noqa: S105
            self.open_brackets.append((bracket, offset))
            if len(self.open_brackets) > MAX_NESTING:
                raise DiagnosticError(
                    offset,
                    f"nested more than {MAX_NESTING} levels deep",
                    "remove the extra braces or brackets: manifests need only a few levels",
                )
        elif kind == "close":
            _close_bracket(self.open_brackets, token, offset)
        else:
            _check_stray_char(self.text, offset)
        return token


def _mask_string(length: int) -> str:
    """Return a string's placeholder: underscores from the second character, and a space to separate
    the next word.
    """
    return " _" if length == 2 else " " + "_" * (length - 2) + " "


def masked_string_literal_length(start: int, end: int) -> int:
    """Return how many underscores stand in for a string literal in the text given to the HCL
    parser.

    The literal spans the offsets from `start` to `end`.
    """
    return max(1, end - start - 2)


def _find_heredoc_end(text: str, start: int, body: int, tag: str) -> int:
    """Return the offset just after a heredoc's closing tag, which must be on a line of its own."""
    offset = body
    while True:
        stop = text.find("\n", offset)
        line = text[offset:] if stop < 0 else text[offset:stop]
        if line.strip(" \t\f") == tag:
            return offset + line.index(tag) + len(tag)
        if stop < 0:
            raise DiagnosticError(
                start,
                f"the heredoc {quote_for_message(tag)} has no closing line",
                f"end it with a line that contains only {tag}",
            )
        offset = stop + 1


def _check_semicolon(stack: list[tuple[str, int]], offset: int) -> None:
    if stack and stack[-1][0] != "{":
        raise DiagnosticError(
            offset,
            "unexpected `;` inside a value",
            "separate list items with `,`; `;` separates attributes and blocks",
        )


def _close_bracket(stack: list[tuple[str, int]], char: str, offset: int) -> None:
    if not stack:
        raise DiagnosticError(
            offset, f"unexpected `{char}` without a matching opening bracket", "remove it"
        )
    opened = "{" if stack[-1][0] == "object" else stack[-1][0]
    if opened != _OPENING_BRACKETS[char]:
        raise DiagnosticError(
            offset, f"unexpected `{char}`", f"close the preceding `{opened}` first"
        )
    stack.pop()


def _is_non_hcl_number(word: str, offset: int) -> bool:
    """Return True for a number in a common notation that HCL does not support, such as `0x10`.

    Raises DiagnosticError if the word starts like a number but is not one.
    """
    if not _NUMBER_START_RE.match(word) or _HCL_NUMBER_RE.fullmatch(word):
        return False
    if _NON_HCL_NUMBER_RE.fullmatch(word):
        return True
    raise DiagnosticError(
        offset,
        f"{quote_for_message(word)} is not a number",
        f'write it in quotes: "{word}"' if len(word) <= 40 else "use at most 32 digits in a number",
    )


def _check_stray_char(text: str, offset: int) -> None:
    """Reject an unclosed string or comment, a single quote, or a non-ASCII character."""
    char = text[offset]
    if char == '"':
        _raise_unclosed_string(text, offset)
    if char == "/" and text.startswith("/*", offset):
        raise DiagnosticError(offset, "the comment is never closed", "end it with `*/`")
    if char == "'":
        raise DiagnosticError(offset, "unexpected `'`", 'use double quotes for strings: "..."')
    if not char.isascii():
        description, hint = describe_invalid_char(char)
        raise DiagnosticError(offset, f"unexpected character: {description}", hint)


def _raise_unclosed_string(text: str, offset: int) -> NoReturn:
    prefix = _STRING_PREFIX_RE.match(text, offset)
    assert prefix is not None
    stop = prefix.end()
    if text.startswith("%{", stop):
        raise DiagnosticError(
            stop,
            "template directives `%{...}` are not supported",
            "write the text without directives; use `%%{` for a literal `%{`",
        )
    if text.startswith("${", stop):
        raise DiagnosticError(
            stop,
            "`${` is not closed, or contains quotes or braces",
            "write ${secret(NAME)}, ${service.NAME.address} or ${var.NAME}; "
            "`$${` is a literal `${`",
        )
    line = text[offset : text.find("\n", offset) if "\n" in text[offset:] else len(text)]
    curly = next((char for char in line if char in CURLY_QUOTES), "")
    if curly:
        raise DiagnosticError(
            offset + line.index(curly),
            f"the string ends in a curly quote `{curly}`",
            'use a straight quote: "',
        )
    raise DiagnosticError(
        offset,
        "the string is not closed on its line",
        'add the closing `"`, or use a heredoc (<<EOT) for multi-line text',
    )

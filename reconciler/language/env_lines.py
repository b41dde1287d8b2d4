"""Split an env file into its lines, for `env_file` and for the importers.

The callers expand references and escapes, and decide which forms they refuse.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

_LINE_RE = re.compile(
    r"""
    (?: (?:export[^\S\n]+)? (?P<name>[\w.\[\]-]+) [^\S\n]*
        (?: (?P<separator>[=:]) [ \t]*
            (?: (?P<quote>["']) (?P<quoted>(?:\\.|(?!(?P=quote))[^\\])*) (?P=quote) )?
        )?
      | (?=\S)
    )
    (?P<rest>[^\n]*)
    """,
    re.VERBOSE | re.DOTALL,
)
_COMMENT_RE = re.compile(r"(?<=[ \t])#")


class EnvLine(NamedTuple):
    """A line that is not blank or a comment. A quoted value may continue on further lines.

    `separator` is `=` or `:`, or "" if the line assigns nothing. `value` has no quotes and no
    comment. `quote` is "" also if it is never closed. `trailing` follows the closing quote.
    """

    start: int
    name: str
    name_start: int
    separator: str
    quote: str
    value: str
    value_start: int
    trailing: str


def split_env_lines(text: str) -> Iterator[EnvLine]:
    """Yield the lines of an env file. In an unquoted value, a comment needs a blank before `#`."""
    for match in _LINE_RE.finditer(text):
        if match[0].startswith("#"):
            continue
        if match["quote"]:
            value = match["quoted"]
            value_start = match.start("quoted")
            trailing = match["rest"].partition("#")[0].strip()
        else:
            value_start = match.start("rest")
            trailing = ""
            comment = _COMMENT_RE.search(text, value_start, match.end())
            value = text[value_start : comment.start() if comment else match.end()].rstrip()
        yield EnvLine(
            start=match.start(),
            name=match["name"] or "",
            name_start=match.start("name"),
            separator=match["separator"] or "",
            quote=match["quote"] or "",
            value=value,
            value_start=value_start,
            trailing=trailing,
        )

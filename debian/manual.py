"""Generate the mill(1) man page from the commands' help texts."""

from __future__ import annotations

import gzip
import re
from collections.abc import Iterator
from pathlib import Path

import click

from reconciler.cli.helptext import list_visible_options, parse_help
from reconciler.cli.main import SECTIONS, cli

_HEAD = """\
.TH MILL 1
.SH NAME
mill \\- GitOps container orchestrator for small clusters
.SH SYNOPSIS
.B mill
[OPTIONS] COMMAND [ARGS]...
"""
_TAIL = """\
.SH FILES
/var/lib/mill: a node's data. ~/.config/mill/contexts.toml: clusters and tokens.
.SH SEE ALSO
/usr/share/doc/mill/index.md and the pages that it links to
"""


def write_manual(path: Path) -> None:
    """Write the gzipped man page. The output is reproducible."""
    path.parent.mkdir(parents=True)
    text = _HEAD + "\n".join(_render_sections()) + "\n" + _TAIL
    path.write_bytes(gzip.compress(text.encode(), mtime=0))


def _render_sections() -> Iterator[str]:
    for title, entries in SECTIONS.items():
        yield f".SH {title.upper()}"
        for name in entries:
            command = cli.get_command(click.Context(cli), name)
            assert command is not None
            yield from _render_command(f"mill {name}", command)


def _render_command(full_name: str, command: click.Command) -> Iterator[str]:
    context = click.Context(command, info_name=full_name)
    usage = " ".join(command.collect_usage_pieces(context))
    yield f".TP\n.B {_escape_roff(full_name)}\n{_escape_roff(usage)}"
    parsed = parse_help(command)
    for paragraph in (f"{parsed.summary}.", *parsed.paragraphs):
        yield f".br\n{_escape_roff(paragraph)}"
    for argument, text in parsed.arguments:
        yield f".br\n\\fI{_escape_roff(argument)}\\fR {_escape_roff(text)}"
    for spelling, text in list_visible_options(command):
        yield f".br\n\\fB{_escape_roff(spelling)}\\fR {_escape_roff(text)}"
    for line in ("Examples:", *parsed.examples):
        yield f".br\n{_escape_roff(line)}"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            if subcommand is not None:
                yield from _render_command(f"{full_name} {name}", subcommand)


def _escape_roff(text: str) -> str:
    """Escape text so that roff treats no line as a request and no dash as a hyphen."""
    escaped = re.sub(r"\s+", " ", text).replace("\\", "\\e").replace("-", "\\-")
    return "\\&" + escaped if escaped.startswith((".", "'")) else escaped

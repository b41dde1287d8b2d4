"""Every command mentioned in a hint or message exists and accepts the options shown."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import click
import pytest

from reconciler.cli.main import cli
from reconciler.cli.options import global_options
from tests.docs.pages import ROOT

PROSE_WORDS = frozenset(
    {
        "is",
        "itself",
        "makes",
        "node",
        "of",
        "on",
        "opened",
        "refuses",
        "restored",
        "says",
        "that",
        "would",
        "writes",
        "wrote",
        "{}",
    }
)
"""Words that follow `mill` when it names the program instead of starting a command."""
_MILL_COMMAND_RE = re.compile(
    r"(?<![\w/.-])mill(?! cluster CA)(?: +(?:--?[a-z][\w-]*|[a-z][\w-]*|[A-Z][A-Z_]*|\{\}))+"
)
_GLOBAL_FLAGS = {flag for option in global_options(hidden=False) for flag in option.opts}


def find_string_literals(source: str) -> Iterator[tuple[int, str]]:
    """Yield (line, text) for each string literal except docstrings.

    `{}` replaces f-string fields.
    """
    nodes = list(ast.walk(ast.parse(source)))
    docstring_ids = {
        id(node.value)
        for node in nodes
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    }
    fstring_part_ids = {
        id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values
    }
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            yield (
                node.lineno,
                "".join(
                    str(part.value) if isinstance(part, ast.Constant) else "{}"
                    for part in node.values
                ),
            )
        elif (
            isinstance(node, ast.Constant)
            and isinstance(node.value, str)
            and id(node) not in docstring_ids
            and id(node) not in fstring_part_ids
        ):
            yield node.lineno, node.value


def find_mentioned_commands() -> Iterator[tuple[str, str]]:
    for path in sorted((ROOT / "reconciler").rglob("*.py")):
        source = path.read_text()
        for line, text in find_string_literals(source) if "mill " in source else ():
            for call in _MILL_COMMAND_RE.findall(text):
                yield f"{path.relative_to(ROOT)}:{line}", call


def find_command_error(call: str) -> str:
    """Return an error for the first unknown command or option in `call`, or "" if there is none."""
    command: click.Command = cli
    options = _GLOBAL_FLAGS | {"--help", "--version", "-h"}
    for word in call.split()[1:]:
        if word.startswith("-"):
            if word not in options:
                return f"no option {word}"
        elif isinstance(command, click.Group):
            subcommand = command.get_command(click.Context(command), word)
            if subcommand is None:
                # `mill dev` is both a command and a group, so prose may follow it.
                is_prose = word in PROSE_WORDS if command is cli else command.invoke_without_command
                return "" if is_prose else f"no command {word}"
            command = subcommand
            options = options | {
                flag for param in command.params for flag in (*param.opts, *param.secondary_opts)
            }
    return ""


def test_commands_and_options_mentioned_in_messages_exist() -> None:
    calls = list(find_mentioned_commands())
    assert len(calls) > 50
    assert [
        f"{place}: {call}: {error}" for place, call in calls if (error := find_command_error(call))
    ] == []


@pytest.mark.parametrize(
    ("call", "error"),
    [
        ("mill git resume NAME", ""),
        ("mill git rseume NAME", "no command rseume"),
        ("mill token create --join --uses N", ""),
        ("mill token create --jion", "no option --jion"),
        ("mill resume", "no command resume"),
    ],
)
def test_unknown_command_or_option_is_detected(call: str, error: str) -> None:
    assert find_command_error(call) == error
    assert [
        match
        for _, text in find_string_literals(f'raise X(hint=f"do it with: {call}")')
        for match in _MILL_COMMAND_RE.findall(text)
    ] == [call]

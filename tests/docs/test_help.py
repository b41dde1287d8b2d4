"""Every command has complete help, and its examples are valid command lines."""

from __future__ import annotations

import re
import shlex
from itertools import takewhile
from pathlib import Path

import click
import pytest

from reconciler.cli.helptext import iter_all_commands, parse_help
from reconciler.cli.main import COMMANDS, EXAMPLES, cli

TREE = dict(iter_all_commands(cli))
MAX_SUMMARY_CHARS = 64
VERBS = """
    Add Allow Apply Approve Back Cancel Change Check Compile Convert Copy Create Delete Deploy
    Diagnose Discard
    Enable Export Fetch Find Format Forward Generate List List, Log Manage Mark Move Mute Open Pause
    Print Recover Release Register Remove Renew Replace Restore Resume Revoke Roll Run Save Send Set
    Show Simulate Start Stop Supply Switch Test Upgrade Upload Verify Wait
"""


def parse_example(example: str) -> str:
    """Parse a shell line as mill would, without running it, and return the command's full name."""
    tokens = shlex.split(example.removeprefix("sudo "), comments=True)
    program, *args = takewhile(lambda word: word not in ("<", ">", "|", "&&"), tokens)
    assert program == "mill"
    context = cli.make_context("mill", list(args))
    names = ["mill"]
    while isinstance(context.command, click.Group):
        # A group keeps the subcommand's name to itself, so find it with the group's parser.
        args = context.command.make_parser(context).parse_args(list(args))[1]
        if not args:
            break
        name, command, args = context.command.resolve_command(context, args)
        assert command is not None
        context = command.make_context(name, list(args), parent=context)
        names += [name] if name else []
    return " ".join(names)


@pytest.mark.parametrize("path", TREE)
def test_help_has_a_summary_and_describes_every_parameter(path: str) -> None:
    command, parsed = TREE[path], parse_help(TREE[path])
    assert parsed.summary.split()[0] in VERBS.split(), "start with a verb, or add it to VERBS"
    assert len(parsed.summary) <= MAX_SUMMARY_CHARS
    if (name := path.removeprefix("mill ")) in COMMANDS:
        assert COMMANDS[name][2] == parsed.summary
    described = {
        word for name, text in parsed.arguments if text for word in re.findall("[A-Z_]+", name)
    }
    for param in command.params:
        if isinstance(param, click.Option):
            assert param.hidden or (param.help or "")[:1].isupper(), param.opts
        else:
            metavar = param.make_metavar(click.Context(command))
            assert set(re.findall("[A-Z_]+", metavar)) <= described


@pytest.mark.parametrize("path", TREE)
def test_examples_parse_and_call_their_command(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # These are the files in examples whose existence click checks while it parses.
    (tmp_path / "shop").mkdir()
    (tmp_path / "receipts.jsonl").touch()
    monkeypatch.chdir(tmp_path)
    examples = [line for line in parse_help(TREE[path]).examples if line and line[0] != "#"]
    called = [parse_example(example) for example in examples]
    assert any(f"{name} ".startswith(f"{path} ") for name in called)


def test_examples_of_the_main_help_parse() -> None:
    assert [parse_example(example) for example, _ in EXAMPLES] == [
        "mill dev",
        "mill git add",
        "mill deploy",
        "mill logs",
        "mill help",
        "mill help",
        "mill docs",
    ]


@pytest.mark.parametrize(
    "example",
    [
        "mill deploi",
        "mill git show",
        "mill logs web --nosuch",
        "mill drain a b",
        "mill token create --role root",
    ],
)
def test_invalid_example_is_rejected(example: str) -> None:
    with pytest.raises(click.UsageError):
        parse_example(example)

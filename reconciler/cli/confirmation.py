"""Show what a command will do, and ask before it does that."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable

import click

from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict

_SHOWN_LINES_KEY = "mill.shown_lines"


def confirmation_options[Command: Callable[..., object]](command: Command) -> Command:
    """Add the options `--dry-run` and `--yes` to a command that asks on a terminal."""
    command = click.option("--yes", is_flag=True, help="Do not ask for confirmation")(command)
    return click.option("--dry-run", is_flag=True, help="Only show what would happen")(command)


def can_ask(settings: CliSettings) -> bool:
    """Return True if a user is at a terminal. Scripts are never asked."""
    return not settings.json and sys.stdin.isatty() and (sys.stdout.isatty() or sys.stderr.isatty())


def get_shown_lines() -> set[str]:
    """Return the lines already shown at a confirmation prompt, which need not be repeated."""
    context = click.get_current_context(silent=True)
    return context.meta.setdefault(_SHOWN_LINES_KEY, set()) if context else set()


def show_plan(lines: Iterable[str], *, to_stderr: bool = False) -> None:
    """Print a plan, whose warnings the deploy's output then need not repeat."""
    for line in lines:
        click.echo(line, err=to_stderr)
        if not to_stderr:
            get_shown_lines().add(line)


def confirm_plan(lines: Iterable[str], question: str) -> None:
    """Print a plan and ask a question. Raises Conflict unless the answer is yes."""
    to_stderr = not sys.stdout.isatty()
    show_plan(lines, to_stderr=to_stderr)
    if not click.confirm(f"  {question}", err=to_stderr):
        raise Conflict(
            "the action was not confirmed: nothing was changed", hint="to go ahead, answer y"
        )

"""Commands that are refused before they contact a cluster or change a file."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cli.conftest import CliRunner


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("rollback web --reason urgent", "--reason requires --hold"),
        ("dev --volumes", "--volumes requires --reset"),
        ("dev --repo . --watch .", "mutually exclusive"),
        ("dev --memory lots", "invalid --memory value"),
        ("dev --reset --data .", "is not a data directory of mill dev"),
        ("git approve app --commit=", "--commit is empty"),
        ("git approve app --off --dry-run", "--off cannot be combined with --dry-run"),
        ("git gate app --off --approval", "--off cannot be combined with other options"),
        ("git gate app --after staging --no-after", "cannot be combined with --no-after"),
        ("git gate app --after=", "--after is empty"),
        ("git gate app --approvers ada,", "--approvers contains an empty name"),
        ("git set app", "expected at least one option"),
        ("git set app --var a=1 --unset-var a", "both --var and --unset-var"),
        ("import --project Shop", "--project takes at most 40"),
        ("volume forget data", "--lost is required"),
        ("volume store /srv/backups --unset", "cannot be combined with a location"),
    ],
)
def test_refused_command_keeps_the_files(offline: CliRunner, line: str, message: str) -> None:
    notes = Path("notes.txt")
    notes.write_text("keep")
    result = offline(*line.split())
    assert result.code != 0
    assert message in result.err
    assert notes.read_text() == "keep"

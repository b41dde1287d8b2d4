"""Commands that are refused before they contact a cluster or change a file."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from reconciler.machine.installation import REQUIRED_PROGRAM_PACKAGES
from tests.cli.conftest import CliRunner

FILES = {"compose.yaml": "services: {}", "app.mill": ""}


def assert_refused(mill: CliRunner, line: str, message: str) -> None:
    for name, text in FILES.items():
        mill.write(name, text)
    with socket.socket() as closed:  # a command that is not refused must reach no real cluster
        closed.bind(("127.0.0.1", 0))
        mill.monkeypatch.setenv("MILL_ADDRESS", f"127.0.0.1:{closed.getsockname()[1]}")
        mill.monkeypatch.setenv("MILL_TOKEN", "t0ken")
        result = mill(*line.split())
    assert result.code != 0
    assert message in result.err
    assert {path.name: path.read_text() for path in Path().iterdir()} == FILES


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("rollback web --reason urgent", "--reason requires --hold"),
        ("validate compose.yaml", "compose.yaml is not a .mill file"),
        ("validate --var level", "invalid --var value 'level'"),
        ("git wait app --commit=", "expected 4 to 64 hexadecimal digits"),
        ("git wait app --commit abcd --timeout soon", "--timeout must be a duration"),
        (
            "git set app --privileged --no-privileged",
            "cannot be combined with --privileged",
        ),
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
    assert_refused(offline, line, message)


@pytest.mark.skipif(os.geteuid() != 0, reason="mill dev needs root")
@pytest.mark.programs(*REQUIRED_PROGRAM_PACKAGES)
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--volumes", "--volumes requires --reset"),
        ("--repo . --watch .", "mutually exclusive"),
        ("--repo .", "is not a git repository"),
        ("--memory lots", "invalid --memory value"),
        ("--memory 0", "--memory cannot be 0"),
        ("--base-port 65535", "is not in the range"),
        ("--reset --data .", "is not a data directory of mill dev"),
    ],
)
def test_refused_dev_command_keeps_the_files(
    offline: CliRunner, options: str, message: str
) -> None:
    assert_refused(offline, f"dev {options}", message)

"""A forked `mill` command behaves as the real program does."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli_fork_server import ROOT, forked_mill_argv


@pytest.mark.slow
def test_forked_command_has_the_output_and_exit_code_of_the_real_program(tmp_path: Path) -> None:
    (tmp_path / "bad.mill").write_text('service "web" { port = "é" }')
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    forked, real = (
        subprocess.run(
            [*mill, "validate", "bad.mill"], cwd=tmp_path, env=env, capture_output=True, check=False
        )
        for mill in (forked_mill_argv(), (sys.executable, "-m", "reconciler.cli.main"))
    )
    assert real.returncode == 2
    assert (forked.returncode, forked.stdout, forked.stderr) == (2, real.stdout, real.stderr)


@pytest.mark.slow
def test_forked_command_ends_when_its_client_is_killed(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "password")
    command = ["restore", "--from", str(tmp_path), "--password-file", str(tmp_path / "password")]
    with (
        subprocess.Popen([*forked_mill_argv(), *command], stdout=subprocess.PIPE) as client,
        (tmp_path / "password").open("w"),  # opens once the command waits for the password
    ):
        client.kill()
        client.communicate(timeout=60)  # the fork holds the pipe until it ends

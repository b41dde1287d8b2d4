"""The parts of `make soak` exist, and its runner handles failures and interrupts."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.runner.parallel import ROOT
from tests.runner.soak import build_parts, main, run_parts

INTERRUPTING_PART = """
import os, signal, time
try:
    os.kill(os.getppid(), signal.SIGTERM)
    while True:
        time.sleep(0.05)
finally:
    print("cleaned", "up")
"""
RUNNER_SCRIPT = """
import sys
from tests.runner import soak
soak.end_at_the_first_signal()
sys.exit(soak.run_parts({"a": [[sys.executable, "-c", sys.argv[1]]], "b": [["true"]]}))
"""


def test_every_part_refers_to_existing_modules_and_files() -> None:
    for name, commands in build_parts().items():
        arguments = [argument for command in commands for argument in command]
        modules = [a for a in arguments if a.startswith(("tests.", "debian."))]
        paths = [a for a in arguments if a.startswith(("tests/", "reconciler/"))]
        assert modules or paths, name
        for module in modules:
            path = ROOT / module.replace(".", "/")
            script = path / "__main__.py" if path.is_dir() else path.with_suffix(".py")
            assert '"__main__"' in script.read_text(), module
        for path in paths:
            assert list(ROOT.glob(path)), path


def test_failed_part_does_not_stop_the_others(capfd: pytest.CaptureFixture[str]) -> None:
    assert run_parts({"a": [["false"], ["echo", "unreachable"]], "b": [["true"]]}) == 1
    output = capfd.readouterr().out
    *_, first, second, verdict = output.splitlines()
    assert first.endswith("failed with exit code 1")
    assert second.endswith("passed")
    assert verdict.endswith('make soak PARTS="a"')
    assert "unreachable" not in output
    assert run_parts({"b": [["true"]]}) == 0


def test_sigterm_lets_the_running_part_clean_up_and_skips_the_rest() -> None:
    argv = [sys.executable, "-c", RUNNER_SCRIPT, INTERRUPTING_PART]
    result = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 130, result.stderr
    assert result.stdout.index("cleaned up") < result.stdout.index("interrupted")
    assert result.stdout.endswith('not run\nFAILED; rerun with: make soak PARTS="a b"\n')


def test_unknown_part_is_rejected_with_the_valid_names(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["disks"])
    assert "unknown part: disks. The parts are: seeds, " in capsys.readouterr().err

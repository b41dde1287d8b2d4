"""The parts of `make soak` exist, and its runner handles failures and interrupts."""

from __future__ import annotations

import subprocess
import sys

import pytest

from reconciler.version import VERSION
from tests.runner.parallel import ROOT
from tests.runner.soak import (
    FULL_SIZES,
    ConcurrentCommands,
    build_parts,
    describe_size,
    main,
    run_part,
    run_parts,
)
from tests.runner.soak_results import (
    END_MARKER,
    HEADING,
    PAGE,
    RESULTS_FILE,
    START_MARKER,
    PartResult,
    load_results,
    record_result,
    render_page,
)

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


@pytest.mark.slow
def test_skipped_test_is_part_of_the_result(tmp_path):
    test = tmp_path / "test_skip.py"
    test.write_text("import pytest\ndef test_skip(): pytest.skip()\n")
    (command,) = build_parts()["recovery"]
    assert run_part([[*command[:-1], str(test)]]) == "passed, with 1 of its tests skipped"


@pytest.mark.slow
def test_failed_part_names_its_failed_tests(tmp_path):
    test = tmp_path / "test_two.py"
    test.write_text("def test_good(): pass\ndef test_bad(): assert False\n")
    (command,) = build_parts()["recovery"]
    result = run_part([[*command[:-1], str(test)]])
    assert result.startswith("failed in 1 of its tests: ")
    assert result.endswith("::test_bad`")


def test_concurrent_commands_all_run_although_one_fails(tmp_path, capfd):
    pipe = str(tmp_path / "pipe")
    subprocess.run(["mkfifo", pipe], check=True)
    commands = [["false"], ["cat", pipe], ["sh", "-c", 'echo $((6 * 7)) >"$0"', pipe]]
    assert run_part(ConcurrentCommands(commands)) == "failed with exit code 1"
    assert "42\n" in capfd.readouterr().out


@pytest.mark.slow
def test_sigterm_lets_the_running_part_clean_up_and_skips_the_rest() -> None:
    argv = [sys.executable, "-c", RUNNER_SCRIPT, INTERRUPTING_PART]
    result = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 130, result.stderr
    assert result.stdout.index("cleaned up") < result.stdout.index("interrupted")
    assert result.stdout.endswith('not run\nFAILED; rerun with: make soak PARTS="a b"\n')


@pytest.mark.slow
def test_unknown_part_is_rejected_with_the_valid_names(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["disks"])
    assert "unknown part: disks. The parts are: seeds, " in capsys.readouterr().err


@pytest.mark.slow
def test_size_changes_only_its_own_part_and_is_stated():
    full = build_parts()
    smaller = build_parts(dict.fromkeys(FULL_SIZES, 1))
    assert {name for name in full if full[name] != smaller[name]} == set(FULL_SIZES)
    assert describe_size("seeds", {"seeds": 500}) == "500 of 10,000 seeds"
    assert describe_size("seeds", {}) == "10,000 seeds"


@pytest.mark.slow
@pytest.mark.parametrize("argument", ["vm=2", "seeds=0", "seeds=many"])
def test_invalid_size_is_rejected(argument, capsys):
    with pytest.raises(SystemExit, match="2"):
        main([argument])
    assert f"invalid size: {argument}" in capsys.readouterr().err


def test_table_shows_the_last_results_of_one_version_and_names_the_other_parts(tmp_path):
    (tmp_path / RESULTS_FILE).parent.mkdir(parents=True)
    (tmp_path / RESULTS_FILE).write_text("{}")
    (tmp_path / PAGE).write_text(f"before\n{START_MARKER}{END_MARKER}\nafter\n")
    record_result(tmp_path, "abcd", "c", PartResult("passed", "0.9", "old", "full"))
    commands = {"a": [["true"]], "b": [["true"]]}

    durations = {}

    def record(name, result, duration):
        durations[name] = str(duration)
        record_result(
            tmp_path, "abcd", name, PartResult(result, "1.0", "abc", "full", str(duration))
        )

    run_parts(commands, record)
    run_parts({"b": [["false"]]}, record)
    assert (tmp_path / PAGE).read_text() == (
        f"before\n{START_MARKER}\n\nThese parts ran on 1.0:\n\n{HEADING}\n"
        f"| `a` | passed | `abc` | full | {durations['a']} |\n"
        f"| `b` | **failed with exit code 1** | `abc` | full | {durations['b']} |\n"
        f"\nThese parts have not run on 1.0: `c`, `d`.\n\n{END_MARKER}\nafter\n"
    )


def test_page_shows_the_recorded_results_of_this_version():
    page = (ROOT / PAGE).read_text()
    assert page == render_page(page, build_parts(), load_results(ROOT), VERSION), (
        "run: python -m tests.runner.soak --write-table"
    )

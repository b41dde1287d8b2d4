"""How `make test` handles lanes that pass, fail, are flaky or abort. Runs real pytest processes."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.runner.parallel import (
    CLUSTER_LANES,
    ROOT,
    Lane,
    build_lanes,
    next_lane,
    order_lanes,
    run,
    run_and_store_timings,
    select_lanes,
)
from tests.runner.timings import load_timings
from tests.support.requirements import NO_PRIVILEGES

PASSING_TEST = "def test_good(): pass\n"
FLAKY_TEST_TEMPLATE = '''
from pathlib import Path
import pytest

{mark}
@pytest.mark.parametrize("name", {names})
def test_once(name):
    """Fails the first time."""
    with Path(name).open("a") as runs:
        runs.write("x")
    if Path(name).read_text() == "x":
        raise TimeoutError("no response")
'''


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # starts five times as fast
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n  stored_data: guards stored data\n")
    (tmp_path / "test_good.py").write_text(PASSING_TEST)
    return tmp_path


def run_with_passing_lane(root: Path, text: str, timeout_s: float = 60.0) -> int:
    """Run a lane with `text` as its test file, in parallel with a passing lane."""
    (root / "test_other.py").write_text(text)
    return run(
        [Lane("good", ["test_good.py"]), Lane("other", ["test_other.py"])],
        ["-p", "no:cacheprovider"],
        root=root,
        timeout_s=timeout_s,
    )


def output_lines(capfd: pytest.CaptureFixture[str]) -> list[str]:
    return capfd.readouterr().out.splitlines()


@pytest.mark.soak
def test_passing_run_prints_lane_durations_and_summary(
    root: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert (
        run_with_passing_lane(
            root, PASSING_TEST + "def test_slow():\n    import time; time.sleep(0.02)\n"
        )
        == 0
    )
    lines = output_lines(capfd)
    assert lines[-1].startswith("passed: 3 tests in ")
    assert [line.split(" in ")[0] for line in lines[-3:-1]] == [
        "good: passed; 1 tests",
        "other: passed; 2 tests",
    ]
    assert any("slowest" in line for line in lines)
    assert any(line.endswith("call     test_other.py::test_slow") for line in lines)


@pytest.mark.soak
def test_timings_include_child_processes_and_order_the_next_run(root: Path) -> None:
    (root / "test_busy.py").write_text(
        "import subprocess, sys\n"
        "def test_first(): pass\n"
        "def test_busy():\n"
        "    loop = 'import time\\nwhile time.process_time() < 0.3: pass'\n"
        "    subprocess.run([sys.executable, '-c', loop], check=True)\n"
    )
    lanes = [Lane("good", ["test_good.py"]), Lane("busy", ["test_busy.py"])]
    assert run_and_store_timings(lanes, ["-p", "no:cacheprovider"], root) == 0
    timings = load_timings(root)
    assert timings["test_busy.py::test_busy"].cpu_s >= 0.25
    ordered = order_lanes([*lanes, Lane("new", []), Lane("machines", [])], timings)
    assert [lane.name for lane in ordered] == ["machines", "new", "busy", "good"]


@pytest.mark.soak
def test_failure_that_passes_in_isolation_is_reported_as_flaky(
    root: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_with_passing_lane(root, FLAKY_TEST_TEMPLATE.format(mark="", names=["a", "b"])) == 0
    lines = output_lines(capfd)
    assert lines[-1].startswith("passed: ")
    assert lines[-5:-1:2] == [
        f"flaky, passed in isolation: test_other.py::test_once[{name}]" for name in "ab"
    ]
    assert lines[-2].startswith("  test_other.py:12: TimeoutError: no response")


FAILS_ONCE_TEMPLATE = """
import subprocess
from pathlib import Path
import pytest

def first_run():
    return Path("runs").read_text() == "x"

def fail_and_time_out_in_cleanup():
    try:
        raise AssertionError("a write was lost")
    finally:
        raise TimeoutError

def throw(error):
    raise error

@pytest.fixture
def cluster():
    with Path("runs").open("a") as runs:
        runs.write("x")
    if first_run():
        {setup}
    yield
    if first_run():
        {teardown}

def test_once(cluster):
    if first_run():
        {call}
"""


@pytest.mark.parametrize(
    ("directory", "steps", "is_retried"),
    [
        ("api", {"call": "throw(subprocess.TimeoutExpired('mill', 1))"}, True),
        ("raft", {"setup": "throw(OSError('address in use'))"}, True),
        ("api", {"call": "assert 200 == 403"}, False),
        ("api", {"call": "pytest.fail('DID NOT RAISE')"}, False),
        ("api", {"call": "throw(KeyError('the secret is gone'))"}, False),
        ("api", {"call": "fail_and_time_out_in_cleanup()"}, False),
        ("api", {"call": "throw(ExceptionGroup('', [TimeoutError(), KeyError()]))"}, False),
        ("api", {"call": "throw(TimeoutError())", "teardown": "assert not 'lost'"}, False),
        ("api", {"setup": "assert not 'lost'"}, False),
        ("raft", {"call": "throw(TimeoutError('the write never appeared'))"}, False),
    ],
)
@pytest.mark.soak
def test_only_timeouts_and_setup_errors_are_retried(
    directory: str, steps: dict[str, str], is_retried: bool, root: Path
) -> None:
    path = root / "tests" / directory / "test_once.py"
    path.parent.mkdir(parents=True)
    steps = {"setup": "pass", "call": "pass", "teardown": "pass"} | steps
    path.write_text(FAILS_ONCE_TEMPLATE.format(**steps))
    lane = Lane("other", [str(path.relative_to(root))])
    code = run([lane], ["-p", "no:cacheprovider"], root=root)
    assert (code, (root / "runs").read_text()) == ((0, "xx") if is_retried else (1, "x"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mark", "names"),
    [
        pytest.param("", ["a", "b", "c"], id="three at once"),
        pytest.param("@pytest.mark.stored_data", ["a"], id="one that guards stored data"),
    ],
)
def test_many_failures_or_stored_data_failures_are_not_retried(
    mark: str, names: list[str], root: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_with_passing_lane(root, FLAKY_TEST_TEMPLATE.format(mark=mark, names=names)) == 1
    assert output_lines(capfd)[-1].startswith("FAILED: ")
    assert [(root / name).read_text() for name in names] == ["x"] * len(names)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("def test_bad(): assert False", "1 failed; 1 tests"),
        (PASSING_TEST + "def test_ends(): import os; os._exit(0)", "aborted after 1 of 2 tests"),
        ("def test_dies(): import os; os.kill(os.getpid(), 9)", "aborted with exit code -9"),
        ("def test_hangs(): import time; time.sleep(60)", "timed out after "),
        ("import nothing_of_that_name", "aborted with exit code 2"),
        ("", "found no tests"),
    ],
    ids=["fails", "ends early", "is killed", "hangs", "cannot be read", "is empty"],
)
def test_run_fails_if_a_lane_fails_or_aborts(
    text: str, why: str, root: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run_with_passing_lane(root, text, timeout_s=5.0 if "hangs" in text else 60.0) == 1
    lines = output_lines(capfd)
    assert lines[-1].startswith("FAILED: ")
    assert any(line.startswith(f"other: {why}") for line in lines[-5:])


@pytest.mark.soak
def test_summary_lists_skipped_tests_with_their_reason(
    root: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    text = (
        "import pytest\n@pytest.mark.parametrize('n', [1, 2])\ndef test(n): pytest.skip('no GPU')"
    )
    assert run_with_passing_lane(root, text) == 0
    assert capfd.readouterr().out.splitlines()[-2] == "skipped: no GPU: 2 in test_other.py"


@pytest.mark.slow
@pytest.mark.parametrize(("ci", "code"), [("", 0), ("true", 1)])
def test_last_line_counts_skips_for_privileges_which_fail_in_ci(
    root: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    ci: str,
    code: int,
) -> None:
    monkeypatch.setenv("CI", ci)
    text = f"import pytest\ndef test(): pytest.skip('{NO_PRIVILEGES}root')"
    assert run_with_passing_lane(root, text) == code
    assert "1 skipped: 1 cannot run containers without root" in output_lines(capfd)[-1]


@pytest.mark.slow
def test_lanes_keep_temporary_files_apart_and_leave_none(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = root / "shared"
    shared.mkdir()
    monkeypatch.setenv("TMPDIR", str(shared))
    text = "def test(tmp_path): print(tmp_path.parent, file=open('used', 'a'))"
    (root / "test_good.py").write_text(text)
    assert run_with_passing_lane(root, text) == 0
    first, second = map(Path, (root / "used").read_text().splitlines())
    assert first != second
    assert not any(path.exists() for path in (first, second))
    assert not list(shared.iterdir())


def test_lanes_are_selected_by_name_and_unknown_name_lists_them() -> None:
    lanes = build_lanes()
    assert select_lanes(lanes, "") == lanes
    assert [lane.name for lane in select_lanes(lanes, "edge, git")] == ["git", "edge"]
    with pytest.raises(SystemExit, match=r"no lane is named egde; the lanes are .* edge\b"):
        select_lanes(lanes, "git egde")


@pytest.mark.soak
def test_summary_shows_where_a_lane_crashed(root: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert (
        run_with_passing_lane(root, "import ctypes\ndef test_crashes():\n    ctypes.string_at(0)\n")
        == 1
    )
    lane, why, _ = output_lines(capfd)[-3:]
    assert lane.startswith("other: aborted with exit code -11")
    assert why.startswith("  Segmentation fault: __init__.py:")
    assert " < test_other.py:3 < " in why


SLOW_CLEANUP_TEMPLATE = """
import os, time, pytest

@pytest.fixture
def made():
    yield
    while not os.path.exists("asked again"):
        time.sleep(0.01)
    os.rmdir("made by {name}")

def test_holds(made):
    os.mkdir("made by {name}")  # only now has pytest registered the cleanup
    time.sleep(60)
"""
RUNNER_SCRIPT = """
from pathlib import Path
from tests.runner import parallel
parallel.end_at_the_first_signal()
parallel.run([parallel.Lane(name, [f"test_{name}.py"]) for name in ("one", "two")],
             ["-p", "no:cacheprovider"], root=Path.cwd())
"""


@pytest.mark.soak
def test_ctrl_c_stops_all_lanes_and_second_one_does_not_interrupt_cleanup(root: Path) -> None:
    markers = [root / f"made by {name}" for name in ("one", "two")]
    for name in ("one", "two"):
        (root / f"test_{name}.py").write_text(SLOW_CLEANUP_TEMPLATE.format(name=name))
    with subprocess.Popen(
        [sys.executable, "-c", RUNNER_SCRIPT],
        cwd=root,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    ) as running:
        assert running.stdout is not None
        while not all(marker.exists() for marker in markers):
            assert running.poll() is None
            time.sleep(0.01)
        running.send_signal(signal.SIGINT)
        assert any(line.startswith("stopping: ") for line in running.stdout)
        running.send_signal(signal.SIGINT)
        (root / "asked again").touch()
        running.stdout.read()
    assert running.returncode
    assert not any(marker.exists() for marker in markers)


@pytest.mark.parametrize(("cores", "lanes", "clusters"), [(1, 3, 2), (2, 5, 3), (3, 7, 4)])
def test_cluster_lanes_are_limited_by_the_cores_and_other_lanes_fill_remaining_slots(
    cores: int, lanes: int, clusters: int
) -> None:
    waiting, running = build_lanes(), []
    while lane := next_lane(waiting, running, cores):
        waiting.remove(lane)
        running.append(lane)
    assert len(running) == lanes
    assert sum(lane.name in CLUSTER_LANES for lane in running) == clusters
    assert next_lane(waiting, running[1:], cores).name in CLUSTER_LANES
    assert next_lane(waiting, running[:-1], cores).name not in CLUSTER_LANES


def test_every_test_file_is_in_exactly_one_lane() -> None:
    seen = Counter[Path]()
    for lane in build_lanes():
        ignored = {
            file
            for target in lane.targets
            if target.startswith("--ignore=")
            for file in _test_files(target.removeprefix("--ignore="))
        }
        for target in lane.targets:
            if not target.startswith("--"):
                seen.update(_test_files(target) - ignored)
    assert seen == Counter((ROOT / "tests").rglob("test_*.py"))


def _test_files(target: str) -> set[Path]:
    path = ROOT / target
    return {path} if path.is_file() else {*path.rglob("test_*.py")}

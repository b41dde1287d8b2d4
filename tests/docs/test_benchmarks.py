"""`make bench` publishes the figures of one run, and leaves nothing running."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bench import figures, tables
from bench.figures import Figure
from tests.docs.pages import read_table

ROOT = Path(__file__).parents[2]
RUNNER = """
import os, pathlib, sys
from bench.cleanup import run_and_clean_up, treat_termination_as_interrupt
treat_termination_as_interrupt()
sys.exit(run_and_clean_up([sys.executable, "-c", sys.argv[1]], pathlib.Path(), os.environ))
"""
CARELESS_BENCHMARK = """
import os, signal, subprocess, tempfile
daemon = subprocess.check_output("setsid sleep 600 >/dev/null 2>&1 & echo $!", shell=True)
print(os.getpid(), int(daemon), tempfile.mkdtemp(), flush=True)
signal.pause()
"""


def test_readme_repeats_figures_of_the_benchmark_page():
    published = {
        (row["what"], row[second], row.get("compared with", ""))
        for second in ("mill", "measured")
        for row in read_table("docs/internals/benchmarks.md", "what", second)
    }
    headlines = {tuple(row.values()) for row in read_table("README.md", "what", "mill")}
    assert headlines
    assert headlines <= published


def test_every_benchmark_with_a_headline_has_a_place_in_the_readme():
    with_headline = {
        path.stem.removesuffix("_report")
        for path in (ROOT / "bench").glob("*.py")
        if "for_readme(" in path.read_text() or "in_readme=" in path.read_text()
    }
    assert with_headline - {"figures"} <= set(tables.README_ORDER)


def test_published_figures_replace_only_the_generated_tables(tmp_path, monkeypatch):
    (tmp_path / "docs/internals").mkdir(parents=True)
    for page in ("README.md", "docs/internals/benchmarks.md"):
        shutil.copy(ROOT / page, tmp_path / page)
    monkeypatch.setenv(figures.FIGURES_FILE_ENV, str(tmp_path / "figures"))
    slower = figures.compare_durations("a deploy", [0.3, 0.5, 0.4], "`ctr`", [0.2] * 3, "1.3")
    figures.publish(figures.for_readme(slower))
    figures.publish(Figure("memory", "80 MB"))

    tables.write_tables(
        tmp_path, "Commit `abc`.", {"deploy": figures.load_figures(tmp_path / "figures")}
    )

    manual = (tmp_path / "docs/internals/benchmarks.md").read_text()
    assert (
        "| a deploy | 400 ms | `ctr`: 200 ms | 2.00 (1.50\u20132.50) | 1.3 | `deploy` |" in manual
    )
    assert "| memory | 80 MB | | `deploy` |" in manual
    assert "Commit `abc`." in manual
    readme, before = ((root / "README.md").read_text() for root in (tmp_path, ROOT))
    assert f"|\n| a deploy | 400 ms | `ctr`: 200 ms |\n\n{tables.END_MARKER}" in readme
    assert readme.partition(tables.START_MARKER)[0] == before.partition(tables.START_MARKER)[0]
    assert readme.partition(tables.END_MARKER)[2] == before.partition(tables.END_MARKER)[2]


@pytest.mark.parametrize(
    ("victim", "stop_signal"),
    [("runner", signal.SIGINT), ("runner", signal.SIGTERM), ("benchmark", signal.SIGKILL)],
)
def test_stopped_benchmark_leaves_no_daemon_and_no_directory(victim, stop_signal):
    with subprocess.Popen(
        [sys.executable, "-c", RUNNER, CARELESS_BENCHMARK],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    ) as runner:
        benchmark, daemon, directory = runner.stdout.readline().split()
        assert Path("/proc", daemon).exists()
        os.kill(runner.pid if victim == "runner" else int(benchmark), stop_signal)
        assert runner.wait() != 0
    assert not Path("/proc", benchmark).exists()
    assert not Path("/proc", daemon).exists()
    assert not Path(directory).parent.exists()


@pytest.mark.parametrize(
    ("measured", "ratio", "target", "is_missed"),
    [
        ("5.70 s", "1.38 (1.28 to 1.41)", "1.3", True),
        ("428 ms", "1.30 (1.13 to 1.49)", "1.3", False),
        ("5.70 s", "9.99", "", False),
        ("132 MiB/s", "0.45", "at least 0.5", True),
        ("162 MiB/s", "0.58", "at least 0.5", False),
        ("1.64 s", "1.10", "1.15, and 2 s", False),
        ("2.01 s", "1.10", "1.15, and 2 s", True),
        ("326 ms", "", "2 s", False),
        ("1.20 s", "", "100 ms", True),
        ("5.3 % of a core", "", "5 %", True),
        ("0 of 5,586", "", "0", False),
        ("1,001 of 5,586", "", "0", True),
    ],
)
def test_figure_knows_whether_it_misses_its_target(measured, ratio, target, is_missed):
    assert Figure("what", measured, ratio=ratio, target=target).misses_target == is_missed

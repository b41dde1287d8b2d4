"""`make bench` counts every round, gives only supported verdicts, and leaves nothing running."""

import os
import random
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bench import __main__ as runner_main
from bench import tables
from bench.figures import COUNT, EXIT_SKIPPED, ROUNDS_FILE_ENV, Baseline, Figure, Round
from bench.store import ROUNDS_FILE, SUCCESS_FILE, RoundStore
from bench.verdicts import estimate_median, summarize
from tests.docs.pages import read_page, read_table

ROOT = Path(__file__).parents[2]
PAGE = "docs/internals/benchmarks.md"
OTHERS_PAGE = "bench/README.md"
SCRIPTED_BENCHMARK = """
import os
figure = '{"what": "a deploy", "unit": "s", "limit": 2}'
*values, exit_code = os.environ[__spec__.name.removeprefix("bench.")].split()
with open(os.environ["MILL_BENCH_ROUNDS_FILE"], "a") as file:
    file.writelines(f'{{"figure": {figure}, "measured": {value}}}\\n' for value in values)
    file.write('{"figure": ' * int(exit_code))
raise SystemExit(int(exit_code))
"""
"""Records the values in the environment variable of its name, and exits with the last one."""
LIST_HEADLINES = """
import importlib
from bench.runs import BENCHMARKS
from bench.figures import Figure
for name in BENCHMARKS:
    for value in vars(importlib.import_module(f"bench.{name}")).values():
        if isinstance(value, Figure) and value.is_headline:
            print(value.what)
"""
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
    page, headlines = read_page(PAGE), read_table("README.md", "what", "mill")
    assert headlines
    for row in headlines:
        cells = (f"| {row['mill']} ", f"| {row['compared with']} | {row['ratio']} ")
        assert re.search(".*".join(map(re.escape, cells)), page), row
        assert len(row["what"]) <= 40


def test_benchmarks_import_and_have_fifteen_headlines_without_mills_own_terms():
    # In another process, because a benchmark may change the product's constants.
    output = subprocess.check_output([sys.executable, "-c", LIST_HEADLINES], cwd=ROOT, text=True)
    assert len(set(output.splitlines())) == 15
    assert not re.findall(r"\b(?:bake|watch|alloc\w*|edge|ledger|source)\b", output)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["kamal", "kamal_memory"])
def test_kamal_benchmark_is_skipped_and_names_its_missing_tools(name, tmp_path):
    env = os.environ | {ROUNDS_FILE_ENV: "", "MILL_BENCH_KAMAL_ROOT": str(tmp_path)}
    env.pop("MILL_BENCH_KAMAL_PROXY", None)
    argv = [sys.executable, "-m", f"bench.{name}"]
    result = subprocess.run(argv, cwd=ROOT, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == EXIT_SKIPPED
    assert f"kamal in {tmp_path}" in result.stdout
    assert "MILL_BENCH_KAMAL_PROXY" in result.stdout


def commit_all(root):
    identity = ["-c", "user.name=t", "-c", "user.email=t@example.com", "-c", "commit.gpgsign=false"]
    for command in (["init"], ["add", "."], [*identity, "commit", "-m", "change"]):
        subprocess.run(["git", *command], cwd=root, check=True, capture_output=True)


@pytest.fixture
def checkout(tmp_path):
    """A repository with the pages, a product, and the benchmarks `one` and `two`."""
    for directory in ("docs/internals", "reconciler", "bench"):
        (tmp_path / directory).mkdir(parents=True)
    for page in ("README.md", PAGE, OTHERS_PAGE):
        shutil.copy(ROOT / page, tmp_path / page)
    for file in ("reconciler/node.py", "bench/__init__.py", "bench/helper.py"):
        (tmp_path / file).write_text("")
    (tmp_path / "bench/one.py").write_text("from bench import helper" + SCRIPTED_BENCHMARK)
    (tmp_path / "bench/two.py").write_text(SCRIPTED_BENCHMARK)
    commit_all(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    ("count", "ranks"),
    [(1, None), (5, None), (6, (1, 6)), (8, (1, 8)), (9, (2, 8)), (20, (6, 15)), (100, (40, 61))],
)
def test_interval_has_the_ranks_of_the_sign_test(count, ranks):
    assert estimate_median(random.Random(0).sample(range(1, count + 1), count)).interval == ranks


@pytest.mark.parametrize("count", [6, 15, 40])
def test_interval_contains_the_median_of_a_skewed_distribution_in_95_percent_of_runs(count):
    rng = random.Random(count)
    runs = [estimate_median(rng.lognormvariate(0, 2) for _ in range(count)) for _ in range(2000)]
    assert 0.95 <= sum(run.interval[0] <= 1 <= run.interval[1] for run in runs) / len(runs) < 0.99


@pytest.mark.parametrize(
    ("values", "at_most_2", "at_least_2"),
    [
        ([1] * 6, "met", "missed"),
        ([3] * 6, "missed", "met"),
        ([2] * 6, "met", "met"),
        ([3] * 5, "undecided", "undecided"),
        ([1] * 5 + [3], "undecided", "undecided"),
        ([1] * 8 + [3], "met", "missed"),
    ],
)
def test_verdict_needs_the_whole_interval_on_one_side(values, at_most_2, at_least_2):
    baselines = (Baseline("a", max_ratio=2), Baseline("b", min_ratio=2), Baseline("c"))
    figure = Figure("what", "s", baselines, limit=20)
    (summary,) = summarize(Round(figure, 10 * value, (10, 10, 10)) for value in values)
    assert summary.verdicts == [at_most_2, at_most_2, at_least_2]


def test_ratio_is_taken_within_each_round_so_that_a_slow_period_cancels():
    figure = Figure("what", "s", (Baseline("a", max_ratio=1.3), Baseline("absent", max_ratio=1)))
    (summary,) = summarize(Round(figure, 1.25 * 2**n, (2**n, None)) for n in range(6))
    assert summary.comparisons[0].ratio.interval == (1.25, 1.25)
    assert summary.verdicts == ["met", "undecided"]


@pytest.mark.parametrize(
    ("counts", "attempts", "verdict"),
    [([0], 10, "met"), ([1] + [0] * 50, 10, "missed"), ([0], 0, "undecided")],
)
def test_counts_add_up_over_all_rounds(counts, attempts, verdict):
    figure = Figure("failed requests", COUNT, limit=0)
    (summary,) = summarize(Round(figure, count, attempts=attempts) for count in counts)
    assert summary.verdicts == [verdict]


def run_bench(checkout, *arguments, **scripts):
    """Run `python -m bench` in another process, because it kills all its children afterwards."""
    code = (
        f"import pathlib, sys, {runner_main.__name__} as m\n"
        "sys.exit(m.main(sys.argv[2:], m.RoundStore(pathlib.Path(sys.argv[1])), ['one', 'two']))"
    )
    argv = [sys.executable, "-c", code, checkout, *arguments]
    return subprocess.run(argv, cwd=ROOT, env=os.environ | scripts, check=False).returncode


@pytest.mark.soak
def test_repeat_adds_rounds_and_cannot_hide_a_miss_or_a_crash(checkout):
    assert run_bench(checkout, one="3 3 3 3 3 3 1", two="1 1 1 1 1 1 0") == 1
    page = (checkout / OTHERS_PAGE).read_text()
    assert "| at most 2 s: **missed** | 6 | `one` |" in page
    assert "| at most 2 s: met | 6 | `two` |" in page

    assert run_bench(checkout, "--resume", one="1 1 1 1 1 1 0") == 0
    page = (checkout / OTHERS_PAGE).read_text()
    assert "| at most 2 s: undecided | 12 | `one` |" in page
    assert "| at most 2 s: met | 6 | `two` |" in page
    assert "Repeated runs: `one` 1.\nFailed or interrupted: `one` 1." in page

    assert run_bench(checkout, "one", one="3 " * 20 + "0") == 1
    assert "| at most 2 s: **missed** | 32 | `one` |" in (checkout / OTHERS_PAGE).read_text()


@pytest.mark.slow
def test_results_of_other_benchmarks_are_published_if_one_is_skipped(checkout):
    (checkout / "bench/one.py").write_text(f"raise SystemExit({EXIT_SKIPPED})")
    assert run_bench(checkout, two="1 1 1 1 1 1 0") == 0
    assert "| at most 2 s: met | 6 | `two` |" in (checkout / OTHERS_PAGE).read_text()


def test_rounds_are_kept_until_the_product_or_the_benchmark_changes(checkout):
    def count_runs():
        results = map(RoundStore(checkout).load_results, ("one", "two"))
        return [(item.runs, item.uncounted_runs) for item in results]

    for name in ("one", "two"):
        RoundStore(checkout).begin_run(name)
    RoundStore(checkout).begin_run("two", is_trial=True)
    (checkout / "README.md").write_text("new")
    commit_all(checkout)
    assert count_runs() == [(1, 0), (1, 1)]
    (checkout / "bench/helper.py").write_text("SIZE = 2")
    assert count_runs() == [(0, 1), (1, 1)]
    (checkout / "reconciler/node.py").write_text("SIZE = 2")
    assert count_runs() == [(0, 0), (0, 0)]


def test_pages_give_each_figure_once_and_keep_their_other_text(checkout, monkeypatch):
    store = RoundStore(checkout)
    run = store.begin_run("one")
    monkeypatch.setenv(ROUNDS_FILE_ENV, str(run / ROUNDS_FILE))
    baselines = (Baseline("Swarm"), Baseline("`ctr`", max_ratio=1.3))
    for seconds in (0.3, 0.4, 0.4, 0.4, 0.4, 0.5):
        Figure("failed requests", COUNT, limit=0).record_count(0, among=500)
        Figure("a deploy", "s", baselines, is_headline=True).record(seconds, 2.0, 0.2)
    (run / SUCCESS_FILE).touch()

    tables.write_tables(checkout, "abc", [store.load_results("one")])

    page = (checkout / PAGE).read_text().replace("\u2013", "-")
    assert (
        "| a deploy | 400 ms (300-500) | Swarm: 2.00 s | 0.20 (0.15-0.25) | | 6 | `one` |\n"
        "| | | `ctr`: 200 ms | 2.00 (1.50-2.50) | ratio at most 1.3: **missed** | 6 | |\n"
    ) in page
    others = (checkout / OTHERS_PAGE).read_text()
    assert (page + others).count("400 ms") == 1
    assert "| failed requests | 0 of 3,000 | | | 0: met | 6 | `one` |" in others
    assert "1 met, 1 missed, 0 undecided" in others
    assert "commit `abc`" in page
    assert "commit `abc`" in others
    readme, before = ((root / "README.md").read_text() for root in (checkout, ROOT))
    assert f":|\n| a deploy | 400 ms | Swarm: 2.00 s | 0.20 |\n\n{tables.END_MARKER}" in readme
    assert readme.partition(tables.START_MARKER)[0] == before.partition(tables.START_MARKER)[0]
    assert readme.partition(tables.END_MARKER)[2] == before.partition(tables.END_MARKER)[2]


@pytest.mark.parametrize(
    ("victim", "stop_signal"),
    [("runner", signal.SIGINT), ("runner", signal.SIGTERM), ("benchmark", signal.SIGKILL)],
)
@pytest.mark.soak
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

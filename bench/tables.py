"""Write the stored figures into `docs/internals/benchmarks.md` and the two READMEs."""

from __future__ import annotations

import os
import platform
import re
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from bench.figures import COUNT
from bench.store import BenchmarkResults
from bench.verdicts import Comparison, Estimate, Summary, Verdict
from reconciler.version import VERSION

ROOT = Path(__file__).resolve().parents[1]
START_MARKER = "<!-- `make bench` writes from here -->"
END_MARKER = "<!-- to here -->"
README_ROWS = 9
_GENERATED_RE = re.compile(f"{re.escape(START_MARKER)}.*?{re.escape(END_MARKER)}", re.DOTALL)


def write_tables(root: Path, commit: str, results: Sequence[BenchmarkResults]) -> None:
    """Replace the generated parts of the three pages."""
    figures = [(item.name, summary) for item in results for summary in item.summaries]
    headlines = [(name, summary) for name, summary in figures if summary.figure.is_headline]
    others = [(name, summary) for name, summary in figures if not summary.figure.is_headline]
    verdicts = Counter(verdict for _, summary in figures for verdict in summary.verdicts)
    origin = (
        f"Version {VERSION}, commit `{commit}`, on {time.strftime('%Y-%m-%d')}.\n"
        f"Machine: {describe_machine()}."
    )
    targets = (
        f"Targets of all figures: {verdicts['met']} met, {verdicts['missed']} missed, "
        f"{verdicts['undecided']} undecided.{_describe_runs(results)}"
    )
    for page, sections in (
        ("docs/internals/benchmarks.md", ("## Main figures", format_figures(headlines), origin)),
        ("bench/README.md", ("## Other figures", format_figures(others), origin, targets)),
    ):
        _replace_generated_part(root / page, "\n\n".join(sections))
    table = _format_table(
        "| what | mill | compared with | ratio |\n|---|--:|---|--:|",
        _format_readme_rows([summary for _, summary in headlines]),
    )
    cores = len(os.sched_getaffinity(0))
    _replace_generated_part(
        root / "README.md", f"Measured with version {VERSION} on {cores} cores.\n\n{table}"
    )


def format_figures(figures: Iterable[tuple[str, Summary]]) -> str:
    """Format a table of figures, each of which is given with the name of its benchmark."""
    return _format_table(
        "| what | mill | compared with | ratio | target | rounds | `bench.` |\n"
        "|---|--:|---|--:|---|--:|---|",
        (row for name, summary in figures for row in _format_rows(name, summary)),
    )


def _format_rows(name: str, summary: Summary) -> Iterator[Sequence[str]]:
    """Yield a row for each baseline. Only the first has mill's value, which is given once."""
    figure, measured = summary.figure, _format_measured(summary)
    if figure.unit != COUNT:
        measured += _format_interval(summary.measured, figure.unit)
    targets = []
    if figure.limit is not None:
        limit = f"{figure.limit:g}" if figure.unit == COUNT else _format_limit(summary)
        targets.append(_format_target(limit, summary.limit_verdict))
    first_cells, last_cell = (figure.what, measured), f"`{name}`"
    if not summary.comparisons:
        yield (*first_cells, "", "", "".join(targets), str(summary.measured.rounds), last_cell)
    for comparison in summary.comparisons:
        ratio, baseline = comparison.ratio, comparison.baseline
        bounds = (("at least", baseline.min_ratio), ("at most", baseline.max_ratio))
        if text := " and ".join(f"{word} {n:g}" for word, n in bounds if n is not None):
            targets.append(_format_target(f"ratio {text}", comparison.verdict))
        yield (
            *first_cells,
            _format_baseline(comparison, figure.unit),
            _format_value(ratio.value, "") + _format_interval(ratio, "") if ratio else "",
            "; ".join(targets),
            str(ratio.rounds if ratio else summary.measured.rounds if last_cell else 0),
            last_cell,
        )
        first_cells, last_cell, targets = ("", ""), "", []


def _format_readme_rows(headlines: Sequence[Summary]) -> Iterator[Sequence[str]]:
    """Yield every figure in which mill is behind its first baseline, and fill up with others."""
    compared = [
        (summary, comparison, comparison.ratio.value)
        for summary in headlines
        for comparison in summary.comparisons[:1]
        if comparison.ratio
    ]
    spare_rows = README_ROWS - sum(ratio > 1 for _, _, ratio in compared)
    for summary, comparison, ratio in compared:
        if ratio <= 1:
            if spare_rows <= 0:
                continue
            spare_rows -= 1
        baseline = _format_baseline(comparison, summary.figure.unit)
        what = summary.figure.short_name or summary.figure.what
        yield what, _format_measured(summary), baseline, _format_number(ratio)


def _format_measured(summary: Summary) -> str:
    if summary.figure.unit == COUNT:
        return f"{summary.measured.value:,.0f} of {summary.attempts:,}"
    return _format_value(summary.measured.value, summary.figure.unit)


def _format_baseline(comparison: Comparison, unit: str) -> str:
    value = "not measured" if comparison.median is None else _format_value(comparison.median, unit)
    return f"{comparison.baseline.name}: {value}"


def _format_limit(summary: Summary) -> str:
    assert summary.figure.limit is not None
    factor, unit = _choose_scale(summary.figure.limit, summary.figure.unit)
    return f"at most {summary.figure.limit * factor:g} {unit}"


def _format_target(target: str, verdict: Verdict | None) -> str:
    return f"{target}: **missed**" if verdict == "missed" else f"{target}: {verdict}"


def _format_value(value: float, unit: str) -> str:
    factor, unit = _choose_scale(value, unit)
    return f"{_format_number(value * factor)} {unit}".rstrip()


def _format_interval(estimate: Estimate, unit: str) -> str:
    """Format the interval in the unit of its median, or nothing if there are too few rounds."""
    if estimate.interval is None:
        return ""
    factor, _ = _choose_scale(estimate.value, unit)
    low, high = (_format_number(bound * factor) for bound in estimate.interval)
    return f" ({low}\u2013{high})"


def _choose_scale(value: float, unit: str) -> tuple[float, str]:
    if unit != "s" or value >= 1:
        return 1, unit
    return (1e6, "µs") if 0 < value < 1e-3 else (1e3, "ms")


def _format_number(number: float) -> str:
    return f"{number:,.{2 if abs(number) < 10 else 1 if abs(number) < 100 else 0}f}"


def _describe_runs(results: Sequence[BenchmarkResults]) -> str:
    """Name the benchmarks that did not run exactly once, because that qualifies their figures."""
    caveats: dict[str, Callable[[BenchmarkResults], int]] = {
        "Repeated runs": lambda item: item.runs - 1,
        "Failed or interrupted": lambda item: item.failed_runs,
        "Trials and other versions, which do not count": lambda item: item.uncounted_runs,
    }
    return "".join(
        f"\n{label}: {names}."
        for label, count in caveats.items()
        if (names := ", ".join(f"`{item.name}` {count(item)}" for item in results if count(item)))
    )


def describe_machine() -> str:
    """Return the hardware and the software versions that affect the figures."""
    cpu = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    kernel = ".".join(platform.release().split(".")[:2])
    return (
        f"{len(os.sched_getaffinity(0))} cores ({cpu[1] if cpu else platform.machine()}), "
        f"{memory_gib:.0f} GiB, {platform.freedesktop_os_release()['PRETTY_NAME']}, "
        f"Python {platform.python_version()}, kernel {kernel}, "
        f"containerd {_program_version('containerd')}, runc {_program_version('runc')}"
    )


def _program_version(program: str) -> str:
    if shutil.which(program) is None:
        return "(not installed)"
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
    version = re.search(r"\d+\.\d+\.\d+", output.stdout)
    return version[0] if version else "(unknown version)"


def _format_table(head: str, rows: Iterable[Sequence[str]]) -> str:
    lines = ("|" + "".join(f" {cell} |" if cell else " |" for cell in row) for row in rows)
    return "\n".join([head, *lines])


def _replace_generated_part(page: Path, text: str) -> None:
    updated, count = _GENERATED_RE.subn(
        lambda _: f"{START_MARKER}\n\n{text}\n\n{END_MARKER}", page.read_text()
    )
    if count != 1:
        raise SystemExit(
            f"error: cannot write the figures: {page} needs the lines {START_MARKER} and "
            f"{END_MARKER} exactly once; add them, then run: python -m bench --resume"
        )
    page.write_text(updated)

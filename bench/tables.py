"""Write the figures of a complete run into `docs/internals/benchmarks.md` and the README."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from bench.figures import Figure

START_MARKER = "<!-- `make bench` writes from here -->"
END_MARKER = "<!-- to here -->"
_GENERATED_RE = re.compile(f"{re.escape(START_MARKER)}.*?{re.escape(END_MARKER)}", re.DOTALL)
README_ORDER = ("push_to_response", "deploy", "error_reverts", "log", "recovery", "idle")
"""The benchmarks with a figure in the README, beginning with those that a user feels most often."""

FiguresByBenchmark = Mapping[str, Sequence[Figure]]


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
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
    version = re.search(r"\d+\.\d+\.\d+", output.stdout)
    return version[0] if version else "(unknown version)"


def write_tables(root: Path, conditions: str, figures: FiguresByBenchmark) -> None:
    """Replace the generated parts of both pages. `conditions` names the commit and the machine."""
    rows = [(figure, f"`{name}`") for name, published in figures.items() for figure in published]
    comparisons = _format_table(
        "| what | mill | compared with | ratio | target | `bench.` |\n|---|--:|---|--:|--:|---|",
        (
            (f.what, f.measured, f.baseline, f.ratio, f.target, name)
            for f, name in rows
            if f.baseline
        ),
    )
    others = _format_table(
        "| what | measured | target | `bench.` |\n|---|--:|--:|---|",
        ((f.what, f.measured, f.target, name) for f, name in rows if not f.baseline),
    )
    headlines = _format_table(
        "| what | mill | compared with |\n|---|--:|---|",
        (
            (f.what, f.measured, f.baseline)
            for name in README_ORDER
            for f in figures.get(name, ())
            if f.in_readme
        ),
    )
    _replace_generated_part(
        root / "docs/internals/benchmarks.md",
        f"{conditions}\n\n{comparisons}\n\nFigures without a baseline:\n\n{others}",
    )
    _replace_generated_part(root / "README.md", headlines)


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

"""The figures that a benchmark publishes. Each becomes one row in `docs/internals/benchmarks.md`.

`python -m bench` collects them from a file that it names in the environment. A benchmark that runs
by itself only prints its results.
"""

from __future__ import annotations

import math
import os
import re
import statistics
from collections.abc import Iterable
from pathlib import Path

import msgspec

FIGURES_FILE_ENV = "MILL_BENCH_FIGURES"
_QUANTITY_RE = re.compile(r"(\d[\d,]*(?:\.\d+)?)(?: (ms|s)\b)?")


class Figure(msgspec.Struct, frozen=True):
    """One published result. All values are formatted for the table."""

    what: str
    measured: str
    baseline: str = ""
    ratio: str = ""
    target: str = ""
    in_readme: bool = False

    @property
    def misses_target(self) -> bool:
        """True if the figure, as printed, is beyond one of its targets.

        A target such as `1.15, and 2 s` limits the ratio and then the measured value.
        """
        values = filter(None, (self.ratio, self.measured))
        return any(
            _parse_quantity(value) < _parse_quantity(target)
            if target.startswith("at least")
            else _parse_quantity(value) > _parse_quantity(target)
            for value, target in zip(
                values, filter(None, self.target.split(", and ")), strict=False
            )
        )


def _parse_quantity(text: str) -> float:
    """Return the first number in `text`, in seconds if it is a duration, or NaN if it has none."""
    match = _QUANTITY_RE.search(text)
    if match is None:
        return math.nan
    return float(match[1].replace(",", "")) / (1000 if match[2] == "ms" else 1)


def publish(figure: Figure) -> None:
    """Record a figure for the manual, if `python -m bench` runs this benchmark."""
    if path := os.environ.get(FIGURES_FILE_ENV):
        with Path(path).open("ab") as file:
            file.write(msgspec.json.encode(figure) + b"\n")


def load_figures(path: Path) -> list[Figure]:
    """Return the figures that were published to `path`, or none if it does not exist."""
    if not path.exists():
        return []
    return msgspec.json.Decoder(Figure).decode_lines(path.read_bytes())


def format_ratio(measured: Iterable[float], baseline: Iterable[float]) -> str:
    """Format the median of the per-round ratios, with their range if there are several rounds."""
    ratios = [a / b for a, b in zip(measured, baseline, strict=True)]
    median = f"{statistics.median(ratios):.2f}"
    return median if len(ratios) == 1 else f"{median} ({min(ratios):.2f}\u2013{max(ratios):.2f})"


def format_duration(samples_s: Iterable[float]) -> str:
    """Format the median of durations in seconds, with about three significant digits."""
    seconds = statistics.median(samples_s)
    if seconds >= 1:
        return f"{seconds:.2f} s" if seconds < 10 else f"{seconds:.1f} s"
    return f"{seconds * 1e3:.2f} ms" if seconds < 0.01 else f"{seconds * 1e3:.0f} ms"


def compare_durations(
    what: str, mill_s: Iterable[float], baseline: str, baseline_s: Iterable[float], target: str = ""
) -> Figure:
    """Return the figure for durations that were measured in the same rounds as their baseline."""
    mill_s, baseline_s = list(mill_s), list(baseline_s)
    return Figure(
        what,
        format_duration(mill_s),
        f"{baseline}: {format_duration(baseline_s)}",
        format_ratio(mill_s, baseline_s),
        target,
    )


def for_readme(figure: Figure) -> Figure:
    """Return the figure, marked to be repeated in the README."""
    return msgspec.structs.replace(figure, in_readme=True)

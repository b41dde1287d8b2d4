"""Summarize the rounds of a figure, and decide whether it meets its targets."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal

from bench.figures import COUNT, Baseline, Figure, Round

Verdict = Literal["met", "missed", "undecided"]


@dataclass(frozen=True)
class Estimate:
    """A median or a sum, with its 95 % interval if there are enough rounds."""

    value: float
    interval: tuple[float, float] | None
    rounds: int


@dataclass(frozen=True)
class Comparison:
    """A baseline's median, and the median of the per-round ratios. Both are None without rounds."""

    baseline: Baseline
    median: float | None
    ratio: Estimate | None

    @property
    def verdict(self) -> Verdict | None:
        return judge(self.ratio, self.baseline.min_ratio, self.baseline.max_ratio)


@dataclass(frozen=True)
class Summary:
    """All rounds of one figure."""

    figure: Figure
    measured: Estimate
    attempts: int
    comparisons: tuple[Comparison, ...]

    @property
    def limit_verdict(self) -> Verdict | None:
        return judge(self.measured, None, self.figure.limit)

    @property
    def verdicts(self) -> list[Verdict]:
        """The verdict of each target."""
        verdicts = (self.limit_verdict, *(item.verdict for item in self.comparisons))
        return [verdict for verdict in verdicts if verdict]


def estimate_median(samples: Iterable[float]) -> Estimate:
    """Return the median, with the narrowest pair of order statistics that has 95 % confidence.

    Each sample is below the true median with probability 1/2, whatever the distribution. So the
    k-th smallest is above it only if fewer than k are below, which is a binomial tail.
    """
    ordered = sorted(samples)
    count, rank, tail = len(ordered), 0, 0
    while 40 * (tail := tail + math.comb(count, rank)) <= 2**count:  # 2.5 % on each side
        rank += 1
    interval = (ordered[rank - 1], ordered[-rank]) if rank else None
    return Estimate(statistics.median(ordered), interval, count)


def judge(
    estimate: Estimate | None, minimum: float | None, maximum: float | None
) -> Verdict | None:
    """Return `met` or `missed` only if the whole interval is, and None if there is no target."""
    if minimum is None and maximum is None:
        return None
    if estimate is None or estimate.interval is None:
        return "undecided"
    low, high = estimate.interval
    minimum = -math.inf if minimum is None else minimum
    maximum = math.inf if maximum is None else maximum
    if high < minimum or low > maximum:
        return "missed"
    return "met" if minimum <= low and high <= maximum else "undecided"


def summarize(rounds: Iterable[Round]) -> list[Summary]:
    """Return a summary for each figure, in the order of their first rounds."""
    by_figure: dict[Figure, list[Round]] = {}
    for item in rounds:
        by_figure.setdefault(item.figure, []).append(item)
    return [_summarize_figure(figure, items) for figure, items in by_figure.items()]


def _summarize_figure(figure: Figure, rounds: Sequence[Round]) -> Summary:
    values = [item.measured for item in rounds]
    if figure.unit == COUNT:
        total, attempts = sum(values), sum(item.attempts for item in rounds)
        # No event is no evidence if nothing was attempted.
        interval = (total, total) if attempts or total else None
        return Summary(figure, Estimate(total, interval, len(rounds)), attempts, ())
    comparisons = []
    for index, baseline in enumerate(figure.baselines):
        pairs = [
            (item.measured, other)
            for item in rounds
            if (other := item.baselines[index]) is not None
        ]
        median = statistics.median(other for _, other in pairs) if pairs else None
        ratio = estimate_median(_divide(*pair) for pair in pairs) if pairs else None
        comparisons.append(Comparison(baseline, median, ratio))
    return Summary(figure, estimate_median(values), 0, tuple(comparisons))


def _divide(measured: float, baseline: float) -> float:
    if baseline == 0:
        return math.inf if measured else 1.0
    return measured / baseline

"""Summarize a rehearsal: a verdict, the duration, the impact on clients and the worst failures.

These functions are pure. The CLI and forges show the same text.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil
from typing import Literal

import msgspec

from reconciler.util.durations import format_human_duration

MIN_NOTICEABLE_S = 0.05
MAX_REPORTED_FAULTS = 3
"""The number of faults listed in a summary, each the worst of its kind."""


class ClientImpact(msgspec.Struct, frozen=True, omit_defaults=True):
    """The impact of a simulated deploy on one service's clients.

    `down` is the time without a response and `waits` the longest wait, both in seconds. `stays` is
    true if the impact would last until an operator intervenes.
    """

    down: float = 0.0
    waits: float = 0.0
    stays: bool = False

    @property
    def severity(self) -> tuple[int, int, int]:
        """A sort key for finding the worst impact, in whole seconds."""
        return int(self.stays), ceil(self.down), round(self.waits)


class RehearsalScenarioResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of simulating a deploy with at most one injected fault.

    `trouble` describes the fault, and `subject` is the service or node that it affected. `visitors`
    lists the services whose clients were affected, and `missing` those that lost replicas. `cure`
    is the manifest line that prevents it.
    """

    trouble: str = ""
    subject: str = ""
    outcome: str
    reason: str = ""
    elapsed: float
    visitors: Mapping[str, ClientImpact] = {}
    missing: Mapping[str, int] = {}
    cure: str = ""

    @property
    def impact_summary(self) -> str:
        """A description of the downtime, delays and missing replicas, or "" if there are none."""
        phrases = []
        for name, impact in sorted(self.visitors.items()):
            if impact.stays:
                phrases.append(f"{name} is down until an operator intervenes")
            elif impact.down:
                phrases.append(f"{name} is unavailable for {_format_seconds(impact.down)}")
            else:
                phrases.append(f"requests to {name} wait up to {_format_seconds(impact.waits)}")
        return ", ".join(
            phrases
            + [
                f"{name} is left with {count} missing replica{'s' * (count > 1)}"
                for name, count in sorted(self.missing.items())
                if name not in self.visitors
            ]
        )

    @property
    def severity(self) -> tuple[tuple[int, int, int], int]:
        """A sort key that ranks scenario results by their worst impact on clients, then by their
        missing replicas.
        """
        return (
            max((impact.severity for impact in self.visitors.values()), default=(0, 0, 0)),
            sum(self.missing.values()),
        )

    def subtract_fault_free_impact(
        self, baseline: RehearsalScenarioResult, without_deploy: RehearsalScenarioResult
    ) -> RehearsalScenarioResult:
        """Return a copy of this result with only the impact that arises from the combination of the
        fault and the deploy.

        It excludes what the deploy causes without a fault, and what the fault causes without a
        deploy.
        """
        return msgspec.structs.replace(
            self,
            visitors={
                name: impact
                for name, impact in self.visitors.items()
                if name not in without_deploy.visitors
                and impact.severity > baseline.visitors.get(name, ClientImpact()).severity
            },
            missing={
                name: count
                for name, count in self.missing.items()
                if count > without_deploy.missing.get(name, 0)
            },
        )


class RehearsalReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The report of a rehearsal (simulated deploy), as streamed by `POST /v1/rehearse`.

    It covers the `played` scenarios so far, at Raft log index `index`. `lines` explain the verdict.
    The last response includes the scenarios in `worlds`, starting with the one that has no fault.
    """

    index: int
    verdict: Literal["fine", "pause", "gap", "fails"]
    elapsed: float
    lines: tuple[str, ...]
    played: int
    of: int
    worlds: tuple[RehearsalScenarioResult, ...] = ()


def summarize_rehearsal(
    index: int, results: Sequence[RehearsalScenarioResult], total: int, *, is_estimate: bool
) -> RehearsalReport:
    """Build the report of a rehearsal (simulated deploy) from the scenarios run so far: its
    verdict, duration and worst faults.

    `is_estimate` means that no container timings were known.
    """
    baseline, *others = results
    duration = f"{'an estimated' if is_estimate else 'about'} {_format_seconds(baseline.elapsed)}"
    if baseline.outcome != "deployed":
        verdict = "fails"
        headline = f"{baseline.outcome.replace('_', ' ')} after {duration}: {baseline.reason}"
    else:
        verdict = (
            "gap"
            if any(impact.down for impact in baseline.visitors.values())
            else "pause"
            if baseline.visitors
            else "fine"
        )
        headline = (
            f"{duration}, {baseline.impact_summary or 'with no downtime'}"
            if baseline.elapsed > MIN_NOTICEABLE_S
            else "nothing changes"
        )
    harmful = [result for result in others if result.impact_summary]
    worst: dict[
        str, RehearsalScenarioResult
    ] = {}  # per kind of fault; on a tie, prefer one with a fix
    for result in sorted(
        harmful, key=lambda result: (result.severity, result.cure > ""), reverse=True
    ):
        worst.setdefault(result.trouble.replace(result.subject, "", 1), result)
    lines = [headline]
    for result in list(worst.values())[:MAX_REPORTED_FAULTS]:
        lines += [
            f"if {result.trouble}: {result.impact_summary}",
            *([f"  {result.cure}"] if result.cure else ()),
        ]
    if others:
        lines.append(
            f"{len(others) - len(harmful)} of {len(others)} simulated failures have no "
            f"{'additional ' if baseline.impact_summary else ''}impact"
        )
    # `verdict` is one of the four literals
    return RehearsalReport(
        index=index,
        verdict=verdict,  # type: ignore[arg-type]
        elapsed=baseline.elapsed,
        lines=tuple(lines),
        played=len(results),
        of=total,
    )


def _format_seconds(value: float) -> str:
    return format_human_duration(value, tenths_below_s=9.95)

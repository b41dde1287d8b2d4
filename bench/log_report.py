"""Format the results of `bench.log` as Markdown tables."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from bench.figures import (
    Figure,
    compare_durations,
    for_readme,
    format_duration,
    format_ratio,
    publish,
)
from bench.log_loops import VALUE_BYTES, LoadResult

THROUGHPUT_ROWS = (
    ("api 1", "**mill: `PUT /v1/secrets/NAME` through the API**", 1),
    ("etcd 1", "**etcd: `Put` through gRPC**", 1),
    ("log 1", "mill: the log, inside the leader", 1),
    ("state 1", "mill: log and state machine, inside the leader", 1),
    ("api 32", "**mill: `PUT /v1/secrets/NAME` through the API**", 32),
    ("etcd 32", "**etcd: `Put` through gRPC**", 32),
    ("log 32", "mill: the log, inside the leader", 32),
    ("state 32", "mill: log and state machine, inside the leader", 32),
    ("nothing", "no log: mill's `GET /healthz`", 1),
    ("etcd nothing", "no log: etcd's serializable `Range` of no key", 1),
    ("read 1", "mill: linearizable read, inside the leader", 1),
    ("read 32", "mill: linearizable read, inside the leader", 32),
    ("one 1", "mill: the log on one node, inside it", 1),
    ("one 32", "mill: the log on one node, inside it", 32),
)
WRITE_TARGET = 2.0
RATIO_ROWS: tuple[tuple[str, str, str, str, float], ...] = (
    (
        "api 1",
        "etcd 1",
        "p50_ms",
        "lone write through the API / etcd through gRPC, p50",
        WRITE_TARGET,
    ),
    ("log 1", "etcd 1", "p50_ms", "lone write inside the leader / etcd through gRPC, p50", 1.0),
    ("api 32", "etcd 32", "per_s", "32 writers through the API / etcd, commits a second", 0.0),
    ("log 32", "etcd 32", "per_s", "32 writers inside the leader / etcd, commits a second", -1.0),
    ("api 1", "log 1", "p50_ms", "lone write through the API / inside the leader, p50", 0.0),
)
"""The last item is the target: a maximum if positive, a minimum if negative, and none if 0."""
FAILOVER_TARGET_S = 2.0


@dataclass(frozen=True)
class BenchmarkRunInfo:
    """The conditions of a benchmark run. The load averages include the benchmark itself."""

    day: str
    duration_s: float
    load_averages: Sequence[float]
    entries: int
    etcd_version: str


def format_report(
    run_info: BenchmarkRunInfo,
    rounds: Sequence[Mapping[str, LoadResult]],
    failovers: tuple[list[float], list[float]],
    restarts: Mapping[str, Mapping[str, list[float]]],
) -> str:
    """Format all tables. Each ratio is the median of the per-round ratios, with their range."""
    peer = (
        f"etcd {run_info.etcd_version} with its defaults"
        if run_info.etcd_version
        else "etcd was not installed"
    )
    loads = ", ".join(f"{load:.1f}" for load in run_info.load_averages)
    parts = [
        f"{run_info.day}, {len(rounds)} rounds, {run_info.duration_s / 60:.1f} min in all; {peer}; "
        "three nodes "
        f"each, fsync on, values of {VALUE_BYTES} bytes. Load average at the start, after the "
        f"closed loops and at the end, this benchmark's own included: {loads}.",
        _format_commit_table(rounds),
    ]
    if run_info.etcd_version:
        parts.append(_format_ratio_table(rounds))
    parts += [_format_failover_table(failovers), _format_restart_table(run_info.entries, restarts)]
    if "followers" in rounds[0]:
        parts.append(_format_follower_delay(rounds))
    return "\n\n".join(parts)


def publish_comparisons(
    rounds: Sequence[Mapping[str, LoadResult]],
    failovers: tuple[list[float], list[float]],
    restarts: Mapping[str, Mapping[str, list[float]]],
    entries: int,
) -> None:
    """Publish the comparisons with etcd."""

    def latencies_s(name: str) -> list[float]:
        return [results[name]["p50_ms"] / 1e3 for results in rounds]

    def compare_throughput(what: str, name: str) -> Figure:
        mill, etcd = ([results[key]["per_s"] for results in rounds] for key in (name, "etcd 32"))
        return Figure(
            what,
            f"{statistics.median(mill):,.0f}/s",
            f"etcd: {statistics.median(etcd):,.0f}/s",
            format_ratio(mill, etcd),
        )

    publish(
        compare_durations(
            "a single write, through the API",
            latencies_s("api 1"),
            "etcd, gRPC",
            latencies_s("etcd 1"),
            f"{WRITE_TARGET}",
        )
    )
    for what, name in (
        ("a part of that write: the log and the state machine", "state 1"),
        ("a part of that write: an HTTP request that does nothing", "nothing"),
    ):
        publish(compare_durations(what, latencies_s(name), "etcd's write", latencies_s("etcd 1")))
    publish(compare_throughput("32 writers, through the API", "api 32"))
    publish(compare_throughput("32 writers, inside the leader", "log 32"))
    mill_s, etcd_s = ([statistics.median(samples)] for samples in failovers)
    publish(
        for_readme(
            compare_durations("SIGKILL of the leader to the next write", mill_s, "etcd", etcd_s)
        )
    )
    publish(
        Figure(
            f"the slowest of {len(failovers[0])} such failovers",
            format_duration([max(failovers[0])]),
            target=f"{FAILOVER_TARGET_S:g} s",
        )
    )
    publish(
        compare_durations(
            f"three nodes start on {entries:,} entries",
            restarts["mill, snapshot at 8 MiB"]["cluster"],
            "etcd",
            restarts["etcd"]["cluster"],
        )
    )


def _format_table(head: str, align: str, rows: Sequence[str]) -> str:
    return "\n".join([head, align, *rows])


def _format_commit_table(rounds: Sequence[Mapping[str, LoadResult]]) -> str:
    def median(name: str, metric: Callable[[LoadResult], float]) -> float:
        return statistics.median(metric(results[name]) for results in rounds)

    rows = [
        f"| {title} | {writers} | {median(name, lambda f: f['per_s']):,.0f} "
        f"| {median(name, lambda f: f['p50_ms']):.2f} | {median(name, lambda f: f['p99_ms']):.2f} |"
        for name, title, writers in THROUGHPUT_ROWS
        if name in rounds[0]
    ]
    head = "| medians | at once | a second | p50 ms | p99 ms |"
    return _format_table(head, "|---|--:|--:|--:|--:|", rows)


def _format_ratio_table(rounds: Sequence[Mapping[str, LoadResult]]) -> str:
    rows = []
    for mill, baseline, figure, title, target in RATIO_ROWS:
        samples = sorted(
            _get_metric(results[mill], figure) / _get_metric(results[baseline], figure)
            for results in rounds
        )
        ratio = statistics.median(samples)
        if target > 0:
            verdict = f"at most {target:g}: {'met' if ratio <= target else 'missed'}"
        elif target < 0:
            verdict = f"at least {-target:g}: {'met' if ratio >= -target else 'missed'}"
        else:
            verdict = ""
        rows.append(f"| {title} | {ratio:.2f} ({samples[0]:.2f}-{samples[-1]:.2f}) | {verdict} |")
    return _format_table("| ratio | | aim |", "|---|--:|---|", rows)


def _get_metric(figures: LoadResult, name: str) -> float:
    return dict(figures)[name]


def _format_failover_table(failovers: tuple[list[float], list[float]]) -> str:
    mill, baseline = failovers
    met = "met" if max(mill) < FAILOVER_TARGET_S else "missed"
    rows = [_format_failover_row("mill", mill, f"slowest under {FAILOVER_TARGET_S:g} s: {met}")]
    if baseline:
        rows.append(_format_failover_row("etcd", baseline, ""))
    return _format_table(
        "| SIGKILL of the leader to the next acknowledged write, s "
        "| rounds | median | 9 of 10 within | slowest | aim |",
        "|---|--:|--:|--:|--:|---|",
        rows,
    )


def _format_failover_row(name: str, samples: list[float], target: str) -> str:
    ordered = sorted(samples)
    p90 = ordered[min(len(ordered) - 1, int(len(ordered) * 0.9))]
    return (
        f"| {name} | {len(samples)} | {statistics.median(samples):.2f} | {p90:.2f} "
        f"| {ordered[-1]:.2f} | {target} |"
    )


def _format_restart_table(entries: int, restarts: Mapping[str, Mapping[str, list[float]]]) -> str:
    rows = [
        f"| {name} | {statistics.median(samples['cluster']):.2f} | {max(samples['cluster']):.2f} "
        f"| {statistics.median(samples['follower']):.2f} | {max(samples['follower']):.2f} "
        f"| {samples['fill'][0]:.1f} |"
        for name, samples in restarts.items()
    ]
    return _format_table(
        f"| {entries:,} entries, s | all killed: to the next acknowledged write | slowest "
        "| a follower killed: caught up | slowest | writing them |",
        "|---|--:|--:|--:|--:|--:|",
        rows,
    )


def _format_follower_delay(rounds: Sequence[Mapping[str, LoadResult]]) -> str:
    p50, p99 = (
        statistics.median(_get_metric(results["followers"], name) for results in rounds)
        for name in ("p50_ms", "p99_ms")
    )
    return (
        f"A commit is known to a follower {p50:.2f} ms (p50; p99 {p99:.2f} ms) after its "
        "proposer knows it."
    )

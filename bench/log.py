"""Compare mill's Raft log with etcd: commits, failover and restart. Three nodes each, fsync on.

`python -m bench.log [--runs 5] [--seconds 2] [--failovers 20] [--entries 100000]` prints Markdown.
etcd (Debian's etcd-server, which `make bench` installs) runs as three processes on free loopback
ports in a temporary directory. If it is not on PATH, only mill is measured. Results on a shared
machine vary by 2x between runs, so compare only within one run.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

from bench import log_faults, log_report
from bench.cleanup import treat_termination_as_interrupt
from bench.log_clusters import EtcdCluster, MillRaftCluster
from bench.log_loops import LoadResult

WARMUP_S = 0.3  # Warms up code paths, buffers and the journal's first blocks.
SHORT_RUN_S = 1.0  # For secondary measurements.
RoundResults = dict[str, LoadResult]


async def measure_raft_only(directory: Path, seconds: float) -> RoundResults:
    """Measure the log inside the leader without a state machine, on three nodes and on one."""
    results: RoundResults = {}
    for count in (3, 1):
        cluster_dir = directory / str(count)
        cluster_dir.mkdir()
        async with MillRaftCluster(cluster_dir, count, api=False) as cluster:
            leader = await cluster.wait_for_leader()
            await cluster.measure_in_leader(leader, "write", 32, WARMUP_S)
            for callers in (1, 32):
                kind = "log" if count == 3 else "one"
                duration_s = seconds if count == 3 else SHORT_RUN_S
                results[f"{kind} {callers}"] = await cluster.measure_in_leader(
                    leader, "write", callers, duration_s
                )
            if count == 3:
                for callers in (1, 32):
                    results[f"read {callers}"] = await cluster.measure_in_leader(
                        leader, "read", callers, SHORT_RUN_S
                    )
                delays_ms = await cluster.measure_follower_delays(leader)
                results["followers"] = {
                    "per_s": 0.0,
                    "p50_ms": statistics.median(delays_ms),
                    "p99_ms": delays_ms[int(len(delays_ms) * 0.99)],
                }
    return results


async def measure_full_stack(directory: Path, seconds: float) -> RoundResults:
    """Measure the real state machine, inside the leader and through the API from
    another process.
    """
    results: RoundResults = {}
    async with MillRaftCluster(directory, api=True) as cluster:
        leader = await cluster.wait_for_leader()
        await cluster.measure_writes(leader, 32, WARMUP_S)
        results["nothing"] = await cluster.measure_round_trip(leader, SHORT_RUN_S)
        for callers in (1, 32):
            results[f"state {callers}"] = await cluster.measure_in_leader(
                leader, "write", callers, SHORT_RUN_S
            )
            results[f"api {callers}"] = await cluster.measure_writes(leader, callers, seconds)
    return results


async def measure_etcd(directory: Path, seconds: float) -> RoundResults:
    """Measure etcd through gRPC, from the same process and with the same load generator."""
    results: RoundResults = {}
    async with EtcdCluster(directory) as cluster:
        leader = await cluster.wait_for_leader()
        await cluster.measure_writes(leader, 32, WARMUP_S)
        results["etcd nothing"] = await cluster.measure_round_trip(leader, SHORT_RUN_S)
        for callers in (1, 32):
            results[f"etcd {callers}"] = await cluster.measure_writes(leader, callers, seconds)
    return results


async def run_round(number: int, seconds: float, etcd: bool) -> RoundResults:
    """Run every measurement once in new directories, rotating the order between rounds."""
    contenders = [measure_raft_only, measure_full_stack, measure_etcd][: 2 + etcd]
    first = number % len(contenders)
    results: RoundResults = {}
    for contender in contenders[first:] + contenders[:first]:
        with tempfile.TemporaryDirectory() as directory:
            results |= await contender(Path(directory), seconds)
    return results


async def run_benchmark(options: argparse.Namespace) -> str:
    """Run all benchmarks and return a Markdown report."""
    etcd = shutil.which("etcd") is not None
    started_at, load = time.time(), os.getloadavg()[0]
    rounds = []
    for number in range(options.runs):
        rounds.append(await run_round(number, options.seconds, etcd))
        print(f"round {number + 1} done", file=sys.stderr, flush=True)
    loads = [load, os.getloadavg()[0]]
    mill_failovers, etcd_failovers = await log_faults.measure_failovers(
        options.failovers, options.etcd_failovers if etcd else 0
    )
    print("failovers done", file=sys.stderr, flush=True)
    restart_times = await log_faults.measure_all_restarts(
        options.entries, options.restarts, etcd, without_snapshot=options.without_snapshot
    )
    loads.append(os.getloadavg()[0])
    run_info = log_report.BenchmarkRunInfo(
        time.strftime("%Y-%m-%d"),
        time.time() - started_at,
        loads,
        options.entries,
        await etcd_version() if etcd else "",
    )
    if etcd:
        log_report.publish_comparisons(
            rounds, (mill_failovers, etcd_failovers), restart_times, options.entries
        )
    return log_report.format_report(
        run_info, rounds, (mill_failovers, etcd_failovers), restart_times
    )


async def etcd_version() -> str:
    """Return the version that `etcd --version` reports."""
    process = await asyncio.create_subprocess_exec("etcd", "--version", stdout=-1)
    stdout, _ = await process.communicate()
    return stdout.decode().partition("\n")[0].rpartition(" ")[2]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5, help="rounds of the closed loops")
    parser.add_argument("--seconds", type=float, default=2.0, help="of each closed loop")
    parser.add_argument("--failovers", type=int, default=20)
    parser.add_argument("--etcd-failovers", type=int, default=5)
    parser.add_argument("--entries", type=int, default=100_000, help="before a restart")
    parser.add_argument("--restarts", type=int, default=3)
    parser.add_argument(
        "--without-snapshot", action="store_true", help="also time a restart from only the journal"
    )
    options = parser.parse_args()
    print(asyncio.run(run_benchmark(options)))


if __name__ == "__main__":
    treat_termination_as_interrupt()
    main()

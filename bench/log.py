"""Compare mill's Raft log with etcd: writes and failover. Three nodes each, with fsync.

Both clusters run throughout, on free loopback ports, and take turns.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from bench.figures import COUNT, Baseline, Figure, in_turns, rounds, run_benchmark
from bench.log_clusters import (
    ConsensusCluster,
    EtcdCluster,
    MillRaftCluster,
    time_until_write_succeeds,
)

WRITERS, TURN_S = 32, 0.25
MAX_FAILOVER_S = 2.0
RETRY_INTERVAL_S = 0.02
"""The interval between the client's attempts, which is the resolution of failover times."""
FAILOVER = Figure(
    "from a crash of the leading server until the cluster accepts changes again",
    "s",
    (Baseline("etcd"),),
    is_headline=True,
)
SLOW_FAILOVERS = Figure(f"failovers that take over {MAX_FAILOVER_S:g} s", COUNT, limit=0)
SINGLE_WRITE = Figure("a single write through the API", "s", (Baseline("etcd", max_ratio=3),))
THROUGHPUT = Figure(f"{WRITERS} writers through the API", "writes/s", (Baseline("etcd"),))


async def time_failover(cluster: ConsensusCluster) -> float:
    """Kill the leader and return the seconds until another node acknowledges a write.

    Before returning, restart the node and let it catch up, so that the next round has a full
    cluster.
    """
    leader = await cluster.wait_for_leader()
    others = [name for name in cluster.names if name != leader]
    cluster.send_sigkill(leader)
    elapsed_s = await time_until_write_succeeds(cluster, others, time.monotonic(), RETRY_INTERVAL_S)
    await cluster.kill(leader)
    await cluster.restart(leader)
    _, index = await cluster.status(await cluster.wait_for_leader())
    for name in cluster.names:
        await cluster.wait_for_index(name, index)
    return elapsed_s


async def measure_writes(clusters: Sequence[ConsensusCluster]) -> None:
    """Record the latency of one writer and the throughput of many. `clusters` has mill first."""
    leaders = {cluster: await cluster.wait_for_leader() for cluster in clusters}
    for cluster, leader in leaders.items():
        await cluster.measure_writes(leader, WRITERS, TURN_S)  # Warms up code paths and buffers.
    for number in rounds(budget_s=8):
        results = {
            c: await c.measure_writes(leaders[c], 1, TURN_S) for c in in_turns(number, clusters)
        }
        SINGLE_WRITE.record(*(results[cluster].median_s for cluster in clusters))
    for number in rounds(budget_s=6):
        results = {
            c: await c.measure_writes(leaders[c], WRITERS, 2 * TURN_S)
            for c in in_turns(number, clusters)
        }
        THROUGHPUT.record(*(results[cluster].per_s for cluster in clusters))


async def main() -> None:
    with tempfile.TemporaryDirectory() as mill_dir, tempfile.TemporaryDirectory() as etcd_dir:
        async with MillRaftCluster(Path(mill_dir)) as mill, EtcdCluster(Path(etcd_dir)) as etcd:
            # First, while a restarted node has few entries to replay.
            for _ in rounds(at_least=9):
                mill_s = await time_failover(mill)
                SLOW_FAILOVERS.record_count(int(mill_s > MAX_FAILOVER_S), among=1)
                FAILOVER.record(mill_s, await time_failover(etcd))
            await measure_writes((mill, etcd))


if __name__ == "__main__":
    run_benchmark(main)

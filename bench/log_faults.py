"""Measure recovery from SIGKILL: the time to the next acknowledged write, and to catch up."""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from bench.log_clusters import (
    ConsensusCluster,
    EtcdCluster,
    MillRaftCluster,
    time_until_write_succeeds,
)

FAILOVER_RETRY_INTERVAL_S = 0.02
"""The interval between the client's attempts, which is the resolution of failover times."""
RESTART_RETRY_INTERVAL_S = 0.1
"""Longer, because 150 attempts a second would take much of two cores from the starting nodes."""
SNAPSHOT_BYTES = 8 << 20  # The default snapshot threshold.


def create_clusters(directory: Path, etcd: bool) -> list[ConsensusCluster]:
    """Create a mill cluster with its API and, if `etcd` is set, an etcd cluster."""
    clusters: list[ConsensusCluster] = []
    for kind in ("mill", "etcd")[: 1 + etcd]:
        cluster_dir = directory / kind
        cluster_dir.mkdir()
        clusters.append(
            MillRaftCluster(cluster_dir, api=True) if kind == "mill" else EtcdCluster(cluster_dir)
        )
    return clusters


async def time_failover(cluster: ConsensusCluster) -> float:
    """Kill the leader and return the seconds until another node acknowledges a write.

    Before returning, restart the node and let it catch up, so that the next round has a full
    cluster.
    """
    leader = await cluster.wait_for_leader()
    others = [name for name in cluster.names if name != leader]
    cluster.send_sigkill(leader)
    elapsed_s = await time_until_write_succeeds(
        cluster, others, time.monotonic(), FAILOVER_RETRY_INTERVAL_S
    )
    await cluster.kill(leader)
    await cluster.restart(leader)
    await wait_for_replication(cluster)
    return elapsed_s


async def measure_failovers(rounds: int, etcd_rounds: int) -> tuple[list[float], list[float]]:
    """Alternate failovers of mill and etcd, with both clusters running throughout."""
    mill_times: list[float] = []
    etcd_times: list[float] = []
    with tempfile.TemporaryDirectory() as directory:
        clusters = create_clusters(Path(directory), etcd_rounds > 0)
        async with clusters[0]:
            if etcd_rounds == 0:
                mill_times = [await time_failover(clusters[0]) for _ in range(rounds)]
                return mill_times, etcd_times
            async with clusters[1]:
                for number in range(rounds):
                    mill_times.append(await time_failover(clusters[0]))
                    if len(etcd_times) * rounds < etcd_rounds * (number + 1):
                        etcd_times.append(await time_failover(clusters[1]))
    return mill_times, etcd_times


async def wait_for_replication(cluster: ConsensusCluster) -> None:
    """Wait until every node has applied the leader's current index."""
    _, index = await cluster.status(await cluster.wait_for_leader())
    for name in cluster.names:
        await cluster.wait_for_index(name, index)


async def measure_all_restarts(
    entries: int, rounds: int, etcd: bool, *, without_snapshot: bool
) -> dict[str, dict[str, list[float]]]:
    """Return the restart times of each system, mill first."""
    results = {}
    names = ("mill, all from the journal", "mill, snapshot at 8 MiB", "etcd")
    for name in names[0 if without_snapshot else 1 : 2 + etcd]:
        with tempfile.TemporaryDirectory() as directory:
            cluster: ConsensusCluster
            match name:
                case "etcd":
                    cluster = EtcdCluster(Path(directory))
                case "mill, snapshot at 8 MiB":
                    cluster = MillRaftCluster(
                        Path(directory), api=True, snapshot_bytes=SNAPSHOT_BYTES
                    )
                case _:
                    cluster = MillRaftCluster(Path(directory), api=True)
            results[name] = await measure_restarts(cluster, entries, rounds)
    return results


async def measure_restarts(
    cluster: ConsensusCluster, entries: int, rounds: int
) -> dict[str, list[float]]:
    """Measure the recovery of a follower and of the whole cluster, from a restart right after
    SIGKILL.
    """
    results: dict[str, list[float]] = {"fill": [], "cluster": [], "follower": []}
    async with cluster:
        leader = await cluster.wait_for_leader()
        started_at = time.monotonic()
        await cluster.fill(leader, entries)
        results["fill"].append(time.monotonic() - started_at)
        await wait_for_replication(cluster)
        for _ in range(rounds):
            leader = await cluster.wait_for_leader()
            _, index = await cluster.status(leader)
            follower = next(name for name in cluster.names if name != leader)
            await cluster.kill(follower)
            started_at = time.monotonic()
            await cluster.restart(follower)
            await cluster.wait_for_index(follower, index)
            results["follower"].append(time.monotonic() - started_at)
            await cluster.kill(*cluster.names)
            started_at = time.monotonic()
            await cluster.restart(*cluster.names)
            results["cluster"].append(
                await time_until_write_succeeds(
                    cluster, cluster.names, started_at, RESTART_RETRY_INTERVAL_S
                )
            )
            await wait_for_replication(cluster)
    return results

"""Simulate a long cluster history with the real log and state machine, at one deploy every five
minutes.

`python -m tests.growth.history --deploys 100000` reports the state size, snapshot size, memory use
and startup time as the history grows.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from reconciler.fsm import commands as c
from reconciler.fsm.codec import encode_state_snapshot
from reconciler.fsm.state_records import DeployTrigger, ReplicaSlot, ServiceChange
from reconciler.language.spec import HealthCheckSpec, ServiceSpec, encode_canonical_spec, spec_hash
from reconciler.ledger.replicated_state import Ledger, StateMachine
from reconciler.raft.async_replica import RaftMember, RaftReplica, RaftSettings
from reconciler.util.clock import RealClock
from reconciler.versioned_structs import FORMAT
from tests.raft.certificates import ThrowawayCa
from tests.raft.cluster import free_members

DEPLOY_INTERVAL_MS = 5 * 60 * 1000
"""The simulated time between deploys: 288 per day, and one day of history is retained."""
HISTORY_RETENTION_MS = 24 * 3600 * 1000


class ManualWallClock(RealClock):
    """A clock whose wall time the test advances manually."""

    def __init__(self) -> None:
        self.at_ms = 1_700_000_000_000

    def wall_ms(self) -> int:
        return self.at_ms


@dataclass
class DeployHistoryDriver:
    """Drives repeated deploys of one service on a single-node cluster."""

    ledger: Ledger
    clock: ManualWallClock
    deploy_count: int = 0

    async def wait_for_leadership(self) -> None:
        """Wait until this node is the leader."""
        while not self.ledger.is_leader:
            await asyncio.sleep(0.01)

    async def bootstrap(self) -> None:
        """Bootstrap the cluster and register its node."""
        await self.wait_for_leadership()
        await self.ledger.propose_command(c.InitCluster("growing", "root", "0" * 64))
        await self.ledger.propose_command(
            c.RegisterNode(
                name="node-1",
                number=1,
                api="127.0.0.1:1",
                agent="127.0.0.1:2",
                log="127.0.0.1:3",
                cpu_milli=4_000,
                memory_bytes=8_000_000_000,
                format=FORMAT,
            )
        )

    async def deploy(self) -> None:
        """Propose all commands of one successful update, as the leader would."""
        self.clock.at_ms += DEPLOY_INTERVAL_MS
        self.deploy_count += 1
        propose = self.ledger.propose_command
        spec = ServiceSpec(
            name="web",
            image=f"registry/web:v{self.deploy_count}",
            port=80,
            health=HealthCheckSpec(kind="tcp"),
        )
        key = spec_hash(spec)
        await propose(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec)))
        record = self.ledger.state.services.get("web")
        live = record.live if record else 0
        await propose(
            c.StartDeploy(
                changes=(
                    ServiceChange(
                        service="web",
                        action="update" if live else "create",
                        spec_hash=key,
                        digest=f"sha256:{key}",
                        from_revision=live,
                        to_revision=(record.last_revision if record else 0) + 1,
                        slots=(ReplicaSlot("node-1"),),
                    ),
                ),
                origin=DeployTrigger(),
                budget_ms=60_000,
            )
        )
        deploy = self.ledger.state.active_deploy
        alloc = f"web-{self.deploy_count % 36**6:06d}"
        await propose(
            c.ScheduleAlloc(alloc=alloc, service="web", node="node-1", slot=0, deploy=deploy)
        )
        for was, status in (
            ("pending", "starting"),
            ("starting", "running"),
            ("running", "healthy"),
        ):
            await propose(c.SetAllocStatus(alloc=alloc, status=status, was=was))
        await propose(c.MarkServiceHealthy(deploy, "web", 100))
        await propose(c.CommitDeploy(deploy))
        await propose(c.ConfirmDeployRoutes(deploy))
        for old in [a for a in self.ledger.state.allocations.values() if a.status == "stopping"]:
            await propose(c.SetAllocStatus(alloc=old.id, status="stopped", was="stopping"))
        await propose(c.FinishDeploy(deploy))
        if self.deploy_count % 12 == 0:  # an hour has passed
            await propose(c.Trim(self.clock.at_ms - HISTORY_RETENTION_MS))

    def state_bytes(self) -> int:
        """Return the encoded size of the current state."""
        return len(encode_state_snapshot(self.ledger.state))


def make_raft_settings(directory: Path, member: RaftMember) -> RaftSettings:
    """Return the Raft settings for a single voter with its data in `directory`."""
    ca = ThrowawayCa(directory)
    cert, key = ca.issue(member.name)
    return RaftSettings(directory / "log", member, (member,), ca.file, cert, key)


@asynccontextmanager
async def open_history(directory: Path) -> AsyncIterator[DeployHistoryDriver]:
    """Yield a driver backed by a real journal in `directory`. The caller bootstraps the cluster."""
    machine, clock = StateMachine(), ManualWallClock()
    (member,) = free_members(1)
    replica = RaftReplica(make_raft_settings(directory, member), machine)
    ledger = Ledger(replica, machine, clock)
    await replica.start()
    replica.add_applied_callback(ledger.notify_state_changed)
    try:
        yield DeployHistoryDriver(ledger, clock)
    finally:
        await replica.stop()


def rss_bytes() -> int:
    """Return this process's resident memory in bytes."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


async def measure_startup(directory: Path) -> tuple[float, int]:
    """Start a replica from `directory`, and return the seconds until it leads and the resident
    memory then.
    """
    machine = StateMachine()
    (member,) = free_members(1)
    started_at = time.monotonic()
    replica = RaftReplica(make_raft_settings(directory, member), machine)
    ledger = Ledger(replica, machine, RealClock())
    await replica.start()
    replica.add_applied_callback(ledger.notify_state_changed)
    while not replica.is_leader:
        await asyncio.sleep(0.001)
    elapsed_s = time.monotonic() - started_at
    await replica.stop()
    return elapsed_s, rss_bytes()


def _measure_startup_in_subprocess(directory: Path) -> tuple[float, float]:
    result = subprocess.run(
        [sys.executable, "-m", "tests.growth.history", "--open", str(directory)],
        capture_output=True,
        text=True,
        check=True,
    )
    elapsed_s, rss = result.stdout.split()
    return float(elapsed_s), int(rss) / 1e6


async def _measure(deploys: int, directory: Path) -> None:
    checkpoints = sorted({min(deploys, n) for n in (300, 2_000, 10_000, 30_000, 100_000, deploys)})
    print(
        f"{'deploys':>8} {'index':>9} {'state KB':>9} {'snapshot KB':>12} {'start s':>8} "
        f"{'start MB':>9} {'disk MB':>8}"
    )
    is_bootstrapped, completed = False, 0
    for checkpoint in checkpoints:
        async with open_history(directory) as history:
            if not is_bootstrapped:
                await history.bootstrap()
                is_bootstrapped = True
            else:
                await history.wait_for_leadership()
                last = history.ledger.state
                history.deploy_count, history.clock.at_ms = completed, last.time_ms
            while history.deploy_count < checkpoint:
                await history.deploy()
            completed, index, size = (
                history.deploy_count,
                history.ledger.state.index,
                history.state_bytes(),
            )
        snapshot = directory / "log" / "snapshot"
        elapsed_s, rss = await asyncio.to_thread(_measure_startup_in_subprocess, directory)
        disk = sum(p.stat().st_size for p in directory.rglob("*") if p.is_file())
        print(
            f"{completed:>8} {index:>9} {size / 1e3:>9.0f} "
            f"{(snapshot.stat().st_size if snapshot.exists() else 0) / 1e3:>12.0f} "
            f"{elapsed_s:>8.2f} {rss:>9.0f} {disk / 1e6:>8.0f}",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--deploys", type=int, default=100_000)
    parser.add_argument("--open", type=Path, help="only start over this folder, and say how long")
    args = parser.parse_args()
    if args.open:
        elapsed_s, rss = asyncio.run(measure_startup(args.open))
        print(elapsed_s, rss)
        return
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(_measure(args.deploys, Path(directory)))


if __name__ == "__main__":
    main()

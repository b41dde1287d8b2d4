from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from reconciler.executor.leader.volumes.backup_job_client import BackupJobClient
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.leader.volumes.backup_scheduler import BackupLoop
from reconciler.executor.requests import BackupJobProgress
from reconciler.executor.rpc.peer_client import PeerClient
from reconciler.fsm import commands as c
from reconciler.fsm.secret_encryption import encrypt_secret_value
from reconciler.fsm.state_records import (
    STORE_PASSWORD_LABEL,
    BackupJobKind,
    BackupStore,
    EncryptedText,
    VolumeBackups,
)
from reconciler.language.spec import Volume, VolumeBackupSpec
from tests.executor.agent import backup_node
from tests.executor.world import ExecutorCluster, slow_start_service, world
from tests.support.schedules import find_distant_hour

TIMEOUT_S = 120.0
DAY_MS = 24 * 3600 * 1000


class BackupHarness:
    """A node with a database whose dump a test can block, and a restartable leader."""

    def __init__(self, cluster: ExecutorCluster, node: backup_node.BackupTestNode) -> None:
        self.cluster, self.node = cluster, node
        self._ids = itertools.count()
        self._due_hour = find_distant_hour()
        self._leading: asyncio.Task[None] | None = None

    async def set_up(self) -> None:
        volume = Volume(
            name="db",
            path="/data",
            size_bytes=1_000_000,
            backup=VolumeBackupSpec(
                schedule=f"0 {self._due_hour} * * *", command=("dump",), restore_file="rows"
            ),
        )
        ledger = self.cluster.ledger
        deploy = await self.cluster.deploy(slow_start_service("db", volumes=(volume,)))
        assert (await self.cluster.has_ended(deploy)).outcome == "deployed"
        await ledger.propose_command(
            c.SetBackupStore(
                BackupStore(
                    location=str(self.node.store),
                    password=EncryptedText(
                        backup_node.NONCE,
                        encrypt_secret_value(
                            backup_node.KEY,
                            backup_node.NONCE,
                            STORE_PASSWORD_LABEL,
                            backup_node.PASSWORD_TEXT,
                        ),
                    ),
                )
            )
        )
        self.node.init_repositories("cluster", "volumes/db")

    def start_leader(self, address_changes: tuple[str, ...] = ()) -> None:
        jobs = BackupJobClient(
            PeerClient(self.cluster.ledger, self.cluster.nodes["node-1"].credentials)
        )
        loop = BackupLoop(
            self.cluster.ledger,
            jobs,
            "node-1",
            lambda: f"job{next(self._ids)}",
            address_changes=address_changes,
        )
        self.operations = BackupOperations(
            self.cluster.ledger,
            jobs,
            "node-1",
            backup_node.KEY,
            os.urandom,
            lambda job: loop.job_progress.get(job, ""),
        )
        self._leading = asyncio.create_task(loop.run(1))

    async def stop_leader(self) -> None:
        if self._leading is not None:
            self._leading.cancel()
            await asyncio.gather(self._leading, return_exceptions=True)

    async def run_job(self, kind: BackupJobKind, snapshot: str = "") -> BackupJobProgress:
        """Run a job as a user would, and return its last step."""
        async with asyncio.timeout(TIMEOUT_S):
            steps = [
                step
                async for step in self.operations.follow_job(
                    "db", await self.operations.start_job(kind, "db", snapshot)
                )
            ]
        return steps[-1]

    async def until(
        self, predicate: Callable[[VolumeBackups], object], volume: str = "db"
    ) -> VolumeBackups:
        async with asyncio.timeout(TIMEOUT_S):
            state = await self.cluster.ledger.wait_until(
                lambda state: bool(predicate(state.backups.get(volume, VolumeBackups())))
            )
        return state.backups[volume]

    async def advance(self, duration_ms: int) -> None:
        """Advance the clock, and start a new leader, which looks at the schedules at once."""
        await self.stop_leader()
        self.cluster.clock.step_ms += duration_ms
        self.start_leader()

    def advance_past_next_due_time(self) -> None:
        """Advance the clock to one minute after the next scheduled backup."""
        clock = self.cluster.clock
        now = datetime.fromtimestamp(clock.wall_ms() / 1000, UTC)
        due = now.replace(hour=self._due_hour, minute=1, second=0, microsecond=0)
        clock.step_ms += round((due - now).total_seconds() * 1000) + DAY_MS


@pytest.fixture
async def backup_harness(
    tmp_path: Path, request: pytest.FixtureRequest
) -> AsyncIterator[BackupHarness]:
    """Yield a harness. The optional parameter is the number of nodes."""
    node = backup_node.BackupTestNode(tmp_path)
    async with world(tmp_path, nodes=getattr(request, "param", 1)) as cluster:
        agent = cluster.nodes["node-1"]
        await agent.down()
        node.volumes = tmp_path / "node-1.volumes"
        node.start()
        agent.jobs = node.jobs
        await agent.up()
        harness = BackupHarness(cluster, node)
        await harness.set_up()
        yield harness
        await harness.stop_leader()
    await node.jobs.close()

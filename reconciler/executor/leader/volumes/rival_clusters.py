"""Notice another cluster that backs up the same workloads to this cluster's store."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.executor.leader.volumes.backup_job_client import BackupJobClient
from reconciler.executor.leader.volumes.backup_job_requests import backup_repository_config
from reconciler.executor.rpc.messages import BackupJobReport, ClusterBackupRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_backups import cluster_backup_lineage_id
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CLUSTER_BACKUP_KEY, VolumeBackups
from reconciler.ledger.replicated_state import Ledger
from reconciler.util.containment import contain

RIVAL_INTERVAL_S = 300.0
RIVAL_INTERVAL_AFTER_REBUILD_S = 30.0
RECENT_REBUILD_MS = 24 * 3_600_000
"""How long after a rebuild the lost cluster is most likely to return."""


class RivalClusterWatch(msgspec.Struct, frozen=True):
    """Lists the cluster's backups at intervals, through the agent of `local_node`."""

    ledger: Ledger
    jobs: BackupJobClient
    local_node: str
    new_id: Callable[[], str]

    async def record_address_changes(self, changes: tuple[str, ...]) -> None:
        """Record this node's address changes before a job can prune the original's backups."""
        state = self.ledger.state
        is_recorded = set(changes) <= set(state.backup_writer)
        if not is_recorded:
            rivals = state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups()).rivals
            await self.ledger.propose_command(c.RecordRivalClusters(rivals, changes))

    async def run(self) -> None:
        """Notice a cluster that runs the same workloads, sooner than the next backup would."""
        clock = self.ledger.clock
        looked_at = clock.monotonic()
        while True:
            await asyncio.sleep(RIVAL_INTERVAL_AFTER_REBUILD_S)
            state = self.ledger.state
            finished_ms = state.restore.finished_ms if state.restore else 0
            is_recent = clock.wall_ms() - finished_ms < RECENT_REBUILD_MS
            if is_recent or clock.monotonic() - looked_at >= RIVAL_INTERVAL_S:
                looked_at = clock.monotonic()
                # Ignore a failing store here, because the cluster's own backups report it.
                with contain("backup", "other clusters"), contextlib.suppress(MillError):
                    await self._look_for_rivals(state)

    async def _look_for_rivals(self, state: State) -> None:
        backups = state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups())
        if backups.job is None and backups.snapshots and not state.drill:
            request = ClusterBackupRequest(
                term=self.ledger.raft_term,
                job=self.new_id(),
                place=replace(backup_repository_config(state, CLUSTER_BACKUP_KEY), read_only=True),
                line=cluster_backup_lineage_id(state),
                only_list=True,
                writer=state.backup_writer,
            )
            report, _ = await self.jobs.run_to_completion(self.local_node, request)
            await record_rivals(self.ledger, report)


async def record_rivals(ledger: Ledger, report: BackupJobReport) -> None:
    """Record the rivals that a job has found, if they have changed."""
    state = ledger.state
    known = state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups()).rivals
    if report.rivals is not None and report.rivals != tuple(
        replace(rival, since_ms=0) for rival in known
    ):
        await ledger.propose_command(c.RecordRivalClusters(report.rivals))

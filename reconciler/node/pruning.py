"""Periodically remove the logs, images and git objects that the cluster no longer uses."""

from __future__ import annotations

import asyncio

import msgspec
import structlog

from reconciler.errors import MillError
from reconciler.executor.agent.container_runtime import NodeContainerRuntime
from reconciler.executor.agent.replaced_logs import ReplacedLogs
from reconciler.executor.rpc.messages import INGRESS_LOG
from reconciler.executor.storage.hosted_git_repositories import HostedRepositories
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.fsm.images import digests_in_use
from reconciler.ledger.replicated_state import Ledger
from reconciler.node.log_export_launcher import LogExportLauncher
from reconciler.raft.async_replica import RaftReplica
from reconciler.util.clock_jumps import settled_time_ms

log = structlog.get_logger()

CLEANUP_INTERVAL_S = 60.0


class UnusedDataPruner(msgspec.Struct, frozen=True):
    """A node's loop that removes expired logs, and images that no retained revision uses."""

    ledger: Ledger
    replica: RaftReplica
    runtime: NodeContainerRuntime
    images: ClusterImageRegistry
    repositories: HostedRepositories
    log_exports: LogExportLauncher
    replaced_logs: ReplacedLogs

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CLEANUP_INTERVAL_S)
            if not self.ledger.state.cluster:
                continue  # a state that has not caught up cannot show what is still needed
            try:
                await self.replaced_logs.remove_expired(settled_time_ms())
                state = self.ledger.state
                logs = {
                    *state.allocations,
                    *state.runs,
                    INGRESS_LOG,
                    *self.log_exports.list_logs_to_keep(),
                    *self.replaced_logs.list_recorded(),
                }
                await self.runtime.prune_logs_and_images(logs, digests_in_use(state))
                if self.ledger.leader and not self.replica.disk_failure_reason:
                    await self.images.collect_garbage()
                    await self.repositories.collect_garbage()
            except (MillError, OSError) as error:
                log.warning("tidy_failed", reason=str(error))

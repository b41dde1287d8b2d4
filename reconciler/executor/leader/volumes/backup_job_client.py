"""The leader's client for backup jobs on agents."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

import msgspec

from reconciler.errors import MillError, Unavailable
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    BackupJobRequest,
    CancelBackupJobRequest,
)
from reconciler.executor.rpc.peer_client import BACKUP_JOB_RPC, PeerClient


class BackupJobFailedError(MillError):
    """A backup job failed on its agent (502). The message is the agent's own."""

    problem_type = "job-failed"
    status = 502

    def __init__(self, what: str, cause_type: str = "") -> None:
        """`cause_type` is the problem type of the agent's error, if it is known."""
        super().__init__(what)
        self.cause_type = cause_type


class BackupJobClient(msgspec.Struct, frozen=True):
    """Runs backup jobs on any node's agent, for the leader."""

    peers: PeerClient

    async def stream_job_reports(
        self, node: str, request: BackupJobRequest | CancelBackupJobRequest
    ) -> AsyncGenerator[BackupJobReport]:
        """Yield all reports of a job from its start. The last one has `done` set.

        Raises Unavailable if the node does not respond or disconnects; the same call then resumes
        the job.
        """
        async with aclosing(self.peers.call_streaming(node, BACKUP_JOB_RPC, request)) as reports:
            async for report in reports:
                yield report
                if report.done:
                    return
        raise Unavailable(
            f"node {node} closed the connection before the backup or restore job finished",
            hint="check the node with `mill nodes`, then try again",
        )

    async def run_to_completion(
        self, node: str, request: BackupJobRequest | CancelBackupJobRequest
    ) -> tuple[BackupJobReport, bytes]:
        """Run a job, and return its last report and any downloaded data.

        Raises BackupJobFailedError or Unavailable.
        """
        data = bytearray()
        async for report in self.stream_job_reports(node, request):
            data += report.data
        if report.error:
            raise BackupJobFailedError(report.error, report.problem_type)
        return report, bytes(data)

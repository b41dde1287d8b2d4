"""Read a cluster backup from a machine that is not a node yet, so that an error changes nothing."""

from __future__ import annotations

import tempfile
from pathlib import Path

from reconciler.api.types.rebuilds import RebuildRequest
from reconciler.errors import MillError, Unprocessable
from reconciler.executor.agent.backups.cluster_backups import fetch_cluster_backup
from reconciler.executor.agent.backups.restic import ResticRepository
from reconciler.executor.leader.cluster_backup import decrypt_backup
from reconciler.executor.leader.cluster_rebuild import explain_unreadable_backup
from reconciler.executor.leader.volumes.backup_job_requests import CLUSTER_REPOSITORY_NAME
from reconciler.language.backups import parse_backup_location


async def check_backup_is_readable(request: RebuildRequest) -> None:
    """Download and decrypt the requested backup. Raises the error that the leader would."""
    location, problem = parse_backup_location(request.location)
    if problem:
        raise Unprocessable(problem)
    data = bytearray()
    with tempfile.TemporaryDirectory(prefix="mill-restic-") as directory:
        store = ResticRepository(
            location, Path(directory), request.password, request.key or "", read_only=True
        )
        try:
            await fetch_cluster_backup(
                store.in_subdirectory(CLUSTER_REPOSITORY_NAME),
                request.cluster,
                request.at,
                lambda report: data.extend(report.data),
            )
            decrypt_backup(bytes(data), request.password)
        except MillError as error:
            message = f"{error.what}; {error.hint}"
            raise explain_unreadable_backup(error.problem_type, message, location) from error

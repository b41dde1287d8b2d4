"""Restore the usual OOM score in a container that was started with `yields_memory`."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import msgspec

from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.rootfs import CGROUP_LABEL, get_container_record
from reconciler.util.disposable_processes import DISPOSABLE_OOM_SCORE
from reconciler.util.processes import pids_in_cgroup

MAX_PASSES = 10
"""A process may fork before its score is lowered. The limit covers one that raises it again."""


async def restore_oom_score(client: ContainerdClient, container_id: str) -> None:
    """Lower the highest OOM score to that of the container's spec. Raises ContainerRuntimeError.

    A process that has chosen another score for itself keeps it.
    """
    record = await get_container_record(client, container_id)
    score = msgspec.json.decode(record.spec.value)["process"]["oomScoreAdj"]
    for _ in range(MAX_PASSES):
        if not await asyncio.to_thread(_lower_scores, record.labels[CGROUP_LABEL], score):
            return


def _lower_scores(cgroup: str, score: int) -> bool:
    """Make one pass over a cgroup's processes, and return True if it needs another."""
    pids = pids_in_cgroup(cgroup)
    unchanged_count = 0
    for pid in pids:
        file = Path(f"/proc/{pid}/oom_score_adj")
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if int(file.read_text()) == DISPOSABLE_OOM_SCORE:
                file.write_text(str(score))
            else:
                unchanged_count += 1
    return unchanged_count < len(pids)

"""Access a store that is a directory. Its mount may hang, which must not stop the agent."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

from reconciler.executor.agent.backups import restic
from reconciler.executor.rpc.messages import ResticRepositoryConfig
from reconciler.util.asyncio_helpers import call_in_daemon_thread
from reconciler.util.disposable_processes import start_disposable_process

_EXIT_MISSING, _EXIT_UNMARKED = 3, 4
_CHECK_SCRIPT = (
    f'[ -d "$1" ] || exit {_EXIT_MISSING}; [ -e "$1/cluster/config" ] || exit {_EXIT_UNMARKED}'
)


async def check_store_directory(config: ResticRepositoryConfig, max_silence_s: float) -> None:
    """Raise BackupStoreError if a store hangs, is missing or is not the configured one. Its disk is
    then probably not mounted, and backups would be written to the node's own disk.

    Each job begins with this check. It runs in a process, which unlike a thread can be killed.
    """
    timeout_s = min(restic.OPEN_TIMEOUT_S, max_silence_s)
    check = await start_disposable_process("/bin/sh", "-c", _CHECK_SCRIPT, "check", config.store)
    try:
        code = await asyncio.wait_for(check.wait(), timeout_s)
    except TimeoutError:
        raise _describe_timeout(config.store, timeout_s) from None
    finally:
        with contextlib.suppress(ProcessLookupError):
            check.kill()
    if code == _EXIT_UNMARKED and config.marked:
        raise restic.BackupStoreError(
            f"{config.store} on this node is not the configured backup store",
            hint="check that its disk is mounted; all nodes must share the same directory",
        )
    if code not in (0, _EXIT_UNMARKED):
        raise restic.StoreDirectoryMissingError(
            f"backup directory {config.store} not found on this node",
            hint="check that its disk is mounted on every node",
        )


async def call_store[T](store: str, call: Callable[[], T], max_silence_s: float) -> T:
    """Run a blocking call on a store's files. Raises StoreTimeoutError if it hangs."""
    timeout_s = min(restic.OPEN_TIMEOUT_S, max_silence_s)
    try:
        return await asyncio.wait_for(call_in_daemon_thread(call), timeout_s)
    except TimeoutError:
        raise _describe_timeout(store, timeout_s) from None


async def remove_partial_packs(repository: restic.ResticRepository) -> None:
    """Delete the files that restic was writing when it was killed. No prune removes them."""

    def remove() -> None:
        for path in Path(repository.location).glob("data/*/*-tmp-*"):
            with contextlib.suppress(OSError):
                path.unlink()

    if repository.location.startswith("/"):
        await call_store(repository.location, remove, repository.max_silence_s)


def _describe_timeout(store: str, timeout_s: float) -> restic.StoreTimeoutError:
    return restic.StoreTimeoutError(
        f"backup store {store} did not respond within {timeout_s:.0f} s",
        hint="check its mount on this node",
    )

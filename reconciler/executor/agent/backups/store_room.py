"""Keep a backup that no user asked for out of the reserve of a directory store's disk."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from reconciler.executor.agent.backups import restic
from reconciler.executor.agent.backups.restore_room import (
    POLL_INTERVAL_S,
    describe_shortage,
    get_reserve_bytes,
)
from reconciler.executor.agent.backups.store_directory import call_store, remove_partial_packs
from reconciler.util.sizes import format_approximate_size

_NO_ROOM = "the backup would fill the disk of the backup store"
_HINT = (
    "free space there, move to another store with `mill volume store LOCATION`, or write "
    "backup = false in the volume block"
)


async def back_up_within_room[T](
    repository: restic.ResticRepository, back_up: Callable[[], Awaitable[T]], min_bytes: int
) -> T:
    """Run a backup to a local repository, which is expected to grow by at least `min_bytes`.

    Raises StoreFullError if that cannot fit, or once the disk reaches its reserve.
    """
    directory = Path(repository.location)

    async def call[R](function: Callable[[Path], R]) -> R:
        bound = partial(function, directory)
        return await call_store(repository.location, bound, repository.max_silence_s)

    disk = await call(os.statvfs)
    free_bytes = disk.f_bavail * disk.f_frsize
    reserve_bytes = get_reserve_bytes(disk)
    if disk.f_blocks and free_bytes - min_bytes < reserve_bytes:
        raise restic.StoreFullError(
            f"{_NO_ROOM}: {directory} has {format_approximate_size(free_bytes)} free, and keeps "
            f"{format_approximate_size(reserve_bytes)} in reserve",
            hint=_HINT,
        )
    task = asyncio.ensure_future(back_up())
    shortage = ""
    try:
        while not (task.done() or shortage):
            await asyncio.wait({task}, timeout=POLL_INTERVAL_S)
            shortage = await call(lambda path: describe_shortage([path]))
        if task.done():
            return task.result()
    except restic.StoreFullError as error:  # something else has taken the reserve meanwhile
        shortage = error.what
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    with contextlib.suppress(restic.BackupStoreError):  # the next prune removes the rest
        await restic.remove_unused_data(repository)
        await remove_partial_packs(repository)
    raise restic.StoreFullError(f"{_NO_ROOM}: {shortage}", hint=_HINT)

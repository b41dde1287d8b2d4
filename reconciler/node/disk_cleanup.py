"""Free a node's disk of the images, container logs and build cache that old deploys left.

The leader decides which pushed and built images the cluster keeps (`fsm/images.py`). Each node
removes its own copies, and decides by itself about everything else on its disk.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable

import structlog

from reconciler.errors import MillError, Unavailable
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.replaced_logs import LOG_RECORDS_RPC, ReplacedLogs
from reconciler.executor.agent.rescue_store import RescueStore
from reconciler.executor.builds.builder import ImageBuilder
from reconciler.executor.containerd.pull import list_images, remove_image
from reconciler.executor.rpc.peer_client import RpcHandlers
from reconciler.executor.storage.disk_usage import (
    is_low_on_space,
    is_nearly_full,
    measure_free_bytes,
)
from reconciler.executor.storage.image_pruning import (
    PRUNE_NODE_RPC,
    PruneNodeImagesRequest,
    PruneNodeImagesResponse,
)
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.fsm.images import digests_in_use, image_last_use_times
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES
from reconciler.util.aligned_timers import sleep_until_next_tick

log = structlog.get_logger()

POLL_INTERVAL_S = 2.0
"""Short enough that a series of deploys cannot fill a small disk between two passes."""
CATCH_UP_TIMEOUT_S = 10.0
MIN_RETAINED_LOGS = 10
"""The logs of this many ended containers stay on a nearly full disk: they explain a failure."""
CACHE_FREE_SPACE_DIVISOR = 4
"""A build cache smaller than a quarter of the free space is not worth the slower builds."""


class DiskCleanup:
    """Frees a node's disk space by removing unused images, the build cache and old container logs.

    `is_current` returns True if the node's state follows a leader.
    """

    def __init__(
        self,
        images: ClusterImageRegistry,
        logs: LogStore,
        builder: ImageBuilder,
        is_current: Callable[[], bool],
        rescues: RescueStore,
    ) -> None:
        self._rescues = rescues
        self._images = images
        self._ledger = images.ledger
        self._logs = logs
        self._builder = builder
        self._is_current = is_current
        self.replaced_logs = ReplacedLogs(logs, lambda: self._ledger.state)
        self._lock = asyncio.Lock()
        self._cache_lock = asyncio.Lock()
        self._last_seen_images = self._ledger.state.images
        self._expired_images: dict[str, int] = {}
        """Images that were removed from the state and may still be on disk, with the time of their
        removal.
        """

    @property
    def rpc_handlers(self) -> RpcHandlers:
        """The handlers with which another node removes unused images, or finds old logs."""
        return {PRUNE_NODE_RPC: self.prune, LOG_RECORDS_RPC: self.replaced_logs.find_records}

    async def run(self) -> None:
        """Periodically remove expired images, and free more space if the disk runs low, until
        cancelled.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_images())
            cleaned: State | None = None
            while True:
                await sleep_until_next_tick(POLL_INTERVAL_S)
                state = self._ledger.state
                if not (state.cluster and self._is_current()):
                    continue
                try:
                    if cleaned is None or state.allocations is not cleaned.allocations:
                        self.replaced_logs.record_allocations()
                    async with self._lock:
                        if state is not cleaned and self._disk_usage_matches(is_low_on_space):
                            await self._remove_unpacked_images(only_replaced=True)
                        await self._remove_expired_images()
                        await self.relieve_full_disk()
                    cleaned = state
                except (MillError, OSError) as error:
                    log.warning("tidy_failed", reason=str(error))

    async def prune(self, request: PruneNodeImagesRequest) -> PruneNodeImagesResponse:
        """Remove every unused image now. Raises Unavailable if this node's state is behind."""
        if not await self._ledger.wait_until_or_timeout(
            CATCH_UP_TIMEOUT_S, lambda state: state.index >= request.index
        ):
            raise Unavailable(
                "cannot remove unused images yet: the node has not caught up with the leader"
            )
        async with self._lock:
            free_before = await self._measure_free()
            unpacked = await self._remove_unpacked_images(only_replaced=False)
            await self._remove_expired_images()
            if request.build_cache:
                await self._builder.delete_build_cache()
            free = await self._measure_free()
        return PruneNodeImagesResponse(
            unpacked=unpacked, freed_bytes=max(free - free_before, 0), free_bytes=free
        )

    async def make_room(self, missing_bytes: int, *, is_reserve_used: bool) -> None:
        """Remove rescues, the oldest logs, an idle build cache and finally rescued databases,
        before a write is refused.

        They stay if the disk's reserve is intact and the write would not fit even without them.
        """
        old_logs = self.replaced_logs.list_oldest_first()
        sizes = {
            record.alloc: await self.replaced_logs.measure(record.alloc) for record in old_logs
        }
        cache_bytes = self._builder.sandbox.disk.used_bytes
        spare_bytes = self._rescues.used_bytes + sum(sizes.values()) + cache_bytes
        if is_reserve_used or missing_bytes <= spare_bytes:
            missing_bytes -= await self._rescues.prune(missing_bytes, spares_databases=True)
            for alloc, size in sizes.items():
                if missing_bytes > 0:
                    await self._remove_old_log(alloc)
                    missing_bytes -= size
            if missing_bytes > 0:
                await self._drop_build_cache()
                missing_bytes -= cache_bytes - self._builder.sandbox.disk.used_bytes
            if missing_bytes > 0:
                await self._rescues.prune(missing_bytes)

    async def _remove_old_log(self, alloc: str) -> None:
        await self.replaced_logs.remove(alloc)
        log.warning("logs_removed_early", container=alloc, reason="the disk is nearly full")

    async def _drop_build_cache(self) -> None:
        async with self._cache_lock:  # A second caller must also wait until the space is free.
            cache_bytes = self._builder.sandbox.disk.used_bytes
            if cache_bytes and await self._builder.delete_build_cache():
                log.warning(
                    "build_disk_dropped", reason="the disk is nearly full", bytes=cache_bytes
                )

    async def _watch_images(self) -> None:
        """Track removed images in every state, because an uploaded build context may come and go
        between two passes.
        """
        async for state in self._ledger.watch_state():
            self._track_expired_images(state)

    def _track_expired_images(self, state: State) -> None:
        if state.images is not self._last_seen_images:
            self._expired_images |= dict.fromkeys(
                self._last_seen_images.keys() - state.images.keys(), state.time_ms
            )
            self._last_seen_images = state.images

    async def _remove_expired_images(self) -> None:
        self._track_expired_images(self._ledger.state)
        for digest, expired_ms in list(self._expired_images.items()):
            if digest not in self._ledger.state.images:
                await self._images.store.delete_local_copy(digest, expired_ms / 1000)
            del self._expired_images[digest]

    async def _remove_unpacked_images(self, *, only_replaced: bool) -> int:
        """Remove unpacked images that are not in use, and return their number.

        With `only_replaced`, images that this node has seen in no finished deploy stay: they may
        have been pulled for a deploy that its state does not show yet.
        """
        client = self._images.store.client
        state = self._ledger.state
        unused = await list_images(client)
        used = digests_in_use(state)
        deployed = image_last_use_times(state)
        unused = [
            image
            for image in unused
            if image.digest not in used and (image.digest in deployed or not only_replaced)
        ]
        removed = 0
        for image in unused:
            if image.digest not in digests_in_use(self._ledger.state):  # each removal takes a while
                await remove_image(client, image.image, image.digest)
                removed += 1
        return removed

    async def relieve_full_disk(self) -> None:
        """While the disk is nearly full, delete rescues without a database, then the logs that the
        state no longer lists, then the build cache, and then the other logs of ended
        containers.
        """
        if self._disk_usage_matches(is_nearly_full):
            await self._rescues.prune(spares_databases=True)
        if not self._disk_usage_matches(is_nearly_full):
            return
        for old_log in self.replaced_logs.list_oldest_first():
            await self._remove_old_log(old_log.alloc)
            await self._measure_free()  # so that the space counts
            if not self._disk_usage_matches(is_nearly_full):
                return
        cache_bytes = self._builder.sandbox.disk.used_bytes
        free_bytes = shutil.disk_usage(self._images.store.disk_guard.directory).free
        if cache_bytes > free_bytes // CACHE_FREE_SPACE_DIVISOR:
            await self._drop_build_cache()
        state = self._ledger.state
        ended = sorted(
            (record.ended_ms, name)
            for name in self._logs.list_allocs()
            if (record := state.find_alloc_or_run(name)) and record.status in ENDED_STATUSES
        )
        for _, name in ended[:-MIN_RETAINED_LOGS]:
            await self._measure_free()  # so that the space of the last removal counts
            if not self._disk_usage_matches(is_nearly_full):
                return
            await self._remove_old_log(name)

    def _disk_usage_matches(self, condition: Callable[[int, int], bool]) -> bool:
        disk = shutil.disk_usage(self._images.store.disk_guard.directory)
        return condition(disk.total, disk.free)

    async def _measure_free(self) -> int:
        return await asyncio.to_thread(measure_free_bytes, self._images.store.disk_guard.directory)

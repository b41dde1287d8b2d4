"""Batching the frames of an event stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

import pytest

from reconciler.api.server.frame_batching import MAX_BATCH_BYTES, batch_frames

LONGER_THAN_THE_TEST_S = 24 * 3600.0


class FrameSource:
    """A stream of queued frames. An exception in the queue is raised, and None ends the stream."""

    def __init__(self) -> None:
        self.queue = asyncio.Queue()
        self.closed = False

    async def send(self, *items: bytes | Exception | None) -> None:
        """Queue the items one by one, each once the previous one has been read."""
        for item in items:
            self.queue.put_nowait(item)
            await self.queue.join()

    async def frames(self) -> AsyncGenerator[bytes]:
        try:
            while True:
                item = await self.queue.get()
                self.queue.task_done()
                if item is None:
                    return
                if isinstance(item, Exception):
                    raise item
                yield item
        finally:
            self.closed = True


async def test_first_and_last_frames_are_not_delayed_and_those_between_are_joined() -> None:
    source = FrameSource()
    batches = batch_frames(source.frames(), LONGER_THAN_THE_TEST_S)
    source.queue.put_nowait(b"a")
    assert await anext(batches) == b"a"
    second = asyncio.ensure_future(anext(batches))
    await source.send(b"b", b"c", b"d", None)
    assert await second == b"bcd"
    assert await anext(batches, None) is None


async def test_frame_is_sent_after_the_interval_and_closing_closes_the_source() -> None:
    source = FrameSource()
    async with aclosing(batch_frames(source.frames(), 0.001)) as batches:
        for frame in (b"a", b"b"):
            source.queue.put_nowait(frame)
            assert await anext(batches) == frame
    assert source.closed


async def test_error_is_raised_after_the_frames_before_it() -> None:
    source = FrameSource()
    batches = batch_frames(source.frames(), LONGER_THAN_THE_TEST_S)
    source.queue.put_nowait(b"a")
    source.queue.put_nowait(ValueError("broken"))
    assert await anext(batches) == b"a"
    with pytest.raises(ValueError, match="broken"):
        await anext(batches)


async def test_source_is_not_read_far_ahead_of_a_slow_client() -> None:
    source, frame = FrameSource(), bytes(MAX_BATCH_BYTES // 2)
    for item in (*[frame] * 7, None):
        source.queue.put_nowait(item)
    sizes = [len(batch) // len(frame) async for batch in batch_frames(source.frames(), 0.001)]
    assert sizes == [2, 2, 2, 1]

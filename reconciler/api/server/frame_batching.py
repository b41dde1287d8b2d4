"""Send the frames of a busy event stream in batches.

Each write costs processor time on the leader, on a node that relays it and on the client. A deploy
has the most events just when its containers need that time to start.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from reconciler.api.sse import cancel_and_wait

BATCH_INTERVAL_S = 0.1
MAX_BATCH_BYTES = 1 << 20
"""Reading pauses at this size, so that a slow client cannot fill the node's memory."""


async def batch_frames(
    frames: AsyncGenerator[bytes], interval_s: float = BATCH_INTERVAL_S
) -> AsyncGenerator[bytes]:
    """Yield the concatenated frames at most once per `interval_s`.

    A frame that follows a pause is not delayed, and neither are the last ones of the stream.
    """
    buffer = bytearray()
    has_news = asyncio.Event()
    has_room = asyncio.Event()

    async def read_frames() -> None:
        async for frame in frames:
            buffer.extend(frame)
            has_news.set()
            if len(buffer) >= MAX_BATCH_BYTES:
                has_room.clear()
                await has_room.wait()

    reader = asyncio.create_task(read_frames())
    reader.add_done_callback(lambda _: has_news.set())
    try:
        while True:
            await has_news.wait()
            has_news.clear()
            batch = bytes(buffer)
            has_ended = reader.done()
            buffer.clear()
            has_room.set()
            if batch:
                yield batch
            if has_ended:
                reader.result()  # raises the stream's error, if it had one
                return
            await asyncio.wait({reader}, timeout=interval_s)
    finally:
        await cancel_and_wait(reader)
        await frames.aclose()

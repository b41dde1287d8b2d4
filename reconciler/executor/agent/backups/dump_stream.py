"""Stream a dump from the store, and expose its first bytes, which decide how it is loaded."""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from reconciler.errors import Unprocessable
from reconciler.executor.agent.backups.commands import (
    GZIP_WINDOW_BITS,
    PIPE_CHUNK_BYTES,
    ChunkProducer,
)
from reconciler.executor.agent.backups.dump_formats import list_omission_warnings

HEAD_BYTES = 4096
_GZIP_MAGIC = b"\x1f\x8b"


class DumpStream:
    """A dump that can be read once. `head` is its start, decompressed if it is gzip."""

    def __init__(self, start: bytes, rest: AsyncIterator[bytes]) -> None:
        self._start = start
        self._rest = rest
        self.is_compressed = start.startswith(_GZIP_MAGIC)
        self.head = start[:HEAD_BYTES]
        if self.is_compressed:
            with contextlib.suppress(zlib.error):
                self.head = zlib.decompressobj(GZIP_WINDOW_BITS).decompress(start, HEAD_BYTES)

    async def read(self) -> AsyncIterator[bytes]:
        """Yield the dump as it is stored. Raises the store's error."""
        yield self._start
        async for chunk in self._rest:
            yield chunk

    async def read_decompressed(self) -> AsyncIterator[bytes]:
        """Yield the dump without any gzip compression. Raises Unprocessable if that is damaged."""
        inflater = zlib.decompressobj(GZIP_WINDOW_BITS)
        async for chunk in self.read():
            if not self.is_compressed:
                yield chunk
                continue
            pending = chunk
            while pending:
                if inflater.eof:
                    inflater = zlib.decompressobj(GZIP_WINDOW_BITS)
                try:
                    data = inflater.decompress(pending, PIPE_CHUNK_BYTES)
                except zlib.error as error:
                    raise Unprocessable(f"cannot decompress the backup: {error}") from error
                yield data
                pending = inflater.unused_data if inflater.eof else inflater.unconsumed_tail
        if self.is_compressed and not inflater.eof:
            raise Unprocessable("cannot decompress the backup: its gzip data is incomplete")


async def wrap_in_gzip(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the data in gzip's format, but uncompressed, for a command that expects that format."""
    deflater = zlib.compressobj(0, wbits=GZIP_WINDOW_BITS)
    async for chunk in chunks:
        yield deflater.compress(chunk)
    yield deflater.flush()


async def report_omissions(
    chunks: AsyncGenerator[bytes], on_progress: Callable[[str], None]
) -> AsyncGenerator[bytes]:
    """Yield a new dump, and then warn of what its header says that it leaves out."""
    head = b""
    async with contextlib.aclosing(chunks):
        async for chunk in chunks:
            head += chunk[: HEAD_BYTES - len(head)]
            yield chunk
    for warning in list_omission_warnings(head):
        on_progress(warning)


@contextlib.asynccontextmanager
async def open_dump(produce: ChunkProducer) -> AsyncIterator[DumpStream]:
    """Run `produce` for the duration of the block, no faster than its chunks are read."""
    queue: asyncio.Queue[bytes | None] = asyncio.Queue(1)

    async def download() -> None:
        try:
            await produce(queue.put)
        except Exception:
            await queue.put(None)
            raise
        await queue.put(None)

    async def read_chunks() -> AsyncIterator[bytes]:
        while (chunk := await queue.get()) is not None:
            yield chunk
        await task  # raises if the dump is incomplete

    task = asyncio.create_task(download())
    try:
        start, chunks = b"", read_chunks()
        async for chunk in chunks:
            start += chunk
            if len(start) >= HEAD_BYTES:
                break
        yield DumpStream(start, chunks)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

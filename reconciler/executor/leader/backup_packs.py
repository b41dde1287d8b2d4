"""Write and read the git packs that follow the state in a cluster backup, in constant memory.

Each pack ends with a random boundary, because its size is not known in advance. The packs need no
authentication of their own: git checks each object against the refs in the authenticated state.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

from reconciler.errors import Unprocessable
from reconciler.fsm.secret_encryption import make_stream_cipher
from reconciler.versioned_structs import VersionedStruct


class PackFraming(VersionedStruct, frozen=True, since=23):
    """The repositories whose packs follow, in this order.

    `key` is empty in a store. restic encrypts that, and can then share unchanged data between
    backups.
    """

    names: tuple[str, ...]
    boundary: bytes
    key: bytes = b""


def _make_cipher(framing: PackFraming) -> Callable[[bytes], bytes]:
    return make_stream_cipher(framing.key) if framing.key else bytes


async def write_packs(
    framing: PackFraming, export: Callable[[str], AsyncGenerator[bytes]]
) -> AsyncGenerator[bytes]:
    """Yield the packs that `export` yields for each name."""
    encrypt = _make_cipher(framing)
    for name in framing.names:
        async with aclosing(export(name)) as chunks:
            async for chunk in chunks:
                yield encrypt(chunk)
        yield encrypt(framing.boundary)


class PackReader:
    """Splits the output of `write_packs`, which begins after `skipped_bytes` of `chunks`."""

    def __init__(
        self, framing: PackFraming, chunks: AsyncGenerator[bytes], skipped_bytes: int
    ) -> None:
        self._framing = framing
        self._chunks = chunks
        self._skipped_bytes = skipped_bytes
        self._decrypt = _make_cipher(framing)
        self._buffer = b""
        self._position = 0

    async def read(self, name: str) -> AsyncGenerator[bytes]:
        """Yield a pack, and skip what is left of earlier ones. Raises Unprocessable if the backup
        ends too early.
        """
        wanted = self._framing.names.index(name)
        boundary = self._framing.boundary
        while self._position <= wanted:
            is_wanted = self._position == wanted
            data, is_last, self._buffer = self._buffer.partition(boundary)
            if is_last:
                self._position += 1
            else:  # its end may be the start of the boundary
                self._buffer = data[-len(boundary) :] + await self._read_chunk(name)
                data = data[: -len(boundary)]
            if is_wanted and data:
                yield data

    async def _read_chunk(self, name: str) -> bytes:
        chunk = await anext(self._chunks, None)
        if chunk is None:
            raise Unprocessable(
                f"the backup is damaged: it ends before git repository {name} does",
                hint="use another copy of the backup",
            )
        data = chunk[self._skipped_bytes :]
        self._skipped_bytes -= len(chunk) - len(data)
        return self._decrypt(data)

"""Store the objects of a downloaded pack (gitformat-pack(5)), inside a reader process.

dulwich's own readers hold each file in memory twice. This one streams them, because a server
without filters also sends large files that no build uses.
"""

from __future__ import annotations

import os
import zlib
from collections import defaultdict, deque
from collections.abc import Iterator
from typing import IO

from dulwich.object_format import ObjectFormat
from dulwich.objects import Commit, ObjectID, object_class
from dulwich.pack import OFS_DELTA, REF_DELTA, apply_delta, read_pack_header, take_msb_bytes

from reconciler.git.reader.object_cache import CHUNK_BYTES, GitObjectCache

_FILE_TYPES = (b"tree", b"blob")


def unpack_into_cache(
    pack: IO[bytes], object_format: ObjectFormat, cache: GitObjectCache, *, skip_files: bool
) -> set[ObjectID]:
    """Store a pack's objects, and return the ids of its commits.

    A delta against a file that was never fetched is skipped like that file.
    """
    commits: set[ObjectID] = set()
    ids_by_offset: dict[int, ObjectID] = {}
    deltas_by_base: dict[int | ObjectID, list[int]] = defaultdict(list)

    def store(offset: int, type_name: bytes, size: int, chunks: Iterator[bytes]) -> None:
        if not (skip_files and type_name in _FILE_TYPES):
            ids_by_offset[offset] = cache.add(type_name, size, chunks, object_format)
        if type_name == Commit.type_name:
            commits.add(ids_by_offset[offset])

    pack.seek(0)
    for _ in range(read_pack_header(pack.read)[1]):
        offset = pack.tell()
        type_number, size, base_key = _read_entry_header(pack, object_format)
        chunks = _inflate(pack, size)
        if object_type := object_class(type_number):
            store(offset, object_type.type_name, size, chunks)
        else:
            deltas_by_base[base_key].append(offset)
        deque(chunks, 0)

    pending = list(deltas_by_base)
    while pending:
        base_key = pending.pop()
        base_id = ids_by_offset.get(base_key) if isinstance(base_key, int) else base_key
        base = cache.find(base_id) if base_id and base_key in deltas_by_base else None
        if base is None:
            continue
        for offset in deltas_by_base.pop(base_key):
            pack.seek(offset)
            size = _read_entry_header(pack, object_format)[1]
            content = apply_delta(base.as_raw_chunks(), list(_inflate(pack, size)))
            store(offset, base.type_name, sum(map(len, content)), iter(content))
            pending += [offset, ids_by_offset.get(offset, offset)]
    return commits


def _read_entry_header(
    pack: IO[bytes], object_format: ObjectFormat
) -> tuple[int, int, int | ObjectID]:
    """Return an entry's type and size, and the offset or id of its base if it is a delta."""
    offset = pack.tell()
    first, *rest = take_msb_bytes(pack.read)[0]
    type_number = first >> 4 & 7
    size = (first & 15) + sum((byte & 127) << 4 + 7 * index for index, byte in enumerate(rest))
    if type_number == REF_DELTA:
        return type_number, size, ObjectID(pack.read(object_format.oid_length).hex().encode())
    distance = -1
    if type_number == OFS_DELTA:
        for byte in take_msb_bytes(pack.read)[0]:
            distance = (distance + 1) << 7 | byte & 127
    return type_number, size, offset - distance


def _inflate(pack: IO[bytes], size: int) -> Iterator[bytes]:
    """Yield an entry's content, and leave the file at the next entry."""
    decompressor = zlib.decompressobj()
    read_bytes = min(size + 64, CHUNK_BYTES)
    while not decompressor.eof:
        data = decompressor.unconsumed_tail or pack.read(read_bytes)
        chunk = decompressor.decompress(data, CHUNK_BYTES)
        size -= len(chunk)
        if not data or size < 0 or (decompressor.eof and size):
            raise zlib.error("an entry of the pack does not have its declared size")
        yield chunk
    pack.seek(-len(decompressor.unused_data), os.SEEK_CUR)

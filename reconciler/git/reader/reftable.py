"""Read the refs of a local repository that stores them in reftable files.

dulwich misreads tables with more than one block, and those with SHA-256. The machine's git may be
too old for the format. The layout is described in git's Documentation/technical/reftable.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path

from dulwich.refs import SYMREF, DictRefsContainer, Ref, RefsContainer
from dulwich.repo import Repo

READ_ATTEMPTS = 3
"""git deletes tables when it compacts them, which may happen while they are read."""
_DELETION = 0
_PEELED = 2
_SYMBOLIC = 3


def uses_reftable(repo: Repo) -> bool:
    """Return whether the repository stores its refs in reftable files."""
    return any(
        (key.lower(), value) == (b"refstorage", b"reftable")
        for key, value in repo.get_config().items((b"extensions",))
    )


def read_refs(repo: Repo) -> RefsContainer:
    """Return the refs of a repository, for reading only."""
    if not uses_reftable(repo):
        return repo.refs
    refs: dict[Ref, bytes] = {}
    # A linked work tree has a second stack, which holds its HEAD.
    for directory in dict.fromkeys((repo.commondir(), repo.controldir())):
        refs |= _read_stack(Path(directory, "reftable"))
    return DictRefsContainer(refs)


def _read_stack(directory: Path, attempts: int = READ_ATTEMPTS) -> dict[Ref, bytes]:
    """Merge the tables in a directory; later tables override earlier ones."""
    refs: dict[Ref, bytes] = {}
    try:
        for name in (directory / "tables.list").read_text().split():
            refs.update(_read_table((directory / Path(name).name).read_bytes()))
    except FileNotFoundError:
        if attempts == 1:
            raise
        return _read_stack(directory, attempts - 1)
    return {name: value for name, value in refs.items() if value}


def _read_table(data: bytes) -> Iterator[tuple[Ref, bytes]]:
    """Yield each ref with its value, b"" for a deletion. Raises ValueError for a damaged table."""
    if data[:5] not in (b"REFT\x01", b"REFT\x02"):
        raise ValueError("cannot read the git repository's refs: unknown reftable version")
    position = 24 if data[4] == 1 else 28
    id_size = 32 if data[4] == 2 and data[24:28] == b"s256" else 20
    block_start = 0  # the length of the first block includes the file header
    while data[position : position + 1] == b"r":
        block_end = block_start + int.from_bytes(data[position + 1 : position + 4], "big")
        if not position + 6 <= block_end <= len(data):
            raise ValueError("cannot read the git repository's refs: invalid reftable block length")
        restarts = int.from_bytes(data[block_end - 2 : block_end], "big")
        yield from _read_records(data[position + 4 : block_end - 2 - 3 * restarts], id_size)
        position = block_end
        while data[position : position + 1] == b"\0":  # padding
            position += 1
        block_start = position


def _read_records(records: bytes, id_size: int) -> Iterator[tuple[Ref, bytes]]:
    stream = io.BytesIO(records)
    name = b""
    while stream.tell() < len(records):
        prefix_length = _read_varint(stream)
        suffix_length, value_type = divmod(_read_varint(stream), 8)
        name = name[:prefix_length] + stream.read(suffix_length)
        _read_varint(stream)  # the update index
        if value_type == _DELETION:
            value = b""
        elif value_type == _SYMBOLIC:
            value = SYMREF + stream.read(_read_varint(stream))
        else:
            value = stream.read(id_size).hex().encode()
            stream.read(id_size if value_type == _PEELED else 0)
        yield Ref(name), value


def _read_varint(stream: io.BytesIO) -> int:
    value = -1
    while byte := stream.read(1):
        value = ((value + 1) << 7) | (byte[0] & 0x7F)
        if byte[0] < 0x80:
            return value
    raise ValueError("cannot read the git repository's refs: truncated reftable record")

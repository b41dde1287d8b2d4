"""Raft snapshots, which replace all entries up to an index."""

from __future__ import annotations

import struct
import zlib

import msgspec

from reconciler.raft import settings_and_members
from reconciler.raft.disk import Disk, replace_file_atomically
from reconciler.raft.errors import DiskFailedError, LogCorruptError
from reconciler.raft.settings_and_members import Membership
from reconciler.versioned_structs import DECODE_ERRORS

SNAPSHOT_FILE = "snapshot"
MAGIC = b"mill snapshot 2\n"
MAGIC_V1 = b"mill snapshot 1\n"  # the old format, without the membership
MAX_SNAPSHOT_BYTES = (
    1 << 30
)  # real states are megabytes; bounds what a peer can make this node buffer
_HEADER = struct.Struct("<QQQ")  # index, term, length of the body
_CRC = struct.Struct("<I")  # of header and body
_MEMBERS_LENGTH = struct.Struct("<I")  # starts the body; the membership and then the state follow
HEADER_BYTES = len(MAGIC) + _HEADER.size + _CRC.size


class RaftSnapshot(msgspec.Struct, frozen=True):
    """The state after applying the entry with this `index` and `term`.

    `members` is the membership at that index, or None in a version 1 file.
    """

    index: int
    term: int
    state: bytes
    members: Membership | None = None


def encode_snapshot(snapshot: RaftSnapshot) -> bytes:
    """Encode a snapshot for disk and network: magic, header, checksum, membership and state."""
    members = (
        b""
        if snapshot.members is None
        else settings_and_members.encode_membership(snapshot.members)
    )
    prefix = _MEMBERS_LENGTH.pack(len(members)) + members
    header = _HEADER.pack(snapshot.index, snapshot.term, len(prefix) + len(snapshot.state))
    crc = zlib.crc32(snapshot.state, zlib.crc32(prefix, zlib.crc32(header)))
    return b"".join((MAGIC, header, _CRC.pack(crc), prefix, snapshot.state))


def decode_snapshot(data: bytes, path: str) -> RaftSnapshot:
    """Verify and decode a snapshot. Raises LogCorruptError."""
    start = HEADER_BYTES
    if len(data) < start or not data.startswith((MAGIC, MAGIC_V1)):
        raise LogCorruptError("the Raft snapshot has an invalid header", path, 0)
    index, term, length = _HEADER.unpack_from(data, len(MAGIC))
    header = data[len(MAGIC) : len(MAGIC) + _HEADER.size]
    body = data[start:]
    if len(body) != length:
        raise LogCorruptError(
            f"the Raft snapshot has {len(body)} bytes, expected {length}", path, len(data)
        )
    if zlib.crc32(body, zlib.crc32(header)) != _CRC.unpack_from(data, start - _CRC.size)[0]:
        raise LogCorruptError(
            "the Raft snapshot is corrupt: its checksum does not match", path, start
        )
    if data.startswith(MAGIC_V1):
        return RaftSnapshot(index, term, body)
    try:
        return RaftSnapshot(index, term, *_split_body(body))
    except (struct.error, *DECODE_ERRORS) as error:
        raise LogCorruptError(
            f"invalid member list in the Raft snapshot: {error}", path, start
        ) from error


def _split_body(body: bytes) -> tuple[bytes, Membership | None]:
    (size,) = _MEMBERS_LENGTH.unpack_from(body)
    end = _MEMBERS_LENGTH.size + size
    members = (
        settings_and_members.decode_membership(body[_MEMBERS_LENGTH.size : end]) if size else None
    )
    return body[end:], members


class SnapshotStore:
    """Stores this node's single snapshot. The old one remains until its replacement is durable."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.path = disk.full_path_of(SNAPSHOT_FILE)

    def load(self) -> RaftSnapshot | None:
        """Return the verified snapshot, or None if there is none. Raises LogCorruptError or
        DiskFailedError.
        """
        data = self.read()
        return None if data is None else decode_snapshot(data, self.path)

    def verify_and_rewrite(self) -> None:
        """Verify the snapshot on disk and write it to a new file. Raises LogCorruptError or
        DiskFailedError.
        """
        try:
            data = self._disk.read_uncached(SNAPSHOT_FILE)
        except OSError as error:
            raise DiskFailedError("cannot read the Raft snapshot", error, self.path) from error
        if data is not None:
            decode_snapshot(data, self.path)
            self.store(data)

    def read(self) -> bytes | None:
        """Return the raw snapshot file, for sending to a follower. Raises DiskFailedError."""
        try:
            return self._disk.read(SNAPSHOT_FILE)
        except OSError as error:
            raise DiskFailedError("cannot read the Raft snapshot", error, self.path) from error

    def store(self, data: bytes) -> None:
        """Replace the snapshot with `data`, as returned by `encode`. Raises DiskFailedError."""
        try:
            replace_file_atomically(self._disk, SNAPSHOT_FILE, (data,))
        except OSError as error:
            raise DiskFailedError("cannot write the Raft snapshot", error, self.path) from error


def snapshot_index_from_header(header: bytes) -> int | None:
    """Return the Raft log index in a snapshot file's header, without verifying the checksum, or
    None if the header is not a snapshot's.
    """
    if len(header) < HEADER_BYTES or not header.startswith((MAGIC, MAGIC_V1)):
        return None
    index: int = _HEADER.unpack_from(header, len(MAGIC))[0]
    return index

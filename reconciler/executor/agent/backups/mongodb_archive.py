"""Change the users in the stream of `mongodump --archive`.

mongorestore either replaces all users or updates none, and an image need not have a shell that
could change them afterwards.

An archive is a magic number and a series of blocks. A block is a header document, more documents
and a terminator. The first block lists the collections. Each later one belongs to one collection,
whose last block has `EOF` set and a checksum of its documents.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

from reconciler.errors import Unprocessable

ARCHIVE_MAGIC = bytes.fromhex("6de29981")
MAX_DOCUMENT_BYTES = 32 << 20
"""Twice MongoDB's limit for a document."""
_TERMINATOR = b"\xff\xff\xff\xff"
_CRC64_POLYNOMIAL = 0xC96C5795D7870F42
_CRC64_MASK = (1 << 64) - 1
_FIXED_VALUE_BYTES = {0x01: 8, 0x07: 12, 0x08: 1, 0x09: 8, 0x0A: 0, 0x10: 4, 0x11: 8, 0x12: 8}
_BYTES_BEYOND_LENGTH = {0x02: 4, 0x03: 0, 0x04: 0, 0x05: 5}
"""By BSON type: the part of a value that its length prefix does not count."""

BsonFields = dict[bytes, bytes]
"""The encoded elements of a BSON document, by name."""


class MongoArchive:
    """An archive that is read once. Its methods raise Unprocessable if it is malformed."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        self._chunks = chunks
        self._buffer = bytearray()
        self._prelude: list[bytes] = []
        self.has_users = False

    async def read_prelude(self) -> None:
        """Read the list of collections, which sets `has_users`."""
        self._prelude = [await self._read(len(ARCHIVE_MAGIC)), await self._read_document()]
        while (document := await self._read_document()) != _TERMINATOR:
            self.has_users |= _names_users_collection(split_fields(document))
            self._prelude.append(document)

    async def read_with_users(
        self, change_users: Callable[[list[BsonFields]], Awaitable[list[BsonFields]]]
    ) -> AsyncIterator[bytes]:
        """Yield the whole archive, with the users that `change_users` returns for its own."""
        yield b"".join(self._prelude) + _TERMINATOR
        users: list[BsonFields] = []
        while self.has_users:  # mongodump writes the users before the data, so little is parsed
            header = await self._read_document()
            fields = split_fields(header)
            is_users = _names_users_collection(fields)
            if not is_users:
                yield header
            while (document := await self._read_document()) != _TERMINATOR:
                if is_users:
                    users.append(split_fields(document))
                else:
                    yield document
            if not is_users:
                yield _TERMINATOR
            elif fields.get(b"EOF", b"").endswith(b"\x01"):
                documents = map(_join_fields, await change_users(users))
                yield _encode_collection(fields, b"".join(documents))
                break
        yield bytes(self._buffer)
        async for chunk in self._chunks:
            yield chunk

    async def _read(self, size: int) -> bytes:
        while len(self._buffer) < size:
            chunk = await anext(self._chunks, None)
            if chunk is None:
                raise _malformed_archive_error()
            self._buffer += chunk
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    async def _read_document(self) -> bytes:
        """Return the next document or terminator."""
        prefix = await self._read(4)
        if prefix == _TERMINATOR:
            return prefix
        size = _read_length(prefix, 0)
        if not 4 < size <= MAX_DOCUMENT_BYTES:
            raise _malformed_archive_error()
        return prefix + await self._read(size - 4)


def split_documents(data: bytes) -> list[BsonFields]:
    documents = []
    start = 0
    while start < len(data):
        end = start + max(_read_length(data, start), 5)
        documents.append(split_fields(data[start:end]))
        start = end
    return documents


def read_value(fields: BsonFields, name: bytes) -> bytes:
    """Return a string's text, any other value in its encoding, or b"" for a missing field."""
    element = fields.get(name, b"")
    value = element[len(name) + 2 :]
    return value[4:-1] if element.startswith(b"\x02") else value


def _encode_collection(last_header: BsonFields, documents: bytes) -> bytes:
    first = last_header | {b"EOF": b"\x08EOF\0\0", b"CRC": b"\x12CRC\0" + bytes(8)}
    last = last_header | {b"CRC": b"\x12CRC\0" + _compute_crc64(documents).to_bytes(8, "little")}
    return _join_fields(first) + documents + _TERMINATOR + _join_fields(last) + _TERMINATOR


def _names_users_collection(fields: BsonFields) -> bool:
    return (fields.get(b"db"), fields.get(b"collection")) == (
        b"\x02db\0\x06\0\0\0admin\0",
        b"\x02collection\0\x0d\0\0\0system.users\0",
    )


def split_fields(document: bytes) -> BsonFields:
    fields = {}
    start = 4
    while start < len(document) - 1:
        kind = document[start]
        value_start = document.find(0, start + 1) + 1
        if value_start and kind in _FIXED_VALUE_BYTES:
            end = value_start + _FIXED_VALUE_BYTES[kind]
        elif value_start and kind in _BYTES_BEYOND_LENGTH:
            end = value_start + _read_length(document, value_start) + _BYTES_BEYOND_LENGTH[kind]
        else:
            raise _malformed_archive_error()
        fields[document[start + 1 : value_start - 1]] = document[start:end]
        start = end
    return fields


def _join_fields(fields: BsonFields) -> bytes:
    body = b"".join(fields.values())
    return (len(body) + 5).to_bytes(4, "little") + body + b"\0"


def _read_length(data: bytes, start: int) -> int:
    return int.from_bytes(data[start : start + 4], "little")


def _compute_crc64(data: bytes) -> int:
    """Return the CRC-64 with the ECMA polynomial, as xz and Go compute it."""
    crc = _CRC64_MASK
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (_CRC64_POLYNOMIAL if crc & 1 else 0)
    return crc ^ _CRC64_MASK


def _malformed_archive_error() -> Unprocessable:
    return Unprocessable(
        "cannot load the backup: it is not a complete MongoDB archive",
        hint="choose an earlier backup with --at",
    )

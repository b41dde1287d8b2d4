"""Look up, read and write blobs in containerd's content store. Writes can be resumed."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path

import grpc
import msgspec

from reconciler.errors import Malformed
from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.client import (
    SLOW_TIMEOUT_S,
    ContainerdClient,
    ContainerRuntimeError,
    RuntimeAlreadyExistsError,
    RuntimeNotFoundError,
    RuntimeUnavailableError,
    raise_runtime_error_from_grpc,
)
from reconciler.executor.containerd.generated import content_pb2 as pb
from reconciler.executor.containerd.generated import leases_pb2
from reconciler.oci.image import SHA256_PREFIX, DualAlgorithmDigestHasher

MAX_READ_BYTES = 16 << 20
"""Only manifests and configs are read back; the specification's limit for them is 4 MiB."""

_MAX_LOCKED_ATTEMPTS, _LOCKED_RETRY_DELAY_S = 50, 0.2
"""After a crash, the daemon notices within a few seconds that a blob's writer is dead."""

ChunkSource = Callable[[int], AsyncGenerator[bytes]]
"""A function that yields a blob's bytes, starting at the given offset."""


class ExpectedBlobDigestAndSize(msgspec.Struct, frozen=True):
    """The digest and size that a blob must have once it is written to containerd.

    `labels` reference the content that it protects from garbage collection.
    """

    digest: str
    size: int
    labels: dict[str, str] = {}


_DATA_FIELD_TAG = pb.WriteContentRequest.DESCRIPTOR.fields_by_name["data"].number << 3 | 2
"""The tag byte of the length-delimited `data` field (Protocol Buffers, "Encoding")."""

WriteStream = grpc.aio.StreamStreamCall[pb.WriteContentRequest, pb.WriteContentResponse]


async def read_blob(client: ContainerdClient, digest: str) -> bytes:
    """Return the content of a small blob. containerd verified it when it was written."""
    body = bytearray()
    async with asyncio.timeout(SLOW_TIMEOUT_S):
        responses = client.call_streaming(
            grpc_methods.CONTENT_READ, pb.ReadContentRequest(digest=digest)
        )
        async with contextlib.aclosing(responses):
            async for response in responses:
                body += response.data
                if len(body) > MAX_READ_BYTES:
                    raise ContainerRuntimeError(
                        f"cannot read image metadata: blob exceeds the limit of {MAX_READ_BYTES} "
                        "bytes",
                        at=digest,
                    )
    return bytes(body)


async def label_blob(
    client: ContainerdClient, digest: str, labels: Mapping[str, str], lease: str
) -> None:
    """Set labels on a blob, keeping its other labels. containerd's garbage collector follows some
    labels as references.
    """
    request = pb.UpdateRequest(info=pb.Info(digest=digest, labels=labels))
    request.update_mask.paths.extend(f"labels.{label}" for label in labels)
    await client.call(grpc_methods.CONTENT_UPDATE, request, lease=lease)


async def write_blob(
    client: ContainerdClient, lease: str, blob: ExpectedBlobDigestAndSize, chunks: ChunkSource
) -> str:
    """Write a blob under `lease`, resuming an interrupted attempt, and return its digest in
    containerd.

    That digest differs from the expected one if the latter is not SHA-256. Such a blob is hashed
    here, and always written from the start.

    An existing blob is leased by the attempt to write it; checking first would leave a window for
    garbage collection. containerd verifies size and digest. Raises `ContainerRuntimeError` on a
    mismatch, and discards the data so that no later attempt resumes from it.
    """
    ref = f"mill-{blob.digest}"
    foreign_hasher = None
    for attempts_left in reversed(range(_MAX_LOCKED_ATTEMPTS)):
        if not blob.digest.startswith(SHA256_PREFIX):
            foreign_hasher = DualAlgorithmDigestHasher(blob.digest)
            await _abort_write(client, ref)
        call = client.open_duplex_stream(grpc_methods.CONTENT_WRITE, lease=lease)
        try:
            await _write_and_commit(call, ref, blob, chunks, foreign_hasher)
        except RuntimeAlreadyExistsError:
            break
        except RuntimeUnavailableError as error:
            if "locked" not in error.what or not attempts_left:
                raise
            await asyncio.sleep(_LOCKED_RETRY_DELAY_S)
        except ContainerRuntimeError:
            await _abort_write(client, ref)
            raise
        else:
            break
        finally:
            call.cancel()
    return foreign_hasher.sha256_digest if foreign_hasher else blob.digest


async def _abort_write(client: ContainerdClient, ref: str) -> None:
    with contextlib.suppress(RuntimeNotFoundError):
        await client.call_ignoring_cancellation(
            grpc_methods.CONTENT_ABORT, pb.AbortRequest(ref=ref)
        )


async def _write_and_commit(
    call: WriteStream,
    ref: str,
    blob: ExpectedBlobDigestAndSize,
    chunks: ChunkSource,
    foreign_hasher: DualAlgorithmDigestHasher | None,
) -> None:
    digest = "" if foreign_hasher else blob.digest
    size = blob.size
    stat = pb.WriteContentRequest(action=pb.STAT, ref=ref, total=size, expected=digest)
    offset = (await send_write_request(call, stat)).offset
    # If offset == size, another namespace has already written the data, so only commit.
    if offset < size:
        async with contextlib.aclosing(chunks(offset)) as source:
            offset = await _write_batches(
                call, ref, offset, _check_chunks(blob, offset, source, foreign_hasher)
            )
    if foreign_hasher:
        if foreign_hasher.actual_digest != foreign_hasher.expected:
            raise ContainerRuntimeError(
                "cannot store the image blob: its content has the unexpected digest "
                f"{foreign_hasher.actual_digest}",
                at=blob.digest,
            )
        digest = foreign_hasher.sha256_digest
    commit = pb.WriteContentRequest(
        action=pb.COMMIT, ref=ref, offset=offset, total=size, expected=digest, labels=blob.labels
    )
    await send_write_request(call, commit)
    await call.done_writing()


async def _check_chunks(
    blob: ExpectedBlobDigestAndSize,
    offset: int,
    source: AsyncIterator[bytes],
    foreign_hasher: DualAlgorithmDigestHasher | None,
) -> AsyncIterator[Sequence[bytes]]:
    async for chunk in source:
        offset += len(chunk)
        if offset > blob.size:
            raise ContainerRuntimeError(
                f"cannot store the image: blob exceeds its declared size of {blob.size} bytes",
                at=blob.digest,
            )
        if foreign_hasher:
            foreign_hasher.update(chunk)
        yield (chunk,)


async def send_write_request(
    call: WriteStream, request: pb.WriteContentRequest | bytes
) -> pb.WriteContentResponse:
    """Send one request on a write stream and return its response. gRPC errors are translated to
    `ContainerRuntimeError`.
    """
    try:
        async with asyncio.timeout(SLOW_TIMEOUT_S):
            # Writing fails once the daemon has closed the stream. The read reports why.
            with contextlib.suppress(asyncio.InvalidStateError):
                await call.write(request)  # type: ignore[arg-type]  # bytes are sent unchanged
            response = await call.read()
    except grpc.aio.AioRpcError as error:
        raise_runtime_error_from_grpc(error, grpc_methods.CONTENT_WRITE)
    except TimeoutError as error:
        raise RuntimeUnavailableError(
            "timed out writing an image blob to containerd",
            hint="check the node's disk and load, then try again",
            at=grpc_methods.CONTENT_WRITE.path,
        ) from error
    if not isinstance(response, pb.WriteContentResponse):
        raise RuntimeUnavailableError(
            "cannot store the image: containerd closed the stream while a blob was being written",
            hint="try again; if it fails again, check the containerd log",
            at=grpc_methods.CONTENT_WRITE.path,
        )
    return response


def _encode_write_request(ref: str, offset: int, batch: Sequence[bytes]) -> bytes:
    """Serialize a write request by hand, copying the data once instead of protobuf's three times.

    Fields may appear in any order, so `data` is appended last.
    """
    length = sum(map(len, batch))
    header = bytearray(
        pb.WriteContentRequest(action=pb.WRITE, ref=ref, offset=offset).SerializeToString()
    )
    header.append(_DATA_FIELD_TAG)
    while length > 0x7F:
        header.append(length & 0x7F | 0x80)
        length >>= 7
    header.append(length)
    return b"".join((header, *batch))


async def _write_batches(
    call: WriteStream, ref: str, offset: int, batches: AsyncIterator[Sequence[bytes]]
) -> int:
    """Write the batches starting at `offset`, and return the end offset.

    containerd hashes one batch while the next is fetched. Only one is in flight, because gRPC
    reports a stream's error only after all earlier responses have been read.
    """
    pending_write: asyncio.Task[pb.WriteContentResponse] | None = None
    try:
        async for batch in batches:
            if pending_write:
                await pending_write
            pending_write = asyncio.create_task(
                send_write_request(call, _encode_write_request(ref, offset, batch))
            )
            offset += sum(map(len, batch))
        if pending_write:
            await pending_write
    finally:
        if pending_write:  # still pending if `batches` raised
            pending_write.cancel()
            await asyncio.gather(pending_write, return_exceptions=True)
    return offset


async def ensure_gc_lease(client: ContainerdClient, name: str, ttl_s: float) -> str:
    """Create a containerd lease, which protects content from garbage collection, and return its
    name.

    The lease outlives this process. An existing lease keeps its expiry time.
    """
    expires = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + ttl_s))
    labels = {"containerd.io/gc.expire": expires}
    with contextlib.suppress(RuntimeAlreadyExistsError):
        await client.call(
            grpc_methods.LEASE_CREATE, leases_pb2.CreateRequest(id=name, labels=labels)
        )
    return name


async def add_blob_to_lease(client: ContainerdClient, lease: str, digest: str) -> int | None:
    """Protect a blob from garbage collection by adding it to a containerd lease. Return its size,
    or None if it is not in the store.
    """
    resource = leases_pb2.Resource(id=digest, type="content")
    # Lease before the lookup: a blob that only a removed image used can be collected at any time.
    await client.call(
        grpc_methods.LEASE_ADD, leases_pb2.AddResourceRequest(id=lease, resource=resource)
    )
    return await get_blob_size(client, digest)


async def remove_blob_from_lease(client: ContainerdClient, lease: str, digest: str) -> None:
    """Remove a blob from a containerd lease, which then no longer protects it from garbage
    collection.

    Does nothing if the lease is gone or does not hold the blob.
    """
    resource = leases_pb2.Resource(id=digest, type="content")
    with contextlib.suppress(RuntimeNotFoundError):
        await client.call(
            grpc_methods.LEASE_RELEASE,
            leases_pb2.DeleteResourceRequest(id=lease, resource=resource),
        )


async def get_blob_size(client: ContainerdClient, digest: str) -> int | None:
    """Return a blob's size, or None if it is not in the store."""
    try:
        return (
            await client.call(grpc_methods.CONTENT_INFO, pb.InfoRequest(digest=digest))
        ).info.size
    except RuntimeNotFoundError:
        return None


async def get_blob_labels(client: ContainerdClient, digest: str) -> dict[str, str]:
    """Return the labels of a stored blob."""
    response = await client.call(grpc_methods.CONTENT_INFO, pb.InfoRequest(digest=digest))
    return dict(response.info.labels)


# uploads
#
# Blobs that a registry client sends in chunks, with the digest at the end.
#
# An incomplete upload is a file of ours on the same disk as containerd's content store, and is
# hard-linked into the store when complete. With containerd's writer, every byte would cross one
# more socket, and Go 1.19 hashes three times slower.

UPLOAD_BATCH_BYTES = 1 << 20


class BlobUpload:
    """A blob upload in progress, with `offset` bytes written to the file `path` so far.

    Await each method before calling the next. Discard the upload after an error.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.offset = 0
        self._hash = hashlib.sha256()

    @classmethod
    def create(cls, path: Path) -> BlobUpload:
        """Start a new, empty upload at `path`."""
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.touch(mode=0o600, exist_ok=False)
        return cls(path)

    @classmethod
    def resume(cls, path: Path) -> BlobUpload:
        """Reopen an upload that a previous process left at `path`. Rehashing takes about a second
        per 500 MB.

        Raises FileNotFoundError if there is none.
        """
        upload = cls(path)
        with path.open("rb") as file:
            while chunk := file.read(UPLOAD_BATCH_BYTES):
                upload._update_hash_and_offset(chunk)
        return upload

    async def append(self, chunks: AsyncIterator[bytes], start_offset: int | None) -> int:
        """Append `chunks` and return the upload's new size.

        Raises `UploadOffsetError` if `start_offset` is neither None nor the current size. Errors
        from `chunks` propagate.
        """
        if start_offset is not None and start_offset != self.offset:
            raise UploadOffsetError(self.offset)
        pending_write: asyncio.Task[None] | None = None
        try:
            async for batch in _batch_chunks(chunks):
                if pending_write:
                    await pending_write  # ran while the next batch was received
                pending_write = asyncio.create_task(asyncio.to_thread(self._append_batch, batch))
            if pending_write:
                await pending_write
        finally:
            if pending_write:  # still pending if `chunks` raised
                await asyncio.gather(pending_write, return_exceptions=True)
        return self.offset

    async def commit(
        self, client: ContainerdClient, lease: str, blobs_dir: Path, digest: str
    ) -> None:
        """Store the upload as a blob under `lease`. `blobs_dir` is containerd's blob directory.

        Raises `Malformed` if the content does not match `digest`.
        """
        if f"{SHA256_PREFIX}{self._hash.hexdigest()}" != digest:
            raise Malformed("uploaded blob does not match its digest", at=digest, hint="push again")
        await asyncio.to_thread(self._link_into_store, blobs_dir / digest.replace(":", "/"))
        # containerd adopts the linked file as if another namespace had written it. If garbage
        # collection has just removed the link, the data is sent instead.
        await write_blob(
            client, lease, ExpectedBlobDigestAndSize(digest, self.offset), self._read_chunks
        )

    def _append_batch(self, batch: Sequence[bytes]) -> None:
        data = b"".join(batch)
        with self.path.open("r+b") as file:  # never recreate it: it may just have been discarded
            file.seek(0, os.SEEK_END)
            file.write(data)
        self._update_hash_and_offset(data)

    def _update_hash_and_offset(self, data: bytes) -> None:
        self._hash.update(data)
        self.offset += len(data)

    def _link_into_store(self, blob_path: Path) -> None:
        with self.path.open("rb") as file:
            os.fsync(file)
        self.path.chmod(0o444)
        with contextlib.suppress(OSError):  # it already exists, or will be sent instead
            blob_path.parent.mkdir(parents=True, exist_ok=True)
            os.link(self.path, blob_path)

    async def _read_chunks(self, offset: int) -> AsyncGenerator[bytes]:
        with self.path.open("rb") as file:
            file.seek(offset)
            while chunk := await asyncio.to_thread(file.read, UPLOAD_BATCH_BYTES):
                yield chunk


class UploadOffsetError(ContainerRuntimeError):
    """An upload chunk does not start at the end of the data received so far, which is `offset`."""

    problem_type = "misplaced"
    status = 416

    def __init__(self, offset: int) -> None:
        super().__init__(f"wrong upload offset: resume from byte {offset}")
        self.offset = offset


async def _batch_chunks(chunks: AsyncIterator[bytes]) -> AsyncIterator[Sequence[bytes]]:
    """Group chunks into larger batches, because each batch costs a round trip."""
    batch: list[bytes] = []
    size = 0
    async for chunk in chunks:
        batch.append(chunk)
        size += len(chunk)
        if size >= UPLOAD_BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if size:
        yield batch

"""Store a node's pushed images in its containerd.

A lease protects each blob until a manifest that references it is retained. That manifest is
protected by its own image record, separate from the images that run on the node. There is one lease
per repository and day. It is deleted, along with any unfinished pushes, after an hour without
uploads to the repository, or expires after two days if no process does that. A repository that gets
pushes all day never loses its lease, so the blobs of finished images are taken out of the lease
before any image is removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import re
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing

from reconciler.errors import Malformed, NotFound
from reconciler.executor.containerd import content_store, grpc_methods
from reconciler.executor.containerd.client import (
    SLOW_TIMEOUT_S,
    ContainerdClient,
    ContainerRuntimeError,
    RuntimeAlreadyExistsError,
    RuntimeNotFoundError,
)
from reconciler.executor.containerd.content_store import read_blob
from reconciler.executor.containerd.daemon import daemon_paths
from reconciler.executor.containerd.generated import content_pb2, images_pb2, leases_pb2, types_pb2
from reconciler.executor.containerd.pull import fetch_image_blobs, write_manifest
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard, PushRejectedError
from reconciler.executor.storage.image_manifests import list_manifest_parts
from reconciler.oci.image import (
    MANIFEST_MEDIA_TYPES,
    OciDescriptor,
    ParsedImageManifest,
    UnusableImageError,
    detect_media_type,
)
from reconciler.oci.registry import ImageSource, RawManifest
from reconciler.util.files import sync_directory

PUSH_LEASE_TTL_S = 48 * 3_600
SECONDS_PER_DAY = 86_400
MAX_BLOB_BYTES = 10 << 30
"""A larger layer is data rather than a program, and belongs in a volume."""
MAX_CONCURRENT_UPLOADS = 8
"""Further uploads wait, because each upload hashes every byte."""
IDLE_TIMEOUT_S = 3_600.0
"""An upload or push that receives no data for this long is abandoned."""
MIN_RECORD_AGE_S = 3_600.0
"""Younger records are never removed, because their push may not have reached the log yet."""
DISK_CHECK_INTERVAL_BYTES = 64 << 20
"""Free disk space is checked each time an upload has received this many bytes."""

_RECORD_PREFIX = "pushed@"
_PUSHED_AT_LABEL = "mill.pushed"
_LEASE_PREFIX = "push-"
_PUSHED_AT_EXACT_LABEL = "mill.pushed-exact"
"""The push time with fractional seconds, which older versions cannot parse in `_PUSHED_AT_LABEL`.
"""
_UPLOAD_ID_RE = re.compile(r"[0-9a-f]{32}")


class UploadNotFoundError(NotFound):
    """The upload session does not exist, or has expired."""

    problem_type = "unfinished"


class PushedImageStore:
    """The pushed images and unfinished uploads on one node.

    `disk_guard` covers the directory of the node's containerd. `now` returns seconds since the
    epoch.
    """

    def __init__(
        self,
        client: ContainerdClient,
        disk_guard: DiskSpaceGuard,
        now: Callable[[], float] = time.time,
    ) -> None:
        self.disk_guard = disk_guard
        self.client = client
        self._now = now
        self._upload_slots = asyncio.Semaphore(MAX_CONCURRENT_UPLOADS)
        self.uploads_dir = disk_guard.directory / "uploads"
        """The directory with one file per unfinished upload."""
        self._blobs_dir = daemon_paths(disk_guard.directory).blobs_dir
        self._last_activity: dict[str, float] = {}
        self._uploads: dict[str, content_store.BlobUpload] = {}
        self._upload_start_times: dict[str, float] = {}
        """A file's time comes from its file system, whose clock may be behind this node's."""
        self._started_at = now()
        self._unwanted_records: set[str] = set()
        self._pinned: list[str] = []
        self._releasable_blobs: dict[str, set[str]] = {}
        """Blobs that an image record now protects, each with the leases that can release it."""

    # -- blobs -----------------------------------------------------------------------------------

    async def protect_blob_from_gc(self, repository: str, digest: str) -> int | None:
        """Protect a blob from garbage collection until its manifest arrives, and return its size,
        or None if it is not stored.
        """
        self._releasable_blobs.pop(digest, None)
        return await content_store.add_blob_to_lease(
            self.client, await self._ensure_push_lease(repository), digest
        )

    def start_upload(self) -> str:
        """Start a new upload and return its id."""
        self.disk_guard.check_space_available()
        upload_id = secrets.token_hex(16)
        self._uploads[upload_id] = content_store.BlobUpload.create(self.uploads_dir / upload_id)
        self._upload_start_times[upload_id] = self._now()
        return upload_id

    async def upload_offset(self, upload_id: str) -> int:
        """Return how many bytes of an upload have been received."""
        async with self.client.get_named_lock(upload_id):
            return (await self._open_upload(upload_id)).offset

    async def append_upload(
        self,
        repository: str,
        upload_id: str,
        chunks: AsyncIterator[bytes],
        start_offset: int | None = None,
        length: int = 0,
    ) -> int:
        """Append `chunks` to an upload and return its new size. `length` is their total size, if
        known.

        An interrupted upload is deleted, because no client resumes one.
        """
        await self.disk_guard.ensure_space(length)
        async with self._upload_slots, self.client.get_named_lock(upload_id):
            try:
                with self._translate_disk_full():
                    blob_upload = await self._open_upload(upload_id)
                    return await blob_upload.append(
                        self._enforce_limits(repository, chunks), start_offset
                    )
            except content_store.UploadOffsetError:
                raise
            except BaseException:
                self._delete_upload(upload_id)
                raise

    async def commit_upload(self, repository: str, upload_id: str, digest: str) -> None:
        """Store an upload as the blob `digest`.

        Raises `Malformed` if the content does not match.
        """
        self._releasable_blobs.pop(digest, None)
        async with self.client.get_named_lock(upload_id):
            try:
                with self._translate_disk_full():
                    await (await self._open_upload(upload_id)).commit(
                        self.client,
                        await self._ensure_push_lease(repository),
                        self._blobs_dir,
                        digest,
                    )
            finally:
                self._delete_upload(upload_id)

    async def cancel_upload(self, upload_id: str) -> None:
        """Cancel an upload and delete its data."""
        async with self.client.get_named_lock(upload_id):
            await self._open_upload(upload_id)
            self._delete_upload(upload_id)

    async def read_blob(self, digest: str, offset: int = 0) -> AsyncGenerator[bytes]:
        """Yield the bytes of a blob or manifest.

        Raises `RuntimeNotFoundError` if it is not stored.
        """
        responses = self.client.call_streaming(
            grpc_methods.CONTENT_READ, content_pb2.ReadContentRequest(digest=digest, offset=offset)
        )
        async with aclosing(responses):
            async for response in responses:
                yield response.data

    # -- images ----------------------------------------------------------------------------------

    async def protect_image_from_gc(
        self, repository: str, manifest: RawManifest, lease: str = ""
    ) -> int:
        """Protect a fully uploaded image from garbage collection, and return its size.

        Raises `PushRejectedError` if a part is missing. For an image that was built on this node,
        `lease` is the lease that has protected its parts so far.
        """
        async with self.client.get_named_lock(f"held {manifest.digest}"):
            await self._verify_complete(manifest)
            push_lease = "" if lease else await self._ensure_push_lease(repository)
            await self._store_manifest(lease or push_lease, manifest)
            is_new = await self._upsert_record(manifest)
            try:
                # Check again: a part may have been collected just before the record was created.
                size = await self._verify_complete(manifest)
            except PushRejectedError:
                if is_new:
                    await self._delete_record(f"{_RECORD_PREFIX}{manifest.digest}")
                raise
            if push_lease:
                await self._mark_releasable(push_lease, manifest)
            return size

    @contextlib.contextmanager
    def protect_from_deletion(self, digest: str) -> Iterator[None]:
        """Protect an image from being discarded for the duration of the block, while its push is
        being recorded in the Raft log.
        """
        self._pinned.append(digest)
        try:
            yield
        finally:
            self._pinned.remove(digest)

    async def delete_local_copy(self, digest: str, removed_at_s: float) -> None:
        """Delete this node's copy of an image that was removed from the cluster's state at
        `removed_at_s`, unless it has been pushed again since.
        """
        name = f"{_RECORD_PREFIX}{digest}"
        async with self.client.get_named_lock(f"held {digest}"):
            with contextlib.suppress(RuntimeNotFoundError):
                record = await self.client.call(
                    grpc_methods.IMAGE_GET, images_pb2.GetImageRequest(name=name)
                )
                if (
                    digest not in self._pinned
                    and float(record.image.labels.get(_PUSHED_AT_EXACT_LABEL, "0")) < removed_at_s
                ):
                    await self._release_blobs()
                    await self._delete_record(name)

    async def copy_from_other_nodes(
        self, repository: str, digest: str, origin: ImageSource, progress: Callable[[int], None]
    ) -> None:
        """Copy an image from other nodes, unless it is already complete here, and retain it."""
        async with self.client.get_named_lock(f"held {digest}"):
            root_manifest = await self._find_complete_image(digest)
            lease = ""
            if root_manifest is None:
                lease = await self._ensure_push_lease(repository)
                root_manifest = await origin.fetch_manifest(digest)
                with self._translate_disk_full():
                    await self._fetch_parts(lease, root_manifest, origin, progress)
                await self._store_manifest(lease, root_manifest)
            await self._upsert_record(root_manifest)
            if lease:
                await self._mark_releasable(lease, root_manifest)

    async def get_manifest(self, digest: str) -> RawManifest | None:
        """Return a stored manifest, or None if it is not on this node."""
        try:
            body = await read_blob(self.client, digest)
            return RawManifest(media_type=detect_media_type("", body), digest=digest, body=body)
        except RuntimeNotFoundError:
            return None
        except UnusableImageError as error:
            raise Malformed(f"{digest} is not a valid image: {error}") from error

    async def collect_garbage(self, wanted_digests: set[str]) -> None:
        """Delete abandoned uploads and leases, and images that were missing from `wanted_digests`
        on both this call and the previous one.

        Recent images are kept, because the log may not list them yet.
        """
        for file in list(self.uploads_dir.glob("*")):
            with contextlib.suppress(FileNotFoundError):  # `mill dev` nodes share the directory
                used_at = max(file.stat().st_mtime, self._upload_start_times.get(file.name, 0.0))
                if used_at + IDLE_TIMEOUT_S < self._now():
                    self._delete_upload(file.name)
                    file.unlink()
        await self._release_blobs()
        leases = await self.client.call(grpc_methods.LEASE_LIST, leases_pb2.ListRequest())
        for lease in leases.leases:
            last_activity = self._last_activity.get(lease.id.rpartition("-")[2], self._started_at)
            if lease.id.startswith(_LEASE_PREFIX) and last_activity + IDLE_TIMEOUT_S < self._now():
                with contextlib.suppress(RuntimeNotFoundError):
                    request = leases_pb2.DeleteRequest(id=lease.id)
                    await self.client.call_ignoring_cancellation(grpc_methods.LEASE_DELETE, request)
        response = await self.client.call(grpc_methods.IMAGE_LIST, images_pb2.ListImagesRequest())
        unwanted = {
            image.name
            for image in response.images
            if image.name.startswith(_RECORD_PREFIX)
            and self._is_old_enough(image)
            and image.name.removeprefix(_RECORD_PREFIX) not in wanted_digests
        }
        for name in sorted(unwanted & self._unwanted_records):
            await self._remove_if_old(name)
        self._unwanted_records = unwanted

    # -- helpers -----------------------------------------------------------------------------------

    async def _ensure_push_lease(self, repository: str) -> str:
        repository_hash = _hash_repository(repository)
        self._last_activity[repository_hash] = self._now()
        name = f"{_LEASE_PREFIX}{int(self._now() // SECONDS_PER_DAY)}-{repository_hash}"
        return await content_store.ensure_gc_lease(self.client, name, PUSH_LEASE_TTL_S)

    async def _mark_releasable(self, lease: str, manifest: RawManifest) -> None:
        """Mark an image's blobs as no longer needing their containerd lease, because an image
        record now protects them.

        Releasing them from the lease costs one write each, which is left to cleanup so that the
        push does not wait for it.
        """
        parts = list_manifest_parts(manifest)
        for digest in (manifest.digest, *(blob.digest for blob in parts.blobs)):
            self._releasable_blobs.setdefault(digest, set()).add(lease)
        for part in parts.manifests:
            if child := await self.get_manifest(part.digest):
                await self._mark_releasable(lease, child)

    async def _release_blobs(self) -> None:
        while self._releasable_blobs:
            digest, leases = self._releasable_blobs.popitem()
            for lease in leases:
                await content_store.remove_blob_from_lease(self.client, lease, digest)

    async def _open_upload(self, upload_id: str) -> content_store.BlobUpload:
        """Return an upload, resuming it from disk if a previous process started it. The caller must
        hold its lock.
        """
        if upload_id not in self._uploads:
            try:
                if not _UPLOAD_ID_RE.fullmatch(upload_id):
                    raise FileNotFoundError
                self._uploads[upload_id] = await asyncio.to_thread(
                    content_store.BlobUpload.resume, self.uploads_dir / upload_id
                )
            except FileNotFoundError as error:
                raise UploadNotFoundError(
                    "cannot continue the image push: upload session not found", hint="push again"
                ) from error
        return self._uploads[upload_id]

    def _delete_upload(self, upload_id: str) -> None:
        self._upload_start_times.pop(upload_id, None)
        if blob_upload := self._uploads.pop(upload_id, None):
            blob_upload.path.unlink(missing_ok=True)

    async def _enforce_limits(
        self, repository: str, chunks: AsyncIterator[bytes]
    ) -> AsyncIterator[bytes]:
        received_bytes = next_check_bytes = 0
        async for chunk in chunks:
            received_bytes += len(chunk)
            if received_bytes > MAX_BLOB_BYTES:
                raise PushRejectedError(
                    f"a layer exceeds the limit of {MAX_BLOB_BYTES >> 30} GiB",
                    hint="move large data out of the image and into a volume",
                )
            if received_bytes > next_check_bytes:
                next_check_bytes = received_bytes + DISK_CHECK_INTERVAL_BYTES
                await self.disk_guard.ensure_space()
                self._last_activity[_hash_repository(repository)] = self._now()
            yield chunk

    async def _verify_complete(self, manifest: RawManifest) -> int:
        """Return the total size of an image's parts.

        Raises `PushRejectedError` if one is missing.
        """
        parts = list_manifest_parts(manifest)
        size = len(manifest.body)
        sizes = await asyncio.gather(
            *(
                content_store.get_blob_size(self.client, descriptor.digest)
                for descriptor in parts.blobs
            )
        )
        for descriptor, blob_bytes in zip(parts.blobs, sizes, strict=True):
            if blob_bytes is None:
                raise _missing_part_error(descriptor)
            size += blob_bytes
        for descriptor in parts.manifests:
            child = await self.get_manifest(descriptor.digest)
            if child is None:
                raise _missing_part_error(descriptor)
            size += await self._verify_complete(child)
        return size

    async def _fetch_parts(
        self,
        lease: str,
        manifest: RawManifest,
        origin: ImageSource,
        progress: Callable[[int], None],
    ) -> None:
        parts = list_manifest_parts(manifest)
        for descriptor in parts.manifests:
            child = await origin.fetch_manifest(descriptor.digest)
            await self._fetch_parts(lease, child, origin, progress)
            await self._store_manifest(lease, child)
        if parts.blobs:
            first, *others = parts.blobs
            await self.disk_guard.ensure_space(
                sum(
                    [
                        descriptor.size
                        for descriptor in parts.blobs
                        if await content_store.get_blob_size(self.client, descriptor.digest) is None
                    ]
                )
            )
            await fetch_image_blobs(
                self.client,
                lease,
                origin,
                ParsedImageManifest(first, others),
                lambda done, _total: progress(done),
            )

    async def _store_manifest(self, lease: str, manifest: RawManifest) -> None:
        """Store a manifest with garbage collection labels for all its parts. A pulled index has a
        label for only one platform.
        """
        await write_manifest(self.client, lease, manifest, list_manifest_parts(manifest).gc_labels)

    async def _find_complete_image(self, digest: str) -> RawManifest | None:
        """Return the manifest of a retained image if all its parts are stored, otherwise None."""
        try:
            request = images_pb2.GetImageRequest(name=f"{_RECORD_PREFIX}{digest}")
            await self.client.call(grpc_methods.IMAGE_GET, request)
            root_manifest = await self.get_manifest(digest)
            if root_manifest is not None:
                await self._verify_complete(root_manifest)
        except RuntimeNotFoundError, PushRejectedError:
            return None
        return root_manifest

    async def _upsert_record(self, manifest: RawManifest) -> bool:
        """Create the record that protects an image, or refresh its timestamp. Return True if it was
        created.
        """
        # containerd syncs the content of a blob, but not its name.
        await asyncio.to_thread(sync_directory, self._blobs_dir / "sha256")
        record = images_pb2.Image(
            name=f"{_RECORD_PREFIX}{manifest.digest}",
            labels={
                _PUSHED_AT_LABEL: str(int(self._now())),
                _PUSHED_AT_EXACT_LABEL: str(self._now()),
            },
            target=types_pb2.Descriptor(
                media_type=manifest.media_type, digest=manifest.digest, size=len(manifest.body)
            ),
        )
        try:
            await self.client.call(
                grpc_methods.IMAGE_CREATE, images_pb2.CreateImageRequest(image=record)
            )
        except RuntimeAlreadyExistsError:
            await self.client.call(
                grpc_methods.IMAGE_UPDATE, images_pb2.UpdateImageRequest(image=record)
            )
            return False
        return True

    def _is_old_enough(self, image: images_pb2.Image) -> bool:
        return int(image.labels.get(_PUSHED_AT_LABEL, "0")) + MIN_RECORD_AGE_S < self._now()

    async def _remove_if_old(self, name: str) -> None:
        """Remove an image record, unless the image was pushed again since it was listed."""
        async with self.client.get_named_lock(f"held {name.removeprefix(_RECORD_PREFIX)}"):
            with contextlib.suppress(RuntimeNotFoundError):
                response = await self.client.call(
                    grpc_methods.IMAGE_GET, images_pb2.GetImageRequest(name=name)
                )
                if self._is_old_enough(response.image):
                    await self._delete_record(name)

    async def _delete_record(self, name: str) -> None:
        await self.client.call(
            grpc_methods.IMAGE_DELETE,
            images_pb2.DeleteImageRequest(name=name, sync=True),
            timeout_s=SLOW_TIMEOUT_S,
        )

    @contextlib.contextmanager
    def _translate_disk_full(self) -> Iterator[None]:
        """Convert a disk-full error from the kernel or containerd into `PushRejectedError`."""
        try:
            yield
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise self.disk_guard.disk_full_error() from error
            raise
        except ContainerRuntimeError as error:
            if "no space left" in error.what:
                raise self.disk_guard.disk_full_error() from error
            raise


def _missing_part_error(descriptor: OciDescriptor) -> PushRejectedError:
    kind = "manifest" if descriptor.media_type in MANIFEST_MEDIA_TYPES else "layer"
    return PushRejectedError(
        f"{kind} {descriptor.digest} of the image has not been uploaded",
        hint="push the image again",
    )


def _hash_repository(repository: str) -> str:
    return hashlib.sha256(repository.encode()).hexdigest()[:16]

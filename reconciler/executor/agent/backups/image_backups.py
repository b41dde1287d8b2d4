"""Back up and restore images that exist only in the cluster.

Each image is a snapshot of the files in which containerd stores its layers and manifests. So restic
stores a shared layer once, and no data passes through this process during a backup.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from reconciler.errors import MillError
from reconciler.executor.agent.backups import restic, writers
from reconciler.executor.agent.backups.lineage import get_snapshot_owner, owner_tags
from reconciler.executor.agent.backups.restic import (
    COMPLETE_TAG,
    ResticSnapshot,
    get_snapshot_lineage,
)
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    ImageBackupRequest,
    ImageRestoreRequest,
)
from reconciler.executor.storage.image_manifests import list_manifest_parts
from reconciler.fsm.images import CLUSTER_REGISTRY_HOST
from reconciler.fsm.state_records import BackupSnapshot
from reconciler.oci.image import ImageRef, UnusableImageError, compute_digest, detect_media_type
from reconciler.oci.registry import BlobStream, RawManifest
from reconciler.oci.registry_session import ImagePullError

if TYPE_CHECKING:
    from reconciler.executor.storage.image_store import PushedImageStore

log = structlog.get_logger()

IMAGE_TAG_PREFIX = "image="
"""The prefix of the tag that names an image, on its snapshot and on cluster backups that need it.
"""
MIN_IMAGE_RETENTION_MS = 24 * 3600 * 1000
"""How long an unreferenced image is kept, because its cluster's backup may still be pending."""
CHUNK_BYTES = 1 << 20


def snapshot_tags_for_images(digests: Iterable[str]) -> tuple[str, ...]:
    """Return the restic tags that mark a backup snapshot as containing or needing the images with
    these digests.
    """
    return tuple(f"{IMAGE_TAG_PREFIX}{digest}" for digest in digests)


def find_unused_image_snapshots(
    snapshots: Iterable[ResticSnapshot],
    clusters: Sequence[ResticSnapshot],
    needed_digests: Collection[str],
    owner: str,
    now_ms: int,
) -> list[str]:
    """Return the IDs of the image snapshots of cluster `owner` that neither it nor any cluster
    backup needs.

    A snapshot that does not name its cluster is kept while other clusters use the store.
    """
    is_shared = any(get_snapshot_lineage(snapshot) != owner for snapshot in clusters)
    own = (owner,) if is_shared else (owner, "")
    needed_tags = {
        *snapshot_tags_for_images(needed_digests),
        *(tag for snapshot in clusters for tag in snapshot.tags),
    }
    return [
        snapshot.id
        for snapshot in snapshots
        if get_snapshot_owner(snapshot) in own
        and snapshot.started_at_ms < now_ms - MIN_IMAGE_RETENTION_MS
        and needed_tags.isdisjoint(tag for tag in snapshot.tags if tag.startswith(IMAGE_TAG_PREFIX))
    ]


def list_backed_up_images(
    snapshots: Iterable[ResticSnapshot], needed_digests: Sequence[str]
) -> tuple[BackupSnapshot, ...]:
    """Return a backup record for each image in `needed_digests` that has a snapshot in the backup
    store.
    """
    at_ms = {tag: snapshot.started_at_ms for snapshot in snapshots for tag in snapshot.tags}
    return tuple(
        BackupSnapshot(id=digest, at_ms=at_ms[tag])
        for digest, tag in zip(
            needed_digests, snapshot_tags_for_images(needed_digests), strict=True
        )
        if tag in at_ms
    )


class ImageBackups:
    """Copies this node's images to and from the backup store.

    `blobs_dir` holds containerd's blobs. Restored images are first written to `staging_dir`.
    """

    def __init__(self, store: PushedImageStore, blobs_dir: Path, staging_dir: Path) -> None:
        self._store = store
        self._blobs_dir = blobs_dir
        self._staging_dir = staging_dir
        shutil.rmtree(staging_dir, ignore_errors=True)  # left by an agent that was interrupted

    async def back_up(
        self,
        request: ImageBackupRequest,
        repository: restic.ResticRepository,
        clusters: restic.ResticRepository,
        on_progress: Callable[[str], None],
        now_ms: int,
    ) -> BackupJobReport:
        """Back up new images and prune unused ones. One failing image does not stop the others."""
        await restic.ensure_repository(repository)
        snapshots = await restic.list_snapshots(repository)
        errors = []
        existing_tags = {tag for snapshot in snapshots for tag in snapshot.tags}
        new = [
            digest
            for digest in request.images
            if f"{IMAGE_TAG_PREFIX}{digest}" not in existing_tags
        ]
        for number, digest in enumerate(new, 1):
            on_progress(f"copying image {number} of {len(new)}")
            try:
                names = [
                    f"sha256/{blob_digest.partition(':')[2]}"
                    for blob_digest in await self._list_blob_digests(digest)
                ]
                await restic.back_up_files(
                    repository,
                    self._blobs_dir,
                    names,
                    (
                        COMPLETE_TAG,
                        *snapshot_tags_for_images([digest]),
                        *owner_tags(request.owner),
                        writers.writer_tag(request.writer),
                    ),
                )
            except MillError as error:
                log.warning("image_not_stored", digest=digest, reason=str(error))
                errors.append(error.what)
        try:
            unused_ids = find_unused_image_snapshots(
                (item for item in snapshots if writers.get_writer(item) == set(request.writer)),
                await restic.list_snapshots(clusters),
                request.wanted,
                request.owner,
                now_ms,
            )
            await restic.delete_snapshots(repository, unused_ids)
        except restic.BackupStoreError as error:
            log.warning("images_not_forgotten", reason=error.what)
        snapshots = await restic.list_snapshots(repository) if new else snapshots
        return BackupJobReport(
            done=True,
            error="; ".join(dict.fromkeys(errors)),
            snapshots=list_backed_up_images(snapshots, request.wanted),
        )

    async def restore(
        self,
        request: ImageRestoreRequest,
        repository: restic.ResticRepository,
        on_progress: Callable[[str], None],
    ) -> BackupJobReport:
        """Restore an image from the backup store to this node, and return a report that lists the
        available images.
        """
        try:
            snapshots = await restic.list_snapshots(repository)
        except restic.RepositoryNotFoundError:
            snapshots = []
        available = list_backed_up_images(snapshots, request.wanted)
        snapshot = next(
            (
                snapshot
                for snapshot in reversed(snapshots)
                if f"{IMAGE_TAG_PREFIX}{request.digest}" in snapshot.tags
            ),
            None,
        )
        if snapshot is None:
            return BackupJobReport(
                done=True, error="image not found in the backups", snapshots=available
            )
        await self._store.disk_guard.ensure_space(2 * request.size_bytes)
        on_progress("restoring an image from the backups")
        directory = self._staging_dir / request.digest.partition(":")[2]
        try:
            await restic.restore_directory(repository, snapshot.id, directory)
            image = f"{CLUSTER_REGISTRY_HOST}/{request.repository}@{request.digest}"
            await self._store.copy_from_other_nodes(
                request.repository,
                request.digest,
                RestoredImageSource(image, directory),
                lambda _: None,
            )
        finally:
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
        return BackupJobReport(done=True, snapshot=request.digest, snapshots=available)

    async def _list_blob_digests(self, digest: str) -> list[str]:
        """Return the digests of an image and of everything that it references,
        without duplicates.
        """
        manifest = await self._store.get_manifest(digest)
        if manifest is None:
            raise restic.BackupStoreError(
                f"cannot back up the image: image {digest[:19]} not found on this node"
            )
        parts = list_manifest_parts(manifest)
        inner = [
            blob
            for child in parts.manifests
            for blob in await self._list_blob_digests(child.digest)
        ]
        return list(dict.fromkeys((digest, *(blob.digest for blob in parts.blobs), *inner)))


class RestoredImageSource:
    """An adapter that lets the image puller read a directory restored from a backup as if it were a
    registry.

    containerd verifies the blobs.
    """

    def __init__(self, image: str, directory: Path) -> None:
        self.image_reference = ImageRef.parse(image)
        self._image = image
        self._directory = directory

    def make_pull_error(
        self, reason: str, *, final: bool = True, wait_s: float = 0.0
    ) -> ImagePullError:
        """Return a pull error that is always final, because a retry would read the same files."""
        return ImagePullError(self._image, reason, final=True)

    async def resolve_digest(self, reference: str) -> str:
        """Reject resolving an image tag to a digest, because a backup stores no tags."""
        raise self.make_pull_error(f"invalid image reference {reference}: expected a digest")

    async def fetch_manifest(self, reference: str) -> RawManifest:
        """Return a manifest or index by its digest."""
        body = await self.fetch_small_blob(reference)
        try:
            return RawManifest(media_type=detect_media_type("", body), digest=reference, body=body)
        except UnusableImageError as error:
            raise self.make_pull_error(str(error)) from error

    async def fetch_small_blob(self, digest: str) -> bytes:
        """Read a manifest or config completely and verify its digest."""
        try:
            body = await asyncio.to_thread(self._blob_path(digest).read_bytes)
        except OSError as error:
            raise self.make_pull_error(
                f"cannot restore the image: blob {digest} not found in the backup"
            ) from error
        if compute_digest(body, digest) != digest:
            raise self.make_pull_error(
                f"the image manifest in the backup does not match its digest {digest}"
            )
        return body

    @contextlib.asynccontextmanager
    async def open_blob(self, digest: str, offset: int = 0) -> AsyncIterator[BlobStream]:
        """Open a blob for reading from `offset`."""
        async with contextlib.aclosing(self._read(digest, offset)) as chunks:
            yield BlobStream(chunks=chunks)

    async def _read(self, digest: str, offset: int) -> AsyncGenerator[bytes]:
        try:
            with self._blob_path(digest).open("rb") as file:
                file.seek(offset)
                while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                    yield chunk
        except OSError as error:
            raise self.make_pull_error(
                f"cannot restore the image: blob {digest} not found in the backup"
            ) from error

    def _blob_path(self, digest: str) -> Path:
        return self._directory / "sha256" / digest.partition(":")[2]

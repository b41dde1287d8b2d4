"""RPC messages for the images that the cluster stores, and how a node fetches them from another
node.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING

import grpc
import msgspec

from reconciler.errors import MillError
from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.client import ContainerdClient, RuntimeNotFoundError
from reconciler.executor.containerd.content_store import read_blob
from reconciler.executor.containerd.generated import content_pb2
from reconciler.executor.rpc.peer_client import RpcMethod, call_streaming
from reconciler.language.value_formatting import format_approximate_size
from reconciler.oci.image import (
    INDEX_MEDIA_TYPES,
    MANIFEST_MEDIA_TYPES,
    MAX_ARTIFACT_LAYERS,
    HostPlatform,
    ImagePlatform,
    ImageRef,
    OciDescriptor,
    UnusableImageError,
    compute_digest,
    detect_media_type,
    is_container_image,
    parse_image_config,
    parse_image_index,
    parse_image_or_artifact_manifest,
)
from reconciler.oci.registry import MAX_MANIFEST_BYTES, BlobStream, ImageSource, RawManifest
from reconciler.oci.registry_session import ImagePullError
from reconciler.versioned_structs import VersionedStruct, added_in_format

if TYPE_CHECKING:
    from reconciler.executor.rpc.grpc_channels import PeerCredentials


class SendBlobRequest(VersionedStruct, frozen=True, kw_only=True):
    """A request to stream a blob or manifest from a node's containerd, starting at `offset`."""

    digest: str
    offset: int = 0


class DataChunk(VersionedStruct, frozen=True, kw_only=True):
    """The next chunk of a streamed blob or git pack."""

    data: bytes


class ReplicaLocation(VersionedStruct, frozen=True):
    """A node that has a replica, and its agent's address."""

    node: str
    agent: str


class ReplicateImageRequest(VersionedStruct, frozen=True, kw_only=True):
    """A request to copy a pushed image with all its parts from `holders`, and retain it. Parts that
    are already stored are skipped.
    """

    repository: str
    digest: str
    holders: tuple[ReplicaLocation, ...]


class PrefetchImageRequest(VersionedStruct, frozen=True, kw_only=True):
    """A request to fetch and unpack an external image from `holders`, the nodes that run it."""

    image: str
    digest: str
    holders: tuple[ReplicaLocation, ...]


class ReplicationProgress(VersionedStruct, frozen=True, kw_only=True):
    """The number of bytes copied so far. The last message has `done` set, and means that the copy
    is complete.
    """

    bytes: int = 0
    done: bool = False


class PlatformCheckRequest(VersionedStruct, frozen=True):
    """A request to check whether a node can run an image for one of `platforms`, such as
    `linux/arm64/v8`.
    """

    platforms: tuple[str, ...]


class PlatformCheckResponse(VersionedStruct, frozen=True):
    """Whether the node can run one of the platforms (`fits`), and the node's architecture."""

    fits: bool
    architecture: str


class RecordImagePushRequest(VersionedStruct, frozen=True, kw_only=True):
    """A request to the leader, from the node that received a push, to record that `nodes` have the
    image.

    `by`: who pushed it. `subject`: the digest of the image that it refers to. `builds`: the
    manifests in its index.
    """

    repository: str
    tag: str
    digest: str
    size_bytes: int
    nodes: tuple[str, ...]
    by: str
    subject: str = added_in_format(5, "")
    builds: tuple[str, ...] = added_in_format(5, ())


class RemoveImageReferenceRequest(VersionedStruct, frozen=True, kw_only=True):
    """A request to the leader to remove a tag, or an image given by its digest, from
    a repository.
    """

    repository: str
    reference: str
    by: str


class RaftLogIndexResponse(VersionedStruct, frozen=True):
    """The index of the Raft log entry that recorded a request."""

    index: int


SEND_BLOB_RPC = RpcMethod("SendBlob", SendBlobRequest, DataChunk)
REPLICATE_IMAGE_RPC = RpcMethod("HoldImage", ReplicateImageRequest, ReplicationProgress)
PREFETCH_IMAGE_RPC = RpcMethod("KeepImage", PrefetchImageRequest, ReplicationProgress)
CHECK_PLATFORM_RPC = RpcMethod(
    "RunsPlatform", PlatformCheckRequest, PlatformCheckResponse, streaming=False
)
RECORD_IMAGE_PUSH_RPC = RpcMethod(
    "LogImage", RecordImagePushRequest, RaftLogIndexResponse, streaming=False
)
REMOVE_IMAGE_REFERENCE_RPC = RpcMethod(
    "UnnameImage", RemoveImageReferenceRequest, RaftLogIndexResponse, streaming=False
)


# The parts of an image, as listed in its manifest. Pure.


MAX_INDEX_ENTRIES = 64
"""Enough for an index with an image and attestations for every existing platform."""
_GC_CONTENT_LABEL = "containerd.io/gc.ref.content"


class ImageManifestReferences(msgspec.Struct, frozen=True):
    """The distinct parts that a manifest references: an index's manifests, or an image's config and
    layers.

    An index can also list layers, as in the cache of BuildKit before 0.21.
    """

    manifests: tuple[OciDescriptor, ...] = ()
    blobs: tuple[OciDescriptor, ...] = ()

    @property
    def gc_labels(self) -> dict[str, str]:
        """Return the labels that make containerd keep the parts as long as their manifest."""
        return {
            f"{_GC_CONTENT_LABEL}.m.{i}": descriptor.digest
            for i, descriptor in enumerate(self.manifests)
        } | {
            f"{_GC_CONTENT_LABEL}.b.{i}": descriptor.digest
            for i, descriptor in enumerate(self.blobs)
        }


def list_manifest_parts(manifest: RawManifest) -> ImageManifestReferences:
    """Return the parts that a manifest or index references. Raises `UnusableImageError` if it is
    invalid or has too many.
    """
    if manifest.media_type in INDEX_MEDIA_TYPES:
        entries = {
            descriptor.digest: descriptor for descriptor in parse_image_index(manifest.body)
        }.values()
        manifests = tuple(
            descriptor
            for descriptor in entries
            if descriptor.media_type in ("", *INDEX_MEDIA_TYPES, *MANIFEST_MEDIA_TYPES)
        )
        blobs = tuple(descriptor for descriptor in entries if descriptor not in manifests)
        for kind, count, limit in (
            ("manifests", len(manifests), MAX_INDEX_ENTRIES),
            ("layers", len(blobs), MAX_ARTIFACT_LAYERS),
        ):
            if count > limit:
                raise UnusableImageError(
                    f"the image index lists {count} {kind}, which exceeds the limit of {limit}"
                )
        return ImageManifestReferences(manifests, blobs)
    body = parse_image_or_artifact_manifest(manifest.body)
    return ImageManifestReferences(
        blobs=tuple(
            {descriptor.digest: descriptor for descriptor in (body.config, *body.layers)}.values()
        )
    )


# The platforms that an image was built for, and whether this machine can run one.


_UNKNOWN_ARCHITECTURE = "unknown"
"""The architecture that builders give to index entries that are attestations, not images."""


async def list_image_platforms(root_manifest: RawManifest, origin: ImageSource) -> list[str]:
    """Return an image's platforms, such as `linux/arm64/v8`. The list is empty if the image names
    none, or is an artifact such as a signature.
    """
    try:
        if root_manifest.media_type not in INDEX_MEDIA_TYPES:
            parts = parse_image_or_artifact_manifest(root_manifest.body)
            if not is_container_image(parts):
                return []
            built_for = parse_image_config(
                await origin.fetch_small_blob(parts.config.digest)
            ).built_for
            return [str(built_for)] if built_for.architecture else []
        return [
            str(descriptor.platform)
            for descriptor in parse_image_index(root_manifest.body)
            if descriptor.platform
            and descriptor.platform.architecture not in ("", _UNKNOWN_ARCHITECTURE)
        ]
    except UnusableImageError:
        return []


def can_run_any_platform(machine: HostPlatform, platforms: Sequence[str]) -> bool:
    """Return True if the machine can run an image for one of `platforms`."""
    return any(
        machine.rank_image_platform(ImagePlatform(*text.split("/")[:3])) is not None
        for text in platforms
    )


# How much of a disk images may use.


DISK_RESERVE_DIVISOR, MAX_DISK_RESERVE_BYTES = 10, 10 << 30
"""A tenth of the disk, but at most 10 GiB, is reserved for containers and the log."""


class PushRejectedError(MillError):
    """The cluster rejects a pushed image or repository, and an immediate retry would not help (HTTP
    403).
    """

    problem_type = "declined"
    status = 403


class DiskSpaceGuard(msgspec.Struct, frozen=True):
    """Rejects writes that would use the reserved free space on the disk of `directory`.

    `node` and `purpose` appear in the error message.
    """

    node: str
    directory: Path
    purpose: str = "this image"

    def check_space_available(self, incoming_bytes: int = 0) -> None:
        """Raise `PushRejectedError` if storing `incoming_bytes` more would use the
        disk's reserve.
        """
        disk = shutil.disk_usage(self.directory)
        reserve_bytes = min(disk.total // DISK_RESERVE_DIVISOR, MAX_DISK_RESERVE_BYTES)
        if disk.free - incoming_bytes < reserve_bytes:
            raise self.disk_full_error(disk.free)

    def disk_full_error(self, free_bytes: int | None = None) -> PushRejectedError:
        """Return the error that reports a lack of disk space."""
        free = shutil.disk_usage(self.directory).free if free_bytes is None else free_bytes
        return PushRejectedError(
            f"not enough disk space on {self.node} for {self.purpose}: "
            f"{format_approximate_size(free)} free "
            f"at {self.directory}",
            hint="free disk space, then push again",
        )


# Reading an image from the nodes that have it, as if they were a registry. containerd verifies
# every digest, so no node needs to be trusted.


_PERMANENT_STATUS_CODES = {grpc.StatusCode.NOT_FOUND, grpc.StatusCode.PERMISSION_DENIED}


class NoImageReplicaError(ImagePullError):
    """No reachable node has the image."""

    problem_type = "not-kept"

    def __init__(self, image: str, reason: str, *, final: bool) -> None:
        super().__init__(image, reason, final=final)
        self.hint = (
            f"push it to the cluster: mill push {image.partition('/')[2]}"
            if final
            else "see which nodes are up with: mill nodes"
        )


class PeerImageSource:
    """An image source that reads from this node's containerd if possible, and otherwise from other
    nodes.

    `image` is the reference as the user wrote it. `holders` returns the current replicas.
    """

    def __init__(
        self,
        image: str,
        client: ContainerdClient,
        credentials: PeerCredentials,
        holders: Callable[[], Sequence[ReplicaLocation]],
    ) -> None:
        self.image_reference = ImageRef.parse(image)
        self._image = image
        self._client = client
        self._credentials = credentials
        self._list_replicas = holders
        self._failed_nodes: set[str] = set()
        self._channels: dict[str, grpc.aio.Channel] = {}

    async def __aenter__(self) -> PeerImageSource:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for channel in self._channels.values():
            await channel.close()

    def make_pull_error(
        self, reason: str, *, final: bool = False, wait_s: float = 0.0
    ) -> ImagePullError:
        """Return a pull error for this image."""
        return NoImageReplicaError(self._image, reason, final=final)

    async def resolve_digest(self, reference: str) -> str:
        """Always raise: nodes serve images only by digest, and tags are resolved from the
        replicated state.
        """
        raise self.make_pull_error(f"invalid digest: {reference}", final=True)

    async def fetch_manifest(self, reference: str) -> RawManifest:
        """Fetch a manifest or index by its digest."""
        body = await self.fetch_small_blob(reference)
        try:
            return RawManifest(media_type=detect_media_type("", body), digest=reference, body=body)
        except UnusableImageError as error:
            raise self.make_pull_error(str(error), final=True) from error

    async def fetch_small_blob(self, digest: str) -> bytes:
        """Fetch a whole manifest or config, and verify its digest."""
        with contextlib.suppress(RuntimeNotFoundError):
            return await read_blob(self._client, digest)
        body = bytearray()
        async with self.open_blob(digest) as blob:
            async for chunk in blob.chunks:
                body += chunk
                if len(body) > MAX_MANIFEST_BYTES:
                    raise self.make_pull_error(
                        f"{digest} exceeds the limit of {MAX_MANIFEST_BYTES} bytes", final=True
                    )
        if compute_digest(bytes(body), digest) != digest:
            raise self.make_pull_error(
                f"a node returned content that does not match digest {digest}"
            )
        return bytes(body)

    @contextlib.asynccontextmanager
    async def open_blob(self, digest: str, offset: int = 0) -> AsyncIterator[BlobStream]:
        """Stream a blob from `offset`, from the first node that provides it."""
        async with contextlib.aclosing(self._stream_blob(digest, offset)) as chunks:
            yield BlobStream(chunks=chunks)

    async def _stream_blob(self, digest: str, offset: int) -> AsyncGenerator[bytes, None]:
        """Yield a blob's bytes. If a node fails, the next one resumes at the same offset, and the
        failed node is tried last from then on.
        """
        with contextlib.suppress(RuntimeNotFoundError):
            read_request = content_pb2.ReadContentRequest(digest=digest, offset=offset)
            local_stream = self._client.call_streaming(grpc_methods.CONTENT_READ, read_request)
            async with contextlib.aclosing(local_stream):
                async for response in local_stream:
                    offset += len(response.data)
                    yield response.data
            return
        holders = sorted(
            self._list_replicas(), key=lambda replica: replica.node in self._failed_nodes
        )
        if not holders:
            raise self.make_pull_error(
                "cannot read the image from the cluster's registry: no available node has a copy"
            )
        failures: list[str] = []
        missing = 0
        for holder in holders:
            request = SendBlobRequest(digest=digest, offset=offset)
            try:
                async with contextlib.aclosing(
                    call_streaming(self._channel(holder), SEND_BLOB_RPC, request)
                ) as chunks:
                    async for chunk in chunks:
                        offset += len(chunk.data)
                        yield chunk.data
                return
            except grpc.aio.AioRpcError as error:
                self._failed_nodes.add(holder.node)
                missing += error.code() in _PERMANENT_STATUS_CODES
                failures.append(f"{holder.node}: {error.details() or error.code().name}")
        raise self.make_pull_error("; ".join(failures)[:300], final=missing == len(holders))

    def _channel(self, holder: ReplicaLocation) -> grpc.aio.Channel:
        if holder.node not in self._channels:
            self._channels[holder.node] = self._credentials.create_channel(
                holder.agent, holder.node
            )
        return self._channels[holder.node]

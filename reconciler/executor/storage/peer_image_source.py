"""Read an image's manifests and blobs from the other nodes that store it."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING

import grpc

from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.client import ContainerdClient, RuntimeNotFoundError
from reconciler.executor.containerd.content_store import read_blob
from reconciler.executor.containerd.generated import content_pb2
from reconciler.executor.rpc.peer_client import call_streaming
from reconciler.oci.image import ImageRef, UnusableImageError, compute_digest, detect_media_type
from reconciler.oci.registry import MAX_MANIFEST_BYTES, BlobStream, RawManifest
from reconciler.oci.registry_session import ImagePullError

if TYPE_CHECKING:
    from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.storage.image_rpc_messages import (
    SEND_BLOB_RPC,
    ReplicaLocation,
    SendBlobRequest,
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

    async def _stream_blob(self, digest: str, offset: int) -> AsyncGenerator[bytes]:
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

"""Damaged, missing or oversized parts of an image are refused, whatever their source."""

from __future__ import annotations

import hashlib
import json
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest

from reconciler.errors import MillError
from reconciler.executor.agent.backups.image_backups import RestoredImageSource
from reconciler.executor.builds.buildkit import BaseImageResolver
from reconciler.executor.containerd import content_store, grpc_methods
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.generated import content_pb2 as pb
from reconciler.executor.storage import image_store
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.executor.storage.image_rpc_messages import SEND_BLOB_RPC, DataChunk, ReplicaLocation
from reconciler.executor.storage.peer_image_source import PeerImageSource
from reconciler.oci.registry import MAX_MANIFEST_BYTES, RawManifest
from tests.executor.world import world

BLOB = b"content"
DIGEST = f"sha256:{hashlib.sha256(BLOB).hexdigest()}"
IMAGE = "registry.test/web:v1"


class FakeContentService(grpc.GenericRpcHandler):
    """containerd's content service, which here accepts any write."""

    def __init__(self) -> None:
        self.blobs: dict[str, bytes] = {}
        self.commits = 0

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        return {
            grpc_methods.CONTENT_READ.path: grpc.unary_stream_rpc_method_handler(self._read),
            grpc_methods.CONTENT_WRITE.path: grpc.stream_stream_rpc_method_handler(self._write),
            grpc_methods.CONTENT_ABORT.path: grpc.unary_unary_rpc_method_handler(self._abort),
        }[details.method]

    async def _read(self, data: bytes, context: grpc.aio.ServicerContext) -> AsyncIterator[bytes]:
        digest = pb.ReadContentRequest.FromString(data).digest
        if digest not in self.blobs:
            await context.abort(grpc.StatusCode.NOT_FOUND, "not found")
        yield pb.ReadContentResponse(data=self.blobs[digest]).SerializeToString()

    async def _write(self, requests: AsyncIterator[bytes], _: object) -> AsyncIterator[bytes]:
        async for data in requests:
            request = pb.WriteContentRequest.FromString(data)
            self.commits += request.action == pb.COMMIT
            offset = request.offset + len(request.data)
            yield pb.WriteContentResponse(offset=offset).SerializeToString()

    async def _abort(self, _data: bytes, _context: object) -> bytes:
        return b""


@pytest.fixture
def content() -> FakeContentService:
    return FakeContentService()


@pytest.fixture
async def store(
    content: FakeContentService, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[image_store.PushedImageStore]:
    directory = tmp_path_factory.mktemp("blobs")  # a socket's path must be short
    server = grpc.aio.server(handlers=[content])
    server.add_insecure_port(f"unix:{directory}/socket")
    await server.start()
    async with ContainerdClient(directory / "socket", "test", runc_root=directory) as client:
        yield image_store.PushedImageStore(client, DiskSpaceGuard("node-1", directory))
    await server.stop(None)


async def stream(data: bytes) -> AsyncIterator[bytes]:
    yield data


async def test_blob_is_stored_only_with_its_size_and_sha512_digest(
    store: image_store.PushedImageStore, content: FakeContentService
) -> None:
    digest = f"sha512:{hashlib.sha512(BLOB).hexdigest()}"
    blob = content_store.ExpectedBlobDigestAndSize(digest, len(BLOB))
    with pytest.raises(MillError, match="has the unexpected digest"):
        await content_store.write_blob(store.client, "", blob, lambda _: stream(BLOB.upper()))
    with pytest.raises(MillError, match="exceeds its declared size"):
        await content_store.write_blob(store.client, "", blob, lambda _: stream(BLOB * 2))
    assert await content_store.write_blob(store.client, "", blob, lambda _: stream(BLOB)) == DIGEST
    assert content.commits == 1


async def test_invalid_or_oversized_blob_is_not_read_as_a_manifest(
    store: image_store.PushedImageStore,
    content: FakeContentService,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    content.blobs[DIGEST] = BLOB
    with pytest.raises(MillError, match="is not a valid image"):
        await store.get_manifest(DIGEST)
    monkeypatch.setattr(content_store, "MAX_READ_BYTES", len(BLOB) - 1)
    with pytest.raises(MillError, match="blob exceeds the limit"):
        await store.get_manifest(DIGEST)


async def test_upload_is_checked_for_its_id_offset_and_size(
    store: image_store.PushedImageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(image_store, "MAX_BLOB_BYTES", len(BLOB))
    upload = store.start_upload()
    await store.append_upload("web", upload, stream(BLOB))
    with pytest.raises(MillError, match="upload session not found"):
        await store.cancel_upload(f"../uploads/{upload}")
    with pytest.raises(MillError, match=f"resume from byte {len(BLOB)}"):
        await store.append_upload("web", upload, stream(BLOB), 0)
    assert (store.uploads_dir / upload).read_bytes() == BLOB
    with pytest.raises(MillError, match="a layer exceeds the limit"):
        await store.append_upload("web", upload, stream(BLOB * 2))
    assert not list(store.uploads_dir.iterdir())


async def test_index_without_its_manifest_is_rejected(store: image_store.PushedImageStore) -> None:
    entry = {"mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": DIGEST, "size": 1}
    body = json.dumps({"schemaVersion": 2, "manifests": [entry]}).encode()
    index = RawManifest("application/vnd.oci.image.index.v1+json", f"sha256:{'f' * 64}", body)
    with pytest.raises(MillError, match="has not been uploaded"):
        await store.protect_image_from_gc("web", index)


async def test_wrong_or_oversized_manifest_from_another_node_is_rejected(
    store: image_store.PushedImageStore, tmp_path: Path
) -> None:
    chunks = [BLOB]

    async def send_blob(_request: object) -> AsyncIterator[DataChunk]:
        for chunk in chunks:
            yield DataChunk(data=chunk)

    async with world(tmp_path, 1) as w:
        node = w.nodes["node-1"]
        await node.restart_as_faulty_peer({SEND_BLOB_RPC: send_blob})
        holders = [ReplicaLocation("node-1", w.ledger.state.nodes["node-1"].agent)]
        async with PeerImageSource(IMAGE, store.client, node.credentials, lambda: holders) as peer:
            assert await peer.fetch_small_blob(DIGEST) == BLOB
            chunks.append(b"damage")
            with pytest.raises(MillError, match="content that does not match digest"):
                await peer.fetch_manifest(DIGEST)
            chunks.extend([bytes(MAX_MANIFEST_BYTES // 8)] * 8)
            with pytest.raises(MillError, match="exceeds the limit"):
                await peer.fetch_manifest(DIGEST)


async def test_missing_or_damaged_blob_in_a_backup_is_rejected(tmp_path: Path) -> None:
    backup = RestoredImageSource(IMAGE, tmp_path)
    with pytest.raises(MillError, match="not found in the backup"):
        await backup.fetch_manifest(DIGEST)
    async with backup.open_blob(DIGEST) as blob:
        with pytest.raises(MillError, match="not found in the backup"):
            await anext(blob.chunks)
    (tmp_path / "sha256").mkdir()
    (tmp_path / DIGEST.replace(":", "/")).write_bytes(BLOB.upper())
    with pytest.raises(MillError, match="does not match its digest"):
        await backup.fetch_manifest(DIGEST)


async def test_build_gets_no_stored_blob_outside_its_base_images(
    store: image_store.PushedImageStore, content: FakeContentService
) -> None:
    content.blobs[DIGEST] = BLOB
    async with BaseImageResolver(store.client, "", None, pytest.fail, None, pytest.fail) as bases:
        with pytest.raises(MillError, match="does not belong to any base image"):
            await bases.ensure_blob(DIGEST)

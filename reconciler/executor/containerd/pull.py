"""Pull an image from its registry into containerd: verify it, unpack it and protect it from garbage
collection.

An image record is named `REGISTRY/REPOSITORY@DIGEST`, so that moving a tag cannot affect a running
container or a rollback. The record's labels hold the data needed to start a container.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import secrets
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import msgspec

from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.client import (
    SLOW_TIMEOUT_S,
    ContainerdClient,
    ContainerRuntimeError,
    RuntimeAlreadyExistsError,
    RuntimeNotFoundError,
)
from reconciler.executor.containerd.content_store import (
    ExpectedBlobDigestAndSize,
    get_blob_labels,
    get_blob_size,
    label_blob,
    read_blob,
    write_blob,
)
from reconciler.executor.containerd.generated import diff_pb2, leases_pb2, types_pb2
from reconciler.executor.containerd.generated import images_pb2 as images
from reconciler.executor.containerd.generated import snapshots_pb2 as pb
from reconciler.oci.image import (
    ImageConfig,
    ImageRef,
    OciDescriptor,
    ParsedImageManifest,
    UnusableImageError,
    detect_host_platform,
    parse_image_config,
    parse_image_manifest,
)
from reconciler.oci.registry import (
    ImageSource,
    PlatformManifestSelector,
    RawManifest,
    RegistryClient,
)
from reconciler.oci.registry_session import ImagePullError, PullNoticeCallback
from reconciler.util.linux_syscalls import syncfs

ClusterImageOpener = Callable[[str], AbstractAsyncContextManager[ImageSource]]
"""A function that opens an image in the cluster's own storage, given its digest."""

PullProgressCallback = Callable[[int, int | None], None]
"""A callback that receives the bytes fetched so far and the total, which is None while unknown."""

_BLOB_RETRY_DELAYS_S = (0.1, 0.5)
_MAX_PARALLEL_BLOBS = 3
"""The number of concurrent downloads per image, the same as Docker's."""
_MAX_CACHED_CONFIGS = 16
_MAX_CACHED_CONFIG_BYTES = 64 << 10

_IMAGE_LABEL = "mill.image"
_CHAIN_LABEL = "mill.chain"
_CONFIG_LABEL = "mill.config"
_SIZE_LABEL = "mill.size"
_GC_CONTENT_LABEL = "containerd.io/gc.ref.content"
_GC_SNAPSHOT_LABEL = "containerd.io/gc.ref.snapshot"


class PulledImage(msgspec.Struct, frozen=True):
    """An image that is unpacked on this node. `digest` is the pinned digest, and `size_bytes` the
    total size of its blobs.
    """

    name: str
    digest: str
    config: ImageConfig
    chain_id: str
    size_bytes: int
    cached: bool


class ImageRecord(msgspec.Struct, frozen=True):
    """An entry in the list of container images that are stored on this node.

    `image` is the reference that was used for the first pull.
    """

    image: str
    digest: str


async def pull_image(
    client: ContainerdClient,
    image: str,
    digest: str | None,
    auth: str | None,
    progress: PullProgressCallback,
    notify: PullNoticeCallback | None = None,
    open_from_cluster: ClusterImageOpener | None = None,
) -> PulledImage:
    """Ensure that `image` is unpacked on this node, at `digest` or else at its tag's current
    digest.

    No registry is contacted if the digest is known and the image is present. Concurrent pulls of
    one image share a download. `notify` receives the reason for any wait. `open_from_cluster`
    replaces the registry for images that the cluster stores. Raises `ImagePullError` or
    `ContainerRuntimeError`.
    """
    ref = ImageRef.parse(image)
    pin = digest or ref.digest
    async with client.get_named_lock(f"image {ref.name}@{pin or ref.tag}"):
        if pin and (present := await find_pulled_image(client, image, pin)):
            return present
        async with (
            open_from_cluster(pin or "")
            if open_from_cluster
            else RegistryClient(image, auth, notify=notify) as registry
        ):
            if not pin:
                pin = await registry.resolve_digest(ref.tag)
                if present := await find_pulled_image(client, image, pin):
                    return present
            try:
                return await _fetch_and_unpack(client, registry, image, pin, progress)
            except UnusableImageError as error:
                raise registry.make_pull_error(str(error), final=True) from error


async def find_pulled_image(
    client: ContainerdClient, image: str, digest: str
) -> PulledImage | None:
    """Return the image at `digest` if it is unpacked on this node, otherwise None. Contacts no
    registry.
    """
    name = _record_name(image, digest)
    try:
        response = await client.call(grpc_methods.IMAGE_GET, images.GetImageRequest(name=name))
    except RuntimeNotFoundError:
        return None
    labels = response.image.labels
    if _CHAIN_LABEL not in labels or not await has_snapshot(client, labels[_CHAIN_LABEL]):
        return None
    return PulledImage(
        name=name,
        digest=digest,
        config=await _read_run_config(client, labels[_CONFIG_LABEL]),
        chain_id=labels[_CHAIN_LABEL],
        size_bytes=int(labels[_SIZE_LABEL]),
        cached=True,
    )


async def _read_run_config(client: ContainerdClient, digest: str) -> ImageConfig:
    """Return the run defaults in an image's config blob. Blobs never change, so small ones are
    cached for the next container of the image.
    """
    cache = client.image_configs
    if (config := cache.get(digest)) is None:
        blob = await read_blob(client, digest)
        config = parse_image_config(blob).run
        if len(blob) <= _MAX_CACHED_CONFIG_BYTES:
            cache[digest] = config
            if len(cache) > _MAX_CACHED_CONFIGS:
                del cache[next(iter(cache))]
    return config


async def get_declared_volumes(client: ContainerdClient, name: str) -> tuple[str, ...]:
    """Return the paths that the image record `name` declares as `VOLUME`, or () if the image is
    gone.
    """
    try:
        response = await client.call(grpc_methods.IMAGE_GET, images.GetImageRequest(name=name))
        return parse_image_config(
            await read_blob(client, response.image.labels[_CONFIG_LABEL])
        ).run.volumes
    except ContainerRuntimeError, KeyError, UnusableImageError:
        return ()


async def list_images(client: ContainerdClient) -> list[ImageRecord]:
    """Return all unpacked images in the namespace, sorted by name."""
    response = await client.call(grpc_methods.IMAGE_LIST, images.ListImagesRequest())
    return [
        ImageRecord(image.labels.get(_IMAGE_LABEL, image.name), image.name.rpartition("@")[2])
        for image in sorted(response.images, key=lambda image: image.name)
        if _CHAIN_LABEL in image.labels
    ]


async def remove_image(client: ContainerdClient, image: str, digest: str) -> None:
    """Remove an image, and wait until the content that only this image used has been deleted."""
    name = _record_name(image, digest)
    try:
        response = await client.call(grpc_methods.IMAGE_GET, images.GetImageRequest(name=name))
    except RuntimeNotFoundError:
        return
    client.on_image_removed(digest)  # first, because the image is unusable even if a step fails
    await _release_unpacked_layers(client, response.image)
    request = images.DeleteImageRequest(name=name, sync=True)
    with contextlib.suppress(RuntimeNotFoundError):
        await client.call(grpc_methods.IMAGE_DELETE, request, timeout_s=SLOW_TIMEOUT_S)


async def _release_unpacked_layers(client: ContainerdClient, removed_image: images.Image) -> None:
    """Let an image's snapshots be garbage-collected with it, even if the cluster stores its
    compressed layers on this node.
    """
    config = removed_image.labels.get(_CONFIG_LABEL, "")
    response = await client.call(grpc_methods.IMAGE_LIST, images.ListImagesRequest())
    if config and all(
        image.labels.get(_CONFIG_LABEL) != config
        for image in response.images
        if image.name != removed_image.name
    ):
        with contextlib.suppress(RuntimeNotFoundError):
            await label_blob(client, config, {f"{_GC_SNAPSHOT_LABEL}.{client.snapshotter}": ""}, "")


async def _fetch_and_unpack(
    client: ContainerdClient,
    registry: ImageSource,
    image: str,
    digest: str,
    progress: PullProgressCallback,
) -> PulledImage:
    progress(0, None)
    async with client.hold_gc_lease("pull") as lease:
        root_manifest = await registry.fetch_manifest(digest)
        manifest = await PlatformManifestSelector(registry, detect_host_platform()).select_manifest(
            root_manifest
        )
        if manifest.digest != root_manifest.digest:
            await write_manifest(
                client, lease, root_manifest, {f"{_GC_CONTENT_LABEL}.m.0": manifest.digest}
            )
        body = parse_image_manifest(manifest.body)
        # Write the manifest first: its labels protect the blobs that are already stored.
        stored_digest = await write_manifest(client, lease, manifest, _manifest_labels(body))
        original_body = body
        body = await fetch_image_blobs(
            client, lease, registry, body, progress, already_protected=True
        )
        if body != original_body:  # containerd stores some blobs under a different digest
            await label_blob(client, stored_digest, _manifest_labels(body), lease)
        config = parse_image_config(await read_blob(client, body.config.digest))
        if len(config.diff_ids) != len(body.layers):
            raise registry.make_pull_error(
                "the image config and manifest list different numbers of layers", final=True
            )
        layers = [
            ImageLayer(blob.digest, blob.size, diff_id)
            for blob, diff_id in zip(body.layers, config.diff_ids, strict=True)
        ]
        try:
            chain_id = await unpack_layers(client, lease, layers)
        except LayerMismatchError as error:
            raise registry.make_pull_error(error.what, final=True) from error
        label = f"{_GC_SNAPSHOT_LABEL}.{client.snapshotter}"
        await label_blob(client, body.config.digest, {label: chain_id}, lease)
        pulled = PulledImage(
            name=_record_name(image, digest),
            digest=digest,
            config=config.run,
            chain_id=chain_id,
            size_bytes=sum(blob.size for blob in (body.config, *body.layers)),
            cached=False,
        )
        record = _build_image_record(pulled, root_manifest, image, body.config.digest)
        # The name contains the digest, so an existing record is equivalent.
        with contextlib.suppress(RuntimeAlreadyExistsError):
            await client.call(
                grpc_methods.IMAGE_CREATE, images.CreateImageRequest(image=record), lease=lease
            )
    return pulled


async def fetch_image_blobs(
    client: ContainerdClient,
    lease: str,
    registry: ImageSource,
    body: ParsedImageManifest,
    progress: PullProgressCallback,
    *,
    already_protected: bool = False,
) -> ParsedImageManifest:
    """Fetch an image's config and layers, and return the manifest with the digests that containerd
    stores them under.

    Pass `already_protected` if the blobs that are already stored are safe from garbage collection.
    """
    # A layer may occur twice.
    blobs_by_digest = {blob.digest: blob for blob in (body.config, *body.layers)}
    stored_digests: dict[str, str] = {}
    total = sum(blob.size for blob in blobs_by_digest.values())
    fetched_bytes = dict.fromkeys(blobs_by_digest, 0)
    slots = asyncio.Semaphore(_MAX_PARALLEL_BLOBS)

    def report(digest: str, fetched: int) -> None:
        fetched_bytes[digest] = fetched
        progress(sum(fetched_bytes.values()), total)

    async def fetch(blob: OciDescriptor) -> None:
        async with slots, client.get_named_lock(f"blob {blob.digest}"):
            is_stored = already_protected and await get_blob_size(client, blob.digest) is not None
            stored_digests[blob.digest] = (
                blob.digest
                if is_stored
                else await _fetch_blob(client, lease, registry, blob, report)
            )
        report(blob.digest, blob.size)

    try:
        async with asyncio.TaskGroup() as group:
            for blob in blobs_by_digest.values():
                group.create_task(fetch(blob))
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from errors
    config, *layers = (
        msgspec.structs.replace(blob, digest=stored_digests[blob.digest])
        for blob in (body.config, *body.layers)
    )
    return ParsedImageManifest(config, layers)


async def _fetch_blob(
    client: ContainerdClient,
    lease: str,
    registry: ImageSource,
    blob: OciDescriptor,
    report: Callable[[str, int], None],
) -> str:
    """Fetch one blob, resuming interrupted downloads, and return its digest in containerd.

    All attempts share one lease. Without it, containerd would discard the partial download.
    """

    async def chunks(offset: int) -> AsyncGenerator[bytes]:
        async with registry.open_blob(blob.digest, offset) as opened:
            async for chunk in opened.chunks:
                offset += len(chunk)
                report(blob.digest, min(offset, blob.size))
                yield chunk

    labels = {
        f"containerd.io/distribution.source.{registry.image_reference.registry}": (
            registry.image_reference.repository
        )
    }
    expected = ExpectedBlobDigestAndSize(blob.digest, blob.size, labels)
    for delay_s in (*_BLOB_RETRY_DELAYS_S, None):
        try:
            return await write_blob(client, lease, expected, chunks)
        except ImagePullError as error:
            if delay_s is None or error.final or error.wait_s or error.rate_limited:
                raise
        except ContainerRuntimeError as error:
            if delay_s is None:
                raise registry.make_pull_error(f"blob {blob.digest}: {error.what}") from error
        await asyncio.sleep(delay_s)
    raise AssertionError("internal error: the image download ran out of retries without a result")


async def write_manifest(
    client: ContainerdClient, lease: str, manifest: RawManifest, labels: dict[str, str]
) -> str:
    """Store a manifest or index under `lease`, add `labels` to it, and return its digest in
    containerd.
    """

    async def chunks(offset: int) -> AsyncGenerator[bytes]:
        yield manifest.body[offset:]

    expected = ExpectedBlobDigestAndSize(manifest.digest, len(manifest.body), labels)
    async with client.get_named_lock(f"blob {manifest.digest}"):
        stored_digest = await write_blob(client, lease, expected, chunks)
        if not labels.items() <= (await get_blob_labels(client, stored_digest)).items():
            # It already existed.
            await label_blob(client, stored_digest, labels, lease)
    return stored_digest


def _build_image_record(
    pulled: PulledImage, root_manifest: RawManifest, image: str, config: str
) -> images.Image:
    return images.Image(
        name=pulled.name,
        labels={
            _IMAGE_LABEL: image,
            _CHAIN_LABEL: pulled.chain_id,
            _CONFIG_LABEL: config,
            _SIZE_LABEL: str(pulled.size_bytes),
        },
        target=types_pb2.Descriptor(
            media_type=root_manifest.media_type,
            digest=root_manifest.digest,
            size=len(root_manifest.body),
        ),
    )


def _record_name(image: str, digest: str) -> str:
    return f"{ImageRef.parse(image).name}@{digest}"


def _manifest_labels(body: ParsedImageManifest) -> dict[str, str]:
    layers = {f"{_GC_CONTENT_LABEL}.l.{i}": blob.digest for i, blob in enumerate(body.layers)}
    return {f"{_GC_CONTENT_LABEL}.config": body.config.digest} | layers


# -- unpacking layers into snapshots, once each, with containerd's diff service --------------------

EXTRACT_PREFIX = "extract-"
"""The key prefix of snapshots that are being unpacked. Those left by a crash are removed at the
next start.
"""

_UNPACK_TIMEOUT_S = 900.0
"""Long enough for a layer of several gigabytes on a slow disk."""


_LAYER_MEDIA_TYPE = "application/vnd.oci.image.layer.v1.tar+gzip"
"""The media type given for every layer. containerd then detects gzip, zstd or plain tar from the
first bytes. It may reject a layer's declared type, such as zstd with Docker's media type.
"""


class LayerMismatchError(ContainerRuntimeError):
    """An unpacked layer does not match the diff id in the image config, although both blobs match
    their digests.
    """

    problem_type = "layer-mismatch"


class ImageLayer(msgspec.Struct, frozen=True):
    """A layer's blob digest and size, and the digest of its uncompressed tar (`diff_id`)."""

    digest: str
    size: int
    diff_id: str


def compute_chain_ids(diff_ids: Sequence[str]) -> list[str]:
    """Return each layer's chain id, which identifies it together with the layers below it (OCI
    image specification, "ChainID").
    """
    chain: list[str] = []
    for diff_id in diff_ids:
        name = f"{chain[-1]} {diff_id}".encode() if chain else b""
        chain.append("sha256:" + hashlib.sha256(name).hexdigest() if chain else diff_id)
    return chain


async def has_snapshot(client: ContainerdClient, key: str) -> bool:
    """Return True if a snapshot called `key` exists, committed or not."""
    request = pb.StatSnapshotRequest(snapshotter=client.snapshotter, key=key)
    try:
        await client.call(grpc_methods.SNAPSHOT_STAT, request)
    except RuntimeNotFoundError:
        return False
    return True


async def unpack_layers(client: ContainerdClient, lease: str, layers: Sequence[ImageLayer]) -> str:
    """Unpack the layers that are not unpacked yet, and return the chain id of the top layer."""
    names = compute_chain_ids([layer.diff_id for layer in layers])
    unpacked_count = len(names)  # search from the top: a layer implies those below it
    while unpacked_count and not await _lease_snapshot(client, lease, names[unpacked_count - 1]):
        unpacked_count -= 1
    for index in range(unpacked_count, len(names)):
        parent = names[index - 1] if index else ""
        # The pull of another image may be unpacking the same layer.
        async with client.get_named_lock(f"layer {names[index]}"):
            if not await _lease_snapshot(client, lease, names[index]):
                await _unpack_layer(client, lease, layers[index], parent, names[index])
    return names[-1] if names else ""


async def remove_snapshot(client: ContainerdClient, key: str) -> None:
    """Remove a snapshot if it exists."""
    request = pb.RemoveSnapshotRequest(snapshotter=client.snapshotter, key=key)
    with contextlib.suppress(RuntimeNotFoundError):
        await client.call_ignoring_cancellation(grpc_methods.SNAPSHOT_REMOVE, request)


async def list_snapshots(client: ContainerdClient) -> list[str]:
    """Return the sorted names of all snapshots in the namespace."""
    request = pb.ListSnapshotsRequest(snapshotter=client.snapshotter)
    names: list[str] = []
    async for response in client.call_streaming(grpc_methods.SNAPSHOT_LIST, request):
        names += [info.name for info in response.info]
    return sorted(names)


async def _lease_snapshot(client: ContainerdClient, lease: str, key: str) -> bool:
    """Add a snapshot to `lease` if it exists. Return True if it exists and is now protected."""
    if not await has_snapshot(client, key):
        return False
    resource = leases_pb2.Resource(id=key, type=f"snapshots/{client.snapshotter}")
    await client.call(
        grpc_methods.LEASE_ADD, leases_pb2.AddResourceRequest(id=lease, resource=resource)
    )
    return await has_snapshot(client, key)  # it may have been collected before it was leased


async def list_image_layers(client: ContainerdClient, record: ImageRecord) -> list[ImageLayer]:
    """Return the layers of an unpacked image, lowest first."""
    request = images.GetImageRequest(name=_record_name(record.image, record.digest))
    config = (await client.call(grpc_methods.IMAGE_GET, request)).image.labels[_CONFIG_LABEL]
    manifests = [record.digest]
    while manifests:  # an index may lead to the manifests of several platforms
        labels = await get_blob_labels(client, manifests.pop())
        if labels.get(f"{_GC_CONTENT_LABEL}.config") == config:
            break
        manifests += [labels[key] for key in labels if key.startswith(f"{_GC_CONTENT_LABEL}.m.")]
    else:
        raise RuntimeNotFoundError("the image's manifest is missing", at=record.digest)
    layers = []
    for index, diff_id in enumerate(parse_image_config(await read_blob(client, config)).diff_ids):
        digest = labels[f"{_GC_CONTENT_LABEL}.l.{index}"]
        layers.append(ImageLayer(digest, await get_blob_size(client, digest) or 0, diff_id))
    return layers


@contextlib.asynccontextmanager
async def temporary_snapshot(
    client: ContainerdClient, lease: str, parent: str
) -> AsyncGenerator[tuple[str, Sequence[types_pb2.Mount]]]:
    """Yield the key and mounts of a new snapshot, and remove it unless it was committed."""
    key = f"{EXTRACT_PREFIX}{secrets.token_hex(6)}"
    prepare = pb.PrepareSnapshotRequest(snapshotter=client.snapshotter, key=key, parent=parent)
    try:
        response = await client.call_ignoring_cancellation(
            grpc_methods.SNAPSHOT_PREPARE, prepare, lease=lease
        )
        yield key, response.mounts
    finally:
        await remove_snapshot(client, key)


async def extract_layer(
    client: ContainerdClient, lease: str, layer: ImageLayer, mounts: Sequence[types_pb2.Mount]
) -> Path:
    """Extract and verify a layer, and return the directory that holds its files."""
    blob = types_pb2.Descriptor(media_type=_LAYER_MEDIA_TYPE, digest=layer.digest, size=layer.size)
    apply = diff_pb2.ApplyRequest(diff=blob, mounts=mounts)
    applied = await client.call(
        grpc_methods.DIFF_APPLY, apply, lease=lease, timeout_s=_UNPACK_TIMEOUT_S
    )
    if applied.applied.digest != layer.diff_id:
        message = f"unpacked layer has digest {applied.applied.digest}, expected {layer.diff_id}"
        raise LayerMismatchError(message, at=layer.digest)
    options = dict(option.partition("=")[::2] for option in mounts[0].options)
    return Path(options.get("upperdir", mounts[0].source))  # the lowest layer is a bind mount


async def _unpack_layer(
    client: ContainerdClient, lease: str, layer: ImageLayer, parent: str, chain_id: str
) -> None:
    async with temporary_snapshot(client, lease, parent) as (key, mounts):
        directory = await extract_layer(client, lease, layer, mounts)
        # containerd syncs the commit but not the files, which a power cut would leave empty.
        try:
            await asyncio.to_thread(syncfs, directory)
        except OSError as error:
            raise ContainerRuntimeError(
                f"cannot write the unpacked layer to disk: {error.strerror}",
                at=layer.digest,
                hint="check the node's disk for I/O errors and free space",
            ) from error
        commit = pb.CommitSnapshotRequest(snapshotter=client.snapshotter, name=chain_id, key=key)
        with contextlib.suppress(RuntimeAlreadyExistsError):
            # Another pull committed this layer first.
            await client.call_ignoring_cancellation(
                grpc_methods.SNAPSHOT_COMMIT, commit, lease=lease
            )

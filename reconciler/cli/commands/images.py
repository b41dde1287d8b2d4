"""`mill push` uploads a local image to the cluster without a registry; `mill images` lists and
prunes the stored images.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import shutil
import subprocess
import tarfile
import tempfile
import time
import zlib
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import IO

import click
import msgspec

from reconciler.api.calls.images import ListImages, PruneImages
from reconciler.cli.api_requests import run_with_client, send_call, send_call_with, split_raw_list
from reconciler.cli.commands.image_repair import repair_local_images
from reconciler.cli.options import MillCommand, MillGroup, pass_settings
from reconciler.cli.output import (
    format_age,
    format_count,
    format_seconds,
    print_json,
    print_notice,
    print_success,
    print_table,
    sanitize_line,
    warn,
)
from reconciler.cli.settings import CliSettings
from reconciler.errors import Malformed, MillError, NotFound
from reconciler.util.sizes import format_approximate_size
lazy from reconciler.api.client import Client
lazy from reconciler.api.client.image_push import BlobDescriptor, ChunkSource, ImagePush
lazy from reconciler.api.types.images import PruneImagesResponse
lazy from reconciler.api.types.rows import ImageRow
lazy from reconciler.language.build_block import split_repository_and_tag

IMAGE_HEADERS = ("IMAGE", "SIZE", "PUSHED", "BY", "USED", "NODES", "DIGEST")
DIGEST_CHARS = 19
CONTAINER_ENGINES = ("docker", "podman", "nerdctl")
PROGRESS_DELAY_S, PROGRESS_INTERVAL_S = 1.0, 2.0
"""The delay before the first progress message, and the interval between later ones."""
GZIP_LEVEL = 1
"""gzip's fastest level: twice the speed of the default, for a tenth more bytes."""
_MANIFEST_MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"
_CONFIG_MEDIA_TYPE = "application/vnd.oci.image.config.v1+json"
_LAYER_MEDIA_TYPE = "application/vnd.oci.image.layer.v1.tar+gzip"


@click.group("images", cls=MillGroup, invoke_without_command=True)
@click.pass_context
def list_images(context: click.Context) -> None:
    """List pushed and built images.

    Examples:
      mill images
      mill images prune
    """
    if context.invoked_subcommand is not None:
        return
    settings = context.ensure_object(CliSettings)
    response, raw = send_call(settings, ListImages())
    print_table(
        settings,
        raw,
        IMAGE_HEADERS,
        [_image_row(row) for row in response.images if row.tag or row.used],
        optional_columns=("DIGEST", "BY"),
        empty="no images yet: upload one with mill push web:v1",
    )


list_images.add_command(repair_local_images)


@list_images.command("prune")
@click.option(
    "--all",
    "all_tags",
    is_flag=True,
    help="Also remove the five newest tags of each repository, unless they are in use",
)
@click.option(
    "--build-cache", is_flag=True, help="Also remove the build cache of nodes that are not building"
)
@pass_settings
def prune_images(settings: CliSettings, all_tags: bool, build_cache: bool) -> int:
    """Remove unused images from all nodes.

    Keeps the images that a container or a retained revision needs. The cluster also prunes
    automatically, but later. Exits with 1 if a node could not be pruned.

    Examples:
      mill images prune
      mill images prune --all --build-cache

    See also:
      docs/reference/images.md#free-disk-space
    """
    print_notice(settings, "  removing unused images...", err=True)
    response, raw = send_call(settings, PruneImages(all=all_tags, build_cache=build_cache))
    print_success(settings, raw, lambda: _format_pruned(response))
    failed = [node for node in response.nodes if node.error]
    if not settings.json:
        for node in failed:
            warn(
                f"{sanitize_line(node.node)} was not pruned: {sanitize_line(node.error)}", settings
            )
    return 1 if failed else 0


def _format_pruned(response: PruneImagesResponse) -> list[str]:
    names = [
        f"{image.name}:{image.tag}" if image.tag else f"{image.name}@{image.digest[:DIGEST_CHARS]}"
        for image in response.images
    ]
    return [
        *(f"  removed {sanitize_line(name)}" for name in names),
        *(
            f"  {sanitize_line(node.node)}: {format_count(node.unpacked, 'unpacked image')} "
            f"removed, {format_approximate_size(node.freed_bytes)} freed, "
            f"{format_approximate_size(node.free_bytes)} free"
            for node in response.nodes
            if not node.error
        ),
    ]


def _image_row(row: ImageRow) -> tuple[str, ...]:
    name = f"{row.name}:{row.tag}" if row.tag else f"{row.name}@{row.digest}"
    return (
        name,
        format_approximate_size(row.bytes),
        f"{format_age(row.at)} ago",
        row.by or "-",
        "yes" if row.used else "no",
        ", ".join(row.nodes),
        row.digest[:DIGEST_CHARS],
    )


@click.command("push", cls=MillCommand)
@click.argument("image")
@click.argument("name", required=False)
@pass_settings
def push_image(settings: CliSettings, image: str, name: str | None) -> None:
    """Upload a local image to the cluster.

    The cluster stores the image on two nodes, so no external registry is needed. Manifests refer to
    it as images.mill/NAME:TAG.

    Arguments:
      IMAGE: Local Docker or Podman image, `docker save` archive, or OCI directory
      NAME: NAME or NAME:TAG in the cluster (default: the local name)

    Examples:
      mill push web:v2
      mill push web.tar web:v2

    See also:
      docs/reference/images.md
    """
    with contextlib.ExitStack() as stack:
        path = Path(image)
        requested_name = "" if is_saved_image_path(image) else image
        if requested_name:
            path = (
                Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mill-push-")))
                / "image.tar"
            )
            _export_image(settings, image, path)
        archive = stack.enter_context(contextlib.closing(ImageArchive(path)))
        saved = read_saved_image(archive, requested_name)
        repository, tag = parse_image_name(name or requested_name or saved.name, str(path))
        raw = run_with_client(
            settings, lambda client: _push_image(settings, client, archive, saved, repository, tag)
        )
    if settings.json:
        print_json(raw)


def is_saved_image_path(image: str) -> bool:
    """Return True if the argument refers to a saved image on disk. Existence is not enough: a
    project's directory or executable often has the same name as its image.
    """
    path = Path(image)
    if not path.exists():
        return False
    if image.startswith((".", "/", "~")) or path.suffix:
        return True
    return (
        any((path / name).is_file() for name in (DOCKER_MANIFEST_FILE, OCI_INDEX_FILE))
        if path.is_dir()
        else tarfile.is_tarfile(path)
    )


def parse_image_name(text: str, path: str) -> tuple[str, str]:
    """Return the repository and tag to use in the cluster, without any registry prefix."""
    if not text:
        raise Malformed(
            f"the image in {path} has no name", hint=f"specify a name: mill push {path} web:v1"
        )
    parsed = split_repository_and_tag(text)
    if parsed is None:
        raise Malformed(
            f"invalid image name {text[:80]!r}: expected NAME[:TAG]",
            hint="use lowercase letters and digits, separated by . _ - or /, such as web:v1",
        )
    return parsed


def _export_image(settings: CliSettings, image: str, path: Path) -> None:
    """Export an image to `path` from the first container engine that has it."""
    engines = [engine for engine in CONTAINER_ENGINES if shutil.which(engine)]
    if not engines:
        raise NotFound(
            f"file {image} not found, and neither docker nor podman is installed",
            hint=f"on a machine that has the image, run: docker save {image} -o "
            "image.tar; then here: mill push image.tar",
        )
    failures: list[str] = []
    for engine in engines:
        process = subprocess.Popen(
            [engine, "save", "-o", str(path), "--", image],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            errors = _wait_for_export(settings, process, f"exporting {image} from {engine}")
        finally:
            if process.poll() is None:
                process.kill()
                process.wait()
        if process.returncode == 0:
            return
        last = errors.strip().splitlines() or [f"exit code {process.returncode}"]
        failures.append(f"{engine}: {last[-1]}")
    raise InvalidImageArchiveError(
        f"cannot export image {image}: {'; '.join(failures)}",
        hint=f"list local images with: {engines[0]} images",
    )


def _wait_for_export(settings: CliSettings, process: subprocess.Popen[str], activity: str) -> str:
    wait_s = PROGRESS_DELAY_S
    while True:
        try:
            return process.communicate(timeout=wait_s)[1]
        except subprocess.TimeoutExpired:
            if wait_s == PROGRESS_DELAY_S:
                print_notice(settings, f"  {activity}...", err=True)
            wait_s = 3600.0


@dataclass
class PushProgress:
    """Progress of an image push, printed if the push takes longer than a second."""

    settings: CliSettings
    name: str
    started_s: float = field(default_factory=time.monotonic)
    sent_bytes: int = 0
    activity: str = "checking for existing layers"

    def add_sent_bytes(self, count: int) -> None:
        """Record that `count` more bytes were uploaded."""
        self.sent_bytes += count

    def start_layer(self, number: int, total: int) -> None:
        """Record which layer is being uploaded."""
        self.activity = f"layer {number} of {total}"

    @contextlib.asynccontextmanager
    async def report_in_background(self) -> AsyncIterator[None]:
        """Print progress periodically until the block exits."""
        task = asyncio.create_task(self._report_periodically())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait({task})

    async def _report_periodically(self) -> None:
        await asyncio.sleep(PROGRESS_DELAY_S)
        last_line = ""
        while True:
            line = f"{self.activity}, {format_approximate_size(self.sent_bytes)} sent"
            if line != last_line:
                print_notice(self.settings, f"  {self.name}: {line}", err=True)
            last_line = line
            await asyncio.sleep(PROGRESS_INTERVAL_S)


async def _push_image(
    settings: CliSettings,
    client: Client,
    archive: ImageArchive,
    saved: SavedImage,
    repository: str,
    tag: str,
) -> bytes:
    """Upload an image, and return the JSON of its entry in the list of images."""
    progress = PushProgress(settings, f"{repository}:{tag}")
    pusher = client.create_image_uploader(repository, progress.add_sent_bytes)
    async with progress.report_in_background():
        if saved.config:
            manifests = [await _upload_layers_and_config(client, pusher, archive, saved, progress)]
        else:
            for number, blob in enumerate(saved.blobs, 1):
                progress.start_layer(number, len(saved.blobs))
                if not await pusher.has_blob(blob.digest):
                    await pusher.upload_blob(_raw_chunks(archive, blob))
            manifests = list(saved.manifests)
        *inner, (_, media_type, body) = manifests
        for child_digest, child_type, child_body in inner:
            await pusher.upload_manifest(child_digest, child_type, child_body)
        progress.activity = "storing in the cluster"
        await pusher.upload_manifest(tag, media_type, body)
    listing, raw = await send_call_with(client, ListImages())
    row, raw_row = next(
        (item, raw_item)
        for item, raw_item in zip(listing.images, split_raw_list(raw, "images"), strict=True)
        if (item.name, item.tag) == (repository, tag)
    )
    elapsed = format_seconds(time.monotonic() - progress.started_s)
    print_notice(
        settings,
        f"  {progress.name}: on {' and '.join(row.nodes)}, "
        f"{format_approximate_size(progress.sent_bytes)} of "
        f"{format_approximate_size(row.bytes)} sent ({elapsed})",
        f'  in a manifest: image = "images.mill/{progress.name}"',
    )
    return raw_row


async def _upload_layers_and_config(
    client: Client,
    pusher: ImagePush,
    archive: ImageArchive,
    saved: SavedImage,
    progress: PushProgress,
) -> tuple[str, str, bytes]:
    """Upload the layers and config of an image that was saved without an OCI manifest, and return a
    new manifest for it.

    Layers are compressed during the upload, and those that earlier images share are reused.
    """
    existing_layers = await pusher.list_existing_layers((await client.call(ListImages())).images)
    layers: list[BlobDescriptor] = []
    for number, blob in enumerate(saved.blobs, 1):
        progress.start_layer(number, len(saved.blobs))
        existing = existing_layers.get(blob.diff_id)
        if existing is not None and await pusher.has_blob(existing.digest):
            layers.append(existing)
        elif blob.digest:
            if not await pusher.has_blob(blob.digest):
                await pusher.upload_blob(_raw_chunks(archive, blob))
            layers.append(BlobDescriptor(blob.media_type, blob.digest, blob.size))
        else:
            layers.append(
                BlobDescriptor(
                    _LAYER_MEDIA_TYPE, *await pusher.upload_blob(_gzipped_chunks(archive, blob))
                )
            )
    config = BlobDescriptor(
        _CONFIG_MEDIA_TYPE, f"sha256:{hashlib.sha256(saved.config).hexdigest()}", len(saved.config)
    )
    if not await pusher.has_blob(config.digest):
        await pusher.upload_blob(lambda: iter([saved.config]))
    return _build_manifest(config, layers)


def _build_manifest(config: BlobDescriptor, layers: list[BlobDescriptor]) -> tuple[str, str, bytes]:
    body = json.dumps(
        {
            "schemaVersion": 2,
            "mediaType": _MANIFEST_MEDIA_TYPE,
            "config": msgspec.to_builtins(config),
            "layers": msgspec.to_builtins(layers),
        }
    ).encode()
    return f"sha256:{hashlib.sha256(body).hexdigest()}", _MANIFEST_MEDIA_TYPE, body


def _raw_chunks(archive: ImageArchive, blob: ImageArchiveBlob) -> ChunkSource:
    def chunks() -> Iterator[bytes]:
        with archive.open(blob.file) as stream:
            while chunk := stream.read(1 << 20):
                yield chunk

    return chunks


def _gzipped_chunks(archive: ImageArchive, blob: ImageArchiveBlob) -> ChunkSource:
    """Return a source of the layer's gzipped chunks. The gzip header has no name or time, so every
    push produces the same bytes.
    """

    def chunks() -> Iterator[bytes]:
        compressor = zlib.compressobj(GZIP_LEVEL, wbits=31)
        hasher = hashlib.sha256()
        for chunk in _raw_chunks(archive, blob)():
            hasher.update(chunk)
            yield compressor.compress(chunk)
        if f"sha256:{hasher.hexdigest()}" != blob.diff_id:
            raise InvalidImageArchiveError(
                f"{blob.file} in {archive.path} does not match the layer digest in the "
                "image config",
                hint="save the image again",
            )
        yield compressor.flush()

    return chunks


# Saved images.
#
# This reads the output of `docker save` and `podman save`, and OCI directories and archives, in
# place: layers are never held in memory. See
# https://github.com/opencontainers/image-spec/blob/main/image-layout.md. Docker's layout is
# recognized by `manifest.json`, which newer versions write next to the OCI `index.json`.


DOCKER_MANIFEST_FILE = "manifest.json"
OCI_INDEX_FILE = "index.json"
MAX_METADATA_BYTES = 4 << 20
"""The size limit of a manifest or image config."""
_GZIP_MAGIC = b"\x1f\x8b"
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
_TAG_ANNOTATION = "org.opencontainers.image.ref.name"
_NAME_ANNOTATION = "io.containerd.image.name"
_INDEX_MEDIA_TYPES = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)


class _DockerEntry(msgspec.Struct, frozen=True, rename="pascal"):
    """An image in Docker's `manifest.json`."""

    config: str
    repo_tags: tuple[str, ...] | None = None
    layers: tuple[str, ...] | None = None


class _RootFilesystem(msgspec.Struct, frozen=True):
    diff_ids: tuple[str, ...] | None = None


class _ImageConfig(msgspec.Struct, frozen=True):
    rootfs: _RootFilesystem | None = None


class _OciDescriptor(msgspec.Struct, frozen=True, rename="camel"):
    digest: str
    media_type: str = ""
    size: int = 0
    annotations: dict[str, str] | None = None


class _OciIndex(msgspec.Struct, frozen=True):
    manifests: tuple[_OciDescriptor, ...] | None = None


class _OciManifest(msgspec.Struct, frozen=True):
    config: _OciDescriptor
    layers: tuple[_OciDescriptor, ...] | None = None


class InvalidImageArchiveError(MillError):
    """The requested image could not be exported, or the archive does not contain it intact."""

    problem_type = "no-image"
    status = 422


class ImageArchive:
    """Read access to the files of a saved image, in a directory or a tar archive."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._tar: tarfile.TarFile | None = None
        if not path.is_dir():
            try:
                self._tar = tarfile.open(path)  # noqa: SIM115  closed by `close`
            except tarfile.TarError as error:
                raise InvalidImageArchiveError(
                    f"{path} is not a tar archive",
                    hint="create one with: docker save IMAGE -o FILE",
                ) from error

    def close(self) -> None:
        """Close the tar archive, if there is one."""
        if self._tar is not None:
            self._tar.close()

    @contextmanager
    def open(self, name: str) -> Iterator[IO[bytes]]:
        """Open a file of the archive. Raises InvalidImageArchiveError if it is missing."""
        if ".." in PurePosixPath(name).parts or name.startswith("/"):
            raise InvalidImageArchiveError(
                f"image archive {self.path} refers to {name!r}, which is outside the archive",
                hint="save the image again",
            )
        file: IO[bytes] | None = None
        try:
            if self._tar is None:
                file = (self.path / name).open("rb")
            else:
                file = self._tar.extractfile(name)
        except KeyError, FileNotFoundError, IsADirectoryError:
            pass
        except tarfile.TarError as error:
            raise InvalidImageArchiveError(
                f"image archive {self.path} is truncated: {error}", hint="save the image again"
            ) from error
        if file is None:
            raise InvalidImageArchiveError(
                f"image archive {self.path} has no {name}", hint="save the image again"
            )
        with file:
            yield file

    def has_file(self, name: str) -> bool:
        """Return True if the archive contains the file."""
        try:
            with self.open(name):
                return True
        except InvalidImageArchiveError:
            return False

    def read_metadata_file(self, name: str) -> bytes:
        """Read a manifest or config into memory, up to MAX_METADATA_BYTES."""
        with self.open(name) as file:
            body = file.read(MAX_METADATA_BYTES + 1)
        if len(body) > MAX_METADATA_BYTES:
            raise InvalidImageArchiveError(
                f"invalid image archive: {name} in {self.path} exceeds the limit of "
                f"{MAX_METADATA_BYTES >> 20} MiB",
                hint="save the image again",
            )
        return body


@dataclass(frozen=True)
class ImageArchiveBlob:
    """A layer or config file of a saved image. `diff_id` is the digest of the uncompressed bytes.
    `digest` is "" if the file is uncompressed, because the digest is then computed during the
    upload.
    """

    file: str
    diff_id: str = ""
    digest: str = ""
    size: int = 0
    media_type: str = ""


@dataclass(frozen=True)
class SavedImage:
    """A container image read from a `docker save` or OCI archive, ready to be uploaded.

    If `config` is set, a manifest must be built from it and the layers. Otherwise `manifests` holds
    the existing ones as (digest, media type, body), children first.
    """

    name: str
    blobs: tuple[ImageArchiveBlob, ...]
    config: bytes = b""
    manifests: tuple[tuple[str, str, bytes], ...] = field(default=())


def read_saved_image(archive: ImageArchive, requested_name: str = "") -> SavedImage:
    """Read the image with the requested name or tag, or else the only image in the archive."""
    if archive.has_file(DOCKER_MANIFEST_FILE):
        return _read_docker_layout(archive, requested_name)
    if archive.has_file(OCI_INDEX_FILE):
        return _read_oci_layout(archive, requested_name)
    raise InvalidImageArchiveError(
        f"{archive.path} contains no image: it has neither {DOCKER_MANIFEST_FILE} nor "
        f"{OCI_INDEX_FILE}",
        hint="create one with: docker save IMAGE -o FILE",
    )


def _read_docker_layout(archive: ImageArchive, requested_name: str) -> SavedImage:
    entries = _read_json(archive, DOCKER_MANIFEST_FILE, list[_DockerEntry])
    candidates = [(item, name) for item in entries for name in item.repo_tags or ("",)]
    entry, name = _select_image(archive, candidates, requested_name)
    config = archive.read_metadata_file(entry.config)
    rootfs = _read_json(archive, entry.config, _ImageConfig).rootfs
    diff_ids = (rootfs.diff_ids if rootfs else None) or ()
    layers = entry.layers or ()
    if len(diff_ids) != len(layers):
        raise InvalidImageArchiveError(
            f"{archive.path} has {len(layers)} layers, but its config lists {len(diff_ids)}",
            hint="save the image again",
        )
    return SavedImage(
        name,
        tuple(
            _inspect_layer(archive, file, diff_id)
            for file, diff_id in zip(layers, diff_ids, strict=True)
        ),
        config,
    )


def _inspect_layer(archive: ImageArchive, file: str, diff_id: str) -> ImageArchiveBlob:
    """Check whether a saved layer file is compressed, and if so compute its digest, size and media
    type.

    Docker's older image store saves layers uncompressed; the newer one saves them as they were
    pulled.
    """
    with archive.open(file) as stream:
        head = stream.read(4)
        if not head.startswith((_GZIP_MAGIC, _ZSTD_MAGIC)):
            return ImageArchiveBlob(file, diff_id)
        stream.seek(0)
        digest = hashlib.sha256()
        size = 0
        while chunk := stream.read(1 << 20):
            digest.update(chunk)
            size += len(chunk)
    kind = "gzip" if head.startswith(_GZIP_MAGIC) else "zstd"
    return ImageArchiveBlob(
        file,
        diff_id,
        f"sha256:{digest.hexdigest()}",
        size,
        f"application/vnd.oci.image.layer.v1.tar+{kind}",
    )


def _read_oci_layout(archive: ImageArchive, requested_name: str) -> SavedImage:
    """Read an OCI image with its manifests unchanged, so that its digest is preserved."""
    entries = _read_json(archive, OCI_INDEX_FILE, _OciIndex).manifests or ()
    candidates = [
        (
            item,
            (item.annotations or {}).get(_NAME_ANNOTATION)
            or (item.annotations or {}).get(_TAG_ANNOTATION)
            or "",
        )
        for item in entries
    ]
    entry, name = _select_image(archive, candidates, requested_name)
    name = name if {"/", ":"} & set(name) else ""  # most tools write only a tag
    manifests: list[tuple[str, str, bytes]] = []
    blobs: dict[str, ImageArchiveBlob] = {}
    _collect_manifests_and_blobs(archive, entry, manifests, blobs)
    return SavedImage(name, tuple(blobs.values()), manifests=tuple(manifests))


def _collect_manifests_and_blobs(
    archive: ImageArchive,
    entry: _OciDescriptor,
    manifests: list[tuple[str, str, bytes]],
    blobs: dict[str, ImageArchiveBlob],
) -> None:
    digest = entry.digest
    media_type = entry.media_type
    body = archive.read_metadata_file(_blob_path(digest))
    if media_type in _INDEX_MEDIA_TYPES:
        for descriptor in _read_json(archive, _blob_path(digest), _OciIndex).manifests or ():
            _collect_manifests_and_blobs(archive, descriptor, manifests, blobs)
    else:
        manifest = _read_json(archive, _blob_path(digest), _OciManifest)
        for descriptor in (manifest.config, *(manifest.layers or ())):
            blobs[descriptor.digest] = ImageArchiveBlob(
                _blob_path(descriptor.digest), "", descriptor.digest, descriptor.size
            )
    manifests.append((digest, media_type, body))


def _blob_path(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


def _select_image[T](
    archive: ImageArchive, candidates: list[tuple[T, str]], requested_name: str
) -> tuple[T, str]:
    if not candidates:
        raise InvalidImageArchiveError(
            f"{archive.path} contains no image",
            hint="create an image archive with: docker save IMAGE -o FILE",
        )
    matches = [
        item
        for item in candidates
        if requested_name and requested_name in (item[1], item[1].rpartition(":")[2])
    ]
    if matches:
        return matches[0]
    if len({id(item[0]) for item in candidates}) > 1:
        names = ", ".join(sorted(name for _, name in candidates if name)[:5])
        raise InvalidImageArchiveError(
            f"{archive.path} contains several images: {names or 'none has a name'}",
            hint="save only the image that you want to push",
        )
    return candidates[0]


def _read_json[T](archive: ImageArchive, name: str, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(archive.read_metadata_file(name), type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidImageArchiveError(
            f"cannot parse {name} in {archive.path}: {error}",
            hint="save the image again with: docker save IMAGE -o FILE",
        ) from error

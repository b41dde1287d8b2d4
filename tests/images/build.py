"""Build reproducible OCI images in pure Python and push them to a registry.

`python -m tests.images.build URL` publishes the demo's images and prints their digests.
"""

from __future__ import annotations

import functools
import gzip
import hashlib
import io
import json
import sys
import tarfile
from dataclasses import dataclass, field
from pathlib import Path

import httpx

from tests.images.busybox import find_busybox
from tests.images.compile import HOST_ARCH, compile_server

MANIFEST_MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"
INDEX_MEDIA_TYPE = "application/vnd.oci.image.index.v1+json"
CONFIG_MEDIA_TYPE = "application/vnd.oci.image.config.v1+json"
LAYER_MEDIA_TYPE = "application/vnd.oci.image.layer.v1.tar+gzip"

DEMO_TAGS = ("v1", "v2", "vbad")
DEMO_NAMES = ("web", "api")


@dataclass(frozen=True)
class BuiltTestImage:
    """An image manifest or index, with all blobs and manifests that it references, by digest."""

    media_type: str
    manifest: bytes
    blobs: dict[str, bytes]
    manifests: dict[str, bytes] = field(default_factory=dict)

    @property
    def digest(self) -> str:
        """The digest of the manifest, which pins this image."""
        return digest_of(self.manifest)


@dataclass(frozen=True)
class LayerFile:
    """A file or directory in an image layer."""

    path: str
    data: bytes = b""
    mode: int = 0o644
    is_directory: bool = False
    owner: int = 0


def digest_of(data: bytes, algorithm: str = "sha256") -> str:
    return f"{algorithm}:{hashlib.new(algorithm, data).hexdigest()}"


def build_layer(files: list[LayerFile]) -> tuple[bytes, str]:
    """Return a layer's compressed tar and diff_id, independent of build time, user and
    file order.
    """
    raw = io.BytesIO()
    with tarfile.open(fileobj=raw, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for file in sorted(files, key=lambda file: file.path):
            entry = tarfile.TarInfo(file.path)
            entry.mode = file.mode
            entry.uid = entry.gid = file.owner
            entry.type = tarfile.DIRTYPE if file.is_directory else tarfile.REGTYPE
            entry.size = len(file.data)
            tar.addfile(entry, io.BytesIO(file.data))
    return _compress_layer(raw.getvalue())


@functools.lru_cache(maxsize=8)
def _compress_layer(tar_bytes: bytes) -> tuple[bytes, str]:
    """Return the gzipped tar and its diff_id. Cached and at the fastest level: many images share a
    layer, and maximum compression takes 0.5 s for the shell.
    """
    return gzip.compress(tar_bytes, 1, mtime=0), digest_of(tar_bytes)


def build_image(
    layers: list[tuple[bytes, str]], run: dict[str, object], arch: str = HOST_ARCH
) -> BuiltTestImage:
    """Build an image from layers. `run` is its config (Env, Cmd, Entrypoint, User and so on)."""
    config = _encode(
        {
            "architecture": arch,
            "os": "linux",
            "config": run,
            "rootfs": {"type": "layers", "diff_ids": [diff_id for _, diff_id in layers]},
        }
    )
    manifest = _encode(
        {
            "schemaVersion": 2,
            "mediaType": MANIFEST_MEDIA_TYPE,
            "config": _descriptor(CONFIG_MEDIA_TYPE, config),
            "layers": [_descriptor(LAYER_MEDIA_TYPE, blob) for blob, _ in layers],
        }
    )
    blobs = {digest_of(blob): blob for blob in [config, *(blob for blob, _ in layers)]}
    return BuiltTestImage(MANIFEST_MEDIA_TYPE, manifest, blobs)


def build_index(images: dict[str, BuiltTestImage]) -> BuiltTestImage:
    """Build a multi-architecture index from images keyed by architecture."""
    body = _encode(
        {
            "schemaVersion": 2,
            "mediaType": INDEX_MEDIA_TYPE,
            "manifests": [
                _descriptor(MANIFEST_MEDIA_TYPE, image.manifest)
                | {"platform": {"os": "linux", "architecture": arch}}
                for arch, image in images.items()
            ],
        }
    )
    blobs = {digest: blob for image in images.values() for digest, blob in image.blobs.items()}
    return BuiltTestImage(
        INDEX_MEDIA_TYPE, body, blobs, {image.digest: image.manifest for image in images.values()}
    )


def server_image(version: str, arch: str = HOST_ARCH, **env: str) -> BuiltTestImage:
    """Return an image of the static test server.

    All versions share the layer with the executable.
    """
    passwd = b"root:x:0:0:root:/:/server\napp:x:1000:1000::/:/server\n"
    groups = b"root:x:0:\napp:x:1000:\nwheel:x:10:root,app\n"
    base = build_layer(
        [
            LayerFile("etc", is_directory=True, mode=0o755),
            LayerFile("etc/group", groups),
            LayerFile("etc/passwd", passwd),
            LayerFile("server", compile_server(arch), mode=0o755),
            LayerFile("tmp", is_directory=True, mode=0o1777),
        ]
    )
    top = build_layer([LayerFile("etc/version", f"{version}\n".encode())])
    settings = {"VERSION": version, **env}
    run: dict[str, object] = {
        "Entrypoint": ["/server"],
        "Env": [f"{name}={value}" for name, value in sorted(settings.items())],
        "WorkingDir": "/",
    }
    return build_image([base, top], run, arch)


def shell_image() -> BuiltTestImage:
    """Return a busybox image with a user-owned data directory and two volumes, one without a
    directory.
    """
    files = [
        LayerFile("bin", is_directory=True, mode=0o755),
        LayerFile("bin/busybox", find_busybox().read_bytes(), mode=0o755),
        LayerFile("data", is_directory=True, mode=0o750, owner=1000),
        LayerFile("data/seed", b"seeded", mode=0o644, owner=1000),
        LayerFile("etc", is_directory=True, mode=0o755),
        LayerFile("etc/passwd", b"root:x:0:0::/:/bin/sh\napp:x:1000:1000::/:/bin/sh\n"),
    ]
    run: dict[str, object] = {
        "Entrypoint": ["/bin/busybox"],
        "Volumes": {"/data": {}, "/new/one": {}},
        "WorkingDir": "data",
    }
    return build_image([build_layer(files)], run)


def push_image(
    url: str, repository: str, tag: str, image: BuiltTestImage, auth: tuple[str, str] | None = None
) -> str:
    """Push an image to the registry at `url` and return its digest."""
    with httpx.Client(base_url=url, timeout=30, trust_env=False, verify=False, auth=auth) as client:
        for digest, blob in image.blobs.items():
            if client.head(f"/v2/{repository}/blobs/{digest}").status_code == httpx.codes.OK:
                continue
            upload = client.post(f"/v2/{repository}/blobs/uploads/").raise_for_status()
            upload_url = httpx.URL(url).join(upload.headers["Location"])
            commit_url = upload_url.copy_merge_params({"digest": digest})
            client.put(commit_url, content=blob).raise_for_status()
        for digest, manifest in image.manifests.items():
            _put_manifest(client, repository, digest, MANIFEST_MEDIA_TYPE, manifest)
        _put_manifest(client, repository, tag, image.media_type, image.manifest)
    return image.digest


def publish_demo_images(
    url: str, auth: tuple[str, str] | None = None, arch: str = HOST_ARCH
) -> dict[str, str]:
    """Push `web` and `api` at v1, v2 and vbad (never healthy), and return the digests by
    'NAME:TAG'.
    """
    published = {}
    for name in DEMO_NAMES:
        for tag in DEMO_TAGS:
            failing = {"FAIL_HEALTH": "1"} if tag == "vbad" else {}
            image = server_image(tag, arch, NAME=name, **failing)
            published[f"{name}:{tag}"] = push_image(url, name, tag, image, auth)
    return published


def _put_manifest(
    client: httpx.Client, repository: str, reference: str, media_type: str, body: bytes
) -> None:
    url, headers = f"/v2/{repository}/manifests/{reference}", {"Content-Type": media_type}
    client.put(url, content=body, headers=headers).raise_for_status()


def _descriptor(media_type: str, blob: bytes) -> dict[str, object]:
    return {"mediaType": media_type, "digest": digest_of(blob), "size": len(blob)}


def _encode(value: object) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()


if __name__ == "__main__":
    for name_and_tag, pin in publish_demo_images(sys.argv[1]).items():
        print(f"{name_and_tag} {pin}")


def write_oci_layout(image: BuiltTestImage, directory: Path) -> Path:
    """Write the image, tagged `v1`, to an OCI layout directory and return its path."""
    blobs = directory / "blobs/sha256"
    blobs.mkdir(parents=True)
    for digest, blob in {**image.blobs, image.digest: image.manifest}.items():
        (blobs / digest.partition(":")[2]).write_bytes(blob)
    (directory / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    (directory / "index.json").write_text(
        json.dumps(
            {
                "schemaVersion": 2,
                "manifests": [
                    {
                        "mediaType": image.media_type,
                        "digest": image.digest,
                        "size": len(image.manifest),
                        "annotations": {"org.opencontainers.image.ref.name": "v1"},
                    }
                ],
            }
        )
    )
    return directory

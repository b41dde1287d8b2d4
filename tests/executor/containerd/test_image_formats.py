"""Pulling and running images in the formats that real builders push."""

import gzip
import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from reconciler.executor.containerd import pull
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.containers import (
    create_and_start,
    remove_container,
    stop_container,
    wait_for_container,
)
from reconciler.oci.registry import resolve_image_digest
from reconciler.oci.registry_session import ImagePullError
from tests.executor.containerd.conftest import ContainerSpecFactory, ignore_progress, read_file
from tests.images.build import (
    CONFIG_MEDIA_TYPE,
    INDEX_MEDIA_TYPE,
    LAYER_MEDIA_TYPE,
    MANIFEST_MEDIA_TYPE,
    BuiltTestImage,
    LayerFile,
    build_image,
    build_layer,
    digest_of,
    server_image,
)
from tests.images.compile import HOST_ARCH, compile_server
from tests.images.fake_registry import FakeHttpRegistry, serve_fake_registry
from tests.support.wait import wait_until

pytestmark = pytest.mark.containers

DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
DOCKER_LIST = "application/vnd.docker.distribution.manifest.list.v2+json"
DOCKER_CONFIG = "application/vnd.docker.container.image.v1+json"
DOCKER_LAYER = "application/vnd.docker.image.rootfs.diff.tar"
OCI_LAYER = "application/vnd.oci.image.layer.v1.tar"
HOST_PLATFORM = {"os": "linux", "architecture": HOST_ARCH}


def descriptor(test_image: BuiltTestImage, **extra_fields: object) -> dict[str, object]:
    return {
        "mediaType": test_image.media_type,
        "digest": test_image.digest,
        "size": len(test_image.manifest),
        **extra_fields,
    }


def build_index(
    *entries: tuple[BuiltTestImage, dict[str, object]], media_type: str = INDEX_MEDIA_TYPE
) -> BuiltTestImage:
    """Return an index of the images, each with the given extra descriptor fields."""
    body = json.dumps(
        {
            "schemaVersion": 2,
            "mediaType": media_type,
            "manifests": [
                descriptor(test_image, **extra_fields) for test_image, extra_fields in entries
            ],
        }
    ).encode()
    blobs: dict[str, bytes] = {}
    manifests: dict[str, bytes] = {}
    for test_image, _ in entries:
        blobs |= test_image.blobs
        manifests |= {**test_image.manifests, test_image.digest: test_image.manifest}
    return BuiltTestImage(media_type, body, blobs, manifests)


def image_for_arch(arch: str, label: str = "") -> BuiltTestImage:
    return build_image(
        [build_layer([LayerFile("x", (label or arch).encode())])],
        {"Cmd": [f"/{label or arch}"]},
        arch,
    )


def wrap_in_nested_index(inner_image: BuiltTestImage) -> BuiltTestImage:
    return build_index((build_index((inner_image, {"platform": HOST_PLATFORM})), {}))


@pytest.mark.parametrize(
    "make",
    [
        lambda native_image: build_index((image_for_arch("s390x"), {}), (native_image, {})),
        lambda native_image: build_index(
            (image_for_arch("s390x"), {"platform": None}), (native_image, {"platform": None})
        ),
        lambda native_image: build_index(
            (native_image, {"platform": HOST_PLATFORM}), media_type=DOCKER_LIST
        ),
        wrap_in_nested_index,
        lambda native_image: wrap_in_nested_index(build_index((native_image, {}))),
        lambda native_image: build_index(
            (image_for_arch(HOST_ARCH, "v10"), {"platform": HOST_PLATFORM | {"variant": "v10"}}),
            (native_image, {"platform": HOST_PLATFORM | {"variant": "v1"}}),
        ),
        lambda native_image: build_index(
            (
                image_for_arch(HOST_ARCH, "who"),
                {
                    "platform": HOST_PLATFORM,
                    "annotations": {"vnd.docker.reference.type": "attestation-manifest"},
                },
            ),
            (
                image_for_arch(HOST_ARCH, "what"),
                {"platform": {"os": "unknown", "architecture": "unknown"}},
            ),
            (native_image, {"platform": HOST_PLATFORM}),
        ),
    ],
    ids=[
        "no platforms",
        "null platforms",
        "docker's list",
        "nested",
        "nested twice",
        "variants",
        "attestations",
    ],
)
async def test_every_index_format_selects_this_machines_image(
    client: ContainerdClient, make: Callable[[BuiltTestImage], BuiltTestImage]
) -> None:
    native_image = image_for_arch(HOST_ARCH, "ours")
    with serve_fake_registry() as registry:
        registry.add_image("v1", make(native_image))
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
        assert pulled.config.cmd == ("/ours",)
        assert pulled.digest == await resolve_image_digest(f"{registry.host}/web:v1", None)
        assert await pull.find_pulled_image(client, f"{registry.host}/web:v1", pulled.digest)


async def test_deeply_nested_index_is_rejected(client: ContainerdClient) -> None:
    """An index cannot contain its own digest, but indexes can form a long chain."""
    chain = image_for_arch(HOST_ARCH)
    for _ in range(9):
        chain = build_index((chain, {}))
    with serve_fake_registry() as registry:
        registry.add_image("v1", chain)
        with pytest.raises(ImagePullError, match=f"no image for platform linux/{HOST_ARCH}"):
            await pull.pull_image(client, f"{registry.host}/web:v1", None, None, ignore_progress)


def compress_layer(kind: str, raw: bytes) -> bytes:
    if kind == "plain":
        return raw
    if kind == "gzip":
        return gzip.compress(raw)
    return subprocess.run(["zstd", "-qc"], input=raw, capture_output=True, check=True).stdout


def image_with_layer(layer_type: str, blob: bytes, diff_id: str, *, docker: bool) -> BuiltTestImage:
    config = json.dumps(
        {
            "architecture": HOST_ARCH,
            "os": "linux",
            "config": {"Cmd": ["/x"]},
            "rootfs": {"type": "layers", "diff_ids": [diff_id]},
        }
    ).encode()
    media_types = (
        (DOCKER_MANIFEST, DOCKER_CONFIG) if docker else (MANIFEST_MEDIA_TYPE, CONFIG_MEDIA_TYPE)
    )
    body = json.dumps(
        {
            "schemaVersion": 2,
            "mediaType": media_types[0],
            "config": {
                "mediaType": media_types[1],
                "digest": digest_of(config),
                "size": len(config),
            },
            "layers": [{"mediaType": layer_type, "digest": digest_of(blob), "size": len(blob)}],
        }
    ).encode()
    return BuiltTestImage(media_types[0], body, {digest_of(config): config, digest_of(blob): blob})


@pytest.mark.parametrize(
    ("layer_type", "kind", "docker"),
    [
        (f"{DOCKER_LAYER}.zstd", "zstd", True),
        (f"{OCI_LAYER}+zstd", "zstd", False),
        (f"{DOCKER_LAYER}.gzip", "gzip", True),
        (LAYER_MEDIA_TYPE, "gzip", False),
        (DOCKER_LAYER, "plain", True),
        (OCI_LAYER, "plain", False),
        (LAYER_MEDIA_TYPE, "zstd", False),
        ("application/vnd.oci.image.layer.nondistributable.v1.tar+gzip", "gzip", False),
        ("application/vnd.docker.image.rootfs.foreign.diff.tar.gzip", "gzip", True),
    ],
)
async def test_every_layer_media_type_is_unpacked(
    client: ContainerdClient, layer_type: str, kind: str, docker: bool
) -> None:
    blob, diff_id = build_layer([LayerFile("x", layer_type.encode())])
    test_image = image_with_layer(
        layer_type, compress_layer(kind, gzip.decompress(blob)), diff_id, docker=docker
    )
    with serve_fake_registry() as registry:
        registry.add_image("v1", test_image)
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
        assert pulled.chain_id == diff_id


async def test_helm_chart_is_rejected_as_not_a_container_image(client: ContainerdClient) -> None:
    test_image = image_with_layer(LAYER_MEDIA_TYPE, b"", digest_of(b""), docker=False)
    helm = test_image.manifest.replace(
        CONFIG_MEDIA_TYPE.encode(), b"application/vnd.cncf.helm.config"
    )
    chart = BuiltTestImage(MANIFEST_MEDIA_TYPE, helm, test_image.blobs)
    with serve_fake_registry() as registry:
        registry.add_image("v1", chart)
        with pytest.raises(ImagePullError, match=r"not a container image: .*helm") as raised:
            await pull.pull_image(client, f"{registry.host}/web:v1", None, None, ignore_progress)
    assert raised.value.final


def serve_with_sha512(registry: FakeHttpRegistry, test_image: BuiltTestImage) -> str:
    """Serve a copy of the image that uses only SHA-512 digests, and return its manifest digest."""
    body = test_image.manifest
    for digest, blob in test_image.blobs.items():
        sha512_digest = digest_of(blob, "sha512")
        body = body.replace(digest.encode(), sha512_digest.encode())
        registry.add_blob(sha512_digest, blob)
    registry.add_manifest(digest_of(body, "sha512"), test_image.media_type, body)
    return digest_of(body, "sha512")


async def test_image_with_sha512_digests_is_pulled_and_runs(
    client: ContainerdClient, tmp_path: Path
) -> None:
    with serve_fake_registry() as registry:
        digest = serve_with_sha512(registry, server_image("v1"))
        name = f"{registry.host}/web@{digest}"
        assert await resolve_image_digest(name, None) == digest
        pulled = await pull.pull_image(client, name, digest, None, ignore_progress)
        assert pulled.digest == digest
        assert (await pull.pull_image(client, name, digest, None, ignore_progress)).cached
        assert [record.digest for record in await pull.list_images(client)] == [digest]
    await create_and_start(
        client, ContainerSpecFactory(tmp_path, pulled).spec(command=("exit", "7"))
    )
    assert (await wait_for_container(client, "one")).code == 7


@pytest.mark.slow
async def test_image_volume_is_seeded_and_writable_under_a_read_only_root(
    client: ContainerdClient, tmp_path: Path, busybox: BuiltTestImage
) -> None:
    with serve_fake_registry() as registry:
        registry.add_image("v1", busybox)
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
    script = (
        'set -e; [ "$(busybox cat /data/seed)" = seeded ]; '
        '[ "$(busybox stat -c %u:%a /data)" = 1000:750 ]; '
        "echo more >> /data/seed; echo 1 > /new/one/state; busybox grep -q ' /data ' /proc/mounts; "
        "if echo 1 2>/dev/null > /elsewhere; then exit 6; fi; exit 5"
    )
    spec = ContainerSpecFactory(tmp_path, pulled).spec(command=("sh", "-c", script), read_only=True)
    await create_and_start(client, spec)
    assert (await wait_for_container(client, "one")).code == 5
    # The volume lives as long as its container, so a restart sees the earlier writes.
    await stop_container(client, "one", 0)
    await create_and_start(client, spec)
    assert (await wait_for_container(client, "one")).code == 1, "the seed has a line more"
    await remove_container(client, "one")
    await create_and_start(
        client, ContainerSpecFactory(tmp_path, pulled).spec("two", command=("sh", "-c", script))
    )
    assert (await wait_for_container(client, "two")).code == 6, (
        "a root that may be written is written"
    )


@pytest.mark.parametrize(("no_new_privileges", "effective"), [(False, "0"), (True, "1000")])
async def test_setuid_program_gains_root_unless_no_new_privileges_is_set(
    client: ContainerdClient, tmp_path: Path, no_new_privileges: bool, effective: str
) -> None:
    """Like sudo, the program is set-user-ID root and is started by another user."""
    program = build_layer([LayerFile("server", compile_server(), mode=0o4755)])
    with serve_fake_registry() as registry:
        registry.add_image(
            "v1", build_image([program], {"Cmd": ["/server", "sleep"], "User": "1000"})
        )
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
    spec = ContainerSpecFactory(tmp_path, pulled).spec(
        no_new_privileges=no_new_privileges, shm_bytes=123 << 20
    )
    pid = await create_and_start(client, spec)
    await wait_until(lambda: "runc:[" not in read_file(f"/proc/{pid}/status"), "the program runs")
    assert f"Uid:\t1000\t{effective}\t" in read_file(f"/proc/{pid}/status")
    shm = os.statvfs(f"/proc/{pid}/root/dev/shm")
    assert shm.f_blocks * shm.f_frsize == 123 << 20


async def test_image_with_more_layers_than_its_config_is_rejected(client: ContainerdClient) -> None:
    image = image_with_layer(LAYER_MEDIA_TYPE, *build_layer([LayerFile("x", b"x")]), docker=False)
    manifest = json.loads(image.manifest)
    manifest["layers"] *= 2
    broken = BuiltTestImage(MANIFEST_MEDIA_TYPE, json.dumps(manifest).encode(), image.blobs)
    with serve_fake_registry() as registry:
        registry.add_image("v1", broken)
        with pytest.raises(ImagePullError, match="different numbers of layers"):
            await pull.pull_image(client, f"{registry.host}/web:v1", None, None, ignore_progress)

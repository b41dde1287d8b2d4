"""Pulls from real registries into a real containerd, and their failure modes."""

import asyncio
import random
from pathlib import Path

import pytest

from reconciler.executor.containerd import daemon, grpc_methods, pull
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.generated import content_pb2
from reconciler.executor.containerd.generated.namespaces_pb2 import DeleteNamespaceRequest
from reconciler.executor.containerd.pull import list_snapshots
from reconciler.oci.registry import RawManifest, resolve_image_digest
from reconciler.oci.registry_session import ImagePullError
from tests.executor.containerd.conftest import ignore_progress
from tests.images.build import (
    BuiltTestImage,
    LayerFile,
    build_image,
    build_index,
    build_layer,
    push_image,
    server_image,
)
from tests.images.compile import HOST_ARCH
from tests.images.fake_registry import serve_fake_registry
from tests.images.registry import PASSWORD, USER, local_registry

pytestmark = pytest.mark.containers


def big_image(seed: bytes) -> tuple[BuiltTestImage, str]:
    """Return an image with one incompressible layer, and that layer's digest."""
    blob, diff_id = build_layer([LayerFile("data", random.Random(seed).randbytes(3 << 20))])
    test_image = build_image([(blob, diff_id)], {"Cmd": ["/data"]})
    return test_image, next(digest for digest, body in test_image.blobs.items() if body == blob)


async def list_blob_digests(client: ContainerdClient) -> set[str]:
    responses = client.call_streaming(grpc_methods.CONTENT_LIST, content_pb2.ListContentRequest())
    return {info.digest async for response in responses for info in response.info}


async def test_image_is_pulled_verified_and_unpacked(
    client: ContainerdClient, registry: str, image: BuiltTestImage
) -> None:
    progress: list[tuple[int, int | None]] = []

    pulled = await pull.pull_image(
        client, f"{registry}/web:v1", None, None, lambda *update: progress.append(update)
    )

    assert (pulled.digest, pulled.cached) == (image.digest, False)
    assert pulled.config.entrypoint == ("/server",)
    assert "VERSION=v1" in pulled.config.env
    assert pulled.chain_id in await list_snapshots(client)
    assert progress[0] == (0, None)
    assert progress[-1] == (pulled.size_bytes, pulled.size_bytes)
    assert await list_blob_digests(client) == {image.digest, *image.blobs}


async def test_cached_pinned_image_makes_no_registry_request(client: ContainerdClient) -> None:
    test_image = server_image("v1")
    with serve_fake_registry() as registry:
        registry.add_image("v1", test_image)
        name = f"{registry.host}/web:v1"
        first = await pull.pull_image(client, name, test_image.digest, None, ignore_progress)
        request_count = len(registry.log)
        second = await pull.pull_image(client, name, test_image.digest, None, ignore_progress)
        assert len(registry.log) == request_count
    assert not first.cached
    assert second.cached
    assert (second.config, second.chain_id, second.size_bytes) == (
        first.config,
        first.chain_id,
        first.size_bytes,
    )


@pytest.mark.slow
async def test_concurrent_pulls_of_one_image_share_a_download(client: ContainerdClient) -> None:
    test_image, layer_digest = big_image(b"shared")
    with serve_fake_registry() as registry:
        registry.add_image("v1", test_image)
        name = f"{registry.host}/web:v1"
        pulled = await asyncio.gather(
            *(
                pull.pull_image(client, name, test_image.digest, None, ignore_progress)
                for _ in range(6)
            )
        )
        assert len(registry.requests_for(layer_digest)) == 1
    assert sorted(result.cached for result in pulled) == [False] + [True] * 5


@pytest.mark.slow
async def test_nodes_that_share_a_daemon_download_an_image_once(
    client: ContainerdClient, paths: daemon.DaemonPaths
) -> None:
    test_image, layer_digest = big_image(b"between nodes")
    async with ContainerdClient(paths.socket, "test-other", runc_root=paths.runc_root) as other:
        await other.ensure_namespace()
        with serve_fake_registry() as registry:
            registry.add_image("v1", test_image)
            name = f"{registry.host}/web:v1"
            await pull.pull_image(client, name, None, None, ignore_progress)
            pulled = await pull.pull_image(other, name, None, None, ignore_progress)
            assert len(registry.requests_for(layer_digest)) == 1
        assert not pulled.cached
        assert pulled.chain_id in await list_snapshots(other)
        await pull.remove_image(other, name, test_image.digest)
        assert await list_snapshots(other) == []
        assert await pull.find_pulled_image(client, name, test_image.digest)
        # containerd allows this only for an empty namespace.
        await other.call(grpc_methods.NAMESPACE_DELETE, DeleteNamespaceRequest(name="test-other"))


async def test_pull_of_an_index_selects_this_machines_manifest(client: ContainerdClient) -> None:
    multi_arch = build_index(
        {"s390x": _image_for_arch("s390x"), HOST_ARCH: _image_for_arch(HOST_ARCH)}
    )
    with serve_fake_registry() as registry:
        registry.add_image("v1", multi_arch)
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
        assert await resolve_image_digest(f"{registry.host}/web:v1", None) == multi_arch.digest
    assert pulled.digest == multi_arch.digest
    assert pulled.config.cmd == (f"/{HOST_ARCH}",)


async def test_index_without_this_platform_fails_permanently(client: ContainerdClient) -> None:
    with serve_fake_registry() as registry:
        registry.add_image("v1", build_index({"s390x": _image_for_arch("s390x")}))
        with pytest.raises(
            ImagePullError, match=f"no image for platform linux/{HOST_ARCH}"
        ) as raised:
            await pull.pull_image(client, f"{registry.host}/web:v1", None, None, ignore_progress)
    assert raised.value.final


@pytest.mark.slow
async def test_basic_auth_works_with_a_real_registry(
    client: ContainerdClient, tmp_path: Path
) -> None:
    with local_registry(tmp_path, password=True) as url:
        push_image(url, "team/web", "v1", server_image("v1"), (USER, PASSWORD))
        name = url.removeprefix("http://") + "/team/web:v1"
        pulled = await pull.pull_image(client, name, None, f"{USER}:{PASSWORD}", ignore_progress)
        assert not pulled.cached
        for bad_auth in (None, f"{USER}:wrong", "a-token"):
            with pytest.raises(ImagePullError, match="not authorized") as raised:
                await resolve_image_digest(name, bad_auth)
            assert raised.value.final


async def test_bearer_tokens_are_fetched_with_the_credentials(client: ContainerdClient) -> None:
    with serve_fake_registry(auth="bearer") as registry:
        registry.add_image("v1", server_image("v1"))
        name = f"{registry.host}/team/web:v1"
        await pull.pull_image(client, name, None, f"{USER}:{PASSWORD}", ignore_progress)
        assert registry.requests_for("/token") == [("GET", "repository:team/web:pull")]
        registry.tokens.add("ready-made")
        assert await resolve_image_digest(name, "ready-made")
        with pytest.raises(ImagePullError) as raised:
            await resolve_image_digest(name, "made-up")
        assert raised.value.final


async def test_token_that_expires_during_a_pull_is_refreshed(client: ContainerdClient) -> None:
    test_image = server_image("v1")
    with serve_fake_registry(auth="bearer") as registry:
        registry.add_image("v1", test_image)

        def expire(_done: int, total: int | None) -> None:
            if total is None:
                registry.tokens.clear()

        await pull.pull_image(client, f"{registry.host}/web:v1", None, f"{USER}:{PASSWORD}", expire)
        assert len(registry.requests_for("/token")) == 2


@pytest.mark.parametrize("status", [403, 404])
async def test_registry_403_or_404_fails_permanently(client: ContainerdClient, status: int) -> None:
    with serve_fake_registry() as registry:
        registry.add_image("v1", server_image("v1"))
        registry.statuses["/manifests/v1"] = [status] * 9
        with pytest.raises(ImagePullError, match="said the registry") as raised:
            await pull.pull_image(client, f"{registry.host}/web:v1", None, None, ignore_progress)
    assert raised.value.final


@pytest.mark.parametrize("status", [500, 503])
async def test_registry_5xx_is_retryable(client: ContainerdClient, status: int) -> None:
    with serve_fake_registry() as registry:
        registry.add_image("v1", server_image("v1"))
        registry.statuses["/manifests/v1"] = [status] * 9
        with pytest.raises(ImagePullError) as raised:
            await pull.pull_image(client, f"{registry.host}/web:v1", None, None, ignore_progress)
    assert not raised.value.final


async def test_unreachable_registry_is_retryable(client: ContainerdClient) -> None:
    with serve_fake_registry() as registry:
        name = f"{registry.host}/web:v1"
    with pytest.raises(ImagePullError, match="is not responding") as raised:
        await pull.pull_image(client, name, None, None, ignore_progress)
    assert not raised.value.final


@pytest.mark.slow
async def test_tampered_blob_is_rejected_and_not_stored(client: ContainerdClient) -> None:
    test_image, layer_digest = big_image(b"tampered")
    with serve_fake_registry() as registry:
        registry.add_image("v1", test_image)
        registry.tampered = {layer_digest}
        name = f"{registry.host}/web:v1"
        with pytest.raises(ImagePullError, match=layer_digest):
            await pull.pull_image(client, name, None, None, ignore_progress)
        assert layer_digest not in await list_blob_digests(client)
        ingests = await client.call(grpc_methods.CONTENT_INGESTS, content_pb2.ListStatusesRequest())
        assert not ingests.statuses
        registry.tampered = set()
        assert not (await pull.pull_image(client, name, None, None, ignore_progress)).cached


async def test_tampered_manifest_is_rejected(client: ContainerdClient) -> None:
    test_image = server_image("v1")
    with serve_fake_registry() as registry:
        registry.add_image("v1", test_image)
        registry.tampered = {test_image.digest}
        with pytest.raises(ImagePullError, match="digest mismatch: requested sha256:"):
            await pull.pull_image(
                client, f"{registry.host}/web:v1", test_image.digest, None, ignore_progress
            )


async def test_layer_that_does_not_match_its_diff_id_is_rejected(client: ContainerdClient) -> None:
    blob, _ = build_layer([LayerFile("a", b"a")])
    _, other = build_layer([LayerFile("b", b"b")])
    with serve_fake_registry() as registry:
        registry.add_image("v1", build_image([(blob, other)], {"Cmd": ["/a"]}))
        with pytest.raises(ImagePullError, match="unpacked layer has digest"):
            await pull.pull_image(client, f"{registry.host}/web:v1", None, None, ignore_progress)
    assert await list_snapshots(client) == []


@pytest.mark.slow
@pytest.mark.parametrize("ranges", [True, False])
async def test_interrupted_download_resumes_at_its_offset(
    client: ContainerdClient, ranges: bool
) -> None:
    test_image, layer_digest = big_image(b"cut" + bytes([ranges]))
    with serve_fake_registry(ranges=ranges) as registry:
        registry.add_image("v1", test_image)
        registry.truncate_at = {layer_digest: 2 << 20}
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
        first, second = registry.requests_for(layer_digest)
    assert not pulled.cached
    assert first == ("GET", "")
    assert second[1].startswith("bytes=")
    assert int(second[1][6:-1]) >= 1 << 20


async def test_removing_an_image_deletes_its_blobs_and_snapshots(
    client: ContainerdClient, registry: str, image: BuiltTestImage
) -> None:
    name = f"{registry}/web:v1"
    await pull.pull_image(client, name, None, None, ignore_progress)
    assert await pull.list_images(client) == [pull.ImageRecord(name, image.digest)]

    await pull.remove_image(client, name, image.digest)
    await pull.remove_image(client, name, image.digest)
    assert not await pull.find_pulled_image(client, name, image.digest)
    assert await list_blob_digests(client) == set()
    assert await list_snapshots(client) == []


def _image_for_arch(arch: str) -> BuiltTestImage:
    return build_image([build_layer([LayerFile(arch, arch.encode())])], {"Cmd": [f"/{arch}"]}, arch)


async def test_layers_survive_gc_if_the_manifest_was_already_stored_without_labels(
    client: ContainerdClient,
) -> None:
    test_image, other = server_image("v1"), server_image("v2")
    with serve_fake_registry() as registry:
        registry.add_image("v1", test_image)
        registry.add_image("v2", other)
        name = f"{registry.host}/web"
        async with client.hold_gc_lease("build") as lease:  # like a build that uses it as its base
            await pull.write_manifest(
                client,
                lease,
                RawManifest(test_image.media_type, test_image.digest, test_image.manifest),
                {},
            )
            pulled = await pull.pull_image(
                client, f"{name}:v1", test_image.digest, None, ignore_progress
            )
        await pull.pull_image(client, f"{name}:v2", other.digest, None, ignore_progress)
    await pull.remove_image(client, f"{name}:v2", other.digest)  # triggers garbage collection
    assert await list_blob_digests(client) >= {test_image.digest, *test_image.blobs}
    assert pulled.chain_id in await list_snapshots(client)


async def test_pull_reports_that_it_waits_for_retry_after(client: ContainerdClient) -> None:
    notices: list[str] = []
    with serve_fake_registry(retry_after=["1"]) as registry:
        registry.add_image("v1", server_image("v1"))
        name = f"{registry.host}/web:v1"
        await pull.pull_image(client, name, None, None, ignore_progress, notices.append)
    assert notices == ["waiting 1 s before retrying 127.0.0.1 (too many requests)"]


async def test_concurrent_pulls_unpack_a_shared_layer_once(client: ContainerdClient) -> None:
    shared = build_layer([LayerFile("data", random.Random(b"base").randbytes(8 << 20))])

    async def count_snapshots_ever_made() -> int:
        """Return the number of a new snapshot's directory, which containerd counts up."""
        async with (
            client.hold_gc_lease("test") as lease,
            pull.temporary_snapshot(client, lease, "") as (_, mounts),
        ):
            return int(mounts[0].source.split("/")[-2])

    with serve_fake_registry() as registry:
        for tag in "abc":
            registry.add_image(tag, build_image([shared, build_layer([LayerFile(tag, b"")])], {}))
        before = await count_snapshots_ever_made()
        names = (f"{registry.host}/web:{tag}" for tag in "abc")
        await asyncio.gather(
            *(pull.pull_image(client, name, None, None, ignore_progress) for name in names)
        )
    assert await count_snapshots_ever_made() - before - 1 == 4

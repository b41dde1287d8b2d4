"""The cluster as a registry: the request sequences of real clients, and the life cycle of pushed
images.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import secrets
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from reconciler.cli.main import run_command_line
from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.client import RuntimeNotFoundError
from reconciler.executor.containerd.content_store import (
    BlobUpload,
    ensure_gc_lease,
    get_blob_size,
    read_blob,
)
from reconciler.executor.containerd.generated import content_pb2, images_pb2
from reconciler.executor.containerd.pull import find_pulled_image, pull_image
from reconciler.executor.leader.agent_connections import AgentConnection
from reconciler.executor.leader.image_replication import (
    PushedImageReplicator,
    RunningImageReplicator,
)
from reconciler.executor.storage import image_and_repository_replication
from reconciler.executor.storage.image_store import PushedImageStore
from reconciler.fsm import commands as c
from reconciler.fsm.images import CLUSTER_REGISTRY_HOST, find_image
from reconciler.fsm.state_records import DeployTrigger, ReplicaSlot, ServiceChange, Token
from reconciler.language.spec import spec_hash
from tests.api.cluster import TOKENS
from tests.cli.image_archives import write_docker_archive
from tests.executor.image_cluster import (
    ImageCluster,
    containerd_daemons,
    denial_message,
    iter_chunks,
    push_as_containerd,
    push_as_docker,
    put_manifest,
)
from tests.executor.storage.stored_images import is_stored_on
from tests.images.build import (
    INDEX_MEDIA_TYPE,
    MANIFEST_MEDIA_TYPE,
    BuiltTestImage,
    LayerFile,
    build_image,
    build_index,
    build_layer,
    digest_of,
    server_image,
)
from tests.images.compile import HOST_ARCH

pytestmark = [
    pytest.mark.containers,
]


@pytest.fixture(scope="module")
def daemon_dirs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    with containerd_daemons(tmp_path_factory.mktemp("keepers"), 3) as directories:
        yield directories


@pytest.fixture
async def cluster(daemon_dirs: list[Path]) -> AsyncIterator[ImageCluster]:
    """Yield a cluster of three nodes, with node-1 as the leader."""
    test_cluster = ImageCluster(daemon_dirs, f"test-{secrets.token_hex(4)}")
    try:
        await test_cluster.start()
        yield test_cluster
    finally:
        await test_cluster.stop()


def small_image(text: str, arch: str = HOST_ARCH) -> BuiltTestImage:
    return build_image([build_layer([LayerFile("text", text.encode())])], {"Cmd": ["/x"]}, arch)


@pytest.mark.slow
async def test_docker_push_is_complete_when_acknowledged_and_replicated_afterwards(
    cluster: ImageCluster,
) -> None:
    test_image = server_image("v1")
    response = await push_as_docker(cluster.registry_client(1), "web", "v1", test_image)
    assert (response.status_code, response.headers["docker-content-digest"]) == (
        201,
        test_image.digest,
    )
    record = find_image(cluster.state.images, "web", "v1")
    assert record is not None
    assert (record.digest, record.nodes) == (test_image.digest, ("node-2",)), "that one was asked"
    assert await is_stored_on(cluster, "node-2", test_image)
    for node in await cluster.wait_for_replication(test_image.digest):
        assert await is_stored_on(cluster, node, test_image)


async def test_node_without_the_image_pulls_it_from_a_replica(cluster: ImageCluster) -> None:
    test_image = server_image("v1")
    (
        await push_as_containerd(cluster.registry_client(), "web", "v1", test_image)
    ).raise_for_status()
    nodes = await cluster.wait_for_replication(test_image.digest)
    (other,) = cluster.image_nodes.keys() - set(nodes)
    await cluster.image_nodes[nodes[0]].close()  # one replica has just died
    storage_node = cluster.image_nodes[other]
    name = f"{CLUSTER_REGISTRY_HOST}/web:v1"
    pulled = await pull_image(
        storage_node.client,
        name,
        test_image.digest,
        None,
        lambda *_: None,
        open_from_cluster=partial(storage_node.images.image_source_from_other_nodes, name),
    )
    assert (pulled.digest, pulled.cached) == (test_image.digest, False)
    assert pulled.config.entrypoint == ("/server",)


@pytest.mark.parametrize("up", [1, 2, 3])
async def test_missing_resource_returns_404_with_its_registry_error_code(
    cluster: ImageCluster, up: int
) -> None:
    """Clients check for each manifest before they upload it, and continue only on 404."""
    for number in range(up + 1, 4):  # node-2 has just died, node-3 is marked down
        await cluster.image_nodes[f"node-{number}"].close()
        if number == 3:
            await cluster.nodes[0].ledger.propose_command(c.SetNodeStatus("node-3", "down"))
    client, unknown_digest = cluster.registry_client(), digest_of(b"never sent")
    for path, code in (
        (f"manifests/{unknown_digest}", "MANIFEST_UNKNOWN"),
        ("manifests/v1", "MANIFEST_UNKNOWN"),
        (f"blobs/{unknown_digest}", "BLOB_UNKNOWN"),
        ("blobs/uploads/none", "BLOB_UPLOAD_UNKNOWN"),
        ("tags/list", "NAME_UNKNOWN"),
    ):
        response = await client.get(f"/v2/web/{path}")
        assert (response.status_code, response.json()["errors"][0]["code"]) == (404, code), path
        if "uploads" not in path and "tags" not in path:
            assert (await client.head(f"/v2/web/{path}")).status_code == httpx.codes.NOT_FOUND


async def test_referrers_api_lists_and_filters_attached_artifacts(cluster: ImageCluster) -> None:
    client, test_image = cluster.registry_client(), small_image("signed")
    (await push_as_containerd(client, "web", "v1", test_image)).raise_for_status()

    def referrer_manifest(kind: str) -> bytes:
        body = json.loads(small_image("said").manifest) | {
            "artifactType": kind,
            "annotations": {"by": "ann"},
            "subject": {"mediaType": test_image.media_type, "digest": test_image.digest, "size": 1},
        }
        return json.dumps(body).encode()

    (await push_as_containerd(client, "web", "parts", small_image("said"))).raise_for_status()
    for kind in ("sbom", "signature"):
        body = referrer_manifest(kind)
        response = await put_manifest(client, "web", digest_of(body), body, MANIFEST_MEDIA_TYPE)
        assert (response.status_code, response.headers["oci-subject"]) == (201, test_image.digest)
    path = f"/v2/web/referrers/{test_image.digest}"
    listed = (await cluster.registry_client(2).get(path)).json()["manifests"]
    assert {row["artifactType"] for row in listed} == {"sbom", "signature"}
    filtered = await client.get(path, params={"artifactType": "sbom"})
    assert filtered.headers["oci-filters-applied"] == "artifactType"
    assert filtered.json()["manifests"] == [
        {
            "mediaType": MANIFEST_MEDIA_TYPE,
            "digest": digest_of(referrer_manifest("sbom")),
            "size": len(referrer_manifest("sbom")),
            "artifactType": "sbom",
            "annotations": {"by": "ann"},
        }
    ]
    empty_response = await client.get(f"/v2/other/referrers/{test_image.digest}")
    assert (empty_response.status_code, empty_response.json()["manifests"]) == (200, [])


async def test_tag_list_is_paginated(cluster: ImageCluster) -> None:
    client = cluster.registry_client()
    for tag in ("v1", "v2", "v3"):
        (await push_as_containerd(client, "web", tag, small_image("x"))).raise_for_status()
    first = await client.get("/v2/web/tags/list?n=2")
    assert first.json()["tags"] == ["v1", "v2"]
    second = await client.get(first.links["next"]["url"])
    assert (second.json()["tags"], second.links) == (["v3"], {})


async def test_client_can_delete_a_tag_and_an_image(cluster: ImageCluster) -> None:
    client, test_image, other = cluster.registry_client(1), small_image("one"), small_image("other")
    for tag, pushed in (("v1", test_image), ("v2", test_image), ("v3", other)):
        (await push_as_containerd(client, "web", tag, pushed)).raise_for_status()
    for reference, remaining_tags in (("v1", ["v2", "v3"]), (test_image.digest, ["v3"])):
        assert (await client.delete(f"/v2/web/manifests/{reference}")).status_code == 202
        assert (await client.get("/v2/web/tags/list")).json()["tags"] == remaining_tags
        assert (await client.delete(f"/v2/web/manifests/{reference}")).status_code == 404
    assert set(cluster.state.images) == {other.digest}


async def test_index_of_layers_from_older_buildkit_caches_is_stored(cluster: ImageCluster) -> None:
    test_image = small_image("a step")
    ((digest, blob),) = (
        (key, value) for key, value in test_image.blobs.items() if b"rootfs" not in value
    )
    cache = json.dumps(
        {
            "schemaVersion": 2,
            "mediaType": INDEX_MEDIA_TYPE,
            "manifests": [
                {
                    "mediaType": "application/vnd.oci.image.layer.v1.tar+gzip",
                    "digest": digest,
                    "size": len(blob),
                }
            ],
        }
    ).encode()
    retained_image = BuiltTestImage(INDEX_MEDIA_TYPE, cache, {digest: blob})
    (
        await push_as_containerd(cluster.registry_client(), "web", "cache", retained_image)
    ).raise_for_status()
    for node in await cluster.wait_for_replication(retained_image.digest):
        assert await is_stored_on(cluster, node, retained_image)


async def test_multi_platform_index_is_replicated_completely(cluster: ImageCluster) -> None:
    builds = {HOST_ARCH: small_image("ours"), "s390x": small_image("theirs", "s390x")}
    multi_arch = build_index(builds)
    (
        await push_as_containerd(cluster.registry_client(), "web", "v1", multi_arch)
    ).raise_for_status()
    for node in await cluster.wait_for_replication(multi_arch.digest):
        for test_image in builds.values():
            assert await is_stored_on(cluster, node, test_image)
    response = await cluster.registry_client(2).get("/v2/web/manifests/v1")
    assert (response.content, response.headers["content-type"]) == (
        multi_arch.manifest,
        multi_arch.media_type,
    )


async def test_image_for_wrong_platform_is_rejected_with_a_hint(cluster: ImageCluster) -> None:
    response = await push_as_docker(
        cluster.registry_client(), "web", "v1", small_image("x", "s390x")
    )
    message = denial_message(response)
    assert message.startswith("web:v1 is built for linux/s390x, and the nodes are linux/")
    assert "--platform linux/" in message
    assert not cluster.state.images


async def test_blob_confirmed_by_head_survives_removal_of_its_last_image(
    cluster: ImageCluster,
) -> None:
    """Cleanup may remove the last image that uses a layer between a client's HEAD request for the
    layer and its manifest upload.
    """
    client, store = cluster.registry_client(), cluster.image_nodes["node-1"].images.store
    shared, other = (
        build_layer([LayerFile("shared", b"x" * 999)]),
        build_layer([LayerFile("own", b"y")]),
    )
    old, new = build_image([shared], {}), build_image([shared, other], {})
    (await push_as_containerd(client, "web", "old", old)).raise_for_status()
    cluster.store_clock.ahead_s += 50 * 3600.0  # all earlier leases have expired
    assert (await client.head(f"/v2/web/blobs/{digest_of(shared[0])}")).status_code == 200
    for _ in range(2):
        await store.collect_garbage(set())
    (await push_as_containerd(client, "web", "new", new)).raise_for_status()
    assert await is_stored_on(cluster, "node-1", new)


async def test_garbage_collection_removes_old_images_but_not_recent_ones(
    cluster: ImageCluster,
) -> None:
    store, test_image = cluster.image_nodes["node-1"].images.store, small_image("fresh")
    (
        await push_as_containerd(cluster.registry_client(), "web", "v1", test_image)
    ).raise_for_status()

    async def records() -> int:
        response = await store.client.call(grpc_methods.IMAGE_LIST, images_pb2.ListImagesRequest())
        return len(response.images)

    for _ in range(3):
        await store.collect_garbage(set())
    assert await records() == 1, "the log may not have it yet"
    cluster.store_clock.ahead_s = 2 * 3600.0
    await store.collect_garbage({test_image.digest})
    await store.collect_garbage(set())
    assert await records() == 1, "one look is not enough"
    await store.collect_garbage(set())
    assert await records() == 0


async def test_discard_frees_the_layers_on_both_nodes_while_pushes_continue(
    cluster: ImageCluster,
) -> None:
    """The lease of a repository that gets pushes all day must not hold its finished images."""
    old, new = small_image("old"), small_image("new")
    for tag, pushed in (("old", old), ("new", new)):
        (await push_as_containerd(cluster.registry_client(), "web", tag, pushed)).raise_for_status()
    await cluster.wait_for_replication(new.digest)
    for node in await cluster.wait_for_replication(old.digest):
        store = cluster.image_nodes[node].images.store
        await store.delete_local_copy(old.digest, time.time() - 600)
        assert await store.get_manifest(old.digest), "it arrived again after it left the state"
        with store.protect_from_deletion(old.digest):
            await store.delete_local_copy(old.digest, time.time())
        assert await store.get_manifest(old.digest), "a push of it is on its way into the log"
        await store.delete_local_copy(old.digest, time.time())
        assert [await get_blob_size(store.client, digest) for digest in old.blobs] == [None, None]
        assert await is_stored_on(cluster, node, new)


async def test_upload_survives_cleanup_if_file_times_lag_behind(cluster: ImageCluster) -> None:
    client, store = cluster.registry_client(), cluster.image_nodes["node-1"].images.store
    cluster.store_clock.ahead_s += 50 * 3600.0
    location = (await client.post("/v2/web/blobs/uploads/")).headers["location"]
    await store.collect_garbage(set())
    response = await client.put(location, content=b"data", params={"digest": digest_of(b"data")})
    assert response.status_code == 201


async def test_abandoned_push_is_deleted_after_an_hour(cluster: ImageCluster) -> None:
    client, store = cluster.registry_client(), cluster.image_nodes["node-1"].images.store
    retained_image, data = small_image("kept"), secrets.token_bytes(5000)
    (await push_as_containerd(client, "web", "v1", retained_image)).raise_for_status()
    start_response = (await client.post("/v2/web/blobs/uploads/")).raise_for_status()
    digest = digest_of(data)
    (
        await client.put(
            start_response.headers["location"], content=data, params={"digest": digest}
        )
    ).raise_for_status()

    async def is_blob_stored() -> bool:
        try:
            await store.client.call(
                grpc_methods.CONTENT_INFO, content_pb2.InfoRequest(digest=digest)
            )
        except RuntimeNotFoundError:
            return False
        return True

    await store.collect_garbage({retained_image.digest})
    assert await is_blob_stored(), "its manifest may still come"
    cluster.store_clock.ahead_s = 2 * 3600.0
    await store.collect_garbage({retained_image.digest})
    async with asyncio.timeout(30):
        while await is_blob_stored():
            await asyncio.sleep(0.02)
    assert await is_stored_on(cluster, "node-1", retained_image)


async def test_platform_check_ignores_attestations_in_an_index(cluster: ImageCluster) -> None:
    """Docker 29 pushes a second index entry that has no real platform."""
    attestation = small_image("provenance", "unknown")
    good = build_index({HOST_ARCH: small_image("x"), "unknown": attestation})
    (await push_as_containerd(cluster.registry_client(), "web", "v1", good)).raise_for_status()
    wrong = build_index({"s390x": small_image("x", "s390x"), "unknown": attestation})
    assert "is built for linux/s390x, and" in denial_message(
        await push_as_containerd(cluster.registry_client(), "web", "v2", wrong)
    )


async def test_lost_replica_is_replaced(cluster: ImageCluster) -> None:
    test_image = server_image("v1")
    (
        await push_as_containerd(cluster.registry_client(), "web", "v1", test_image)
    ).raise_for_status()
    _, lost = await cluster.wait_for_replication(test_image.digest)
    (spare,) = cluster.image_nodes.keys() - set(cluster.state.images[test_image.digest].nodes)
    leader = cluster.nodes[0].ledger
    replicator = PushedImageReplicator(
        leader, calls=cluster.image_nodes["node-1"].images.rpc_client
    )
    replicator_task = asyncio.create_task(replicator.run(1))
    try:
        await cluster.image_nodes[lost].close()
        await leader.propose_command(c.SetNodeStatus(lost, "down"))
        async with asyncio.timeout(30):
            await leader.wait_until(lambda state: spare in state.images[test_image.digest].nodes)
    finally:
        replicator_task.cancel()
        await asyncio.wait({replicator_task})
    assert cluster.state.images[test_image.digest].nodes == ("node-1", spare)
    assert await is_stored_on(cluster, spare, test_image)


async def test_replica_dropped_by_a_repeated_push_is_recorded_again(cluster: ImageCluster) -> None:
    """A push that is retried, as after a late response, lists only one replica both times."""
    test_image = server_image("v1")
    (
        await push_as_containerd(cluster.registry_client(), "web", "v1", test_image)
    ).raise_for_status()
    leader = cluster.nodes[0].ledger
    replicator_task = asyncio.create_task(
        PushedImageReplicator(leader, calls=cluster.image_nodes["node-1"].images.rpc_client).run(1)
    )
    try:
        async with asyncio.timeout(30):
            for _ in range(2):
                await leader.wait_until(
                    lambda state: len(state.images[test_image.digest].nodes) == 2
                )
                await leader.propose_command(
                    c.PushImage(
                        repository="web",
                        tag="v1",
                        digest=test_image.digest,
                        size_bytes=1,
                        nodes=("node-1",),
                    )
                )
    finally:
        replicator_task.cancel()
        await asyncio.wait({replicator_task})


class FakeAgentPool(dict[str, AgentConnection]):
    """A fake agent pool with the leader's view of each node."""

    def all_connections(self) -> list[AgentConnection]:
        return list(self.values())


async def test_running_image_is_replicated_and_starts_elsewhere_without_its_registry(
    cluster: ImageCluster,
) -> None:
    test_image, name = server_image("v1"), "registry.test/web:v1"
    (
        await push_as_containerd(cluster.registry_client(), "web", "v1", test_image)
    ).raise_for_status()
    leader, deploys = cluster.nodes[0].ledger, cluster.nodes[0].deploys
    change = ServiceChange(
        service="web",
        action="create",
        digest=test_image.digest,
        to_revision=1,
        spec_hash=spec_hash(deploys.spec("web")),
        strategy="surge",
        slots=(ReplicaSlot("node-1"),),
    )
    deploy = await deploys.propose_deploy((change,), DeployTrigger(kind="manual"))
    agents = FakeAgentPool(
        {
            node: AgentConnection(node, "", cluster.clock, lambda: None)
            for node in cluster.image_nodes
        }
    )
    agents["node-1"].images.add((name, test_image.digest))
    await cluster.image_nodes["node-1"].images.ensure_pulled(
        name, test_image.digest, None, lambda *_: None
    )
    replicator: Any = RunningImageReplicator(
        leader, calls=cluster.image_nodes["node-1"].images.rpc_client, agents=agents
    )
    replicator_task = asyncio.create_task(replicator.run(1))

    async def nodes_with_image() -> list[str]:
        return [
            node
            for node, storage_node in cluster.image_nodes.items()
            if await find_pulled_image(storage_node.client, name, test_image.digest)
        ]

    try:
        await deploys.schedule(deploy)
        await deploys.finish(deploy)
        async with asyncio.timeout(60):
            while len(await nodes_with_image()) < 2:
                await asyncio.sleep(0.05)
    finally:
        replicator_task.cancel()
        await asyncio.wait({replicator_task})
    await cluster.image_nodes["node-1"].close()
    await leader.propose_command(c.SetNodeStatus("node-1", "down"))
    (last,) = cluster.image_nodes.keys() - set(await nodes_with_image())
    await cluster.image_nodes[last].images.ensure_pulled(
        name, test_image.digest, None, lambda *_: None
    )
    assert last in await nodes_with_image()


async def test_interrupted_upload_is_deleted_and_can_be_repeated(cluster: ImageCluster) -> None:
    test_image, client = server_image("v1"), cluster.registry_client()
    start_response = (await client.post("/v2/web/blobs/uploads/")).raise_for_status()
    half_sent = asyncio.Event()

    async def stalling_body() -> AsyncIterator[bytes]:
        yield b"x" * 3_000_000
        half_sent.set()
        await asyncio.Event().wait()

    upload_task = asyncio.create_task(
        client.patch(start_response.headers["location"], content=stalling_body())
    )
    await half_sent.wait()
    upload_task.cancel()
    store = cluster.image_nodes["node-1"].images.store

    async with asyncio.timeout(30):
        while list(store.uploads_dir.iterdir()):
            await asyncio.sleep(0.02)
    (await push_as_docker(client, "web", "v1", test_image)).raise_for_status()


async def test_replication_skips_a_node_that_has_just_died(
    cluster: ImageCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node has not been marked as down yet."""
    monkeypatch.setattr(image_and_repository_replication, "RECONCILE_INTERVAL_S", 0.05)
    test_image = server_image("v1")
    await cluster.image_nodes["node-2"].close()
    (await push_as_docker(cluster.registry_client(), "web", "v1", test_image)).raise_for_status()
    assert await cluster.wait_for_replication(test_image.digest) == ("node-1", "node-3")


@pytest.mark.slow
async def test_push_to_a_full_disk_is_rejected_and_its_space_is_freed(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=48m", "tmpfs", disk], check=True)
    try:
        with containerd_daemons(disk, 1) as directories:
            cluster = ImageCluster(directories, "test-full")
            try:
                await cluster.start()
                before = _free_bytes(disk)
                data = secrets.token_bytes(60 << 20)
                oversized_image = build_image([(data, digest_of(data))], {})
                message = denial_message(
                    await push_as_docker(cluster.registry_client(), "web", "v1", oversized_image)
                )
                assert message.startswith("not enough disk space on node-1 for this image: ")
                assert before - _free_bytes(disk) < 4 << 20
                fitting = await push_as_docker(
                    cluster.registry_client(), "web", "v1", small_image("x")
                )
                assert fitting.status_code == httpx.codes.CREATED, "a single node is enough"
            finally:
                await cluster.stop()
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


def _free_bytes(disk: Path) -> int:
    status = os.statvfs(disk)
    return status.f_bavail * status.f_frsize


async def test_manifest_without_its_layers_is_rejected(cluster: ImageCluster) -> None:
    test_image = small_image("never sent")
    message = denial_message(
        await put_manifest(
            cluster.registry_client(), "web", "v1", test_image.manifest, MANIFEST_MEDIA_TYPE
        )
    )
    assert "has not been uploaded; push the image again" in message


async def test_upload_that_does_not_match_its_digest_is_rejected(cluster: ImageCluster) -> None:
    client = cluster.registry_client()
    start_response = (await client.post("/v2/web/blobs/uploads/")).raise_for_status()
    response = await client.put(
        start_response.headers["location"],
        content=b"these",
        params={"digest": digest_of(b"others")},
    )
    (error,) = response.json()["errors"]
    assert (response.status_code, error["code"]) == (400, "DIGEST_INVALID")
    assert error["message"].startswith("uploaded blob does not match its digest")
    assert (await client.head(f"/v2/web/blobs/{digest_of(b'others')}")).status_code == 404


async def test_upload_resumes_after_a_node_restart(cluster: ImageCluster) -> None:
    client, parts = cluster.registry_client(), [secrets.token_bytes(1000) for _ in range(2)]
    upload_url = (await client.post("/v2/web/blobs/uploads/")).headers["location"]
    (await client.patch(upload_url, content=parts[0])).raise_for_status()
    images, upload, digest = (
        cluster.image_nodes["node-1"].images,
        upload_url[-32:],
        digest_of(b"".join(parts)),
    )
    restarted_store = PushedImageStore(images.store.client, images.store.disk_guard)
    assert await restarted_store.upload_offset(upload) == 1000
    assert await restarted_store.append_upload("web", upload, iter_chunks(parts[1]), 1000) == 2000
    await restarted_store.commit_upload("web", upload, digest)
    assert await read_blob(restarted_store.client, digest) == b"".join(parts)
    assert not list(restarted_store.uploads_dir.iterdir())


async def test_upload_is_streamed_to_containerd_if_the_hard_link_is_missing(
    cluster: ImageCluster, tmp_path: Path
) -> None:
    """containerd may garbage-collect files that it does not know at any moment."""
    client, data = cluster.image_nodes["node-1"].client, secrets.token_bytes(3_000_000)
    upload = BlobUpload.create(tmp_path / "uploads" / "one")
    await upload.append(iter_chunks(data), None)
    lease = await ensure_gc_lease(client, "test", 60)
    await upload.commit(client, lease, tmp_path / "elsewhere", digest_of(data))
    assert await read_blob(client, digest_of(data)) == data


async def test_push_requires_the_deploy_role_and_access_to_the_service(
    cluster: ImageCluster,
) -> None:
    cluster.add_token("deploy")
    cluster.add_token("read")
    assert (await cluster.registry_client(token="deploy").get("/v2/")).status_code == 200
    assert "role read" in denial_message(await cluster.registry_client(token="read").get("/v2/"))
    unknown = await cluster.registry_client(token="guessed").get("/v2/")
    assert (unknown.status_code, unknown.headers["www-authenticate"]) == (401, 'Basic realm="mill"')
    scoped_token = Token(
        id="t-web", sha256=hashlib.sha256(b"bound").hexdigest(), role="deploy", services=("web",)
    )
    await cluster.nodes[0].ledger.propose_command(c.CreateToken(scoped_token))
    client = cluster.registry_client(token="bound")
    for repository in ("web", "web/worker"):
        (await push_as_docker(client, repository, "v1", small_image("x"))).raise_for_status()
    message = denial_message(await client.post("/v2/api/blobs/uploads/"))
    assert message == (
        "this token has no access to the images of api; use another token; this one is "
        "limited to web"
    )


async def test_digest_is_accessible_only_through_repositories_that_contain_it(
    cluster: ImageCluster,
) -> None:
    admin, other_image = cluster.registry_client(), small_image("yours")
    (await push_as_docker(admin, "yours", "v1", other_image)).raise_for_status()
    scoped_token = Token(
        id="t-mine", sha256=hashlib.sha256(b"mine").hexdigest(), role="deploy", services=("mine",)
    )
    await cluster.nodes[0].ledger.propose_command(c.CreateToken(scoped_token))
    scoped_client = cluster.registry_client(token="mine")
    (await push_as_containerd(scoped_client, "mine", "v1", small_image("mine"))).raise_for_status()
    for digest in other_image.blobs:
        assert (await scoped_client.get(f"/v2/mine/blobs/{digest}")).status_code == 404
        assert (
            await scoped_client.post(f"/v2/mine/blobs/uploads/?mount={digest}&from=yours")
        ).status_code == 202
        assert (await admin.get(f"/v2/yours/blobs/{digest}")).status_code == 200
    manifest_digest = digest_of(other_image.manifest)
    for client in (scoped_client, admin):
        assert (await client.get(f"/v2/mine/manifests/{manifest_digest}")).status_code == 404
    assert "has not been uploaded" in denial_message(
        await put_manifest(
            scoped_client, "mine", "stolen", other_image.manifest, other_image.media_type
        )
    )
    for digest in small_image("mine").blobs:
        assert (
            await cluster.registry_client(1, "mine").get(f"/v2/mine/blobs/{digest}")
        ).status_code == 200
    listed = await cluster.client(token="mine").get("/v1/images")
    assert {row["name"] for row in listed.json()["images"]} == {"mine"}
    (
        await push_as_docker(scoped_client, "mine", "v2", other_image)
    ).raise_for_status()  # uploading the content is allowed


@pytest.mark.slow
async def test_mill_push_sends_only_missing_layers_and_keeps_the_digest(
    cluster: ImageCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = write_docker_archive(tmp_path / "web.tar", ["registry.example.com/web:v1"])
    options = ["--address", cluster.nodes[1].url, "--token", TOKENS["admin"], "--json"]

    async def mill_push(*extra_args: str) -> dict[str, object]:
        assert (
            await asyncio.to_thread(run_command_line, ["push", str(path), *extra_args, *options])
            == 0
        )
        _, brace, json_tail = capsys.readouterr().out.partition(
            "{\n"
        )  # skip the nodes' own log lines
        result: dict[str, object] = json.loads(brace + json_tail)
        return result

    first = await mill_push()
    assert (first["name"], first["tag"], first["by"]) == ("web", "v1", "t-admin")
    store = cluster.image_nodes["node-2"].images.store
    receive, received = store.append_upload, []
    store.append_upload = lambda *args: received.append(args) or receive(*args)
    assert (await mill_push("web:v2"))["digest"] == first["digest"]
    assert received == [], "not a byte of a layer is sent twice"
    other = write_docker_archive(tmp_path / "other.tar", ["web:v3"], arch="s390x")
    assert await asyncio.to_thread(run_command_line, ["push", str(other), *options]) == 1, (
        "the token is right"
    )
    assert "built for linux/s390x" in capsys.readouterr().err

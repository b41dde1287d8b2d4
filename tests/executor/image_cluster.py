"""Nodes that accept pushed images, each with its own containerd, so that replication really copies
bytes.

The log is in memory; the APIs, agent servers and certificates are real.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import msgspec

from reconciler.api.server.app import ApiServer
from reconciler.executor.agent.server import AgentServer
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.daemon import daemon_paths, purge_daemon, start_daemon
from reconciler.executor.leader.image_replication import PushedImageReplicator
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.executor.storage.image_and_repository_replication import REPLICA_COUNT
from reconciler.executor.storage.image_push import ClusterImageRegistry, ImageRpcHandlers
from reconciler.executor.storage.image_store import PushedImageStore
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.pki.certificates import TlsIdentity, issue_tls_identity
from reconciler.ui.app import WebUiApp
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import TOKENS, ApiTestCluster, ApiTestNode
from tests.images.build import BuiltTestImage, digest_of
from tests.support.ports import free_base_port


@contextlib.contextmanager
def containerd_daemons(directory: Path, count: int) -> Iterator[list[Path]]:
    """Run `count` containerd daemons, each with its own content store."""
    daemon_dirs = [directory / f"containerd-{number}" for number in range(1, count + 1)]
    try:
        for daemon_dir in daemon_dirs:
            start_daemon(daemon_dir)
        yield daemon_dirs
    finally:
        for daemon_dir in daemon_dirs:
            purge_daemon(daemon_dir)


@dataclass
class OffsetClock:
    """The image stores' clock: seconds since the epoch, plus an offset that a test sets."""

    ahead_s: float = 0.0

    def now(self) -> float:
        return time.time() + self.ahead_s


@dataclass
class ImageNode:
    """One node's image store and agent server."""

    client: ContainerdClient
    images: ClusterImageRegistry
    identity: TlsIdentity
    address: str
    server: AgentServer | None = None

    async def open(self, nodes: Callable[[], dict[str, Any]]) -> None:
        """Start an agent server that serves only pushed images."""
        unused: Any = None
        images = self.images
        self.server = AgentServer(
            images.node_name,
            SimpleNamespace(),  # the supervisor, which only gets a callback
            unused,
            unused,
            lambda: 0,
            nodes=nodes,
            handlers=ImageRpcHandlers(images.store, images.ledger, images.credentials).handlers,
        )
        identity = self.identity
        await self.server.start(self.address, identity.ca_pem, identity.cert_pem, identity.key_pem)

    async def close(self) -> None:
        """Stop the agent server, as if the node had died."""
        if self.server is not None:
            await self.server.stop()
            self.server = None


@dataclass
class ImageCluster(ApiTestCluster):
    """A cluster that accepts pushed images. `image_nodes` is keyed by node name."""

    daemon_dirs: list[Path]
    namespace: str
    store_clock: OffsetClock = field(default_factory=OffsetClock)
    image_nodes: dict[str, ImageNode] = field(default_factory=dict)

    def __post_init__(self) -> None:
        super().__init__(format=FORMAT)
        self._base = free_base_port(len(self.daemon_dirs))

    def _create_node(self, name: str, heartbeat_s: float) -> ApiTestNode:
        node = super()._create_node(name, heartbeat_s)
        number = int(name.removeprefix("node-"))
        directory = self.daemon_dirs[number - 1]
        paths = daemon_paths(directory)
        client = ContainerdClient(paths.socket, self.namespace, runc_root=paths.runc_root)
        identity = issue_tls_identity(self.ca, name, ("127.0.0.1",))
        store = PushedImageStore(client, DiskSpaceGuard(name, directory), self.store_clock.now)
        images = ClusterImageRegistry(
            name,
            store,
            node.ledger,
            PeerCredentials(identity.ca_pem, identity.cert_pem, identity.key_pem),
        )
        self.image_nodes[name] = ImageNode(
            client, images, identity, f"127.0.0.1:{self._base + number}"
        )
        backend = msgspec.structs.replace(node.server.api.server_context.backend, images=images)
        return replace(node, server=ApiServer(backend, heartbeat_s, ui=WebUiApp))

    async def start(self, count: int = 0, heartbeat_s: float = 15.0) -> None:
        await super().start(count or len(self.daemon_dirs), heartbeat_s)
        for number, (name, image_node) in enumerate(self.image_nodes.items(), 1):
            await image_node.client.ensure_namespace()
            await self.nodes[0].ledger.propose_command(
                c.RegisterNode(
                    name=name,
                    number=number,
                    agent=image_node.address,
                    log="",
                    api=f"127.0.0.1:{self.nodes[number - 1].port}",
                    cpu_milli=4_000,
                    memory_bytes=8_000_000_000,
                    format=self.format,
                )
            )
            await image_node.open(lambda: self.state.nodes)

    async def stop(self) -> None:
        await super().stop()
        for image_node in self.image_nodes.values():
            await image_node.close()
            await image_node.client.close()

    @property
    def state(self) -> State:
        return self.nodes[0].ledger.state

    async def wait_for_replication(self, digest: str) -> tuple[str, ...]:
        """Wait until the leader has replicated an image, and return the nodes that have it."""
        leader = self.nodes[0].ledger
        calls = self.image_nodes["node-1"].images.rpc_client
        replication = asyncio.create_task(PushedImageReplicator(leader, calls=calls).run(1))
        try:
            async with asyncio.timeout(60):
                await leader.wait_until(
                    lambda state: len(state.images[digest].nodes) == REPLICA_COUNT
                )
        finally:
            replication.cancel()
            await asyncio.wait({replication})
        return self.state.images[digest].nodes

    def registry_client(self, node: int = 0, token: str = "admin") -> httpx.AsyncClient:
        """Return an HTTP client that authenticates like a registry client."""
        client = httpx.AsyncClient(
            base_url=self.nodes[node].url,
            timeout=60,
            trust_env=False,
            verify=False,  # plain HTTP; loading the root certificates is slow
            auth=("whoever", TOKENS.get(token, token)),
        )
        self.clients.append(client)
        return client


async def iter_chunks(data: bytes, size: int = 64_000) -> AsyncIterator[bytes]:
    """Yield the data in chunks, so that httpx uses chunked encoding."""
    for offset in range(0, len(data), size):
        yield data[offset : offset + size]


async def push_as_docker(
    client: httpx.AsyncClient, repository: str, tag: str, image: BuiltTestImage
) -> httpx.Response:
    """Push like Docker 20.10: POST, chunked PATCH, empty PUT, a HEAD that must return 200, then the
    tag.
    """
    (await client.get("/v2/")).raise_for_status()
    for digest, blob in image.blobs.items():
        upload = (await client.post(f"/v2/{repository}/blobs/uploads/")).raise_for_status()
        sent = await client.patch(upload.headers["location"], content=iter_chunks(blob))
        if sent.is_error:
            return sent
        assert sent.headers["range"] == f"0-{len(blob) - 1}"
        done = await client.put(sent.headers["location"], params={"digest": digest})
        assert done.status_code == httpx.codes.CREATED, done.text
        assert done.headers["docker-content-digest"] == digest
        head = await client.head(f"/v2/{repository}/blobs/{digest}")
        assert (head.status_code, head.headers["content-length"]) == (200, str(len(blob)))
    return await put_manifest(client, repository, tag, image.manifest, image.media_type)


async def put_manifest(
    client: httpx.AsyncClient, repository: str, reference: str, body: bytes, media_type: str
) -> httpx.Response:
    return await client.put(
        f"/v2/{repository}/manifests/{reference}",
        content=body,
        headers={"content-type": media_type},
    )


async def push_as_containerd(
    client: httpx.AsyncClient, repository: str, tag: str, image: BuiltTestImage
) -> httpx.Response:
    """Push like containerd, BuildKit and Docker 29: HEAD, POST, then the whole body in the PUT."""
    for digest, blob in image.blobs.items():
        if (await client.head(f"/v2/{repository}/blobs/{digest}")).status_code == httpx.codes.OK:
            continue
        upload = (await client.post(f"/v2/{repository}/blobs/uploads/")).raise_for_status()
        done = await client.put(upload.headers["location"], params={"digest": digest}, content=blob)
        done.raise_for_status()
    for digest, manifest in image.manifests.items():
        assert digest == digest_of(manifest)
        kind = "application/vnd.oci.image.manifest.v1+json"
        (await put_manifest(client, repository, digest, manifest, kind)).raise_for_status()
    return await put_manifest(client, repository, tag, image.manifest, image.media_type)


def denial_message(response: httpx.Response) -> str:
    """Return the error message that a registry client would show."""
    assert response.status_code == httpx.codes.FORBIDDEN, response.text
    (error,) = response.json()["errors"]
    assert error["code"] == ("DENIED" if "token" in error["message"] else "UNSUPPORTED")
    return str(error["message"])

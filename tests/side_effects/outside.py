"""The outside world of these tests: git, a registry whose tags move, BuildKit and containers."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.agent.replaced_logs import LOG_RECORDS_RPC, LogRecords
from reconciler.executor.agent.volumes import DELETE_VOLUME_RPC, DeleteVolumeResponse
from reconciler.executor.builds.builder import BuildImageRequest, BuildProgress
from reconciler.executor.leader.deploy import container_requests, leader_health_probe
from reconciler.executor.rpc.messages import ClosedRouteReport, Heartbeat
from reconciler.executor.storage.image_pruning import PRUNE_NODE_RPC, PruneNodeImagesResponse
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.fsm.commands import PushImage
from reconciler.fsm.images import BuildInputs, strip_cluster_registry_prefix
from reconciler.git.reader.reader_messages import (
    GitCacheSettings,
    GitReadLimits,
    ReadCommit,
    ReadHead,
    RepositoryUnreachable,
)
from reconciler.git.reader.reader_process import run_query
from reconciler.git.repository_url import GitLocation
from reconciler.oci.registry_session import ImagePullError
from tests.releases import cluster as stories
from tests.releases.forge import Forge
from tests.releases.network import MemoryNetwork
from tests.releases.runtime import OracleRuntime

MIRROR_PORT = 5000
_CHEAP_GIT_OPTIONS = ("-c", "maintenance.auto=false", "-c", "pack.threads=1")
_query_results: dict[bytes, Any] = {}
"""Results by query and repository contents. Most tests push the same commits, and poll often."""


def run_git(directory: Path, *arguments: str) -> str:
    identity = ("-c", "user.name=Committer", "-c", "user.email=committer@example.com")
    dates = dict.fromkeys(("GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"), "1767600000 +0000")
    command = ["git", "-C", str(directory), *identity, *_CHEAP_GIT_OPTIONS, *arguments]
    return subprocess.check_output(command, text=True, env=os.environ | dates).strip()


def make_digest(*inputs: object) -> str:
    return "sha256:" + hashlib.sha256(repr(inputs).encode()).hexdigest()


class Registry:
    """A registry with every image. Its mirror has the images from before the tags moved."""

    def __init__(self) -> None:
        self.moves = 0
        self.fault = ""
        self.build_s = 0.0
        self.built_digest = ""
        """If set, every build produces this image, as if its changed files were not copied."""
        self.build_inputs: BuildInputs | None = None
        """What BuildKit reports about each build, besides its image."""
        self.build: Callable[[BuildImageRequest], BuildProgress] | None = None
        """If set, it returns the result of each build."""

    def move_tags(self) -> None:
        self.moves += 1

    def get_digest(self, image: str) -> str:
        return make_digest(image, self.moves)

    async def resolve(self, image: str, _auth: str | None = None) -> str:
        if self.fault == "silent":
            await asyncio.Event().wait()
        if self.fault == "slow":
            await asyncio.sleep(12)
        elif self.fault:
            raise ImagePullError(image, self.fault, final=self.fault == "not found")
        return self.get_digest(image)

    async def serve_mirror(self, request: httpx.Request) -> httpx.Response:
        name, _, tag = request.url.path.removeprefix("/v2/").partition("/manifests/")
        digest = make_digest(f"registry.test/{name}:{tag}", 0)
        return httpx.Response(200, headers={"Docker-Content-Digest": digest})


class _GitForge(Forge):
    """Serves whatever git has pushed to the repository. Its `fault` is `down` or `silent`."""

    fault = ""

    async def read_commit(self, query: Any, _deadline_s: float) -> Any:
        if self.fault == "silent":
            await asyncio.sleep(_deadline_s)
        if self.fault:
            return RepositoryUnreachable("the forge is down")
        location = GitLocation("local", "", self._repo.path)
        local_query = msgspec.structs.replace(query, location=location, credentials=None)
        if not isinstance(query, ReadHead | ReadCommit):
            return run_query(local_query, GitReadLimits(), print)
        without_cache = msgspec.structs.replace(query, cache=GitCacheSettings())
        objects = () if isinstance(query, ReadHead) else self._list_files("objects")
        key = msgspec.msgpack.encode((without_cache, self._read_refs(), objects))
        if key not in _query_results:
            _query_results[key] = run_query(local_query, GitReadLimits(), print)
        return _query_results[key]

    read_head = read_commit

    def _list_files(self, directory: str) -> list[str]:
        root = self._repo.path
        return sorted(
            f"{parent.removeprefix(root)}/{name}"
            for parent, _, names in os.walk(f"{root}/{directory}")
            for name in names
        )

    def _read_refs(self) -> dict[str, bytes]:
        refs = {}
        for name in ("/HEAD", "/packed-refs", *self._list_files("refs")):
            with contextlib.suppress(FileNotFoundError), open(self._repo.path + name, "rb") as file:
                refs[name] = file.read()
        return refs


class _RecordingRuntime(OracleRuntime):
    """The tag `declares` has a `VOLUME` and a `HEALTHCHECK`. A task with the tag `fails` does."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.task_runs: list[Any] = []

    def create_container(self, request: Any, previous: Any) -> Any:
        if request.once:
            self.task_runs.append(request)
        container = super().create_container(request, previous)
        if request.image.endswith(":fails"):
            container.mark_exited(ContainerExit(1, oom=False))
        return container

    async def start(self, request: Any) -> tuple[str, ...]:
        await super().start(request)
        return ("/var/lib/data",) if request.image.endswith(":declares") else ()

    async def pull_image(self, request: Any, send_report: Any) -> None:
        declared = {"health_block": 'health { command = ["check"] }', "volumes": ("/var/lib/data",)}
        fields = declared if request.image.endswith(":declares") else {}
        await super().pull_image(
            request, lambda report: send_report(msgspec.structs.replace(report, **fields))
        )


def _fail_to_open_socket(*_: object) -> None:
    raise OSError("the network is unreachable")


async def _store_image(cluster: stories.StoryCluster, name: str, digest: str) -> None:
    repository, _, tag = name.partition(":")
    nodes = tuple(cluster.processes)
    await cluster.processes[cluster.log.leader].node.ledger.propose_command(
        PushImage(repository=repository, tag=tag, digest=digest, size_bytes=1, nodes=nodes)
    )


@contextlib.contextmanager
def running_cluster(directory: Path, registry: Registry) -> Iterator[Any]:
    """Yield the stories' cluster in this outside world. `network.requests` lists all requests."""

    class BuildingNode(stories.NodeProcess):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            node = self.node
            node.images = ClusterImageRegistry(self.peer.name, None, node.ledger, node.credentials)
            self.handlers[DELETE_VOLUME_RPC] = self._delete_volume
            self.handlers[PRUNE_NODE_RPC] = self._prune_images
            self.handlers[LOG_RECORDS_RPC] = self._find_log_records

        async def _find_log_records(self, _: object) -> LogRecords:
            return LogRecords(())

        def _build_heartbeat(self) -> Heartbeat:
            """Report the route of the service `closed` as one that Envoy has rejected."""
            heartbeat = super()._build_heartbeat()
            if "closed" not in self.node.ledger.state.services:
                return heartbeat
            route = ClosedRouteReport("closed.example.com", "/", "closed", "too complex")
            return msgspec.structs.replace(heartbeat, closed_routes=(route,))

        async def _prune_images(self, _request: object) -> PruneNodeImagesResponse:
            return PruneNodeImagesResponse(unpacked=0, freed_bytes=0, free_bytes=10**12)

        async def _delete_volume(self, _request: object) -> DeleteVolumeResponse:
            return DeleteVolumeResponse()

        async def _read_build_context(self, *_: object) -> AsyncIterator[bytes]:
            yield b"files"

        async def _build_image(self, request: BuildImageRequest) -> AsyncIterator[BuildProgress]:
            if registry.build_s:
                await asyncio.sleep(registry.build_s)
            digest = make_digest(request.build, registry.get_digest("registry.test/base:1"))
            digest = registry.built_digest or digest
            result = BuildProgress(digest=digest, inputs=registry.build_inputs)
            if registry.build:
                result = registry.build(request)
            if result.digest:
                name = strip_cluster_registry_prefix(request.image)
                await _store_image(self.cluster, name, result.digest)
            yield result

    class RecordingNetwork(MemoryNetwork):
        def __init__(self) -> None:
            super().__init__()
            self.servers[MIRROR_PORT] = registry.serve_mirror
            self.requests: list[httpx.Request] = []

        async def send(self, request: httpx.Request) -> httpx.Response:
            self.requests.append(request)
            path = request.url.path
            if path.endswith("/tags/list") and request.url.port != MIRROR_PORT:
                # There is no containerd to upload to, so every build context is stored already.
                name = path.removeprefix("/v2/").removesuffix("/tags/list")
                await _store_image(cluster, name, make_digest(name))
                return httpx.Response(200, stream=httpx.ByteStream(b"{}"))
            return await super().send(request)

    large = {"cpu_milli": 256_000, "memory_bytes": 10**12}
    with pytest.MonkeyPatch.context() as patch:
        for name, replacement in {
            "Forge": _GitForge,
            "MemoryNetwork": RecordingNetwork,
            "NodeProcess": BuildingNode,
            "OracleRuntime": _RecordingRuntime,
            "PEERS": tuple(msgspec.structs.replace(peer, **large) for peer in stories.PEERS),
            "resolve_image_digest": registry.resolve,
        }.items():
            patch.setattr(stories, name, replacement)
        # There is no network namespace, so the leader trusts the agents' health checks.
        patch.setattr(leader_health_probe, "open_health_check_socket", _fail_to_open_socket)
        patch.setattr(container_requests, "create_socket_in_namespace", _fail_to_open_socket)
        with stories.running_cluster(directory) as cluster:
            cluster.has_traffic = False
            yield cluster

"""A node frees only as much of its disk as it must. containerd and the free space are fakes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
from msgspec.structs import replace

from reconciler.errors import Unavailable
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.rescue_store import RescueStore
from reconciler.executor.agent.volumes import measure_disk_usage
from reconciler.executor.builds.builder import ImageBuilder
from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.generated import images_pb2
from reconciler.executor.containerd.pull import _CHAIN_LABEL, _IMAGE_LABEL
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard, PushRejectedError
from reconciler.executor.storage.disk_usage import MAX_DISK_RESERVE_BYTES
from reconciler.executor.storage.image_pruning import PruneNodeImagesRequest
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.executor.storage.image_store import _RECORD_PREFIX, PushedImageStore
from reconciler.fsm import commands as c
from reconciler.net.netns import NodeNetworkLayout
from reconciler.node import disk_cleanup
from tests.executor.rescues import rescue_files
from tests.fsm.machine import make_cluster, make_service
from tests.support.fake_replica import memory_ledger
from tests.support.wait import wait_until

AMPLE_BYTES, LOW_BYTES = MAX_DISK_RESERVE_BYTES, MAX_DISK_RESERVE_BYTES - 1
ENDED = [f"web-{number:02}" for number in range(disk_cleanup.MIN_RETAINED_LOGS + 2)]


class FakeContainerd(grpc.GenericRpcHandler):
    """A daemon that lists the `unpacked` digests, and records the digests of deleted images."""

    def __init__(self, *unpacked: str) -> None:
        self.unpacked, self.deleted = unpacked, set()

    def service(self, details):
        async def respond(request: bytes, _context) -> bytes:
            if details.method == grpc_methods.IMAGE_LIST.path:
                labels = {_CHAIN_LABEL: "chain", _IMAGE_LABEL: "web"}
                images = [{"name": f"web@{digest}", "labels": labels} for digest in self.unpacked]
                return images_pb2.ListImagesResponse(images=images).SerializeToString()
            if details.method == grpc_methods.IMAGE_DELETE.path:
                name = images_pb2.DeleteImageRequest.FromString(request).name
                self.deleted.add(name.removeprefix(_RECORD_PREFIX).rpartition("@")[2])
            return b""

        return grpc.unary_unary_rpc_method_handler(respond)


class DiskCleanupHarness:
    """A node with a build cache and three images: a running, a replaced and a newly pulled one."""

    def __init__(self, directory: Path) -> None:
        machine = make_cluster(nodes=1)
        machine.deploy(make_service())
        (self.running,) = machine.state.allocations.values()
        old = replace(self.running, status="stopped", live=False, digest="replaced", ended_ms=1)
        allocations = machine.state.allocations | {name: replace(old, id=name) for name in ENDED}
        self.ledger, replica = memory_ledger()
        replica.machine.state = replace(machine.state, allocations=allocations, nodes={}, index=0)
        self.containerd = FakeContainerd(self.running.digest, "replaced", "pulled")
        self.client = ContainerdClient(directory / "sock", "test", runc_root=directory)
        store = PushedImageStore(
            self.client, DiskSpaceGuard("node-1", directory, get_cleanup=lambda: self.cleanup)
        )
        self.store = store
        images = ClusterImageRegistry("node-1", store, self.ledger, None)
        builder = ImageBuilder(
            images, None, NodeNetworkLayout("t", "node-1", 1), directory, "/t", b""
        )
        self.builder = builder
        self.cache = builder.sandbox.disk.file
        self.cache.write_bytes(os.urandom(10_000))
        (directory / "logs").mkdir()
        self.logs = LogStore(directory / "logs")
        self.free_bytes, self.is_current, self.passes = AMPLE_BYTES, True, 0
        self.bytes_per_log = 0
        self.rescues = RescueStore(directory / "rescues", measure_disk_usage, lambda: None)
        self.cleanup = disk_cleanup.DiskCleanup(
            images, self.logs, builder, self._begin_pass, self.rescues
        )

    def _begin_pass(self) -> bool:
        self.passes += 1
        return self.is_current

    def measure_disk(self, _path: Path) -> SimpleNamespace:
        free = self.free_bytes - self.bytes_per_log * len(self.logs.list_allocs())
        return SimpleNamespace(
            total=2 * AMPLE_BYTES, free=free + (0 if self.cache.exists() else 10**6)
        )

    async def run_cleanup(self) -> None:
        self.passes = 0
        async with asyncio.TaskGroup() as group:
            loop = group.create_task(self.cleanup.run())
            await wait_until(lambda: self.passes > 1)
            loop.cancel()


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    node = DiskCleanupHarness(tmp_path)
    monkeypatch.setattr(disk_cleanup, "POLL_INTERVAL_S", 0.005)
    monkeypatch.setattr(disk_cleanup, "CATCH_UP_TIMEOUT_S", 0.005)
    monkeypatch.setattr(shutil, "disk_usage", node.measure_disk)
    server = grpc.aio.server(handlers=(node.containerd,))
    server.add_insecure_port(f"unix:{node.client.socket}")
    await server.start()
    yield node
    await node.logs.stop()
    await node.client.close()
    await server.stop(None)


async def test_rescued_database_gives_way_to_a_push_after_the_build_cache(
    node: DiskCleanupHarness, tmp_path: Path
) -> None:
    node.rescues.add(rescue_files(tmp_path, node.rescues.directory, {"db/a.sqlite3": "rows"}))
    await node.cleanup.make_room(1, is_reserve_used=False)
    assert not node.cache.exists()
    assert not node.rescues.reports[0].failure
    await node.cleanup.make_room(1, is_reserve_used=False)
    assert node.rescues.reports[0].failure


async def test_rescues_give_way_to_a_push_before_the_build_cache(
    node: DiskCleanupHarness, tmp_path: Path
) -> None:
    node.rescues.add(rescue_files(tmp_path, node.rescues.directory, {"app/uploads/a": "1"}))
    await node.cleanup.make_room(AMPLE_BYTES, is_reserve_used=False)
    assert node.rescues.used_bytes, "the push would not fit anyway"
    await node.cleanup.make_room(1, is_reserve_used=False)
    assert not node.rescues.used_bytes
    assert node.cache.exists()


@pytest.mark.parametrize(
    ("free_bytes", "is_current", "deleted", "keeps_cache"),
    [
        (AMPLE_BYTES, True, set(), True),
        (LOW_BYTES, True, {"replaced"}, True),
        (10**6, True, {"replaced"}, True),
        (0, True, {"replaced"}, False),
        (0, False, set(), True),
    ],
)
async def test_node_that_follows_a_leader_deletes_more_as_its_disk_fills(
    node: DiskCleanupHarness,
    free_bytes: int,
    is_current: bool,
    deleted: set[str],
    keeps_cache: bool,
) -> None:
    node.free_bytes, node.is_current = free_bytes, is_current
    await node.run_cleanup()
    assert (node.containerd.deleted, node.cache.exists()) == (deleted, keeps_cache)


async def test_large_build_cache_stays_unless_the_disk_is_nearly_full(
    node: DiskCleanupHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_cleanup, "CACHE_FREE_SPACE_DIVISOR", AMPLE_BYTES)  # any cache is large
    await node.run_cleanup()
    assert node.cache.exists()


@pytest.mark.parametrize("build_cache", [False, True])
async def test_prune_removes_all_unused_images_unless_the_node_is_behind(
    node: DiskCleanupHarness, build_cache: bool
) -> None:
    with pytest.raises(Unavailable, match="has not caught up"):
        await node.cleanup.prune(PruneNodeImagesRequest(index=1))
    assert not node.containerd.deleted
    response = await node.cleanup.prune(PruneNodeImagesRequest(index=0, build_cache=build_cache))
    assert (response.unpacked, node.containerd.deleted) == (2, {"replaced", "pulled"})
    assert node.cache.exists() != build_cache


async def test_removed_image_is_deleted_unless_it_was_pushed_again(
    node: DiskCleanupHarness,
) -> None:
    pushes = [
        c.PushImage(repository="web", tag="", digest=digest, size_bytes=1, nodes=("node-1",))
        for digest in ("removed", "back")
    ]
    node.is_current = False
    for command in (*pushes, *(c.UnnameImage("web", push.digest) for push in pushes), pushes[1]):
        await node.ledger.propose_command(command)
        await node.run_cleanup()
    node.is_current = True
    await node.run_cleanup()
    assert node.containerd.deleted == {"removed"}


@pytest.mark.slow
async def test_full_disk_loses_only_the_oldest_logs_of_ended_containers(
    node: DiskCleanupHarness, tmp_path: Path
) -> None:
    names = {*ENDED, node.running.id, "unknown"}
    for name in names:
        (tmp_path / "logs" / name).mkdir()
        (tmp_path / "logs" / name / "current").touch()
    await node.logs.ensure_log_writer_running()
    node.free_bytes, node.bytes_per_log = len(names) * AMPLE_BYTES, AMPLE_BYTES
    await node.run_cleanup()
    assert names - set(node.logs.list_allocs()) == {ENDED[0]}
    node.free_bytes = node.bytes_per_log = 0
    await node.run_cleanup()
    assert names - set(node.logs.list_allocs()) == set(ENDED[:2])


async def test_logs_that_the_state_no_longer_lists_go_before_the_build_cache(
    node: DiskCleanupHarness, tmp_path: Path
) -> None:
    for name in ENDED[:2]:
        (tmp_path / "logs" / name).mkdir()
        (tmp_path / "logs" / name / "current").touch()
    await node.run_cleanup()
    await node.ledger.propose_command(c.Trim(2))
    await node.logs.ensure_log_writer_running()
    node.free_bytes, node.bytes_per_log = 2 * AMPLE_BYTES, AMPLE_BYTES
    await node.run_cleanup()
    assert (node.logs.list_allocs(), node.cache.exists()) == ([ENDED[1]], True)


@pytest.mark.parametrize(
    ("spare_bytes", "pushed_bytes", "is_building", "is_accepted", "keeps_cache"),
    [
        (10, 10, False, True, True),
        (-1, 10, False, True, False),
        (10, 5_000, False, True, False),
        (10, 10**9, False, False, True),
        (-(10**9), 10, False, False, False),
        (-1, 10, True, False, True),
    ],
)
async def test_idle_build_cache_is_dropped_before_a_push_is_refused(
    node: DiskCleanupHarness,
    spare_bytes: int,
    pushed_bytes: int,
    is_building: bool,
    is_accepted: bool,
    keeps_cache: bool,
) -> None:
    async def send() -> AsyncIterator[bytes]:
        yield b"layer"

    upload = node.store.start_upload()
    node.free_bytes = 2 * AMPLE_BYTES // 10 + spare_bytes
    if is_building:
        node.builder._build_tasks.add(asyncio.current_task())
    with contextlib.nullcontext() if is_accepted else pytest.raises(PushRejectedError):
        await node.store.append_upload("web", upload, send(), length=pushed_bytes)
    assert node.cache.exists() == keeps_cache

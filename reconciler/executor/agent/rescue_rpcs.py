"""The requests that foresee a rescue, or bring one from any node into a volume on this node."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shutil
import subprocess
from collections.abc import AsyncGenerator
from pathlib import Path

import msgspec

from reconciler.executor.agent.rescue_merge import RescueMerge
from reconciler.executor.agent.rescue_store import find_subdirectory, remove_tree
from reconciler.executor.agent.volumes import (
    FetchVolumeRequest,
    NodeVolumeManager,
    SendVolumeRequest,
    TarPacker,
    VolumeArchiveError,
    VolumeChunk,
    measure_disk_usage,
    sync_filesystem,
    validate_volume_name,
)
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.file_rescue import (
    find_written_databases,
    get_rescue_limit_bytes,
)
from reconciler.executor.containerd.rootfs import PARTIAL_SUFFIX
from reconciler.executor.rpc.peer_client import RpcHandlers, RpcMethod
from reconciler.executor.rpc.rescue_messages import (
    DELETE_RESCUE_RPC,
    MAX_LISTED_CONFLICTS,
    MERGE_RESCUE_RPC,
    DeleteRescueRequest,
    DeleteRescueResponse,
    FindDatabasesRequest,
    FindDatabasesResponse,
    MergeRescueRequest,
    MergeRescueResponse,
)
from reconciler.util.sizes import format_approximate_size

MAX_CONCURRENT_SEARCHES = 4
"""Any plan starts searches, which must not occupy all of the node's threads."""
SEND_RESCUE_RPC = RpcMethod("SendRescue", SendVolumeRequest, VolumeChunk)


class RescueRpcServer(msgspec.Struct, frozen=True):
    """Handles the requests about rescues on `node`. A merge leaves its rescue unchanged."""

    node: str
    volumes: NodeVolumeManager

    @property
    def rpc_handlers(self) -> RpcHandlers:
        return {
            SEND_RESCUE_RPC: self._send,
            MERGE_RESCUE_RPC: self._merge,
            DELETE_RESCUE_RPC: self._delete,
        }

    async def _send(self, request: SendVolumeRequest) -> AsyncGenerator[VolumeChunk]:
        with self.volumes.rescues.read(request.folder) as directory:
            packer = TarPacker(directory)
            async with contextlib.aclosing(packer.iter_chunks()) as chunks:
                async for chunk in chunks:
                    yield VolumeChunk(data=chunk)
            yield VolumeChunk(sha256=packer.sha256)

    async def _delete(self, request: DeleteRescueRequest) -> DeleteRescueResponse:
        await self.volumes.rescues.delete(request)
        return DeleteRescueResponse()

    async def _merge(self, request: MergeRescueRequest) -> MergeRescueResponse:
        volume = self.volumes.mounts.require_directory(validate_volume_name(request.folder))
        scratch = volume.with_name(f"rescue.{secrets.token_hex(4)}{PARTIAL_SUFFIX}")
        scratch.mkdir(mode=0o700)
        try:
            source = find_subdirectory(await self._fetch(request, scratch), request.source)
            if source is None:
                return MergeRescueResponse(added=0, conflicts=(), databases=())
            merge = RescueMerge(
                source,
                adds_databases=request.adds_databases,
                replaces_databases=bool(request.new_folder),
            )
            if request.new_folder:
                await self._merge_into_copy(request, merge, scratch / "volume")
            else:
                await asyncio.to_thread(merge.add_to, volume, request.target)
            await sync_filesystem(scratch)
        finally:
            await asyncio.to_thread(remove_tree, scratch)
        return MergeRescueResponse(
            added=merge.added,
            conflicts=tuple(merge.conflicts[:MAX_LISTED_CONFLICTS]),
            databases=tuple(merge.databases[:MAX_LISTED_CONFLICTS]),
        )

    async def _fetch(self, request: MergeRescueRequest, scratch: Path) -> Path:
        """Put a rescue's files into `scratch`, as hard links if possible, and return their path."""
        if request.node == self.node:
            with (
                self.volumes.rescues.read(request.rescue.id) as directory,
                contextlib.suppress(VolumeArchiveError),  # the volumes have their own disk
            ):
                await _copy_tree(directory, scratch / "linked", "--link")
                return scratch / "linked"
        self._require_space(request.rescue.bytes)
        fetch = FetchVolumeRequest(
            term=request.term,
            node=request.node,
            address=request.address,
            folder=request.rescue.id,
            into="fetched",
        )
        async for _ in self.volumes.copy_volume_from_peer(fetch, SEND_RESCUE_RPC, scratch):
            pass
        return scratch / fetch.into

    async def _merge_into_copy(
        self, request: MergeRescueRequest, merge: RescueMerge, copy: Path
    ) -> None:
        """Prepare the volume's next directory, so that a database and its journals change in one
        step of the log, whenever a node fails.
        """
        with self.volumes.mounts.lock_until_needed(request.folder) as is_recalled:
            volume = self.volumes.mounts.directory / request.folder
            self._require_space(await measure_disk_usage(volume))
            await _copy_tree(volume, copy, "--reflink=auto")
            await asyncio.to_thread(merge.add_to, copy, request.target)
            if is_recalled():
                raise VolumeArchiveError("a container has started on the volume; stop it first")
            await asyncio.to_thread(
                copy.rename, volume.with_name(validate_volume_name(request.new_folder))
            )

    def _require_space(self, needed_bytes: int) -> None:
        disk = shutil.disk_usage(self.volumes.mounts.directory)
        limit_bytes = get_rescue_limit_bytes(disk.total, disk.free - needed_bytes)
        if limit_bytes <= self.volumes.rescues.used_bytes:
            raise VolumeArchiveError(
                f"a copy of {format_approximate_size(needed_bytes)} would nearly fill the disk of "
                f"{self.node}",
                hint="free disk space there, then try again",
            )


class DatabaseSearchServer(msgspec.Struct, frozen=True):
    """Searches running containers for the databases that a deploy would lose."""

    client: ContainerdClient
    _searches: asyncio.Semaphore = msgspec.field(
        default_factory=lambda: asyncio.Semaphore(MAX_CONCURRENT_SEARCHES)
    )

    async def find_databases(self, request: FindDatabasesRequest) -> FindDatabasesResponse:
        async with self._searches:
            databases = await find_written_databases(self.client, request.alloc)
        return FindDatabasesResponse(databases=tuple(databases))


async def _copy_tree(source: Path, destination: Path, option: str) -> None:
    argv = ["cp", "--archive", "--no-target-directory", option, str(source), str(destination)]
    result = await asyncio.to_thread(subprocess.run, argv, check=False, capture_output=True)
    if result.returncode:
        raise VolumeArchiveError(result.stderr.decode(errors="replace").partition("\n")[0])

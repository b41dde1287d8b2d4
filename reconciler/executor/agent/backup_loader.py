"""Turn a backup into a volume's data in a staging directory, and test that data."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.executor.agent.backup_commands import BackupCommandRunner, ChunkProducer
from reconciler.executor.agent.container_runtime_interface import ContainerRuntime
from reconciler.executor.agent.temporary_instances import (
    run_backup_check_container,
    run_temporary_service_container,
)
from reconciler.executor.rpc.messages import StartRequest, VolumeRestoreRequest

STAGING_DIR, STAGING_TRASH_DIR = ".restoring", ".restoring-away"
"""Inside the volumes directory, so that a rename completes a restore. No volume has these names."""


class BackupLoader:
    """Loads dumps and checks restored data, in temporary containers of the volume's service."""

    def __init__(
        self,
        runtime: ContainerRuntime,
        commands: BackupCommandRunner,
        volumes_dir: Path,
        claim_container: Callable[[str], AbstractContextManager[object]],
    ) -> None:
        self._runtime = runtime
        self._commands = commands
        self._volumes_dir = volumes_dir
        self._claim_container = claim_container

    async def check_files(
        self, request: VolumeRestoreRequest, on_progress: Callable[[str], None]
    ) -> None:
        """Run the command that verifies a restored backup, as the only process in a container of
        the service's image.
        """
        if request.check and request.trial is not None:
            on_progress(f"checking: {request.check[0]}")
            with self._claim_container(request.trial.alloc):
                await run_backup_check_container(
                    self._runtime,
                    replace(
                        _with_staged_mounts(request.trial, request.into),
                        entrypoint=request.check,
                        command=(),
                    ),
                )

    async def load_dump(
        self,
        request: VolumeRestoreRequest,
        tags: tuple[str, ...],
        produce: ChunkProducer,
        staged_dir: Path,
        on_progress: Callable[[str], None],
    ) -> None:
        """Create `staged_dir` from a dump. `tags` are those of the dump's snapshot."""
        if request.file:
            await asyncio.to_thread(
                _create_directory_like, staged_dir, self._volumes_dir / request.like
            )
            await _write_stream_to_file(staged_dir / request.file, produce)
            await self.check_files(request, on_progress)
            return
        instance = (
            _with_staged_mounts(request.trial, request.into, new=True) if request.trial else None
        )
        if instance is None or not request.command:
            raise Unprocessable(
                "cannot restore this backup, which is a dump: no service defines a restore command "
                "for it",
                hint="deploy the service with `backup { command = ... }` first",
            )
        on_progress(f"starting a temporary {instance.service} instance")
        with self._claim_container(instance.alloc):
            await self._load_into_temporary_instance(request, instance, produce, on_progress)

    async def _load_into_temporary_instance(
        self,
        request: VolumeRestoreRequest,
        instance: StartRequest,
        produce: ChunkProducer,
        on_progress: Callable[[str], None],
    ) -> None:
        async with run_temporary_service_container(self._runtime, instance):
            on_progress(f"loading the backup with {request.command[0]}")
            await self._commands.run_with_input(instance.alloc, request.command, produce)
            if request.check:
                on_progress(f"checking: {request.check[0]}")
                await self._commands.run(instance.alloc, request.check)


def _with_staged_mounts(instance: StartRequest, into: str, *, new: bool = False) -> StartRequest:
    """Point the instance's volume at the staging directory. With `new`, its start creates the
    directory, as for a new volume.
    """
    return replace(
        instance,
        mounts=tuple(
            replace(mount, folder=f"{STAGING_DIR}/{into}", new=new)
            if mount.folder == into
            else mount
            for mount in instance.mounts
        ),
    )


def _create_directory_like(directory: Path, like: Path) -> None:
    """Create a directory with the owner and mode of `like`, if that exists."""
    directory.mkdir(mode=0o755)
    if like.is_dir():
        stat = like.stat()
        os.chown(directory, stat.st_uid, stat.st_gid)
        directory.chmod(stat.st_mode & 0o7777)


async def _write_stream_to_file(file: Path, produce: ChunkProducer) -> None:
    """Write a stream to a file, sync it, and give it the owner of its directory."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with file.open("wb") as output:

        async def consume(chunk: bytes) -> None:
            await asyncio.to_thread(output.write, chunk)

        await produce(consume)
        output.flush()
        await asyncio.to_thread(os.fsync, output.fileno())
        owner = file.parent.stat()
        os.fchown(output.fileno(), owner.st_uid, owner.st_gid)

"""Turn a backup into a volume's data in a staging directory, and test that data."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager
from pathlib import Path

from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.executor.agent.backups.commands import (
    BackupCommandError,
    BackupCommandRunner,
    ChunkConsumer,
    ChunkProducer,
)
from reconciler.executor.agent.backups.dump_formats import (
    FAMILIES,
    DumpFormat,
    choose_load_command,
    detect_dump_format,
)
from reconciler.executor.agent.backups.dump_stream import DumpStream, open_dump
from reconciler.executor.agent.backups.mongodb_archive import keep_own_users
from reconciler.executor.agent.backups.temporary_instances import (
    BackupCheckError,
    BackupCheckNotRunError,
    run_backup_check_container,
    run_temporary_service_container,
    wait_until_server_is_public,
)
from reconciler.executor.agent.container_runtime_interface import ContainerRuntime
from reconciler.executor.containerd.client import ContainerRuntimeError
from reconciler.executor.rpc.messages import StartRequest, VolumeRestoreRequest
from reconciler.language import dump_scripts
from reconciler.plan.first_starts import extend_deadline_for_first_start_ms

STAGING_DIR, STAGING_TRASH_DIR = ".restoring", ".restoring-away"
"""Inside the volumes directory, so that a rename completes a restore. No volume has these names."""
DATABASE_STOP_TIMEOUT_S = 300.0
"""The least time that a database gets to stop after a load. It has much data to flush then."""
_REDIS_END_MARK_BYTES = 40
"""`redis-cli --rdb -` ends its output with the random hex digits that end the transfer."""
_MISSING_ROLE_RE = re.compile(r'role ".*" does not exist')
_MISSING_ROLE_HINT = (
    "pg_dump saves no roles: deploy a `restore_command` that creates the role first, or that runs "
    'pg_restore with --no-owner and --no-acl; for complete backups, use dump = "postgres"'
)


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
        produce: ChunkProducer,
        staged_dir: Path,
        on_progress: Callable[[str], None],
    ) -> None:
        """Create `staged_dir` from a dump, and prove that the service starts on it."""
        if request.file:
            await self._restore_as_file(request, produce, staged_dir, on_progress)
            return
        if request.trial is None:
            raise BackupCheckNotRunError(
                "cannot restore this backup, which is a dump: no service defines a restore command "
                "for it",
                hint="deploy the service with `dump` or `command` in its `backup` block first",
            )
        empty = _with_staged_mounts(request.trial, request.into, new=True)
        loaded = _with_staged_mounts(request.trial, request.into)
        deadline_ms = extend_deadline_for_first_start_ms(empty.probe.deadline_ms)
        empty = replace(empty, probe=replace(empty.probe, deadline_ms=deadline_ms))
        grace_s = loaded.stop_timeout_ms / 1000
        with self._claim_container(empty.alloc):
            on_progress(f"starting a temporary {empty.service} instance")
            async with run_temporary_service_container(self._runtime, empty, has_data=False):
                if await self._load(request, empty, produce, on_progress):
                    grace_s = max(grace_s, DATABASE_STOP_TIMEOUT_S)
                await self._runtime.stop(empty.alloc, grace_s)
            await _require_data_in_volume(empty.service, staged_dir)
            # A database reads its accounts and settings only when it starts.
            on_progress(f"restarting the temporary {empty.service} instance on the loaded data")
            async with run_temporary_service_container(self._runtime, loaded, has_data=True):
                if request.check:
                    on_progress(f"checking: {request.check[0]}")
                    await self._commands.run(loaded.alloc, request.check)
                if not request.verify:
                    await self._runtime.stop(loaded.alloc, grace_s)

    async def _load(
        self,
        request: VolumeRestoreRequest,
        instance: StartRequest,
        produce: ChunkProducer,
        on_progress: Callable[[str], None],
    ) -> bool:
        """Load a dump into a running instance. Return True if it is of a known database."""
        async with open_dump(produce) as dump:
            dump_format = detect_dump_format(dump.head)
            command, chunks = request.command, dump.read()
            if dump_format is not None:
                command, chunks = await self._prepare_load(request, instance, dump, dump_format)
            elif not command:
                raise Unprocessable(
                    "cannot load this backup: it was made by a `command`, and has an unknown "
                    "format",
                    hint="deploy the `backup` block that made this backup again, or choose a newer "
                    "backup",
                )

            async def send(consume: ChunkConsumer) -> None:
                async for chunk in chunks:
                    await consume(chunk)

            on_progress(f"loading the backup with {dump_scripts.describe_command(command)}")
            try:
                await self._commands.run_with_input(instance.alloc, command, send)
            except BackupCommandError as error:
                if _MISSING_ROLE_RE.search(error.what) and dump_format in ("pg_dump", "pg_archive"):
                    raise BackupCommandError(error.what, hint=_MISSING_ROLE_HINT) from error
                raise
        return dump_format is not None

    async def _prepare_load(
        self,
        request: VolumeRestoreRequest,
        instance: StartRequest,
        dump: DumpStream,
        dump_format: DumpFormat,
    ) -> tuple[tuple[str, ...], AsyncIterator[bytes]]:
        """Return the command that loads a known database's dump, and its input.

        If mill cannot log in, the manifest's own restore command runs as it is.
        """
        family = FAMILIES[dump_format]
        own_command = () if dump_format.startswith("mill-") else request.command
        if not await wait_until_server_is_public(self._runtime, instance) and not own_command:
            raise BackupCheckNotRunError(
                f"cannot load the backup: the temporary {instance.service} instance has not "
                "finished initializing: it listens only locally",
                hint="if it needs more time, raise `deadline` in the service's `health` block",
            )
        login = dump_scripts.build_login_test_command(family, instance.port)
        try:
            own_users = await self._commands.read_output(instance.alloc, login)
        except (BackupCommandError, ContainerRuntimeError):
            if not own_command:
                raise
            return own_command, dump.read()
        chunks = dump.read() if own_command else dump.read_decompressed()
        if family == "mongodb" and not (own_command and dump.is_compressed):
            chunks = keep_own_users(chunks, own_users)
        return choose_load_command(dump_format, dump.head, instance.port, own_command), chunks

    async def _restore_as_file(
        self,
        request: VolumeRestoreRequest,
        produce: ChunkProducer,
        staged_dir: Path,
        on_progress: Callable[[str], None],
    ) -> None:
        async def write_file(*, is_redis_log: bool = False) -> None:
            await asyncio.to_thread(shutil.rmtree, staged_dir, ignore_errors=True)
            like = self._volumes_dir / request.like
            await asyncio.to_thread(_create_directory_like, staged_dir, like)
            await _write_stream_to_file(staged_dir / request.file, produce)
            if is_redis_log:
                await asyncio.to_thread(_convert_to_redis_log, staged_dir / request.file)

        await write_file()
        await self.check_files(request, on_progress)
        if request.trial is None:
            return
        empty = _with_staged_mounts(request.trial, request.into, new=True)
        loaded = _with_staged_mounts(request.trial, request.into)
        is_redis_log = False
        try:
            await self._test_start(empty, loaded, staged_dir, on_progress)
            if is_redis_log := await asyncio.to_thread(_has_redis_log, staged_dir / request.file):
                await write_file(is_redis_log=True)
                await self._test_start(empty, loaded, staged_dir, on_progress)
        except BackupCheckNotRunError:
            if request.verify and not request.check:
                raise
            on_progress(f"{empty.service} cannot start without a network, so it was not tested")
        if not request.verify:
            # Write the file again: the test start, which had no network, may have changed it.
            await write_file(is_redis_log=is_redis_log)

    async def _test_start(
        self,
        empty: StartRequest,
        loaded: StartRequest,
        staged_dir: Path,
        on_progress: Callable[[str], None],
    ) -> None:
        """Start the service on the staged data. If that fails, start it without the data, to learn
        whether the data is the cause.
        """
        on_progress(f"starting a temporary {loaded.service} instance on the restored data")
        with self._claim_container(loaded.alloc):
            try:
                async with run_temporary_service_container(self._runtime, loaded, has_data=True):
                    pass
            except BackupCheckError:
                on_progress(f"{empty.service} did not start; trying an empty volume")
                await asyncio.to_thread(shutil.rmtree, staged_dir)
                async with run_temporary_service_container(self._runtime, empty, has_data=False):
                    raise


def _has_redis_log(file: Path) -> bool:
    """Return True if Redis created an append-only log beside its dump. It has then ignored the
    dump, and started empty.
    """
    return file.suffix == ".rdb" and any(file.parent.glob("appendonly*"))


def _convert_to_redis_log(file: Path) -> None:
    """Make a Redis dump the start of an append-only log, in which nothing else may follow it."""
    with file.open("r+b") as dump:
        dump.seek(max(0, dump.seek(0, os.SEEK_END) - _REDIS_END_MARK_BYTES))
        if re.fullmatch(rb"[0-9a-f]+", mark := dump.read()):
            dump.truncate(dump.tell() - len(mark))
            os.fsync(dump.fileno())
    file.rename(file.with_name("appendonly.aof"))


async def _require_data_in_volume(service: str, staged_dir: Path) -> None:
    """Raise if a load left the volume empty. The service would start anyway, without the data."""
    if not await asyncio.to_thread(os.listdir, staged_dir):
        raise BackupCheckError(
            f"cannot restore the dump: {service} loaded it, but wrote nothing to this volume",
            hint="put the `backup` block into the volume that holds the service's data directory",
        )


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

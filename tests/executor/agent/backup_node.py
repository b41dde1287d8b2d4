"""One agent's backup jobs with a real restic and fake containers, for tests and benchmarks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from reconciler.executor.agent.backups.commands import BackupCommandError, ChunkProducer
from reconciler.executor.agent.backups.image_backups import ImageBackups
from reconciler.executor.agent.backups.jobs import BackupJobRunner, VolumeRestorer
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    BackupJobRequest,
    EncryptedSecret,
    ResticRepositoryConfig,
    VolumeBackupRequest,
    VolumeRestoreRequest,
)
from reconciler.executor.storage.git_repository_store import split_into_chunks
from reconciler.fsm.secret_encryption import encrypt_secret_value
from tests.executor.stores import init_repository
from tests.executor.world import MemoryRuntime
from tests.support.requirements import require_programs

KEY, NONCE = b"k" * 32, b"n" * 12
PASSWORD_TEXT = "a password of a store"
PASSWORD = EncryptedSecret("p", NONCE, encrypt_secret_value(KEY, NONCE, "p", PASSWORD_TEXT))
JOB_TIMEOUT_S = 120.0


@dataclass
class FakeVolumeContainers:
    """Fake containers whose dump output is set by the test. `paused_allocs` records the allocations
    that were paused. `before_pause` and `after_pause` stand for what the containers write.
    """

    output_chunks: tuple[bytes, ...] = (b"rows",)
    fails: bool = False
    may_finish: asyncio.Event = field(default_factory=asyncio.Event)
    output_sent: asyncio.Event = field(default_factory=asyncio.Event)
    paused_allocs: list[str] = field(default_factory=list)
    is_paused: bool = False
    running_dumps: int = 0
    before_pause: Callable[[], object] = lambda: None
    after_pause: Callable[[], object] = lambda: None

    @contextlib.asynccontextmanager
    async def pause_volume(self, folder: str, _on_delay: object) -> AsyncIterator[tuple[str, ...]]:
        allocs = (f"{folder.partition('.')[0]}-aaaaaa",)
        self.paused_allocs += allocs
        self.before_pause()
        self.is_paused = True
        try:
            yield allocs
        finally:
            self.is_paused = False
        self.after_pause()

    async def stream_output(self, alloc: str, command: tuple[str, ...]) -> AsyncGenerator[bytes]:
        for chunk in self.output_chunks:
            yield chunk
        self.output_sent.set()
        self.running_dumps += 1
        try:
            await self.may_finish.wait()
        finally:
            self.running_dumps -= 1
        if self.fails:
            raise BackupCommandError(f"{command[0]} ended with 1: it is broken")

    async def run_with_input(
        self, alloc: str, command: tuple[str, ...], produce: ChunkProducer
    ) -> None:
        raise AssertionError("no test restores by a command here")

    async def run(self, alloc: str, command: tuple[str, ...]) -> None:
        raise AssertionError("no test checks here")


class BackupTestNode:
    """One node's backup jobs, on directories that survive a restart of the agent."""

    def __init__(self, directory: Path) -> None:
        require_programs("restic")
        self.volumes, self.store = directory / "volumes", directory / "store"
        self.volumes.mkdir()
        self.store.mkdir()
        self.state_dir = directory / "home"
        self.location, self.key = str(self.store), ""
        self.runtime = MemoryRuntime()
        self.export_cluster = lambda password: b"all of the cluster under " + password.encode()
        self.packs = b""
        self.containers = FakeVolumeContainers()
        self.containers.may_finish.set()
        self.start()

    def start(self) -> None:
        """Simulate the start of a new agent process."""
        restoring = VolumeRestorer(self.runtime, self.containers, self.volumes)
        restoring.clear_staging()

        async def dump_cluster(password: str) -> tuple[bytes, AsyncGenerator[bytes]]:
            return self.export_cluster(password), split_into_chunks(self.packs)

        no_images = ImageBackups(
            cast("Any", None), self.state_dir / "blobs", self.state_dir / "images"
        )
        self.jobs = BackupJobRunner(
            self.containers, restoring, self.volumes, self.state_dir, KEY, dump_cluster, no_images
        )

    def init_repositories(self, *names: str) -> None:
        """Create the named restic repositories, set up so that they open quickly."""
        for name in names:
            init_repository(self.store / name, PASSWORD_TEXT)

    def backup_location(self, name: str = "volumes/db") -> ResticRepositoryConfig:
        key = EncryptedSecret("k", NONCE, encrypt_secret_value(KEY, NONCE, "k", self.key))
        return ResticRepositoryConfig(
            store=self.location, name=name, password=PASSWORD, key=key if self.key else None
        )

    async def run_job(self, request: BackupJobRequest) -> BackupJobReport:
        async with asyncio.timeout(JOB_TIMEOUT_S):
            async for report in self.jobs.stream_reports(request):
                if report.done:
                    return report
        raise AssertionError("a job always says how it ended")

    async def back_up(
        self,
        job: str,
        line: str = "one",
        keep: int = 7,
        dumps: bool = False,
        anew: bool = False,
        known: bool = False,
        pause: bool = True,
        pinned: tuple[str, ...] = (),
        **fields: object,
    ) -> BackupJobReport:
        return await self.run_job(
            VolumeBackupRequest(
                term=1,
                job=job,
                place=self.backup_location(),
                folder="db.1",
                line=line,
                keep=keep,
                anew=anew,
                command=("dump",) if dumps else (),
                known=known,
                pause=pause,
                pinned=pinned,
                **fields,
            )
        )

    async def restore(self, job: str, snapshot: str = "", **overrides: object) -> BackupJobReport:
        fields: dict[str, object] = {"into": f"db.{job}", "like": "db.1", **overrides}
        return await self.run_job(
            VolumeRestoreRequest(
                term=1, job=job, place=self.backup_location(), snapshot=snapshot, **fields
            )
        )

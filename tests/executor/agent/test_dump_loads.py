"""A dump counts as restored only if all of it was loaded, and into the volume."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from reconciler.executor.agent.backups.commands import ChunkProducer
from reconciler.executor.agent.backups.loader import STAGING_DIR
from reconciler.executor.rpc.messages import BackupJobReport
from tests.executor.agent.backup_node import BackupTestNode, FakeVolumeContainers
from tests.executor.agent.helpers import INSTANCE

pytestmark = pytest.mark.slow

DUMP = os.urandom(100_000)


@dataclass
class FakeDatabase(FakeVolumeContainers):
    """A database that accepts any input, as psql accepts a dump that ends early."""

    volume: Path = Path()
    table: Path = Path()

    async def run_with_input(
        self, alloc: str, command: tuple[str, ...], produce: ChunkProducer
    ) -> None:
        chunks: list[bytes] = []

        async def consume(chunk: bytes) -> None:
            chunks.append(chunk)

        await produce(consume)
        self.volume.mkdir(parents=True)
        self.table.write_bytes(b"".join(chunks))


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[BackupTestNode]:
    """Yield a node whose store has one backup of DUMP."""
    node = BackupTestNode(tmp_path)
    volume = node.volumes / STAGING_DIR / "db.load"
    node.containers = FakeDatabase(output_chunks=(DUMP,), volume=volume, table=volume / "table")
    node.containers.may_finish.set()
    node.start()
    node.init_repositories("volumes/db")
    assert (await node.back_up("one", dumps=True)).error == ""
    yield node
    await node.jobs.close()


async def load(node: BackupTestNode) -> BackupJobReport:
    return await node.restore("load", trial=INSTANCE, command=("load",))


async def test_intact_dump_is_loaded_whole(node: BackupTestNode) -> None:
    assert (await load(node)).error == ""
    assert (node.volumes / "db.load/table").read_bytes() == DUMP


async def test_load_that_writes_outside_the_volume_fails(
    node: BackupTestNode, tmp_path: Path
) -> None:
    node.containers.table = tmp_path / "table"
    assert "wrote nothing to this volume" in (await load(node)).error
    assert not (node.volumes / "db.load").exists()


async def test_load_fails_if_the_store_cannot_deliver_the_whole_dump(node: BackupTestNode) -> None:
    pack = max((node.store / "volumes/db/data").glob("*/*"), key=lambda path: path.stat().st_size)
    pack.chmod(0o600)
    with pack.open("r+b") as file:
        file.seek(len(DUMP) // 2)
        file.write(b"damaged")
    assert (await load(node)).problem_type == "store-failed"
    assert not (node.volumes / "db.load").exists()

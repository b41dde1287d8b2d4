from __future__ import annotations

import contextlib
import os
import stat
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.executor.agent.backup_node import BackupTestNode
from tests.support.faulty_s3 import FaultyS3, serve_s3


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[BackupTestNode]:
    node = BackupTestNode(tmp_path)
    node.init_repositories("volumes/db")
    yield node
    await node.jobs.close()


@pytest.fixture
def volume(node: BackupTestNode) -> Path:
    (directory := node.volumes / "db.1").mkdir()
    (directory / "page").write_text("saved")
    return directory


@pytest.fixture
def s3(node: BackupTestNode) -> Iterator[FaultyS3]:
    with serve_s3(node.store) as server:
        node.location, node.key = server.location, server.key
        yield server


@contextlib.contextmanager
def mount_disk(path: Path, options: str) -> Iterator[Path]:
    path.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def describe_tree(directory: Path) -> dict[str, tuple[object, ...]]:
    described = {}
    for path in (directory, *directory.rglob("*")):
        status = path.lstat()
        is_file = stat.S_ISREG(status.st_mode)
        described[str(path.relative_to(directory))] = (
            (status.st_mode, status.st_uid, status.st_gid),
            path.readlink() if path.is_symlink() else status.st_mtime_ns // 1000_000_000,
            (path.read_bytes(), status.st_nlink, sorted(os.listxattr(path))) if is_file else None,
        )
    return described

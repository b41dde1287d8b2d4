"""A cluster with a deployed hosted repository, and the ways to damage a copy of it."""

from __future__ import annotations

import random
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.git.reader.reader_fork_server import GitForkServer
from tests.git.push_cluster import PushCluster, UserClone, init_clone
from tests.support.wait import wait_until

NOTES = random.Random(1).randbytes(20_000).hex()
"""A file that fills most of the first Git pack. Later pushes send its changes as a delta."""


@pytest.fixture
async def cluster(
    request: pytest.FixtureRequest, tmp_path: Path, fork_server: GitForkServer
) -> AsyncIterator[PushCluster]:
    size = getattr(request, "param", 2)
    async with PushCluster(tmp_path / "nodes", size, fork_server).serving() as running:
        yield running


@pytest.fixture
async def app(cluster: PushCluster, tmp_path: Path) -> UserClone:
    """A clone whose first commit is deployed, and on every replica."""
    await cluster.add_hosted_source("app")
    clone = await init_clone(tmp_path / "app")
    (clone.directory / "notes").write_text(NOTES)
    await clone.commit(web="ok")
    code, output = await clone.git("push", cluster.url("app"), "main")
    assert code == 0, output
    record = cluster.state.repositories["app"]
    stores = [cluster.hosts[node].repositories.store for node in record.nodes]
    await wait_until(lambda: all(store.is_up_to_date(record) for store in stores))
    return clone


def find_copy(cluster: PushCluster, node: str = "node-1") -> Path:
    return cluster.hosts[node].repositories.store.git_dir(cluster.state.repositories["app"])


def damage(copy: Path, kind: str) -> None:
    (pack,) = copy.glob("objects/pack/*.pack")
    content = bytearray(pack.read_bytes())
    match kind:
        case _ if kind.startswith("missing "):
            remove_object(copy, pack, kind.removeprefix("missing "))
        case "empty pack":
            pack.write_bytes(b"")
        case "empty index":
            pack.with_suffix(".idx").write_bytes(b"")
        case "flipped file" | "flipped commit":
            content[len(content) // 2 if kind == "flipped file" else 40] ^= 0xFF
            pack.write_bytes(content)
        case "empty ref":
            (copy / "refs/heads/main").write_bytes(b"")
        case "lost ref":
            (copy / "refs/heads/main").unlink()
        case "empty HEAD":
            (copy / "HEAD").write_bytes(b"")
        case "deleted":
            shutil.rmtree(copy)


def remove_object(copy: Path, pack: Path, revision: str) -> None:
    """Replace a pack with its loose objects, except for one."""
    git = ("git", f"--git-dir={copy}")
    sha = subprocess.check_output((*git, "rev-parse", revision), text=True).strip()
    content = pack.read_bytes()
    for part in pack.parent.glob(f"{pack.stem}.*"):
        part.unlink()
    subprocess.run((*git, "unpack-objects", "-q"), input=content, check=True)
    (copy / "objects" / sha[:2] / sha[2:]).unlink()

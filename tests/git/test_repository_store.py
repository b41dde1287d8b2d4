"""A node's repository store on disk: transfers between nodes, repacking and cleanup."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from reconciler.errors import MillError, NotFound, Unavailable
from reconciler.executor.storage import git_repository_store as stores
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.executor.storage.git_repository_store import (
    GitCommandError,
    RepositoryStore,
    run_git,
)
from reconciler.fsm.state_records import HostedRepository
from tests.git.git_fixtures import GitWorkTree as WorkTree
from tests.git.git_fixtures import git
from tests.git.helpers import replicate_into_store, sync_branches
from tests.support.wait import wait_until


@pytest.fixture
def store(tmp_path: Path) -> RepositoryStore:
    return RepositoryStore(tmp_path / "node", DiskSpaceGuard("node-1", tmp_path, "this push"))


async def test_transfer_sends_only_new_objects(store: RepositoryStore, tmp_path: Path) -> None:
    work_tree = WorkTree(tmp_path / "made")
    work_tree.commit({"large": os.urandom(400_000), "web.mill": "one"})
    await replicate_into_store(store, work_tree)
    work_tree.commit({"web.mill": "two"})
    repository = await replicate_into_store(store, work_tree)
    packs = sorted(
        (store.git_dir(repository) / "objects" / "pack").glob("*.pack"),
        key=lambda pack: pack.stat().st_size,
    )
    assert len(packs) == 2
    assert packs[0].stat().st_size < 10_000
    assert (await run_git(store.git_dir(repository), "fsck", "--strict")) == b""


async def test_repository_whose_creation_was_interrupted_is_created_again(
    store: RepositoryStore,
) -> None:
    repository = HostedRepository(name="app", created_index=1, head="main")
    git_dir = store.git_dir(repository)
    (git_dir / "refs").mkdir(parents=True)
    (git_dir / "HEAD").write_text("ref: refs/heads/main\n")
    (git_dir / "config.lock").touch()
    async with store.open_locked(repository):
        assert await store.find_missing_objects(repository, ["1" * 40]) == ["1" * 40]


async def test_incomplete_transfer_is_discarded(store: RepositoryStore, tmp_path: Path) -> None:
    work_tree = WorkTree(tmp_path / "made")
    first, last = work_tree.commit({"web.mill": "one"}), work_tree.commit({"web.mill": "two"})
    other = RepositoryStore(tmp_path / "other", store.disk_guard)
    repository = HostedRepository(name="app", created_index=1, head="main")
    async with other.open_locked(repository) as bare_dir:
        git(work_tree.directory, "push", "-q", str(bare_dir), "main")
    async with store.open_locked(repository):
        with pytest.raises(GitCommandError, match="incomplete transfer"):
            await store.import_pack(
                repository, [last], other.export_pack(repository, [last], [first])
            )
        assert await store.find_missing_objects(repository, [last]) == [last]
    with pytest.raises(NotFound):
        async for _ in other.export_pack(repository, ["1" * 40], []):
            pass


async def test_cleanup_repacks_and_removes_old_unknown_repositories(
    store: RepositoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    work_tree = WorkTree(tmp_path / "made")
    for text in ("one", "two", "three"):
        work_tree.commit({"web.mill": text})
        repository = await replicate_into_store(store, work_tree)
    unknown_repo = store.base_dir / "gone-7.git"
    unknown_repo.mkdir()
    monkeypatch.setattr(stores, "MAX_PACK_FILES", 2)
    await store.collect_garbage([repository])
    assert unknown_repo.exists(), "it may be of a backup that is being restored"
    os.utime(unknown_repo, (0, 0))
    await store.collect_garbage([repository])
    assert not unknown_repo.exists()
    assert len(list((store.git_dir(repository) / "objects" / "pack").glob("*.pack"))) == 1
    assert (await run_git(store.git_dir(repository), "log", "--format=%s", "main")).count(
        b"\n"
    ) == 3


async def test_missing_git_program_is_reported_with_hint(
    store: RepositoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(stores._GIT_ENV, "PATH", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(MillError, match="git is not installed on this node") as raised:
        async with store.open_locked(HostedRepository(name="app", created_index=1, head="main")):
            pass
    assert raised.value.hint == "apt install git"


def run_while_refs_are_locked(git_dir: Path, script: str) -> None:
    """Have git run a script once, while it holds the locks of the refs that it is changing."""
    hook = git_dir / "hooks" / "reference-transaction"
    hook.parent.mkdir(exist_ok=True)
    hook.write_text(f'#!/bin/sh\nrm "$0"\n{script}\n')
    hook.chmod(0o755)


def read_branches(git_dir: Path) -> dict[str, str]:
    listing = git(git_dir, "branch", "--format=%(refname:short) %(objectname)")
    return dict(line.split() for line in listing.splitlines())


@pytest.mark.parametrize("is_restarted", [False, True], ids=["same-agent", "restarted-agent"])
@pytest.mark.parametrize(
    ("interrupted", "final"),
    [(["main"], ["main"]), ([], []), (["main", "fix/a"], ["main", "fix"])],
    ids=["update", "deletion", "lock-in-the-place-of-a-branch"],
)
async def test_refs_are_updated_after_git_was_killed_with_its_locks(
    store: RepositoryStore,
    tmp_path: Path,
    interrupted: list[str],
    final: list[str],
    is_restarted: bool,
) -> None:
    work_tree = WorkTree(tmp_path / "made")
    first = work_tree.commit({"web.mill": "one"})
    work_tree.commit({"web.mill": "two"})
    repository = await replicate_into_store(store, work_tree)
    git_dir = store.git_dir(repository)
    run_while_refs_are_locked(git_dir, "kill -KILL $PPID")
    with pytest.raises(GitCommandError):
        await sync_branches(store, repository, dict.fromkeys(interrupted, first))
    assert list(git_dir.rglob("*.lock"))
    if is_restarted:
        store = RepositoryStore(store.base_dir, store.disk_guard)
    await sync_branches(store, repository, dict.fromkeys(final, first))
    assert read_branches(git_dir) == dict.fromkeys(final, first)
    assert not list(git_dir.rglob("*.lock"))


ORPHANING_AGENT = """
import asyncio, sys
from pathlib import Path
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from tests.git.helpers import HostedRepository, RepositoryStore, sync_branches
store = RepositoryStore(Path(sys.argv[1]), DiskSpaceGuard("node-1", Path(sys.argv[1])))
repository = HostedRepository(name="app", created_index=1, head="main")
asyncio.run(sync_branches(store, repository, {"main": sys.argv[2]}))
"""


@pytest.mark.slow
async def test_git_that_outlives_its_agent_keeps_its_locks_until_it_exits(
    store: RepositoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    work_tree = WorkTree(tmp_path / "made")
    first, second, _ = (work_tree.commit({"web.mill": text}) for text in ("one", "two", "three"))
    repository = await replicate_into_store(store, work_tree)
    git_dir = store.git_dir(repository)
    started, resume = tmp_path / "started", tmp_path / "resume"
    os.mkfifo(resume)
    run_while_refs_are_locked(git_dir, f"exec 9<{resume}; touch {started}; cat <&9")
    with resume.open("r+b", buffering=0):
        agent = await asyncio.create_subprocess_exec(
            sys.executable, "-c", ORPHANING_AGENT, store.base_dir, first
        )
        try:
            await wait_until(started.exists)
        finally:
            agent.kill()
            await agent.wait()
        restarted = RepositoryStore(store.base_dir, store.disk_guard)
        with monkeypatch.context() as patch:
            patch.setattr(stores, "REF_LOCK_TIMEOUT_S", 0.1)
            with pytest.raises(Unavailable, match="an earlier git process is still running"):
                await sync_branches(restarted, repository, {"main": second})
        assert (git_dir / "refs/heads/main.lock").exists()
    await sync_branches(restarted, repository, {"main": second})
    assert read_branches(git_dir) == {"main": second}

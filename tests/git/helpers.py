"""Helpers that several test modules share."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

import msgspec

from reconciler.executor.storage.git_repository_store import RepositoryStore
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import GitRef, HostedRepository, ReleaseGates
from tests.git.git_fixtures import GitWorkTree as WorkTree
from tests.git.git_fixtures import git
from tests.git.leader_harness import LeaderHarness

BERLIN = "Europe/Berlin"
OFFICE_HOURS = "* 9-15 * * 1-4"


def at(text: str) -> int:
    return round(datetime.fromisoformat(f"{text}+00:00").timestamp() * 1000)


EXAMPLE_REPO_DIR = Path(__file__).parents[2] / "examples" / "repo"

APPROVAL = ReleaseGates(approval=True)


async def set_gates(leader: LeaderHarness, gates: ReleaseGates | None, name: str = "app") -> None:
    was = leader.ledger.state.sources[name].gates
    await leader.ledger.propose_command(c.SetReleaseGates(name, gates, was))


async def wait_until_gated(leader: LeaderHarness, commit: str, reason: str) -> None:
    await leader.wait_until(
        lambda _: (
            (leader.app_source.status, leader.app_source.head) == ("gated", commit)
            and reason in leader.app_source.reason
        )
    )
    assert leader.app_source.applied != commit


async def replicate_into_store(
    store: RepositoryStore, work_tree: WorkTree, number: int = 1
) -> HostedRepository:
    """Copy the commits of `work_tree` into `store` through a second node's store, and return the
    repository's record.
    """
    other = RepositoryStore(store.base_dir.parent / "other", store.disk_guard)
    head = work_tree.head()
    repository = HostedRepository(
        name="app", created_index=number, head="main", refs=(GitRef("refs/heads/main", head),)
    )
    async with other.open_locked(repository) as bare_dir:
        git(work_tree.directory, "push", "-q", str(bare_dir), "main")
    async with store.open_locked(repository):
        await store.import_pack(
            repository,
            [head],
            other.export_pack(repository, [head], await store.list_ref_targets(repository)),
        )
        await store.sync_refs(repository)
    return repository


async def sync_branches(
    store: RepositoryStore, repository: HostedRepository, branches: dict[str, str]
) -> None:
    """Make `branches`, which maps names to commits, the only refs of a stored repository."""
    refs = tuple(GitRef(f"refs/heads/{name}", commit) for name, commit in branches.items())
    async with store.open_locked(repository):
        await store.sync_refs(msgspec.structs.replace(repository, refs=refs))

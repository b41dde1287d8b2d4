"""A repository is not read without its key, and a damaged one is not taken for an empty one."""

from __future__ import annotations

from pathlib import Path

import pytest
from dulwich.objects import Blob

from reconciler.api.server.git_source_operations import GitSourceOperations
from reconciler.errors import NotFound, Unavailable
from reconciler.fsm.state_records import Source
from reconciler.git.reader.commit_tree_reader import TreeRejectedError, read_tree
from reconciler.git.repository_url import parse_location
from reconciler.git.sources.source_repositories import load_source_credentials
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.git.leader_harness import LeaderHarness


def test_directory_whose_object_is_missing_or_is_a_file_is_rejected() -> None:
    blob = Blob.from_string(b"text")
    with pytest.raises(TreeRejectedError, match="a tree object is missing"):
        read_tree({}.__getitem__, blob.id)
    with pytest.raises(TreeRejectedError, match="does not point to a tree object"):
        read_tree({blob.id: blob}.__getitem__, blob.id)


def test_missing_key_of_an_ssh_source_is_an_error() -> None:
    source = Source(name="app", url="ssh://git@git.test/app.git", secret_ref="deploy")
    with pytest.raises(NotFound, match="the source's key deploy does not exist"):
        load_source_credentials(source, parse_location(source.url), {}.get)


async def test_source_that_is_removed_or_not_polled_yet_is_not_read(
    idle_leader: LeaderHarness, tmp_path: Path
) -> None:
    await idle_leader.add_source(str(tmp_path))
    sources = GitSourceOperations(
        idle_leader.ledger,
        deploys=None,
        get_controller=lambda: idle_leader.sources,
        reader=None,
        get_preview_controller=lambda: None,
        history_reader=None,
    )
    before = idle_leader.ledger.state
    for request, error, reason in (
        (lambda: sources.sync("gone", SyncOptions()), NotFound, "source gone not found"),
        (lambda: sources.read_next_commit("app"), Unavailable, "is not being polled yet"),
        (
            lambda: sources.resolve_refs("app", ["refs/heads/a"]),
            Unavailable,
            "no longer the leader",
        ),
    ):
        with pytest.raises(error, match=reason):
            await request()
    assert idle_leader.ledger.state is before

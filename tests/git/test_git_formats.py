"""Repositories with reftable and SHA-256, and servers that speak only protocol v0."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from reconciler.git.reader.reader_messages import (
    BranchHead,
    BranchOrPathMissing,
    GitReadLimits,
    GitTarget,
    ReadHead,
)
from reconciler.git.reader.reader_process import run_query
from reconciler.git.repository_url import parse_location
from tests.git.git_fixtures import (
    WEB_MANIFEST,
    GitServer,
    GitWorkTree,
    count_objects_in_history_pack,
    git,
)

REFTABLE_FIXTURES_DIR = Path(__file__).with_name("reftables")


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_branches_are_read_from_reftable(tmp_path: Path, object_format: str) -> None:
    """git 2.56 wrote the tables, since Debian's git cannot: `main`, an annotated tag and the
    branches b1 to b300 at one commit, and then a second table that deletes b7."""
    directory = GitWorkTree(tmp_path / "app", object_format).directory / ".git"
    shutil.copytree(REFTABLE_FIXTURES_DIR / object_format, directory / "reftable")
    with (directory / "config").open("a") as config:
        config.write("[core]\nrepositoryformatversion = 1\n[extensions]\nrefstorage = reftable\n")
    commit = (directory / "reftable" / "commit.txt").read_text().strip()

    def head(branch: str) -> object:
        location = parse_location(str(directory.parent))
        return run_query(ReadHead(location=location, branch=branch), GitReadLimits(), print)

    assert [head(name) for name in ("main", "HEAD", "b1", "b300", "b99")] == [
        BranchHead(commit)
    ] * 5
    assert isinstance(head("b7"), BranchOrPathMissing)


@pytest.mark.parametrize(("allow_filter", "object_count"), [("true", 1), ("false", 3)])
def test_filter_is_sent_over_protocol_v0_if_the_server_offers_it(
    repository: GitWorkTree, server: GitServer, allow_filter: str, object_count: int
) -> None:
    repository.commit({"web.mill": WEB_MANIFEST})
    git(repository.directory, "config", "uploadpack.allowFilter", allow_filter)
    server.only_v0 = True
    target = GitTarget(location=parse_location(server.url(repository)), branch="main")
    assert count_objects_in_history_pack(target) == object_count

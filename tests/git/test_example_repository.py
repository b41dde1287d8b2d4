"""The example repository that users copy is a valid, formatted source."""

from __future__ import annotations

import shutil

from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.language.formatter import format_manifest
from reconciler.language.read import read_manifest
from tests.git.git_fixtures import GitWorkTree, poll_for_commit
from tests.git.helpers import EXAMPLE_REPO_DIR


async def test_the_example_repository_is_a_valid_source(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    shutil.copytree(EXAMPLE_REPO_DIR, repository.directory, dirs_exist_ok=True)
    repository.commit_all()
    commit = await poll_for_commit(poller, repository.url)
    reading = read_manifest(commit.files)
    assert reading.problems == ()
    assert [s.name for s in reading.manifest.services] == ["api", "web", "worker"]


def test_the_example_repository_is_in_canonical_form() -> None:
    texts = {path.name: path.read_text() for path in sorted(EXAMPLE_REPO_DIR.glob("*.mill"))}
    assert {name: format_manifest(text, name) for name, text in texts.items()} == texts

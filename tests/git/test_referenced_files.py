"""Files that a commit's manifests reference are read from the same tree."""

from __future__ import annotations

import os

import pytest

from reconciler.git.reader.reader_messages import CommitManifests, CommitRejected
from reconciler.git.reader.repository_poller import RepositoryPoller
from tests.git.git_fixtures import GitServer, GitWorkTree, poll_for_commit, poll_url

pytestmark = pytest.mark.slow

WEB_MANIFEST = """service "web" {
  image    = "a"
  env_file = "${var.env}.env"
  file "/etc/app.conf" { from = "conf/app.conf" }
}
variables { env = "test" }
"""


@pytest.mark.parametrize("remote", [False, True])
async def test_commit_includes_manifests_and_only_their_referenced_files(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer, remote: bool
) -> None:
    data = bytes(range(256))
    repository.commit(
        {
            "deploy/web.mill": WEB_MANIFEST,
            "deploy/conf/app.conf": data,
            "deploy/prod.env": "A=1",
            "deploy/test.env": "A=2",
            "deploy/conf/other": "x",
            "app.py": "x",
        }
    )
    url = server.url(repository) if remote else str(repository.directory)
    result = await poll_for_commit(poller, url, variables={"env": "prod"})
    assert result.files == {
        "deploy/web.mill": WEB_MANIFEST.encode(),
        "deploy/conf/app.conf": data,
        "deploy/prod.env": b"A=1",
    }


async def test_missing_referenced_file_rejects_commit_with_position_and_suggestion(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    repository.commit({"web.mill": WEB_MANIFEST, "conf/ap.conf": "", "test.env": ""})
    result = await poll_url(poller, str(repository.directory))
    assert isinstance(result, CommitRejected)
    assert result.reason == (
        "web.mill:4:33: file `conf/app.conf` not found; did you mean `conf/ap.conf`?"
    )


@pytest.mark.parametrize(
    ("target", "expected_error"),
    [
        ("../shared/app.conf", ""),
        ("../../secret", "is a symlink that points outside"),
        ("/etc/passwd", "is a symlink that points outside"),
        ("app.conf", "more than 8 levels of symlinks"),
    ],
)
async def test_symlink_is_followed_only_within_manifest_directory(
    poller: RepositoryPoller, repository: GitWorkTree, target: str, expected_error: str
) -> None:
    deploy_dir = repository.directory / "deploy"
    (deploy_dir / "conf").mkdir(parents=True)
    os.symlink(target, deploy_dir / "conf" / "app.conf")
    repository.commit(
        {
            "deploy/web.mill": WEB_MANIFEST,
            "deploy/test.env": "",
            "secret": "x",
            "deploy/shared/app.conf": "shared",
        }
    )
    result = await poll_url(poller, str(repository.directory))
    if expected_error:
        assert isinstance(result, CommitRejected)
        assert expected_error in result.reason
    else:
        assert isinstance(result, CommitManifests)
        assert result.files["deploy/conf/app.conf"] == b"shared"

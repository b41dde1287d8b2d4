"""Git LFS files: every reader gets their verified content, and they are downloaded once."""

from __future__ import annotations

import hashlib
import os

import pytest

from reconciler.git.reader.cache_directories import FollowedBranch
from reconciler.git.reader.reader_messages import CommitRejected, GitTarget, RepositoryUnreachable
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from reconciler.oci.build_context import LfsPointer
from tests.git.git_fixtures import GitServer, GitWorkTree, poll_for_commit, poll_url

pytestmark = pytest.mark.slow

MANIFEST = b'service "web" {\n  image = "web"\n  env_file = "web.env"\n}\n'


def upload(server: GitServer, data: bytes) -> bytes:
    """Store a file on the server, and return its pointer."""
    pointer = LfsPointer(hashlib.sha256(data).hexdigest(), len(data))
    server.lfs_objects[pointer.oid] = data
    return pointer.text


def count_lfs_requests(server: GitServer) -> int:
    return sum("/info/lfs/" in request for request in server.requests)


async def test_manifest_and_env_file_in_lfs_are_read_and_kept_while_a_commit_has_them(
    poller: RepositoryPoller, server: GitServer, repository: GitWorkTree
) -> None:
    url = server.url(repository)
    branch = FollowedBranch(GitTarget(location=parse_location(url), branch="main"))
    poller.caches.set_followed_branches([branch])
    repository.commit({"web.mill": upload(server, MANIFEST)})
    for number in range(6):  # enough for several cleanups
        env = b"A=%s\n" % os.urandom(100_000).hex().encode()
        repository.commit({"web.env": upload(server, env)})
        server.requests.clear()
        assert (await poll_for_commit(poller, url)).files == {"web.env": env, "web.mill": MANIFEST}
        assert count_lfs_requests(server) == (2 if number else 4)
    assert len(list(poller.caches.root.rglob("*.lfs"))) <= 4


async def test_ignore_file_in_lfs_applies(
    poller: RepositoryPoller, server: GitServer, repository: GitWorkTree
) -> None:
    app = {"web.mill": 'service "web" { build { } }', "Dockerfile": "", "notes.md": "1"}
    repository.commit(app | {".dockerignore": upload(server, b"*.md\n")})
    first = await poll_for_commit(poller, server.url(repository))
    repository.commit({"notes.md": "2"})
    assert (await poll_for_commit(poller, server.url(repository))).files == first.files


async def test_files_are_looked_up_in_batches(
    poller: RepositoryPoller, server: GitServer, repository: GitWorkTree
) -> None:
    repository.commit({f"{name}.mill": upload(server, b"# %d" % name) for name in range(101)})
    await poll_for_commit(poller, server.url(repository))
    assert sum(request.endswith("/batch") for request in server.requests) == 2


async def test_wrong_or_failed_download_is_retried_and_damaged_file_is_replaced(
    poller: RepositoryPoller, server: GitServer, repository: GitWorkTree
) -> None:
    url, manifest = server.url(repository), b"# right"
    repository.commit({"web.mill": upload(server, manifest)})
    (oid,) = server.lfs_objects
    for content, reason in ((b"# wrong", "does not match"), (b"# too long", "is larger")):
        server.lfs_objects[oid] = content
        result = await poll_url(poller, url)
        assert isinstance(result, RepositoryUnreachable), result
        assert "Git LFS file web.mill" in result.reason
        assert reason in result.reason
    server.lfs_objects[oid] = manifest
    server.refuse = lambda _, body: (503, b"") if b"download" in body else None
    assert isinstance(await poll_url(poller, url), RepositoryUnreachable)

    server.refuse = lambda *_: None
    assert (await poll_for_commit(poller, url)).files == {"web.mill": manifest}
    next(poller.caches.root.rglob("*.lfs")).write_bytes(b"# other")
    assert (await poll_for_commit(poller, url)).files == {"web.mill": manifest}


async def test_large_manifest_is_rejected_without_a_download(
    poller: RepositoryPoller, server: GitServer, repository: GitWorkTree
) -> None:
    head = repository.commit({"web.mill": LfsPointer("1" * 64, 1 << 30).text})
    result = await poll_url(poller, server.url(repository))
    assert result == CommitRejected("web.mill is larger than 256 KiB", head)
    assert not count_lfs_requests(server)

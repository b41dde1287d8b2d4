"""A build's limits count only the files that it uses, and their errors name a path."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.errors import Unprocessable
from reconciler.git.reader.reader_messages import CommitManifests, CommitRejected, SendBuildContext
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from reconciler.oci.build_context import MAX_CONTEXT_BYTES, LfsPointer
from reconciler.oci.dockerignore import DockerignoreMatcher
from tests.git.git_fixtures import GitServer, GitWorkTree, poll_for_commit, poll_url

pytestmark = pytest.mark.slow

MANIFEST = b'service "web" { build { } }\n'


@pytest.mark.parametrize("rules", [b"*\n!web\n", b"**/*.png\n", b""])
async def test_only_included_files_count(
    poller: RepositoryPoller, repository: GitWorkTree, rules: bytes
) -> None:
    blob = repository.write_blob(b"x")
    tree = repository.write_tree(*(("100644", "blob", blob, b"%d.png" % n) for n in range(1001)))
    tree = repository.write_tree(*(("040000", "tree", tree, b"%d" % n) for n in range(50)))
    files = {b"web.mill": MANIFEST, b"Dockerfile": b"", b".dockerignore": rules}
    rows = [("100644", "blob", repository.write_blob(data), name) for name, data in files.items()]
    repository.commit_tree(repository.write_tree(("040000", "tree", tree, b"pictures"), *rows))
    result = await poll_url(poller, repository.url)
    assert isinstance(result, CommitManifests if rules else CommitRejected)
    assert rules or "limit of 50,000 files at pictures;" in result.reason


async def test_size_limit_names_the_file_that_exceeds_it(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    pointer = LfsPointer("1" * 64, MAX_CONTEXT_BYTES)
    server.lfs_objects[pointer.oid] = b""
    repository.commit({"app/web.mill": MANIFEST, "app/Dockerfile": "#", "app/film": pointer.text})
    commit = await poll_for_commit(poller, server.url(repository))
    query = SendBuildContext(
        location=parse_location(server.url(repository)), folder=commit.files["app/"].decode()
    )
    with pytest.raises(Unprocessable, match="limit of 512 MiB at app/film;"):
        _ = [chunk async for chunk in poller.stream_build_context(query)]


def paths_of(*segments: str) -> st.SearchStrategy[str]:
    return st.lists(st.sampled_from(segments), min_size=1, max_size=3).map("/".join)


@given(
    paths_of("a", "ab", "*", "**", "a*", "?", "a[^x]a"), paths_of("a", "ab"), paths_of("a", "ab")
)
def test_skipped_directory_has_no_included_file(exception: str, directory: str, file: str) -> None:
    ignored = DockerignoreMatcher(f"*\n!{exception}")
    assert ignored(f"{directory}/{file}") or not ignored.can_skip_directory(directory)

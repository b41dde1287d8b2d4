"""Malicious repositories, created with git if it allows them and from raw objects otherwise."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest
from dulwich.objects import Blob, Commit, ObjectID, ShaFile, Tree
from hypothesis import given
from hypothesis import strategies as st

from reconciler.git.reader.commit_tree_reader import (
    CommitCheckout,
    TreeRejectedError,
    read_manifests,
)
from reconciler.git.reader.object_cache import GitObjectCache
from reconciler.git.reader.reader_messages import (
    CommitRejected,
    GitCacheSettings,
    GitReadLimits,
    GitTarget,
)
from reconciler.git.reader.remote_fetch import sanitize_first_line
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from tests.git.git_fixtures import GitServer, GitWorkTree, poll_for_commit, poll_url

WEB_MANIFEST = b'service "web" { image = "registry.example.com/web:v1" }\n'
BLOB_MODE, TREE_MODE, SUBMODULE_MODE = "100644", "040000", "160000"


@pytest.fixture
def url(repository: GitWorkTree, server: GitServer) -> str:
    """Return the repository's HTTP URL, which exercises the fetch limits as well as all local
    checks.
    """
    return server.url(repository)


async def rejection_reason(poller: RepositoryPoller, url: str, sha: str) -> str:
    """Assert that the head `sha` is rejected, and return the reason."""
    result = await poll_url(poller, url)
    assert isinstance(result, CommitRejected), result
    assert result.head == sha
    return result.reason


async def test_symlinked_manifest_is_rejected(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    (repository.directory / "web.mill").symlink_to("/etc/shadow")
    sha = repository.commit_all()
    assert "web.mill is a symlink" in await rejection_reason(poller, url, sha)


async def test_directory_symlinks_are_not_followed(
    poller: RepositoryPoller, repository: GitWorkTree, url: str, tmp_path: Path
) -> None:
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside" / "evil.mill").write_bytes(WEB_MANIFEST)
    (repository.directory / "inside").symlink_to(tmp_path / "outside")
    repository.commit({"web.mill": WEB_MANIFEST})
    result = await poll_for_commit(poller, url)
    assert list(result.files) == ["web.mill"]


async def test_submodule_is_not_searched_for_manifests(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    blob = repository.write_blob(WEB_MANIFEST)
    repository.commit_tree(
        repository.write_tree(
            (SUBMODULE_MODE, "commit", "1" * 40, b"library"), (BLOB_MODE, "blob", blob, b"web.mill")
        )
    )
    result = await poll_for_commit(poller, repository.url)
    assert list(result.files) == ["web.mill"]


async def test_submodule_named_like_manifest_is_rejected(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    sha = repository.commit_tree(
        repository.write_tree((SUBMODULE_MODE, "commit", "1" * 40, b"web.mill"))
    )
    assert "web.mill is a submodule" in await rejection_reason(poller, repository.url, sha)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (b"a\nb.mill", "not printable"),
        (b"a\\b.mill", "not printable"),
        (b"a\x1b[31m.mill", "not printable"),
        ("\u202egpj.mill".encode(), "not printable"),
        (b"\xff.mill", "not UTF-8"),
    ],
)
async def test_unprintable_or_non_utf8_manifest_name_is_rejected(
    poller: RepositoryPoller, repository: GitWorkTree, name: bytes, expected: str
) -> None:
    sha = repository.commit_tree(
        repository.write_tree((BLOB_MODE, "blob", repository.write_blob(WEB_MANIFEST), name))
    )
    message = await rejection_reason(poller, repository.url, sha)
    assert expected in message
    assert message.isprintable()


async def test_unusual_names_of_other_files_are_ignored(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    blob = repository.write_blob(WEB_MANIFEST)
    repository.commit_tree(
        repository.write_tree(
            (BLOB_MODE, "blob", blob, b"\xff\n.txt"),
            (BLOB_MODE, "blob", blob, "größe.mill".encode()),
            (BLOB_MODE, "blob", blob, b"web.MILL"),
        )
    )
    result = await poll_for_commit(poller, repository.url)
    assert result.files == {"größe.mill": WEB_MANIFEST}


@pytest.mark.slow
async def test_tree_bomb_is_rejected(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    blob = repository.write_blob(WEB_MANIFEST)
    tree = repository.write_tree(*((BLOB_MODE, "blob", blob, b"f%d" % n) for n in range(1000)))
    for _ in range(4):
        tree = repository.write_tree(*((TREE_MODE, "tree", tree, b"d%d" % n) for n in range(10)))
    sha = repository.commit_tree(tree)  # ten million paths
    assert "/ has more than 500,000 files and directories" in await rejection_reason(
        poller, url, sha
    )


async def test_deeply_nested_manifest_is_read(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    files = {"d/" * 40 + "web.mill": WEB_MANIFEST}
    repository.commit(dict(files))
    assert (await poll_for_commit(poller, repository.url)).files == files


@pytest.mark.slow
async def test_too_many_manifests_are_rejected(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    blob = repository.write_blob(b"#\n")
    rows = [(BLOB_MODE, "blob", blob, b"s%04d.mill" % n) for n in range(1001)]
    sha = repository.commit_tree(repository.write_tree(*rows))
    assert "limit of 1,000 manifests" in await rejection_reason(poller, repository.url, sha)
    repository.commit_tree(repository.write_tree(*rows[:1000]))
    result = await poll_for_commit(poller, repository.url)
    assert len(result.files) == 1000


@pytest.mark.slow
async def test_manifest_over_256_kib_is_rejected(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    sha = repository.commit({"web.mill": os.urandom(256 * 1024 + 1)})
    assert await rejection_reason(poller, url, sha) == "web.mill is larger than 256 KiB"
    exact = os.urandom(256 * 1024)
    repository.commit({"web.mill": exact})
    result = await poll_for_commit(poller, url)
    assert result.files == {"web.mill": exact}


@pytest.mark.slow
async def test_manifests_over_2_mib_in_total_are_rejected(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    sha = repository.commit({f"s{n}.mill": os.urandom(250 * 1024) for n in range(9)})
    assert await rejection_reason(poller, repository.url, sha) == (
        "s8.mill: the total size of the manifests exceeds the limit of 2048 KiB"
    )


async def test_author_and_subject_are_truncated_and_sanitized(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    repository.commit({"web.mill": WEB_MANIFEST}, "\x1b[2Jhidden \u202e" + "x" * 500 + "\nbody")
    result = await poll_for_commit(poller, repository.url)
    assert result.subject == ("\ufffd[2Jhidden \ufffd" + "x" * 500)[:200]
    assert result.author == "Ada <ada@example.com>"


@given(st.binary(max_size=2000))
def test_any_bytes_are_sanitized_to_one_short_printable_line(text: bytes) -> None:
    line = sanitize_first_line(text)
    assert line.isprintable()
    assert len(line) <= 200


def make_raw_commit(*rows: tuple[bytes, int, ShaFile]) -> tuple[Commit, dict[ObjectID, ShaFile]]:
    """Build a commit of one tree, with entry names that git would never write."""
    tree = Tree.from_string(
        b"".join(
            b"%o %s\0" % (mode, name) + bytes.fromhex(git_object.id.decode())
            for name, mode, git_object in rows
        )
    )
    commit = Commit()
    commit.tree = tree.id
    return commit, {tree.id: tree} | {git_object.id: git_object for _, _, git_object in rows}


def read_raw_manifests(commit: Commit, objects: dict[ObjectID, ShaFile]) -> dict[str, bytes]:
    cache = GitObjectCache(GitCacheSettings(), GitReadLimits(), lambda: None)
    target = GitTarget(location=parse_location("/srv/app.git"))
    return read_manifests(
        CommitCheckout(objects.__getitem__, commit, target, cache), (), cache.limits
    )


@pytest.mark.parametrize("name", [b"..", b".", b".git", b".GIT", b"../../etc/x.mill", b"a/b.mill"])
def test_tree_with_entry_name_that_git_forbids_is_rejected(name: bytes) -> None:
    blob = Blob.from_string(WEB_MANIFEST)
    commit, objects = make_raw_commit((name, stat.S_IFREG | 0o644, blob))
    with pytest.raises(TreeRejectedError, match="git forbids"):
        read_raw_manifests(commit, objects)


def test_tree_entry_with_wrong_object_type_is_rejected() -> None:
    blob, tree = Blob.from_string(WEB_MANIFEST), Tree()
    commit, objects = make_raw_commit((b"web.mill", stat.S_IFREG | 0o644, tree))
    with pytest.raises(TreeRejectedError, match="does not point to a blob"):
        read_raw_manifests(commit, objects)
    commit, objects = make_raw_commit((b"deploy", stat.S_IFDIR, blob))
    with pytest.raises(TreeRejectedError, match="does not point to a tree"):
        read_raw_manifests(commit, objects)


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.binary(min_size=1, max_size=12).filter(lambda n: b"\0" not in n),
            st.sampled_from([0o100644, 0o100755, 0o120000, 0o160000, 0o040000, 0o100600, 0]),
        ),
        max_size=12,
        unique_by=lambda row: row[0],
    )
)
def test_arbitrary_tree_is_read_or_rejected_without_crash(rows: list[tuple[bytes, int]]) -> None:
    blob, empty = Blob.from_string(b"#"), Tree()
    commit, objects = make_raw_commit(
        *((name, mode, empty if mode == 0o040000 else blob) for name, mode in rows)
    )
    try:
        files = read_raw_manifests(commit, objects)
    except TreeRejectedError:
        return
    assert set(files) == {n.decode() for n, m in rows if n.endswith(b".mill") and m != 0o040000}

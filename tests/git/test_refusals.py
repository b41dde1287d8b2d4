"""A repository is not read without its key, and a damaged one is not taken for an empty one."""

from __future__ import annotations

import io
import zlib
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed448 import Ed448PrivateKey
from dulwich.object_format import SHA1
from dulwich.objects import Blob, Commit
from dulwich.repo import Repo

from reconciler.api.server.git_source_operations import GitSourceOperations
from reconciler.errors import MillError, NotFound, Unavailable, Unprocessable
from reconciler.fsm.state_records import Source
from reconciler.git.reader.commit_tree_reader import (
    MAX_SKIPPED_BYTES,
    MAX_SUBMODULE_DEPTH,
    CommitCheckout,
    TreeRejectedError,
    read_tree,
)
from reconciler.git.reader.object_cache import GitObjectCache
from reconciler.git.reader.pack_unpacker import unpack_into_cache
from reconciler.git.reader.reader_messages import GitCacheSettings, GitReadLimits, GitTarget
from reconciler.git.reader.reftable import read_refs
from reconciler.git.reader.repository_poller import GitForkServer, RepositoryPoller
from reconciler.git.repository_url import parse_location
from reconciler.git.sources.source_repositories import load_source_credentials
from reconciler.git.ssh_keys import normalize_private_key
from reconciler.git.tag_selection import resolve_followed_ref, validate_tag_settings
from reconciler.oci.build_context import LfsPointer
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.git.git_fixtures import GitServer, GitWorkTree, git, poll_url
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


BUILT_APP = {"web.mill": 'service "web" { build { } }', "Dockerfile": ""}


def commit_submodule(repository: GitWorkTree, url: str, commit: str) -> str:
    (repository.directory / "lib").mkdir(exist_ok=True)
    git(repository.directory, "update-index", "--add", "--cacheinfo", f"160000,{commit},lib")
    modules = f'[submodule "lib"]\npath = lib\nurl = {url}\n' if url else ""
    return repository.commit(BUILT_APP | {".gitmodules": modules})


@pytest.mark.slow
async def test_submodule_needs_a_server_that_has_its_commit(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    first = repository.commit(BUILT_APP)
    for url, commit, reason in (
        (repository.url, first, "which is not an http or ssh URL"),
        ("", first, "submodule lib has no URL in .gitmodules"),
        ("file://[", first, "submodule lib: invalid URL"),
        (server.url(repository), "1" * 40, "cannot fetch submodule lib"),
        (server.url(repository), repository.write_blob(b""), "push that commit"),
    ):
        commit_submodule(repository, url, commit)
        assert reason in (await poll_url(poller, repository.url)).reason


def test_nesting_of_submodules_is_limited(tmp_path: Path) -> None:
    target = GitTarget(location=parse_location(str(tmp_path)))
    cache = GitObjectCache(GitCacheSettings(), GitReadLimits(), lambda: None)
    checkout = CommitCheckout({}.__getitem__, Commit(), target, cache, MAX_SUBMODULE_DEPTH)
    with pytest.raises(TreeRejectedError, match="submodules are nested more than"):
        checkout.fetch_submodule("lib", b"1" * 40)


@pytest.mark.slow
async def test_commit_with_an_unusable_file_is_not_read(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    for files, path, reason in (
        (
            {"web.mill": 'service "web" { image = "a:1"; env_file = "conf" }', "conf/a": ""},
            "/",
            "`conf` is a directory; expected a file",
        ),
        (BUILT_APP, "/Dockerfile", "/Dockerfile"),
        ({"web.mill": LfsPointer("1" * 64, 9).text}, "/", "object not found"),
    ):
        repository.commit(files)
        assert reason in (await poll_url(poller, repository.url, path=path)).reason


@pytest.mark.slow
async def test_directory_source_needs_a_regular_dockerfile(
    poller: RepositoryPoller, tmp_path: Path
) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app/web.mill").write_text(
        'service "web" { build { dockerfile = "../Dockerfile" } }'
    )
    assert "Dockerfile not found" in (await poll_url(poller, f"dir://{tmp_path}")).reason
    (tmp_path / "other").touch()
    (tmp_path / "Dockerfile").symlink_to("other")
    assert (
        "is a symlink outside the build context"
        in (await poll_url(poller, f"dir://{tmp_path}")).reason
    )


@pytest.mark.slow
async def test_search_for_files_is_limited(
    fork_server: GitForkServer, repository: GitWorkTree
) -> None:
    manifest = 'service "web" { build { context = ".." } }'
    repository.commit({"deploy/web.mill": manifest, "Dockerfile": ""} | dict.fromkeys("abcd", ""))
    async with RepositoryPoller(GitReadLimits(entries=3), fork_server=fork_server) as poller:
        assert "3 searched files" in (await poll_url(poller, repository.url, path="/deploy")).reason
        assert (
            "more than 3 files" in (await poll_url(poller, f"dir://{repository.directory}")).reason
        )


@pytest.mark.slow
async def test_skipped_jvm_build_files_are_limited(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    size = GitReadLimits().file_bytes
    blob = repository.write_blob(b"package build\n".ljust(size, b"/"))
    module = repository.write_tree(("100644", "blob", blob, b"package.mill"))
    rows = [("040000", "tree", module, b"%d" % n) for n in range(MAX_SKIPPED_BYTES // size + 1)]
    repository.commit_tree(repository.write_tree(*rows))
    assert "MiB of JVM build files" in (await poll_url(poller, repository.url)).reason


def test_tags_are_followed_only_in_a_repository_and_never_fall_back_to_a_branch() -> None:
    with pytest.raises(Unprocessable, match="either a branch or tags"):
        validate_tag_settings("v*", "stable", "/srv/app")
    with pytest.raises(Unprocessable, match="a plain directory has none"):
        validate_tag_settings("v*", "main", "dir:///srv/app")
    with pytest.raises(NotFound, match="has no tag that matches"):
        resolve_followed_ref(Source(name="app", url="/srv/app", tags="v*"))


def test_encrypted_or_unsupported_pkcs8_key_is_rejected() -> None:
    for encryption, reason in (
        (serialization.BestAvailableEncryption(b"secret"), "passphrase"),
        (serialization.NoEncryption(), "expected Ed25519, RSA or ECDSA"),
    ):
        pem = Ed448PrivateKey.generate().private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
        )
        with pytest.raises(MillError, match=reason):
            normalize_private_key(pem.decode())


def test_url_with_an_invalid_ipv6_address_is_rejected() -> None:
    with pytest.raises(MillError, match="has no valid host"):
        parse_location("https://[v1.a:b]/app.git")


def test_damaged_reftable_is_not_taken_for_an_empty_one(repository: GitWorkTree) -> None:
    stack = repository.directory / ".git/reftable"
    stack.mkdir()
    (stack / "tables.list").write_text("table")
    header = b"REFT\x01".ljust(24, b"\0")
    with Repo(str(repository.directory)) as repo:
        git(repository.directory, "config", "extensions.refStorage", "reftable")
        for table, reason in (
            (b"REFT\x09", "unknown reftable version"),
            (header + b"r\0\0\xff", "invalid reftable block length"),
            (header + b"r\0\0\x1f\x80\0\0", "truncated reftable record"),
        ):
            (stack / "table").write_bytes(table)
            with pytest.raises(ValueError, match=reason):
                read_refs(repo)


@pytest.mark.parametrize("content", [b"abc", b"abcde"])
def test_pack_entry_with_a_wrong_size_is_rejected(content: bytes) -> None:
    pack = io.BytesIO(b"PACK\0\0\0\2\0\0\0\1\x34" + zlib.compress(content))  # one blob of 4 bytes
    cache = GitObjectCache(GitCacheSettings(), GitReadLimits(), lambda: None)
    with pytest.raises(zlib.error, match="does not have its declared size"):
        unpack_into_cache(pack, SHA1, cache, skip_files=True)

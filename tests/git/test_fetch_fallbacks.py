"""Servers that reject some requests: a default sshd, and an HTTP server that fails for a while."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.fsm.state_records import ReleaseGates
from reconciler.git.reader.reader_messages import CommitManifests, RepositoryUnreachable
from reconciler.git.reader.repositories import FAR_COMMITS, NEAR_COMMITS
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import GitCredentials, parse_location
from tests.git.git_fixtures import (
    WEB_MANIFEST,
    GitServer,
    GitWorkTree,
    git,
    poll_for_commit,
    poll_url,
)
from tests.git.leader_harness import SECRETS, LeaderHarness
from tests.git.ssh_server import SshServer, run_sshd
from tests.support.fake_forge import FakeForge

pytestmark = pytest.mark.slow

BUILT_APP = {"web.mill": 'service "web" { build { } }', "Dockerfile": ""}


@pytest.fixture
def sshd(tmp_path: Path) -> Iterator[SshServer]:
    with run_sshd(tmp_path / "sshd") as server:
        yield server


def add_commits(repository: GitWorkTree, count: int) -> list[str]:
    """Add commits that each change `web.mill` to their number, and return their ids."""
    commit = "commit refs/heads/main\ncommitter Ada <a@example.com> {0} +0000\ndata 0\n"
    change = "M 644 inline web.mill\ndata <<END\n# {0}\nEND\n"
    stream = "".join((commit + change).format(number) for number in range(count))
    git(repository.directory, "fast-import", text=stream.encode())
    return git(repository.directory, "rev-list", "--reverse", "main").split()


def add_submodule(repository: GitWorkTree, url: str, commit: str) -> None:
    (repository.directory / "lib").mkdir(exist_ok=True)
    git(repository.directory, "update-index", "--add", "--cacheinfo", f"160000,{commit},lib")
    repository.commit(BUILT_APP | {".gitmodules": f'[submodule "lib"]\npath = lib\nurl = {url}\n'})


@pytest.mark.containers
@pytest.mark.parametrize("allows_filter", ["false", pytest.param("true", marks=pytest.mark.soak)])
async def test_default_sshd_serves_earlier_commits_and_their_history(
    poller: RepositoryPoller, sshd: SshServer, repository: GitWorkTree, allows_filter: str
) -> None:
    git(repository.directory, "config", "uploadpack.allowFilter", allows_filter)
    commits = add_commits(repository, FAR_COMMITS + 10)
    location, key = sshd.location(repository), sshd.authorize_new_key()
    await poller.poll(location, "main", "/", "", credentials=key)
    for number in (len(commits) - 2, len(commits) - 2 * NEAR_COMMITS, 0):
        result = await poller.read_commit(location, "main", "/", commits[number], credentials=key)
        assert isinstance(result, CommitManifests), result
        assert result.files == {"web.mill": b"# %d\n" % number}

    old, new = commits[-9], commits[-6]
    shutil.rmtree(poller.caches.root)
    log = await poller.list_commits_between(location, "main", old, new, key)
    assert (log.commits, log.is_complete) == (tuple(commits[-6:-9:-1]), True)
    shutil.rmtree(poller.caches.root)
    assert await poller.is_ancestor(location, "main", old, new, credentials=key) is True
    assert await poller.is_ancestor(location, "main", new, old, credentials=key) is False


@pytest.mark.containers
@pytest.mark.soak
async def test_default_sshd_serves_a_submodule_that_is_pinned_below_any_branch(
    poller: RepositoryPoller, sshd: SshServer, repository: GitWorkTree, tmp_path: Path
) -> None:
    library = GitWorkTree(tmp_path / "library")
    git(library.directory, "config", "uploadpack.allowFilter", "false")
    on_main = library.commit({"lib.c": "1"})
    library.commit({"lib.c": "2"})
    git(library.directory, "checkout", "-qb", "stable")
    on_stable = library.commit({"lib.c": "3"})
    library.commit({"lib.c": "4"})
    git(library.directory, "checkout", "-q", "main")
    location, key = sshd.location(repository), sshd.authorize_new_key()
    for pinned in (on_main, on_stable):
        add_submodule(repository, "../library", pinned)
        result = await poller.poll(location, "main", "/", "", credentials=key)
        assert isinstance(result, CommitManifests), result

    add_submodule(repository, "../library", "1" * 40)  # not pushed yet
    result = await poller.poll(location, "main", "/", "", credentials=key)
    assert isinstance(result, RepositoryUnreachable)
    assert "cannot fetch submodule lib" in result.reason


@pytest.mark.containers
async def test_gate_deploys_an_earlier_commit_from_a_default_sshd(
    leader: LeaderHarness,
    sshd: SshServer,
    repository: GitWorkTree,
    forge: FakeForge,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    git(repository.directory, "config", "uploadpack.allowFilter", "false")
    passed, *_ = (repository.commit({"web.mill": text}) for text in "abc")
    forge.report_check(passed, "test", "success")
    location, key = sshd.location(repository), sshd.authorize_new_key()
    monkeypatch.setitem(SECRETS, "key", key.private_key)
    await leader.add_source(
        location.origin + location.path,
        secret_ref="key",
        known_hosts=key.known_hosts,
        gates=ReleaseGates(checks=("test",)),
        forge_kind=forge.kind,
        forge_url=forge.url,
        forge_secret="forge",
    )
    await leader.wait_until(lambda _: leader.app_source.applied == passed)


async def test_submodule_with_the_forges_ssh_address_is_read_with_the_sources_token(
    poller: RepositoryPoller, private_server: GitServer, repository: GitWorkTree, tmp_path: Path
) -> None:
    pinned = GitWorkTree(tmp_path / "library").commit({"lib.c": "1"})
    add_submodule(repository, "git@127.0.0.1:library", pinned)
    url = private_server.url(repository)
    await poll_for_commit(poller, url, credentials=GitCredentials("ada", "s3cret"))


async def test_repository_that_is_recreated_with_another_hash_is_read(
    poller: RepositoryPoller, server: GitServer, repository: GitWorkTree
) -> None:
    old = repository.commit({"web.mill": WEB_MANIFEST})
    await poll_for_commit(poller, server.url(repository))
    shutil.rmtree(repository.directory)
    new = GitWorkTree(repository.directory, "sha256").commit({"web.mill": "# new"})
    commit = await poll_for_commit(poller, server.url(repository), old, since=old)
    assert (commit.sha, commit.rewrites) == (new, old)


@pytest.mark.parametrize("rejected", [b"have ", b"blob:limit", b"want EARLIER"])
async def test_rejected_request_is_followed_by_a_plainer_one(
    poller: RepositoryPoller, server: GitServer, repository: GitWorkTree, rejected: bytes
) -> None:
    location = parse_location(server.url(repository))
    repository.commit({"web.mill": "# 1"})
    await poll_for_commit(poller, server.url(repository))
    earlier = repository.commit({"web.mill": "# 2"})
    repository.commit({"web.mill": "# 3"})
    rejected = rejected.replace(b"EARLIER", earlier.encode())
    server.refuse = lambda _, body: (400, b"no") if rejected in body else None
    result = await poller.read_commit(location, "main", "/", earlier)
    assert isinstance(result, CommitManifests), result
    assert result.files == {"web.mill": b"# 2"}


@pytest.mark.parametrize("status", [429, 502])
async def test_failed_history_request_is_no_verdict_on_a_force_push(
    poller: RepositoryPoller, server: GitServer, repository: GitWorkTree, status: int
) -> None:
    since, *_ = (repository.commit({"web.mill": f"# {number}"}) for number in range(3))
    url = server.url(repository)
    server.refuse = lambda _, body: (status, b"later") if b"tree:0" in body else None
    result = await poll_url(poller, url, since=since, linear=True)
    assert isinstance(result, RepositoryUnreachable), result
    assert f"HTTP status {status}" in result.reason
    server.refuse = lambda *_: None
    await poll_for_commit(poller, url, since=since, linear=True)

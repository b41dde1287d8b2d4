"""Polling real repositories, on disk and over HTTP, through real reader processes."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import zlib
from pathlib import Path

import pytest

from reconciler.git.reader import repository_poller
from reconciler.git.reader.reader_fork_server import GitForkServer
from reconciler.git.reader.reader_messages import (
    BranchOrPathMissing,
    BranchUnchanged,
    CommitManifests,
    CommitRejected,
    GitReadLimits,
    RepositoryUnreachable,
)
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import GitCredentials, parse_location
from tests.git.git_fixtures import (
    WEB_MANIFEST,
    DrippingServer,
    GitServer,
    GitWorkTree,
    git,
    poll_for_commit,
    poll_url,
)
from tests.git.reader_processes import child_pids


def reader_pids() -> set[int]:
    """Return the pids of the git readers, which are the children of this process's fork servers."""
    return set().union(
        *map(child_pids, child_pids("self", b"reconciler.git.reader.reader_fork_server"))
    )


async def wait_for_reader_count(count: int) -> None:
    """Wait until exactly `count` readers exist; a killed one takes a moment to exit."""
    async with asyncio.timeout(60):
        while len(reader_pids()) != count:
            await asyncio.sleep(0.01)


@pytest.fixture(autouse=True)
async def _no_leftover_readers() -> None:
    """Wait until the previous test's readers have exited."""
    await wait_for_reader_count(0)


@pytest.fixture(params=["folder", "http"])
def url(request: pytest.FixtureRequest, repository: GitWorkTree) -> str:
    if request.param == "folder":
        return str(repository.directory)
    server: GitServer = request.getfixturevalue("server")
    return server.url(repository)


@pytest.mark.slow
async def test_new_head_returns_all_manifests_with_author_and_subject(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer, tmp_path: Path
) -> None:
    sha = repository.commit(
        {"web.mill": WEB_MANIFEST, "deep/er/api.mill": "# api", "README.md": "no"},
        "add web\n\nand more",
    )
    git(tmp_path, "clone", "-q", "--bare", "app", "bare.git")
    for url in (str(repository.directory), str(tmp_path / "bare.git"), server.url(repository)):
        assert await poll_url(poller, url) == CommitManifests(
            sha,
            {"deep/er/api.mill": b"# api", "web.mill": WEB_MANIFEST.encode()},
            author="Ada <ada@example.com>",
            subject="add web",
        ), url


async def test_unchanged_head_is_not_read_again(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    assert await poll_url(poller, url, sha) == BranchUnchanged(sha)


@pytest.mark.slow
async def test_rewritten_branch_is_read_and_reports_previous_head(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    first = repository.commit({"web.mill": WEB_MANIFEST})
    old_head = repository.commit({"web.mill": "# two"})
    for since in ("", first, old_head):
        result = await poll_for_commit(poller, url, since=since)
        assert result.rewrites == ""
    git(repository.directory, "reset", "-q", "--hard", first)
    sha = repository.commit({"web.mill": "# rewritten"})
    for since, rewrites in ((first, ""), (old_head, old_head)):
        result = await poll_for_commit(poller, url, since, since=since)
        assert (result.sha, result.files) == (sha, {"web.mill": b"# rewritten"})
        assert result.rewrites == rewrites


async def test_missing_branch_is_reported_with_existing_branches(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    repository.commit({"web.mill": WEB_MANIFEST})
    assert await poll_url(poller, url, branch="live") == BranchOrPathMissing(
        "the repository has no branch live; it has main"
    )


async def test_empty_repository_reports_missing_branch(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    assert await poll_url(poller, url) == BranchOrPathMissing("the repository has no branch main")
    assert await poll_url(poller, url, branch="HEAD") == BranchOrPathMissing(
        "the repository has no commit yet"
    )


async def test_missing_directory_is_reported_with_its_commit(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    sha = repository.commit({"deploy/web.mill": WEB_MANIFEST})
    for path, missing in (
        ("/deploy/prod", "/deploy/prod"),
        ("/deploy/web.mill", "/deploy/web.mill"),
        ("/x/y/z", "/x"),
    ):
        assert await poll_url(poller, url, path=path) == BranchOrPathMissing(
            f"the commit has no directory {missing}", sha
        )


async def test_only_manifests_below_source_path_are_read(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    repository.commit(
        {"deploy/prod/web.mill": WEB_MANIFEST, "deploy/test/web.mill": "#", "x.mill": "#"}
    )
    result = await poll_for_commit(poller, url, path="/deploy/prod/")
    assert result.files == {"deploy/prod/web.mill": WEB_MANIFEST.encode()}


async def test_branch_head_tracks_checked_out_branch(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    first = repository.commit({"web.mill": WEB_MANIFEST})
    assert await poll_url(poller, repository.url, first, branch="HEAD") == BranchUnchanged(first)
    git(repository.directory, "checkout", "-q", "-b", "trial")
    second = repository.commit({"web.mill": "# trial"})
    result = await poll_for_commit(poller, repository.url, first, branch="HEAD")
    assert result.sha == second
    assert await poll_url(poller, repository.url, first) == BranchUnchanged(first)


async def test_packed_refs_and_objects_are_read(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    repository.commit({"web.mill": "# one"})
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    git(repository.directory, "gc", "-q")
    result = await poll_for_commit(poller, repository.url)
    assert (result.sha, result.files) == (sha, {"web.mill": WEB_MANIFEST.encode()})


async def test_unchanged_poll_over_http_fetches_no_objects(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    for _ in range(3):
        assert await poll_url(poller, server.url(repository), sha) == BranchUnchanged(sha)
    posts = [line for line in server.requests if line.startswith("POST")]
    gets = [line for line in server.requests if line.startswith("GET")]
    assert (len(gets), len(posts)) == (1, 3)  # capabilities once, then ls-refs, no fetch


async def test_polls_share_one_long_lived_reader(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    await poll_url(poller, repository.url, sha)
    before = reader_pids()
    assert len(before) == 1
    for _ in range(20):
        assert await poll_url(poller, repository.url, sha) == BranchUnchanged(sha)
    assert reader_pids() == before


async def test_commit_reader_is_reused_until_idle_timeout(
    poller: RepositoryPoller, repository: GitWorkTree, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repository_poller, "IDLE_READER_TIMEOUT_S", 3600.0)
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    result = await poll_url(poller, repository.url)
    before = reader_pids()
    assert len(before) == 2  # including the reader for polls
    assert await poller.read_commit(parse_location(repository.url), "main", "/", sha) == result
    assert reader_pids() == before
    monkeypatch.setattr(repository_poller, "IDLE_READER_TIMEOUT_S", 0.0)
    assert await poll_url(poller, repository.url) == result
    await wait_for_reader_count(1)


async def test_each_repository_gets_its_own_reader(
    poller: RepositoryPoller,
    repository: GitWorkTree,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(repository_poller, "IDLE_READER_TIMEOUT_S", 3600.0)
    repository.commit({"web.mill": WEB_MANIFEST})
    git(tmp_path, "clone", "-q", str(repository.directory), "other")
    await poll_url(poller, repository.url)
    await poll_url(poller, str(tmp_path / "other"))
    assert len(reader_pids()) == 3


@pytest.mark.slow
async def test_large_unrelated_blobs_are_not_fetched(
    fork_server: GitForkServer, repository: GitWorkTree, server: GitServer
) -> None:
    repository.commit({"web.mill": WEB_MANIFEST, "film.bin": os.urandom(3 << 20)})
    async with RepositoryPoller(
        GitReadLimits(fetched_bytes=1 << 20), fork_server=fork_server
    ) as poller:
        result = await poll_for_commit(poller, server.url(repository))
    assert result.files == {"web.mill": WEB_MANIFEST.encode()}


@pytest.mark.slow
async def test_fetch_over_size_limit_is_rejected(
    fork_server: GitForkServer, repository: GitWorkTree, server: GitServer
) -> None:
    git(repository.directory, "config", "uploadpack.allowFilter", "false")
    sha = repository.commit({"web.mill": WEB_MANIFEST, "film.bin": os.urandom(3 << 20)})
    async with RepositoryPoller(
        GitReadLimits(fetched_bytes=1 << 20), fork_server=fork_server
    ) as poller:
        assert await poll_url(poller, server.url(repository)) == CommitRejected(
            "fetching the commit exceeds the limit of 1 MiB", sha
        )


@pytest.mark.slow
async def test_server_without_filter_support_is_read(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    git(repository.directory, "config", "uploadpack.allowFilter", "false")
    repository.commit({"web.mill": WEB_MANIFEST, "film.bin": os.urandom(1 << 20)})
    result = await poll_for_commit(poller, server.url(repository))
    assert result.files == {"web.mill": WEB_MANIFEST.encode()}


@pytest.mark.slow
async def test_private_repository_requires_valid_credentials(
    poller: RepositoryPoller, repository: GitWorkTree, private_server: GitServer
) -> None:
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    url = private_server.url(repository)
    host = url.removeprefix("http://").partition("/")[0]
    assert await poll_url(poller, url) == RepositoryUnreachable(
        f"{host} requires credentials; pass a secret with --secret-ref"
    )
    assert await poll_url(
        poller, url, credentials=GitCredentials("ada", "wrong")
    ) == RepositoryUnreachable(f"{host} does not accept the source's credentials")
    result = await poll_for_commit(poller, url, credentials=GitCredentials("ada", "s3cret"))
    assert result.sha == sha


async def test_missing_host_or_repository_is_unreachable_with_stable_reason(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer, tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        port = closed.getsockname()[1]
    base = server.url(repository)
    cases = {
        f"http://127.0.0.1:{port}/app": f"127.0.0.1:{port} refused the connection",
        "https://nowhere.invalid/app": "cannot resolve the host name nowhere.invalid",
        base + "-not": f"repository not found on {base.split('/')[2]}, or the credentials have no "
        "access to it",
        str(tmp_path): f"{tmp_path} is not a git repository",
        str(tmp_path / "gone"): f"{tmp_path / 'gone'} is not a git repository",
    }
    for url, reason in cases.items():
        for _ in range(2):
            assert await poll_url(poller, url) == RepositoryUnreachable(reason)


async def test_dripping_poll_times_out_and_leaves_no_reader(
    poller: RepositoryPoller, dripping_server: DrippingServer
) -> None:
    deadline_s = 0.125
    while not dripping_server.connected.is_set():  # a reader may take longer to start
        deadline_s *= 2
        result = await poll_url(poller, dripping_server.url, deadline_s=deadline_s)
        assert isinstance(result, RepositoryUnreachable)
        assert "timed out" in result.reason
    await wait_for_reader_count(0)


async def test_dripping_fetch_times_out_and_leaves_no_reader(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    repository.commit({"web.mill": WEB_MANIFEST})
    server.stall_fetches.set()
    deadline_s = 0.5
    while not server.fetch_stalled.is_set():
        deadline_s *= 2
        result = await poll_url(poller, server.url(repository), deadline_s=deadline_s)
        assert isinstance(result, RepositoryUnreachable)
        assert "timed out" in result.reason
    await wait_for_reader_count(1)  # the reader for polls


async def test_cancelled_fetch_leaves_no_reader(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    repository.commit({"web.mill": WEB_MANIFEST})
    server.stall_fetches.set()
    poll_task = asyncio.create_task(poll_url(poller, server.url(repository)))
    await asyncio.to_thread(server.fetch_stalled.wait, 60)
    assert len(reader_pids()) == 2
    poll_task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await poll_task
    await wait_for_reader_count(1)


async def test_one_hanging_poll_does_not_fail_the_others(
    poller: RepositoryPoller, repository: GitWorkTree, dripping_server: DrippingServer
) -> None:
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    deadline_s = 0.125
    while not dripping_server.connected.is_set():
        deadline_s *= 2
        hanging = asyncio.create_task(poll_url(poller, dripping_server.url, deadline_s=deadline_s))
        async with asyncio.timeout(60):
            while not hanging.done():
                assert await poll_url(poller, repository.url, sha) == BranchUnchanged(sha)
        assert isinstance(hanging.result(), RepositoryUnreachable)
    assert await poll_url(poller, repository.url, sha) == BranchUnchanged(sha)


async def test_killed_reader_is_replaced(poller: RepositoryPoller, repository: GitWorkTree) -> None:
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    assert await poll_url(poller, repository.url, sha) == BranchUnchanged(sha)
    (pid,) = reader_pids()
    os.kill(pid, signal.SIGKILL)
    for _ in range(2):
        assert await poll_url(poller, repository.url, sha) == BranchUnchanged(sha)


@pytest.mark.slow
async def test_cancelled_poll_leaves_no_reader(
    repository: GitWorkTree, dripping_server: DrippingServer
) -> None:
    async with RepositoryPoller() as poller:
        poll_task = asyncio.create_task(poll_url(poller, dripping_server.url))
        await asyncio.to_thread(dripping_server.connected.wait, 60)
        poll_task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await poll_task
    assert reader_pids() == set()


@pytest.mark.slow
async def test_decompression_bomb_is_rejected_by_memory_limit(
    fork_server: GitForkServer, repository: GitWorkTree
) -> None:
    # 256 MiB of zeros, as one compressed chunk repeated: git would take seconds to store them.
    packer = zlib.compressobj()
    head, chunk = (
        packer.compress(data) + packer.flush(zlib.Z_FULL_FLUSH)
        for data in (b"blob %d\0" % (256 << 20), bytes(1 << 20))
    )
    blob = repository.directory / ".git/objects/11" / ("1" * 38)
    blob.parent.mkdir()
    blob.write_bytes(head + chunk * 256)
    sha = repository.commit_tree(repository.write_tree(("100644", "blob", "1" * 40, b"web.mill")))
    async with RepositoryPoller(
        GitReadLimits(memory_bytes=256 << 20), fork_server=fork_server
    ) as poller:
        result = await poll_url(poller, repository.url)
        assert result == CommitRejected(
            "reading the commit exceeds the memory limit of 256 MiB", sha
        )
        assert await poll_url(poller, repository.url, sha) == BranchUnchanged(sha)


async def test_rate_limited_poll_returns_retry_delay_without_blocking(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    assert await poll_url(poller, server.url(repository), sha) == BranchUnchanged(sha)
    before, request_count = reader_pids(), len(server.requests)
    server.retry_after_values = ["60"]
    limited = await poll_url(poller, server.url(repository), sha)
    assert isinstance(limited, RepositoryUnreachable)
    assert "is rate limiting requests" in limited.reason
    assert limited.wait_s == 60
    assert len(server.requests) == request_count + 1
    assert await poll_url(poller, server.url(repository), sha) == BranchUnchanged(sha)
    assert reader_pids() == before


async def test_sha256_repository_is_read_over_http(
    poller: RepositoryPoller, tmp_path: Path, server: GitServer
) -> None:
    """git 3 creates new repositories with SHA-256."""
    modern = GitWorkTree(tmp_path / "modern", "sha256")
    sha = modern.commit({"deploy/web.mill": WEB_MANIFEST, "deploy/a/b.mill": "#"})
    result = await poll_for_commit(poller, server.url(modern), path="/deploy")
    assert (len(sha), result.sha) == (64, sha)
    assert result.files == {"deploy/a/b.mill": b"#", "deploy/web.mill": WEB_MANIFEST.encode()}


async def test_credentials_are_sent_up_front(
    poller: RepositoryPoller, repository: GitWorkTree, private_server: GitServer
) -> None:
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    ada = GitCredentials("ada", "s3cret")
    for polls in (1, 2, 3):
        assert await poll_url(
            poller, private_server.url(repository), sha, credentials=ada
        ) == BranchUnchanged(sha)
        # The first poll also asks for the capabilities.
        assert len(private_server.requests) == polls + 1


async def test_any_branch_and_any_commit_can_be_read(
    poller: RepositoryPoller, repository: GitWorkTree, url: str
) -> None:
    first = repository.commit({"web.mill": WEB_MANIFEST})
    repository.commit({"web.mill": "# two"})
    location = parse_location(url)
    result = await poller.read_commit(location, "main", "/", first)
    assert isinstance(result, CommitManifests)
    assert (result.sha, result.files) == (first, {"web.mill": WEB_MANIFEST.encode()})
    assert isinstance(await poller.read_commit(location, "main", "/"), CommitManifests)
    assert isinstance(await poller.read_commit(location, "gone", "/"), BranchOrPathMissing)
    assert not isinstance(
        await poller.read_commit(location, "main", "/", "0" * 40), CommitManifests
    )


@pytest.mark.slow
async def test_killed_fork_server_is_replaced(repository: GitWorkTree) -> None:
    sha = repository.commit({"web.mill": WEB_MANIFEST})
    others = child_pids("self")
    async with RepositoryPoller() as poller:
        assert await poll_url(poller, repository.url, sha) == BranchUnchanged(sha)
        (server_pid,) = child_pids("self") - others
        os.kill(server_pid, signal.SIGKILL)
        async with asyncio.timeout(60):  # a dying server still accepts requests, and loses them
            while Path(f"/proc/{server_pid}").exists():
                await asyncio.sleep(0.01)
        for _ in range(2):
            assert await poll_url(poller, repository.url, sha) == BranchUnchanged(sha)
        await poll_for_commit(poller, repository.url)
    assert child_pids("self") <= others

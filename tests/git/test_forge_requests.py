"""What sources request from a forge: shared polls, credentials, and the forge's own errors."""

from __future__ import annotations

import asyncio

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import PreviewSettings, Source
from reconciler.git.reader.reader_messages import BranchUnchanged, RefListing, RepositoryUnreachable
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import GitCredentials, parse_location
from reconciler.git.sources.preview_controller import PreviewController
from reconciler.git.sources.preview_decisions import filter_preview_refs
from tests.git.git_fixtures import (
    WEB_MANIFEST,
    GitServer,
    GitWorkTree,
    git,
    poll_for_commit,
    poll_url,
)
from tests.git.leader_harness import LeaderHarness

pytestmark = pytest.mark.slow

TOKEN = GitCredentials("ada", "s3cret")


async def test_only_polls_with_the_same_credentials_share_a_request(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    first = repository.commit({"web.mill": WEB_MANIFEST})
    git(repository.directory, "branch", "feature/a")
    git(repository.directory, "tag", "v1")
    head, url = repository.commit({}), server.url(repository)
    await poll_url(poller, url, head)
    server.requests.clear()
    assert await asyncio.gather(
        poll_url(poller, url, head),
        poll_url(poller, url, first, branch="feature/a"),
        poller.list_refs(parse_location(url), ["refs/heads/feature/"]),
        poller.find_highest_tag(parse_location(url), "v*"),
        poll_url(poller, url, head, credentials=TOKEN),
    ) == [
        BranchUnchanged(head),
        BranchUnchanged(first),
        RefListing({"refs/heads/feature/a": first}),
        RefListing({"refs/tags/v1": first}),
        BranchUnchanged(head),
    ]
    assert len(server.requests) == 2


async def test_sources_and_previews_added_at_different_times_poll_together(
    leader: LeaderHarness, poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    names = ("app", "staging", "other")
    repository.commit({f"{name}/{name}.mill": "ok" for name in names})
    for name in names:
        await leader.add_source(server.url(repository), name, path=f"/{name}", poll_ms=200)
        await leader.wait_for_status("synced", name=name)
    await leader.ledger.propose_command(c.SetPreviews("app", PreviewSettings(host="p.example.com")))
    previews = PreviewController(
        leader.ledger, poller, leader.sources, {}.get, None, lambda _: (), None
    )
    running = asyncio.create_task(previews.run())
    try:
        await leader.wait_for_polls(2)
        server.requests.clear()
        await leader.wait_for_polls(6)
        assert len(server.requests) < 2 * 6
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


@pytest.mark.parametrize("status", [200, 403, 429])
async def test_throttled_anonymous_fetch_shows_the_forges_error_and_token_avoids_it(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer, status: int
) -> None:
    repository.commit({"web.mill": WEB_MANIFEST})
    refusal = status, b"anonymous downloads are limited;\nauthenticate\x1b"
    server.refuse = lambda login, body: refusal if b"want " in body and not login else None
    result = await poll_url(poller, server.url(repository))
    assert isinstance(result, RepositoryUnreachable)
    assert "anonymous downloads are limited; authenticate" in result.reason
    assert result.reason.isprintable()
    await poll_for_commit(poller, server.url(repository), credentials=TOKEN)


@pytest.mark.parametrize("status", [401, 403])
async def test_public_repository_syncs_with_an_expired_token(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer, status: int
) -> None:
    head, url = repository.commit({"web.mill": WEB_MANIFEST}), server.url(repository)
    expired = status, b"token s3cret has expired"
    server.refuse = lambda login, _: expired if login else None
    await poll_for_commit(poller, url, credentials=TOKEN)
    server.requests.clear()
    assert await poll_url(poller, url, head, credentials=TOKEN) == BranchUnchanged(head)
    assert len(server.requests) == 1

    server.refuse = lambda login, _: expired if login else (404, b"now private")
    result = await poll_url(poller, url, head, credentials=TOKEN)
    assert isinstance(result, RepositoryUnreachable)
    assert "token *** has expired" in result.reason


@pytest.mark.parametrize(
    ("pattern", "has_preview"), [("*", False), ("*/main/*", False), ("gh-readonly-queue/*", True)]
)
def test_merge_queue_branch_gets_a_preview_only_if_named(pattern: str, has_preview: bool) -> None:
    settings = PreviewSettings(host="p.example.com", branches=(pattern,))
    refs = {"refs/heads/gh-readonly-queue/main/pr-7-abc": "1" * 40}
    assert bool(filter_preview_refs(Source(name="app", url="/app"), settings, refs)) == has_preview

"""Sources that follow tags, with real repositories."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.fsm import commands as c
from reconciler.fsm.apply_source_tags import MAX_SEEN_TAGS
from reconciler.fsm.state_records import GitTag, ReleaseGates, Source
from reconciler.git.forges.webhooks import is_push_of_followed_tag
from reconciler.git.reader.reader_fork_server import GitForkServer
from reconciler.git.reader.reader_messages import CommitManifests, RefListing
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from reconciler.git.tag_selection import find_deployed_tag, validate_tag_pattern
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.git.leader_harness import LeaderHarness, create_leader, running_controller
from tests.git.push_cluster import PushCluster, init_clone
from tests.git.small_cluster import live_service_images

PATTERN = "v*.*.*"


def release(repository: GitWorkTree, tag: str, text: str, *, annotated: bool = False) -> str:
    """Commit `text` as the manifest of `web`, point `tag` at the commit, and return its id."""
    sha = repository.commit({"web.mill": text})
    git(repository.directory, "tag", "-f", *(("-a", "-m", tag) if annotated else ()), tag)
    return sha


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["file", "http", "http-v0"])
async def test_highest_matching_tag_is_deployed_and_branch_is_ignored(
    leader: LeaderHarness, repository: GitWorkTree, server: GitServer, transport: str
) -> None:
    server.only_v0 = transport == "http-v0"
    release(repository, "v1.9.0", "ok9")
    highest = release(repository, "v1.10.0", "ok10", annotated=True)
    release(repository, "v2.0.0-rc1", "okcandidate")
    git(repository.directory, "branch", "-m", "trunk")
    url = repository.url if transport == "file" else server.url(repository)
    await leader.add_source(url, tags=PATTERN)
    source = await leader.wait_for_status("synced", highest)
    assert find_deployed_tag(source) == GitTag("v1.10.0", highest)
    release(repository, "v1.9.1", "okbackport")
    await leader.assert_no_writes(2)
    await leader.wait_for_status("synced", release(repository, "v1.10.1", "ok11"))
    assert leader.live_images == {"web": "ok11"}


async def test_source_waits_until_first_matching_tag_is_pushed(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    repository.commit({"web.mill": "ok"})
    await leader.add_source(repository.url, tags=PATTERN)
    await leader.wait_until(lambda state: state.sources["app"].reason)
    assert leader.app_source.status == "waiting"
    assert "no tag matches v*.*.*" in leader.app_source.reason
    await leader.wait_for_status("synced", release(repository, "v0.1.0", "ok"))


async def test_moved_tag_is_rejected_by_next_leader_until_higher_tag_is_pushed(
    idle_leader: LeaderHarness, repository: GitWorkTree, poller: RepositoryPoller
) -> None:
    first = release(repository, "v1.0.0", "ok1")
    async with running_controller(idle_leader):
        await idle_leader.add_source(repository.url, tags=PATTERN)
        await idle_leader.wait_for_status("synced", first)
    moved = release(repository, "v1.0.0", "ok2", annotated=True)
    leader = create_leader(idle_leader.ledger, idle_leader.replica, idle_leader.executor, poller)
    async with running_controller(leader):
        source = await leader.wait_for_status("failing")
        assert f"tag v1.0.0 was moved from {first[:7]} to {moved[:7]}" in source.reason
        assert "push a higher tag" in source.reason
        await leader.assert_no_writes(2)
        assert (source.applied, leader.live_images) == (first, {"web": "ok1"})
        git(repository.directory, "tag", "-f", "v1.0.0", first)
        await leader.wait_for_status("synced", first)
        git(repository.directory, "tag", "-f", "v1.0.0", moved)
        await leader.wait_for_status("failing")
        git(repository.directory, "tag", "v1.0.1", moved)
        await leader.wait_for_status("synced", moved)
        assert leader.live_images == {"web": "ok2"}


async def test_deleted_tag_changes_nothing_and_cannot_return_at_another_commit(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    release(repository, "v1.0.0", "ok1")
    second = release(repository, "v1.1.0", "ok2")
    await leader.add_source(repository.url, tags=PATTERN)
    await leader.wait_for_status("synced", second)
    for tag in ("v1.1.0", "v1.0.0"):
        git(repository.directory, "tag", "-d", tag)
        await leader.assert_no_writes(2)
    release(repository, "v1.1.0", "ok3")
    assert "was moved" in (await leader.wait_for_status("failing")).reason
    assert leader.live_images == {"web": "ok2"}


async def test_failed_tag_that_is_deleted_no_longer_blocks_lower_tags(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    first = release(repository, "v1.0.0", "ok1")
    await leader.add_source(repository.url, tags=PATTERN)
    await leader.wait_for_status("synced", first)
    git(repository.directory, "tag", "v9.0.0", repository.write_blob(b"not a commit"))
    source = await leader.wait_for_status("failing")
    assert source.reason == "cannot deploy tag v9.0.0: the tag does not point at a commit"
    git(repository.directory, "tag", "-d", "v9.0.0")
    await leader.wait_for_status("synced", first)
    await leader.wait_for_status("synced", release(repository, "v1.0.1", "ok2"))


async def test_changed_pattern_or_repository_allows_a_lower_tag(
    leader: LeaderHarness, repository: GitWorkTree, tmp_path: Path
) -> None:
    async def change(**settings: str) -> None:
        source = replace(leader.app_source, **settings)
        await leader.ledger.propose_command(
            c.UpdateSource(
                source=source, settings=tuple(settings), preview_secret_ref="", summary=""
            )
        )

    first = release(repository, "v1.0.0", "ok1")
    mistake = release(repository, "v9.0.0", "ok9")
    await leader.add_source(repository.url, tags=PATTERN)
    await leader.wait_for_status("synced", mistake)
    await change(tags="v1.*.*")
    await leader.wait_for_status("synced", first)
    other = GitWorkTree(tmp_path / "other")
    same_tag = release(other, "v1.0.0", "other")
    await change(url=other.url)
    await leader.wait_for_status("synced", same_tag)
    assert leader.live_images == {"web": "other"}


async def test_unsigned_commit_of_a_tag_is_rejected_if_signatures_are_required(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    release(repository, "v1.0.0", "ok", annotated=True)
    await leader.add_source(repository.url, tags=PATTERN, require_signed="* ssh-ed25519 AAAA")
    assert "it is not signed" in (await leader.wait_for_status("failing")).reason
    assert leader.live_images == {}


@pytest.mark.slow
async def test_highest_of_ten_thousand_tags_is_found_and_read(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    sha = repository.commit({"web.mill": "ok"})
    (repository.directory / ".git/packed-refs").write_text(
        "".join(f"{sha} refs/tags/api/v1.{n // 100}.{n % 100}\n" for n in range(10_000))
    )
    for url in (repository.url, server.url(repository)):
        location = parse_location(url)
        listing = await poller.find_highest_tag(location, "api/v*.*.*")
        assert listing == RefListing({"refs/tags/api/v1.99.99": sha})
        commit = await poller.read_commit(location, "refs/tags/api/v1.99.99", "/", sha)
        assert isinstance(commit, CommitManifests), commit


async def test_deployed_tag_is_remembered_after_many_tags_that_were_not_deployed(
    idle_leader: LeaderHarness,
) -> None:
    await idle_leader.add_source("file:///app", tags=PATTERN, applied="0")
    for number in range(MAX_SEEN_TAGS + 5):
        tag = GitTag(f"v1.0.{number}", str(number))
        await idle_leader.ledger.propose_command(c.RecordSourceTag("app", tag))
    assert len(idle_leader.app_source.seen_tags) == MAX_SEEN_TAGS + 1
    assert find_deployed_tag(idle_leader.app_source) == GitTag("v1.0.0", "0")


@pytest.mark.slow
async def test_tag_push_to_hosted_repository_deploys_and_moving_the_tag_is_rejected(
    tmp_path: Path, fork_server: GitForkServer
) -> None:
    app = await init_clone(tmp_path / "app")
    async with PushCluster(tmp_path / "nodes", 2, fork_server).serving() as cluster:
        await cluster.add_hosted_source("app", tags=PATTERN)
        url = cluster.url("app", node=1)
        await app.commit(web="ok")
        code, output = await app.git("push", url, "main")
        assert code == 0, output
        assert "deploys only from tags v*.*.*" in output, output
        await app.git("tag", "-a", "-m", "first", "v1.0.0")
        code, output = await app.git("push", url, "v1.0.0")
        assert code == 0, output
        assert "remote:   deployed (" in output, output
        await app.commit(web="ok2")
        code, output = await app.git("push", "--force", url, "HEAD:refs/tags/v1.0.0")
        assert code == 1, output
        assert "cannot move tag v1.0.0" in output, output
        code, output = await app.git("push", url, "HEAD:refs/tags/v0.9.0")
        assert code == 0, output
        assert "not the highest tag" in output, output
        assert live_service_images(cluster.state) == {"web": "ok"}


@pytest.mark.parametrize(
    ("headers", "ref", "polls"),
    [
        ({"x-github-event": "push"}, "refs/tags/v1.2.3", True),
        ({"x-gitea-event": "push"}, "refs/tags/v1.2.3", True),
        ({"x-gitlab-event": "Tag Push Hook"}, "refs/tags/v1.2.3", True),
        ({"x-github-event": "push"}, "refs/tags/nightly", False),
        ({"x-github-event": "push"}, "refs/heads/v1.2.3", False),
        ({"x-github-event": "ping"}, "", False),
    ],
)
def test_webhook_triggers_poll_only_for_push_of_matching_tag(
    headers: dict[str, str], ref: str, polls: bool
) -> None:
    source = Source(name="app", url="", tags=PATTERN)
    assert is_push_of_followed_tag(source, headers, json.dumps({"ref": ref}).encode()) is polls


@pytest.mark.parametrize("pattern", ["v1.2.3", "v**", "v[0-9]*", "/v*", "refs/tags/v*", "v* "])
def test_invalid_tag_pattern_is_rejected(pattern: str) -> None:
    with pytest.raises(Unprocessable, match="invalid tag pattern"):
        validate_tag_pattern(pattern)


@pytest.mark.slow
async def test_gated_tag_source_finds_a_new_tag_and_redeploys_its_running_one(
    idle_leader: LeaderHarness, repository: GitWorkTree, poller: RepositoryPoller, server: GitServer
) -> None:
    leader, running = idle_leader, release(repository, "v1.0.0", "ok1")
    git(repository.directory, "branch", "-m", "trunk")
    async with running_controller(leader):
        await leader.add_source(server.url(repository), tags=PATTERN, poll_ms=10**7)
        await leader.wait_for_status("synced", running)
        await leader.ledger.propose_command(c.SetReleaseGates("app", ReleaseGates(approval=True)))
        waiting = release(repository, "v1.1.0", "ok2")
        await leader.sources.requests.sync_now("app", SyncOptions(discard_hotfix=True))
        await leader.wait_until(lambda state: len(state.deploys) == 2)
        await leader.wait_for_status("gated", waiting)
        assert leader.executor.requested_commits == [running] * 2
        # `mill git approve --commit` and `mill git sync --now` often come before the next poll.
        await leader.sources.requests.suspend("app")
        newest = release(repository, "v1.2.0", "ok3")
        assert (
            await leader.sources.requests.read_commit("app", "", "", poller.read_commit)
        ).sha == newest


@pytest.mark.parametrize("pattern", ["v*", "release-*"])
async def test_reason_suggests_a_pattern_for_the_existing_tags(
    leader: LeaderHarness, repository: GitWorkTree, server: GitServer, pattern: str
) -> None:
    release(repository, "v1.9.0", "ok9")
    release(repository, "v1.10.0", "ok10", annotated=True)
    await leader.add_source(server.url(repository), tags=pattern)
    await leader.wait_until(lambda state: state.sources["app"].reason)
    assert "such as v1.10.0, but each * stands for exactly one number" in leader.app_source.reason
    assert leader.app_source.reason.endswith("mill git set app --tags 'v*.*.*'")


async def test_tag_with_build_metadata_is_a_release(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    release(repository, "v1.10.0", "ok1")
    release(repository, "v1.11.0+build.9", "ok2")
    highest = release(repository, "v1.11.0+build.10", "ok3")
    release(repository, "v1.12.0-rc1+build.11", "ok4")
    await leader.add_source(repository.url, tags=PATTERN)
    await leader.wait_for_status("synced", highest)


async def test_new_tag_of_running_commit_deploys_it_again_if_a_service_names_the_old_one(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    sha = release(repository, "v1.0.0", "ok1.0.0")
    await leader.add_source(repository.url, tags=PATTERN)
    await leader.wait_for_status("synced", sha)
    deploy_count = len(leader.ledger.state.deploys)
    git(repository.directory, "tag", "v1.0.1")
    await leader.wait_until(
        lambda state: len(state.deploys) > deploy_count and not state.sources["app"].redeploy_index
    )
    assert find_deployed_tag(leader.app_source) == GitTag("v1.0.1", sha)

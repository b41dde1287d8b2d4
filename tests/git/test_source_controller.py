"""The source controller, with real repositories, reader processes and ledger."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.errors import Conflict, NotFound
from reconciler.fsm import commands as c
from reconciler.fsm.codec import LogEntry, encode_log_entry
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state_records import Source
from reconciler.ledger.replicated_state import ProposalRejectedError
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.git.leader_harness import SECRETS, WAIT_TIMEOUT_S, LeaderHarness, running_controller


async def test_new_commits_are_deployed_and_removed_services_pruned(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    first = repository.commit({"web.mill": "ok", "api.mill": "ok"}, "begin")
    await leader.add_source(repository.url)
    source = await leader.wait_for_status("synced", first)
    assert (source.applied, source.reason) == (first, "")
    assert leader.live_images == {"api": "ok", "web": "ok"}
    (deploy,) = leader.ledger.state.deploys.values()
    assert (deploy.origin.commit, deploy.origin.subject, deploy.origin.author) == (
        first,
        "begin",
        "Ada <ada@example.com>",
    )

    second = repository.commit({"web.mill": "ok two", "api.mill": None})
    await leader.wait_for_status("synced", second)
    assert leader.live_images == {"web": "ok two"}


async def test_unchanged_polls_write_nothing(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository)
    await leader.assert_no_writes(polls=5)


async def test_commit_with_lost_image_is_redeployed_on_sync_but_not_on_each_poll(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    sha = await leader.commit_and_add_source(repository, "images.mill/web:v1")
    await leader.wait_for_polls(3)
    assert leader.executor.requested_commits == [sha]
    await leader.sources.requests.sync_now("app")
    await leader.wait_until(lambda _: leader.executor.requested_commits == [sha, sha])


async def test_only_the_newest_of_several_commits_is_applied(
    idle_leader: LeaderHarness, repository: GitWorkTree
) -> None:
    for number in range(5):
        sha = repository.commit({"web.mill": f"ok {number}"})
    async with running_controller(idle_leader):
        await idle_leader.add_source(repository.url)
        await idle_leader.wait_for_status("synced", sha)
    assert idle_leader.executor.requested_commits == [sha]


async def test_invalid_commit_leaves_services_unchanged(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    good = await leader.commit_and_add_source(repository)
    bad = repository.commit({"web.mill": "invalid"})
    source = await leader.wait_for_status("failing", bad)
    assert source.reason == "web.mill:1:1: unknown word `invalid`"
    assert source.applied == good
    assert leader.live_images == {"web": "ok"}
    assert len(leader.ledger.state.deploys) == 1
    await leader.assert_no_writes(polls=3)

    fixed = repository.commit({"web.mill": "ok again"})
    assert (await leader.wait_for_status("synced", fixed)).reason == ""


async def test_rolled_back_commit_is_quarantined_until_new_commit(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    good = await leader.commit_and_add_source(repository)
    bad = repository.commit({"web.mill": "ill"})
    source = await leader.wait_for_status("failing", bad)
    assert source.reason.startswith(f"{bad[:7]} was rolled back by d-")
    assert source.reason.endswith("web is ill")
    assert (source.applied, source.quarantined) == (good, (bad,))
    await leader.wait_for_polls(3)
    assert leader.executor.requested_commits.count(bad) == 1
    assert leader.live_images == {"web": "ok"}

    await leader.wait_for_status("synced", repository.commit({"web.mill": "ok three"}))
    assert leader.live_images == {"web": "ok three"}


async def test_branch_reset_to_quarantined_commit_fails_without_redeploy(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    bad = await leader.commit_and_add_source(repository, "ill", "failing")
    await leader.wait_for_status("synced", repository.commit({"web.mill": "ok"}))
    git(repository.directory, "reset", "-q", "--hard", bad)
    source = await leader.wait_for_status("failing", bad)
    assert source.reason.startswith(f"{bad[:7]} was rolled back by d-")
    assert leader.executor.requested_commits.count(bad) == 1


async def test_sync_retries_quarantined_commit_only_if_forced(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    bad = await leader.commit_and_add_source(repository, "ill", "failing")
    first = leader.app_source
    await leader.sources.requests.sync_now("app")
    await leader.wait_for_polls(2)
    assert leader.executor.requested_commits == [bad]
    await leader.sources.requests.sync_now("app", SyncOptions(forced=True))
    await leader.wait_until(
        lambda s: (
            s.sources["app"].reason not in ("", first.reason)
            and s.sources["app"].status == "failing"
        )
    )
    assert leader.executor.requested_commits == [bad, bad]


async def test_sync_polls_immediately(leader: LeaderHarness, repository: GitWorkTree) -> None:
    await leader.commit_and_add_source(repository, poll_ms=3_600_000)
    second = repository.commit({"web.mill": "ok two"})
    await leader.sources.requests.sync_now("app")
    assert (await leader.wait_for_status("synced", second)).applied == second


async def test_webhooks_trigger_prompt_poll_and_bursts_are_coalesced(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository, poll_ms=3_600_000)
    polls_before = leader.poll_count
    for number in (2, 3):
        pushed = repository.commit({"web.mill": f"ok {number}"})
        for _ in range(1_000):
            leader.sources.request_poll("app")
        await leader.wait_for_status("synced", pushed)
    assert leader.poll_count - polls_before <= 4


async def test_source_with_running_deploy_has_status_deploying(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    sha = await leader.commit_and_add_source(repository, "slow", "deploying")
    assert leader.app_source.reason == leader.ledger.state.active_deploy
    leader.executor.finish.set()
    assert (await leader.wait_for_status("synced", sha)).applied == sha


async def test_source_waits_for_other_deploy_and_then_continues(
    leader: LeaderHarness, repository: GitWorkTree, tmp_path: Path
) -> None:
    repository.commit({"web.mill": "slow"})
    other = GitWorkTree(tmp_path / "other")
    sha = other.commit({"api.mill": "ok"})
    await leader.add_source(repository.url)
    await leader.wait_for_status("deploying")
    await leader.add_source(other.url, "other", poll_ms=3_600_000)
    source = await leader.wait_for_status("waiting", sha, "other")
    assert source.reason.startswith(f"deploy {leader.ledger.state.active_deploy} is running")
    leader.executor.finish.set()
    await leader.wait_for_status("synced", sha, "other")
    await leader.wait_for_status("synced")
    assert set(leader.live_images) == {"api", "web"}


async def test_waiting_status_is_written_once_despite_retries(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    sha = await leader.commit_and_add_source(repository, "busy", "waiting")
    source = leader.app_source
    await leader.assert_no_writes(polls=4)
    assert len(leader.executor.requested_commits) >= 3
    assert source.reason == "node-1 has no memory left"
    leader.executor.finish.set()
    await leader.wait_for_status("synced", sha)


async def test_commit_without_manifests_is_held_until_allow_empty(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    good = repository.commit({"web.mill": "ok", "README.md": "."})
    await leader.add_source(repository.url)
    await leader.wait_for_status("synced", good)
    empty = repository.commit({"web.mill": None})
    source = await leader.wait_for_status("held", empty)
    assert "--allow-empty" in source.reason
    assert source.applied == good
    await leader.sources.requests.sync_now("app")
    await leader.wait_for_polls(2)
    assert leader.live_images == {"web": "ok"}

    await leader.sources.requests.sync_now("app", SyncOptions(allow_empty=True))
    assert (await leader.wait_for_status("synced", empty)).applied == empty
    assert leader.live_images == {}


async def test_external_failure_is_retried_automatically(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    sha = await leader.commit_and_add_source(repository, "away", "waiting")
    assert leader.app_source.reason == "registry.example.com does not answer"
    leader.executor.finish.set()
    await leader.wait_for_status("synced", sha)


async def test_missing_branch_or_directory_leaves_services_unchanged(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    good = repository.commit({"deploy/web.mill": "ok"})
    await leader.add_source(repository.url, path="/deploy")
    await leader.wait_for_status("synced", good)
    git(repository.directory, "branch", "-m", "main", "other")
    assert (
        await leader.wait_for_status("failing")
    ).reason == "the repository has no branch main; it has other"
    git(repository.directory, "branch", "-m", "other", "main")
    await leader.wait_for_status("synced", good)
    moved = repository.commit({"deploy/web.mill": None, "elsewhere/web.mill": "ok"})
    assert (
        await leader.wait_for_status("failing", moved)
    ).reason == "the commit has no directory /deploy"
    assert leader.live_images == {"web": "ok"}
    await leader.assert_no_writes(polls=3)


async def test_unreachable_source_recovers_without_redeploy(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    good = await leader.commit_and_add_source(repository)
    renamed = repository.directory.with_name("away")
    repository.directory.rename(renamed)
    source = await leader.wait_for_status("unreachable")
    assert (source.applied, source.reason) == (
        good,
        f"{repository.directory} is not a git repository",
    )
    await leader.assert_no_writes(polls=2)
    renamed.rename(repository.directory)
    assert (await leader.wait_for_status("synced", good)).reason == ""
    assert leader.executor.requested_commits == [good]


async def test_malicious_commit_fails_and_services_keep_running(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository)
    (repository.directory / "evil.mill").symlink_to("/etc/shadow")
    bad = repository.commit_all()
    source = await leader.wait_for_status("failing", bad)
    assert "evil.mill is a symlink" in source.reason
    assert leader.live_images == {"web": "ok"}


@pytest.mark.slow
async def test_force_push_over_http_is_deployed_and_recorded(
    leader: LeaderHarness, repository: GitWorkTree, server: GitServer
) -> None:
    first = repository.commit({"web.mill": "ok"})
    old_head = repository.commit({"web.mill": "ok two"})
    await leader.add_source(server.url(repository))
    await leader.wait_for_status("synced", old_head)
    git(repository.directory, "reset", "-q", "--hard", first)
    rewritten = repository.commit({"web.mill": "ok rewritten"})
    source = await leader.wait_for_status("synced", rewritten)
    assert leader.live_images == {"web": "ok rewritten"}
    assert (source.rewritten, source.rewritten_ms > 0) == (old_head, True)
    messages = [
        e.data.message
        for e in leader.ledger.state.events_after(0)
        if isinstance(e.data, ClusterEventData) and e.data.kind == "source_rewritten"
    ]
    assert messages == [f"main does not come from {old_head[:7]} any more"]


@pytest.mark.slow
async def test_credentials_come_from_a_secret_and_stay_out_of_the_log(
    leader: LeaderHarness, repository: GitWorkTree, private_server: GitServer
) -> None:
    sha = repository.commit({"web.mill": "ok"})
    await leader.add_source(private_server.url(repository), secret_ref="forge")
    await leader.wait_for_status("synced", sha)
    await leader.add_source(private_server.url(repository), "gone", secret_ref="nothing")
    source = await leader.wait_for_status("failing", name="gone")
    assert source.reason == (
        "the source's secret nothing does not exist; create it with: mill secret set nothing"
    )
    assert b"s3cret" not in leader.replica.machine.serialize_snapshot()


@pytest.mark.slow
async def test_corrected_secret_triggers_immediate_poll(
    leader: LeaderHarness,
    repository: GitWorkTree,
    private_server: GitServer,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sha = repository.commit({"web.mill": "ok"})
    monkeypatch.setitem(SECRETS, "forge", "ada:wrong")
    await leader.add_source(private_server.url(repository), secret_ref="forge", poll_ms=3_600_000)
    source = await leader.wait_for_status("unreachable")
    assert "does not accept the source's credentials" in source.reason
    monkeypatch.setitem(SECRETS, "forge", "ada:s3cret")
    await leader.ledger.propose_command(c.SetSecret("forge", b"nonce", b"sealed"))
    await leader.wait_for_status("synced", sha)


async def test_removed_source_is_no_longer_polled(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository)
    await leader.ledger.propose_command(c.RemoveSource("app"))
    repository.commit({"web.mill": "ok two"})
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while leader.sources.next_poll_time_ms("app") is not None:
            await asyncio.sleep(0.01)
    with pytest.raises(NotFound):
        await leader.sources.requests.sync_now("app")
    assert leader.live_images == {"web": "ok"}

    await leader.add_source(repository.url)  # the same source starts from scratch
    await leader.wait_for_status("synced", repository.head())
    assert leader.live_images == {"web": "ok two"}


async def test_source_removed_and_added_in_one_batch_starts_from_scratch(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    sha = await leader.commit_and_add_source(repository)
    replacement = Source(name="app", url=repository.url, poll_ms=50)
    for command in (c.RemoveSource("app"), c.PutSource(replacement)):  # no task runs in between
        leader.replica.index += 1
        leader.replica.machine.apply(leader.replica.index, encode_log_entry(LogEntry(0, command)))
    leader.ledger.notify_state_changed(leader.replica.index)
    await leader.wait_for_status("synced", sha)
    assert leader.executor.requested_commits == [sha, sha]


async def test_suspended_source_deploys_nothing_until_resumed(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository)
    await leader.sources.requests.suspend("app")
    repository.commit({"web.mill": "ok two"})
    await leader.wait_for_polls(3)
    assert leader.live_images == {"web": "ok"}
    with pytest.raises(Conflict, match="suspended") as raised:
        await leader.sources.requests.sync_now("app")
    assert raised.value.hint == "resume it with: mill git resume app"
    await leader.sources.requests.resume("app")
    await leader.wait_for_status("synced", repository.head())
    assert leader.live_images == {"web": "ok two"}
    for operation in (
        leader.sources.requests.suspend("nosuch"),
        leader.sources.requests.resume("nosuch"),
    ):
        with pytest.raises(NotFound):
            await operation


async def test_new_leader_corrects_every_source_that_an_old_version_suspended(
    idle_leader: LeaderHarness, repository: GitWorkTree
) -> None:
    repository.commit({"web.mill": "ok"})
    names = ("app", "shop", "wiki")
    for name in names:  # no second poll is due during the test
        await idle_leader.add_source(repository.url, name, status="suspended", poll_ms=3_600_000)
    assert not any(source.suspension for source in idle_leader.ledger.state.sources.values())
    async with running_controller(idle_leader):
        await idle_leader.wait_until(lambda s: all(s.sources[name].suspension for name in names))
    assert idle_leader.live_images == {}


async def test_finishing_deploy_does_not_resume_suspended_source(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    sha = await leader.commit_and_add_source(repository, "slow", "deploying")
    await leader.sources.requests.suspend("app")
    leader.executor.finish.set()
    await leader.wait_until(lambda s: s.sources["app"].applied == sha)
    assert leader.app_source.is_suspended
    await leader.sources.requests.resume("app")
    await leader.wait_for_status("synced", sha)
    assert leader.executor.requested_commits == [sha]


async def test_resumed_source_reports_its_failure_again(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    bad = await leader.commit_and_add_source(repository, "invalid", "failing")
    before = leader.app_source
    await leader.sources.requests.suspend("app")
    await leader.sources.requests.resume("app")
    assert (await leader.wait_for_status("failing", bad)).reason == before.reason


async def test_duplicate_source_name_is_rejected(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.add_source(repository.url)
    with pytest.raises(ProposalRejectedError):
        await leader.add_source(repository.url)

"""With `--checks`, a source deploys the newest commit that has passed, and never an older one."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, ReleaseGates, SourceDeployHold
from reconciler.git.forges.commit_status_reporter import CommitStatusReporter
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from reconciler.ledger.replicated_state import Ledger, StateMachine
from reconciler.plan.releases.next_step import find_branch_head
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.util.clock import FakeClock
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.git.helpers import APPROVAL, at, set_gates, wait_until_gated
from tests.git.leader_harness import SECRETS, LeaderHarness, create_leader, running_controller
from tests.git.small_cluster import InstantReplica, ScriptedExecutor, create_single_node_ledger
from tests.support.fake_forge import FakeForge

pytestmark = pytest.mark.slow

CHECKS = ReleaseGates(checks=("test",))


@pytest.fixture
def leaders(poller: RepositoryPoller) -> Iterator[LeaderHarness]:
    """Return the successive leaders of one cluster, none of which runs yet."""
    ledger, replica = create_single_node_ledger()
    executor = ScriptedExecutor(ledger)
    return (create_leader(ledger, replica, executor, poller) for _ in range(3))


def forge_settings(forge: FakeForge) -> dict[str, Any]:
    return {"forge_kind": forge.kind, "forge_url": forge.url, "forge_secret": "forge"}


async def start_gated(
    leader: LeaderHarness, repository: GitWorkTree, forge: FakeForge, gates: ReleaseGates = CHECKS
) -> str:
    """Deploy a commit whose parent has passed too, then set the gates."""
    forge.report_check(repository.commit({"web.mill": "v0"}), "test", "success")
    running = await leader.commit_and_add_source(repository, "v1", **forge_settings(forge))
    await set_gates(leader, gates)
    return running


async def test_newest_passed_commit_is_deployed_and_an_older_one_never_follows(
    leader: LeaderHarness, repository: GitWorkTree, forge: FakeForge
) -> None:
    running = await start_gated(leader, repository, forge)
    slow, good, bad, untested = (repository.commit({"web.mill": text}) for text in "abcd")
    forge.report_check(untested, "lint", "success")
    await wait_until_gated(leader, untested, "not been reported yet (the forge reports lint)")
    forge.report_check(bad, "test", "failure")
    forge.report_check(good, "test", "success")
    await leader.wait_until(lambda _: leader.app_source.applied == good)
    forge.report_check(slow, "test", "success")
    await leader.sources.requests.sync_now("app")
    await wait_until_gated(leader, untested, "not been reported yet")
    await leader.assert_no_writes(polls=2)
    assert leader.executor.requested_commits == [running, good]


async def test_commit_before_a_rolled_back_one_or_on_a_merged_branch_is_not_deployed(
    leader: LeaderHarness, repository: GitWorkTree, forge: FakeForge
) -> None:
    running = await start_gated(leader, repository, forge)
    earlier, ill = repository.commit({"web.mill": "v2"}), repository.commit({"web.mill": "ill"})
    forge.report_check(ill, "test", "success")
    await leader.wait_for_status("failing", ill)
    forge.report_check(earlier, "test", "success")
    git(repository.directory, "checkout", "-q", "-b", "side")
    forge.report_check(repository.commit({"web.mill": "v3"}), "test", "success")
    git(repository.directory, "checkout", "-q", "main")
    git(repository.directory, "merge", "-q", "--no-ff", "--no-edit", "side")
    await wait_until_gated(leader, repository.head(), "not been reported yet")
    # After a force push, the passed commit before the running one is within reach again.
    git(repository.directory, "reset", "-q", "--hard", f"{running}~")
    await wait_until_gated(leader, repository.commit({"web.mill": "v4"}), "not been reported yet")
    await leader.assert_no_writes(polls=2)
    assert leader.executor.requested_commits == [running, ill]


async def test_earlier_commit_is_approved_across_an_outage_and_a_leader_change(
    leaders: Iterator[LeaderHarness], repository: GitWorkTree, forge: FakeForge
) -> None:
    async with running_controller(leader := next(leaders)):
        await start_gated(leader, repository, forge, replace(CHECKS, approval=True))
        good, head = repository.commit({"web.mill": "v2"}), repository.commit({"README": ""})
        forge.report_check(good, "test", "success")
        await wait_until_gated(leader, good, "is waiting: it needs approval")
        forge.read_error = (502, {})
        await wait_until_gated(leader, good, "HTTP 502")
    forge.read_error = None
    await leader.ledger.propose_command(c.ApproveCommit("app", good, "ada"))
    async with running_controller(leader := next(leaders)):
        await wait_until_gated(leader, head, "needs approval")
        assert leader.app_source.applied == good


@pytest.mark.parametrize("approval", [False, True])
async def test_approved_commit_gives_way_to_a_revert_that_awaits_its_checks(
    leader: LeaderHarness, repository: GitWorkTree, forge: FakeForge, approval: bool
) -> None:
    gates = replace(CHECKS, approval=approval, window="0 0 29 2 *")
    running = await start_gated(leader, repository, forge, gates)
    bad = repository.commit({"web.mill": "v2"})
    forge.report_check(bad, "test", "success")
    await wait_until_gated(leader, bad, "waiting: the deploy window")
    if approval:
        await leader.ledger.propose_command(c.ApproveCommit("app", bad, "ada"))
    revert = repository.commit({"web.mill": "v1"}, f"revert {bad}")
    await leader.wait_until(lambda _: find_branch_head(leader.app_source) == revert)
    await set_gates(leader, replace(gates, window=""))
    await wait_until_gated(leader, revert, "not been reported yet")
    assert leader.app_source.applied == (running if approval else bad)


async def test_after_promotes_the_newest_commit_that_has_passed_its_checks_too(
    leader: LeaderHarness, repository: GitWorkTree, forge: FakeForge
) -> None:
    repository.commit({"staging/canary.mill": "v1", "prod/web.mill": "v1"})
    await leader.add_source(repository.url, "staging", path="/staging")
    commits = []
    for number in range(5):
        commits.append(repository.commit({"prod/web.mill": f"v{number + 2}"}))
        await leader.wait_for_status("synced", commits[-1], "staging")
    gates = replace(CHECKS, after="staging")
    await leader.add_source(repository.url, path="/prod", gates=gates, **forge_settings(forge))
    await wait_until_gated(leader, commits[-1], "not been reported yet")
    forge.report_check(commits[0], "test", "success")
    await leader.wait_until(lambda _: leader.app_source.applied == commits[0])


async def test_earlier_commit_does_not_overtake_the_fix_of_a_resumed_source(
    leader: LeaderHarness, repository: GitWorkTree, forge: FakeForge
) -> None:
    repository.commit({"web.mill": "v1"})
    forge.report_check(repository.commit({"README": ""}), "test", "success")
    fix = repository.commit({"web.mill": "v2"})
    forge.report_check(fix, "test", "pending")
    await leader.add_source(repository.url, gates=CHECKS, resumed=("web",), **forge_settings(forge))
    await wait_until_gated(leader, fix, "check test is pending")
    forge.report_check(fix, "test", "success")
    await leader.wait_for_status("synced", fix)
    assert leader.executor.requested_commits == [fix]


@pytest.mark.parametrize("head_passes", [False, True])
async def test_window_opens_for_the_newest_commit_that_has_passed_by_then(
    poller: RepositoryPoller, repository: GitWorkTree, forge: FakeForge, head_passes: bool
) -> None:
    clock, replica = FakeClock(at("2027-03-26T11:00")), InstantReplica(StateMachine())
    ledger = replica.ledger = Ledger(replica, replica.machine, clock)
    leader = create_leader(ledger, replica, ScriptedExecutor(ledger), poller)
    async with running_controller(leader):
        running = await start_gated(leader, repository, forge, replace(CHECKS, window="* 12 * * *"))
        good, head = (repository.commit({"web.mill": text}) for text in "ab")
        forge.report_check(good, "test", "success")
        await wait_until_gated(leader, good, "is waiting: the deploy window is closed")
        if head_passes:
            forge.report_check(head, "test", "success")
            await wait_until_gated(leader, head, "is waiting: the deploy window is closed")
        clock.advance(3600)
        expected = head if head_passes else good
        await leader.wait_until(lambda _: leader.app_source.applied == expected)
    assert leader.executor.requested_commits == [running, expected]


@pytest.mark.parametrize("resumed_by", ["this version", "0.11.0"])
async def test_rolled_back_commit_does_not_overtake_its_fix_during_or_after_a_hold(
    leader: LeaderHarness,
    repository: GitWorkTree,
    forge: FakeForge,
    resumed_by: str,
) -> None:
    running = await start_gated(leader, repository, forge)
    forge.report_check(bad := repository.commit({"web.mill": "bad"}), "test", "success")
    await leader.wait_for_status("synced", bad)
    hold = SourceDeployHold(source="app", services=("web",), commit=running)
    index = await leader.ledger.propose_command(
        c.StartDeploy(changes=(), origin=DeployTrigger(kind="rollback"), budget_ms=1000, hold=hold)
    )
    for command in (c.CommitDeploy, c.FinishDeploy):
        await leader.ledger.propose_command(command(f"d-{index}"))
    between = repository.commit({"web.mill": "bad, with a feature"})
    forge.report_check(between, "test", "success")
    await leader.wait_for_status("held", between)
    fix = repository.commit({"web.mill": "fix"})
    if resumed_by == "0.11.0":  # which recorded no commit
        await leader.wait_until(lambda _: find_branch_head(leader.app_source) == fix)
        await leader.ledger.propose_command(c.ReleaseSourceHold("app"))
    else:
        await leader.sources.requests.resume("app")
    leader.executor.requested_commits.clear()
    await leader.wait_until(lambda _: leader.app_source.status in ("gated", "synced"))
    assert (leader.app_source.status, leader.app_source.head) == ("gated", fix)
    forge.report_check(fix, "test", "success")
    await leader.wait_for_status("synced", fix)
    assert leader.executor.requested_commits == [fix]


async def test_earlier_commits_are_listed_over_http(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    _, second, third, head = (repository.commit({"web.mill": text}) for text in "abcd")
    location = parse_location(server.url(repository))
    assert await poller.list_earlier_commits(location, "main", head, 2) == (third, second)
    history = await poller.list_commits_between(location, "main", second, head, None)
    assert (history.commits, history.is_complete) == ((head, third), True)


@pytest.mark.parametrize(("kind", "final"), [("github", "error"), ("gitlab", "canceled")])
async def test_replaced_commit_and_that_of_a_removed_source_get_a_final_status(
    leader: LeaderHarness, repository: GitWorkTree, forge: FakeForge, kind: str, final: str
) -> None:
    async def wait_for_forge(commit: str, state: str) -> dict[str, str]:
        async with asyncio.timeout(60):
            while (commit, state, "mill/app") not in forge.statuses:
                await asyncio.sleep(0.01)
        return forge.posts[forge.statuses.index((commit, state, "mill/app"))]

    forge.kind = kind
    reporter = asyncio.create_task(CommitStatusReporter(leader.ledger, SECRETS.get, {}).run())
    try:
        first = await leader.commit_and_add_source(
            repository, "v1", "gated", gates=CHECKS, **forge_settings(forge)
        )
        pending = await wait_for_forge(first, "pending")
        good = repository.commit({"web.mill": "v2"})
        replaced = await wait_for_forge(first, final)
        assert replaced["description"] == f"not deployed: replaced by {good[:7]}"
        if kind == "gitlab":
            assert (pending["ref"], replaced["pipeline_id"]) == ("main", "1")
        head = repository.commit({"web.mill": "v3"})
        await wait_for_forge(head, "pending")
        forge.report_check(good, "test", "success")
        await wait_for_forge(good, "success")
        await wait_until_gated(leader, head, "not been reported yet")
        assert (head, final, "mill/app") not in forge.statuses
        await leader.ledger.propose_command(c.RemoveSource("app"))
        await wait_for_forge(head, final)
    finally:
        reporter.cancel()
        await asyncio.gather(reporter, return_exceptions=True)


async def test_retry_and_no_cache_outlast_a_leader_change_and_are_used_once(
    leaders: Iterator[LeaderHarness], repository: GitWorkTree
) -> None:
    options = SyncOptions(forced=True, no_cache=True)
    async with running_controller(leader := next(leaders)):
        commit = await leader.commit_and_add_source(repository, "ill", "failing")
        await set_gates(leader, APPROVAL)
        await leader.sources.requests.sync_now("app", options)
        await wait_until_gated(leader, commit, "needs approval")
    await leader.ledger.propose_command(c.ApproveCommit("app", commit, "ada"))
    async with running_controller(leader := next(leaders)):
        await leader.wait_for_status("failing", commit)
    async with running_controller(leader := next(leaders)):
        await leader.assert_no_writes(polls=2)
    assert (leader.executor.requested_commits, leader.executor.options) == ([commit] * 2, options)


async def test_no_cache_outlasts_a_leader_change_while_capacity_is_short(
    leaders: Iterator[LeaderHarness], repository: GitWorkTree
) -> None:
    async with running_controller(leader := next(leaders)):
        commit = await leader.commit_and_add_source(repository, "busy", "waiting")
        await leader.sources.requests.sync_now("app", SyncOptions(no_cache=True))
        await leader.wait_until(lambda _: leader.app_source.pending_sync)
    leader.executor.finish.set()
    async with running_controller(leader := next(leaders)):
        await leader.wait_for_status("synced", commit)
    assert leader.executor.options.no_cache
    assert leader.app_source.pending_sync is None

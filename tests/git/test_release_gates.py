"""The source controller deploys a commit only through open gates, with real repositories."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.alarms.source_rules import evaluate_git_source_alarms
from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import (
    decode_backup_contents,
    encode_backup_contents,
    extract_backup_contents,
)
from reconciler.fsm.deploy_receipts import query_receipts
from reconciler.fsm.state_records import DeployTrigger, PreviewSettings, ReleaseGates, Source
from reconciler.git.reader.reader_fork_server import GitForkServer
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from reconciler.git.sources.preview_decisions import RefWithHeadCommit, plan_previews
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError, StateMachine
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.util.clock import FakeClock
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.git.helpers import APPROVAL, BERLIN, OFFICE_HOURS, at, set_gates, wait_until_gated
from tests.git.leader_harness import LeaderHarness, create_leader, running_controller
from tests.git.push_cluster import PushCluster, init_clone
from tests.git.small_cluster import InstantReplica, ScriptedExecutor
from tests.support.fake_forge import running_forge

HOUR_S = 3600


@pytest.fixture
def clock() -> FakeClock:
    """Return a clock at noon on the Friday before summer time starts in Berlin."""
    return FakeClock(at("2027-03-26T11:00"))


@pytest.fixture
async def idle_leader(poller: RepositoryPoller, clock: FakeClock) -> LeaderHarness:
    replica = InstantReplica(StateMachine())
    ledger = replica.ledger = Ledger(replica, replica.machine, clock)
    return create_leader(ledger, replica, ScriptedExecutor(ledger), poller)


async def test_approval_covers_one_commit_and_survives_a_leader_change(
    idle_leader: LeaderHarness, repository: GitWorkTree, poller: RepositoryPoller
) -> None:
    ledger = idle_leader.ledger
    async with running_controller(idle_leader):
        first = await idle_leader.commit_and_add_source(repository, "v1", "gated", gates=APPROVAL)
        await idle_leader.assert_no_writes(polls=2)
    await ledger.propose_command(c.ApproveCommit("app", first, "ada"))
    leader = create_leader(ledger, idle_leader.replica, idle_leader.executor, poller)
    async with running_controller(leader):
        await leader.wait_for_status("synced", first)
        (receipt,), _ = query_receipts(ledger.state, *ledger.state.deploys)
        assert receipt.origin.approved_by == "ada"
        second = repository.commit({"web.mill": "v2"})
        await wait_until_gated(leader, second, f"mill git approve app --commit {second[:7]}")
        await set_gates(leader, None)
        await leader.wait_for_status("synced", second)


async def test_no_sync_option_opens_a_gate_except_a_bypass(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    running = await leader.commit_and_add_source(repository, "v1")
    await set_gates(leader, APPROVAL)
    gated = repository.commit({"web.mill": "v2"})
    await wait_until_gated(leader, gated, "needs approval")
    await leader.sources.requests.sync_now(
        "app", SyncOptions(forced=True, allow_empty=True, no_cache=True)
    )
    await leader.sources.requests.suspend("app")
    await leader.sources.requests.resume("app")
    await wait_until_gated(leader, gated, "needs approval")
    await leader.sources.requests.sync_now("app", SyncOptions(discard_hotfix=True))
    await leader.wait_until(lambda state: len(state.deploys) == 2)
    await wait_until_gated(leader, gated, "needs approval")
    assert leader.executor.requested_commits == [running] * 2
    assert leader.executor.options.discard_hotfix
    await leader.ledger.propose_command(c.BypassReleaseGates("app", gated, "root"))
    await leader.wait_for_status("synced", gated)
    assert [*leader.ledger.state.deploys.values()][-1].origin.gates_bypassed_by == "root"
    await wait_until_gated(leader, repository.commit({"web.mill": "v3"}), "needs approval")


async def test_commit_without_manifests_is_gated_once_the_path_is_corrected(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    commit = repository.commit({"docs/README": "", "deploy/web.mill": "v1"})
    await leader.add_source(repository.url, path="/docs")
    await leader.wait_for_status("synced", commit)
    await set_gates(leader, APPROVAL)
    commit = repository.commit({"deploy/web.mill": "v2"})
    assert (await leader.wait_for_status("synced", commit)).applied == ""
    corrected = Source(name="app", url="", path="/deploy")
    await leader.ledger.propose_command(
        c.UpdateSource(source=corrected, settings=("path",), preview_secret_ref="", summary="path")
    )
    await wait_until_gated(leader, commit, "needs approval")


async def test_lost_image_is_rebuilt_from_the_running_commit_while_a_newer_one_waits(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    running = await leader.commit_and_add_source(repository, "images.mill/web:v1")
    await leader.sources.requests.suspend("app")
    await set_gates(leader, APPROVAL)
    gated = repository.commit({"web.mill": "v2"})
    await leader.sources.requests.resume("app")
    await leader.wait_until(lambda state: len(state.deploys) == 2 and not state.active_deploy)
    await wait_until_gated(leader, gated, "needs approval")
    await leader.assert_no_writes(polls=3)
    assert set(leader.executor.requested_commits) == {running}
    backup = encode_backup_contents(extract_backup_contents(leader.ledger.state))
    restored = decode_backup_contents(backup).sources["app"]
    assert (restored.gates, restored.status, restored.applied) == (APPROVAL, "suspended", running)


async def test_retry_of_a_rolled_back_commit_waits_for_the_gates(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    commit = await leader.commit_and_add_source(repository, "ill", "failing")
    await set_gates(leader, APPROVAL)
    await leader.sources.requests.sync_now("app", SyncOptions(forced=True))
    await wait_until_gated(leader, commit, "needs approval")
    await leader.assert_no_writes(polls=2)
    await leader.ledger.propose_command(c.ApproveCommit("app", commit, "ada"))
    await leader.wait_for_status("failing", commit)
    assert leader.executor.requested_commits == [commit] * 2


async def test_window_opens_by_local_time_after_the_clocks_go_forward(
    leader: LeaderHarness, repository: GitWorkTree, clock: FakeClock
) -> None:
    gates = ReleaseGates(window=OFFICE_HOURS, timezone=BERLIN)
    commit = await leader.commit_and_add_source(repository, "busy", "gated", gates=gates)
    assert leader.app_source.reason.endswith("closed until Mon 2027-03-29 09:00 CEST")
    clock.advance(68 * HOUR_S - 1)
    await leader.assert_no_writes(polls=2)
    clock.advance(1)
    await leader.wait_for_status("waiting", commit)  # for capacity, until the window closes
    clock.advance(7 * HOUR_S)
    await wait_until_gated(leader, commit, "until Tue 2027-03-30 09:00 CEST")
    leader.executor.finish.set()
    clock.advance(17 * HOUR_S)
    await leader.wait_for_status("synced", commit)


async def test_log_rejects_a_deploy_whose_window_closed_during_admission(
    idle_leader: LeaderHarness, repository: GitWorkTree, clock: FakeClock
) -> None:
    gates = ReleaseGates(window="0 11 * * *")
    async with running_controller(idle_leader):
        commit = await idle_leader.commit_and_add_source(repository, "busy", "waiting", gates=gates)

    async def start_deploy(sha: str) -> None:
        origin = DeployTrigger(kind="git", source="app", commit=sha)
        await idle_leader.ledger.propose_command(
            c.StartDeploy(changes=(), origin=origin, budget_ms=1)
        )

    with pytest.raises(ProposalRejectedError, match="release gates"):
        await start_deploy("f" * 40)
    await idle_leader.ledger.propose_command(c.BypassReleaseGates("app", commit, "root"))
    clock.advance(HOUR_S)  # which also outlasts the bypass
    with pytest.raises(ProposalRejectedError, match="release gates"):
        await start_deploy(commit)
    await idle_leader.ledger.propose_command(
        c.StartDeploy(changes=(), origin=DeployTrigger(), budget_ms=1)
    )


async def test_gated_commit_does_not_replace_a_running_build(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository, "builds", "deploying")
    await set_gates(leader, APPROVAL)
    repository.commit({"web.mill": "v2"})
    await leader.assert_no_writes(polls=3)


async def test_checks_keep_the_gate_closed_until_a_rerun_passes(
    leader: LeaderHarness, repository: GitWorkTree, clock: FakeClock
) -> None:
    def list_alarms() -> list[str]:
        return [
            alarm.summary
            for alarm in evaluate_git_source_alarms(leader.ledger.state, clock.wall_ms())
        ]

    with running_forge() as forge:
        commit = await leader.commit_and_add_source(
            repository,
            status="gated",
            gates=ReleaseGates(checks=("test", "lint")),
            forge_kind="github",
            forge_url=forge.url,
            forge_secret="forge",
        )
        assert "check test has not been reported yet" in leader.app_source.reason
        forge.report_check(commit, "lint", "pending")
        forge.report_check(commit, "test", "failure")
        await wait_until_gated(leader, commit, "check test failed, check lint is pending")
        clock.advance(2 * HOUR_S)
        forge.read_error = (502, {})
        forge.report_check(commit, "lint", "success")
        forge.report_check(commit, "test", "success")
        await wait_until_gated(leader, commit, "responded with HTTP 502")
        clock.advance(HOUR_S - 1)
        assert list_alarms() == []
        clock.advance(1)
        assert "cannot read the checks" in list_alarms()[0]
        forge.read_error = None
        await leader.wait_for_status("synced", commit)
        assert list_alarms() == []
        forge.read_error = (429, {"Retry-After": "600"})
        await wait_until_gated(leader, repository.commit({"web.mill": "v2"}), "rate limiting")
        reads = len(forge.reads)
        await leader.sources.requests.sync_now("app")
        await leader.assert_no_writes(polls=3)
        assert len(forge.reads) == reads


@pytest.fixture
async def pipeline(leader: LeaderHarness, repository: GitWorkTree) -> LeaderHarness:
    """Return a leader whose source `app` deploys /prod after `staging` has deployed /staging."""
    commit = repository.commit({"staging/canary.mill": "v1", "prod/web.mill": "v1"})
    url = repository.url
    await leader.add_source(url, "staging", path="/staging")
    await leader.add_source(url, path="/prod", poll_ms=10**7, gates=ReleaseGates(after="staging"))
    await leader.wait_for_status("synced", commit)
    return leader


@pytest.mark.slow
async def test_after_promotes_the_newest_good_commit_instead_of_the_head(
    pipeline: LeaderHarness, repository: GitWorkTree
) -> None:
    await set_gates(pipeline, ReleaseGates(after="staging", approval=True))
    good = repository.commit({"prod/web.mill": "v2"})  # changes nothing on staging
    await pipeline.wait_for_status("synced", good, "staging")
    bad = repository.commit({"staging/canary.mill": "ill", "prod/web.mill": "v3"})
    await pipeline.wait_for_status("failing", bad, "staging")
    await wait_until_gated(pipeline, good, "needs approval")
    await pipeline.ledger.propose_command(c.ApproveCommit("app", good, "ada"))
    await wait_until_gated(pipeline, bad, "it was rolled back on staging")
    assert (pipeline.app_source.applied, pipeline.live_images["web"]) == (good, "v2")
    await pipeline.ledger.propose_command(c.RemoveSource("staging"))
    await wait_until_gated(pipeline, bad, "source staging no longer exists")


@pytest.mark.slow
async def test_after_never_deploys_an_older_or_unmerged_commit(
    pipeline: LeaderHarness, repository: GitWorkTree
) -> None:
    await pipeline.sources.requests.suspend("app")
    older = repository.commit({"prod/web.mill": "v2"})
    await pipeline.wait_for_status("synced", older, "staging")
    await pipeline.sources.requests.suspend("staging")
    urgent = repository.commit({"prod/web.mill": "v3"})
    await pipeline.ledger.propose_command(c.BypassReleaseGates("app", urgent, "root"))
    await pipeline.sources.requests.resume("app")
    await pipeline.wait_for_status("synced", urgent)
    head = repository.commit({"prod/web.mill": "v4"})
    await pipeline.sources.requests.sync_now("app")
    await wait_until_gated(pipeline, head, f"its commit {older[:7]} is not newer than {urgent[:7]}")
    git(repository.directory, "checkout", "-q", "-b", "next")
    unmerged = repository.commit({"staging/canary.mill": "v5", "prod/web.mill": "v5"})
    await pipeline.ledger.propose_command(c.RemoveSource("staging"))
    await pipeline.add_source(repository.url, "staging", path="/staging", branch="next")
    await wait_until_gated(pipeline, head, f"{unmerged[:7]} is not in the history of main")
    assert pipeline.live_images["web"] == "v3"


@pytest.mark.slow
async def test_ancestry_is_checked_over_http(
    poller: RepositoryPoller, repository: GitWorkTree, server: GitServer
) -> None:
    old, new, _ = (repository.commit({"web.mill": text}) for text in "abc")
    location = parse_location(server.url(repository))
    assert await poller.is_ancestor(location, "main", old, new) is True
    assert await poller.is_ancestor(location, "main", new, old) is False


async def test_sources_cannot_wait_for_each_other(idle_leader: LeaderHarness) -> None:
    for name, after in (("a", "b"), ("b", "c"), ("c", "")):
        await idle_leader.add_source("file:///none", name, gates=ReleaseGates(after=after))
    with pytest.raises(ProposalRejectedError, match="c after a after b after c"):
        await set_gates(idle_leader, ReleaseGates(after="a"), "c")


async def test_previews_do_not_inherit_gates(idle_leader: LeaderHarness) -> None:
    source = Source(name="app", url="file:///none", gates=APPROVAL)
    tips = [RefWithHeadCommit("refs/heads/feature", "a" * 40, 0)]
    changes = plan_previews(source, PreviewSettings(host="x"), tips, idle_leader.ledger.state, 0)
    assert [preview.gates for preview, _ in changes.to_create] == [None]


@pytest.mark.slow
async def test_push_succeeds_and_names_the_closed_gate(
    tmp_path: Path, fork_server: GitForkServer
) -> None:
    async with PushCluster(tmp_path / "nodes", 1, fork_server).serving() as cluster:
        await cluster.add_hosted_source("app", gates=APPROVAL)
        clone = await init_clone(tmp_path / "app")
        commit = await clone.commit(web="ok")
        code, output = await clone.git("push", cluster.url("app"), "main")
        assert code == 0, output
        assert f"app is gated: {commit[:7]} is waiting: it needs approval" in output
        assert not cluster.state.deploys
        await cluster.client().post("/v1/sources/app/approve")
        await cluster.wait_until(lambda state: state.sources["app"].applied == commit)


@pytest.mark.slow
async def test_push_names_the_release_that_follows_the_stage(
    tmp_path: Path, fork_server: GitForkServer
) -> None:
    async with PushCluster(tmp_path / "nodes", 1, fork_server).serving() as cluster:
        await cluster.add_hosted_source("staging")
        await cluster.add_hosted_source("app", gates=ReleaseGates(after="staging", approval=True))
        clone = await init_clone(tmp_path / "app")
        commit = await clone.commit(web="ok")
        _, output = await clone.git("push", cluster.url("app"), "main")
        assert f"(afterwards, run: mill git release app --commit {commit[:7]})" in output


@pytest.mark.slow
async def test_push_succeeds_and_names_the_watch_that_finishes_first(
    tmp_path: Path, fork_server: GitForkServer
) -> None:
    async with PushCluster(tmp_path / "nodes", 1, fork_server).serving() as cluster:
        await cluster.add_hosted_source("app")
        await cluster.add_hosted_source("prod", gates=ReleaseGates(after="app"))
        clone = await init_clone(tmp_path / "app")
        commits = []
        for number in range(6):  # the first commit creates the service, and has no watch
            commits.append(await clone.commit(web=f"watched{number}"))
            code, output = await clone.git("push", cluster.url("app"), "main")
            assert code == 0, output
        assert f"app is waiting: the watch of {commits[4][:7]} finishes first" in output
        assert cluster.executor.requested_commits == commits[:5]


@pytest.mark.slow
async def test_push_ends_while_an_earlier_commit_waits_at_the_gates(
    tmp_path: Path, fork_server: GitForkServer
) -> None:
    async with PushCluster(tmp_path / "nodes", 1, fork_server).serving() as cluster:
        await cluster.add_hosted_source("staging")
        await cluster.add_hosted_source("app", gates=ReleaseGates(after="staging", approval=True))
        clone = await init_clone(tmp_path / "app")
        staged = await clone.commit(web="ok")
        await clone.git("push", cluster.url("staging"), "main")
        await cluster.wait_until(lambda state: state.sources["staging"].applied == staged)
        commit = await clone.commit(web="v2")
        code, output = await clone.git("push", cluster.url("app"), "main")
        assert code == 0, output
        assert f"{commit[:7]} is waiting: staging has not deployed it yet" in output
        await cluster.wait_until(lambda state: state.sources["app"].head == staged)

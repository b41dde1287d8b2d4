"""A source keeps polling while it builds, and a newer commit replaces the build."""

from __future__ import annotations

import pytest

from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.sources.cancel_outdated_builds import IMMEDIATE_REPLACEMENTS
from tests.git.git_fixtures import GitWorkTree
from tests.git.leader_harness import LeaderHarness, create_leader, running_controller


async def test_newer_commit_replaces_hanging_build(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository, "builds", "deploying")
    hanging = leader.ledger.state.active_deploy
    fix = repository.commit({"web.mill": "ok"})
    source = await leader.wait_for_status("synced", fix)
    failure = leader.ledger.state.deploys[hanging].failure
    assert failure is not None
    assert f"newer commit {fix[:7]}" in failure.reason
    assert (leader.live_images, source.quarantined) == ({"web": "ok"}, ())


async def test_commit_with_same_inputs_lets_build_continue(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository, "builds", "deploying")
    repository.commit({"README.md": "not an input"})
    await leader.wait_for_polls(3)
    assert [deploy.outcome for deploy in leader.ledger.state.deploys.values()] == ["running"]


async def test_newer_commit_waits_for_deploy_that_is_not_building(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository, "slow", "deploying")
    newer = repository.commit({"web.mill": "ok"})
    await leader.sources.requests.sync_now("app")
    leader.executor.finish.set()
    await leader.wait_for_status("synced", newer)
    assert {deploy.outcome for deploy in leader.ledger.state.deploys.values()} == {"deployed"}


async def test_next_leader_replaces_inherited_hanging_build(
    idle_leader: LeaderHarness, repository: GitWorkTree, poller: RepositoryPoller
) -> None:
    async with running_controller(idle_leader):
        await idle_leader.commit_and_add_source(repository, "builds", "deploying")
    new_leader = create_leader(
        idle_leader.ledger, idle_leader.replica, idle_leader.executor, poller
    )
    async with running_controller(new_leader):
        await new_leader.wait_for_status("synced", repository.commit({"web.mill": "ok"}))
    assert new_leader.live_images == {"web": "ok"}


@pytest.mark.slow
async def test_busy_branch_gets_time_to_finish_a_build(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    await leader.commit_and_add_source(repository, "builds", "deploying")
    for number in range(IMMEDIATE_REPLACEMENTS):
        await leader.wait_for_status("deploying", repository.commit({"api.mill": f"ok {number}"}))
    repository.commit({"api.mill": "ok at last"})
    await leader.sources.requests.sync_now("app")
    # Reading another source proves that there was time to read the commit.
    other = GitWorkTree(repository.directory.parent / "other")
    head = other.commit({"db.mill": "invalid"})
    await leader.add_source(other.url, "other")
    await leader.wait_for_status("failing", head, "other")
    outcomes = [deploy.outcome for deploy in leader.ledger.state.deploys.values()]
    assert outcomes == ["cancelled"] * IMMEDIATE_REPLACEMENTS + ["running"]

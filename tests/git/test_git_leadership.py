"""After a leader change, the new leader completes the previous leader's work exactly once."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, SourceDeployHold
from reconciler.git.reader.repository_poller import RepositoryPoller
from tests.git.git_fixtures import GitWorkTree, git
from tests.git.leader_harness import (
    WAIT_TIMEOUT_S,
    LeaderHarness,
    create_leader,
    running_controller,
)


@pytest.mark.parametrize("text", ["ok", "ill"])
async def test_new_leader_records_outcome_of_previous_leaders_deploy(
    idle_leader: LeaderHarness, repository: GitWorkTree, poller: RepositoryPoller, text: str
) -> None:
    sha = repository.commit({"web.mill": "slow", "api.mill": text})
    async with running_controller(idle_leader):
        await idle_leader.add_source(repository.url)
        await idle_leader.wait_for_status("deploying", sha)
    idle_leader.executor.finish.set()
    await idle_leader.wait_until(lambda s: not s.active_deploy)
    assert idle_leader.ledger.state.sources["app"].status == "deploying"
    new_leader = create_leader(
        idle_leader.ledger, idle_leader.replica, idle_leader.executor, poller
    )
    async with running_controller(new_leader):
        source = await new_leader.wait_for_status("failing" if text == "ill" else "synced", sha)
        await new_leader.wait_for_polls(2)
    assert source.quarantined == ((sha,) if text == "ill" else ())
    assert new_leader.executor.requested_commits == [sha]


async def test_new_leader_waits_for_running_deploy(
    idle_leader: LeaderHarness, repository: GitWorkTree, poller: RepositoryPoller
) -> None:
    sha = repository.commit({"web.mill": "slow"})
    async with running_controller(idle_leader):
        await idle_leader.add_source(repository.url)
        await idle_leader.wait_for_status("deploying", sha)
    new_leader = create_leader(
        idle_leader.ledger, idle_leader.replica, idle_leader.executor, poller
    )
    async with running_controller(new_leader):
        idle_leader.executor.finish.set()
        await new_leader.wait_for_status("synced", sha)
    assert new_leader.executor.requested_commits == [sha]


@pytest.mark.slow
async def test_new_leader_writes_nothing_if_sources_are_unchanged(
    idle_leader: LeaderHarness, repository: GitWorkTree, poller: RepositoryPoller, tmp_path: Path
) -> None:
    texts = {"good": "ok", "bad": "ill", "odd": "invalid", "full": "busy"}
    for name, text in texts.items():
        work_tree = GitWorkTree(tmp_path / name)
        work_tree.commit({f"{name}.mill": text})
    statuses = {"good": "synced", "bad": "failing", "odd": "failing", "full": "waiting"}
    async with running_controller(idle_leader):
        for name in texts:
            await idle_leader.add_source(str(tmp_path / name), name)
        for name, status in statuses.items():
            await idle_leader.wait_for_status(
                status, git(tmp_path / name, "rev-parse", "HEAD"), name
            )
    before = idle_leader.replica.index
    new_leader = create_leader(
        idle_leader.ledger, idle_leader.replica, idle_leader.executor, poller
    )
    async with running_controller(new_leader):
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not all(new_leader.sources.next_poll_time_ms(name) for name in texts):
                await asyncio.sleep(0.01)
    assert new_leader.replica.index == before


async def test_follower_does_not_poll_sources(
    leader: LeaderHarness, repository: GitWorkTree
) -> None:
    leader.replica.is_leader = False
    repository.commit({"web.mill": "ok"})
    await leader.add_source(repository.url)
    await leader.wait_for_polls(3)
    assert leader.executor.requested_commits == []
    leader.replica.is_leader = True
    await leader.wait_for_status("synced")


async def test_new_leader_keeps_hold_until_source_is_resumed(
    idle_leader: LeaderHarness, repository: GitWorkTree, poller: RepositoryPoller
) -> None:
    async with running_controller(idle_leader):
        await idle_leader.commit_and_add_source(repository)
        index = await idle_leader.ledger.propose_command(
            c.StartDeploy(
                changes=(),
                origin=DeployTrigger(kind="rollback"),
                budget_ms=1000,
                hold=SourceDeployHold(source="app", services=("web",)),
            )
        )
        for command in (c.CommitDeploy, c.FinishDeploy):
            await idle_leader.ledger.propose_command(command(f"d-{index}"))
    new_leader = create_leader(
        idle_leader.ledger, idle_leader.replica, idle_leader.executor, poller
    )
    sha = repository.commit({"web.mill": "ok again"})
    async with running_controller(new_leader):
        await new_leader.wait_for_status("held", sha)
        await new_leader.sources.requests.suspend("app")
        await new_leader.sources.requests.resume("app")
        assert (new_leader.app_source.status, new_leader.live_images) == ("held", {"web": "ok"})
        await new_leader.sources.requests.resume("app")
        await new_leader.wait_for_status("synced", sha)
    assert new_leader.live_images == {"web": "ok again"}


async def test_the_next_leader_deploys_the_head_after_a_resume(
    idle_leader: LeaderHarness, repository: GitWorkTree, poller: RepositoryPoller
) -> None:
    async with running_controller(idle_leader):
        sha = await idle_leader.commit_and_add_source(repository)
    index = await idle_leader.ledger.propose_command(
        c.StartDeploy(
            changes=(),
            origin=DeployTrigger(kind="rollback"),
            budget_ms=1000,
            hold=SourceDeployHold(source="app", services=("web",)),
        )
    )
    for command in (c.CommitDeploy, c.FinishDeploy):
        await idle_leader.ledger.propose_command(command(f"d-{index}"))
    await idle_leader.sources.requests.resume(
        "app"
    )  # its loop has ended, so only the log records this
    idle_leader.executor.requested_commits.clear()
    new_leader = create_leader(
        idle_leader.ledger, idle_leader.replica, idle_leader.executor, poller
    )
    async with running_controller(new_leader):
        assert (await new_leader.wait_for_status("synced", sha)).resumed == ()
    executor = idle_leader.executor
    assert (executor.requested_commits, executor.options.rollbacks) == ([sha], ("web",))
    assert not executor.options.discards

"""The preview controller creates and removes previews as the branches of a real
repository change.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.errors import Conflict, Unavailable
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import PreviewSettings, Source
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.sources.preview_controller import PreviewController
from reconciler.git.sources.preview_decisions import make_commit_preview_command
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.git.leader_harness import LeaderHarness
from tests.support.wait import wait_until

PREVIEWS = PreviewSettings(host="p.example.com", max_previews=2)


@pytest.fixture
async def controller(
    idle_leader: LeaderHarness, poller: RepositoryPoller, repository: GitWorkTree
) -> AsyncIterator[PreviewController]:
    """Run a preview controller for the source `app`. Nothing is deployed."""

    async def remove_preview(name: str) -> None:
        await idle_leader.ledger.propose_command(c.EndPreview(name))

    async def start_deploy(_source: Source, _commit: CommitManifests, _options: SyncOptions) -> str:
        return "d-1"

    repository.commit({"web.mill": "ok"})
    await idle_leader.add_source(repository.url)
    await idle_leader.ledger.propose_command(c.SetPreviews("app", PREVIEWS))
    preview_controller = PreviewController(
        idle_leader.ledger,
        poller,
        idle_leader.sources,
        {}.get,
        remove_preview,
        lambda _state: (),
        start_deploy,
    )
    running = asyncio.create_task(preview_controller.run())
    yield preview_controller
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_branch_has_preview_until_it_is_deleted(
    idle_leader: LeaderHarness, controller: PreviewController, repository: GitWorkTree
) -> None:
    git(repository.directory, "branch", "feature/a")
    state = await idle_leader.wait_until(lambda s: s.preview_sources)
    assert (list(state.preview_sources), state.sources["app-feature-a"].branch) == (
        ["app-feature-a"],
        "feature/a",
    )
    git(repository.directory, "branch", "-D", "feature/a")
    await idle_leader.wait_until(lambda s: not s.preview_sources)
    assert list(idle_leader.ledger.state.sources) == ["app"]


async def test_unreachable_repository_removes_no_previews(
    idle_leader: LeaderHarness, controller: PreviewController, repository: GitWorkTree
) -> None:
    git(repository.directory, "branch", "a")
    await idle_leader.wait_until(lambda s: s.preview_sources)
    renamed = repository.directory.with_name("away")
    repository.directory.rename(renamed)
    async with asyncio.timeout(60):
        while not controller.get_waiting_branches_and_error("app")[1]:
            await asyncio.sleep(0.02)
    with pytest.raises(Unavailable) as caught:
        await controller.resolve_refs(idle_leader.ledger.state.sources["app"], ["refs/heads/a"])
    assert caught.value.what in controller.get_waiting_branches_and_error("app")[1]
    assert list(idle_leader.ledger.state.preview_sources) == ["app-a"]
    renamed.rename(repository.directory)
    controller.request_poll("app")
    git(repository.directory, "branch", "-D", "a")
    await idle_leader.wait_until(lambda s: not s.preview_sources)


async def test_commit_preview_is_removed_on_release_or_leader_change(
    idle_leader: LeaderHarness, controller: PreviewController, repository: GitWorkTree
) -> None:
    source, commit = (
        idle_leader.ledger.state.sources["app"],
        CommitManifests(sha="c" * 40, files={}),
    )
    name, _ = await controller.create_commit_preview(source, commit)
    with pytest.raises(Conflict, match=r"commit ccccccc of .* already has a temporary preview"):
        await controller.create_commit_preview(source, commit)
    git(repository.directory, "branch", "a")
    state = await idle_leader.wait_until(lambda s: "app-a" in s.preview_sources)
    assert state.preview_sources.keys() == {"app-a", name}, "no look at branches ends it"
    controller.mark_commit_preview_for_removal(name)
    await controller.create_commit_preview(source, CommitManifests(sha="d" * 40, files={}))
    assert name not in idle_leader.ledger.state.preview_sources, "whoever comes next finds its room"
    await idle_leader.ledger.propose_command(
        make_commit_preview_command(source, "e" * 40)
    )  # left by a previous leader
    controller.request_poll("app")
    await idle_leader.wait_until(lambda s: s.preview_sources.keys() == {"app-a", "app-ddddddd"})


async def test_preview_is_removed_by_user_or_with_its_source(
    idle_leader: LeaderHarness, controller: PreviewController, repository: GitWorkTree
) -> None:
    git(repository.directory, "branch", "a")
    git(repository.directory, "branch", "b")
    git(repository.directory, "branch", "c")
    await idle_leader.wait_until(lambda s: len(s.preview_sources) == PREVIEWS.max_previews)
    head = git(repository.directory, "rev-parse", "a")
    await idle_leader.ledger.propose_command(
        c.RecordPreviewDecision("app", "refs/heads/a", head, False)
    )
    await idle_leader.wait_until(lambda s: set(s.preview_sources) == {"app-b", "app-c"})
    await idle_leader.ledger.propose_command(c.RemoveSource("app"))
    await idle_leader.wait_until(lambda s: not s.preview_sources and not s.sources)
    assert controller.get_waiting_branches_and_error("app") == ((), "")


async def test_running_preview_is_deployed_again_for_a_new_host(
    leader: LeaderHarness, controller: PreviewController, repository: GitWorkTree
) -> None:
    def count_deploys(state: State) -> int:
        return sum(deploy.origin.source == "app-a" for deploy in state.deploys.values())

    git(repository.directory, "checkout", "-q", "-b", "a")
    head = repository.commit({"api.mill": "ok"})
    await leader.wait_until(lambda s: "app-a" in s.sources and s.sources["app-a"].applied == head)
    before = count_deploys(leader.ledger.state)
    await leader.ledger.propose_command(c.SetPreviews("app", PreviewSettings(host="q.example.com")))
    await leader.wait_until(lambda s: count_deploys(s) > before)


@pytest.mark.slow
async def test_branch_gets_no_preview_until_its_age_is_known(
    idle_leader: LeaderHarness,
    controller: PreviewController,
    tmp_path: Path,
    server: GitServer,
) -> None:
    ledger = idle_leader.ledger
    repository = GitWorkTree(tmp_path / "shop")
    repository.commit({"shop.mill": "ok"})
    git(repository.directory, "branch", "a")
    server.refuse = lambda _auth, body: (200, b"overloaded") if b"want " in body else None
    await idle_leader.add_source(server.url(repository), "shop")
    await ledger.propose_command(c.SetPreviews("shop", PreviewSettings(host="q.example.com")))
    await wait_until(lambda: "overloaded" in controller.get_waiting_branches_and_error("shop")[1])
    assert not ledger.state.preview_sources
    server.refuse = lambda *_: None
    controller.request_poll("shop")
    await idle_leader.wait_until(lambda s: "shop-a" in s.preview_sources)

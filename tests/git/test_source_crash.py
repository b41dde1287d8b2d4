"""An unexpected error in the source controller shows in the source's status."""

from __future__ import annotations

import pytest

from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.sources.source_controller import SourceController
from tests.git.git_fixtures import GitServer, GitWorkTree
from tests.git.leader_harness import LeaderHarness, running_controller


@pytest.mark.slow
async def test_unexpected_error_is_recorded_until_a_poll_succeeds(
    idle_leader: LeaderHarness,
    poller: RepositoryPoller,
    repository: GitWorkTree,
    private_server: GitServer,
) -> None:
    secrets: dict[str, str] = {}
    apply = idle_leader.executor.start
    idle_leader.sources = SourceController(
        idle_leader.ledger, poller.poll, apply, secrets.__getitem__
    )
    sha = repository.commit({"web.mill": "ok"})
    async with running_controller(idle_leader):
        await idle_leader.add_source(private_server.url(repository), secret_ref="forge")
        assert "KeyError" in (await idle_leader.wait_for_status("unreachable")).reason
        secrets["forge"] = "ada:s3cret"
        await idle_leader.wait_for_status("synced", sha)

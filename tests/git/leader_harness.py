"""A test harness that runs one leader's source controller on a single-node ledger."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.git.reader.reader_messages import PollResult
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.sources.release_gate_evaluator import ReleaseGateDependencies
from reconciler.git.sources.source_controller import SourceController
from reconciler.git.sources.tag_poller import TagPoller
from reconciler.ledger.replicated_state import Ledger
from tests.git.git_fixtures import GitWorkTree
from tests.git.small_cluster import InstantReplica, ScriptedExecutor, live_service_images

WAIT_TIMEOUT_S = 60
SECRETS = {"forge": "ada:s3cret"}


class LeaderHarness:
    """A leader with a source controller, and helpers to add sources and wait for their status."""

    def __init__(
        self,
        ledger: Ledger,
        replica: InstantReplica,
        executor: ScriptedExecutor,
        sources: SourceController,
    ) -> None:
        self.ledger = ledger
        self.replica = replica
        self.executor = executor
        self.sources = sources
        self.poll_count = 0

    async def add_source(self, url: str, name: str = "app", **fields: object) -> None:
        source = Source(name=name, url=url, poll_ms=50)
        await self.ledger.propose_command(c.PutSource(replace(source, **fields)))

    async def commit_and_add_source(
        self, repository: GitWorkTree, text: str = "ok", status: str = "synced", **fields: object
    ) -> str:
        """Commit `text` as the manifest of `web`, add the source and wait for `status`. Return the
        commit id.
        """
        sha = repository.commit({"web.mill": text})
        await self.add_source(repository.url, **fields)
        await self.wait_for_status(status, sha)
        return sha

    @property
    def app_source(self) -> Source:
        return self.ledger.state.sources["app"]

    @property
    def live_images(self) -> dict[str, str]:
        return live_service_images(self.ledger.state)

    async def wait_until(self, condition: Callable[[State], object]) -> State:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            return await self.ledger.wait_until(lambda state: bool(condition(state)))

    async def wait_for_status(self, status: str, head: str = "", name: str = "app") -> Source:
        """Wait until the source has this status, and this head if one is given, and return the
        source.
        """
        state = await self.wait_until(
            lambda s: s.sources[name].status == status and head in ("", s.sources[name].head)
        )
        return state.sources[name]

    async def wait_for_polls(self, count: int) -> None:
        """Wait for `count` more polls of the source `app`."""
        seen = 0
        last = self.sources.next_poll_time_ms("app")
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while seen < count:
                await asyncio.sleep(0.01)
                if (next_poll_ms := self.sources.next_poll_time_ms("app")) not in (last, None):
                    seen, last = seen + 1, next_poll_ms

    async def assert_no_writes(self, polls: int) -> None:
        before = self.replica.index
        await self.wait_for_polls(polls)
        assert self.replica.index == before


@asynccontextmanager
async def running_controller(harness: LeaderHarness) -> AsyncIterator[None]:
    """Run the source controller, and cancel it on exit as a loss of leadership does."""
    task = asyncio.create_task(harness.sources.run())
    try:
        yield
    finally:
        task.cancel()
        result = (await asyncio.gather(task, return_exceptions=True))[0]
        assert isinstance(result, asyncio.CancelledError), result


def create_leader(
    ledger: Ledger, replica: InstantReplica, executor: ScriptedExecutor, poller: RepositoryPoller
) -> LeaderHarness:
    """Create a leader with no in-memory state, as after an election."""

    async def counting_poll(*args: Any, **kwargs: Any) -> PollResult:
        harness.poll_count += 1
        return await poller.poll(*args, **kwargs)

    harness = LeaderHarness(
        ledger,
        replica,
        executor,
        SourceController(
            ledger,
            counting_poll,
            executor.start,
            SECRETS.get,
            gate_readers=ReleaseGateDependencies(poller, list_commits=poller.list_commits_between),
            tag_poller=TagPoller(ledger, poller),
        ),
    )
    return harness

"""Fixtures for the git tests. Their classes are defined in the neighbouring modules."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from reconciler.git.reader.reader_fork_server import GitForkServer
from reconciler.git.reader.reader_messages import GitReadLimits
from reconciler.git.reader.repository_poller import RepositoryPoller
from tests.git.git_fixtures import DrippingServer, GitServer, GitWorkTree
from tests.git.leader_harness import LeaderHarness, create_leader, running_controller
from tests.git.small_cluster import ScriptedExecutor, create_single_node_ledger


@pytest.fixture(scope="package")
def fork_server() -> Iterator[GitForkServer]:
    """Yield a shared fork server, which takes longer to start than most tests take to run. Each
    test forks its own readers, so tests stay isolated.
    """

    async def start() -> None:
        shared.kill_reader(
            await shared.spawn_reader("heads", GitReadLimits().memory_bytes, cpu_s=0, alarm_s=0)
        )

    shared = GitForkServer(idle_s=math.inf)  # a new process would belong to one test's loop
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        with pytest.MonkeyPatch.context() as patch:
            # Each reader would parse the whole bundle. OpenSSL's directory has the same CAs.
            patch.setenv("SSL_CERT_FILE", os.devnull)
            runner.run(start())
        yield shared
        runner.run(shared.close())


@pytest.fixture
async def poller(fork_server: GitForkServer) -> AsyncIterator[RepositoryPoller]:
    """Yield a poller that reads repositories in real child processes."""
    async with RepositoryPoller(fork_server=fork_server) as running:
        yield running


@pytest.fixture
def repository(tmp_path: Path) -> GitWorkTree:
    """Create an empty repository with the branch main."""
    return GitWorkTree(tmp_path / "app")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[GitServer]:
    """Serve every repository in `tmp_path` over HTTP."""
    with closing(GitServer(tmp_path)) as running:
        yield running


@pytest.fixture
def private_server(tmp_path: Path) -> Iterator[GitServer]:
    """Serve every repository in `tmp_path` over HTTP, requiring the credentials `ada:s3cret`."""
    with closing(GitServer(tmp_path, "ada:s3cret")) as running:
        yield running


@pytest.fixture
def dripping_server() -> Iterator[DrippingServer]:
    """Run an HTTP server that never finishes its response."""
    with closing(DrippingServer()) as running:
        yield running


@pytest.fixture
async def idle_leader(poller: RepositoryPoller) -> LeaderHarness:
    """Create a leader whose source controller is not running yet."""
    ledger, replica = create_single_node_ledger()
    return create_leader(ledger, replica, ScriptedExecutor(ledger), poller)


@pytest.fixture
async def leader(idle_leader: LeaderHarness) -> AsyncIterator[LeaderHarness]:
    """Yield a leader whose source controller is running."""
    async with running_controller(idle_leader):
        yield idle_leader

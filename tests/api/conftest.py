"""Fixtures for clusters of one and two nodes, each node with a real server on a real socket."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager

import httpx
import pytest

from reconciler.executor.leader import cluster_backup
from tests.api.cluster import ApiTestCluster, running_cluster


@pytest.fixture
async def cluster() -> AsyncIterator[ApiTestCluster]:
    async with running_cluster() as running:
        yield running


@pytest.fixture
async def two_nodes() -> AsyncIterator[ApiTestCluster]:
    """Yield a cluster in which node-1 is the leader and node-2 a follower."""
    async with running_cluster(2) as running:
        yield running


@pytest.fixture
async def empty_cluster() -> AsyncIterator[ApiTestCluster]:
    """Yield a second, empty cluster to restore a backup into."""
    async with running_cluster() as running:
        yield running


@pytest.fixture
def api(cluster: ApiTestCluster) -> httpx.AsyncClient:
    return cluster.client()


@pytest.fixture(autouse=True)
def fast_key_derivation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the scrypt cost, which is deliberately a third of a second per passphrase.
    `tests/executor/leader/test_backup.py` tests the real cost.
    """
    monkeypatch.setattr(cluster_backup, "SCRYPT_N", 16)


@contextmanager
def frozen_loop_time() -> Iterator[Callable[[float], None]]:
    """Freeze the event loop's clock and yield a function that advances it by a number of seconds.
    No timeout then expires because the machine is busy.
    """
    loop = asyncio.get_running_loop()
    now_s = loop.time()

    def advance(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: now_s)
        yield advance

"""Clusters of one and two nodes, each node with its own real server on a real socket."""

from __future__ import annotations

from collections.abc import AsyncIterator

import httpx
import pytest

from reconciler.executor import backup
from tests.api.cluster import Cluster, started


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with started() as made:
        yield made


@pytest.fixture
async def pair() -> AsyncIterator[Cluster]:
    """node-1 leads, node-2 follows."""
    async with started(2) as made:
        yield made


@pytest.fixture
async def empty() -> AsyncIterator[Cluster]:
    """Another one, to restore into."""
    async with started() as made:
        yield made


@pytest.fixture
def api(cluster: Cluster) -> httpx.AsyncClient:
    return cluster.client()


@pytest.fixture(autouse=True)
def cheap_passphrases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each costs a third of a second on purpose, which `tests/executor/test_backup.py` pays."""
    monkeypatch.setattr(backup, "SCRYPT_N", 16)

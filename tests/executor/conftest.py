"""Processes shared by all admission tests, which run in the session's event loop."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from tests.executor.admission_harness import AdmissionHarness
from tests.images.registry import local_registry
from tests.plan.cluster import make_three_node_cluster


@pytest.fixture(scope="session")
def admission_registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with local_registry(tmp_path_factory.mktemp("registry")) as url:
        yield url


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def reader() -> AsyncIterator[ParserPool]:
    reading = ParserPool()
    yield reading
    await reading.close()


@pytest.fixture
def harness(reader: ParserPool, admission_registry: str) -> AdmissionHarness:
    return AdmissionHarness(reader, admission_registry, make_three_node_cluster())

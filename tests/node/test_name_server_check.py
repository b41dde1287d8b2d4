"""The name server's check sees through a cache, and accepts a filter."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.node import name_server_check
from reconciler.node.name_server_check import (
    CHECK_INTERVAL_S,
    RECHECK_INTERVAL_S,
    NameServerMonitor,
)

NO_ERROR, SERVER_FAILURE, NO_SUCH_NAME, REFUSED, SILENT = 0, 2, 3, 5, None
ROOT_QUESTION = bytes.fromhex("00 0002 0001")


class CachingResolver(asyncio.DatagramProtocol):
    """A resolver on the loopback interface that repeats every answer, and a node that checks it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cache = {ROOT_QUESTION: NO_ERROR}
        self.upstream_code: int | None = NO_SUCH_NAME
        self.upstream_questions: list[bytes] = []
        self.now_s = 0.0

    async def listen(self, host: str) -> asyncio.DatagramTransport:
        loop = asyncio.get_running_loop()
        self.transport, _ = await loop.create_datagram_endpoint(lambda: self, (host, 0))
        return self.transport

    def datagram_received(self, query: bytes, client: tuple[str, int]) -> None:
        question = query[12:]
        if question not in self.cache:
            self.upstream_questions.append(question)
        code = self.cache.get(question, self.upstream_code)
        if code in (NO_ERROR, NO_SUCH_NAME):
            self.cache[question] = code
        if code is not None:
            self.transport.sendto(query[:2] + bytes([0x81, 0x80 | code]) + query[4:], client)

    def start_agent(self) -> None:
        self.monitor = NameServerMonitor(
            lambda: [self.transport.get_extra_info("sockname")],
            self.directory / "dns-worked",
            lambda: self.now_s,
        )

    async def watch(self, seconds: float, interval_s: float = RECHECK_INTERVAL_S) -> list[str]:
        """Run the checks for a while, and return what they reported at any time."""
        reports = set()
        for _ in range(int(seconds / interval_s)):
            await self.monitor.check()
            reports |= {fault.name for fault in (*self.monitor.faults, *self.monitor.advisories)}
            self.now_s += interval_s
        return sorted(reports)


@pytest.fixture
async def resolver(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[CachingResolver]:
    monkeypatch.setattr(name_server_check, "_TIMEOUT_S", 0.3)
    resolver = CachingResolver(tmp_path)
    with contextlib.closing(await resolver.listen("127.0.0.1")):
        resolver.start_agent()
        yield resolver


@pytest.mark.parametrize("code", [SERVER_FAILURE, SILENT])
async def test_failure_behind_a_cache_is_a_fault_until_it_ends(
    resolver: CachingResolver, code: int | None
) -> None:
    assert await resolver.watch(5) == []
    resolver.upstream_code = code
    assert await resolver.watch(65) == ["dns"]
    assert resolver.monitor.faults
    resolver.upstream_code = NO_SUCH_NAME
    await resolver.watch(60)
    assert not resolver.monitor.faults


async def test_restarted_agent_still_sees_the_failure(resolver: CachingResolver) -> None:
    await resolver.watch(5)
    resolver.upstream_code = SERVER_FAILURE
    resolver.start_agent()
    assert await resolver.watch(10) == ["dns"]


async def test_one_failed_check_is_no_fault(resolver: CachingResolver) -> None:
    await resolver.watch(60)
    resolver.upstream_code = SERVER_FAILURE
    assert await resolver.watch(5) == []
    resolver.upstream_code = NO_SUCH_NAME
    assert await resolver.watch(120) == []


@pytest.mark.parametrize("code", [NO_SUCH_NAME, NO_ERROR, REFUSED, SERVER_FAILURE, SILENT])
async def test_filter_is_no_fault_and_gets_one_query_a_minute(
    resolver: CachingResolver, code: int | None
) -> None:
    resolver.upstream_code = code
    assert await resolver.watch(180, CHECK_INTERVAL_S) == []
    assert len(resolver.upstream_questions) == len(set(resolver.upstream_questions)) == 3


async def test_lasting_failure_gets_one_query_a_minute(resolver: CachingResolver) -> None:
    await resolver.watch(60)
    resolver.upstream_code = SERVER_FAILURE
    await resolver.watch(60)
    resolver.upstream_questions.clear()
    assert await resolver.watch(180) == ["dns"]
    assert len(resolver.upstream_questions) == 3


async def test_filter_that_is_added_later_is_no_fault(resolver: CachingResolver) -> None:
    await resolver.watch(5)
    resolver.upstream_code = REFUSED
    assert await resolver.watch(120) == []
    resolver.upstream_code = SERVER_FAILURE
    with contextlib.closing(await resolver.listen("127.0.0.2")):
        assert await resolver.watch(120) == []

"""Tests that a newer version takes over the DNS process without a lost or wrong response."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import dns.asyncquery
import dns.message
import dns.rcode
import pytest
from structlog.testing import capture_logs

from reconciler.companion.process_launcher import is_companion_process_outdated
from reconciler.edge.dns.control_messages import dns_process_directory
from reconciler.edge.dns.process_control import DnsListenAddress, DnsProcess
from tests.edge.companions import cached_source_tree, companion_pids, read_first_line_and_kill
from tests.edge.dns.process_fixtures import (
    HOST,
    PUBLISHER_SCRIPT,
    FakeUpstreamDns,
    dig_short,
    dns_dir,
    upstream,
    web_zone,
)
from tests.edge.nodes import LoadGenerator
from tests.support.ports import free_port
from tests.support.wait import wait_until
from tests.upgrade.versions import create_next_version, extract_first_release

pytestmark = pytest.mark.slow

__all__ = ["dns_dir", "upstream"]
QUERY_TIMEOUT_S = 30.0


async def start_dns_from_tree(tree: Path, directory: Path, port: int, upstream: str) -> None:
    """Start the DNS process from that source tree, publish a zone, and kill the publisher."""
    assert (
        await read_first_line_and_kill(PUBLISHER_SCRIPT, directory, port, upstream, tree=tree)
        == "published"
    )


async def resolve_once(port: int, name: str) -> list[str]:
    """Send one query without retries, and return the address or the response code."""
    query = dns.message.make_query(name, "A")
    async with asyncio.timeout(QUERY_TIMEOUT_S):
        response = await dns.asyncquery.udp(query, HOST, port=port)
    return [
        response.answer[0][0].to_text() if response.answer else dns.rcode.to_text(response.rcode())
    ]


@pytest.mark.parametrize("version", [extract_first_release, create_next_version])
@pytest.mark.containers
async def test_dns_upgrade_under_load_answers_every_query(
    dns_dir: Path,
    upstream: tuple[str, FakeUpstreamDns],
    tmp_path_factory: pytest.TempPathFactory,
    version: Callable[[Path], Path],
) -> None:
    port = free_port()
    await start_dns_from_tree(
        cached_source_tree(version, tmp_path_factory), dns_dir, port, upstream[0]
    )
    before = companion_pids(dns_dir)
    load = LoadGenerator(*[partial(resolve_once, port, "web.mill")] * 4)
    added = DnsListenAddress(HOST, free_port())
    process = DnsProcess(dns_dir, (DnsListenAddress(HOST, port),), (upstream[0],), (added,))
    try:
        with capture_logs() as logs:
            await process.ensure_running()
            await load.wait_for_results(50)
            assert (companion_pids(dns_dir), process.is_current) == (before, False)
            await process.publish(2, web_zone("10.97.0.9"))
            await wait_until(lambda: len(pids := companion_pids(dns_dir)) == 1 and pids != before)
            await load.wait_for_results(50)
            await process.publish(2, web_zone("10.97.0.9"))  # handled by the successor
        assert [row["event"] for row in logs] == ["dns_process_renewed"]
        assert set(await load.stop()) == {"10.97.0.9"}
        assert process.outdated_reason == ""
        await process.publish(3, web_zone("10.97.0.3"))
        assert await dig_short(port, "+tcp", "web.mill") == "10.97.0.3"
        assert process.is_current
        assert await resolve_once(added.port, "web.mill") == ["10.97.0.3"]
        assert not await is_companion_process_outdated(dns_process_directory(dns_dir)), (
            "the same version would be replaced"
        )
    finally:
        await process.stop()


@pytest.mark.containers
async def test_previous_process_answers_pending_forwarded_queries(
    dns_dir: Path, upstream: tuple[str, FakeUpstreamDns], tmp_path_factory: pytest.TempPathFactory
) -> None:
    port = free_port()
    await start_dns_from_tree(
        cached_source_tree(create_next_version, tmp_path_factory), dns_dir, port, upstream[0]
    )
    before = companion_pids(dns_dir)
    process = DnsProcess(dns_dir, (DnsListenAddress(HOST, port),), (upstream[0],))
    load = LoadGenerator(partial(resolve_once, port, "www.example.com"), interval_s=0.05)
    waiting = asyncio.create_task(resolve_once(port, "silent.example.com"))
    try:
        await wait_until(lambda: "silent.example.com." in dict(upstream[1].udp_queries))
        await process.ensure_running()
        await process.publish(2, web_zone("10.97.0.9"))
        await wait_until(lambda: len(pids := companion_pids(dns_dir)) == 1 and pids != before)
        assert set(await load.stop()) == {"192.0.2.1"}
        assert await waiting == ["SERVFAIL"]
    finally:
        await process.stop()


async def test_failed_successor_is_reported_and_previous_process_keeps_serving(
    dns_dir: Path,
    upstream: tuple[str, FakeUpstreamDns],
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    port = free_port()
    await start_dns_from_tree(
        cached_source_tree(create_next_version, tmp_path_factory), dns_dir, port, upstream[0]
    )
    before = companion_pids(dns_dir)
    process = DnsProcess(dns_dir, (DnsListenAddress(HOST, port),), (upstream[0],))
    try:
        with monkeypatch.context() as broken:
            broken.setattr(sys, "executable", "/bin/false")
            await process.ensure_running()
            await process.publish(2, web_zone("10.97.0.2"))
            await wait_until(lambda: process.outdated_reason)
        assert "cannot start" in process.outdated_reason
        assert companion_pids(dns_dir) == before
        await process.publish(3, web_zone("10.97.0.3"))
        assert await dig_short(port, "web.mill") == "10.97.0.3"
    finally:
        await process.stop()

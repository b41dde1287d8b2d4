"""Tests of the DNS process with `dig`: from the host and from a namespace, over UDP and TCP."""

import asyncio
import os
import re
import signal
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import NamedTuple

import dns.asyncquery
import dns.flags
import dns.message
import pytest

from reconciler.edge.dns.control_messages import DnsZone
from reconciler.edge.dns.process_control import (
    DnsAckTimeoutError,
    DnsBindError,
    DnsListenAddress,
    DnsProcess,
    DnsProcessError,
)
from tests.edge.companions import (
    command_line,
    companion_pids,
    long_node_dir,
    read_first_line_and_kill,
)
from tests.edge.dns.process_fixtures import (
    HOST,
    PUBLISHER_SCRIPT,
    FakeUpstreamDns,
    dig,
    dig_short,
    dns_dir,
    serve_upstream,
    upstream,
    web_zone,
)
from tests.support.ports import free_port
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

__all__ = ["dns_dir", "upstream"]

TIMEOUT_S = 30.0


def dig_status(output: str) -> str:
    match = re.search(r"status: (\w+)", output)
    return match[1] if match else ""


@pytest.fixture(scope="module")
def shared_dns_config(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, int, int]]:
    """Provide the directory, port and upstream port of the DNS process that tests share."""
    directory = long_node_dir(tmp_path_factory.mktemp("dns"))
    yield directory, free_port(), free_port()
    asyncio.run(DnsProcess(directory, ()).stop())
    assert companion_pids(directory) == []


class DnsHarness(NamedTuple):
    process: DnsProcess
    port: int
    directory: Path
    upstream: FakeUpstreamDns


@pytest.fixture
async def dns_harness(shared_dns_config: tuple[Path, int, int]) -> AsyncIterator[DnsHarness]:
    """Attach to the shared DNS process, which may still have another test's zone."""
    directory, port, upstream_port = shared_dns_config
    process = DnsProcess(directory, (DnsListenAddress(HOST, port),), (f"{HOST}:{upstream_port}",))
    async with serve_upstream(upstream_port) as upstream:
        await process.ensure_running()
        yield DnsHarness(process, port, directory, upstream)
        await process.close()


async def test_all_record_types_resolve_over_udp_and_tcp(dns_harness: DnsHarness) -> None:
    process, port = dns_harness.process, dns_harness.port
    await process.publish(7, web_zone("10.97.0.1"))
    for transport in ("+notcp", "+tcp"):
        assert await dig_short(port, transport, "web.mill") == "10.97.0.1"
        assert await dig_short(port, transport, "web-aaaaaa.web.mill") == "10.77.1.5"
        assert (
            await dig_short(port, transport, "_http._tcp.web.mill", "SRV") == "0 0 8080 web.mill."
        )
        assert dig_status(await dig(port, transport, "web.mill", "AAAA")) == "NOERROR"
        assert await dig_short(port, transport, "web.mill", "AAAA") == ""
        assert dig_status(await dig(port, transport, "api.mill")) == "NXDOMAIN"
        assert await dig_short(port, transport, "www.example.com") == "192.0.2.1"


async def test_command_line_does_not_contain_node_directory(dns_harness: DnsHarness) -> None:
    (pid,) = companion_pids(dns_harness.directory)
    assert "node-1" not in command_line(pid)


async def test_before_first_zone_no_query_is_forwarded(
    dns_harness: DnsHarness,
) -> None:
    process, port = dns_harness.process, dns_harness.port
    await process.stop()
    await process.ensure_running()
    assert dig_status(await dig(port, "web.mill")) == "SERVFAIL"
    assert dig_status(await dig(port, "www.example.com")) == "SERVFAIL"
    assert dns_harness.upstream.udp_queries == []


async def test_acknowledged_zone_is_served_immediately(dns_harness: DnsHarness) -> None:
    process, port = dns_harness.process, dns_harness.port
    for index in range(1, 6):
        await process.publish(index, web_zone(f"10.97.0.{index}"))
        assert await dig_short(port, "web.mill") == f"10.97.0.{index}"
    await process.publish(2, web_zone("10.97.0.99"))  # an older index is ignored
    assert await dig_short(port, "web.mill") == "10.97.0.5"


async def test_truncated_upstream_response_is_retried_over_tcp(dns_harness: DnsHarness) -> None:
    output = await dig(dns_harness.port, "big.example.com")
    assert "retrying in TCP mode" in output
    assert "192.0.2.1" in output


async def test_forwarded_queries_use_different_source_ports(dns_harness: DnsHarness) -> None:
    await asyncio.gather(*(dig(dns_harness.port, f"n{number}.example.com") for number in range(5)))
    assert (
        len({port for name, port in dns_harness.upstream.udp_queries if name.startswith("n")}) > 1
    )


async def test_unresponsive_upstream_does_not_block_other_queries(dns_harness: DnsHarness) -> None:
    """`test_handover.py` checks that the query ends with SERVFAIL."""
    process, port = dns_harness.process, dns_harness.port
    await process.publish(1, web_zone("10.97.0.1"))
    silent = dns.message.make_query("silent.example.com", "A")
    waiting = asyncio.create_task(dns.asyncquery.udp(silent, HOST, port=port))
    await wait_until(lambda: dns_harness.upstream.udp_queries)
    assert await dig_short(port, "web.mill") == "10.97.0.1"
    assert not waiting.done()
    waiting.cancel()
    await asyncio.wait([waiting])


async def test_refused_upstream_connection_fails_over_to_next_server(
    dns_dir: Path, upstream: tuple[str, FakeUpstreamDns]
) -> None:
    port = free_port()
    process = DnsProcess(dns_dir, (DnsListenAddress(HOST, port),), (f"{HOST}:1", upstream[0]))
    try:
        await process.ensure_running()
        await process.publish(1, DnsZone())
        assert await dig_short(port, "+notcp", "www.example.com") == "192.0.2.1"
        assert await dig_short(port, "+tcp", "www.example.com") == "192.0.2.1"
    finally:
        await process.stop()


async def test_dns_process_survives_agent_exit_and_is_adopted_by_next_agent(
    dns_dir: Path, upstream: tuple[str, FakeUpstreamDns]
) -> None:
    port = free_port()
    restarted = DnsProcess(dns_dir, (DnsListenAddress(HOST, port),), (upstream[0],))
    try:
        assert (
            await read_first_line_and_kill(PUBLISHER_SCRIPT, dns_dir, port, upstream[0])
            == "published"
        )
        before = companion_pids(dns_dir)
        assert await dig_short(port, "web.mill") == "10.97.0.9"
        await restarted.ensure_running()
        assert await dig_short(port, "web.mill") == "10.97.0.9"
        await restarted.publish(2, web_zone("10.97.0.1"))
        assert await dig_short(port, "web.mill") == "10.97.0.1"
        assert companion_pids(dns_dir) == before
    finally:
        await restarted.stop()


async def test_killed_process_restarts_with_newest_zone(dns_harness: DnsHarness) -> None:
    process, port, directory, _ = dns_harness
    await process.publish(1, web_zone("10.97.0.1"))
    (pid,) = companion_pids(directory)
    os.kill(pid, signal.SIGKILL)
    await wait_until(lambda: companion_pids(directory) not in ([], [pid]))
    async with asyncio.timeout(TIMEOUT_S):
        while await dig_short(port, "web.mill") != "10.97.0.1":
            pass
    await process.publish(2, web_zone("10.97.0.2"))
    assert await dig_short(port, "web.mill") == "10.97.0.2"


async def test_unacknowledged_zone_times_out_and_is_delivered_later(dns_dir: Path) -> None:
    port = free_port()
    process = DnsProcess(dns_dir, (DnsListenAddress(HOST, port),), (f"{HOST}:1",))
    try:
        with pytest.raises(DnsAckTimeoutError, match="index 3"):
            await process.publish(3, web_zone("10.97.0.3"), timeout_s=0.01)
        await process.ensure_running()
        await process.publish(3, web_zone("10.97.0.3"))
        assert await dig_short(port, "web.mill") == "10.97.0.3"
    finally:
        await process.stop()


async def test_changed_listeners_replace_the_process(dns_dir: Path) -> None:
    first, second = free_port(), free_port()
    before = DnsProcess(dns_dir, (DnsListenAddress(HOST, first),), (f"{HOST}:1",))
    after = DnsProcess(dns_dir, (DnsListenAddress(HOST, second),), (f"{HOST}:1",))
    try:
        await before.ensure_running()
        await before.close()
        await after.ensure_running()
        await after.publish(1, web_zone("10.97.0.1"))
        assert await dig_short(second, "web.mill") == "10.97.0.1"
        assert len(companion_pids(dns_dir)) == 1
        with socket.socket() as probe:
            probe.bind((HOST, first))
    finally:
        await after.stop()


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
async def test_address_in_use_raises_bind_error(dns_dir: Path, kind: int) -> None:
    port = free_port()
    with socket.socket(type=kind) as holder:
        holder.bind((HOST, port))
        if kind == socket.SOCK_STREAM:
            holder.listen()
        process = DnsProcess(dns_dir, (DnsListenAddress(HOST, port),))
        with pytest.raises(DnsBindError, match="Address already in use") as caught:
            await process.ensure_running()
    assert caught.value.at == f"{HOST}:{port}"
    assert companion_pids(dns_dir) == []
    await process.ensure_running()  # succeeds once the port is free
    await process.stop()
    await process.stop()


async def test_missing_namespace_raises_bind_error(dns_dir: Path) -> None:
    process = DnsProcess(dns_dir, (DnsListenAddress("10.77.1.1", 53, f"{dns_dir}/none"),))
    with pytest.raises(DnsBindError, match="No such file") as caught:
        await process.ensure_running()
    assert caught.value.at == f"10.77.1.1:53 in {dns_dir}/none"


async def test_uncreatable_directory_raises_process_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DnsProcessError, match="Not a directory"):
        await DnsProcess(tmp_path / "file" / "dns", ()).ensure_running()


@pytest.fixture
def netns() -> Iterator[str]:
    name = f"mill-dns-{os.getpid()}"
    make_namespace(name)
    yield name
    subprocess.run(["ip", "netns", "del", name], check=True)


def make_namespace(name: str) -> None:
    subprocess.run(["ip", "netns", "add", name], check=True)
    subprocess.run(["ip", "-n", name, "link", "set", "lo", "up"], check=True)
    subprocess.run(["ip", "-n", name, "addr", "add", "10.77.1.1/24", "dev", "lo"], check=True)


def remake_namespace(name: str) -> None:
    subprocess.run(["ip", "netns", "del", name], check=True)
    make_namespace(name)


@pytest.mark.containers
async def test_one_process_serves_namespace_and_host(
    dns_dir: Path, upstream: tuple[str, FakeUpstreamDns], netns: str
) -> None:
    port = free_port()
    path = f"/run/netns/{netns}"
    listeners = (DnsListenAddress(HOST, port), DnsListenAddress("10.77.1.1", 53, path))
    process = DnsProcess(dns_dir, listeners, (upstream[0],))
    try:
        await process.ensure_running()
        (pid,) = companion_pids(dns_dir)
        assert command_line(pid).split("\0")[-2] == netns, "ps does not tell whose it is"
        await process.publish(1, web_zone("10.97.0.1"))
        for transport in ("+notcp", "+tcp"):
            assert await dig_short(port, transport, "web.mill") == "10.97.0.1"
            internal = await dig_short(53, transport, "web.mill", server="10.77.1.1", netns=netns)
            assert internal == "10.97.0.1"
            # Forwarded from the host's network, since the namespace has no route out.
            external = await dig_short(
                53, transport, "www.example.com", server="10.77.1.1", netns=netns
            )
            assert external == "192.0.2.1"
    finally:
        await process.stop()


@pytest.mark.containers
async def test_recreated_namespace_is_served_again(dns_dir: Path, netns: str) -> None:
    listener = DnsListenAddress("10.77.1.1", 53, f"/run/netns/{netns}")
    process = DnsProcess(dns_dir, (listener,), (f"{HOST}:1",))
    try:
        await process.ensure_running()
        await process.publish(1, web_zone("10.97.0.1"))
        remake_namespace(netns)
        await process.ensure_running()
        await process.publish(1, web_zone("10.97.0.1"))
        assert await dig_short(53, "web.mill", server="10.77.1.1", netns=netns) == "10.97.0.1"
    finally:
        await process.stop()

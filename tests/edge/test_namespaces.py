"""Tests of Envoy in a node's network namespace: virtual addresses inside, the ingress outside."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.process import EnvoyProcess
from reconciler.edge.envoy.upstreams import HTTP_SOCKET_MARK
from reconciler.edge.envoy.xds import AdsServer
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.peer_reachability import (
    MAX_MISSED_PINGS,
    MonitoredPeer,
    PeerReachabilityMonitor,
    TcpConnectionCounter,
)
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
    VirtualAddress,
    exclude_endpoints_in_networks,
)
from reconciler.edge.spared_replicas import mark_spared_services
from reconciler.net.netns import create_socket_in_namespace
from tests.edge.backends import KeepAliveClient, free_port, next_loopback_address
from tests.edge.raw import read_response
from tests.support.wait import wait_until

pytestmark = [pytest.mark.containers, pytest.mark.slow]

VIP = VirtualAddress("10.97.0.1", 80, "web")
TABLE = EdgeRoutingTable(
    (UpstreamCluster("web", (UpstreamEndpoint("10.77.1.2", 8000),)),),
    (VIP,),
    (HostRoutes("app.example.com", (PathRoute("/", "web"),)),),
)
SERVER_SCRIPT = """
import sys
where, name = sys.argv[1:]
import http.server, json, socketserver
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.do_GET()
    def do_GET(self):
        body = json.dumps({"name": name}).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *_): pass
# HTTPServer would look its own name up first, which takes 10 s where no name server answers.
socketserver.ThreadingTCPServer((where, 8000), Handler).serve_forever()
"""


def run_ip(*args: str, check: bool = True) -> None:
    result = subprocess.run(["ip", *args], check=False, capture_output=True, text=True)
    assert result.returncode == 0 or not check, f"ip {' '.join(args)}: {result.stderr}"


class NamespacePair:
    """A node's namespace, a container's namespace behind it, and a bind mount of the host's."""

    def __init__(self, directory: Path) -> None:
        self.node = f"millt{os.getpid()}n"
        self.container = f"millt{os.getpid()}c"
        self.host = directory / "host"

    def create(self) -> None:
        self.host.touch()
        subprocess.run(["mount", "--bind", "/proc/self/ns/net", self.host], check=True)
        for name in (self.node, self.container):
            run_ip("netns", "add", name)
            run_ip("-n", name, "link", "set", "lo", "up")
        self._connect_namespaces()

    def _connect_namespaces(self) -> None:
        run_ip(
            "-n",
            self.node,
            "link",
            "add",
            "c",
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            self.container,
        )
        run_ip("-n", self.node, "addr", "add", "10.77.1.1/24", "dev", "c")
        run_ip("-n", self.container, "addr", "add", "10.77.1.2/24", "dev", "eth0")
        run_ip("-n", self.node, "link", "set", "c", "up")
        run_ip("-n", self.container, "link", "set", "eth0", "up")
        run_ip("-n", self.container, "route", "add", "default", "via", "10.77.1.1")
        run_ip("-n", self.node, "route", "add", "local", "10.97.0.0/16", "dev", "lo")

    def recreate_node_namespace(self) -> None:
        """Recreate the node's namespace while a running Envoy keeps the old one alive."""
        run_ip("-n", self.node, "link", "del", "c")
        run_ip("netns", "del", self.node)
        run_ip("netns", "add", self.node)
        run_ip("-n", self.node, "link", "set", "lo", "up")
        self._connect_namespaces()

    def remove(self) -> None:
        for name in (self.node, self.container):
            run_ip("netns", "del", name, check=False)
        subprocess.run(["umount", self.host], check=False, capture_output=True)

    @property
    def node_path(self) -> str:
        return f"/run/netns/{self.node}"

    def python_command(self, namespace: str, code: str, *args: str) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{namespace}", sys.executable, "-c", code, *args]

    def unplug_container(self) -> None:
        """Simulate a power failure: the container stops responding, without even a reset."""
        run_ip("-n", self.container, "link", "set", "eth0", "down")

    def plug_container(self) -> None:
        run_ip("-n", self.container, "link", "set", "eth0", "up")
        run_ip("-n", self.container, "route", "replace", "default", "via", "10.77.1.1")


@pytest.fixture
def net(tmp_path: Path) -> Iterator[NamespacePair]:
    net = NamespacePair(tmp_path)
    try:
        net.create()
        yield net
    finally:
        net.remove()


class NamespacedEnvoy:
    """An Envoy in the node's namespace, with its xDS server outside."""

    def __init__(self, directory: Path, net: NamespacePair, ingress: IngressConfig) -> None:
        self.ads, self.envoy = AdsServer(), EnvoyProcess(directory, net.node_path, concurrency=3)
        self.builder, self.ingress = XdsResourceBuilder(ingress), ingress

    async def start(self) -> None:
        resources = self.builder.build(TABLE)
        await self.ads.start(self.envoy.xds_socket, 1, resources)
        await self.envoy.ensure_running()

    async def stop(self) -> None:
        await self.envoy.stop()
        await self.ads.stop()

    def client(self) -> KeepAliveClient:
        return KeepAliveClient(self.ingress.address, self.ingress.http_port, "app.example.com")


@pytest_asyncio.fixture
async def namespaced_envoy(tmp_path: Path, net: NamespacePair) -> AsyncIterator[NamespacedEnvoy]:
    address = next_loopback_address()
    ingress = IngressConfig(address, free_port(address), netns_path=str(net.host))
    instance = NamespacedEnvoy(tmp_path / "edge", net, ingress)
    server = await asyncio.create_subprocess_exec(
        *net.python_command(net.container, SERVER_SCRIPT, "10.77.1.2", "in the container")
    )
    try:
        await instance.start()
        assert (
            await instance.ads.publish_xds_resources(1, instance.builder.build(TABLE), 30)
        ).acked
        yield instance
    finally:
        await instance.stop()
        server.kill()
        await server.wait()


async def first_non_503_response(client: KeepAliveClient) -> tuple[int, str]:
    """Return the first response other than 503, since the container's server starts slowly."""
    async with asyncio.timeout(60):
        while (response := await client.request())[0] == 503:
            client.close()
    return response


async def test_requests_from_outside_and_from_container_reach_service(
    namespaced_envoy: NamespacedEnvoy, net: NamespacePair
) -> None:
    assert await first_non_503_response(namespaced_envoy.client()) == (200, "in the container")
    process = await asyncio.create_subprocess_exec(
        *net.python_command(
            net.container,
            "import urllib.request as u;"
            f"print(u.urlopen('http://{VIP.ip}/', timeout=20).read().decode())",
        ),
        stdout=asyncio.subprocess.PIPE,
    )
    out, _ = await process.communicate()
    assert b"in the container" in out


async def test_connections_are_balanced_evenly_across_workers(
    namespaced_envoy: NamespacedEnvoy,
) -> None:
    clients = [namespaced_envoy.client() for _ in range(6)]
    for client in clients:
        await first_non_503_response(client)
    port = namespaced_envoy.ingress.http_port
    stats = await namespaced_envoy.envoy.admin_request(
        f"/stats?filter=_{port}.worker_.*downstream_cx_active"
    )
    assert [line.rpartition(" ")[2] for line in stats.splitlines()] == ["2", "2", "2"]


async def test_command_line_names_the_node_namespace(
    namespaced_envoy: NamespacedEnvoy, net: NamespacePair
) -> None:
    args = Path(f"/proc/{namespaced_envoy.envoy.pid}/cmdline").read_text().split("\0")
    assert args[args.index("--service-node") + 1] == net.node


async def test_second_envoy_cannot_share_ingress_port(
    namespaced_envoy: NamespacedEnvoy, net: NamespacePair, tmp_path: Path
) -> None:
    other = NamespacedEnvoy(tmp_path / "other", net, namespaced_envoy.ingress)
    try:
        await other.start()
        rejected = await other.ads.publish_xds_resources(
            1, other.builder.build(EdgeRoutingTable()), 30
        )
        assert not rejected.acked
        assert "Address already in use" in rejected.error
    finally:
        await other.stop()


async def test_recreated_namespace_gets_new_envoy_that_serves_traffic(
    namespaced_envoy: NamespacedEnvoy, net: NamespacePair
) -> None:
    assert await first_non_503_response(namespaced_envoy.client()) == (200, "in the container")
    assert await namespaced_envoy.envoy.ensure_running() is False
    before = namespaced_envoy.envoy.pid
    net.recreate_node_namespace()
    assert await namespaced_envoy.envoy.ensure_running() is True
    assert namespaced_envoy.envoy.pid != before
    await namespaced_envoy.envoy.wait_until_ready(30)
    assert (
        await namespaced_envoy.ads.publish_xds_resources(
            2, namespaced_envoy.builder.build(TABLE), 30
        )
    ).acked
    assert await first_non_503_response(namespaced_envoy.client()) == (200, "in the container")


@contextlib.asynccontextmanager
async def monitor_container(
    instance: NamespacedEnvoy, net: NamespacePair, table: EdgeRoutingTable
) -> AsyncIterator[set[str]]:
    """Monitor the container as if it were a node. Add its address to the yielded set to mark it
    down.
    """
    down: set[str] = set()
    publishing: set[asyncio.Task[object]] = set()

    def on_change(unresponsive: frozenset[str]) -> None:
        resources = instance.builder.build(exclude_endpoints_in_networks(table, unresponsive))
        publishing.add(asyncio.create_task(instance.ads.publish_xds_resources(9, resources)))

    monitor = PeerReachabilityMonitor(
        net.node_path,
        lambda: create_socket_in_namespace(
            net.node_path, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP
        ),
        on_change,
    )
    watching = asyncio.create_task(
        monitor.ping_peers_until_cancelled(
            lambda: [MonitoredPeer("10.77.1.2", "10.77.1.2/32", down="10.77.1.2" in down)]
        )
    )
    try:
        async with asyncio.timeout(60):
            while monitor._missed_pings.get("10.77.1.2", -1) < 0:  # no reply yet
                await asyncio.sleep(0.01)
        yield down
    finally:
        watching.cancel()
        await asyncio.wait({watching, *publishing})


async def test_node_without_connections_repeats_only_unanswered_pings(
    net: NamespacePair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The 19 peers are loopback addresses of the node's namespace."""
    monkeypatch.setattr("reconciler.edge.peer_reachability.IDLE_PING_INTERVAL_S", 2.0)
    pings: Counter[str] = Counter()

    class CountingSocket(socket.socket):
        def sendto(self, data: bytes, address: tuple[str, int]) -> int:
            pings[address[0]] += 1
            return super().sendto(data, address)

    def make_socket() -> socket.socket:
        return CountingSocket(
            fileno=create_socket_in_namespace(
                net.node_path, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP
            ).detach()
        )

    healthy, failing = "127.0.0.2", "10.77.9.9"
    run_ip("-n", net.node, "address", "add", failing, "dev", "lo")
    peers = [
        MonitoredPeer(ip, f"{ip}/32") for ip in (failing, *(f"127.0.0.{n}" for n in range(2, 20)))
    ]
    changes: list[frozenset[str]] = []
    with contextlib.closing(TcpConnectionCounter(net.node_path)) as counter:
        monitor = PeerReachabilityMonitor(
            net.node_path,
            make_socket,
            changes.append,
            None,
            lambda: counter.count_established() > 0,
        )
        watching = asyncio.create_task(monitor.ping_peers_until_cancelled(lambda: peers))
        try:
            await wait_until(lambda: pings[failing])
            run_ip("-n", net.node, "address", "del", failing, "dev", "lo")
            await wait_until(lambda: changes)
            assert changes == [{f"{failing}/32"}]
            assert pings[healthy] < pings[failing] - 2
            with (
                create_socket_in_namespace(
                    net.node_path, socket.AF_INET, socket.SOCK_STREAM
                ) as server,
                create_socket_in_namespace(
                    net.node_path, socket.AF_INET, socket.SOCK_STREAM
                ) as client,
            ):
                server.bind((healthy, 0))
                server.listen()
                client.connect(server.getsockname())
                pings.clear()
                await wait_until(lambda: pings[healthy])
                pings.clear()
                await wait_until(lambda: pings[failing] >= 3)
                assert pings[healthy] == pings[failing]
        finally:
            watching.cancel()
            await asyncio.wait({watching})


async def test_first_connection_of_idle_node_starts_pings_before_the_next_round(
    net: NamespacePair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reconciler.edge.peer_reachability.IDLE_PING_INTERVAL_S", 1e9)
    failing = "10.77.9.9"
    run_ip("-n", net.node, "address", "add", failing, "dev", "lo")
    peers = [
        MonitoredPeer(ip, f"{ip}/32") for ip in (failing, *(f"127.0.0.{n}" for n in range(2, 20)))
    ]
    changes: list[frozenset[str]] = []
    has_connections = asyncio.Event()
    monitor = PeerReachabilityMonitor(
        net.node_path,
        lambda: create_socket_in_namespace(
            net.node_path, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP
        ),
        changes.append,
        None,
        has_connections.is_set,
    )
    watching = asyncio.create_task(monitor.ping_peers_until_cancelled(lambda: peers))
    try:
        await wait_until(lambda: monitor._missed_pings.get(failing) == 0, "the first reply")
        run_ip("-n", net.node, "address", "del", failing, "dev", "lo")
        has_connections.set()
        await wait_until(lambda: changes)
        assert changes == [{f"{failing}/32"}]
    finally:
        watching.cancel()
        await asyncio.wait({watching})


async def test_endpoint_on_unreachable_machine_soon_stops_getting_traffic(
    namespaced_envoy: NamespacedEnvoy, net: NamespacePair
) -> None:
    """Nothing resets its idle connections, so requests on them would otherwise hang for minutes."""
    survivor = await asyncio.create_subprocess_exec(
        *net.python_command(net.node, SERVER_SCRIPT, "10.77.1.1", "survivor")
    )
    try:
        both = EdgeRoutingTable(
            (
                UpstreamCluster(
                    "web",
                    (UpstreamEndpoint("10.77.1.1", 8000), UpstreamEndpoint("10.77.1.2", 8000)),
                ),
            ),
            TABLE.addresses,
            TABLE.hosts,
        )
        assert (
            await namespaced_envoy.ads.publish_xds_resources(
                2, namespaced_envoy.builder.build(both), 30
            )
        ).acked
        clients = [namespaced_envoy.client() for _ in range(8)]
        names: set[str] = set()
        async with monitor_container(namespaced_envoy, net, both), asyncio.timeout(60):
            while names != {"in the container", "survivor"}:
                names |= {(await first_non_503_response(client))[1] for client in clients}
            net.unplug_container()
            loop = asyncio.get_running_loop()
            # The first round may wait for the dead endpoint and fail a POST; GETs are retried.
            started_at = loop.time()
            first = await asyncio.gather(
                *(c.request("POST" if n % 2 else "GET") for n, c in enumerate(clients))
            )
            elapsed_s = loop.time() - started_at
            assert {response for n, response in enumerate(first) if n % 2 == 0} == {
                (200, "survivor")
            }
            second = [await client.request("POST") for client in clients for _ in range(5)]
        assert set(second) == {(200, "survivor")}
        assert elapsed_s < 20, elapsed_s  # ten times the expected time; minutes without the monitor
    finally:
        survivor.kill()
        await survivor.wait()


async def test_vip_connection_survives_outage_and_closes_when_node_is_down(
    namespaced_envoy: NamespacedEnvoy, net: NamespacePair
) -> None:
    """Like a database connection, it is idle and cannot be retried."""
    client = namespaced_envoy.client()
    assert await first_non_503_response(client) == (200, "in the container")
    request = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n"
    async with monitor_container(namespaced_envoy, net, TABLE) as down, asyncio.timeout(60):
        conn = await asyncio.to_thread(
            create_socket_in_namespace, net.node_path, socket.AF_INET, socket.SOCK_STREAM
        )
        conn.connect((VIP.ip, VIP.port))
        reader, writer = await asyncio.open_connection(sock=conn)
        writer.write(request)
        assert b"in the container" in (await read_response(reader)).body
        net.unplug_container()
        assert (await client.request("POST"))[0] == 503  # HTTP connections have been closed by now
        writer.write(request)
        net.plug_container()
        assert b"in the container" in (await read_response(reader)).body
        net.unplug_container()
        down.add("10.77.1.2")
        assert await reader.read() == b""
        writer.close()


async def test_requests_are_aborted_only_after_the_edge_avoids_the_dead_peers(
    net: NamespacePair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A GET is retried only once, so that retry must not go to another dead peer."""
    monkeypatch.setattr("reconciler.edge.peer_reachability.REROUTE_TIMEOUT_S", 1e9)
    failing = "10.77.9.9"
    run_ip("-n", net.node, "address", "add", failing, "dev", "lo")
    rerouted = asyncio.Event()
    monitor = PeerReachabilityMonitor(
        net.node_path,
        lambda: create_socket_in_namespace(
            net.node_path, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP
        ),
        lambda _: None,
        wait_until_rerouted=rerouted.wait,
    )
    peers = [MonitoredPeer(failing, f"{failing}/32")]
    with (
        create_socket_in_namespace(net.node_path, socket.AF_INET, socket.SOCK_STREAM) as server,
        create_socket_in_namespace(net.node_path, socket.AF_INET, socket.SOCK_STREAM) as client,
    ):
        server.bind((failing, 0))
        server.listen()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, HTTP_SOCKET_MARK)
        client.connect(server.getsockname())
        watching = asyncio.create_task(monitor.ping_peers_until_cancelled(lambda: peers))
        try:
            await wait_until(lambda: monitor._missed_pings.get(failing) in (0, 1), "a reply")
            run_ip("-n", net.node, "address", "del", failing, "dev", "lo")
            await wait_until(lambda: monitor._missed_pings[failing] > MAX_MISSED_PINGS + 3)
            assert client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0
            rerouted.set()
            await wait_until(lambda: client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        finally:
            watching.cancel()
            await asyncio.wait({watching})


@pytest.mark.parametrize("dead_peer_leaves", [False, True])
async def test_connections_to_a_peer_that_has_recovered_stay_open(
    net: NamespacePair, monkeypatch: pytest.MonkeyPatch, dead_peer_leaves: bool
) -> None:
    """New requests go to a peer as soon as it replies, which may be before a pending abort."""
    monkeypatch.setattr("reconciler.edge.peer_reachability.REROUTE_TIMEOUT_S", 1e9)
    recovering, dead = addresses = "10.77.9.8", "10.77.9.9"  # aborted in this order
    peers = [MonitoredPeer(ip, f"{ip}/32") for ip in addresses]
    changes, rerouted, clients = [], asyncio.Event(), {}

    def open_socket(*kind):
        return create_socket_in_namespace(net.node_path, socket.AF_INET, *kind)

    monitor = PeerReachabilityMonitor(
        net.node_path,
        lambda: open_socket(socket.SOCK_RAW, socket.IPPROTO_ICMP),
        changes.append,
        wait_until_rerouted=rerouted.wait,
    )
    with contextlib.ExitStack() as stack:
        for ip in addresses:
            run_ip("-n", net.node, "address", "add", ip, "dev", "lo")
            server = stack.enter_context(open_socket(socket.SOCK_STREAM))
            server.bind((ip, 0))
            server.listen()
            clients[ip] = stack.enter_context(open_socket(socket.SOCK_STREAM))
            clients[ip].setsockopt(socket.SOL_SOCKET, socket.SO_MARK, HTTP_SOCKET_MARK)
            clients[ip].connect(server.getsockname())
        watching = asyncio.create_task(monitor.ping_peers_until_cancelled(lambda: peers))
        try:
            await wait_until(lambda: monitor._missed_pings.get(dead) in (0, 1), "a reply")
            for ip in addresses:
                run_ip("-n", net.node, "address", "del", ip, "dev", "lo")
            await wait_until(lambda: changes and len(changes[-1]) == 2, "two silent peers")
            if dead_peer_leaves:
                peers.pop()
            run_ip("-n", net.node, "address", "add", recovering, "dev", "lo")
            await wait_until(lambda: f"{recovering}/32" not in changes[-1], "the recovery")
            rerouted.set()
            await wait_until(lambda: clients[dead].getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
            assert clients[recovering].getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0
        finally:
            watching.cancel()
            await asyncio.wait({watching})


@pytest.mark.parametrize("is_marked_down", [False, True])
async def test_only_replica_keeps_its_connection_longer_than_its_neighbour(
    net: NamespacePair, monkeypatch: pytest.MonkeyPatch, is_marked_down: bool
) -> None:
    monkeypatch.setattr("reconciler.edge.peer_reachability.PING_INTERVAL_S", 0.1)
    node, only, replicated = "10.77.9.1", "10.77.9.2", "10.77.9.3"
    peers = [MonitoredPeer(node, "10.77.9.0/24")]
    upstreams = [
        UpstreamCluster("shop", (UpstreamEndpoint(only, 80),)),
        UpstreamCluster(
            "web", (UpstreamEndpoint(replicated, 80), UpstreamEndpoint("10.77.1.2", 80))
        ),
    ]
    clients = {}

    def open_socket(*kind):
        return create_socket_in_namespace(net.node_path, socket.AF_INET, *kind)

    def is_aborted(ip: str) -> bool:
        return bool(clients[ip].getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))

    monitor = PeerReachabilityMonitor(
        net.node_path,
        lambda: open_socket(socket.SOCK_RAW, socket.IPPROTO_ICMP),
        lambda _: None,
        list_upstreams=lambda: upstreams,
    )
    with contextlib.ExitStack() as stack:
        for ip in (node, only, replicated):
            run_ip("-n", net.node, "address", "add", ip, "dev", "lo")
            server = stack.enter_context(open_socket(socket.SOCK_STREAM))
            server.bind((ip, 0))
            server.listen()
            clients[ip] = stack.enter_context(open_socket(socket.SOCK_STREAM))
            clients[ip].setsockopt(socket.SOL_SOCKET, socket.SO_MARK, HTTP_SOCKET_MARK)
            clients[ip].connect(server.getsockname())
        watching = asyncio.create_task(monitor.ping_peers_until_cancelled(lambda: peers))
        try:
            await wait_until(lambda: monitor.responsive, "a reply")
            run_ip("-n", net.node, "address", "del", node, "dev", "lo")
            await wait_until(lambda: is_aborted(replicated))
            assert not is_aborted(only)
            if is_marked_down:
                peers[0] = peers[0]._replace(down=True)
                upstreams[0] = UpstreamCluster("shop")
            await wait_until(lambda: is_aborted(only))
            assert monitor._missed_pings[node] > 60
        finally:
            watching.cancel()
            await asyncio.wait({watching})


async def test_new_requests_to_a_spared_service_outlast_the_connect_timeout(
    namespaced_envoy: NamespacedEnvoy, net: NamespacePair
) -> None:
    async def publish(*spared: str) -> None:
        resources = namespaced_envoy.builder.build(mark_spared_services(TABLE, set(spared)))
        assert (await namespaced_envoy.ads.publish_xds_resources(2, resources, 30)).acked

    await first_non_503_response(namespaced_envoy.client())
    rules = "add table ip pause; add chain ip pause in { type filter hook input priority 0; "
    run_ip("netns", "exec", net.container, "nft", rules + "policy drop; }")
    requests = []
    for number in range(52):  # 13 s
        method = "POST" if number % 2 else "GET"
        requests.append(asyncio.create_task(namespaced_envoy.client().request(method)))
        await asyncio.wait(requests, timeout=0.25)
        if number == MAX_MISSED_PINGS:
            await publish("web")
    run_ip("netns", "exec", net.container, "nft", "delete table ip pause")
    await publish()
    assert set(await asyncio.gather(*requests)) == {(200, "in the container")}


async def test_monitor_finds_the_size_above_which_packets_are_dropped(
    net: NamespacePair, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("peer_reachability.PING", "peer_reachability.RETRY", "packet_size_probes.RETRY"):
        monkeypatch.setattr(f"reconciler.edge.{name}_INTERVAL_S", 0.01)
    run_ip("-n", net.node, "link", "set", "lo", "mtu", "1420")
    rules = (
        "add table ip narrow; add chain ip narrow in { type filter hook input priority 0; }; "
        "add rule ip narrow in ip daddr 127.0.0.2 ip length > 1377 drop"
    )
    run_ip("netns", "exec", net.node, "nft", rules)
    monitor = PeerReachabilityMonitor(
        net.node_path,
        lambda: create_socket_in_namespace(
            net.node_path, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP
        ),
        lambda _: None,
        full_size_device="lo",
    )
    peers = [MonitoredPeer(ip, f"{ip}/32") for ip in ("127.0.0.2", "127.0.0.3")]
    watching = asyncio.create_task(monitor.ping_peers_until_cancelled(lambda: peers))
    try:
        async with asyncio.timeout(60):
            while not monitor.size_limits:
                await asyncio.sleep(0.01)
            assert monitor.size_limits == {"127.0.0.2": 1377}
            run_ip("-n", net.node, "link", "set", "lo", "mtu", "1377")
            while monitor.size_limits:
                await asyncio.sleep(0.01)
    finally:
        watching.cancel()
        await asyncio.wait({watching})
        run_ip("netns", "exec", net.node, "nft", "delete table ip narrow")
        run_ip("-n", net.node, "link", "set", "lo", "mtu", "65536")

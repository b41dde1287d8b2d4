"""One node with Pebble behind a TCP balancer, and visitors of its customers' domains."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import ssl
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from pathlib import Path

import dns.message
import dns.rrset

from reconciler.edge.envoy.supervisor import MAX_HTTP3_DELAY_S
from reconciler.executor.containerd.cgroups import CGROUP_ROOT, limit_total_memory, remove_cgroup
from reconciler.net.netns import run_in_namespace
from tests.edge.http3 import connect_http3
from tests.edge.nodes import RequestFunction
from tests.edge.raw import read_response
from tests.machines.cluster import LabCluster, read_command_line
from tests.support.pebble import Pebble

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
REQUEST_TIMEOUT_S = 30
CONTAINER_MB = 64
HAPROXY = """
global
  nbthread 1
  maxconn 1000
defaults
  mode tcp
  retries 0
  timeout connect 30s
  timeout client 1h
  timeout server 1h
listen http
  bind :80
  server node NODE:80 send-proxy-v2
listen https
  bind :443
  server node NODE:443 send-proxy-v2
"""


class CustomerDomains:
    """An app with a route for each customer. Its coroutines must run in the hub's network."""

    def __init__(self, machines: LabCluster) -> None:
        self.machines = machines
        self.balancer = f"{machines.lab.subnet}.254"
        self.node = machines.lab.machine(1)
        self.pebble = Pebble(machines.directory, 80, self.balancer)
        self.hosts: list[str] = []
        """The hosts that have been served with their certificate, and must stay so."""

    def run(self, scenario: Callable[[], Coroutine[None, None, None]]) -> None:
        """Start the balancer and the certificate authority, and run the scenario on the hub."""
        lab = self.machines.lab
        directory = self.machines.directory
        lab.answer_dns = self._answer_dns
        config = HAPROXY.replace("NODE", self.node.address)
        if "MILL_PROXY_PROTOCOL_FROM" not in os.environ:
            config = config.replace("send-proxy-v2", "")
        (directory / "haproxy.cfg").write_text(config)
        lab.spawn(
            0, ["haproxy", "-db", "-f", f"{directory}/haproxy.cfg"], directory / "haproxy.log"
        )
        (directory / "pebble.pem").write_text(self.pebble.root)
        with contextlib.closing(self.pebble):
            run_in_namespace(Path(self.node.netns), self.pebble.start)
            self.root = run_in_namespace(Path(self.node.netns), self.pebble.issuing_root_pem)
            self.trust = ssl.create_default_context(cadata=self.root)
            self.machines.mill(
                1,
                *("certificates", "set", self.pebble.directory, "--public-ip", self.balancer),
                *(
                    "--ca-file",
                    f"{directory}/pebble.pem",
                    "--email",
                    "a@example.com",
                    "--agree-tos",
                ),
            )
            run_in_namespace(Path(lab.machine(0).netns), lambda: asyncio.run(scenario()))

    def _answer_dns(self, _number: int, wire: bytes) -> bytes:
        response = dns.message.make_response(dns.message.from_wire(wire))
        (question,) = response.question
        if question.rdtype.name == "A":
            response.answer.append(dns.rrset.from_text(question.name, 0, "IN", "A", self.balancer))
        return response.to_wire()

    async def deploy(self, count: int, version: str = "v1") -> None:
        """Deploy the app with `count` domains, and wait until each has its certificate."""
        hosts = [f"customer-{number:03}.test" for number in range(count)]
        routes = "\n".join(f'route "{host}" {{ tls = true }}' for host in hosts)
        manifest = f"""service "web" {{
          image = "REG/web:{version}"; port = 3000; cpu = 0.5; memory = "{CONTAINER_MB}M"
          route "plain" {{ }}
          {routes}
        }}
        service "admin" {{
          image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "{CONTAINER_MB}M"
          route "{hosts[0]}" {{ tls = true; path = "/admin"; allow = ["192.0.2.1"] }}
        }}"""
        await asyncio.to_thread(self.machines.deploy_successfully, 1, manifest)
        for host in hosts[len(self.hosts) :]:
            async with asyncio.timeout(300):
                while not await self._has_certificate(host):
                    await asyncio.sleep(0.5)
            self.hosts.append(host)
        print(f"{count} domains: Envoy's peak is {self.read_envoy_mb('VmHWM')} MB", flush=True)

    async def _has_certificate(self, host: str) -> bool:
        try:
            await self.get(host)
        except ssl.SSLCertVerificationError:
            return False
        return True

    def connect(self, host: str) -> Awaitable[Streams]:
        if host == "plain":
            return asyncio.open_connection(self.balancer, 80)
        return asyncio.open_connection(self.balancer, 443, ssl=self.trust, server_hostname=host)

    async def get(self, host: str, path: str = "/", kept: list[Streams] | None = None) -> str:
        """Return the app's version, or else the status. `kept` holds a connection for reuse."""
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            reader, writer = kept.pop() if kept else await self.connect(host)
            writer.write(f"GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n".encode())
            response = await read_response(reader)
        if kept is None or response.headers.get("connection") == "close":
            writer.transport.abort()
        else:
            kept.append((reader, writer))
        return _describe_response(response.status, response.body)

    async def get_by_http3(self, host: str) -> str:
        """Send a request to the node itself, because the balancer passes on only TCP."""
        async with (
            asyncio.timeout(REQUEST_TIMEOUT_S),
            connect_http3(self.node.address, 443, host, self.root.encode()) as client,
        ):
            response = await client.request(host)
        return _describe_response(response.status, response.body)

    async def wait_for_http3(self, host: str) -> None:
        """Wait until HTTP/3 has a new host's certificate, which it loads later than TCP does."""
        started_s = time.monotonic()
        async with asyncio.timeout(4 * MAX_HTTP3_DELAY_S):
            while True:
                with contextlib.suppress(ConnectionError):
                    await self.get_by_http3(host)
                    break
                await asyncio.sleep(0.5)
        print(f"HTTP/3 served {host} after {time.monotonic() - started_s:.0f} s", flush=True)

    def list_visitors(self) -> list[RequestFunction]:
        """Return clients that never retry: with new and kept connections, and with HTTP/3."""
        connections: dict[str, list[Streams]] = {"plain": [], self.hosts[0]: []}
        turn = 0

        async def visit_each_host() -> list[str]:
            nonlocal turn
            turn += 1
            return [await self.get(self.hosts[turn % len(self.hosts)])]

        async def reuse_connections() -> list[str]:
            return [await self.get(host, kept=kept) for host, kept in connections.items()]

        async def use_http3() -> list[str]:
            return [await self.get_by_http3(self.hosts[0])]

        async def visit_protected_path() -> list[str]:
            result = await self.get(self.hosts[0], "/%61dmin")  # Only a script recognizes it.
            return [] if result in ("307", "403") else [f"protected path: {result}"]

        return [visit_each_host, reuse_connections, use_http3, visit_protected_path]

    async def open_websocket(self, host: str) -> Streams:
        reader, writer = await self.connect(host)
        writer.write(
            f"GET / HTTP/1.1\r\nhost: {host}\r\nupgrade: websocket\r\nconnection: upgrade\r\n"
            f"sec-websocket-version: 13\r\nsec-websocket-key: {'A' * 22}==\r\n\r\n".encode()
        )
        assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
        return reader, writer

    def find_envoy_pid(self) -> int:
        pids = self.machines.processes(1)
        (pid,) = (pid for pid in pids if "envoy -c envoy.json" in read_command_line(pid))
        return pid

    def read_envoy_mb(self, field: str) -> int:
        status = Path(f"/proc/{self.find_envoy_pid()}/status").read_text()
        return int(status.partition(f"{field}:")[2].split()[0]) // 1000


def _describe_response(status: int, body: bytes) -> str:
    version = re.search(r"=(v\d) ", body.decode())
    return version[1] if version and status == 200 else str(status)


@contextlib.contextmanager
def limit_node_memory(machines: LabCluster, limit_mb: int) -> Iterator[str]:
    """Start node 1's agent and daemons in a cgroup with this limit, and yield its name."""
    name = machines.lab.machine(1).name
    is_v1 = (CGROUP_ROOT / "memory").is_dir()
    directory = CGROUP_ROOT / "memory" / name if is_v1 else CGROUP_ROOT / name
    directory.mkdir()
    try:
        limit_total_memory(name, limit_mb * 1_000_000)
        (directory / ("memory.swappiness" if is_v1 else "memory.swap.max")).write_text("0")
        machines.agent_prefix = [
            "sh",
            "-c",
            'echo $$ >"$0/cgroup.procs" && exec "$@"',
            str(directory),
        ]
        yield name
    finally:
        machines.tear_down()
        remove_cgroup(name)

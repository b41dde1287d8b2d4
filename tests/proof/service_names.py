"""Call a service by its name through everything that can happen to it, and with many short
connections, on three machines with WireGuard: `make soak PARTS=service-names`.
"""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from reconciler.net.bypass_connections import list_bypass_connections
from reconciler.net.netns import create_socket_in_namespace, run_in_namespace
from tests.end_to_end.service_callers import ServiceCaller, send_request
from tests.machines.cluster import LabCluster, LabClusterFactory
from tests.machines.conftest import images, make_machines
from tests.net.tcp_counters import count_repeated_syns

__all__ = ["images", "make_machines"]

MANIFEST = """
service "db" {
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"; network = "shop"
  strategy = "%s"; stop_timeout = "3s"
  env { %s }
}
service "caller" {
  image = "REG/api:v1"; port = 8080; cpu = 0.1; memory = "64M"; network = "shop"; replicas = 6
}
"""
DECLARED_PORT, UNDECLARED_PORT = 3000, 9001
CONNECTIONS_PER_CALLER = 1500
"""With two callers, about 140 translated ports come up twice."""


class ServiceNameCluster:
    """A cluster with the service `db`, and two callers on each machine."""

    def __init__(self, machines: LabCluster) -> None:
        self.machines = machines
        machines.form_cluster(3)
        machines.deploy_successfully(1, MANIFEST % ("recreate", 'STEP = "first"'))
        self.layouts = {
            number: machines.installation(number).load_config().network_layout
            for number in (1, 2, 3)
        }
        self.neighbors: dict[int, list[ServiceCaller]] = {number: [] for number in self.layouts}
        for alloc, number in self.find_replicas("caller").items():
            caller = ServiceCaller.resolve(self.layouts[number], alloc, "db.mill", DECLARED_PORT)
            self.neighbors[number].append(caller)
        self.callers = {number: first for number, (first, _) in self.neighbors.items()}

    def find_replicas(self, service: str, via: int = 1) -> dict[str, int]:
        """Return the machine of each healthy allocation of a service."""
        return {
            alloc: int(row["node"].removeprefix("node-"))
            for alloc, row in self.machines.allocations(via).items()
            if (row["service"], row["status"]) == (service, "healthy")
        }

    def bypasses_envoy(self, number: int) -> bool:
        """Return True if a new connection from a machine's caller is forwarded by the kernel."""
        try:
            with closing(self.callers[number].connect()) as connection:
                client = connection.sock.getsockname()
                flows = list_bypass_connections(self.layouts[number])
                return client in {flow.client for flow in flows} and send_request(connection) == 200
        except OSError:
            return False

    def wait_for_bypass(self, *numbers: int) -> None:
        self.machines.wait_until(lambda: all(map(self.bypasses_envoy, numbers or self.callers)))

    @contextmanager
    def expect_no_failure(self, step: str, *numbers: int) -> Iterator[None]:
        """Call the service during a step, after which the kernel must forward again."""
        with ExitStack() as stack:
            counts = [
                stack.enter_context(self.callers[number].keep_calling())
                for number in numbers or self.callers
            ]
            yield
            self.wait_for_bypass(*numbers)
        print(step, counts, flush=True)
        assert all(set(results) == {200} for results in counts), step

    def is_refused_everywhere(self) -> bool:
        return all("Refused" in str(caller.call()) for caller in self.callers.values())

    @contextmanager
    def serve_undeclared_port(self) -> Iterator[None]:
        """Answer connections in each replica's namespace, and close them first."""

        def serve(server: socket.socket) -> None:
            with suppress(OSError):
                while True:
                    with server.accept()[0] as connection:
                        connection.recv(100)
                        connection.send(b"HTTP/1.1 200 OK")

        with ThreadPoolExecutor() as threads, ExitStack() as stack:
            for alloc, number in self.find_replicas("db").items():
                netns = self.layouts[number].container_netns_path(alloc)
                server = create_socket_in_namespace(netns, socket.AF_INET, socket.SOCK_STREAM)
                stack.enter_context(server).setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                server.bind(("", UNDECLARED_PORT))
                server.listen()
                stack.callback(server.shutdown, socket.SHUT_RDWR)
                threads.submit(serve, server)
            yield

    def assert_no_stall(self, number: int, port: int, *, server_closes: bool = True) -> None:
        """Connect without a pause from a machine's callers. A stall is a repeated SYN."""
        callers = self.neighbors[number]
        request = b"GET / HTTP/1.1\r\n%s\r\n" % (b"Connection: close\r\n" * server_closes)

        def call_repeatedly() -> None:
            for _ in range(CONNECTIONS_PER_CALLER):
                with socket.create_connection((callers[0].address, port), 60) as sock:
                    sock.send(request)
                    assert sock.recv(4096).startswith(b"HTTP/1.1 200")
                    while server_closes and sock.recv(4096):
                        pass

        paths = [self.layouts[number].node_netns_path, *(caller.netns for caller in callers)]
        before = sum(map(count_repeated_syns, paths))
        for caller in callers:
            run_in_namespace(Path(caller.netns), call_repeatedly)
        assert sum(map(count_repeated_syns, paths)) == before, (number, port)


def test_short_connections_do_not_stall_and_ports_close_with_the_last_replica(
    make_machines: LabClusterFactory,
) -> None:
    scene = ServiceNameCluster(machines := make_machines(3))
    scene.wait_for_bypass()
    (host,) = scene.find_replicas("db").values()
    for replicas in (1, 2):
        machines.mill(1, "scale", f"db={replicas}")
        with scene.serve_undeclared_port():
            for number in (host, host % 3 + 1):
                for port in (DECLARED_PORT, UNDECLARED_PORT):
                    scene.assert_no_stall(number, port)

    # Envoy closes first if its client does. It must then reuse its own ports.
    port_range = Path("/proc/sys/net/ipv4/ip_local_port_range")
    node = Path(scene.layouts[host].node_netns_path)
    run_in_namespace(node, lambda: port_range.write_text("40000 41000"))
    scene.assert_no_stall(host, DECLARED_PORT, server_closes=False)

    def crash_and_find_refusal() -> bool:
        for number in scene.layouts:
            for alloc, pid in machines.containers(number).items():
                if alloc.startswith("db-"):
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
        return scene.is_refused_everywhere()

    machines.wait_until(crash_and_find_refusal)
    machines.wait_until(lambda: all(caller.call() == 200 for caller in scene.callers.values()))
    machines.mill(1, "scale", "db=0")
    machines.wait_until(scene.is_refused_everywhere)


def test_calls_by_name_survive_changes_and_end_when_the_node_fails(
    make_machines: LabClusterFactory,
) -> None:
    scene = ServiceNameCluster(machines := make_machines(3))
    scene.wait_for_bypass()
    with scene.expect_no_failure("recreate"):
        machines.deploy_successfully(1, MANIFEST % ("recreate", 'STEP = "second"'))
    with scene.expect_no_failure("restart"):
        machines.mill(1, "restart", "db")
    with scene.expect_no_failure("surge"):
        machines.deploy_successfully(1, MANIFEST % ("surge", 'STEP = "third"'))
    with scene.expect_no_failure("rollback"):
        assert machines.deploy(1, MANIFEST % ("surge", 'EXIT_AFTER_MS = "1"')).returncode
    with scene.expect_no_failure("scale"):
        machines.mill(1, "scale", "db=2")
        machines.wait_until(lambda: not any(map(scene.bypasses_envoy, scene.callers)))
        machines.mill(1, "scale", "db=1")
    with closing(scene.callers[2].connect()) as steady, scene.expect_no_failure("agent, keys"):
        machines.kill_agent(2)
        assert send_request(steady) == 200
        machines.start_agent(2)
        machines.wait_until(lambda: machines.is_ready({1, 2, 3}, voters=3))
        machines.mill(1, "encrypt")
        assert send_request(steady) == 200

    ((alloc, host),) = scene.find_replicas("db").items()
    os.kill(machines.containers(host)[alloc], signal.SIGKILL)
    scene.wait_for_bypass()

    others = sorted(scene.callers.keys() - {host})
    with scene.expect_no_failure("drain", *others):
        machines.mill(1, "drain", f"node-{host}")
    machines.mill(1, "undrain", f"node-{host}")

    (host,) = scene.find_replicas("db").values()
    (survivor,) = set(others) - {host}
    with closing(scene.callers[survivor].connect()) as idle:
        assert send_request(idle) == 200
        machines.lab.partition({host}, {1, 2, 3} - {host})
        with pytest.raises(ConnectionResetError):
            idle.sock.recv(1)
    scene.wait_for_bypass(survivor)

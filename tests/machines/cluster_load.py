"""Steady load on every machine of a lab cluster, with a record of each request and write.

A client for each machine calls its ingress from outside, with GET and POST on persistent and new
connections. One writer stores secrets through each machine's API in turn. The clients are threads
of this process, which costs far less than a process for each of twenty machines.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from reconciler.net.socket_handover import create_ipv4_socket_in_netns
from tests.machines.callers import WriteResult
from tests.machines.cluster import LabCluster

HOST = "app.example.com"
REQUESTS_PER_S = 40
"""The total for all machines. The nodes share the processors with their clients."""
REQUEST_TIMEOUT_S = 10.0
WRITE_INTERVAL_S = 0.5


@dataclass(frozen=True)
class IngressRequest:
    """One finished request to a machine's ingress. `error` is "" if it succeeded."""

    machine: int
    method: str
    path: str
    duration_s: float
    error: str


@dataclass
class ClusterLoad:
    """The clients of a cluster, and their results so far.

    `lost`: machines without power. Their requests are not recorded.
    `without_agent`: machines whose agent is stopped on purpose. They get no writes.
    """

    machines: LabCluster
    requests: list[IngressRequest] = field(default_factory=list)
    writes: list[WriteResult] = field(default_factory=list)
    lost: set[int] = field(default_factory=set)
    without_agent: set[int] = field(default_factory=set)
    _stop: threading.Event = field(default_factory=threading.Event)
    _write_lock: threading.Lock = field(default_factory=threading.Lock)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the clients during the block. Raises any exception that ended a client."""
        numbers = [machine.number for machine in self.machines.lab.machines]
        with ThreadPoolExecutor(len(numbers) + 1) as pool:
            try:
                clients = [pool.submit(self._write_secrets, numbers)]
                clients += [pool.submit(self._call_ingress, n, len(numbers)) for n in numbers]
                yield
            finally:
                self._stop.set()
        for client in clients:
            client.result()

    @contextlib.contextmanager
    def avoiding_api_of(self, number: int) -> Iterator[None]:
        """Send no write to a machine's API during the block, so that its agent can be restarted."""
        with self._write_lock:
            self.without_agent.add(number)
        yield
        self.without_agent.discard(number)

    def _write_secrets(self, numbers: list[int]) -> None:
        for serial, number in enumerate(itertools.cycle(numbers)):
            with self._write_lock:
                if number in self.lost | self.without_agent:
                    continue
                name = f"load.{serial}"
                body, code = self.machines.api(number, f"/v1/secrets/{name}", {"value": "x"})
                self.writes.append(WriteResult(name, code, body or {}))
            if self._stop.wait(WRITE_INTERVAL_S):
                return

    def _call_ingress(self, number: int, clients: int) -> None:
        address = self.machines.lab.machine(number).address
        persistent, fresh = (http.client.HTTPConnection(address, 80) for _ in range(2))
        kinds = itertools.cycle(itertools.product((persistent, fresh), ("GET", "POST")))
        self._stop.wait(number / REQUESTS_PER_S)  # spread the clients over the interval
        with contextlib.closing(persistent):
            for serial, (connection, method) in enumerate(kinds):
                if self._stop.wait(clients / REQUESTS_PER_S):
                    return
                if number in self.lost:
                    persistent.close()
                    continue
                path, started_at = f"/work?request={number}.{serial}", time.monotonic()
                error = self._send_request(connection, method, path)
                fresh.close()
                if number not in self.lost:
                    duration_s = time.monotonic() - started_at
                    self.requests.append(IngressRequest(number, method, path, duration_s, error))

    def _send_request(self, connection: http.client.HTTPConnection, method: str, path: str) -> str:
        """Send one request from outside the cluster. Return its error, or "" if it succeeds."""
        try:
            if connection.sock is None:
                outside = self.machines.lab.machine(0).netns
                connection.sock = create_ipv4_socket_in_netns(outside, socket.SOCK_STREAM)
                connection.sock.settimeout(REQUEST_TIMEOUT_S)
                connection.sock.connect((connection.host, connection.port))
            connection.request(method, path, b"x" if method == "POST" else None, {"Host": HOST})
            response = connection.getresponse()
            body = response.read().decode(errors="replace")
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            return repr(error)
        is_served = response.status == 200 and body.startswith("service=web ")
        return "" if is_served else f"status {response.status}: {body[:200]}"

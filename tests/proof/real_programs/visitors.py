"""Send an app quick and slow requests over HTTPS, and keep its job queue from running empty."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

import websockets
from websockets.sync.client import connect

from reconciler.net.socket_handover import create_ipv4_socket_in_netns
from tests.machines.lab import OUTSIDE_ADDRESS, Lab
from tests.proof.real_programs.programs import DOMAIN, Program
from tests.proof.real_programs.records import RecordStore

SLOW_REQUEST_S = 16
"""A request has `stop_timeout`, by default 10 s, before the stop signal, and again after it."""
SLOW_VISITORS = 4
"""They take turns, so at any switch one of their requests has at least 12 s left."""
QUICK_INTERVAL_S = 0.25
WAITING_JOBS = 3
TIMEOUT_S = 60


@dataclass
class Visit:
    """A request or a WebSocket. `version` and `alloc` are empty unless the app responded."""

    kind: str
    started_s: float
    ended_s: float = 0
    node: int = 0
    job: str = ""
    version: str = ""
    alloc: str = ""
    error: str = ""


class Visitors:
    """Clients with two addresses. They take turns among `open_nodes`, and never retry."""

    def __init__(self, lab: Lab, program: Program, store: RecordStore) -> None:
        self.visits: list[Visit] = []
        self.open_nodes = {machine.number for machine in lab.machines}
        self.slow_request_s = SLOW_REQUEST_S
        self._lab = lab
        self._program = program
        self._store = store
        self._host = f"{program.name}.{DOMAIN}"
        self._stopped = threading.Event()
        self._clients: list[Future[None]] = []
        self._addresses = itertools.cycle([OUTSIDE_ADDRESS, f"{lab.subnet}.254"])
        # The generated manifests name no certificate, so the ingress serves the cluster's own.
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE

    def start(self) -> None:
        """Begin a new list of visits."""
        self.visits = []
        self._stopped.clear()
        pool = ThreadPoolExecutor(SLOW_VISITORS + 2)
        self._clients = [pool.submit(self._send_slow_requests, n) for n in range(SLOW_VISITORS)]
        self._clients.append(pool.submit(self._send_quick_requests))
        if self._program.has_websocket:
            self._clients.append(pool.submit(self._hold_websockets))
        pool.shutdown(wait=False)

    def stop(self) -> None:
        """Begin no more visits, and wait for those in flight."""
        self._stopped.set()
        for client in self._clients:
            client.result()

    def is_served_by(self, node: int) -> bool:
        """Check a node's ingress, as a load balancer does before it uses the node."""
        visit = Visit("check", time.time(), node=node)
        self._post(visit, 0)
        return not visit.error

    def list_accepted_jobs(self) -> set[str]:
        return {v.job for v in self.visits if v.job and v.ended_s and not v.error}

    def is_using(self, node: int) -> bool:
        return any(visit.node == node and not visit.ended_s for visit in self.visits)

    def _begin_visits(self, kind: str) -> Iterator[Visit]:
        while not self._stopped.wait(QUICK_INTERVAL_S):
            if nodes := sorted(self.open_nodes):
                visit = Visit(kind, time.time(), node=nodes[len(self.visits) % len(nodes)])
                self.visits.append(visit)
                yield visit
                visit.ended_s = time.time()

    def _send_quick_requests(self) -> None:
        for visit in self._begin_visits("quick"):
            if len(self.list_accepted_jobs() - self._store.list_jobs("start")) < WAITING_JOBS:
                visit.job = secrets.token_hex(4)
            self._post(visit, 0)

    def _send_slow_requests(self, turn: int) -> None:
        self._stopped.wait(turn * self.slow_request_s / SLOW_VISITORS)
        for visit in self._begin_visits("slow"):
            self._post(visit, self.slow_request_s)

    def _post(self, visit: Visit, seconds: int) -> None:
        client = http.client.HTTPConnection(self._host)
        with contextlib.closing(client), self._connect(visit) as connection:
            client.sock = self._tls.wrap_socket(connection, server_hostname=self._host)
            client.request("POST", f"/work?seconds={seconds}&job={visit.job}")
            response = client.getresponse()
            body = response.read().decode()
            if response.status != 200:
                visit.error = f"{response.status} {body[:80]!r}"
            if len(body.split()) == 2:
                visit.version, visit.alloc = body.split()

    def _hold_websockets(self) -> None:
        """Keep a WebSocket open. The app may end it, but only with a close frame."""
        for visit in self._begin_visits("WebSocket"):
            with (
                self._connect(visit) as connection,
                connect(f"wss://{self._host}/socket", sock=connection, ssl=self._tls) as websocket,
            ):
                visit.version, visit.alloc = websocket.recv(TIMEOUT_S).split()
                while not self._stopped.is_set() and visit.node in self.open_nodes:
                    with contextlib.suppress(TimeoutError):
                        websocket.recv(QUICK_INTERVAL_S)

    @contextlib.contextmanager
    def _connect(self, visit: Visit) -> Iterator[socket.socket]:
        """Yield a connection to the visit's node, and record any error in its use."""
        outside = self._lab.machine(0).netns
        with create_ipv4_socket_in_netns(outside, socket.SOCK_STREAM) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.bind((next(self._addresses), 0))
            connection.connect_ex((self._lab.machine(visit.node).address, 443))
            try:
                yield connection
            except websockets.ConnectionClosed as error:
                if error.rcvd is None:
                    visit.error = "no close frame"
            except (OSError, http.client.HTTPException, websockets.WebSocketException) as error:
                visit.error = repr(error)

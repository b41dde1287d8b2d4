"""The observer outside the cluster: it sends requests, and receives ticks and notifications."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from typing import Any

from reconciler.net.netns import create_socket_in_namespace
from tests.machines.lab import OUTSIDE_ADDRESS, Lab
from tests.witness.app import OUTSIDE_PORT, TICK_ADDRESS
from tests.witness.outside import serve_in_namespace
from tests.witness.record import REQUEST_TIMEOUT_S, Notification, Record, Request, Run

RECEIVER_ADDRESS = (OUTSIDE_ADDRESS, OUTSIDE_PORT)
HOSTS = {"db": "app.example.com", "files": "files.example.com"}
"""The host through which each volume is written and read."""
REQUEST_KINDS = {
    "small": ("GET", HOSTS["db"], "/small"),
    "large": ("GET", HOSTS["db"], "/large"),
    "outside": ("GET", HOSTS["db"], "/outside"),
    "db": ("POST", HOSTS["db"], "/write/{}"),
    "files": ("POST", HOSTS["files"], "/write/{}"),
}
"""Each node's ingress gets one request of each kind a second."""


class Observer:
    """Fills `record` from `start` until `close`.

    Applications on `hanging_nodes` never respond, and `crashing_services` exit at every request.
    """

    def __init__(self, lab: Lab) -> None:
        self.record, self.hanging_nodes = Record(), ""
        self.crashing_services: set[str] = set()
        self.receiver_status = 204
        self.unlisted_nodes: set[int] = set()
        """The nodes that get no requests, as if they had been taken out of DNS."""
        self._lab, self._closing = lab, threading.Event()
        self._client_addresses = itertools.cycle((OUTSIDE_ADDRESS, f"{lab.subnet}.254"))
        hub, observer = lab.machine(0).netns, self
        self._ticks = create_socket_in_namespace(hub, socket.AF_INET, socket.SOCK_DGRAM)
        self._ticks.bind(TICK_ADDRESS)
        self._ticks.settimeout(1)

        class Receiver(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                roots = message["began"]
                if roots and observer.receiver_status == 204:
                    ids = {a["id"] for root in roots for a in (root, *root["so"])}
                    affected = tuple(message.get("affected", ()))  # 0.13.0 has no such field
                    notification = Notification(
                        time.monotonic(), message["title"], ids, roots, affected
                    )
                    observer.record.notifications.append(notification)
                if observer.receiver_status == 204:
                    observer.record.resolutions += [
                        (time.monotonic(), alarm["id"]) for alarm in message["over"]
                    ]
                self.send_response(observer.receiver_status)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        self._receiver = serve_in_namespace(hub, RECEIVER_ADDRESS, Receiver)
        threading.Thread(target=self._receive_ticks, daemon=True).start()

    def start(self) -> None:
        threading.Thread(target=self._send_requests, daemon=True).start()

    def close(self) -> None:
        self._closing.set()
        self._receiver.shutdown()
        self._receiver.server_close()

    def fetch(self, node: int, method: str, host: str, path: str) -> tuple[int, dict[str, Any]]:
        """Return the status and body of a request to a node's ingress; 0 without a response."""
        hub = self._lab.machine(0).netns
        connection = http.client.HTTPConnection(host)
        connection.sock = create_socket_in_namespace(hub, socket.AF_INET, socket.SOCK_STREAM)
        with contextlib.closing(connection):
            try:
                connection.sock.settimeout(REQUEST_TIMEOUT_S)
                connection.sock.bind((next(self._client_addresses), 0))
                connection.sock.connect((self._lab.machine(node).address, 80))
                crashing = " ".join(self.crashing_services.copy())
                headers = {"X-Hang-On": self.hanging_nodes, "X-Crash": crashing}
                connection.request(method, path, headers=headers)
                response = connection.getresponse()
                data = response.read()
            except (OSError, http.client.HTTPException) as error:
                return 0, {"error": repr(error)}
        body = json.loads(data) if data.startswith(b"{") else {"error": data[:100].decode()}
        body.pop("padding", None)
        return response.status, body

    def _send_requests(self) -> None:
        targets = [(m.number, kind) for kind in REQUEST_KINDS for m in self._lab.machines]
        with ThreadPoolExecutor(len(targets) * REQUEST_TIMEOUT_S * 2) as pool:
            for number, (node, kind) in enumerate(itertools.cycle(targets)):
                if self._closing.wait(1 / len(targets)):
                    return
                if node not in self.unlisted_nodes:
                    pool.submit(self._send_request, node, kind, f"row-{number}")

    def _send_request(self, node: int, kind: str, row: str) -> None:
        method, host, path = REQUEST_KINDS[kind]
        sent_at = time.monotonic()
        status, body = self.fetch(node, method, host, path.format(row))
        self.record.requests.append(
            Request(kind, node, row, sent_at, time.monotonic(), status, body)
        )

    def _receive_ticks(self) -> None:
        with self._ticks:
            while not self._closing.is_set():
                with contextlib.suppress(TimeoutError):
                    role, instance, node, at = self._ticks.recv(500).decode().split()
                    run = Run(role, instance, node, float(at), float(at))
                    self.record.runs.setdefault(instance, run).last_tick = float(at)

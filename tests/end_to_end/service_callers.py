"""Call a service by its name from the network namespace of a real container."""

from __future__ import annotations

import http.client
import socket
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from threading import Event

import dns.message
import dns.query

from reconciler.net.netns import NodeNetworkLayout, create_socket_in_namespace

TIMEOUT_S = 60.0
CALL_INTERVAL_S = 0.02


@dataclass(frozen=True)
class ServiceCaller:
    """A client in the network namespace `netns`, and the address of the service that it calls."""

    netns: str
    address: str
    port: int

    @classmethod
    def resolve(cls, layout: NodeNetworkLayout, alloc: str, name: str, port: int) -> ServiceCaller:
        """Look up `name` as the allocation would."""
        netns = layout.container_netns_path(alloc)
        with create_socket_in_namespace(netns, socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            query = dns.message.make_query(name, "A")
            response = dns.query.udp(query, layout.gateway, TIMEOUT_S, sock=sock)
        return cls(netns, response.answer[-1][0].to_text(), port)

    def connect(self) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(self.address, self.port)
        connection.auto_open = 0  # a new connection would start in the test's own namespace
        connection.sock = create_socket_in_namespace(self.netns, socket.AF_INET, socket.SOCK_STREAM)
        try:
            connection.sock.settimeout(TIMEOUT_S)
            connection.sock.connect((self.address, self.port))
        except OSError:
            connection.close()
            raise
        return connection

    def call(self) -> int | str:
        """Send a request on a new connection, and return the status or the error."""
        try:
            with closing(self.connect()) as connection:
                return send_request(connection)
        except (OSError, http.client.HTTPException) as error:
            return repr(error)

    @contextmanager
    def keep_calling(self) -> Iterator[Counter[int | str]]:
        """Call the service in a loop during the block, and count the results."""
        results: Counter[int | str] = Counter()
        stop = Event()

        def loop() -> None:
            while not stop.wait(CALL_INTERVAL_S):
                results[self.call()] += 1

        with ThreadPoolExecutor(1) as thread:
            calls = thread.submit(loop)
            try:
                yield results
            finally:
                stop.set()
                calls.result()


def send_request(connection: http.client.HTTPConnection) -> int:
    """Send a request on an open connection, and return its status."""
    connection.request("GET", "/")
    response = connection.getresponse()
    response.read()
    return response.status

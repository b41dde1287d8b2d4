"""The backup store, the registry and the forge, with a proxy on each machine that can fail.

The servers run on the host's loopback. Each machine reaches them through a proxy on its own
loopback, so a fault can be limited to one machine.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import struct
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from reconciler.net.netns import create_socket_in_namespace
from tests.git.git_fixtures import GitServer
from tests.images.registry import local_registry
from tests.machines.lab import OUTSIDE_ADDRESS, Lab
from tests.support.faulty_s3 import OVER_QUOTA, UNKNOWN_KEY, Refusal, serve_s3

PORTS = {"store": 9000, "registry": 5000, "forge": 3000}
STORE = f"s3:http://127.0.0.1:{PORTS['store']}/backups"
STORE_KEY = "first:secret"
REGISTRY = f"127.0.0.1:{PORTS['registry']}"
FORGE = f"http://127.0.0.1:{PORTS['forge']}"
HOP_BY_HOP_HEADERS = ("connection", "transfer-encoding", "content-length")


def serve_in_namespace(
    netns: str, address: tuple[str, int], handler: type[BaseHTTPRequestHandler]
) -> ThreadingHTTPServer:
    """Start an HTTP server in a network namespace. End it with `shutdown` and `server_close`."""
    server = ThreadingHTTPServer(address, handler, bind_and_activate=False)
    server.socket.close()
    server.socket = create_socket_in_namespace(netns, socket.AF_INET, socket.SOCK_STREAM)
    server.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    server.socket.bind(address)
    server.socket.listen(128)
    server.handle_error = lambda *_: None  # the client was killed
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


class Proxy:
    """One machine's way to one server. Its fault is `down`, `silent`, `full`, `refuses` or ""."""

    def __init__(self, netns: str, service: str, backend_port: int) -> None:
        self.service, self.backend_port, self.fault = service, backend_port, ""
        self.may_answer = threading.Event()
        self._netns, self._server = netns, None
        self.set_fault("")

    def set_fault(self, fault: str) -> None:
        self.fault = fault
        (self.may_answer.clear if fault == "silent" else self.may_answer.set)()
        if fault == "down" and self._server:
            self._server.shutdown()
            self._server.server_close()
            self._server = None
        elif fault != "down" and not self._server:
            handler = type("Handler", (_ProxyHandler,), {"proxy": self})
            address = ("127.0.0.1", PORTS[self.service])
            self._server = serve_in_namespace(self._netns, address, handler)


class _ProxyHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    proxy: Proxy

    def _handle(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.proxy.may_answer.wait()
        if self.proxy.fault == "down":
            self.close_connection = True
        elif self.proxy.fault == "full" and self.command == "PUT":
            self._refuse_as_s3(OVER_QUOTA)
        elif self.proxy.fault == "refuses" and self.proxy.service == "store":
            self._refuse_as_s3(UNKNOWN_KEY)
        elif self.proxy.fault == "refuses":
            error = {"errors": [{"code": "UNAUTHORIZED", "message": "authentication required"}]}
            challenge = [("WWW-Authenticate", 'Basic realm="witness"')]
            self._respond(401, challenge, json.dumps(error).encode())
        else:
            backend = http.client.HTTPConnection("127.0.0.1", self.proxy.backend_port)
            with contextlib.closing(backend):
                backend.request(self.command, self.path, body, dict(self.headers))
                response = backend.getresponse()
                headers = [
                    h for h in response.getheaders() if h[0].lower() not in HOP_BY_HOP_HEADERS
                ]
                length = response.getheader("Content-Length")
                self._respond(response.status, headers, response.read(), length)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _handle

    def _refuse_as_s3(self, refusal: Refusal) -> None:
        error = f"<Error><Code>{refusal.code}</Code><Message>{refusal.message}</Message></Error>"
        self._respond(refusal.status, [], error.encode())

    def _respond(
        self, status: int, headers: list[tuple[str, str]], body: bytes, length: str | None = None
    ) -> None:
        self.send_response_only(status)
        for name, value in [*headers, ("Content-Length", length or str(len(body)))]:
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class Outside:
    """The running servers. `proxies` has the key (service, machine number)."""

    def __init__(self, registry_url: str, repositories: Path) -> None:
        self.registry_url, self.repositories = registry_url, repositories
        self.proxies: dict[tuple[str, int], Proxy] = {}
        self.dns_faults: dict[int, str] = {}
        """By machine: `silent` or `servfail`."""

    def answer_dns(self, number: int, query: bytes) -> bytes:
        """Resolve the names below example.com to the lab's hub, without caching."""
        question, fault = query[12 : query.index(0, 12) + 5], self.dns_faults.get(number)
        if fault == "silent":
            return b""
        is_known = not fault and question.endswith(b"\7example\3com\0\0\1\0\1")
        head = query[:2] + struct.pack("!5H", 0x8182 if fault else 0x8180, 1, is_known, 0, 0)
        record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton(OUTSIDE_ADDRESS)
        return head + question + record * is_known


@contextlib.contextmanager
def run_outside(lab: Lab, directory: Path) -> Iterator[Outside]:
    (directory / "git").mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(serve_s3(directory / "store"))
        registry_url = stack.enter_context(local_registry(directory / "registry"))
        forge = GitServer(directory / "git")
        stack.callback(forge.close)
        urls = {"registry": registry_url, "forge": forge.url_for_directory("")}
        ports = {name: int(url.rpartition(":")[2].strip("/")) for name, url in urls.items()}
        outside = Outside(registry_url, directory / "git")
        lab.answer_dns = outside.answer_dns
        for machine in lab.machines:
            for service, port in {**ports, "store": store.server_port}.items():
                proxy = outside.proxies[service, machine.number] = Proxy(
                    machine.netns, service, port
                )
                stack.callback(proxy.set_fault, "down")
        yield outside

from __future__ import annotations

import json
import socket
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from reconciler.api.server.app import listen_on_unix_socket


class FakeApiServer(HTTPServer):
    """A fake node API on a Unix socket that echoes each request."""

    address_family = socket.AF_UNIX

    def __init__(self, path: Path) -> None:
        super().__init__(str(path), EchoHookHandler, bind_and_activate=False)
        self.socket = listen_on_unix_socket(path)

    def get_request(self) -> tuple[socket.socket, tuple[str, int]]:
        return self.socket.accept()[0], ("", 0)


class EchoHookHandler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        payload = json.dumps([self.path, body, self.headers["X-Hub-Signature-256"]]).encode()
        self.send_response(202)
        self.send_header("Content-Length", str(len(payload)))
        self.end_headers()
        self.wfile.write(payload)

    def log_message(self, *_: object) -> None:
        pass

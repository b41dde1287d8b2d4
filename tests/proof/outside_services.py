"""The services that outlive a lab's cluster, on the lab's hub and behind HTTPS.

rclone is the S3 server and Pebble the certificate authority. One server in this process stands for
the receivers of alarms and logs, and for the OpenID provider.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import json
import ssl
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

from reconciler.net.netns import run_in_namespace
from reconciler.pki.certificates import create_ca, issue_tls_identity
from tests.machines.lab import OUTSIDE_ADDRESS, Lab
from tests.support.conda_programs import require_program
from tests.support.wait import poll_interval_s
from tests.ui.oidc_provider import FakeOidcProvider

S3_ID, S3_SECRET = "backup", "an-s3-secret-key"
STORE = f"s3:https://{OUTSIDE_ADDRESS}:9000/backups"
ACME_DIRECTORY = f"https://{OUTSIDE_ADDRESS}:14000/dir"
RECEIVER = f"https://{OUTSIDE_ADDRESS}:8443"
START_TIMEOUT_S = 120


class OutsideServices:
    """The running services. `ca_file` verifies them, and the certificates that Pebble issues."""

    def __init__(self, lab: Lab, directory: Path) -> None:
        self._lab, self._directory = lab, directory
        self.ca_file = directory / "ca.pem"
        self.requests: list[tuple[str, bytes]] = []
        self.oidc = FakeOidcProvider(0, RECEIVER, claims={"groups": ["ops"]})
        (directory / "s3").mkdir(parents=True)
        ca = create_ca()
        identity = issue_tls_identity(ca, "outside", (OUTSIDE_ADDRESS,))
        self.ca_file.write_bytes(ca.cert_pem)
        self._cert, self._key = directory / "cert.pem", directory / "key.pem"
        self._cert.write_bytes(identity.cert_pem)
        self._key.write_bytes(identity.key_pem)

    def has_received(self, path: str, text: str = "") -> bool:
        return any(seen == path and text.encode() in body for seen, body in list(self.requests))

    def hash_store_files(self) -> dict[Path, str]:
        files = filter(Path.is_file, (self._directory / "s3").rglob("*"))
        return {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in files}

    def count_acme_requests(self) -> int:
        return (self._directory / "pebble.log").read_text().count("-> calling handler")

    def start_s3(self) -> None:
        argv = [str(require_program("rclone")), "serve", "s3", str(self._directory / "s3")]
        argv += ["--config", "/dev/null", "--addr", f"{OUTSIDE_ADDRESS}:9000"]
        argv += ["--auth-key", f"{S3_ID},{S3_SECRET}"]
        argv += ["--cert", str(self._cert), "--key", str(self._key)]
        self._lab.spawn(0, argv, self._directory / "rclone.log")
        self._wait_for_response(STORE.removeprefix("s3:"))

    def start_acme(self) -> None:
        """Start Pebble, which finds every host on machine 1."""
        dns, config = "127.0.0.1:8053", self._directory / "pebble.json"
        argv = ["pebble-challtestsrv", "-defaultIPv4", self._lab.machine(1).address, "-dns01", dns]
        argv += ["-defaultIPv6", "", "-http01", "", "-https01", "", "-tlsalpn01", ""]
        self._lab.spawn(0, argv, self._directory / "dns.log")
        settings = {
            "listenAddress": f"{OUTSIDE_ADDRESS}:14000",
            "managementListenAddress": f"{OUTSIDE_ADDRESS}:15000",
            "certificate": str(self._cert),
            "privateKey": str(self._key),
            "httpPort": 80,
            "tlsPort": 1,
        }
        config.write_text(json.dumps({"pebble": settings}))
        argv = ["env", "PEBBLE_VA_NOSLEEP=1", "pebble", "-config", str(config), "-dnsserver", dns]
        self._lab.spawn(0, argv, self._directory / "pebble.log")
        root = self._wait_for_response(f"https://{OUTSIDE_ADDRESS}:15000/roots/0")
        self.ca_file.write_text(self.ca_file.read_text() + root)

    def create_receiver(self) -> ThreadingHTTPServer:
        outside = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                is_compressed = self.headers.get("content-encoding") == "gzip"
                path = self.path.partition("?")[0]
                outside.requests.append((path, gzip.decompress(body) if is_compressed else body))
                status, payload = 200, None
                if path == "/auth":
                    status = 302
                elif path not in ("/hook", "/beat", "/v1/logs"):
                    outside.oidc.now_s = time.time()
                    headers = {name.lower(): value for name, value in self.headers.items()}
                    form = dict(parse_qsl(body.decode()))
                    status, payload = outside.oidc.respond(path, headers, form)
                data = b"" if payload is None else json.dumps(payload).encode()
                self.send_response(status)
                if path == "/auth":
                    self.send_header("location", outside.oidc.sign_in(self.path))
                self.send_header("content-length", str(len(data)))
                self.end_headers()
                self.wfile.write(data)

            do_POST = do_GET

            def log_message(self, *_: object) -> None:
                pass

        server = run_in_namespace(
            Path(self._lab.machine(0).netns),
            lambda: ThreadingHTTPServer((OUTSIDE_ADDRESS, 8443), Handler),
        )
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self._cert, self._key)
        server.socket = context.wrap_socket(
            server.socket, server_side=True, do_handshake_on_connect=False
        )
        return server

    def _wait_for_response(self, url: str) -> str:
        started_at = time.monotonic()
        argv = ["curl", "-sS", "--noproxy", "*", "--cacert", str(self.ca_file), url]
        while (result := self._lab.run(0, argv)).returncode:
            assert time.monotonic() - started_at < START_TIMEOUT_S, result.stderr
            time.sleep(poll_interval_s(time.monotonic() - started_at))
        return result.stdout


@contextlib.contextmanager
def run_outside_services(lab: Lab, directory: Path) -> Iterator[OutsideServices]:
    """Start all services. The lab ends their processes when it closes."""
    outside = OutsideServices(lab, directory)
    outside.start_s3()
    outside.start_acme()
    with outside.create_receiver() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield outside
        finally:
            server.shutdown()

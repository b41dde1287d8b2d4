"""Run Pebble, the Let's Encrypt test ACME server, and its DNS server on loopback."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import dns.message
import dns.query

from reconciler.pki.certificates import create_ca, issue_tls_identity
from tests.support.ports import free_base_port

LOOPBACK = "127.0.0.1"


class Pebble:
    """A Pebble server that validates challenges on `http_port`. By default every name resolves to
    `address`.
    """

    def __init__(self, parent_dir: Path, http_port: int, address: str = LOOPBACK) -> None:
        self.work_dir = parent_dir / "pebble"
        self.work_dir.mkdir()
        self.http_port, self.address = http_port, address
        self.port = free_base_port(1)
        self.dns_port, self.manage_port, self.roots_port = (self.port + n for n in (1, 2, 3))
        ca = create_ca()
        identity = issue_tls_identity(ca, "pebble", (LOOPBACK,))
        self.root = ca.cert_pem.decode()
        for name, data in (("cert.pem", identity.cert_pem), ("key.pem", identity.key_pem)):
            (self.work_dir / name).write_bytes(data)
        self.config: dict[str, object] = {
            "listenAddress": f"{LOOPBACK}:{self.port}",
            "managementListenAddress": f"{LOOPBACK}:{self.roots_port}",
            "certificate": str(self.work_dir / "cert.pem"),
            "privateKey": str(self.work_dir / "key.pem"),
            "httpPort": http_port,
            "tlsPort": 1,
        }
        self._processes: list[subprocess.Popen[bytes]] = []

    @property
    def directory(self) -> str:
        return f"https://{LOOPBACK}:{self.port}/dir"

    @property
    def dns(self) -> str:
        return f"{LOOPBACK}:{self.dns_port}"

    def start(self) -> None:
        """Start Pebble and its DNS server, and wait until both respond."""
        if not self._processes:
            self._run(
                "pebble-challtestsrv",
                "-defaultIPv4",
                self.address,
                "-defaultIPv6",
                "",
                "-dns01",
                self.dns,
                "-http01",
                "",
                "-https01",
                "",
                "-tlsalpn01",
                "",
                "-management",
                f"{LOOPBACK}:{self.manage_port}",
            )
            self._wait_until(self._query_dns)
        (self.work_dir / "config.json").write_text(json.dumps({"pebble": self.config}))
        self._run(
            "pebble",
            "-strict",
            "-config",
            str(self.work_dir / "config.json"),
            "-dnsserver",
            self.dns,
        )
        self._wait_until(lambda: self._get(self.directory))

    def set_a_record(self, host: str, address: str) -> None:
        """Make `host` resolve to `address`."""
        self._post_dns_command("add-a", host=f"{host}.", addresses=[address])

    def set_txt_record(self, name: str, value: str) -> None:
        """Set a TXT record, or delete it if `value` is empty."""
        if value:
            self._post_dns_command("set-txt", host=f"{name}.", value=value)
        else:
            self._post_dns_command("clear-txt", host=f"{name}.")

    def _post_dns_command(self, command: str, **fields: object) -> None:
        urllib.request.urlopen(
            f"http://{LOOPBACK}:{self.manage_port}/{command}",
            json.dumps(fields).encode(),
            timeout=30,
        ).close()

    def issuing_root_pem(self) -> str:
        """Return the root certificate that Pebble issues under. It changes with each start."""
        return self._get(f"https://{LOOPBACK}:{self.roots_port}/roots/0")

    def issued_count(self) -> int:
        """Return the number of certificates issued."""
        return self.log().count("Issued certificate serial")

    def validated_count(self) -> int:
        """Return the number of challenges validated."""
        return self.log().count("set VALID by completed challenge")

    def wait_for_validations(self, count: int) -> None:
        """Wait until at least `count` challenges are validated."""
        self._wait_until(lambda: self.validated_count() >= count)

    def stop(self) -> None:
        """Stop Pebble, which loses its in-memory state. The DNS server keeps running."""
        self._terminate(self._processes.pop())

    def close(self) -> None:
        while self._processes:
            self._terminate(self._processes.pop())

    def log(self) -> str:
        return (self.work_dir / "pebble.log").read_text()

    def _get(self, url: str) -> str:
        trust = ssl.create_default_context(cadata=self.root)
        with urllib.request.urlopen(url, context=trust, timeout=30) as response:
            return response.read().decode()

    def _query_dns(self) -> object:
        query = dns.message.make_query("app.example.com", "A")
        return dns.query.tcp(query, LOOPBACK, port=self.dns_port, timeout=5)

    def _wait_until(self, predicate: Callable[[], object]) -> None:
        deadline = time.monotonic() + 60
        while True:
            with contextlib.suppress(OSError):
                if predicate():
                    return
            if time.monotonic() > deadline:
                raise TimeoutError(self.log())
            time.sleep(0.05)

    def _run(self, program: str, *arguments: str) -> None:
        path = shutil.which(os.environ.get(f"MILL_{program.upper().replace('-', '_')}", program))
        if path is None:
            raise FileNotFoundError(errno.ENOENT, "not installed; make test installs it", program)
        with (self.work_dir / f"{program}.log").open("ab") as log:
            self._processes.append(
                subprocess.Popen(
                    [path, *arguments],
                    stdout=log,
                    stderr=log,
                    cwd=self.work_dir,
                    env={
                        "PEBBLE_VA_NOSLEEP": "1",
                        "PEBBLE_WFE_NONCEREJECT": "20",
                        "PEBBLE_AUTHZREUSE": "0",
                    },
                )
            )

    def _terminate(self, process: subprocess.Popen[bytes]) -> None:
        process.terminate()
        process.wait(30)

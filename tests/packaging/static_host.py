"""A static host on the loopback, and the real apt with private state as its client."""

from __future__ import annotations

import contextlib
import functools
import os
import subprocess
import threading
from collections.abc import Iterator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class _QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:
        pass


@contextlib.contextmanager
def serve_directory(directory: Path) -> Iterator[str]:
    """Serve a directory on 127.0.0.1 and yield its URL."""
    handler = functools.partial(_QuietHandler, directory=str(directory))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


class PrivateApt:
    """apt with one source, which reads and writes only below `root`."""

    def __init__(self, root: Path, url: str, suite: str, architecture: str, key: str) -> None:
        self.root = root
        for name in ("etc/apt/apt.conf.d", "var/lib/apt/lists/partial", "var/cache/apt"):
            (root / name).mkdir(parents=True)
        (root / "status").touch()
        (root / "key.asc").write_text(key)
        (root / "etc/apt/sources.list").write_text(
            f"deb [signed-by={root}/key.asc] {url}/apt {suite} main\n"
        )
        (root / "apt.conf").write_text(
            f'Dir "{root}"; Dir::State::status "{root}/status"; APT::Sandbox::User "root";\n'
            f'APT::Architecture "{architecture}"; APT::Architectures {{ "{architecture}"; }};\n'
        )

    def run(self, *args: str) -> tuple[int, str]:
        """Run `apt-get ARGS` in `root`, and return its exit code and output."""
        result = subprocess.run(
            ["apt-get", *args],
            cwd=self.root,
            env={"PATH": os.environ["PATH"], "APT_CONFIG": str(self.root / "apt.conf")},
            capture_output=True,
            text=True,
            check=False,
        )
        return result.returncode, result.stdout + result.stderr

"""Volume commands that the CLI refuses send no change to the cluster."""

from __future__ import annotations

import io
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from reconciler.cli.main import run_command_line
from tests.cli.conftest import CliRunner

EMPTY_STORE = {"index": 1, "location": "/backups", "since": None, "cluster_backup": None}


class TerminalInput(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def methods(offline: CliRunner) -> Iterator[list[str]]:
    """Serve an empty backup store, and yield the requests' methods."""
    received = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(EMPTY_STORE).encode())

        def log_request(self, *_arguments: object) -> None:
            received.append(self.command)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        offline.monkeypatch.setenv("MILL_ADDRESS", f"http://127.0.0.1:{server.server_port}")
        offline.monkeypatch.setenv("MILL_TOKEN", "t0ken")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield received
        server.shutdown()


@pytest.mark.parametrize(
    ("arguments", "typed", "message"),
    [
        ("db --from other", "yes\n", "the action was not confirmed"),
        ("db --from other", "other\n", "the action was not confirmed"),
        ("db --from other", "", "the action was not confirmed"),
    ],
)
def test_restore_without_a_confirmation_is_not_requested(
    offline: CliRunner, methods: list[str], arguments: str, typed: str, message: str
) -> None:
    offline.monkeypatch.setattr("sys.stdin", TerminalInput(typed))
    assert run_command_line(["volume", "restore", *arguments.split()]) != 0
    assert message in offline.capsys.readouterr().err
    assert set(methods) <= {"GET"}

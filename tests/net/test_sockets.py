"""Taking over sockets from another process."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

from reconciler.net.socket_handover import duplicate_bound_sockets

SOCKET_CHURN_SCRIPT = """
import socket
kept = socket.socket(type=socket.SOCK_DGRAM)
kept.bind(("127.0.0.1", 0))
print(kept.getsockname()[1], flush=True)
while True:
    with socket.socket(type=socket.SOCK_DGRAM) as temporary:
        temporary.bind(("127.0.0.1", 0))
"""
"""Opens and closes sockets constantly, like a DNS server that forwards queries."""


@pytest.mark.slow
def test_socket_closed_during_takeover_does_not_affect_the_others() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", SOCKET_CHURN_SCRIPT], stdout=subprocess.PIPE
    ) as process:
        try:
            assert process.stdout is not None
            port = int(process.stdout.readline())
            for _ in range(2_000):
                inherited = list(duplicate_bound_sockets(process.pid))
                assert ("127.0.0.1", port) in [sock.getsockname() for sock in inherited]
                assert {sock.type for sock in inherited} == {socket.SOCK_DGRAM}
                for sock in inherited:
                    sock.close()
        finally:
            process.kill()

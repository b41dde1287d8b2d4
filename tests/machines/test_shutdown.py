"""Tests of detecting a machine shutdown, and of the order in which its services stop."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from reconciler.machine.agent_main import count_connections, is_machine_shutting_down
from reconciler.plan.alloc_stops import plan_alloc_stop_order
from tests.plan.cluster import PlanningCluster, make_service


def test_service_stops_before_its_dependencies_with_own_grace_period() -> None:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1)
    cluster.deploy(
        make_service("db", stop_timeout_ms=60_000),
        make_service("cache"),
        make_service("api", depends_on=("db", "cache")),
        make_service("web", depends_on=("api",)),
    )
    waves = [
        {cluster.state.allocations[alloc].service: grace_s for alloc, grace_s in wave.items()}
        for wave in plan_alloc_stop_order(cluster.state, "node-1")
    ]
    assert waves == [{"web": 10}, {"api": 10}, {"cache": 10, "db": 60}]


@pytest.mark.parametrize(
    ("said", "down"),
    [("stopping", True), ("running", False), ("degraded", False), ("starting", False), ("", False)],
)
def test_shutdown_is_detected_only_if_systemd_is_stopping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: str, down: bool
) -> None:
    program = tmp_path / "systemctl"
    program.write_text(f'#!/bin/sh\n[ "$1" = is-system-running ] && echo {said}\nexit 1\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert is_machine_shutting_down() is down


def test_shutdown_is_not_detected_without_systemd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert not is_machine_shutting_down()


_CONNECTIONS_SCRIPT = """
import socket
server = socket.create_server(("::", 3000), family=socket.AF_INET6, dualstack_ipv6=True)
print("listens", flush=True)
input()
clients = [socket.create_connection((host, 3000)) for host in ("127.0.0.1", "::1")]
accepted = [server.accept() for _ in clients]
print("serves", flush=True)
input()
"""


@pytest.mark.containers
def test_connection_count_excludes_listening_sockets() -> None:
    """Uses a separate network namespace, because a busy host's connection list is read in chunks
    that may be inconsistent.
    """
    argv = [
        "unshare",
        "--net",
        "sh",
        "-c",
        'ip link set lo up; exec "$0" -c "$1"',
        sys.executable,
        _CONNECTIONS_SCRIPT,
    ]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        assert child.stdout.readline() == "listens\n"
        assert count_connections(child.pid, 3000) == 0
        child.stdin.write("\n")
        child.stdin.flush()
        assert child.stdout.readline() == "serves\n"
        assert count_connections(child.pid, 3000) == 2
        assert count_connections(child.pid, 3001) == 0
        child.communicate("\n")
    assert count_connections(child.pid, 3000) == 0

"""Tests of detecting a machine shutdown, and of the order in which its services stop."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from pathlib import Path

import pytest

from reconciler.language.spec import HealthCheckSpec, ServiceSpec, Volume
from reconciler.machine.agent_main import (
    compute_notice_period_s,
    count_connections,
    is_machine_shutting_down,
    read_shutdown_limit_s,
)
from reconciler.machine.teardown import limit_first_wave
from reconciler.plan.alloc_stops import list_database_allocs, plan_alloc_stop_order
from tests.plan.cluster import PlanningCluster, make_routes, make_service

pytestmark = pytest.mark.slow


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
    assert waves == [{"web": 30}, {"api": 30}, {"cache": 30, "db": 60}]


def _worker(name: str, **fields: object) -> ServiceSpec:
    return make_service(name, port=None, health=HealthCheckSpec(kind="running"), **fields)


def _site(name: str, **fields: object) -> ServiceSpec:
    return make_service(name, routes=make_routes(f"{name}.example.com"), **fields)


def _data(name: str) -> dict[str, object]:
    return {"volumes": (Volume(name=name, path="/data", size_bytes=1 << 20),)}


DB = make_service("db", **_data("db"))
SCRATCH = Volume(name="tmp", path="/tmp", ephemeral=True)
ON_DB = {"depends_on": ("db",)}


@pytest.mark.parametrize(
    ("specs", "order"),
    [
        ([DB, _site("web"), _worker("jobs")], "jobs, web, db"),
        ([DB, _site("web", **ON_DB), _worker("jobs", **ON_DB)], "jobs, web, db"),
        ([DB, _site("web", **ON_DB), _worker("jobs")], "jobs, web, db"),
        ([DB, _site("web"), _worker("jobs", **ON_DB)], "jobs, web, db"),
        ([DB, _site("web", **_data("web")), _worker("jobs", **_data("jobs"))], "jobs, web, db"),
        ([DB, _site("web", depends_on=("jobs",)), _worker("jobs")], "web, jobs, db"),
        ([make_service("db", depends_on=("keys",), **_data("db")), _worker("keys")], "db, keys"),
        ([DB, _site("web", **ON_DB), make_service("cache")], "web, cache, db"),
        ([DB, _site("web"), _worker("jobs"), _worker("logs", per_node=True)], "jobs, web, db logs"),
        ([DB, _site("web"), make_service("jobs", volumes=(SCRATCH,))], "web, jobs, db"),
        ([_worker("jobs"), _worker("logs", per_node=True)], "jobs, logs"),
        ([DB, _site("web", per_node=True, **ON_DB), _worker("jobs", **ON_DB)], "jobs, web, db"),
        ([DB, _site("web", **ON_DB), _worker("logs", per_node=True, **ON_DB)], "logs web, db"),
    ],
)
def test_workers_stop_first_and_databases_last_if_dependencies_allow_it(
    specs: list[ServiceSpec], order: str
) -> None:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1)
    cluster.deploy(*specs)
    waves = (
        " ".join(sorted(cluster.state.allocations[alloc].service for alloc in wave))
        for wave in plan_alloc_stop_order(cluster.state, "node-1")
    )
    assert ", ".join(waves) == order


@pytest.mark.parametrize(
    ("remaining_s", "expected"),
    [
        (math.inf, {"long": 3600, "short": 5, "queue": 900}),
        (1600, {"long": 1250, "short": 5, "queue": 900}),
        (100, {"long": 10, "short": 5, "queue": 10}),
    ],
)
def test_long_job_is_cut_short_so_that_databases_keep_their_time(
    remaining_s: float, expected: dict[str, float]
) -> None:
    waves = [{"long": 3600.0, "short": 5.0, "queue": 900.0}, {"web": 3600.0}, {"db": 300.0}]
    assert limit_first_wave(waves, {"queue", "db"}, remaining_s) == expected


def test_site_with_a_volume_does_not_count_as_a_database() -> None:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1)
    cluster.deploy(DB, _site("web", **_data("web")), make_service("jobs", volumes=(SCRATCH,)))
    assert list_database_allocs(cluster.state, "node-1") == set(cluster.live_alloc_nodes("db"))


@pytest.mark.parametrize(
    ("spec", "limit_s", "has_leader", "expected_s"),
    [
        (DB, 1800, True, 27),
        (DB, 70, True, 5),
        (DB, 1800, False, 0),
        (make_service("db", stop_timeout_ms=100_000, **_data("db")), 120, True, 0),
        (_worker("jobs", stop_timeout_ms=3_600_000), 1800, False, 27),
    ],
)
def test_wait_for_the_balancer_takes_no_time_from_a_database(
    spec: ServiceSpec, limit_s: float, has_leader: bool, expected_s: float
) -> None:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1)
    cluster.deploy(spec)
    notice_s = compute_notice_period_s(cluster.state, "node-1", limit_s, has_leader=has_leader)
    assert notice_s == expected_s


def test_last_wave_is_never_cut_short() -> None:
    assert limit_first_wave([{"jobs": 3600.0}], (), 100) == {"jobs": 3600}


@pytest.mark.parametrize(
    ("said", "limit_s"),
    [
        ("30min\\n\\n1min 30s 5ms", 90),
        ("infinity\\n\\n2h", 7200),
        ("infinity", math.inf),
        ("", 1800),
    ],
)
def test_shutdown_limit_is_the_shortest_that_systemd_reports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: str, limit_s: float
) -> None:
    program = tmp_path / "systemctl"
    program.write_text(f'#!/bin/sh\nprintf "{said}"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert read_shutdown_limit_s() == limit_s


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

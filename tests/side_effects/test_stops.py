"""A program gets its time to stop, and users see how it ended."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.agent.singleton_lease import read_lease_expiry
from reconciler.fsm.stop_verdict import StopVerdict
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import World
from tests.upgrade.versions import WAY_BACK_FORMAT

pytestmark = pytest.mark.slow

JOB_S = 20


async def finish_job(remove: Any, alloc: str, grace_s: float) -> ContainerExit:
    await asyncio.sleep(min(JOB_S, grace_s))
    await remove(alloc, grace_s)
    verdict = StopVerdict("exit", 0, JOB_S * 1000)
    if grace_s < JOB_S:
        verdict = StopVerdict("timeout", 137, round(grace_s * 1000))
    return ContainerExit(verdict.exit_code, oom=False, stop_verdict=verdict)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    """Yield an empty cluster whose containers need JOB_S to exit."""
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        for runtime in cluster.runtimes.values():
            runtime.stop = partial(finish_job, runtime.stop)
        yield World(cluster, registry)


def deploy(world: World, tag: int, timeout: str, more: str = "replicas = 2") -> str:
    settings = f'image = "registry.test/app:{tag}"; stop_timeout = "{timeout}"; {more}; QUICK'
    world.write({"shop/app.mill": f'service "jobs" {{ {settings} }}\n'})
    return world.run("mill deploy")


@pytest.mark.parametrize(("first", "second"), [("5s", "30s"), ("30s", "5s")])
def test_stop_uses_the_longer_of_the_containers_and_the_live_timeout(
    world: World, first: str, second: str
) -> None:
    deploy(world, 1, first)
    deploy(world, 1, second)
    output = deploy(world, 2, second)
    assert output.count("jobs: old instance stopped\n") == 2
    assert "stop_timeout" not in output
    assert world.run("mill ps").count("exited with code 0, 20.0s after its stop signal") == 2
    deploy(world, 3, "5s")
    assert "stop_timeout" not in deploy(world, 4, "30s")


def test_kill_is_shown_by_the_deploy_by_ps_and_in_the_web_ui(world: World) -> None:
    deploy(world, 1, "5s")
    old = world.admin.read("mill ps -q").split()
    verdict = "killed after its `stop_timeout` of 5s"
    assert deploy(world, 2, "5s").count(f"warning: a container of jobs was {verdict}") == 1
    piped = world.admin.run("mill ps jobs")
    assert piped.stderr.count(verdict) == 2
    assert ["healthy" in line for line in piped.stdout.splitlines()] == [False, True, True]
    assert verdict.replace("`", "") in world.admin.open_page("/services/jobs").text
    listing = world.admin.read_json("mill ps")
    assert {row["id"]: row["ended_by"] for row in listing["stopped"]} == dict.fromkeys(
        old, "timeout"
    )
    assert [row["status"] for row in listing["allocations"]] == ["healthy"] * 2
    assert set(world.admin.read("mill ps -q").split()).isdisjoint(old)
    cluster = world.cluster
    assert cluster.processes[cluster.log.leader].node.ledger.state.format <= WAY_BACK_FORMAT


def test_lease_outlasts_the_stop_of_a_singleton(world: World, tmp_path: Path) -> None:
    """The log process kills a singleton whose lease has expired."""
    deploy(world, 1, "30s", "singleton = true")
    extensions_s = []

    async def check_lease(stop: Any, alloc: str, grace_s: float) -> None:
        before = max(map(read_lease_expiry, tmp_path.rglob("*.lease")))
        await stop(alloc, grace_s)
        extensions_s.append(max(map(read_lease_expiry, tmp_path.rglob("*.lease"))) - before)

    for runtime in world.cluster.runtimes.values():
        runtime.stop = partial(check_lease, runtime.stop)
    world.run("mill scale jobs=0")
    assert extensions_s == [pytest.approx(JOB_S, abs=3)]


@pytest.mark.parametrize("more", ["singleton = true", 'replicas = 2; strategy = "rolling"'])
def test_deploy_that_raises_the_timeout_applies_it_before_its_switch(
    world: World, more: str
) -> None:
    deploy(world, 1, "5s", more)
    assert "killed" not in deploy(world, 2, "30s", more)
    assert "exited with code 0, 20.0s after its stop signal" in world.run("mill ps")


def test_restart_uses_a_timeout_that_was_raised_after_the_start(world: World) -> None:
    deploy(world, 1, "5s")
    deploy(world, 1, "30s")
    world.run("mill restart jobs")
    assert world.run("mill ps").count("exited with code 0, 20.0s after its stop signal") == 2


@pytest.mark.parametrize(
    ("settings", "verdict"),
    [
        ("replicas = 1", "exited with code 0, 20.0s after its stop signal"),
        ("singleton = true", "exited with code 0, 20.0s after its stop signal"),
        ('stop_timeout = "10s"', "killed after its `stop_timeout` of 10s"),
        ('port = 80; route "jobs.example.com" { }', "killed after its `stop_timeout` of 10s"),
    ],
)
def test_job_gets_longer_only_without_a_route_and_a_stop_timeout(
    world: World, settings: str, verdict: str
) -> None:
    for tag in (1, 2):
        manifest = f'service "jobs" {{ image = "registry.test/app:{tag}"; QUICK; {settings} }}\n'
        world.write({"shop/app.mill": manifest})
        world.run("mill deploy")
    assert verdict in world.run("mill ps")
    assert "no changes" in world.run("mill plan").lower()
    cluster = world.cluster
    assert cluster.processes[cluster.log.leader].node.ledger.state.format <= WAY_BACK_FORMAT

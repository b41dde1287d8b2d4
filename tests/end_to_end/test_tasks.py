"""Tasks in real containers: before a deploy, on demand, and how they exit."""

from __future__ import annotations

import pytest

from reconciler.api.calls.services import ListServices
from tests.end_to_end.conftest import EndToEndCluster
from tests.end_to_end.task_helpers import run_mill

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]

APP = """
service "web" {{
  image = "REG/web:{tag}"; port = 3000; replicas = 1; cpu = 0.1; memory = "64M"
  env {{ GREETING = "hello" }}
  health {{ path = "/health"; interval = "1s" }}
}}
task "migrate" {{
  image = "REG/web:{tag}"; cpu = 0.1; memory = "64M"; run = "before"; timeout = "{timeout}"
  command = [{command}]
}}
"""


def app_manifest(tag: str, command: str, timeout: str = "1m") -> str:
    quoted_args = ", ".join(f'"{word}"' for word in command.split())
    return APP.format(tag=tag, command=quoted_args, timeout=timeout)


async def test_migration_runs_first_and_its_failure_leaves_services_unchanged(
    cluster: EndToEndCluster,
) -> None:
    steps = await cluster.deploy(app_manifest("v1", "read /etc/hostname"))
    phases = [phase for phase, _ in steps]
    assert phases[-1] == "done"
    assert phases.index("task") < phases.index("starting")
    async with cluster.client() as client:
        [before] = (await client.call(ListServices())).services
    assert not before.stopped, "earlier tests have removed services of this name"
    for command, timeout, reason in (
        ("exit 3", "1m", "exited with code 3"),
        ("sleep", "1s", "timed out after 1s"),
    ):
        last_step = (await cluster.deploy(app_manifest("v2", command, timeout)))[-1][1]
        assert last_step.outcome == "rolled_back"
        assert last_step.service == "migrate"
        assert reason in last_step.reason
    async with cluster.client() as client:
        [after] = (await client.call(ListServices())).services
    assert after == before

    code, out, errors = await run_mill(cluster, "run", "migrate")
    assert (code, errors) == (0, "")
    assert out.startswith("migrate-")
    assert (await run_mill(cluster, "run", "web", "--", "exit", "7"))[0] == 7
    code, out, errors = await run_mill(cluster, "run", "web", "--", "eat", "200")
    assert (code, "out of memory" in errors) == (137, True)
    code, out, _ = await run_mill(
        cluster, "spawn", "--image", f"{cluster.registry}/web:v1", "sleep"
    )
    run = out.split(":")[0].strip()
    assert (code, run[:8]) == (0, "run-web-"), "web is a service"
    assert (await run_mill(cluster, "kill", run))[0] == 0
    code, out, _ = await run_mill(cluster, "tasks", "run-web")
    assert run in out
    assert (await run_mill(cluster, "logs", run))[0] == 0

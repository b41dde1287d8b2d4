"""Commands take the names of a project's manifest, and `mill logs` takes a whole project."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing

import click
import pytest
import pytest_asyncio

from reconciler.api.client import Client
from reconciler.api.types.rows import LogRow
from reconciler.cli.commands.completion import complete_service_names
from reconciler.cli.helptext import iter_all_commands
from reconciler.cli.main import cli
from tests.api.admission_cluster import (
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.api.cluster import TOKENS, WAIT_TIMEOUT_S
from tests.cli.conftest import CliRunner

__all__ = ["admission_cluster", "parser_pool"]
pytestmark = MODULE_EVENT_LOOP

SHOP = """project = "shop"
service "web" {
  image = "r.test/shop:1"; cpu = 0.1
  volume "uploads" { path = "/data"; size = "1G" }
}
task "report" { image = "r.test/report:1"; cpu = 0.1; schedule = "0 7 * * *" }
"""
READS = ("logs web", "services web", "ps web", "why web", "tasks report", "volume show uploads")
FULL_NAMES = {"web": "web-shop", "report": "report-shop", "uploads": "uploads-shop"}


@pytest_asyncio.fixture(loop_scope="module")
async def mill(offline: CliRunner, admission_cluster: AdmissionCluster) -> CliRunner:
    """Return a CLI runner in the directory of project `shop`, which is deployed."""
    await deploy(admission_cluster, SHOP)
    offline.address = admission_cluster.cluster.nodes[0].url
    offline.write("app.mill", SHOP)
    return offline


async def deploy(cluster: AdmissionCluster, text: str) -> None:
    """Deploy a manifest, and let each allocation log the name of its service."""
    response = await cluster.deploy(text)
    assert response.status_code == 202, response.text
    node = cluster.cluster.nodes[0]
    for alloc in node.state.allocations.values():
        write_log(cluster, alloc.id, alloc.service)


def write_log(cluster: AdmissionCluster, container: str, text: str) -> None:
    row = LogRow("2026-01-01T00:00:00.000000Z", container, "stdout", text)
    cluster.cluster.nodes[0].logs.lines[container] = [row]


@pytest.mark.slow
async def test_commands_in_the_directory_take_short_names(
    mill: CliRunner, admission_cluster: AdmissionCluster
) -> None:
    for command in (*READS, "changes web", "changes uploads"):
        *words, name = command.split()
        short = await mill.run_async(*words, name, "--json")
        full = await mill.run_async(*words, FULL_NAMES[name], "--json")
        assert (short.code, short.out, short.err) == (0, full.out, ""), command
    started = await mill.run_async("run", "--detach", "web", "--", "web")
    assert started.err == "using web-shop for web\n"
    (run,) = admission_cluster.cluster.nodes[0].state.runs.values()
    assert (run.name, run.command) == ("web-shop", "web")
    assert "using web-shop for web" in (await mill.run_async("scale", "web=99999")).err
    assert "using web-shop" in (await mill.run_async("cp", "web:/a", "b", "--node", "none")).err
    assert "using" not in (await mill.run_async("spawn", "--image", "r.test/a:1", "web")).err


@pytest.mark.slow
async def test_exact_name_wins(mill: CliRunner, admission_cluster: AdmissionCluster) -> None:
    await deploy(admission_cluster, 'service "web" { image = "r.test/other:1"; cpu = 0.1 }')
    assert (await mill.run_async("logs", "web")).lines == ["web"]


async def test_short_name_needs_exactly_one_project_that_has_it(
    mill: CliRunner, admission_cluster: AdmissionCluster
) -> None:
    await deploy(admission_cluster, 'service "api-shop" { image = "r.test/api:1"; cpu = 0.1 }')
    mill.write("app.mill", SHOP + 'service "api" { image = "r.test/api:1"; wrong = 1 }')
    assert (await mill.run_async("logs", "api")).code == 5
    assert (await mill.run_async("logs", "web")).lines == ["web-shop"]
    blog = 'project = "blog"\nservice "web" { image = "r.test/blog:1"; cpu = 0.1 }'
    await deploy(admission_cluster, blog)
    mill.write("blog.mill", blog)
    result = await mill.run_async("logs", "web")
    assert (result.code, "web-blog or web-shop" in result.err) == (5, True)
    assert (await mill.run_async("logs", "web", "--project", "blog")).lines == ["web-blog"]


@pytest.mark.slow
async def test_destructive_commands_and_other_directories_only_suggest_the_name(
    mill: CliRunner, admission_cluster: AdmissionCluster
) -> None:
    async def check(*commands: str) -> None:
        for command in commands:
            result = await mill.run_async(*command.split())
            assert result.code != 0, command
            assert f"if you mean {FULL_NAMES[command.split()[-1]]}" in result.err, command

    before = admission_cluster.cluster.nodes[0].state
    await check("delete web", "delete report")
    (mill.work_dir / "app.mill").unlink()
    await check(*READS, "restart web", "rollback web", "run report", "exec web", "forward web")
    assert "if you mean web-shop" in (await mill.run_async("changes", "web")).err
    after = admission_cluster.cluster.nodes[0].state
    assert (after.services, after.volumes) == (before.services, before.volumes)


async def test_every_command_that_completes_services_takes_short_names() -> None:
    for path, command in iter_all_commands(cli):
        arguments = [param for param in command.params if isinstance(param, click.Argument)]
        if any(param._custom_shell_complete is complete_service_names for param in arguments):
            wrapper = command.callback.__wrapped__.__code__
            assert wrapper.co_filename.endswith("short_names.py"), path


async def test_logs_of_a_project_include_later_services_and_runs_but_no_other_stack(
    mill: CliRunner, admission_cluster: AdmissionCluster
) -> None:
    await deploy(admission_cluster, 'service "api-shop" { image = "r.test/api:1"; cpu = 0.1 }')
    result = await mill.run_async("logs", "--project", "shop", "--json")
    assert [json.loads(line)["line"] for line in result.lines] == ["web-shop"]
    assert (await mill.run_async("logs", "--project", "shoq")).code == 5
    logs = admission_cluster.cluster.nodes[0].logs
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        Client([mill.address], TOKENS["admin"]) as client,
        aclosing(client.stream_log_batches((), project="shop", follow=True)) as batches,
    ):
        assert [row.line for row in await anext(batches)] == ["web-shop"]
        await deploy(admission_cluster, SHOP + 'service "db" { image = "r.test/db:1"; cpu = 0.1 }')
        await mill.run_async("spawn", "report")
        state = admission_cluster.cluster.nodes[0].state
        for container in (next(state.active_allocs_of_service("db-shop")).id, *state.runs):
            row = LogRow("2026-01-01T00:00:09.000000Z", container, "stdout", "later")
            logs.live.setdefault(container, asyncio.Queue()).put_nowait(row)
            while row not in await anext(batches):
                pass

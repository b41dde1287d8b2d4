"""Tests of `mill events` and `mill audit`."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from msgspec.structs import force_setattr

from reconciler.api.server.audit_log import AuditLog
from tests.api.cluster import WAIT_TIMEOUT_S, ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner
from tests.cli.mill_process import spawn_mill


async def test_audit_shows_caller_action_and_reason(
    mill: CliRunner, cluster: ApiTestCluster, tmp_path: Path
) -> None:
    force_setattr(
        cluster.nodes[0].server.api.server_context.backend,
        "audit",
        AuditLog(tmp_path / "audit", cluster.clock),
    )
    await mill.run_async("secret", "set", "db", "hunter2", "--why", "it leaked: 50% of ä")
    await mill.run_async("secret", "delete", "none")
    output = await mill.run_async("audit", "--resource", "db")
    assert (output.code, output.err) == (0, "")
    (line,) = output.lines
    assert line.endswith("Z  t-admin  127.0.0.1  Set a secret: db  (it leaked: 50% of ä)")
    document = json.loads((await mill.run_async("audit", "--json", "--user", "t-admin")).out)
    assert [entry["status"] for entry in document["calls"]] == [200, 404]
    assert (await mill.run_async("audit", "--user", "bob")).out == ""


@pytest.mark.slow
async def test_events_are_listed_in_order_and_can_be_followed(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster)
    lines = (await mill.run_async("events")).lines
    assert [int(line.split()[0]) for line in lines] == sorted(int(li.split()[0]) for li in lines)
    assert any("scheduled service=web" in line for line in lines)
    async with asyncio.timeout(WAIT_TIMEOUT_S), spawn_mill(mill, "events", "-f", "--json") as child:
        assert child.stdout is not None
        second = await complete_deploy(cluster)
        while True:
            row = json.loads(await child.stdout.readline())
            if row["event"] == "done" and row["deploy"] == second:
                break

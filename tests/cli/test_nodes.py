"""Tests of `mill drain`, `undrain`, `remove` and `encrypt`."""

from __future__ import annotations

import asyncio
import json
import re

import pytest

from reconciler.api.sse import ProgressEventData
from reconciler.cli.commands import nodes as nodes_module
from reconciler.cli.commands.nodes import format_drain_step
from reconciler.fsm import commands as c
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import WAIT_TIMEOUT_S, ApiTestCluster, complete_deploy
from tests.api.helpers import move_allocation
from tests.cli.conftest import CliRunner


@pytest.fixture
def two_node_mill(offline: CliRunner, two_node_cluster: ApiTestCluster) -> CliRunner:
    """Return a CLI runner connected to a two-node cluster."""
    offline.address = ",".join(node.url for node in two_node_cluster.nodes)
    return offline


async def complete_drain(cluster: ApiTestCluster, name: str) -> None:
    """Stand in for the executor: once the drain is in the log, move the node's allocations and
    leadership away.
    """
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        state = await cluster.nodes[0].ledger.wait_until(lambda s: s.nodes[name].draining)
    for alloc in list(state.active_allocs_on_node(name)):
        await move_allocation(cluster, alloc.id, "node-2" if name == "node-1" else "node-1")
    cluster.log.leader = "node-2" if name == "node-1" else "node-1"


async def test_drain_prints_progress_and_the_node_can_then_be_removed(
    two_node_mill: CliRunner, two_node_cluster: ApiTestCluster
) -> None:
    await complete_deploy(two_node_cluster)
    result, _ = await asyncio.gather(
        two_node_mill.run_async("drain", "node-1"), complete_drain(two_node_cluster, "node-1")
    )
    assert (result.code, result.err) == (0, "")
    assert result.lines[0] == "  draining node-1 (1 allocation)..."
    assert re.fullmatch(r"  drained \(\d+\.\ds\)", result.lines[-1])
    assert "  web: moved to node-2" in result.lines
    rows = (await two_node_mill.run_async("nodes")).lines
    assert "draining" in rows[1]
    assert (await two_node_mill.run_async("remove", "node-1")).out == "  node-1: removed\n"
    assert [row.split()[0] for row in (await two_node_mill.run_async("nodes")).lines[1:]] == [
        "node-2"
    ]


async def test_drain_json_prints_one_object_per_line(
    two_node_mill: CliRunner, two_node_cluster: ApiTestCluster
) -> None:
    await complete_deploy(two_node_cluster)
    result, _ = await asyncio.gather(
        two_node_mill.run_async("drain", "node-1", "--json"),
        complete_drain(two_node_cluster, "node-1"),
    )
    events = [json.loads(line) for line in result.lines]
    assert events[0] == {"event": "progress", "phase": "draining", "node": "node-1", "left": 1}
    assert events[-1]["event"] == "done"
    assert events[-1]["success"] is True
    assert (
        {"event", "success", "elapsed"}
        <= set(events[-1])
        <= {"event", "success", "elapsed", "left", "node"}
    )


async def test_drain_timeout_exits_1_with_the_reason(
    two_node_mill: CliRunner, two_node_cluster: ApiTestCluster
) -> None:
    await complete_deploy(two_node_cluster)

    async def advance_past_timeout() -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await two_node_cluster.nodes[0].ledger.wait_until(lambda s: s.nodes["node-1"].draining)
        while not done.is_set():  # the stream starts its timer slightly later
            two_node_cluster.clock.advance(600)
            await asyncio.sleep(0.01)

    done = asyncio.Event()
    waiting = asyncio.create_task(advance_past_timeout())
    try:
        result = await two_node_mill.run_async("drain", "node-1", "--timeout", "1m", "-q")
    finally:
        done.set()
        await waiting
    assert (result.code, result.err) == (1, "")
    (line,) = result.lines
    assert re.match(r"  not drained \(\d+\.\ds\): \S", line)
    undrained = await two_node_mill.run_async("undrain", "node-1")
    assert (undrained.code, undrained.out) == (0, "  node-1: eligible for scheduling again\n")
    assert (
        json.loads((await two_node_mill.run_async("nodes", "--json")).out)["nodes"][0]["status"]
        == "ready"
    )


async def test_rejected_node_commands_have_specific_exit_codes(
    two_node_mill: CliRunner, two_node_cluster: ApiTestCluster
) -> None:
    await complete_deploy(two_node_cluster)
    for code, arguments, expected_error in (
        (6, ("remove", "node-1"), "still runs web-"),
        (6, ("undrain", "node-1"), "not draining"),
        (5, ("drain", "node-9"), "node node-9 not found"),
        (5, ("remove", "node-9"), "node node-9 not found"),
        (2, ("drain", "node-1", "--timeout", "long"), "invalid value for query parameter timeout"),
    ):
        result = await two_node_mill.run_async(*arguments)
        assert (result.code, result.out) == (code, "")
        assert expected_error in result.err
        if code == 6:
            assert "error: " in result.err
    await two_node_cluster.nodes[0].ledger.propose_command(c.DrainNode("node-2"))
    undrained = await two_node_mill.run_async("undrain", "node-2", "--json")
    assert json.loads(undrained.out)["name"] == "node-2"


async def test_encrypt_reports_pending_keys_and_can_be_disabled(
    two_node_mill: CliRunner, two_node_cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nodes_module, "MAX_KEY_POLLS", 1)
    await two_node_cluster.nodes[0].ledger.propose_command(
        c.RegisterNode(
            name="node-3",
            number=3,
            api="10.0.0.3:4400",
            agent="10.0.0.3:4402",
            cpu_milli=1000,
            memory_bytes=1 << 30,
            format=FORMAT,
        )
    )
    pending = await two_node_mill.run_async("encrypt")
    assert (pending.code, pending.out) == (1, "")
    assert "check for problems with: mill status" in pending.err
    assert (
        (await two_node_mill.run_async("status"))
        .lines[0]
        .endswith(", unencrypted until every node can encrypt")
    )
    assert (
        await two_node_mill.run_async("encrypt", "--off")
    ).out == "  encryption between nodes is disabled\n"
    assert (await two_node_mill.run_async("status")).lines[0].endswith(", unencrypted")


@pytest.mark.parametrize(
    ("step", "line"),
    [
        (ProgressEventData(phase="draining", node="n", left=0), "  draining n (0 allocations)..."),
        (ProgressEventData(phase="leader", node="m"), "  leadership moved to m"),
        (
            ProgressEventData(phase="moving", service="web", alloc="web-a", node="m"),
            "  web: moving to m",
        ),
        (
            ProgressEventData(phase="moved", service="web", alloc="web-a", node="m"),
            "  web: moved to m",
        ),
        (ProgressEventData(phase="moved", service="web", alloc="web-a"), "  web: moved"),
        (ProgressEventData(phase="warning", reason="no\x1broom"), "  warning: no?room"),
        (ProgressEventData(phase="done", elapsed=4.84), "  drained (4.8s)"),
        (
            ProgressEventData(phase="failed", elapsed=600.0, reason="late"),
            "  not drained (600.0s): late",
        ),
    ],
)
def test_each_drain_step_is_formatted_as_one_line(step: ProgressEventData, line: str) -> None:
    (formatted,) = format_drain_step(step)
    assert re.fullmatch(re.escape(line).replace(r"\?", ".+").replace("?", ".+"), formatted)
    assert "\x1b" not in formatted


def test_unknown_drain_phase_is_ignored() -> None:
    assert format_drain_step(ProgressEventData(phase="dancing")) == []

"""Tests of the errors and hints shown if no node responds or there is no leader."""

from __future__ import annotations

import asyncio
import json
import os
import pty
import shutil
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator

import pytest

from reconciler.api import lightweight_http_get
from reconciler.api.client import connection
from reconciler.cli import contexts
from reconciler.cli.api_session import probe_cluster_reachability
from reconciler.fsm.commands import RegisterNode
from reconciler.machine.installation import (
    BootstrappedCluster,
    NodeInstallation,
    acquire_agent_lock_file,
    bootstrap_cluster,
)
from reconciler.node.failed_start_tracking import record_agent_failure, record_start_attempt
from reconciler.versioned_structs import copy_shared_fields
from tests.api.cluster import (
    TOKENS,
    WAIT_TIMEOUT_S,
    ApiTestCluster,
    complete_deploy,
    running_cluster,
)
from tests.cli.conftest import CliRunner
from tests.cli.mill_process import spawn_mill

UNUSED_ADDRESS = "127.98.76.54"
"""A loopback address on which nothing listens."""


@pytest.fixture
async def three_node_cluster() -> AsyncIterator[ApiTestCluster]:
    """Yield a three-node cluster with node-1 as the leader."""
    async with running_cluster(3) as created:
        yield created


@pytest.fixture
def stopped_installation(offline: CliRunner) -> Iterator[NodeInstallation]:
    """Yield a first node as `mill init` creates it, with its agent not running."""
    created = NodeInstallation(offline.work_dir / "state")

    def save_context(bootstrap: BootstrappedCluster) -> None:
        contexts.save_and_select_context(
            bootstrap.cluster,
            contexts.ClusterContext(
                (bootstrap.address,),
                bootstrap.token,
                bootstrap.ca_pem.decode(),
                str(created.data_dir),
            ),
        )

    bootstrap_cluster(created, "node-1", UNUSED_ADDRESS, save_context)
    yield created
    shutil.rmtree(created.run_dir, ignore_errors=True)


def test_stopped_local_agent_is_reported_with_the_command_to_start_it(
    offline: CliRunner, stopped_installation: NodeInstallation
) -> None:
    result = offline("status")
    cluster = contexts.load_contexts().current
    assert (result.code, result.out) == (3, "")
    assert result.err.splitlines() == [
        f"error: no response from https://{UNUSED_ADDRESS}:4400: the agent is not running on this "
        "machine "
        f"(node node-1 of {cluster})",
        f"  at {stopped_installation.data_dir}",
        f"hint: start it with: mill agent --data {stopped_installation.data_dir}",
    ]


@pytest.mark.slow
@pytest.mark.containers
def test_crash_looping_agent_is_reported_with_its_last_exit_reason(
    offline: CliRunner, stopped_installation: NodeInstallation
) -> None:
    """As under systemd restarts: the status is requested both between attempts and during one."""
    (stopped_installation.data_dir / "removed").touch()
    for attempts in (1, 2):
        agent_run = subprocess.run(
            [
                sys.executable,
                "-m",
                "reconciler.cli.main",
                "agent",
                "--data",
                str(stopped_installation.data_dir),
            ],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert agent_run.returncode == 1
        result = offline("status")
        assert result.code == 3
        summary = ("exited", "keeps failing: it has exited 2 times, most recently")[attempts - 1]
        assert f"the agent of node-1 {summary} at " in result.err
        assert f"Z: node-1 was removed from {contexts.load_contexts().current}" in result.err
        assert "hint: clean up this machine with: mill leave" in result.err
    with acquire_agent_lock_file(stopped_installation):  # a third attempt
        record_start_attempt(stopped_installation.run_dir)
        assert offline("status").err == result.err
    record_start_attempt(
        stopped_installation.run_dir
    )  # another attempt, which never records its exit
    assert "4 times, most recently" in (stderr := offline("status").err)
    assert "it was killed" in stderr


@pytest.mark.containers
async def test_doctor_reports_why_the_local_agent_exited_while_other_nodes_respond(
    offline: CliRunner, stopped_installation: NodeInstallation, three_node_cluster: ApiTestCluster
) -> None:
    contexts.save_and_select_context(
        "mill-1",
        contexts.ClusterContext(
            (three_node_cluster.nodes[0].url,),
            TOKENS["admin"],
            data=str(stopped_installation.data_dir),
        ),
    )
    assert (await offline.run_async("doctor")).code == 0
    record_agent_failure(stopped_installation.run_dir, "its disk is full", "free some")
    result = await offline.run_async("doctor")
    assert result.code == 1
    assert result.lines[0].startswith("  node-1: the agent of node-1 exited at ")
    assert result.lines[0].endswith("Z: its disk is full")
    assert result.lines[1].startswith("      free some; ")


def test_running_but_unresponsive_agent_is_reported_with_its_pid(
    offline: CliRunner, stopped_installation: NodeInstallation
) -> None:
    with acquire_agent_lock_file(stopped_installation):
        result = offline("secret", "list")
    assert result.code == 3
    assert f"the agent of node-1 is running (pid {os.getpid()}) but is not responding" in result.err
    assert "journalctl" in result.err


def test_error_for_another_address_does_not_mention_the_local_agent(
    offline: CliRunner, stopped_installation: NodeInstallation
) -> None:
    result = offline("status", "--address", f"{UNUSED_ADDRESS}:4499")
    assert result.code == 3
    assert "agent" not in result.err


def test_stopped_dev_cluster_is_reported_with_the_command_to_start_it(offline: CliRunner) -> None:
    data = offline.work_dir / "dev"
    (data / "node-1").mkdir(parents=True)
    (data / "node-1" / "node.json").touch()
    contexts.save_and_select_context(
        "dev-1", contexts.ClusterContext((f"{UNUSED_ADDRESS}:5400",), "t", data=str(data))
    )
    result = offline("ps")
    assert result.code == 3
    assert "the development cluster is not running" in result.err
    assert result.err.endswith(
        f"hint: start it again with: mill dev --data {data} --nodes 1 --base-port 5400\n"
    )


async def test_dev_cluster_without_quorum_suggests_mill_dev_start(
    offline: CliRunner, three_node_cluster: ApiTestCluster
) -> None:
    data = offline.work_dir / "dev"
    (data / "node-1").mkdir(parents=True)
    (data / "node-1" / "node.json").touch()
    contexts.save_and_select_context(
        "dev-1",
        contexts.ClusterContext(
            (three_node_cluster.nodes[0].url,), TOKENS["admin"], data=str(data)
        ),
    )
    three_node_cluster.log.has_quorum = False
    for node in three_node_cluster.nodes[1:]:
        await node.server.stop()
    result = await offline.run_async("status")
    assert result.err.endswith(
        f"hint: restart the nodes with: mill dev start node-2 --data {data}, and likewise for the "
        "others\n"
    )


def test_connection_error_lists_every_address_tried(offline: CliRunner) -> None:
    result = offline(
        "status",
        "--address",
        f"http://{UNUSED_ADDRESS}:1,http://{UNUSED_ADDRESS}:2",
        "--token",
        "t",
    )
    assert result.code == 3
    assert result.err.startswith(
        f"error: no response from http://{UNUSED_ADDRESS}:1 and http://{UNUSED_ADDRESS}:2\n"
    )


@pytest.mark.slow
async def test_lost_quorum_lists_unresponsive_nodes_and_shows_stale_state(
    offline: CliRunner, three_node_cluster: ApiTestCluster
) -> None:
    await complete_deploy(three_node_cluster)
    offline.address = three_node_cluster.nodes[0].url
    three_node_cluster.log.has_quorum = False
    for node in three_node_cluster.nodes[1:]:
        await node.server.stop()
    unresponsive = " and ".join(
        f"{n.name} (127.0.0.1:{n.port})" for n in three_node_cluster.nodes[1:]
    )
    for command in ("status", "nodes", "ps"):
        result = await offline.run_async(command)
        assert result.code == 0
        warned, hint = result.err.splitlines()
        assert warned == (
            f"warning: no quorum; {unresponsive} are not responding; showing the local "
            "state of node-1, which may be stale"
        )
        assert hint.startswith("hint: restart each node with: mill agent")
        assert "recovery steps in docs/troubleshooting/disaster-recovery.md" in hint
        assert json.loads((await offline.run_async(command, "--json")).out)["stale"] is True
    statuses = [line.split()[1:3] for line in (await offline.run_async("nodes")).lines[1:]]
    assert statuses == [["ready", "leader"], ["unresponsive", "voter"], ["unresponsive", "voter"]]
    rejected = await offline.run_async("services")
    assert (rejected.code, rejected.out) == (3, "")
    assert rejected.err.startswith(f"error: no quorum of nodes responded; {unresponsive} are")
    assert "check the remaining nodes with: mill status" in rejected.err


async def test_unresponsive_leader_is_not_shown_as_leader(
    offline: CliRunner, three_node_cluster: ApiTestCluster
) -> None:
    offline.address = three_node_cluster.nodes[0].url
    three_node_cluster.log.leader = "node-2"
    for node in three_node_cluster.nodes[1:]:
        await node.server.stop()
    status = await offline.run_async("status")
    assert status.lines[0].startswith("mill-test: 3 nodes, no leader (previously node-2), term 1")
    assert [line.split()[1:3] for line in status.lines if line.startswith("node-2")] == [
        ["unresponsive", "voter"]
    ]


async def test_one_unresponsive_node_is_reported_with_a_hint_to_retry(
    offline: CliRunner, three_node_cluster: ApiTestCluster
) -> None:
    offline.address = three_node_cluster.nodes[0].url
    three_node_cluster.log.leader = "node-2"
    await three_node_cluster.nodes[1].server.stop()
    rejected = await offline.run_async("services")
    assert rejected.code == 3
    assert (
        f"; node-2 (127.0.0.1:{three_node_cluster.nodes[1].port}) is not responding" in rejected.err
    )
    assert rejected.err.endswith("hint: try again in a moment\n")


@pytest.fixture
async def hung_leader_cluster(three_node_cluster: ApiTestCluster) -> AsyncIterator[ApiTestCluster]:
    """Yield a cluster whose leader, node-2, accepts connections but never responds, and whose
    node-3 is stopped.
    """
    three_node_cluster.log.leader = "node-2"
    for node in three_node_cluster.nodes[1:]:
        await node.server.stop()
    with socket.create_server(("127.0.0.1", three_node_cluster.nodes[1].port)):
        yield three_node_cluster


async def test_nodes_behind_nat_are_not_taken_for_a_lost_quorum(
    offline: CliRunner, three_node_cluster: ApiTestCluster
) -> None:
    leader = three_node_cluster.nodes[0]
    for node in leader.state.nodes.values():
        fields = copy_shared_fields(node, RegisterNode) | {"api": f"{UNUSED_ADDRESS}:{node.number}"}
        await leader.ledger.propose_command(RegisterNode(**fields))
    view = await probe_cluster_reachability(contexts.ClusterContext((leader.url,), TOKENS["admin"]))
    assert view is not None
    assert (view.is_quorum_lost, view.unresponsive) == (False, frozenset())


async def test_read_without_quorum_does_not_wait_for_a_hung_leader(
    offline: CliRunner, hung_leader_cluster: ApiTestCluster
) -> None:
    # Shorten the delays before diagnosis; their values do not matter.
    offline.monkeypatch.setattr(lightweight_http_get, "FAST_GET_TIMEOUT_S", 0.2)
    offline.monkeypatch.setattr(connection, "SLOW_READ_THRESHOLD_S", 0.2)
    offline.address = hung_leader_cluster.nodes[0].url
    result = await offline.run_async("nodes")
    assert result.code == 0
    # Waiting for the node's own response would instead report that the leader stopped responding.
    assert result.err.startswith("warning: no quorum; node-2 ")
    rejected = await offline.run_async("services")
    assert (rejected.code, rejected.out) == (3, "")
    assert rejected.err.startswith("error: no quorum; node-2 ")
    assert (
        "hint: check the remaining nodes with: mill status; restart each node with: mill agent"
    ) in rejected.err


@pytest.fixture
def pty_pair() -> Iterator[tuple[int, int]]:
    master_fd, slave_fd = pty.openpty()
    yield master_fd, slave_fd
    os.close(master_fd)


@pytest.mark.slow
async def test_slow_request_on_a_terminal_prints_what_it_is_waiting_for(
    offline: CliRunner, hung_leader_cluster: ApiTestCluster, pty_pair: tuple[int, int]
) -> None:
    offline.address = hung_leader_cluster.nodes[0].url
    master_fd, slave_fd = pty_pair
    command = spawn_mill(offline, "undrain", "node-1", stderr=slave_fd)
    async with asyncio.timeout(WAIT_TIMEOUT_S), command as child:
        os.close(slave_fd)
        output = b""
        while b"\n" not in output:
            output += await asyncio.to_thread(os.read, master_fd, 4096)
        assert child.returncode is None, "told only when it was over"
        node_2, node_3 = hung_leader_cluster.nodes[1:]
        assert output.decode().splitlines()[0] == (
            f"no leader: waiting for quorum (node-2 (127.0.0.1:{node_2.port}) and "
            f"node-3 (127.0.0.1:{node_3.port}) are not responding)..."
        )


def test_unreadable_data_directory_does_not_hide_the_connection_error(offline: CliRunner) -> None:
    contexts.save_and_select_context(
        "one", contexts.ClusterContext((f"http://{UNUSED_ADDRESS}:1",), "t", data="/" + "x" * 300)
    )
    assert offline("status").err.startswith(f"error: cannot connect to http://{UNUSED_ADDRESS}:1: ")

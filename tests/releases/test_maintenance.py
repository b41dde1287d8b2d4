"""A drain, a reboot and a leave prepare before they stop anything, and fail no release."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from reconciler.errors import Unavailable
from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.leader.image_replication import RunningImageReplicator
from reconciler.executor.leader.nodes.sole_copies import list_sole_copies
from reconciler.executor.rpc.messages import PullReport
from reconciler.executor.storage.image_rpc_messages import REPLICATE_IMAGE_RPC, ReplicationProgress
from reconciler.fsm.commands import SetImageNodes
from reconciler.fsm.state_records import HostedRepository
from reconciler.fsm.stop_verdict import StopVerdict
from tests.releases.maintenance import drain, leave, list_nodes, reboot
from tests.releases.ordinary_stack import FILES, HEALTH, Fault, Stack, running_stack
from tests.releases.world import find_commands

pytestmark = pytest.mark.slow

SMALL_SERVICES = f"""\
service "scaled" {{
  image    = "registry.test/scaled:v1"
  replicas = 3
  {HEALTH}
}}
service "single" {{
  image     = "registry.test/single:v1"
  singleton = true
  port      = 80
  {HEALTH}
  route "old.example.com" {{ }}
}}
service "shipper" {{
  build {{ context = "app" }}
  per_node = true
  {HEALTH}
}}
"""


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path) as stack:
        yield stack


def impair_pulls_of_db(stack: Stack, delay_s: float = 0, failures: int = 0) -> list[str]:
    """Delay the pulls, and fail them on the first nodes that try. Return those nodes."""
    failed: list[str] = []
    for node, runtime in stack.cluster.runtimes.items():

        async def pull(
            request: Any, report: Any, node: str = node, proceed: Any = runtime.pull_image
        ) -> None:
            if "/db:" in request.image:
                await asyncio.sleep(delay_s)
                if node not in failed and len(failed) < failures:
                    failed.append(node)
                if node in failed:
                    image = {"image": request.image, "digest": request.digest}
                    report(PullReport(**image, state="failed", error="no space left"))
                    return
            await proceed(request, report)

        runtime.pull_image = pull
    return failed


def list_outcomes(stack: Stack) -> list[str]:
    return [row["outcome"] for row in stack.reader.get_json("/v1/deploys")["deploys"]]


def test_volume_stays_in_service_if_no_node_can_pull_its_image(stack: Stack) -> None:
    (node,) = list_nodes(stack, "db")
    failed = impair_pulls_of_db(stack, delay_s=1, failures=2)
    result = stack.run("mill volume move data")
    assert result.code
    assert "pulling the image of db on" in result.text
    assert "no space left" in result.text
    assert not drain(stack, node, "--timeout 8s")
    assert (list_nodes(stack, "db"), len(failed)) == ([node], 2)
    assert [start.service for start in stack.cluster.starts].count("db") == 1
    (command,) = find_commands(next(line for line in reversed(stack.transcript) if "pull" in line))
    assert not stack.run(command).code
    assert drain(stack, node)


def test_reboot_waits_for_a_pull_and_tries_another_node(stack: Stack) -> None:
    (node,) = list_nodes(stack, "db")
    stack.cluster.log.allows_transfers = True
    leader = stack.cluster.log.replicas[stack.cluster.log.leader]
    stack.cluster.loop.run(leader.transfer_leadership(node))
    stack.cluster.wait(1)
    failed = impair_pulls_of_db(stack, delay_s=12, failures=1)
    assert reboot(stack, node) < 60
    assert set(list_nodes(stack, "db")) == stack.cluster.runtimes.keys() - {node, *failed}


def test_volume_whose_pull_outlasts_a_shutdown_stays(stack: Stack) -> None:
    (node,) = list_nodes(stack, "db")
    impair_pulls_of_db(stack, delay_s=58)
    assert reboot(stack, node) < 60
    stack.wait_until(lambda: list_nodes(stack, "db"), "db runs")
    assert list_nodes(stack, "db") == [node]


@pytest.mark.parametrize("empty", [drain, leave])
def test_replicas_move_during_a_build_and_its_deploy_succeeds(tmp_path: Path, empty: Any) -> None:
    with running_stack(tmp_path, files={"small.mill": SMALL_SERVICES}) as stack:
        edited = SMALL_SERVICES.replace("= 3", "= 4").replace("old.", "new.")
        (stack.checkout / "small.mill").write_text(edited)
        stack.faults["build", "v2"] = Fault("hang")
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.builds, "the build runs")
        (node,) = list_nodes(stack, "single" if empty is drain else "web")
        assert drain(stack, node, "--timeout 30s")
        stack.cluster.loop.call_later(2, stack.faults.clear)
        assert empty(stack, node)
        stack.wait_until(lambda: stack.cluster.is_idle, "the deploy has ended")
        assert list_outcomes(stack) == ["deployed"] * 2
        assert stack.is_serving("web", "v2")
        counts = [len(list_nodes(stack, name)) for name in ("scaled", "single", "shipper")]
        assert counts == [4, 1, 2]


def test_build_deploys_although_a_per_node_service_was_drained(tmp_path: Path) -> None:
    pinned = SMALL_SERVICES.replace("singleton = true", 'per_node = true\n  nodes = ["node-2"]')
    with running_stack(tmp_path, files={"small.mill": pinned}) as stack:
        (stack.checkout / "small.mill").write_text(pinned.replace("old.", "new."))
        stack.faults["build", "v2"] = Fault("hang")
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.builds, "the build runs")
        assert drain(stack, "node-2", "--timeout 30s")
        stack.faults.clear()
        stack.wait_until(lambda: stack.cluster.is_idle, "the deploy has ended")
        assert list_outcomes(stack) == ["deployed"] * 2
        assert not stack.run("mill undrain node-2").code
        stack.wait_until(lambda: list_nodes(stack, "single") == ["node-2"], "it runs again")


def test_volume_moves_during_a_build_and_the_commit_follows(stack: Stack) -> None:
    stack.faults["build", "v2"] = Fault("hang")
    stack.push("v2", "app", "db")
    stack.wait_until(lambda: stack.builds, "the build runs")
    assert drain(stack, *list_nodes(stack, "db"), "--timeout 30s")
    stack.faults.clear()
    stack.wait_until(lambda: stack.is_serving("web", "v2") and stack.cluster.is_idle, "v2 serves")
    assert list_outcomes(stack) == ["deployed", "cancelled", "deployed"]


def test_leave_waits_until_another_node_has_the_rollback_targets_image(stack: Stack) -> None:
    cluster = stack.cluster
    node = cluster.log.leader
    ledger = cluster.processes[node].node.ledger
    image = ledger.state.images[ledger.state.live_revision("web").digest]
    stack.push("v2", "app")
    stack.wait_until(lambda: stack.is_serving("web", "v2") and cluster.is_idle, "v2 serves")
    is_full = True
    copied = []

    async def copy(request: Any) -> AsyncIterator[ReplicationProgress]:
        if is_full:
            raise Unavailable("no space left")
        copied.append(request.digest)
        yield ReplicationProgress(done=True)

    for process in cluster.processes.values():
        process.handlers[REPLICATE_IMAGE_RPC] = copy
    cluster.loop.run(ledger.propose_command(SetImageNodes(image.digest, (node,), image.nodes)))
    assert drain(stack, node)
    assert not leave(stack, node, "2s")
    assert f"copying what only {node} has" in stack.transcript[-1]
    assert image.digest[:19] in stack.transcript[-1]
    is_full = False
    assert leave(stack, node)
    assert image.digest in copied


def test_repository_and_external_image_count_until_a_ready_node_has_them(stack: Stack) -> None:
    (node,) = list_nodes(stack, "blog")
    stack.push("v2", "blog")
    stack.wait_until(lambda: stack.is_serving("blog", "v2"), "v2 serves")
    assert drain(stack, node)
    leader = stack.cluster.processes[stack.cluster.log.leader].node
    repositories = {
        name: HostedRepository(name=name, created_index=1, head="main", nodes=nodes)
        for name, nodes in (("sole", (node, "removed")), ("copied", (node, leader.config.name)))
    }
    state = replace(leader.ledger.state, repositories=repositories)
    agents = leader.leadership.agents
    old_image = "registry.test/blog:v1"
    assert list_sole_copies(state, agents, node) == ["repository sole", f"image {old_image}"]
    replicator = RunningImageReplicator(leader.ledger, calls=None, agents=agents)
    assert old_image in {name.split()[0] for name in replicator.names_to_replicate(state)}


@pytest.mark.parametrize(("job_s", "verdict"), [(25, "exit"), (600, None)])
def test_reboot_waits_up_to_a_minute_for_the_verdict_of_a_moved_worker(
    stack: Stack, job_s: int, verdict: str | None
) -> None:
    (worker, *_) = stack.reader.get_json("/v1/services/worker")["allocations"]
    runtime = stack.cluster.runtimes[worker["node"]]
    stop = runtime.stop

    async def stop_after_job(alloc: str, grace_s: float) -> ContainerExit:
        if alloc == worker["id"]:
            await asyncio.sleep(job_s)
        await stop(alloc, grace_s)
        return ContainerExit(0, oom=False, stop_verdict=StopVerdict("exit", 0))

    runtime.stop = stop_after_job
    assert reboot(stack, worker["node"]) < min(job_s, 60) + 10
    ended = stack.reader.get_json("/v1/services/worker")["ended"]
    assert [row.get("ended_by") for row in ended if row["id"] == worker["id"]] == [verdict]


def test_drain_cancels_no_building_hotfix_because_nothing_would_repeat_it(stack: Stack) -> None:
    stack.faults["build", "fix"] = Fault("hang")
    stack.edit("fix", "app", "db")
    assert not stack.run("mill deploy --yes --detach").code
    (node,) = list_nodes(stack, "db")
    assert not drain(stack, node, "--timeout 6s")
    assert list_outcomes(stack) == ["running", "deployed"]


def test_reboot_keeps_a_replica_until_its_slow_replacement_has_started(stack: Stack) -> None:
    node = list_nodes(stack, "blog")[0]
    was_running = []
    for runtime in stack.cluster.runtimes.values():

        async def start_slowly(request: Any, start: Any = runtime.start) -> Any:
            if request.service == "blog":
                await asyncio.sleep(30)
                was_running.append(node in list_nodes(stack, "blog"))
            return await start(request)

        runtime.start = start_slowly
    assert reboot(stack, node) < 60
    assert was_running == [True]


def test_reboot_logs_that_a_replica_cannot_move_and_does_not_wait_for_it(tmp_path: Path) -> None:
    pinned = FILES["db.mill"].replace(HEALTH, f'{HEALTH}\n  nodes = ["node-3"]')
    others = f'{HEALTH}\n  nodes = ["node-1", "node-2"]'
    files = {name: text.replace(HEALTH, others) for name, text in FILES.items()}
    with running_stack(tmp_path, files=files | {"db.mill": pinned}) as stack:
        with capture_logs() as logs:
            assert reboot(stack, "node-3") < 10
        start, warning = (line for line in logs if line["event"] == "drain")
        assert start["phase"] == "draining"
        assert "volume data cannot move" in warning["reason"]

"""Planned exits raise no alarm and cause no backoff; faults that cause no restart are recorded."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.alarms.service_rules import evaluate_service_alarms
from reconciler.alarms.task_rules import evaluate_task_alarms
from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.agent.health_probes import ProbeTarget, ResourceLimitViolationCounts
from reconciler.executor.leader.lifecycle.container_fault_events import RECORD_INTERVAL_S
from reconciler.executor.rpc.messages import StartRequest
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State
from reconciler.fsm.state_records import PLANNED_EXIT_REASON
from reconciler.plan.watch.periods import find_alloc_failing_explicit_watch
from tests.executor.world import (
    ExecutorCluster,
    MemoryRuntime,
    service,
    slow_start_service,
    task,
    virtual_time_world,
)


@dataclass
class LimitCountingRuntime(MemoryRuntime):
    """Containers with limit counters. `worker` exits with 0 after `lifetime_s`, if that is set."""

    lifetime_s: float = 0.0
    hits: ResourceLimitViolationCounts = ResourceLimitViolationCounts()  # noqa: RUF009  it is frozen
    stop_code: int = 143

    async def start(self, request: StartRequest) -> tuple[str, ...]:
        declared = await super().start(request)
        end, self.hits = self.ended[request.alloc], ResourceLimitViolationCounts()
        if self.lifetime_s and request.service == "worker":
            asyncio.get_running_loop().call_later(
                self.lifetime_s, lambda: end.done() or end.set_result(ContainerExit(0, oom=False))
            )
        return declared

    async def stop(self, alloc: str, grace_s: float) -> ContainerExit:
        await super().stop(alloc, grace_s)
        return ContainerExit(self.stop_code, oom=False)

    def get_health_probe_target(self, request: StartRequest) -> ProbeTarget:
        return replace(super().get_health_probe_target(request), limit_hits=lambda: self.hits)


@pytest.fixture
def kernel() -> LimitCountingRuntime:
    return LimitCountingRuntime()


@contextlib.asynccontextmanager
async def one_node(directory: Path, kernel: LimitCountingRuntime) -> AsyncIterator[ExecutorCluster]:
    async with virtual_time_world(directory, 1) as w:
        node = w.nodes["node-1"]
        await node.down()
        node.runtime = kernel
        await node.up()
        yield w


def notes(state: State, kind: str) -> list[str]:
    return [
        event.data.message
        for chunk in state.events
        for event in chunk
        if isinstance(event.data, ClusterEventData) and event.data.kind == kind
    ]


def alarms(w: ExecutorCluster, later_ms: int = 0) -> set[str]:
    return {
        alarm.kind
        for alarm in evaluate_service_alarms(w.ledger.state, w.clock.wall_ms() + later_ms)
    }


async def test_worker_that_exits_by_design_has_no_alarm_and_no_backoff(
    tmp_path: Path, kernel: LimitCountingRuntime
) -> None:
    kernel.lifetime_s = 3
    async with one_node(tmp_path, kernel) as w:
        deploy = await w.has_ended(await w.deploy(service("worker")))
        watched = replace(deploy, changes=(replace(deploy.changes[0], watch_ms=60_000),))
        (alloc,) = w.containers()

        def restarted_quietly(state: State) -> bool:
            assert (alarms(w), find_alloc_failing_explicit_watch(state, watched)) == (set(), None)
            return state.allocations[alloc].restarts == 6

        state = await w.until(restarted_quietly, timeout_s=6 * 4)
        assert notes(state, "restarting") == [PLANNED_EXIT_REASON] * 6
        assert not notes(state, "unhealthy")
        await w.until(lambda s: s.allocations[alloc].status == "healthy")
        kernel.kill(alloc)
        await w.until(lambda s: s.allocations[alloc].restarts == 7, timeout_s=4)


async def test_worker_that_is_not_healthy_after_a_planned_exit_raises_an_alarm(
    tmp_path: Path, kernel: LimitCountingRuntime
) -> None:
    async with one_node(tmp_path, kernel) as w:
        await w.has_ended(await w.deploy(service("worker")))
        (alloc,) = w.containers()
        await asyncio.sleep(5)  # virtual time
        kernel.failing_probes.add("worker")
        kernel.ended[alloc].set_result(ContainerExit(0, oom=False))
        state = await w.until(lambda s: s.allocations[alloc].restarts == 2)
        assert notes(state, "restarting")[0] == PLANNED_EXIT_REASON
        assert alarms(w) == {"service"}


async def test_planned_exits_do_not_fail_a_deploy_that_waits_for_another_service(
    tmp_path: Path, kernel: LimitCountingRuntime
) -> None:
    kernel.lifetime_s = 3
    kernel.failing_probes.add("web")
    async with one_node(tmp_path, kernel) as w:
        deploy = await w.deploy(service("worker"), slow_start_service("web"))
        await w.until(lambda s: len(notes(s, "restarting")) == 5)
        kernel.failing_probes.clear()
        assert (await w.has_ended(deploy)).outcome == "deployed"


@pytest.mark.slow
async def test_program_that_daemonizes_is_a_crash_loop(
    tmp_path: Path, kernel: LimitCountingRuntime
) -> None:
    kernel.lifetime_s = 0.5
    async with one_node(tmp_path, kernel) as w:
        await w.has_ended(await w.deploy(service("worker")))
        started_at = w.clock.monotonic()
        state = await w.until(lambda s: len(notes(s, "restarting")) == 3)
        assert w.clock.monotonic() - started_at > sum(w.patience.restart_backoff_s[:3])
        assert "in the foreground" in notes(state, "restarting")[-1]
        assert "restarts" in alarms(w)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("counter", "event", "alarm"),
    [("oom_kills", "oom_killed", "oom"), ("refused_forks", "process_limit", "processes")],
)
async def test_limit_that_a_container_survives_is_recorded_once_and_raises_an_alarm(
    tmp_path: Path, kernel: LimitCountingRuntime, counter: str, event: str, alarm: str
) -> None:
    async with one_node(tmp_path, kernel) as w:
        await w.has_ended(
            await w.deploy(
                service("web", health=replace(service("web").health, interval_ms=10_000))
            )
        )
        (alloc,) = w.containers()
        kernel.hits = ResourceLimitViolationCounts(**{counter: 1})
        await w.until(lambda s: len(notes(s, event)) == 1)
        assert (alarms(w), alarms(w, later_ms=2 * 3_600_000)) == ({alarm}, set())
        first_at = w.clock.monotonic()
        kernel.hits = ResourceLimitViolationCounts(**{counter: 5})
        await w.until(lambda s: len(notes(s, event)) == 2, timeout_s=2 * RECORD_INTERVAL_S)
        assert w.clock.monotonic() - first_at >= RECORD_INTERVAL_S - 1
        await w.unlead()
        w.lead()
        await w.has_ended(await w.deploy(service("other")))
        assert len(notes(w.ledger.state, event)) == 2, "a new leader repeats nothing"
        kernel.kill(alloc)
        await w.until(
            lambda s: (
                s.allocations[alloc].restarts == 1 and s.allocations[alloc].status == "healthy"
            )
        )
        kernel.hits = ResourceLimitViolationCounts(**{counter: 1})
        await w.until(lambda s: len(notes(s, event)) == 3)


async def test_task_that_exits_with_0_after_an_oom_kill_succeeds_with_an_alarm(
    tmp_path: Path, kernel: LimitCountingRuntime
) -> None:
    async with one_node(tmp_path, kernel) as w:
        deploy = await w.deploy(service("web"), tasks=(task("dump", "ok", run="before"),))
        state = await w.until(lambda s: any(run.status == "running" for run in s.runs.values()))
        (run,) = state.runs
        kernel.hits = ResourceLimitViolationCounts(oom_kills=1)
        kernel.ended[run].set_result(ContainerExit(0, oom=False))
        assert (await w.has_ended(deploy)).outcome == "deployed"
        (alarm,) = evaluate_task_alarms(w.ledger.state)
        assert "code 0, after a process in it was killed: out of memory" in alarm.summary


@pytest.mark.parametrize(("code", "events"), [(143, 0), (137, 1)])
async def test_stop_is_recorded_only_if_it_needs_sigkill(
    tmp_path: Path, kernel: LimitCountingRuntime, code: int, events: int
) -> None:
    kernel.stop_code = code
    async with one_node(tmp_path, kernel) as w:
        await w.has_ended(await w.deploy(service("web")))
        (alloc,) = w.containers()
        await w.deploy(service("web", user="7"))
        state = await w.until(lambda s: s.allocations[alloc].status == "stopped")
        assert len(notes(state, "stop_killed")) == events
        assert alarms(w) == set()


@pytest.mark.parametrize("event", ["oom_killed", "restarting"])
@pytest.mark.parametrize("was_node_full", [False, True])
async def test_oom_alarm_tells_a_full_node_from_a_container_at_its_limit(
    tmp_path: Path, kernel: LimitCountingRuntime, event: str, was_node_full: bool
) -> None:
    async with one_node(tmp_path, kernel) as w:
        await w.has_ended(await w.deploy(service("web")))
        (alloc,) = w.containers()
        kernel.hits = ResourceLimitViolationCounts(1, was_node_full=was_node_full)
        if event == "restarting":
            kernel.ended[alloc].set_result(ContainerExit(137, oom=True))
        state = await w.until(lambda s: notes(s, event))
        (alarm,) = (a for a in evaluate_service_alarms(state, state.time_ms) if a.kind == "oom")
        assert ("node-1 ran out of memory" in alarm.summary) == was_node_full
        assert ("raise its `memory`" in alarm.hint) != was_node_full

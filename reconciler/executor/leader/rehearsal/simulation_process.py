"""The rehearsal worker process, which runs under memory and time limits.

It simulates the deploy with recent timings, first without a fault and then with one fault per
scenario. It reads a request from stdin and writes a JSON line after each scenario; see
`simulation_runner.py`.
"""

from __future__ import annotations

import gc
import logging
import os
import resource
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise, zip_longest
from pathlib import Path
from statistics import median

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.executor.leader.rehearsal.deploy_simulation import (
    ContainerTimings,
    DeployRehearsalInput,
    DeployRehearsalScenario,
    InjectedFault,
    strip_image_tag,
)
from reconciler.executor.leader.rehearsal.simulation_report import (
    MIN_NOTICEABLE_S,
    RehearsalReport,
    RehearsalScenarioResult,
    summarize_rehearsal,
)
from reconciler.executor.leader.rehearsal.simulation_runner import DeployRehearsalRequest
from reconciler.fsm.codec import decode_log_entry, decode_state_snapshot
from reconciler.fsm.commands import StartDeploy
from reconciler.fsm.events import (
    AllocStoppedEvent,
    BecameHealthyEvent,
    ImagePulledEvent,
    ImagePullProgressEvent,
    TrafficSwitchedEvent,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ServiceChange, persistent_volumes
from reconciler.plan.restart_policy import USUAL_DEADLINE_MS

MAX_MEMORY_BYTES = 1 << 30
CPU_BUDGET_S, WALL_TIME_BUDGET_S = 5.0, 20.0
"""No further scenario starts once either the CPU or the wall time budget is spent."""
KILL_TIMEOUT_S = 60
"""The process is killed after this long, even in the middle of a scenario."""
TIMING_SAMPLE_COUNT = 5
"""The number of recent container starts, stops or pulls from which a duration is estimated."""
MAX_NODE_FAILURE_TIMES = 6
"""Each node is failed at up to this many times: in the middle of the deploy's longest waits."""
OBSERVE_AFTER_NODE_LOSS_S = 30.0
"""An unresponsive node is marked down after 15 s, and its allocations then start elsewhere."""
OBSERVE_AFTER_CRASH_S = 45.0
"""Long enough for the three crashes that fail a default watch, and for its rollback."""


def estimate_container_and_pull_times(
    state: State,
) -> tuple[dict[str, ContainerTimings], dict[str, float]]:
    """Return the recent container timings by service, and the pull times by repository."""
    stops = defaultdict[str, list[float]](list)
    pulls = defaultdict[str, list[float]](list)
    for events in state.deploy_events.values():
        since_ms = 0
        for event in events:
            duration_s = (event.at_ms - since_ms) / 1000
            match event.data:
                case ImagePulledEvent(image=image, cached=False) if image:
                    pulls[strip_image_tag(image)].append(duration_s)
                case AllocStoppedEvent(service=service):
                    # Minus the time to leave the routes.
                    stops[service].append(max(0.0, duration_s - 0.1))
                case (
                    ImagePullProgressEvent()
                    | ImagePulledEvent(image="")
                    | BecameHealthyEvent()
                    | TrafficSwitchedEvent()
                ):
                    since_ms = event.at_ms  # the next step starts here, in every strategy
                case _:
                    pass
    timings = {}
    for name in state.services:
        ready = [
            (alloc.started_ms, (alloc.healthy_ms - alloc.started_ms) / 1000)
            for alloc in state.allocations.values()
            if alloc.service == name and not alloc.restarts and alloc.healthy_ms > alloc.started_ms
        ]
        if ready:
            duration_s = median(sample for _, sample in sorted(ready)[-TIMING_SAMPLE_COUNT:])
            start_s = min(ContainerTimings().start_s, duration_s / 2)
            # The probe detects readiness with a short delay.
            timings[name] = ContainerTimings(
                start_s,
                max(0.0, duration_s - start_s - 0.1),
                median(stops.get(name, [ContainerTimings().stop_s])[-TIMING_SAMPLE_COUNT:]),
            )
    pull_times = {name: median(samples[-TIMING_SAMPLE_COUNT:]) for name, samples in pulls.items()}
    return timings, {"": median(pull_times.values()) if pull_times else 3.0, **pull_times}


def list_faults_to_inject(
    inputs: DeployRehearsalInput,
    start: StartDeploy,
    failure_times_s: list[float],
    full_disk_nodes: tuple[str, ...],
) -> list[InjectedFault]:
    """Return the faults to inject, one per scenario, interleaved so that each kind is
    tried early.
    """
    # New services have no clients yet.
    new = [
        change.service
        for change in _changes_with_new_containers(start)
        if change.action == "update"
    ]
    up = sorted(name for name, node in inputs.state.nodes.items() if node.status != "down")
    if 2 * (len(up) - 1) <= len(inputs.state.nodes):
        # Losing another node would cost the quorum, with or without a deploy. In a two-node cluster
        # only the leader votes, so the other node may fail.
        up = [
            name
            for name in up
            if len(up) == len(inputs.state.nodes) == 2 and name != inputs.wait_for_leader
        ]
    kinds = (
        [
            InjectedFault(
                description=f"the new {name} never becomes healthy", service=name, behavior="never"
            )
            for name in new
        ],
        [
            InjectedFault(
                description=f"the new {name} crashes soon after becoming healthy",
                service=name,
                behavior="falls",
                observe_s=OBSERVE_AFTER_CRASH_S,
            )
            for name in new
        ],
        [
            InjectedFault(description=f"{node} runs out of disk space", full_disk_node=node)
            for node in full_disk_nodes
        ],
        [
            InjectedFault(
                description=f"{node} goes down during the deploy",
                lost_node=node,
                lost_after_s=moment_s,
                observe_s=OBSERVE_AFTER_NODE_LOSS_S,
            )
            for moment_s in failure_times_s
            for node in up
        ],
    )
    return [fault for group in zip_longest(*kinds) for fault in group if fault is not None]


def _changes_with_new_containers(start: StartDeploy) -> list[ServiceChange]:
    return [
        change
        for change in start.changes
        if change.action in ("create", "update") and any(not slot.keep for slot in change.slots)
    ]


def run_scenarios(
    inputs: DeployRehearsalInput, full_disk_nodes: tuple[str, ...], work_dir: Path
) -> Iterator[RehearsalReport]:
    """Run the scenarios and yield a summary after each. The last summary includes all results."""
    start = inputs.wait_for_commands[-1]
    started_at = time.monotonic()
    cpu_at_start_s = time.process_time()
    assert isinstance(start, StartDeploy)

    def play(
        fault: InjectedFault, scenario_inputs: DeployRehearsalInput = inputs
    ) -> tuple[RehearsalScenarioResult, DeployRehearsalScenario]:
        with tempfile.TemporaryDirectory(dir=work_dir) as scenario_dir:
            scenario = DeployRehearsalScenario(scenario_inputs, fault, Path(scenario_dir))
            return scenario.simulate(), scenario

    def summarize() -> RehearsalReport:
        return summarize_rehearsal(
            inputs.state.index,
            results,
            1 + len(faults),
            is_estimate=any(
                change.service not in inputs.container_timings
                for change in _changes_with_new_containers(start)
            ),
        )

    def suggest_fix(fault: InjectedFault) -> str:
        """Return a manifest setting that mitigates the fault, or ""."""
        change = next(
            change
            for change in _changes_with_new_containers(start)
            if change.service == fault.service
        )
        if fault.behavior == "falls":
            return ""
        spec = scenario.ledger.state.specs[change.spec_hash]
        health = spec.health
        if persistent_volumes(spec) and health.deadline_ms > USUAL_DEADLINE_MS:
            return ""  # its recent starts do not show how long a recovery takes
        enough_s = max(
            5, round(4 * inputs.container_timings.get(fault.service, ContainerTimings()).ready_s)
        )
        return (
            f'set deadline = "{enough_s}s" in its health block to recover sooner'
            if health.deadline_ms > 2000 * enough_s
            else ""
        )

    baseline, scenario = play(InjectedFault())
    entries = [at_s - scenario.deploy_started_s for at_s in scenario.log.commit_times_s]
    waits = [
        (until_s - at_s, (at_s + until_s) / 2)
        for at_s, until_s in pairwise(entries)
        if at_s >= 0 and until_s <= baseline.elapsed and until_s - at_s > MIN_NOTICEABLE_S
    ]
    longest = sorted(waits, reverse=True)[:MAX_NODE_FAILURE_TIMES]
    faults = list_faults_to_inject(inputs, start, [at_s for _, at_s in longest], full_disk_nodes)
    results = [baseline]
    without_deploy = {"": RehearsalScenarioResult(outcome="", elapsed=0.0)}
    yield summarize()
    for fault in faults:
        if (
            time.process_time() - cpu_at_start_s > CPU_BUDGET_S
            or time.monotonic() - started_at > WALL_TIME_BUDGET_S
        ):
            break
        if fault.lost_node not in without_deploy:
            without_deploy[fault.lost_node], _ = play(fault, replace(inputs, wait_for_commands=()))
        result = play(fault)[0].subtract_fault_free_impact(
            baseline, without_deploy[fault.lost_node]
        )
        results.append(
            replace(result, cure=suggest_fix(fault))
            if result.impact_summary and fault.service
            else result
        )
        yield summarize()
    yield replace(summarize(), worlds=tuple(results))


def main() -> None:
    """Read one request from stdin, and write a summary to stdout after each scenario."""
    resource.setrlimit(resource.RLIMIT_AS, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    signal.alarm(KILL_TIMEOUT_S)
    os.nice(5)  # the leader's other work comes first
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    request = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=DeployRehearsalRequest)
    state = decode_state_snapshot(request.state)
    inputs = DeployRehearsalInput(
        state,
        tuple(decode_log_entry(entry).command for entry in request.commands),
        request.images,
        request.leader,
        request.now_ms,
        *estimate_container_and_pull_times(state),
    )
    gc.freeze()
    for report in run_scenarios(inputs, request.full, Path(request.folder)):
        sys.stdout.buffer.write(msgspec.json.encode(report) + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()

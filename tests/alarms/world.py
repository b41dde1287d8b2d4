"""A cluster on virtual time in which faults of every kind start and end, and a webhook that
records the notifications. The world knows which services really fail; mill sees only its state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.due_notifications import ReceiverTracker
from reconciler.alarms.incident_memory import IncidentMemory
from reconciler.alarms.inputs import AlarmEvaluationInputs, ReportedNodeHealth
from reconciler.alarms.notifications import build_webhook_payload, format_notification_body
from reconciler.alarms.rules import evaluate_alarms
from reconciler.fsm import commands as c
from reconciler.fsm.http_errors import HttpErrorEpisode
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    AlarmReceiver,
    Allocation,
    DeployTrigger,
    Source,
    TaskChange,
)
from reconciler.language.spec import (
    AlarmSpec,
    ServiceSpec,
    TaskSpec,
    Volume,
    encode_canonical_spec,
    spec_hash,
)
from tests.plan.cluster import GIB, PlanningCluster, make_routes, make_service

TICK_S, DELAY_S, CRON_S = 15, 30, 30
START_MS = 1_800_000_000_000
NODES = ("node-1", "node-2", "node-3", "node-4")
RECEIVER = AlarmSpec(name="team", webhook="url")


@dataclass(frozen=True)
class Workload:
    """A service or task. It really needs `needs`, and says so if `declares`.

    Without what it needs, a site fails its requests, and anything else exits.
    """

    name: str
    node: str
    needs: str = ""
    declares: bool = True
    role: str = "worker"
    """`worker`, `database`, `site` or `task`."""


WORKLOADS = (
    Workload("db", "node-2", role="database"),
    Workload("stats", "node-3", role="database"),
    Workload("queue", "node-4", "db"),
    Workload("front", "node-1", "queue", role="site"),
    Workload("blog", "node-4", "db", declares=False, role="site"),
    Workload("shop", "node-1", role="site"),
    Workload("billing", "node-1", "db", role="task"),
    Workload("cleanup", "node-3", role="task"),
)


@dataclass(frozen=True)
class Fault:
    """What happens while a fault lasts.

    `alarm` is the id of the alarm that shows it. `node` is its machine, and `report` what that
    machine's agent then reports. The workloads in `crashes` exit with `reason`, those in `loops`
    also serve for a moment between exits, and those in `errors` fail their requests. `start` runs
    once. `patch` changes the state that mill sees, given the fault's start time.
    """

    alarm: str
    severity: str = "failed"
    node: str = ""
    is_node_lost: bool = False
    reaches_node: bool = False
    """It can break whatever runs on `node`."""
    report: dict[str, Any] = field(default_factory=dict)
    inputs: dict[str, Any] = field(default_factory=dict)
    crashes: tuple[str, ...] = ()
    loops: tuple[str, ...] = ()
    errors: tuple[str, ...] = ()
    reason: str = "exited with code 1"
    start: Callable[[World], object] | None = None
    patch: Callable[[State, int], State] | None = None


@dataclass
class Message:
    at_s: int
    payload: dict[str, Any]
    text: str

    @property
    def began(self) -> list[str]:
        return [item["id"] for item in self.payload["began"]]


def make_spec(workload: Workload) -> ServiceSpec | TaskSpec:
    name = workload.name
    depends_on = (workload.needs,) if workload.needs and workload.declares else ()
    if workload.role == "task":
        return TaskSpec(name=name, image="job:v1", schedule="* * * * *", depends_on=depends_on)
    volume = Volume(name=f"{name}-data", path="/data", size_bytes=GIB)
    return make_service(
        name,
        nodes=(workload.node,),
        depends_on=depends_on,
        volumes=(volume,) if workload.role == "database" else (),
        routes=make_routes(f"{name}.example.com") if workload.role == "site" else (),
    )


@cache
def deploy_workloads(workloads: tuple[Workload, ...]) -> State:
    """Return a cluster in which one source has deployed the workloads."""
    cluster = PlanningCluster(State(time_ms=START_MS))
    for number, name in enumerate(NODES, 1):
        cluster.add_node(name, number)
    for name in ("app", "other", "gated"):
        cluster.submit(c.PutSource(Source(name=name, url=f"file:///{name}")))
        cluster.submit(c.RecordSourcePoll(name=name, status="synced"))
    specs = [make_spec(workload) for workload in workloads]
    cluster.deploy(*(spec for spec in specs if isinstance(spec, ServiceSpec)), owner="app")
    changes = []
    for spec in specs:
        if isinstance(spec, TaskSpec):
            digest = spec_hash(spec)
            cluster.submit(c.StoreSpec(digest, 0, 1, encode_canonical_spec(spec), kind="task"))
            changes.append(
                TaskChange(
                    task=spec.name, action="create", spec_hash=digest, to_revision=1, owner="app"
                )
            )
    origin = DeployTrigger(kind="git", source="app")
    cluster.run_deploy(c.StartDeploy(changes=(), tasks=tuple(changes), origin=origin, budget_ms=1))
    return replace(cluster.state, cluster="mill", alarms={"team": AlarmReceiver(RECEIVER)})


class World:
    """Moves the cluster's state towards what the active faults imply, every `TICK_S`."""

    def __init__(self, workloads: tuple[Workload, ...] = WORKLOADS) -> None:
        self.workloads = {workload.name: workload for workload in workloads}
        self.cluster = PlanningCluster(deploy_workloads(workloads))
        self.now_s = 600
        self.faults: list[tuple[Fault, int]] = []
        self.silences: frozenset[str] = frozenset()
        self.messages: list[Message] = []
        self.alarms: dict[str, Alarm] = {}
        self._failed_ms: dict[str, int] = {}
        self.change_leader()
        self.tick()

    @property
    def state(self) -> State:
        return self.cluster.state

    @property
    def now_ms(self) -> int:
        return START_MS + 1000 * self.now_s

    def change_leader(self) -> None:
        self._memory = IncidentMemory()
        self._tracker = ReceiverTracker("team webhook", DELAY_S)

    def start(self, fault: Fault) -> None:
        self.faults.append((fault, self.now_ms))
        if fault.start:
            fault.start(self)

    def end(self, fault: Fault) -> None:
        self.faults = [item for item in self.faults if item[0] is not fault]

    def run(self, seconds: int) -> list[str]:
        """Let time pass, and return the ids of the alarms that led the new messages."""
        count = len(self.messages)
        for _ in range(seconds // TICK_S):
            self.tick()
        return [name for message in self.messages[count:] for name in message.began]

    # -- the truth ---------------------------------------------------------------------------------

    def list_lost_nodes(self) -> set[str]:
        return {fault.node for fault, _ in self.faults if fault.is_node_lost}

    def find_failure(self, name: str) -> str:
        """Return how a workload really fails now: `lost`, `exits`, `loops`, `errors` or ""."""
        workload, faults = self.workloads[name], [fault for fault, _ in self.faults]
        if workload.node in self.list_lost_nodes():
            return "lost"
        lacks = workload.needs and self.find_failure(workload.needs) in ("lost", "exits", "loops")
        if any(name in fault.crashes for fault in faults) or (lacks and workload.role != "site"):
            return "exits"
        if any(name in fault.loops for fault in faults):
            return "loops"
        return "errors" if lacks or any(name in fault.errors for fault in faults) else ""

    # -- what mill sees ----------------------------------------------------------------------------

    def tick(self) -> None:
        self.now_s += TICK_S
        self.cluster.state = replace(self.state, time_ms=self.now_ms - 500)
        lost = self.list_lost_nodes()
        failures = {name: self.find_failure(name) for name in self.workloads}
        for name, node in self.state.nodes.items():
            if (name in lost) != (node.status == "down"):
                self.cluster.submit(c.SetNodeStatus(name, "down" if name in lost else "ready"))
        for name, failure in failures.items():
            if self.workloads[name].role == "task":
                self._run_task(name, failure)
            elif failure != "lost":
                self._heal(name, failure)
            if self.workloads[name].role == "site":
                self._count_requests(name, failure)
        self._notify()

    def find_alloc(self, name: str) -> Allocation:
        """Return a service's allocation, after replacing one that was lost."""
        if not any(self.state.active_allocs_of_service(name)):
            alloc = f"{name}-{self.state.index}"
            node, revision = self.workloads[name].node, self.state.services[name].live
            self.cluster.submit(
                c.ScheduleAlloc(alloc=alloc, service=name, node=node, slot=0, revision=revision)
            )
            self.cluster.submit(c.SetAllocStatus(alloc=alloc, status="starting", was="pending"))
        return next(iter(self.state.active_allocs_of_service(name)))

    def _heal(self, name: str, failure: str) -> None:
        """Restart a failing service at every other tick. One that loops serves once a minute."""
        reasons = [fault.reason for fault, _ in self.faults if name in fault.crashes]
        reason = reasons[-1] if reasons else "exited with code 1"
        should_serve = failure in ("", "errors") or (failure == "loops" and self.now_s % 60 == 0)
        alloc = self.find_alloc(name)
        if alloc.status == "stopping":
            return  # Its volume is being moved.
        if should_serve:
            steps = {"starting": ["running", "healthy"], "running": ["healthy"]}
        else:
            steps = {"starting": ["running"], "healthy": ["running"], "running": ["starting"]}
        for status in steps.get(alloc.status, ()):
            is_restart = status == "starting"
            self.cluster.submit(
                c.SetAllocStatus(
                    alloc=alloc.id,
                    status=status,
                    was=self.state.allocations[alloc.id].status,
                    reason="" if should_serve else reason,
                    restarts=alloc.restarts + 1 if is_restart else None,
                )
            )

    def _run_task(self, name: str, failure: str) -> None:
        last = [run for run in self.state.runs.values() if run.name == name]
        if failure == "lost" or (last and self.now_s % CRON_S):
            return
        run, node = f"{name}-{self.state.index}", self.workloads[name].node
        digest = self.state.tasks[name].spec_hash
        self.cluster.submit(
            c.StartRun(run=run, name=name, spec_hash=digest, digest="", node=node, cause="schedule")
        )
        code = 1 if failure else 0
        status, reason = "failed" if code else "stopped", f"exited with code {code}"
        self.cluster.submit(
            c.SetRunStatus(run=run, status=status, was="pending", exit_code=code, reason=reason)
        )

    def _count_requests(self, name: str, failure: str) -> None:
        """Start an episode of errors at once, and end it after a good minute."""
        if failure:
            self._failed_ms[name] = self.now_ms
            if name not in self.state.http_errors:
                episode = HttpErrorEpisode(since_ms=self.now_ms, requests=100, errors=90)
                self.cluster.submit(c.RecordHttpErrors(name, episode))
        elif name in self.state.http_errors and self.now_ms - self._failed_ms[name] > 60_000:
            self.cluster.submit(c.RecordHttpErrors(name, None))

    def _notify(self) -> None:
        state = self.state
        reports = {name: ReportedNodeHealth(voter=name != "node-2") for name in NODES}
        failed_ms = {name: at for name, at in self._failed_ms.items() if at == self.now_ms}
        observed = AlarmEvaluationInputs(nodes=reports, http_failed_ms=failed_ms, leader="node-1")
        for fault, since_ms in self.faults:
            if fault.report and fault.node not in self.list_lost_nodes():
                reports[fault.node] = _merge_report(reports[fault.node], fault.report.items())
            observed = replace(observed, **fault.inputs)
            state = fault.patch(state, since_ms) if fault.patch else state
        alarms = evaluate_alarms(state, observed, self.now_ms, self._memory)
        self.alarms = {alarm.id: alarm for alarm in alarms}
        self._tracker.observe(alarms, state.sent_notifications.values(), self.now_ms, self.now_s)
        if message := self._tracker.build_due_notification(RECEIVER, "mill", self.silences):
            self.cluster.submit(c.RecordSentNotifications(message.told))
            text = format_notification_body(message, 2_000)
            self.messages.append(Message(self.now_s, build_webhook_payload(message), text))


def _merge_report(
    report: ReportedNodeHealth, fields: Iterable[tuple[str, Any]]
) -> ReportedNodeHealth:
    for name, value in fields:
        earlier = getattr(report, name)
        report = replace(report, **{name: earlier + value if type(value) is tuple else value})
    return report

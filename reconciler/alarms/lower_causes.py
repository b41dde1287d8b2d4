"""Link the failures of workloads to their likely causes.

A machine's fault explains the failures of the workloads on that node, and of those that depend on
them. Each fault states its reach in `Alarm.scope`; a full file system reaches only its users.

An alarm with a cause is shown and sent below that cause, and is not blamed on the last change.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm, find_root_cause
from reconciler.alarms.incident_memory import INCIDENT_WINDOW_MS, IncidentMemory
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.resource_rules import disk_alarm_part, list_file_systems
from reconciler.alarms.service_rules import list_recent_notes
from reconciler.alarms.user_impact import find_failed_deploy
from reconciler.errors import reports_full_disk
from reconciler.executor.rpc import resource_usage as names
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import Workload
from reconciler.plan.needed_services import iter_needed_services

_TASK_KINDS = (AlarmKind.TASK, AlarmKind.SCHEDULE)
_WORKLOAD_KINDS = (AlarmKind.SERVICE, AlarmKind.RESTARTS, AlarmKind.ERRORS, *_TASK_KINDS)
_ADVICE = "fix its cause first"


def link_to_lower_causes(
    state: State,
    observed: AlarmEvaluationInputs,
    alarms: Iterable[Alarm],
    memory: IncidentMemory,
    now_ms: int,
) -> list[Alarm]:
    """Return the alarms, each with its cause, or else with a fault that may still explain it."""
    by_id = {alarm.id: alarm for alarm in alarms}
    memory.observe(by_id.values(), now_ms)
    finder = _CauseFinder(state, observed, by_id)
    for alarm in list(by_id.values()):
        names = chain([alarm.cause], finder.iter_causes(alarm))
        by_id[alarm.id] = replace(alarm, cause=_choose_cause(alarm, names, by_id, memory))
    linked = []
    for alarm in by_id.values():
        hint, suspect = alarm.hint, ""
        root = find_root_cause(alarm, by_id)
        if root.subject != alarm.subject or root.is_planned:
            memory.suspects[alarm.id] = root.what
        if alarm.cause and alarm.kind in (AlarmKind.ERRORS, AlarmKind.DEPLOY):
            hint = _ADVICE  # The usual hint blames the release.
        elif not alarm.cause and not alarm.is_planned and alarm.kind in _WORKLOAD_KINDS:
            suspects = (memory.suspects.get(alarm.id), finder.find_repaired_fault(alarm))
            suspect = "; ".join(filter(None, suspects))
        if suspect:
            advice = "if it continues, check its logs" if alarm.kind == AlarmKind.ERRORS else hint
            hint = f"{advice}; it may follow from an earlier fault: {suspect}"
        linked.append(replace(alarm, hint=hint, suspect=suspect))
    return linked


def _choose_cause(
    alarm: Alarm, names: Iterable[str], by_id: Mapping[str, Alarm], memory: IncidentMemory
) -> str:
    """Return the first of `names` that is active and part of the same incident, or ""."""
    for cause in filter(None, map(by_id.get, names)):
        root = find_root_cause(cause, by_id)
        if root.id == alarm.id:
            continue  # Services may refer to each other, and a chain of causes must have a start.
        is_known_outage = cause.kind in _WORKLOAD_KINDS and cause.severity == "now"
        can_be_hidden = alarm.severity != "soon" and root.subject != alarm.subject
        if is_known_outage or not can_be_hidden or memory.join_incident(alarm, root):
            return cause.id
        memory.suspects[alarm.id] = root.what
    return ""


def _names_node(alarm: Alarm, node: str) -> bool:
    return re.search(rf"(?<![\w-]){re.escape(node)}(?![\w-])", alarm.what) is not None


def _may_be_outage(alarm: Alarm) -> bool:
    """Return True if a service is down, or may be unreachable because its node is."""
    return alarm.severity == "now" or alarm.cause.startswith(f"{AlarmKind.NODE}:")


class _CauseFinder:
    """Finds the ids of the alarms that could explain an alarm, the lowest cause first."""

    def __init__(
        self, state: State, observed: AlarmEvaluationInputs, alarms: Mapping[str, Alarm]
    ) -> None:
        self._state, self._alarms, self._leader = state, alarms, observed.leader
        self._full: dict[tuple[str, str], str] = {
            (node, holds): ":".join(filter(None, (AlarmKind.DISK, node, disk_alarm_part(disk))))
            for node, health in sorted(observed.nodes.items())
            if health.usage
            for disk in list_file_systems(health.usage)
            if disk.is_full
            for holds in disk.holds
        }
        """The alarms of the full file systems, by node and by what they hold."""
        self._faults = [alarm for alarm in alarms.values() if alarm.scope]
        self._faults.sort(key=lambda fault: (fault.kind != AlarmKind.NODE, fault.severity != "now"))

    def find_repaired_fault(self, alarm: Alarm) -> str:
        """Describe a machine that returned, or was repaired, soon after HTTP errors began.

        Such a fault may have ended before it raised an alarm, or under another leader.
        """
        spec = self._state.live_spec(alarm.subject)
        if alarm.kind != AlarmKind.ERRORS or spec is None:
            return ""
        nodes = self._list_nodes([spec, *self._list_dependencies(spec)])
        for at_ms, note in list_recent_notes(self._state, alarm.since_ms):
            if note.node not in nodes or at_ms > alarm.since_ms + INCIDENT_WINDOW_MS:
                continue
            if note.kind == "node_ready":
                return f"{note.node} was failing"
            if note.kind == "drifted" and self._state.find_alloc_or_run(note.subject) is None:
                return f"{note.node}: {note.subject}: {note.message}"
        return ""

    def iter_causes(self, alarm: Alarm) -> Iterator[str]:
        state, subject = self._state, alarm.subject
        if alarm.kind in _WORKLOAD_KINDS:
            task = state.tasks.get(subject) if alarm.kind in _TASK_KINDS else None
            spec = state.task_specs.get(task.spec_hash) if task else state.live_spec(subject)
            if spec is not None:
                yield from self._iter_workload_causes(alarm, spec)
        elif alarm.kind == AlarmKind.LOG and reports_full_disk(alarm.what):
            yield self._full.get((subject, names.HOLDS_RAFT_LOG), "")
        elif alarm.kind == AlarmKind.VOLUME and subject in state.volumes:
            yield self._find_full_volume(subject)
        elif self._full:
            deploy = find_failed_deploy(state, alarm)
            failure = deploy and deploy.failure
            if any(map(reports_full_disk, (alarm.what, *(failure.logs if failure else ())))):
                yield from self._iter_full_disks_for(alarm, failure.node if failure else "")
        if alarm.severity != "soon":
            yield from self._iter_operation_causes(alarm)

    def _iter_operation_causes(self, alarm: Alarm) -> Iterator[str]:
        """Yield the faults of the nodes that a backup, a source or a notification has needed."""
        state = self._state
        status = state.sources[alarm.subject].status if alarm.kind == AlarmKind.SOURCE else ""
        if alarm.kind == AlarmKind.BACKUP and alarm.subject in state.volumes:
            yield from self._iter_faults([state.volumes[alarm.subject].node])
        elif status == "waiting":
            yield from self._iter_faults(node for node in state.nodes if _names_node(alarm, node))
        if status in ("waiting", "unreachable") or alarm.kind == AlarmKind.MESSAGE:
            yield f"{AlarmKind.MACHINE}:{self._leader}:dns"

    def _iter_workload_causes(self, alarm: Alarm, spec: Workload) -> Iterator[str]:
        if self._full:
            yield from self._iter_full_disks_of(spec)
        dependencies = self._list_dependencies(spec)
        for dependency in dependencies:
            for kind in (AlarmKind.SERVICE, AlarmKind.ERRORS):
                other = self._alarms.get(f"{kind}:{dependency.name}")
                # An outage explains any failure, but HTTP errors explain only other errors.
                if other and _may_be_outage(other) and kind in (AlarmKind.SERVICE, alarm.kind):
                    yield other.id
            # A database that cannot write still passes its health check.
            for volume in persistent_volumes(dependency):
                yield self._find_full_volume(volume.name)
        if not self._faults or alarm.part in self._state.runs:
            return  # An unknown run needs a decision, and a cause would hide its command.
        concerns_requests = alarm.kind in (AlarmKind.ERRORS, AlarmKind.TASK)
        nodes = self._list_nodes([spec], only_failing=not concerns_requests)
        yield from self._iter_faults([*nodes, *self._list_nodes(dependencies)])
        if concerns_requests:
            yield from (fault.id for fault in self._faults if fault.scope == "traffic")

    def _iter_faults(self, nodes: Iterable[str]) -> Iterator[str]:
        subjects = set(nodes)
        return (fault.id for fault in self._faults if fault.subject in subjects)

    def _list_dependencies(self, spec: Workload) -> list[Workload]:
        record = self._state.services.get(spec.name) or self._state.tasks.get(spec.name)
        return list(iter_needed_services(self._state, spec, record.owner if record else ""))

    def _list_containers(self, spec: Workload) -> list[AllocOrRun]:
        """Return a service's allocations, or the last run of a task that has ended."""
        runs = [run for run in self._state.runs.values() if run.name == spec.name and run.has_ended]
        runs.sort(key=lambda run: run.scheduled_ms)
        return [*self._state.active_allocs_of_service(spec.name), *runs[-1:]]

    def _list_nodes(self, specs: Iterable[Workload], *, only_failing: bool = False) -> list[str]:
        """Return the nodes of the workloads' containers and volumes."""
        nodes = []
        for spec in specs:
            containers = self._list_containers(spec)
            failing = [item for item in containers if only_failing and item.status != "healthy"]
            nodes += [item.node for item in failing or containers]
            for volume in persistent_volumes(spec):
                if record := self._state.volumes.get(volume.name):
                    nodes += [record.node, record.move.to] if record.move else [record.node]
        return nodes

    def _iter_full_disks_of(self, spec: Workload) -> Iterator[str]:
        for volume in persistent_volumes(spec):
            yield self._find_full_volume(volume.name)
        for container in self._list_containers(spec):
            for holds in (
                names.HOLDS_CONTAINERS,
                names.HOLDS_NODE,
                f"{names.HOLDS_TMPFS}:{container.id}",
                *(f"{names.HOLDS_FOLDER}:{mount.name}" for mount in spec.folders),
            ):
                yield self._full.get((container.node, holds), "")

    def _find_full_volume(self, name: str) -> str:
        record = self._state.volumes.get(name)
        if record is None:
            return ""
        return self._full.get(
            (record.node, f"{names.HOLDS_VOLUME}:{record.folder}"),
            self._full.get((record.node, names.HOLDS_VOLUMES), ""),
        )

    def _iter_full_disks_for(self, alarm: Alarm, failed_node: str) -> Iterator[str]:
        """Yield the full disks that a failed backup, deploy or runtime says it ran into."""
        if alarm.kind == AlarmKind.BACKUP:
            for (_, holds), cause in self._full.items():
                if holds.startswith(names.HOLDS_BACKUPS):
                    yield cause
            yield self._find_full_volume(alarm.subject)
        elif alarm.kind in (AlarmKind.DEPLOY, AlarmKind.SOURCE, AlarmKind.RUNTIME):
            for (node, holds), cause in self._full.items():
                if (_names_node(alarm, node) or node == failed_node) and ":" not in holds:
                    yield cause

"""Link the failures of workloads to their likely causes.

A machine's fault explains the failures of the workloads on that node, and of those that depend on
them. Each fault states its reach in `Alarm.scope`; a full file system reaches only its users.

An alarm with a cause is shown and sent below that cause, and is not blamed on the last change. A
cause is known if the workload runs on it or declares a dependency on it, and is otherwise a guess.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm, find_root_cause
from reconciler.alarms.incident_memory import INCIDENT_WINDOW_MS, IncidentMemory
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.resource_rules import disk_alarm_part, list_file_systems
from reconciler.alarms.user_impact import find_failed_deploy
from reconciler.errors import reports_full_disk
from reconciler.executor.rpc import resource_usage as names
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import Workload
from reconciler.plan.needed_services import iter_needed_services
from reconciler.plan.recent_events import list_recent_notes

_TASK_KINDS = (AlarmKind.TASK, AlarmKind.SCHEDULE)
_WORKLOAD_KINDS = (AlarmKind.SERVICE, AlarmKind.RESTARTS, AlarmKind.ERRORS, *_TASK_KINDS)
_REQUEST_KINDS = (AlarmKind.ERRORS, AlarmKind.TASK)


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
    affected = finder.list_affected_workloads() if by_id else {}
    for alarm in list(by_id.values()):
        names = [name for name in (alarm.cause, *finder.iter_causes(alarm)) if name in by_id]
        known = [name for name in names if name == alarm.cause or alarm.subject in affected[name]]
        cause = _choose_cause(alarm, names, known, by_id, memory)
        if alarm.kind not in _WORKLOAD_KINDS:  # That a delivery needed a name server is a guess.
            known = [cause] if cause and alarm.kind != AlarmKind.MESSAGE else []
        follows = set(known)
        if alarm.scope and alarm.kind != AlarmKind.NODE:
            # A failing disk raises several alarms on its node, each after its own delay.
            siblings = finder.iter_faults([alarm.subject])
            follows |= {name for name in siblings if memory.join_incident(alarm, by_id[name])}
        affects = alarm.affects | affected[alarm.id]
        by_id[alarm.id] = replace(alarm, cause=cause, follows=frozenset(follows), affects=affects)
    linked = []
    for alarm in by_id.values():
        hint = alarm.hint
        suspect = ""
        root = find_root_cause(alarm, by_id)
        if root.subject != alarm.subject or root.is_planned:
            memory.suspect(alarm, root)
        if alarm.cause and alarm.kind in (AlarmKind.ERRORS, AlarmKind.DEPLOY):
            hint = "fix its cause first"  # The usual hint blames the release.
        elif not alarm.cause and not alarm.is_planned and alarm.kind in _WORKLOAD_KINDS:
            suspects = (memory.suspects.get(alarm.id), finder.find_repaired_fault(alarm))
            suspect = "; ".join(filter(None, suspects))
        if suspect and not _repeats_failure(state, alarm):
            advice = "if it continues, check its logs" if alarm.kind == AlarmKind.ERRORS else hint
            hint = f"{advice}; it may follow from an earlier fault: {suspect}"
        linked.append(replace(alarm, hint=hint))
    return linked


def _repeats_failure(state: State, alarm: Alarm) -> bool:
    """Return True if a task's last two runs failed alike, which no past fault explains."""
    runs = (run for run in state.runs.values() if run.name == alarm.subject and run.has_ended)
    last = sorted(runs, key=lambda run: run.ended_ms)[-2:] if alarm.kind == AlarmKind.TASK else []
    return len(last) == 2 and last[0].status == "failed" and last[0].reason == last[1].reason


def _choose_cause(
    alarm: Alarm,
    names: list[str],
    known: list[str],
    by_id: Mapping[str, Alarm],
    memory: IncidentMemory,
) -> str:
    """Return the first cause that is part of the same incident, or "". Known causes come first."""
    for cause in (by_id[name] for name in (*known, *names)):
        root = find_root_cause(cause, by_id)
        if root.id == alarm.id:
            continue  # Services may refer to each other, and a chain of causes must have a start.
        is_outage = cause.id in known and cause.kind in _WORKLOAD_KINDS and cause.severity == "now"
        is_apart = alarm.severity != "soon" and root.subject != alarm.subject
        if is_outage or not is_apart or memory.join_incident(alarm, root):
            return cause.id
        memory.suspect(alarm, root)
    return ""


def _names_node(alarm: Alarm, node: str) -> bool:
    return re.search(rf"(?<![\w-]){re.escape(node)}(?![\w-])", alarm.summary) is not None


class _CauseFinder:
    """Finds the ids of the alarms that could explain an alarm, the lowest cause first."""

    def __init__(
        self, state: State, observed: AlarmEvaluationInputs, alarms: Mapping[str, Alarm]
    ) -> None:
        self._state = state
        self._alarms = alarms
        self._leader = observed.leader
        self._full: dict[tuple[str, str], str] = {
            (node, holds): ":".join(filter(None, (AlarmKind.DISK, node, disk_alarm_part(disk))))
            for node, health in sorted(observed.nodes.items())
            if health.usage
            for disk in list_file_systems(health.usage)
            if disk.is_full
            for holds in disk.holds
        }
        """The alarms of the full file systems, by node and by what they hold."""
        runs = sorted(state.runs.values(), key=lambda run: (run.has_ended, run.scheduled_ms))
        self._last_runs = {run.name: run for run in runs if run.name in state.tasks}
        self._faults = [alarm for alarm in alarms.values() if alarm.scope]
        self._faults.sort(key=lambda fault: (fault.kind != AlarmKind.NODE, fault.severity != "now"))

    def find_repaired_fault(self, alarm: Alarm) -> str:
        """Describe a machine that returned, or was repaired, soon after HTTP errors began.

        Such a fault may have ended before it raised an alarm, or under another leader.
        """
        spec = self._state.live_spec(alarm.subject)
        if alarm.kind != AlarmKind.ERRORS or spec is None:
            return ""
        source = self._state.services[spec.name].owner
        nodes = self._list_nodes([spec, *iter_needed_services(self._state, spec, source)])
        for at_ms, note in list_recent_notes(self._state, alarm.since_ms):
            if note.node not in nodes or at_ms > alarm.since_ms + INCIDENT_WINDOW_MS:
                continue
            if note.kind == "node_ready":
                return f"{note.node} was failing"
            if note.kind == "drifted" and self._state.find_alloc_or_run(note.subject) is None:
                return f"{note.node}: {note.subject}: {note.message}"
        return ""

    def list_affected_workloads(self) -> dict[str, set[str]]:
        """Return the workloads that are known to rest on each fault, by the id of its alarm."""
        state = self._state
        affected: dict[str, set[str]] = defaultdict(set)
        for kind, records in ((AlarmKind.ERRORS, state.services), (AlarmKind.TASK, state.tasks)):
            for name, record in records.items():
                if record.owner not in state.preview_sources:
                    for cause in self._iter_workload_causes(kind, name, ""):
                        affected[cause].add(name)
        return affected

    def iter_causes(self, alarm: Alarm) -> Iterator[str]:
        state = self._state
        subject = alarm.subject
        if alarm.part in state.runs:
            return  # An unknown run needs a decision, and a cause would hide its command.
        if alarm.kind in _WORKLOAD_KINDS:
            record = state.services.get(subject) or state.tasks.get(subject)
            source = record.owner if record else ""
            yield from self._iter_workload_causes(alarm.kind, subject, source)
            if alarm.kind in _REQUEST_KINDS:
                yield from (fault.id for fault in self._faults if fault.scope == "traffic")
        elif alarm.kind == AlarmKind.LOG and reports_full_disk(alarm.summary):
            yield self._full.get((subject, names.HOLDS_RAFT_LOG), "")
        elif alarm.kind == AlarmKind.VOLUME and subject in state.volumes:
            yield self._find_full_volume(subject)
        elif self._full:
            deploy = find_failed_deploy(state, alarm)
            failure = deploy and deploy.failure
            if any(map(reports_full_disk, (alarm.summary, *(failure.logs if failure else ())))):
                yield from self._iter_full_disks_for(alarm, failure.node if failure else "")
        if alarm.severity != "soon":
            yield from self._iter_operation_causes(alarm)

    def _iter_operation_causes(self, alarm: Alarm) -> Iterator[str]:
        """Yield the faults of the nodes that a backup, a source or a notification has needed."""
        state = self._state
        status = state.sources[alarm.subject].status if alarm.kind == AlarmKind.SOURCE else ""
        if alarm.kind == AlarmKind.BACKUP and alarm.subject in state.volumes:
            yield from self.iter_faults([state.volumes[alarm.subject].node])
        elif status == "waiting":
            yield from self.iter_faults(node for node in state.nodes if _names_node(alarm, node))
        if status in ("waiting", "unreachable") or alarm.kind == AlarmKind.MESSAGE:
            yield f"{AlarmKind.MACHINE}:{self._leader}:dns"

    def _iter_workload_causes(self, kind: AlarmKind, name: str, source: str) -> Iterator[str]:
        """Yield the faults under a workload, and under the databases of `source`, if one is set."""
        state = self._state
        task = state.tasks.get(name) if kind in _TASK_KINDS else None
        spec = state.task_specs.get(task.spec_hash) if task else state.live_spec(name)
        if spec is None:
            return
        if self._full:
            yield from self._iter_full_disks_of(spec)
        dependencies = list(iter_needed_services(state, spec, source))
        for dependency in dependencies:
            # An outage explains any failure. A lost replica and HTTP errors explain only errors.
            other = self._alarms.get(f"{AlarmKind.SERVICE}:{dependency.name}")
            is_lost = other and other.cause.startswith(f"{AlarmKind.NODE}:")
            if other and (other.severity == "now" or (is_lost and kind == AlarmKind.ERRORS)):
                yield other.id
            if kind == AlarmKind.ERRORS:
                yield f"{kind}:{dependency.name}"
            # A database that cannot write still passes its health check.
            for volume in persistent_volumes(dependency):
                yield self._find_full_volume(volume.name)
        if self._faults:
            nodes = self._list_nodes([spec], only_failing=kind not in _REQUEST_KINDS)
            yield from self.iter_faults([*nodes, *self._list_nodes(dependencies)])

    def iter_faults(self, nodes: Iterable[str]) -> Iterator[str]:
        subjects = set(nodes)
        return (fault.id for fault in self._faults if fault.subject in subjects)

    def _list_containers(self, spec: Workload) -> list[AllocOrRun]:
        """Return a service's allocations, or a task's last run, preferably one that has ended."""
        run = self._last_runs.get(spec.name)
        return [*self._state.active_allocs_of_service(spec.name), *([run] if run else ())]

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

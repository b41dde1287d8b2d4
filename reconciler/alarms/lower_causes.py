"""Link the failures of workloads to known causes below them: a full disk, a kernel limit, a failing
node or link, or a lost dependency. Pure.

An alarm with a cause is shown and sent below that cause, and is not blamed on the last change.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm, find_root_cause
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.resource_rules import disk_alarm_part, list_file_systems
from reconciler.alarms.user_impact import find_failed_deploy
from reconciler.errors import reports_full_disk
from reconciler.executor.rpc import resource_usage as names
from reconciler.executor.rpc.messages import MachineUsage
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import Workload
from reconciler.plan.needed_services import iter_needed_services

_WORKLOAD_KINDS = (AlarmKind.SERVICE, AlarmKind.RESTARTS, AlarmKind.ERRORS, AlarmKind.TASK)
_NODE_FAILURE_KINDS = (AlarmKind.NODE, AlarmKind.RUNTIME)
_ADVICE = "fix its cause first"


def link_to_lower_causes(
    state: State, observed: AlarmEvaluationInputs, alarms: Iterable[Alarm]
) -> list[Alarm]:
    """Return the alarms, with a cause set on each one that had none and that another explains."""
    by_id = {alarm.id: alarm for alarm in alarms}
    usage_by_node = {node: health.usage for node, health in observed.nodes.items() if health.usage}
    finder = _CauseFinder(state, usage_by_node, by_id)
    for alarm in list(by_id.values()):
        if alarm.cause not in by_id:
            # Services may refer to each other, and a chain of causes must have a start.
            cause = next(
                (
                    cause
                    for cause in finder.iter_causes(alarm)
                    if cause in by_id and find_root_cause(by_id[cause], by_id).id != alarm.id
                ),
                "",
            )
            by_id[alarm.id] = alarm = replace(alarm, cause=cause)  # noqa: PLW2901
        if alarm.cause and alarm.kind in (AlarmKind.ERRORS, AlarmKind.DEPLOY):
            by_id[alarm.id] = replace(alarm, hint=_ADVICE)  # The usual hint blames the release.
    return list(by_id.values())


def _breaks_traffic(alarm: Alarm) -> bool:
    """Return True for an alarm that says that traffic to containers fails or is misrouted."""
    return (
        alarm.kind == AlarmKind.LAG
        or (alarm.kind, alarm.part) == (AlarmKind.LINK, "mtu")
        or (alarm.kind == AlarmKind.MACHINE and alarm.part.startswith("tunnel-"))
    )


def _may_be_outage(alarm: Alarm) -> bool:
    """Return True if a service is down, or may be unreachable because its node is."""
    return alarm.severity == "now" or alarm.cause.startswith(f"{AlarmKind.NODE}:")


class _CauseFinder:
    """Finds the ids of the alarms that could explain an alarm, the lowest cause first."""

    def __init__(
        self, state: State, usage_by_node: Mapping[str, MachineUsage], alarms: Mapping[str, Alarm]
    ) -> None:
        self._state, self._alarms = state, alarms
        self._full: dict[tuple[str, str], str] = {
            (node, holds): ":".join(filter(None, (AlarmKind.DISK, node, disk_alarm_part(disk))))
            for node, usage in sorted(usage_by_node.items())
            for disk in list_file_systems(usage)
            if disk.is_full
            for holds in disk.holds
        }
        """The alarms of the full file systems, by node and by what they hold."""
        self._exhausted = [
            (node, f"{AlarmKind.MACHINE}:{node}:{limit.name}")
            for node, usage in sorted(usage_by_node.items())
            for limit in usage.limits
            if limit.is_reached and limit.name != "files-mill"
        ]

    def iter_causes(self, alarm: Alarm) -> Iterator[str]:
        state, subject = self._state, alarm.subject
        if alarm.kind in _WORKLOAD_KINDS:
            task = state.tasks.get(subject) if alarm.kind == AlarmKind.TASK else None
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

    def _iter_workload_causes(self, alarm: Alarm, spec: Workload) -> Iterator[str]:
        yield from self._iter_machine_causes(spec)
        if alarm.kind == AlarmKind.SERVICE:
            for node in self._list_awaited_nodes(spec):
                yield from (f"{kind}:{node}" for kind in _NODE_FAILURE_KINDS)
        if alarm.kind in (AlarmKind.ERRORS, AlarmKind.TASK):
            yield from (other.id for other in self._alarms.values() if _breaks_traffic(other))
        record = self._state.services.get(spec.name) or self._state.tasks.get(spec.name)
        for dependency in iter_needed_services(self._state, spec, record.owner if record else ""):
            for kind in (AlarmKind.SERVICE, AlarmKind.ERRORS):
                other = self._alarms.get(f"{kind}:{dependency.name}")
                # An outage explains any failure, but HTTP errors explain only other errors.
                if other and _may_be_outage(other) and kind in (AlarmKind.SERVICE, alarm.kind):
                    yield other.id
            # A database that cannot write still passes its health check.
            for volume in persistent_volumes(dependency):
                yield self._find_full_volume(volume.name)

    def _list_awaited_nodes(self, spec: Workload) -> list[str]:
        """Return the nodes that must act before the service has all its replicas."""
        allocs = self._state.active_allocs_of_service(spec.name)
        nodes = [alloc.node for alloc in allocs if alloc.status != "healthy"]
        for volume in persistent_volumes(spec):
            if record := self._state.volumes.get(volume.name):
                nodes += [record.node, record.move.to] if record.move else [record.node]
        return nodes

    def _iter_machine_causes(self, spec: Workload) -> Iterator[str]:
        if not (self._full or self._exhausted):
            return
        for volume in persistent_volumes(spec):
            yield self._find_full_volume(volume.name)
        runs = [run for run in self._state.runs.values() if run.name == spec.name]
        latest_runs = sorted(runs, key=lambda run: run.scheduled_ms)[-1:]
        containers: list[AllocOrRun] = [
            *self._state.active_allocs_of_service(spec.name),
            *latest_runs,
        ]
        for container in containers:
            for holds in (
                names.HOLDS_CONTAINERS,
                names.HOLDS_NODE,
                f"{names.HOLDS_TMPFS}:{container.id}",
                *(f"{names.HOLDS_FOLDER}:{mount.name}" for mount in spec.folders),
            ):
                yield self._full.get((container.node, holds), "")
            yield from (cause for node, cause in self._exhausted if node == container.node)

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
                is_named = re.search(rf"(?<![\w-]){re.escape(node)}(?![\w-])", alarm.what)
                if (is_named or node == failed_node) and ":" not in holds:
                    yield cause

"""Reminders of what a user has stopped in production without giving a reason. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from reconciler.alarms.alarm import Alarm, make_alarm
from reconciler.fsm.environment_names import PRODUCTION_NAMES
from reconciler.fsm.state import State
from reconciler.fsm.state_records import STOP_REMINDER_MS, Service, Source
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import Workload
from reconciler.plan.releases.running import find_declared_spec
from reconciler.util.containment import contain


def evaluate_stop_reminders(
    state: State, suspended_commits: Mapping[str, str], now_ms: int
) -> Iterator[Alarm]:
    """Remind of each stopped service, paused schedule and suspended source after an hour."""
    for name, service in sorted(state.services.items()):
        with contain("service", name):
            stop = service.unexplained_stop
            spec = state.live_spec(name)
            if not stop or not spec or spec.replicas or now_ms - stop.at_ms < STOP_REMINDER_MS:
                continue
            replicas = count_declared_replicas(state, service)
            if replicas and _is_in_production(state, spec, service.owner):
                yield make_alarm(
                    AlarmKind.STOPPED,
                    name,
                    "soon",
                    f"{name} is still stopped: it was scaled to zero by {stop.by}",
                    since_ms=stop.at_ms,
                    hint="start it again; if the stop is deliberate, set replicas = 0 in its "
                    f"manifest, or run: mill scale {name}=0 --why REASON",
                    command=f"mill scale {name}={replicas}",
                )
    for name, task in sorted(state.tasks.items()):
        with contain("task", name):
            pause = task.pause
            if not pause or not pause.is_unexplained or now_ms - pause.at_ms < STOP_REMINDER_MS:
                continue
            task_spec = state.task_specs[task.spec_hash]
            if task_spec.schedule and _is_in_production(state, task_spec, task.owner):
                yield make_alarm(
                    AlarmKind.PAUSED,
                    name,
                    "soon",
                    f"the schedule of {name} is still paused: it was paused by {pause.by}",
                    since_ms=pause.at_ms,
                    hint="resume it; if the pause is deliberate, run: "
                    f"mill tasks {name} --pause --reason REASON",
                    command=f"mill tasks {name} --resume",
                )
    for name, source in sorted(state.sources.items()):
        with contain("source", name):
            yield from _remind_of_suspension(source, suspended_commits.get(name, ""), now_ms)


def _remind_of_suspension(source: Source, commit: str, now_ms: int) -> Iterator[Alarm]:
    name = source.name
    suspension = source.suspension
    if commit and suspension and suspension.is_reminder_due(now_ms):
        yield make_alarm(
            AlarmKind.SUSPENDED,
            name,
            "soon",
            f"source {name} is still suspended: commit {commit[:7]} is waiting, because "
            f"it was suspended by {suspension.by}",
            since_ms=suspension.at_ms,
            hint="resume it; if the suspension is deliberate, run: "
            f"mill git suspend {name} --reason REASON",
            command=f"mill git resume {name}",
        )


def _is_in_production(state: State, spec: Workload, owner: str) -> bool:
    environment = spec.environment.name if spec.environment else ""
    return environment in PRODUCTION_NAMES and owner not in state.preview_sources


def count_declared_replicas(state: State, service: Service) -> int:
    """Return the replicas in a service's manifest, or 1 if that is no longer recorded."""
    declared = find_declared_spec(state, service)
    return declared.replicas if declared else 1

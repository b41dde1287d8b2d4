"""Add to an alarm what the traffic and the running deploys say about its incident. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm, format_name_list
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.stop_reminders import count_declared_replicas
from reconciler.errors import suggest_longer_deadline
from reconciler.fsm.resource_uses import RunningWorkload, iter_running_workloads
from reconciler.fsm.state import State
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.shared_limits_and_parsers import MAX_REPLICAS
from reconciler.language.spec import ServiceSpec
from reconciler.plan.needed_services import list_suspected_services
from reconciler.plan.service_traffic import ServiceTraffic
from reconciler.plan.serving import SignOfLife, find_sign_of_life, is_routed_while_unhealthy
from reconciler.plan.stored_reasons import is_probe_timeout
from reconciler.plan.worker_failures import list_replicas

POLL_INTERVAL_MS = 10_000
CURRENT_RATE_MS, EARLIER_RATE_MS = 20_000, 600_000
"""The periods of the two request rates."""
_HEADLINES: dict[SignOfLife, str] = {
    "late probes": "is slow",
    "requests": "is unhealthy, but still serves requests",
    "failed probes": "is unhealthy, but still responds",
}


def add_incident_advice(
    state: State, observed: AlarmEvaluationInputs, alarm: Alarm, now_ms: int
) -> Alarm:
    """Return the alarm with the facts and the commands that a person needs first."""
    alarm = _add_advice_of_kind(state, observed, alarm, now_ms)
    traits = alarm.kind.traits
    if not traits.has_workload_subject or not traits.notifies or traits.is_intentional:
        return alarm
    workloads = {item.spec.name: item for item in iter_running_workloads(state)}
    if (workload := workloads.get(alarm.subject)) is None:
        return alarm
    needed = list_suspected_services(state, workload.spec, workload.owner)
    alarm = _prepend_hint(alarm, _describe_manual_runs(state, workloads, workload, needed))
    return _advise_starting(state, alarm, needed)


def _advise_starting(state: State, alarm: Alarm, needed: Sequence[ServiceSpec]) -> Alarm:
    """Make it the first step to start the needed services that a user has stopped."""
    stopped = [spec.name for spec in needed if not spec.replicas and not spec.per_node]
    if not stopped:
        return alarm
    names = format_name_list(stopped)
    fact = f"it needs {names}, which {'is' if len(stopped) == 1 else 'are'} scaled to zero"
    counts = {name: count_declared_replicas(state, state.services[name]) for name in stopped}
    commands = [f"mill scale {name}={count}" for name, count in counts.items() if count]
    if not commands:  # their manifests stop them
        return _prepend_hint(alarm, fact)
    names = format_name_list([name for name in stopped if counts[name]])
    hint = f"{fact}: start {names}" + (f". If that does not help, {alarm.hint}" * bool(alarm.hint))
    return replace(
        alarm, hint=hint, command=" && ".join(commands), stopped_dependencies=tuple(stopped)
    )


def _describe_manual_runs(
    state: State,
    workloads: Mapping[str, RunningWorkload],
    workload: RunningWorkload,
    needed: Sequence[ServiceSpec],
) -> str:
    """Name the one-off runs beside a workload, but not their commands, which may have passwords."""
    related = {spec.name for spec in needed} | {
        other for other, item in workloads.items() if _get_stack(item) == _get_stack(workload)
    }
    runs = [
        run.id
        for run in sorted(state.runs.values(), key=lambda run: run.scheduled_ms)
        if run.cause == "manual" and not run.has_ended and run.name in related
    ]
    noun, verb = ("run", "is") if len(runs) == 1 else ("runs", "are")
    return f"the one-off {noun} {format_name_list(runs)} {verb} active" if runs else ""


def _get_stack(workload: RunningWorkload) -> tuple[object, ...]:
    spec = workload.spec
    return workload.owner, spec.project_name, spec.environment and spec.environment.name


def _add_advice_of_kind(
    state: State, observed: AlarmEvaluationInputs, alarm: Alarm, now_ms: int
) -> Alarm:
    if alarm.kind in (AlarmKind.DEPLOY, AlarmKind.SOURCE):
        return _prepend_hint(alarm, suggest_longer_deadline(alarm.summary))
    is_about_service = alarm.kind in (AlarmKind.SERVICE, AlarmKind.ERRORS)
    spec = state.live_spec(alarm.subject) if is_about_service else None
    if spec is None:
        return alarm
    traffic = observed.traffic.get(spec.name, ServiceTraffic(now_ms, now_ms))
    if alarm.kind == AlarmKind.ERRORS:
        return _name_migration(state, _name_failing_replica(state, traffic, alarm))
    if not any(map(is_routed_while_unhealthy, list_replicas(state, spec.name))):
        return alarm
    alarm = _say_if_serving(state, traffic, alarm, now_ms)
    return _name_migration(state, _describe_load(state, spec, traffic, alarm))


def _prepend_hint(alarm: Alarm, hint: str) -> Alarm:
    return replace(alarm, hint="; ".join(filter(None, (hint, alarm.hint))))


def _say_if_serving(state: State, traffic: ServiceTraffic, alarm: Alarm, now_ms: int) -> Alarm:
    """Replace "is down" if there is evidence that the service serves."""
    detail = alarm.summary.removeprefix(f"{alarm.subject} is down")
    if detail == alarm.summary:
        return alarm
    replicas = list_replicas(state, alarm.subject)
    sign = find_sign_of_life(replicas, traffic, alarm.since_ms - POLL_INTERVAL_MS, now_ms)
    if sign is None:
        return alarm
    return replace(alarm, summary=f"{alarm.subject} {_HEADLINES[sign]}{detail}", is_serving=True)


def _describe_load(state: State, spec: ServiceSpec, traffic: ServiceTraffic, alarm: Alarm) -> Alarm:
    """Add the request rates and `mill scale` if HTTP probes time out."""
    replicas = list_replicas(state, spec.name)
    if spec.health.kind != "http" or not any(
        alloc.is_busy or is_probe_timeout(alloc.reason, is_marked=alloc.probe_timed_out)
        for alloc in replicas
    ):
        return alarm
    health = spec.health
    # The load had risen before the first probe failed.
    onset_ms = alarm.since_ms - (health.unhealthy + 1) * (health.interval_ms + health.timeout_ms)
    onset_ms = max(onset_ms, min(traffic.since_ms + CURRENT_RATE_MS, alarm.since_ms))
    current = traffic.compute_rate(traffic.until_ms - CURRENT_RATE_MS, traffic.until_ms)
    earlier = traffic.compute_rate(onset_ms - EARLIER_RATE_MS, onset_ms)
    what = alarm.summary
    advice = []
    if current is not None:
        before = "the earlier rate is unknown" if earlier is None else f"{earlier:.1f} before"
        advice.append(f"{current:.1f} requests a second now, {before}")
        what += f"; {advice[0]}"
    if not (spec.per_node or spec.hostname or spec.forbids_concurrent_containers):
        count = min(2 * spec.replicas, MAX_REPLICAS)
        advice.append(f"if the traffic has grown, run: mill scale {spec.name}={count}")
        alarm = _prepend_hint(alarm, advice[-1])
    return replace(
        alarm,
        summary=what,
        status_lines=("; ".join((alarm.status_lines[0], *advice)), *alarm.status_lines[1:]),
    )


def _name_migration(state: State, alarm: Alarm) -> Alarm:
    """Name a task that a deploy of the service's source or manifest runs before its switch."""
    owner = state.services[alarm.subject].owner
    for deploy in state.running_deploys():
        is_related = deploy.origin.source == owner or deploy.find_service_change(alarm.subject)
        if not is_related or deploy.committed or deploy.outcome != "running":
            continue
        for run in state.runs.values():
            if run.deploy == deploy.id and run.status == "running":
                hint = (
                    f"the migration {run.name} is running, and may hold a database lock; to end "
                    f"it, run: mill cancel {deploy.id}"
                )
                return replace(_prepend_hint(alarm, hint), status_lines=(*alarm.status_lines, hint))
    return alarm


def _name_failing_replica(state: State, traffic: ServiceTraffic, alarm: Alarm) -> Alarm:
    nodes = {alloc.id: alloc.node for alloc in list_replicas(state, alarm.subject)}
    outlier = traffic.find_failing_replica(nodes, alarm.since_ms)
    if outlier is None or alarm.cause:
        return alarm
    alloc, count, total = outlier
    what = f"{alarm.summary}; {alloc} on {nodes[alloc]} has {count / total:.0%} of the errors"
    alarm = replace(
        alarm, summary=what, status_lines=(what,), command=f"mill logs {alloc}", log_source=alloc
    )
    if alarm.failed_ms == 0:
        return alarm  # its hint says that the service is recovering
    # The other replicas run the same version, so a rollback is no cure.
    return replace(alarm, hint=f"check its logs; to replace it, run: mill restart {alarm.subject}")

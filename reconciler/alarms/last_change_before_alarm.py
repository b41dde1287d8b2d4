"""Find the last change to the cluster before an alarm started, which is the first thing
to suspect.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.notifications import AlarmNotification
from reconciler.fsm.resource_uses import RunningWorkload, iter_running_workloads
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import TaskRun
from reconciler.language.alarm_kinds import AlarmKind, get_alarm_traits
from reconciler.language.spec import TaskSpec, Workload, referenced_resources
from reconciler.plan.missing_containers import SHUTDOWN_REASON
from reconciler.plan.needed_services import list_suspected_services
from reconciler.plan.releases.change_history import ClusterChange, list_cluster_changes
from reconciler.plan.releases.rolled_back import uses_secret
from reconciler.util.clock import format_rfc3339

MAX_ANNOTATED_ALARMS = 50
"""Bounds the work in a large outage: only the first alarms get a last change."""


def find_last_change_before_each_alarm(
    state: State, alarms: Sequence[Alarm]
) -> dict[str, ClusterChange]:
    """Map each alarm's id to the last cluster change, such as a deploy, before the alarm started.

    Warnings, and alarms that another alarm or a planned reboot caused, are left out.
    """
    causes = [
        alarm
        for alarm in alarms
        if alarm.since_ms
        and not alarm.cause
        and alarm.severity != "soon"
        and SHUTDOWN_REASON not in alarm.summary
        and not get_alarm_traits(alarm.kind).names_change
    ][:MAX_ANNOTATED_ALARMS]
    changes = list_cluster_changes(state) if causes else []
    return {
        alarm.id: change for alarm in causes if (change := _find_last_change(state, changes, alarm))
    }


def _find_last_change(
    state: State, changes: Sequence[ClusterChange], alarm: Alarm
) -> ClusterChange | None:
    """Return the newest change, up to the alarm's start, to its subject or to what that needs.

    An automatic rollback is a cure, and never the suspect.
    """
    if get_alarm_traits(alarm.kind).is_node_failure:
        changes = [
            change
            for change in changes
            if (change.kind, change.subject) == ("drain", alarm.subject)
        ]
    subject = alarm.subject.partition(":")[0]
    if get_alarm_traits(alarm.kind).has_workload_subject:
        workloads = [item for item in iter_running_workloads(state) if item.spec.name == subject]
        related = _list_dependencies(state, workloads)
    else:
        workloads = _list_users(state, alarm.kind, subject)
        related = {item.spec.name: item.spec for item in workloads}
    ended = (run for run in state.runs.values() if 0 < run.ended_ms <= alarm.since_ms)
    runs = sorted(ended, key=lambda run: run.ended_ms)
    start_ms = _find_start_ms(alarm, runs)
    containers: list[AllocOrRun] = [
        *state.allocations.values(),
        *(run for run in state.runs.values() if not run.has_ended),
        *{run.name: run for run in runs}.values(),  # a task does not depend on its earlier nodes
    ]
    nodes = {item.node for item in containers if item.service in related}
    for change in changes:
        if change.effect_ms is None or max(change.at_ms, change.effect_ms) > start_ms:
            continue
        if change.kind in ("node", "drain"):
            is_own_failure = (change.kind, change.subject) == ("node", subject)
            is_cause = not is_own_failure and change.subject in (*nodes, subject)
        elif change.kind == "secret":
            is_cause = any(_reads_at_once(spec, change.subject) for spec in related.values())
        elif change.has_migrated and any(item.owner == change.source for item in workloads):
            is_cause = True  # the failed deploy may have added that migration
        else:
            has_run = change.status != "failed" or change.is_reverted or change.has_migrated
            is_related = not related.keys().isdisjoint(change.services)
            is_cause = has_run and is_related and not _is_automatic_rollback(state, change)
        if is_cause:
            return change
    return None


def _find_start_ms(alarm: Alarm, runs: Sequence[TaskRun]) -> int:
    """Return when a failure began. A task's alarm has the time of its last failure instead.

    `runs` have ended, and are in that order.
    """
    own = [run for run in reversed(runs) if run.name == alarm.subject]
    if alarm.kind != AlarmKind.TASK or not own or own[0].ended_ms != alarm.failed_ms:
        return alarm.since_ms
    last = own[0].spec_hash, own[0].digest, own[0].reason
    *_, first = takewhile(lambda run: (run.spec_hash, run.digest, run.reason) == last, own)
    return first.ended_ms


def _list_dependencies(state: State, workloads: Sequence[RunningWorkload]) -> dict[str, Workload]:
    """Return the workloads, the services that they need, and the migrations of their manifests."""
    specs = [item.spec for item in workloads]
    for item in workloads:
        # Only a secret can hide the address of a database that the manifest does not name.
        has_secret = any(used.kind == "secret" for used in referenced_resources(item.spec))
        specs += list_suspected_services(state, item.spec, item.owner if has_secret else "")
        specs += (
            other.spec
            for other in iter_running_workloads(state)
            if isinstance(other.spec, TaskSpec) and other.spec.run
            if (other.owner, other.spec.project_name) == (item.owner, item.spec.project_name)
        )
    return {spec.name: spec for spec in specs}


def _list_users(state: State, kind: AlarmKind, subject: str) -> list[RunningWorkload]:
    """Return the workloads that run on a node, or that use a volume or a host."""
    containers = state.active_allocs_and_runs(subject) if get_alarm_traits(kind).in_doctor else ()
    on_node = {container.service for container in containers}
    return [
        item
        for item in iter_running_workloads(state)
        if item.spec.name in on_node
        or any(
            used.kind in ("volume", "host") and used.name == subject
            for used in referenced_resources(item.spec)
        )
    ]


def _reads_at_once(spec: Workload, secret: str) -> bool:
    """Return True if a secret's new value reaches a workload without a deploy.

    A service's containers keep their version until a deploy, which is then the change.
    """
    if isinstance(spec, TaskSpec):
        return uses_secret(spec, secret)
    return any(
        used.use in ("logins", "certificate") and used.name in (secret, secret.rpartition(".")[0])
        for used in referenced_resources(spec)
    )


def _is_automatic_rollback(state: State, change: ClusterChange) -> bool:
    deploy = state.deploys.get(change.subject) if change.is_deploy else None
    return deploy is not None and deploy.origin.kind == "watch"


def add_last_changes_to_notification(state: State, message: AlarmNotification) -> AlarmNotification:
    """Return a copy of the notification in which each new alarm names the last cluster change
    before it.
    """
    changes = find_last_change_before_each_alarm(state, [cause.root for cause in message.began])
    return replace(
        message,
        began=tuple(
            replace(cause, last_change=_describe_change(changes[cause.root.id]))
            if cause.root.id in changes
            else cause
            for cause in message.began
        ),
    )


def _describe_change(change: ClusterChange) -> str:
    at = format_rfc3339(change.at_ms)[:16].replace("T", " ")
    return f"{change.summary} ({f'{change.by}, ' if change.by else ''}{at} UTC)"

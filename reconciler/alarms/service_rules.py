"""Alarms about services: missing replicas, restarts, limits, capacity and old secrets. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from reconciler.alarms.alarm import Alarm, format_name_list, make_alarm
from reconciler.alarms.deploy_outages import find_deploy_outage
from reconciler.alarms.incident_memory import INCIDENT_WINDOW_MS
from reconciler.alarms.inputs import ReportedNodeHealth
from reconciler.fsm.apply_allocations import FULL_NODE_NOTE
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    ENDED_STATUSES,
    PLANNED_EXIT_REASON,
    Allocation,
    Service,
    persistent_volumes,
)
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import ServiceSpec
from reconciler.plan.backups.images import missing_image_hints, services_awaiting_image_restore
from reconciler.plan.capacity import find_node_for_replica
from reconciler.plan.data.upgraded_data_advice import advise_on_service_left_down
from reconciler.plan.diff import outdated_secret_warnings
from reconciler.plan.lingering import is_last_resort
from reconciler.plan.merged_warnings import merge_warnings
from reconciler.plan.placement import CapacityShortage
from reconciler.plan.recent_events import list_recent_notes
from reconciler.plan.releases.next_step import find_next_step_for_service
from reconciler.plan.restart_policy import (
    FRESH_ROOT_AFTER_STARTS,
    HANG_TIMEOUT_S,
    REPEATED_RESTART_WAIT_S,
    get_start_deadline_ms,
    needs_fresh_root,
)
from reconciler.plan.serving import has_healthy_replica
from reconciler.plan.stop_first import list_leftover_replicas
from reconciler.plan.volumes import start_blocked_reason
from reconciler.util.containment import contain
from reconciler.util.sizes import format_approximate_size

CRASH_LOOP_RESTARTS, CRASH_LOOP_WINDOW_MS = 3, 600_000
"""This many restarts within this window count as a crash loop."""
OOM_WINDOW_MS = 3_600_000
OUT_OF_MEMORY = "out of memory"
MAX_EXCUSED_START_MS = 300_000
"""The limit on the alarm's delay. A longer health `deadline` allows for a database's recovery, but
that is an outage which users must know of.
"""
MAX_PLACEMENT_CHECKS = 20
"""Limits the placement attempts in one evaluation. More unplaceable services than this share one
cause anyway.
"""


class _FailureHistory(msgspec.Struct):
    """The recent restarts, OOM kills and process limit events of a service's allocations."""

    restarts: int = 0
    oom_kills: int = 0
    since_ms: int = 0
    oom_killed_ms: int = 0
    last_oom_ms: int = 0
    full_node: str = ""
    """The node of the newest OOM kill, if the container was below its own limit."""
    oom_survivor: str = ""
    """The newest allocation that kept running after one of its processes was killed."""
    process_limit_alloc: str = ""
    """The newest allocation that reached its process limit."""
    process_limit_ms: int = 0
    last_limit_ms: int = 0
    alloc: str = ""
    restart_reason: str = ""
    restarted_ms: int = 0


def evaluate_service_alarms(
    state: State, now_ms: int, nodes: Mapping[str, ReportedNodeHealth] | None = None
) -> Iterator[Alarm]:
    """Yield the alarms of each service, sorted by name, with each cause before its symptoms."""
    by_service: dict[str, list[Allocation]] = {}
    for alloc in state.allocations.values():
        by_service.setdefault(alloc.service, []).append(alloc)
    histories = _collect_failure_histories(state, now_ms)
    placement_checks = 0
    imageless = missing_image_hints(state)
    restoring = services_awaiting_image_restore(state)
    for name in sorted(state.services):
        with contain("service", name):
            service = state.services[name]
            spec = state.live_spec(name)
            if service.owner in state.preview_sources:
                continue  # Previews raise no alarms.
            if step := find_next_step_for_service(state, service):
                yield make_alarm(
                    AlarmKind.HOTFIX,
                    name,
                    "soon",
                    step.situation,
                    hint=step.advice,
                    command=step.command,
                )
            if spec is None:
                continue
            allocs = by_service.get(name, [])
            live = [
                replica
                for replica in allocs
                if replica.live and replica.status not in ENDED_STATUSES
            ]
            desired = state.desired_replicas(spec)
            healthy = sum(replica.status == "healthy" for replica in live)
            history = histories.get(name, _FailureHistory())
            cause = _find_failed_dependency(spec, state, by_service)
            if history.oom_kills:
                yield _oom_alarm(name, spec, history)
                cause = f"oom:{name}" if _was_last_exit_oom(live, history) else cause
            if history.process_limit_alloc:
                yield make_alarm(
                    AlarmKind.PROCESSES,
                    name,
                    "failed",
                    f"{name} reached its limit of processes and threads",
                    since_ms=history.process_limit_ms,
                    failed_ms=history.last_limit_ms,
                    command=f"mill logs {history.process_limit_alloc}",
                    hint="look for leaked threads or processes; `init = true` reaps zombies",
                )
                if now_ms - history.last_limit_ms <= INCIDENT_WINDOW_MS:
                    cause = cause or f"processes:{name}"
            if history.restarts >= CRASH_LOOP_RESTARTS:
                yield make_alarm(
                    AlarmKind.RESTARTS,
                    name,
                    "failed",
                    f"{name} keeps restarting: {history.restart_reason}",
                    since_ms=history.since_ms,
                    failed_ms=history.restarted_ms,
                    cause=cause,
                    hint=advise_on_service_left_down(state, name) or _describe_healing(spec, live),
                    command=f"mill logs {history.alloc} --previous",
                    log_source=history.alloc,
                )
                cause = f"restarts:{name}"
            if desired and (outage := find_deploy_outage(state, spec, allocs, now_ms, nodes or {})):
                yield msgspec.structs.replace(
                    outage, impact=_describe_outage_impact(name, spec, state)
                )
                continue
            available = healthy + sum(
                alloc.is_restarting_after_planned_exit
                and now_ms - alloc.started_ms < min(spec.health.deadline_ms, MAX_EXCUSED_START_MS)
                for alloc in live
            )
            if (
                available >= desired
                or available + _count_planned_gaps(state, spec, allocs, now_ms) >= desired
            ):
                continue
            # A failed deploy's replicas still reserve the capacity for their replacements.
            placed = len(live) + sum(a.is_routed_early and not a.live for a in allocs)
            if lost_node := _find_lost_node(state, allocs, live):
                cause = f"node:{lost_node}"
            reason, hint = start_blocked_reason(state, spec) if not live else ("", "")
            if name in imageless and not healthy:
                reason, hint = "its image is not in any backup", imageless[name]
            if name in restoring:
                reason = "its image is being restored from the backup store"
                hint = (
                    f"last error: {restoring[name]}"
                    if restoring[name]
                    else "it then starts automatically"
                )
            if not reason and placed < desired and placement_checks < MAX_PLACEMENT_CHECKS:
                placement_checks += 1
                shortage = _find_capacity_shortage(state, service, spec)
                if shortage is not None:
                    yield make_alarm(
                        AlarmKind.ROOM,
                        name,
                        "failed",
                        f"cannot place another replica of {name}: "
                        f"{shortage.text.partition(': ')[2] or shortage.text}",
                        cause=cause,
                        hint="add a node, or request less CPU or memory",
                    )
                    cause = f"room:{name}"
            unhealthy_reason = next(
                (
                    replica.reason
                    for replica in live
                    if replica.status != "healthy" and replica.reason
                ),
                "",
            )
            yield _unknown_health_alarm(state, name, allocs) or _missing_replicas_alarm(
                name,
                spec,
                state,
                min(healthy + len(list_leftover_replicas(state, name)), desired - 1),
                desired,
                cause=cause,
                reason=reason,
                hint=hint
                or advise_on_service_left_down(state, name)
                or _describe_healing(spec, [a for a in live if a.status != "healthy"]),
                unhealthy_reason=unhealthy_reason,
                since_ms=_degraded_since_ms(state, live, allocs),
                allocs=allocs,
                is_planned=_is_relocating(state, spec, allocs, now_ms),
            )


def _oom_alarm(name: str, spec: ServiceSpec, history: _FailureHistory) -> Alarm:
    victim = f"a process of {name}" if history.oom_survivor else name
    machine = f"{history.full_node} ran " if history.full_node else ""
    return make_alarm(
        AlarmKind.OOM,
        name,
        "failed",
        f"{victim} was killed: {machine}{OUT_OF_MEMORY}",
        since_ms=history.oom_killed_ms,
        failed_ms=history.last_oom_ms,
        command=f"mill logs {history.oom_survivor}"
        if history.oom_survivor
        else f"mill logs {history.alloc} --previous",
        hint=_oom_hint(spec, history.full_node),
    )


def _was_last_exit_oom(live: list[Allocation], history: _FailureHistory) -> bool:
    """Return True if lack of memory explains each failing replica, or else the last restart."""
    reasons = [alloc.reason for alloc in live if alloc.status != "healthy" and alloc.reason]
    return all(OUT_OF_MEMORY in reason for reason in reasons or [history.restart_reason])


def _find_lost_node(state: State, allocs: list[Allocation], live: list[Allocation]) -> str:
    """Return the node whose lost replicas are still missing, or "" if others have failed too."""
    if any(item.status != "healthy" and (item.healthy_ms or item.restarts) for item in live):
        return ""
    for alloc in sorted(allocs, key=lambda alloc: alloc.ended_ms, reverse=True):
        node = state.nodes.get(alloc.node)
        if alloc.status == "lost" and node is not None and node.status == "down":
            successors = (other for other in allocs if other.slot == alloc.slot)
            if not any(other.healthy_ms > alloc.ended_ms for other in successors):
                return node.name
    return ""


def _describe_healing(spec: ServiceSpec, live: list[Allocation]) -> str:
    """Return a hint with what mill does beyond plain restarts, and the settings that change it."""
    clauses = ["check its logs"]
    if nodes := sorted({alloc.node for alloc in live if alloc.reason.endswith(" disappeared")}):
        clauses.insert(0, f"{format_name_list(nodes)} may have rebooted, and it is starting again")
    worst = max(live, key=lambda alloc: alloc.failed_starts, default=None)
    if worst is not None and needs_fresh_root(worst):
        clauses.append(
            f"after {FRESH_ROOT_AFTER_STARTS} failed starts, it was given a fresh root file "
            "system; a `volume` keeps its files"
        )
    unhealthy = [alloc for alloc in live if alloc.reason.startswith("unhealthy: ")]
    if worst in unhealthy and worst is not None and worst.failed_starts:
        clauses.append(
            f"it was given {get_start_deadline_ms(spec, worst) / 1000:g} s to start; raise its "
            "health `deadline` if it needs that"
        )
    elif any(alloc.unhealthy_routing == "last_resort" for alloc in unhealthy):
        clauses.append(
            "a restart has not helped, so while it responds, the next one waits "
            f"{REPEATED_RESTART_WAIT_S / 60:g} minutes"
        )
    elif unhealthy:
        clauses.append(
            f"it is restarted after {HANG_TIMEOUT_S / 60:g} unhealthy minutes"
            + (", one replica at a time" if len(unhealthy) > 1 else "")
            + "; raise its health `timeout` if it is only slow"
        )
    return "; ".join(clauses)


def _unknown_health_alarm(state: State, name: str, allocs: list[Allocation]) -> Alarm | None:
    """Return the alarm for a service that may still serve, because a node reaches its machine."""
    for alloc in allocs:
        is_needed = is_last_resort(state, alloc) and not has_healthy_replica(state, name)
        node = state.nodes.get(alloc.node)
        if (alloc.is_unknown or is_needed) and node and (witnesses := node.reached_by):
            return make_alarm(
                AlarmKind.SERVICE,
                name,
                "failed",
                f"the health of {name} is unknown, because {alloc.node} is down; nodes that reach "
                f"it, such as {witnesses[0]}, still send it traffic",
                since_ms=alloc.ended_ms,
                cause=f"node:{alloc.node}",
                hint=f"start the agent of {alloc.node}, or repair its connection to the leader",
            )
    return None


def _count_planned_gaps(
    state: State, spec: ServiceSpec, allocs: list[Allocation], now_ms: int
) -> int:
    """Count the service's replicas that are missing for an expected, temporary reason and need no
    alarm.

    A deploy may stop old replicas before its commit, and a per-node service takes time to start on
    a new node. A deadline limits both.
    """
    deploy = state.running_deploy_for_workload(spec.name)
    if deploy is not None and not deploy.committed:
        if deploy.outcome == "running":
            return sum(service == spec.name for service, _ in deploy.vacated)
        return sum(
            alloc.is_routed_early and not alloc.live and alloc.status == "healthy"
            for alloc in allocs
        )
    if not spec.per_node or not any(alloc.live and alloc.status == "healthy" for alloc in allocs):
        return 0
    started = {
        alloc.node
        for alloc in allocs
        if alloc.restarts
        or alloc.status == "failed"
        or (alloc.healthy_ms and alloc.status not in ENDED_STATUSES)
    }
    eligible = state.eligible_nodes(spec)
    return sum(
        node.status == "ready"
        and node.name not in started
        and (eligible is None or node.name in eligible)
        and now_ms - node.since_ms < spec.health.deadline_ms
        for node in state.nodes.values()
    )


def _is_relocating(state: State, spec: ServiceSpec, allocs: list[Allocation], now_ms: int) -> bool:
    """Return True while a move or a drain pauses the service, and has not gone wrong.

    A move that stalls fails by itself. The pause ends once the service has been healthy again, or
    its start on the new node is overdue.
    """
    volumes = [state.volumes[v.name] for v in persistent_volumes(spec) if v.name in state.volumes]
    if any(volume.move for volume in volumes):
        return True
    if any(alloc.restarts for alloc in allocs if alloc.status in ("starting", "running")):
        return False
    draining = {name for name, node in state.nodes.items() if node.status == "draining"}
    left_ms = [
        *(copy.since_ms for volume in volumes for copy in volume.copies if copy.reason == "moved"),
        *(
            alloc.ended_ms or now_ms
            for alloc in allocs
            if alloc.node in draining and alloc.status in ("stopping", "stopped")
        ),
    ]
    limit_ms = min(spec.health.deadline_ms, MAX_EXCUSED_START_MS)
    return any(
        now_ms - at_ms < limit_ms
        and sum(alloc.healthy_ms > at_ms for alloc in allocs) < state.desired_replicas(spec)
        for at_ms in left_ms
    )


def _missing_replicas_alarm(
    name: str,
    spec: ServiceSpec,
    state: State,
    healthy: int,
    desired: int,
    *,
    cause: str,
    reason: str,
    hint: str,
    unhealthy_reason: str,
    since_ms: int,
    allocs: list[Allocation],
    is_planned: bool,
) -> Alarm:
    """Create the alarm for a service that has too few healthy replicas.

    `reason` explains why a replica cannot start; `unhealthy_reason` why a started one is unhealthy.
    """
    unhealthy_reason = unhealthy_reason.removeprefix("unhealthy: ")
    count_line = (
        f"{name}: {healthy} of {desired} replicas "
        f"healthy{': ' * bool(unhealthy_reason)}{unhealthy_reason}"
    )
    waiting_line = f"{name} is waiting: {reason}. {hint[:1].upper()}{hint[1:]}" if reason else ""
    summary = f"{name} is down" if not healthy else f"{name} has {healthy} of {desired} replicas"
    detail = reason or unhealthy_reason
    failing = (a.id for a in allocs if a.live and a.status in ("starting", "running") and a.reason)
    return Alarm(
        kind=AlarmKind.SERVICE,
        subject=name,
        severity="failed" if healthy else "now",
        summary=f"{summary}: {detail}" if detail else summary,
        status_lines=(count_line, waiting_line) if waiting_line else (count_line,),
        since_ms=since_ms,
        healthy_ms=max((alloc.healthy_ms for alloc in allocs), default=0),
        is_crashing=any(
            alloc.restarts and not alloc.reason.startswith("unhealthy: ")
            for alloc in allocs
            if alloc.status in ("starting", "running")
        ),
        is_planned=is_planned,
        cause=cause,
        impact="" if healthy else _describe_outage_impact(name, spec, state),
        hint=hint,
        command="" if reason else f"mill logs {name}",
        log_source="" if reason else next(failing, ""),
    )


def _describe_outage_impact(name: str, spec: ServiceSpec, state: State) -> str:
    """Name the clients or dependent services that an outage of the service affects."""
    hosts = list(dict.fromkeys(route.host for route in spec.routes))
    if hosts:
        return f"clients of {format_name_list(hosts)}"
    dependents = [
        other
        for other in sorted(state.services)
        if (other_spec := state.live_spec(other)) is not None and name in other_spec.depends_on
    ]
    return (
        f"{format_name_list(dependents)}, which depend{'s' if len(dependents) == 1 else ''} on it"
        if dependents
        else ""
    )


def _oom_hint(spec: ServiceSpec, full_node: str) -> str:
    if full_node:
        return (
            f"it was below its own limit; add memory to {full_node}, or run less there "
            "(see: mill nodes)"
        )
    hint = (
        f"raise its `{spec.memory_limit_attribute}` above "
        f"{format_approximate_size(spec.memory_limit_bytes)}, or reduce its memory usage"
    )
    if spec.memory_limit_bytes > spec.memory_bytes:
        return f"{hint}; if it stayed below that, its node was full: raise `memory` to reserve more"
    return hint


def _find_failed_dependency(
    spec: ServiceSpec, state: State, by_service: Mapping[str, list[Allocation]]
) -> str:
    """Return the alarm id of the first dependency without a healthy replica, or ""."""
    for name in spec.depends_on:
        dependency = state.live_spec(name)
        if (
            dependency is not None
            and state.desired_replicas(dependency)
            and not any(
                alloc.live and alloc.status == "healthy" for alloc in by_service.get(name, ())
            )
        ):
            return f"service:{name}"
    return ""


def _find_capacity_shortage(
    state: State, service: Service, spec: ServiceSpec
) -> CapacityShortage | None:
    revision = service.find_revision(service.live)
    ready = {node.name for node in state.nodes.values() if node.is_schedulable}
    if revision is None or spec.per_node:
        return None
    placement = find_node_for_replica(
        state, service.name, spec.cpu_milli, spec.memory_bytes, revision.digest, ready, spec
    )
    return placement if isinstance(placement, CapacityShortage) else None


def _collect_failure_histories(state: State, now_ms: int) -> dict[str, _FailureHistory]:
    """Collect the recent restarts and kills of live allocations by service, newest event first."""
    histories: dict[str, _FailureHistory] = {}
    for at_ms, note in list_recent_notes(state, now_ms - OOM_WINDOW_MS):
        alloc = state.allocations.get(note.subject)
        if (
            note.kind not in ("restarting", "oom_killed", "process_limit")
            or alloc is None
            or not alloc.live
            or note.message == PLANNED_EXIT_REASON
        ):
            continue
        history = histories.setdefault(alloc.service, _FailureHistory())
        if OUT_OF_MEMORY in note.message:
            if note.kind == "oom_killed" and not history.oom_kills:
                history.oom_survivor = alloc.id
            if FULL_NODE_NOTE in note.message and not history.oom_kills:
                history.full_node = alloc.node
            history.oom_kills = history.oom_kills + 1
            history.oom_killed_ms = at_ms
            history.last_oom_ms = history.last_oom_ms or at_ms
        if note.kind == "process_limit":
            history.process_limit_alloc = history.process_limit_alloc or alloc.id
            history.last_limit_ms = history.last_limit_ms or at_ms
            history.process_limit_ms = at_ms
        if note.kind != "restarting":
            continue
        if not history.alloc:
            history.alloc, history.restart_reason = alloc.id, note.message
            history.restarted_ms = at_ms
        if at_ms > now_ms - CRASH_LOOP_WINDOW_MS:
            history.restarts = history.restarts + 1
            history.since_ms = at_ms
    return histories


def _degraded_since_ms(state: State, live: list[Allocation], allocs: list[Allocation]) -> int:
    """Return when the service became degraded: the earliest failure of a replica that has not
    recovered.
    """
    last_healthy_ms = {alloc.id: alloc.healthy_ms for alloc in live if alloc.status != "healthy"}
    end_times_ms = [alloc.ended_ms for alloc in allocs if alloc.status in ("lost", "failed")]
    failed_at_ms = {
        alloc.id: max(
            (at for at in end_times_ms if at <= alloc.scheduled_ms), default=alloc.scheduled_ms
        )
        for alloc in live
        if alloc.id in last_healthy_ms and not alloc.healthy_ms
    }
    for at_ms, note in list_recent_notes(
        state, min((at for at in last_healthy_ms.values() if at), default=1 << 62)
    ):
        if note.subject in last_healthy_ms and 0 < last_healthy_ms[note.subject] <= at_ms:
            failed_at_ms[note.subject] = at_ms
    return min(failed_at_ms.values(), default=max(end_times_ms, default=0))


def evaluate_secret_alarms(state: State) -> Iterator[Alarm]:
    """Yield an alarm for each service with an outdated secret. Those with the same secrets share
    one line of `mill status`.
    """
    groups: dict[str, dict[str, str]] = {}
    for name, text in outdated_secret_warnings(state):
        groups.setdefault(text.removeprefix(name).removesuffix(name), {})[name] = text
    for texts in groups.values():
        lines = merge_warnings(texts.values(), texts)
        for name, text in texts.items():
            alarm = make_alarm(AlarmKind.SECRET, name, "soon", text, command=f"mill restart {name}")
            yield msgspec.structs.replace(alarm, status_lines=lines)
            lines = ()

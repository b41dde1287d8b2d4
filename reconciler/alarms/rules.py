"""Derive the active alarms from the cluster's state and the agents' reports. Pure.

`mill status`, `/v1/alarms`, the web UI and notifications all use this one list.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

import msgspec
from msgspec.structs import replace

from reconciler.alarms.alarm import (
    SEVERITY_RANK,
    Alarm,
    find_root_cause,
    format_name_list,
    make_alarm,
)
from reconciler.alarms.http_error_rules import evaluate_http_error_alarms
from reconciler.alarms.log_export_rules import evaluate_log_export_alarms
from reconciler.alarms.source_rules import evaluate_git_source_alarms
from reconciler.alarms.stalled_operation_rules import evaluate_stalled_operation_alarms
from reconciler.alarms.task_rules import evaluate_task_alarms
from reconciler.executor.leader.certificates.renewal_loop import (
    list_certificate_problems,
    renewal_time_ms,
)
from reconciler.executor.rpc.messages import LogExportReport, MachineFault, MachineUsage
from reconciler.fsm.apply_nodes import all_nodes_support_encryption
from reconciler.fsm.certificate_hosts import hosts_needing_acme_certificate
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.node_versions import node_mill_version
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    ACME_SERVER_ENTRY,
    CLUSTER_BACKUP_KEY,
    ENDED_STATUSES,
    IMAGES_BACKUP_KEY,
    PLANNED_EXIT_REASON,
    Allocation,
    Deploy,
    Service,
)
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import LOG_EXPORT_PREFIX, ServiceSpec
from reconciler.language.value_formatting import (
    format_approximate_duration,
    format_approximate_size,
)
from reconciler.ledger.certificate_cache import CertificateWithHosts, host_certificate_warnings
from reconciler.plan import backups
from reconciler.plan.backups import missing_image_hints, services_awaiting_image_restore
from reconciler.plan.capacity import find_node_for_replica
from reconciler.plan.diff import outdated_secret_warnings
from reconciler.plan.placement import CapacityShortage
from reconciler.plan.releases.next_step import find_next_step_for_service
from reconciler.plan.volumes import (
    requested_volume_size,
    start_blocked_reason,
    unpersisted_data_warnings,
)
from reconciler.util.clock import format_rfc3339

ROLLBACK_ALARM_DURATION_MS = 24 * 3_600_000
"""How long a rolled-back manual deploy raises an alarm. The user already saw it fail."""
DISK_RESERVE_DIVISOR, MAX_DISK_RESERVE_BYTES = 10, 10 << 30
"""A tenth of a disk must be free, or 10 GiB of a large disk. With less, the node accepts no images.
"""
MIN_DISK_FREE_BYTES = 1 << 30
"""The minimum for a disk of any size: enough for an image or two, and the log with its archive."""
MEMORY_RESERVE_DIVISOR = 20
CLOCK_SKEW_THRESHOLD_MS = 10_000
"""The clock skew that raises an alarm. A smaller difference may only be a delayed heartbeat."""
VOLUME_FULL_RATIO = 0.8
MAX_LISTED_HOSTS = 5
"""Hosts whose certificates `mill status` names one by one."""


class ReportedNodeHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The problems and resource usage that a node's agent last reported.

    The fields keep their defaults if the agent is unresponsive.
    """

    voter: bool = True
    log_error: str = ""
    connection_error: str = ""
    """The leader's error when it connects to the agent, including the address."""
    runtime_error: str = ""
    faults: tuple[str, ...] = ()
    failed_checks: tuple[MachineFault, ...] = ()
    advisories: tuple[MachineFault, ...] = ()
    clock_skew_ms: int = 0
    """The offset from the majority's clocks; negative if this node is behind."""
    edge_error: str = ""
    usage: MachineUsage | None = None
    volume_sizes: Mapping[str, int] = {}
    """Used bytes, by volume directory."""
    image_volumes: Mapping[str, tuple[str, ...]] = {}
    """The directories that each allocation's image declares as `VOLUME`."""
    probe_failures: Mapping[str, str] = {}
    """The last probe result of each allocation that is running but not healthy."""
    log_exports: tuple[LogExportReport, ...] = ()


class AlarmEvaluationInputs(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs to alarm evaluation that are not in the Raft log, such as the agents' health
    reports.

    `separate_machines`: the nodes do not all run on this machine. `login_errors`: problems with the
    secrets that protect routes. `delivery_errors`: the error of each failing alarm receiver.
    """

    nodes: Mapping[str, ReportedNodeHealth] = {}
    sites: Iterable[CertificateWithHosts] = ()
    login_errors: tuple[str, ...] = ()
    delivery_errors: Mapping[str, str] = {}
    separate_machines: bool = False


def evaluate_alarms(
    state: State, observed: AlarmEvaluationInputs, now_ms: int
) -> tuple[Alarm, ...]:
    """Return all active alarms, machine alarms first.

    The ids are unique, and every `cause` refers to an alarm in the result.
    """
    deploys = tuple(_rollback_alarms(state, now_ms))
    services = tuple(evaluate_service_alarms(state, now_ms))
    all_alarms = tuple(
        chain(
            _machine_alarms(state, observed),
            _node_alarms(state, observed),
            deploys,
            services,
            evaluate_http_error_alarms(state, services),
            evaluate_task_alarms(state, {alarm.subject for alarm in deploys}),
            _secret_alarms(state),
            evaluate_git_source_alarms(state, now_ms),
            evaluate_stalled_operation_alarms(state, now_ms),
            _backup_alarms(state, observed, now_ms),
            _volume_alarms(state, observed, now_ms),
            _ephemeral_data_alarms(state, observed),
            _certificate_alarms(state, observed, now_ms),
            *(
                evaluate_log_export_alarms(
                    export.spec, collect_log_export_reports(observed.nodes, name)
                )
                for name, export in sorted(state.log_exports.items())
            ),
        )
    )
    ids = {alarm.id for alarm in all_alarms}
    linked = {
        alarm.id: alarm if alarm.cause in ids else replace(alarm, cause="") for alarm in all_alarms
    }
    for alarm in list(linked.values()):
        root = find_root_cause(alarm, linked)
        if root.id != alarm.id:  # A root cause is as severe as its worst symptom.
            worst = min(root.severity, alarm.severity, key=SEVERITY_RANK.__getitem__)
            linked[root.id] = replace(linked[root.id], severity=worst, who=root.who or alarm.who)
    return tuple(linked.values())


def collect_log_export_reports(
    nodes: Mapping[str, ReportedNodeHealth], name: str
) -> dict[str, LogExportReport]:
    """Return the reports about one log export, by node."""
    return {
        node: report
        for node, health in nodes.items()
        for report in health.log_exports
        if report.name == name
    }


# -- machines --------------------------------------------------------------------------------


def _machine_alarms(state: State, observed: AlarmEvaluationInputs) -> Iterator[Alarm]:
    """Yield alarms about hosts, notification delivery, version skew and encryption.

    Nodes come from the reports, because the state is empty until a node has read its log.
    """
    for name in sorted(observed.nodes):
        report = observed.nodes[name]
        if report.log_error:
            yield make_alarm(
                AlarmKind.LOG,
                name,
                "failed",
                f"{name}: cannot write its Raft log: {report.log_error}",
                hint="repair the disk or free up space; the node then recovers automatically",
            )
        if report.runtime_error:
            yield make_alarm(
                AlarmKind.RUNTIME,
                name,
                "failed",
                f"{name}: containerd is down, so no container can start: {report.runtime_error}",
                since_ms=_fault_since_ms(state, name),
                hint="check containerd on that node",
            )
        if report.faults:
            lines = tuple(f"{name}: {fault}" for fault in report.faults)
            yield Alarm(
                kind=AlarmKind.MACHINE, subject=name, severity="failed", what=lines[0], told=lines
            )
        yield from (
            _host_check_alarm(name, fault)
            for fault in report.failed_checks
            if _is_fault_relevant(state, observed, fault)
        )
        if abs(report.clock_skew_ms) >= CLOCK_SKEW_THRESHOLD_MS:
            skew = (
                f"{format_approximate_duration(abs(report.clock_skew_ms) / 1000)} "
                f"{'ahead of' if report.clock_skew_ms > 0 else 'behind'}"
            )
            yield _host_check_alarm(
                name,
                MachineFault(
                    "clock",
                    f"its clock is {skew} the other nodes"
                    if len(observed.nodes) > 2
                    else f"its clock is {skew} the other node's; one of the two is wrong",
                    "timedatectl set-ntp true",
                ),
            )
        if report.usage is not None:
            yield from evaluate_resource_usage_alarms(name, report.usage)
    for receiver, reason in sorted(observed.delivery_errors.items()):
        yield make_alarm(
            AlarmKind.MESSAGE,
            receiver,
            "failed",
            f"cannot send alarm notifications to {receiver}: {reason}",
            line=f"mill alarms test {receiver.partition(' ')[0]}",
        )
    for text in version_skew_warnings(state):
        yield make_alarm(AlarmKind.VERSIONS, state.cluster, "soon", text)
    if (
        observed.separate_machines
        and len(state.nodes) > 1
        and all_nodes_support_encryption(state)
        and not (state.keys or state.next_keys or state.clear)
    ):
        yield make_alarm(
            AlarmKind.ENCRYPTION,
            state.cluster,
            "soon",
            "container traffic between nodes is not encrypted: encryption starts a day after the "
            "last node was upgraded, or start it now with: mill encrypt",
            line="mill encrypt",
        )


def _is_fault_relevant(state: State, observed: AlarmEvaluationInputs, fault: MachineFault) -> bool:
    """Return whether a failed host check deserves an alarm.

    A closed port may not matter: client traffic can be directed to other nodes on purpose.
    """
    if fault.name == "peers":
        return len(state.nodes) > 1
    return fault.name != "visitors" or (
        all(
            any(check.name == fault.name for check in report.failed_checks)
            for report in observed.nodes.values()
        )
        and any(spec is not None and spec.routes for spec in map(state.live_spec, state.services))
    )


def _host_check_alarm(name: str, fault: MachineFault) -> Alarm:
    """Create the alarm for a failed host check, with the command to run on that machine."""
    summary = f"{name}: {fault.what}"
    return Alarm(
        kind=AlarmKind.MACHINE,
        subject=name,
        part=fault.name,
        severity="failed",
        what=summary,
        told=(f"{summary}: {fault.line}" if fault.line else summary,),
        line=fault.line,
    )


def evaluate_resource_usage_alarms(name: str, usage: MachineUsage) -> Iterator[Alarm]:
    """Yield alarms if a node is low on disk space or memory."""
    full = usage.disk_free_bytes < min(
        usage.disk_bytes // DISK_RESERVE_DIVISOR, MAX_DISK_RESERVE_BYTES
    )
    if full or usage.disk_free_bytes < MIN_DISK_FREE_BYTES:
        yield make_alarm(
            AlarmKind.DISK,
            name,
            "soon",
            f"{name}: its disk is {'nearly full' if full else 'small'}: "
            f"{format_approximate_size(usage.disk_free_bytes)} of "
            f"{format_approximate_size(usage.disk_bytes)} are free",
            hint="free up space or enlarge the disk; "
            "a node with a full disk cannot write its Raft log or pull images",
        )
    if usage.memory_free_bytes < usage.memory_bytes // MEMORY_RESERVE_DIVISOR:
        available = (
            f"{format_approximate_size(usage.memory_free_bytes)} of "
            f"{format_approximate_size(usage.memory_bytes)}"
        )
        yield make_alarm(
            AlarmKind.MEMORY,
            name,
            "soon",
            f"{name}: memory is low: {available} available",
            hint="check `mill top`; a service may use up to its `memory_max`, or else its `memory`",
        )


def version_skew_warnings(state: State) -> Iterator[str]:
    """Yield a warning that lists the versions if the nodes run different versions of mill."""
    by_version: dict[tuple[int, str], list[str]] = {}
    for name in sorted(state.nodes):
        node = state.nodes[name]
        by_version.setdefault((node.format, node_mill_version(node)), []).append(name)
    if len(by_version) > 1:
        summary = "; ".join(
            f"{version} on {', '.join(names)}" for (_, version), names in sorted(by_version.items())
        )
        yield (
            f"the nodes run different versions of mill: {summary}. New features are unavailable "
            "until all nodes are upgraded"
        )


def _node_alarms(state: State, observed: AlarmEvaluationInputs) -> Iterator[Alarm]:
    for name in sorted(state.nodes):
        node = state.nodes[name]
        if node.status == "down":
            connection_error = (
                observed.nodes[name].connection_error if name in observed.nodes else ""
            )
            status_line = f"{name} is down since {format_rfc3339(node.since_ms)}"
            yield Alarm(
                kind=AlarmKind.NODE,
                subject=name,
                severity="failed",
                since_ms=node.since_ms,
                what=f"{name} is down{': ' * bool(connection_error)}{connection_error}",
                told=(f"{status_line}{': ' * bool(connection_error)}{connection_error}",),
                hint=f"start the node{_UNREACHABLE_AGENT_HINT if connection_error else ''}; if it "
                "is permanently lost, remove it",
                line=f"mill remove {name}",
            )
        error = observed.nodes[name].edge_error if name in observed.nodes else ""
        if error:
            ports = [
                fault.name
                for fault in observed.nodes[name].failed_checks
                if fault.name.startswith("port-")
            ]
            yield make_alarm(
                AlarmKind.EDGE,
                name,
                "failed",
                f"the edge of {name} cannot apply the routes: {error}",
                cause=f"machine:{name}:{ports[0]}" if ports else "",
            )
    voters = [
        node
        for name, node in state.nodes.items()
        if name in observed.nodes and observed.nodes[name].voter
    ]
    lost = sorted(node.name for node in voters if node.status == "down")
    if lost and len(voters) - len(lost) == len(voters) // 2 + 1:
        yield make_alarm(
            AlarmKind.MAJORITY,
            state.cluster,
            "soon",
            f"only {len(voters) - len(lost)} of {len(voters)} voting nodes are up: if one "
            "more fails, the cluster loses quorum and accepts no changes",
            since_ms=state.nodes[lost[0]].since_ms,
            cause=f"node:{lost[0]}",
            hint="restore the nodes that are down, or add a node",
        )


_UNREACHABLE_AGENT_HINT = (
    "; if it is running, run mill doctor on it to find out why its agent is unreachable"
)


def _fault_since_ms(state: State, node: str) -> int:
    record = state.nodes.get(node)
    return record.since_ms if record and record.fault else 0


# -- deploys ---------------------------------------------------------------------------------------


def _rollback_alarms(state: State, now_ms: int) -> Iterator[Alarm]:
    """Yield an alarm for the newest rolled-back or reverted deploy of each service.

    The rollback of a git commit is reported by its source's alarm instead.
    """
    superseded: set[str] = set()
    newest_first = sorted(
        state.deploys.values(), key=lambda deploy: (len(deploy.id), deploy.id), reverse=True
    )
    for index, deploy in enumerate(newest_first):
        changed_names = {
            change.service for change in deploy.changes if change.action != "unchanged"
        }
        changed_names |= {change.task for change in deploy.tasks if change.action != "unchanged"}
        changed_names |= {change.alarm for change in deploy.alarms}
        changed_names |= {LOG_EXPORT_PREFIX + change.name for change in deploy.log_exports}
        if (
            deploy.reverts
            and (index == 0 or (changed_names and not changed_names & superseded))
            and _is_revert_open(state, deploy, now_ms)
        ):
            reason = deploy.failure.reason if deploy.failure else ""
            text = f"{deploy.id} reverted {deploy.reverts} after the traffic switch: {reason}"
            yield make_alarm(
                AlarmKind.DEPLOY,
                deploy.reverts,
                "failed",
                text,
                since_ms=deploy.started_ms,
                hint="fix the cause and deploy again",
                line=f"mill deploy-show {deploy.id}",
            )
        elif not changed_names & superseded and _is_recent_rollback(deploy, now_ms):
            reason = deploy.failure.reason if deploy.failure else "it did not become healthy"
            yield make_alarm(
                AlarmKind.DEPLOY,
                deploy.id,
                "failed",
                f"{deploy.id} was rolled back: {reason}",
                since_ms=deploy.ended_ms,
                who="none: the previous version is still running"
                if deploy.outcome == "rolled_back"
                else "",
                hint="fix the cause and deploy again",
                line=f"mill deploy-show {deploy.id}",
            )
        if deploy.is_finished and deploy.outcome != "cancelled":
            superseded |= changed_names


def _is_revert_open(state: State, revert: Deploy, now_ms: int) -> bool:
    """Return whether an automatically reverted deploy should still raise an alarm.

    Going back to the previous manifest changes nothing, so no later deploy records the fix.
    """
    reverted = state.deploys.get(revert.reverts)
    if reverted is None or reverted.origin.kind != "git":
        return now_ms - revert.started_ms < ROLLBACK_ALARM_DURATION_MS
    source = state.sources.get(reverted.origin.source)
    return (
        source is not None
        and source.name not in state.previewed
        and source.head == reverted.origin.commit
        and source.status != "synced"
    )


def _is_recent_rollback(deploy: Deploy, now_ms: int) -> bool:
    return (
        deploy.outcome in ("rolled_back", "rollback_failed")
        and deploy.origin.kind != "git"
        and not (deploy.failure and deploy.failure.cancelled)
        and now_ms - deploy.ended_ms < ROLLBACK_ALARM_DURATION_MS
    )


# -- secrets, backups, data, certificates --------------------------------------------------------


def _secret_alarms(state: State) -> Iterator[Alarm]:
    for name, text in outdated_secret_warnings(state):
        yield make_alarm(AlarmKind.SECRET, name, "soon", text, line=f"mill restart {name}")


def _backup_alarms(state: State, observed: AlarmEvaluationInputs, now_ms: int) -> Iterator[Alarm]:
    subjects = {CLUSTER_BACKUP_KEY: "cluster", IMAGES_BACKUP_KEY: "images"}
    for overdue in backups.find_backup_problems(state, now_ms):
        command = (
            ""
            if state.store is None or overdue.volume == CLUSTER_BACKUP_KEY
            else f"mill volume store {state.store.location}"
            if overdue.volume == IMAGES_BACKUP_KEY
            else f"mill volume backup {overdue.volume}"
        )
        yield make_alarm(
            AlarmKind.BACKUP,
            subjects.get(overdue.volume, overdue.volume),
            "failed" if overdue.failed else "soon",
            overdue.text,
            since_ms=overdue.since_ms,
            who=overdue.impact,
            headline=_describe_backup_problem(overdue),
            line=command,
        )
    images_without_backup = (
        backups.workloads_whose_image_has_no_backup(state)
        if observed.separate_machines and state.store is None
        else []
    )
    if images_without_backup:
        yield make_alarm(
            AlarmKind.BACKUP,
            "images",
            "soon",
            f"the images of {format_name_list(images_without_backup)} exist only in "
            f"this cluster and have no backup: {backups.NO_STORE_MESSAGE}; {backups.NO_STORE_HINT}",
            who="these images are lost if all nodes are lost",
            headline="some images have no backup",
        )


def _describe_backup_problem(problem: backups.BackupProblem) -> str:
    subject = {CLUSTER_BACKUP_KEY: "the cluster state", IMAGES_BACKUP_KEY: "the images"}.get(
        problem.volume, f"volume {problem.volume}"
    )
    if problem.failed:
        return f"the backup of {subject} failed"
    return f"the backup of {subject} is overdue" if problem.since_ms else ""


def _volume_alarms(state: State, observed: AlarmEvaluationInputs, now_ms: int) -> Iterator[Alarm]:
    """Yield alarms for volumes that are nearly full or could not be moved.

    A volume whose size is not enforced can go on to fill the disk.
    """
    for name, record in sorted(state.volumes.items()):
        size = requested_volume_size(state, record)
        volume_sizes = (
            observed.nodes[record.node].volume_sizes if record.node in observed.nodes else {}
        )
        used, warnings = volume_sizes.get(record.folder, -1), []
        is_nearly_full = bool(size) and used >= VOLUME_FULL_RATIO * size
        if is_nearly_full:
            warnings.append(
                f"volume {name} on {record.node} uses {format_approximate_size(used)} of "
                f"{format_approximate_size(size)} "
                f"({100 * used // size} %): free up space or increase its size"
            )
        if record.fault and _is_move_still_needed(state, name, now_ms):
            warnings.append(f"volume {name} could not be moved: {record.fault}")
        if warnings:
            yield Alarm(
                kind=AlarmKind.VOLUME,
                subject=name,
                severity="soon",
                what=warnings[0],
                told=tuple(warnings),
                line=f"mill volume show {name}",
                headline=f"volume {name} is nearly full" if is_nearly_full else "",
            )


def _is_move_still_needed(state: State, volume: str, now_ms: int) -> bool:
    """Return whether a failed volume move should raise an alarm: while its node drains, and for a
    day after.
    """
    node = state.nodes.get(state.volumes[volume].node)
    return node is not None and (
        node.draining
        or any(
            note.kind == "volume_stays" and volume in note.subject.split(", ")
            for _, note in _recent_notes(state, now_ms - ROLLBACK_ALARM_DURATION_MS)
        )
    )


def _ephemeral_data_alarms(state: State, observed: AlarmEvaluationInputs) -> Iterator[Alarm]:
    """Yield alarms for `VOLUME` directories of images whose data is lost with the container."""
    declared: dict[str, set[str]] = {}
    for report in observed.nodes.values():
        for alloc_id, directories in report.image_volumes.items():
            allocation = state.allocations.get(alloc_id)
            if allocation is not None and allocation.live:
                declared.setdefault(allocation.service, set()).update(directories)
    for name, service_dirs in sorted(declared.items()):
        spec = state.live_spec(name)
        warnings = tuple(unpersisted_data_warnings(spec, service_dirs, state)) if spec else ()
        if warnings:
            yield Alarm(
                kind=AlarmKind.DATA, subject=name, severity="soon", what=warnings[0], told=warnings
            )


def _certificate_alarms(
    state: State, observed: AlarmEvaluationInputs, now_ms: int
) -> Iterator[Alarm]:
    for site in observed.sites:
        lines = () if site.is_acme else tuple(host_certificate_warnings(site, now_ms))
        if lines:
            is_expired = site.certificate is None or site.certificate.not_after_ms <= now_ms
            yield Alarm(
                kind=AlarmKind.CERTIFICATE,
                subject=site.name,
                severity="now" if is_expired else "soon",
                what=lines[0],
                told=lines,
                who=f"clients of {format_name_list(list(site.hosts))}",
                line="mill routes",
                headline=_describe_certificate_problem(site.hosts, is_rejected=is_expired),
            )
    if observed.login_errors:
        yield Alarm(
            kind=AlarmKind.LOGIN,
            subject="routes",
            severity="failed",
            what=observed.login_errors[0],
            told=observed.login_errors,
            hint="set the secret again, with one USER:PASSWORD per line",
        )
    errors_by_host = list_certificate_problems(state, now_ms)
    acme_error = errors_by_host.pop(ACME_SERVER_ENTRY, "")
    if acme_error and _needs_acme(state, now_ms):
        yield make_alarm(
            AlarmKind.CERTIFICATE,
            "authority",
            "soon",
            acme_error,
            line="mill certificates",
            headline="certificates cannot be issued or renewed",
            since_ms=state.certificates[ACME_SERVER_ENTRY].failed_ms,
        )
    overflow_line = (
        f"{len(errors_by_host) - MAX_LISTED_HOSTS} more hosts have no certificate: "
        "see mill certificates"
    )
    for index, (host, text) in enumerate(errors_by_host.items()):
        record = state.certificates[host]
        is_expired = record.pair is not None and record.ends_ms <= now_ms
        yield Alarm(
            kind=AlarmKind.CERTIFICATE,
            subject=host,
            what=text,
            since_ms=record.failed_ms,
            severity="now" if is_expired else "soon" if record.pair else "failed",
            told=(text,)
            if index < MAX_LISTED_HOSTS
            else (overflow_line,)
            if index == MAX_LISTED_HOSTS
            else (),
            cause="certificate:authority" if acme_error else "",
            who=f"clients of {host}",
            line=f"mill certificates renew {host}",
            headline=_describe_certificate_problem(
                (host,), is_rejected=is_expired or record.pair is None
            ),
        )


def _describe_certificate_problem(hosts: Iterable[str], *, is_rejected: bool) -> str:
    names = format_name_list(list(hosts), max_names=1)
    if is_rejected:
        return f"visitors of {names} get a certificate error"
    return f"the certificate of {names} needs attention"


def _needs_acme(state: State, now_ms: int) -> bool:
    """Return whether any host needs a new certificate from the ACME server.

    Only a certificate order clears the ACME server's error, so the error is irrelevant otherwise.
    """
    records = (state.certificates.get(host) for host in hosts_needing_acme_certificate(state))
    return state.acme is not None and any(
        record is None
        or record.pair is None
        or record.wanted
        or record.order
        or record.error
        or record.directory != state.acme.directory
        or now_ms >= renewal_time_ms(record, None)
        for record in records
    )


# -- services: too few healthy replicas, restarts, OOM kills, insufficient capacity ----------------

CRASH_LOOP_RESTARTS, CRASH_LOOP_WINDOW_MS = 3, 600_000
"""This many restarts within this window count as a crash loop."""
OOM_WINDOW_MS = 3_600_000
OUT_OF_MEMORY = "out of memory"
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
    oom_survivor: str = ""
    """The newest allocation that kept running after one of its processes was killed."""
    process_limit_alloc: str = ""
    """The newest allocation that reached its process limit."""
    process_limit_ms: int = 0
    alloc: str = ""
    restart_reason: str = ""


def evaluate_service_alarms(state: State, now_ms: int) -> Iterator[Alarm]:
    """Yield the alarms of each service, sorted by name, with each cause before its symptoms."""
    by_service: dict[str, list[Allocation]] = {}
    for alloc in state.allocations.values():
        by_service.setdefault(alloc.service, []).append(alloc)
    histories, placement_checks = _collect_failure_histories(state, now_ms), 0
    imageless, restoring = missing_image_hints(state), services_awaiting_image_restore(state)
    down = {name for name, node in state.nodes.items() if node.status == "down"}
    for name in sorted(state.services):
        service, spec = state.services[name], state.live_spec(name)
        if service.owner in state.previewed:
            continue  # Previews raise no alarms.
        if step := find_next_step_for_service(state, service):
            yield make_alarm(
                AlarmKind.HOTFIX, name, "soon", step.situation, hint=step.advice, line=step.command
            )
        if spec is None:
            continue
        allocs = by_service.get(name, [])
        live = [
            replica for replica in allocs if replica.live and replica.status not in ENDED_STATUSES
        ]
        desired, healthy = (
            state.desired_replicas(spec),
            sum(replica.status == "healthy" for replica in live),
        )
        history = histories.get(name, _FailureHistory())
        cause = _find_failed_dependency(spec, state, by_service)
        if history.oom_kills:
            victim = f"a process of {name}" if history.oom_survivor else name
            yield make_alarm(
                AlarmKind.OOM,
                name,
                "failed",
                f"{victim} was killed: {OUT_OF_MEMORY}",
                since_ms=history.oom_killed_ms,
                line=f"mill logs {history.oom_survivor}"
                if history.oom_survivor
                else f"mill logs {history.alloc} --previous",
                hint=_oom_hint(spec),
            )
            cause = f"oom:{name}"
        if history.process_limit_alloc:
            yield make_alarm(
                AlarmKind.PROCESSES,
                name,
                "failed",
                f"{name} reached its limit of processes and threads",
                since_ms=history.process_limit_ms,
                line=f"mill logs {history.process_limit_alloc}",
                hint="look for leaked threads or processes; `init = true` reaps zombies",
            )
            cause = cause or f"processes:{name}"
        if history.restarts >= CRASH_LOOP_RESTARTS:
            yield make_alarm(
                AlarmKind.RESTARTS,
                name,
                "failed",
                f"{name} keeps restarting: {history.restart_reason}",
                since_ms=history.since_ms,
                cause=cause,
                hint="check its logs",
                line=f"mill logs {history.alloc} --previous",
            )
            cause = f"restarts:{name}"
        available = healthy + sum(
            alloc.is_restarting_after_planned_exit
            and now_ms - alloc.started_ms < spec.health.deadline_ms
            for alloc in live
        )
        if (
            available >= desired
            or available + _count_planned_gaps(state, spec, allocs, now_ms) >= desired
        ):
            continue
        down_nodes = sorted(
            {
                replica.node
                for replica in allocs
                if replica.node in down and (replica in live or replica.status == "lost")
            }
        )
        cause = f"node:{down_nodes[0]}" if down_nodes else cause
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
        if not reason and len(live) < desired and placement_checks < MAX_PLACEMENT_CHECKS:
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
            (replica.reason for replica in live if replica.status != "healthy" and replica.reason),
            "",
        )
        yield _missing_replicas_alarm(
            name,
            spec,
            state,
            healthy,
            desired,
            cause=cause,
            reason=reason,
            hint=hint,
            unhealthy_reason=unhealthy_reason,
            since_ms=_degraded_since_ms(state, live, allocs),
        )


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
        return sum(alloc.ahead and not alloc.live and alloc.status == "healthy" for alloc in allocs)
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
    return Alarm(
        kind=AlarmKind.SERVICE,
        subject=name,
        severity="failed" if healthy else "now",
        what=f"{summary}: {detail}" if detail else summary,
        told=(count_line, waiting_line) if waiting_line else (count_line,),
        since_ms=since_ms,
        cause=cause,
        who="" if healthy else _describe_outage_impact(name, spec, state),
        hint=hint or "check its logs",
        line="" if reason else f"mill logs {name}",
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


def _oom_hint(spec: ServiceSpec) -> str:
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
    for at_ms, note in _recent_notes(state, now_ms - OOM_WINDOW_MS):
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
            history.oom_kills, history.oom_killed_ms = history.oom_kills + 1, at_ms
        if note.kind == "process_limit":
            history.process_limit_alloc, history.process_limit_ms = (
                history.process_limit_alloc or alloc.id,
                at_ms,
            )
        if note.kind != "restarting":
            continue
        if not history.alloc:
            history.alloc, history.restart_reason = alloc.id, note.message
        if at_ms > now_ms - CRASH_LOOP_WINDOW_MS:
            history.restarts, history.since_ms = history.restarts + 1, at_ms
    return histories


def _recent_notes(state: State, from_ms: int) -> Iterator[tuple[int, ClusterEventData]]:
    """Yield the cluster events about allocations and nodes since `from_ms`, with their times,
    newest first.
    """
    for chunk in reversed(state.events):
        notes = [
            (event.at_ms, event.data) for event in chunk if isinstance(event.data, ClusterEventData)
        ]
        for at_ms, note in reversed(notes):
            if at_ms < from_ms:
                return
            yield at_ms, note
        if chunk[0].at_ms < from_ms:
            return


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
    for at_ms, note in _recent_notes(
        state, min((at for at in last_healthy_ms.values() if at), default=1 << 62)
    ):
        if note.subject in last_healthy_ms and 0 < last_healthy_ms[note.subject] <= at_ms:
            failed_at_ms[note.subject] = at_ms
    return min(failed_at_ms.values(), default=max(end_times_ms, default=0))

"""Services, routes, sources, nodes, volumes and tasks, prepared for their list pages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from reconciler.api.hotfix_display import HotfixSummary, summarize_hotfixes
from reconciler.api.source_display import describe_drift, reword_for_person
from reconciler.api.status_display import describe_certificate, describe_diverted_traffic
from reconciler.api.types.pipelines import StageRow
from reconciler.api.types.rows import (
    HostCertificateRow,
    NodeForecastRow,
    ReplicaCounts,
    RouteRow,
    ServiceRow,
    TaskRow,
)
from reconciler.api.types.sources import SourceRow
from reconciler.api.types.volumes import VolumeBackupRow, VolumeCopyRow, VolumeResponse
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.ui import action_buttons, capacity, release_gates
from reconciler.ui.action_buttons import ActionButton
from reconciler.ui.alarm_cards import AlarmCard
from reconciler.ui.change_list import ChangeView, list_change_views
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.deploy_views import DeployView, build_deploy_view, index_deploys_by_revision
from reconciler.ui.formatting import (
    capitalize_and_add_period,
    get_run_icon,
    measure_run_duration_s,
    seconds_between,
)
from reconciler.ui.waiting_commit_plans import PlanResult, get_next_commit

# -- services and routes ---------------------------------------------------------------------------


class GroupedService(msgspec.Struct, frozen=True):
    """A service with only the allocations of one deploy, and its later restart or scaling."""

    row: ServiceRow
    last_action: str = ""


class ServiceGroup(msgspec.Struct, frozen=True):
    """The services of one deploy. `deploy` is None if it is no longer in the history."""

    deploy: DeployView | None
    services: list[GroupedService]


def group_services_by_deploy(state: ClusterSnapshot) -> list[ServiceGroup]:
    """Group the services and their allocations by the deploy that created them, newest first.

    Allocations that a running deploy has started already appear under that deploy.
    """
    deploys_by_revision = index_deploys_by_revision(state)
    groups = dict[str, ServiceGroup]()
    running = [build_deploy_view(state, deploy) for deploy in state.running]
    running_by_name = {name: deploy for deploy in running for name in deploy.names}

    def add(deploy: DeployView | None, service: ServiceRow) -> None:
        group = groups.setdefault(deploy.id if deploy else "", ServiceGroup(deploy, []))
        group.services.append(GroupedService(service, deploy.last_action if deploy else ""))

    for service in state.services:
        live = tuple(alloc for alloc in service.allocations if alloc.revision <= service.revision)
        new = tuple(alloc for alloc in service.allocations if alloc.revision > service.revision)
        add(
            deploys_by_revision.get((service.name, service.revision)),
            replace(service, allocations=live),
        )
        if new and (deploy := running_by_name.get(service.name)):
            replicas = ReplicaCounts(len(new), sum(alloc.status == "healthy" for alloc in new))
            add(deploy, replace(service, allocations=new, image="", replicas=replicas))
    return sorted(
        groups.values(),
        reverse=True,
        key=lambda group: group.deploy.started_at if group.deploy else "",
    )


def service_group_matches_search(group: ServiceGroup, search: str) -> bool:
    """Return whether a deploy, its services or its allocations match all search terms."""
    deploy = group.deploy
    services = [service.row for service in group.services]
    text = " ".join(
        (
            *((deploy.summary, deploy.author, deploy.commit, deploy.source) if deploy else ()),
            *(f"{service.name} {service.image}" for service in services),
            *(f"{alloc.id} {alloc.node}" for service in services for alloc in service.allocations),
        )
    ).lower()
    return all(term in text for term in search.lower().split())


def services_waiting_for_volume(state: ClusterSnapshot) -> dict[str, str]:
    """Return a status text for each service that waits for the node that has its volume."""
    return {
        name: f"waiting for {volume.node}"
        for volume in state.volumes
        if volume.status == "waiting"
        for name in volume.services
    }


_ROUTE_ICONS = ("bad", "warn", "intentional", "ok")
"""The worst comes first."""


class RouteView(msgspec.Struct, frozen=True, kw_only=True):
    """A route, in the words of `mill routes`. `faults` has the failures of its services."""

    row: RouteRow
    icon: str
    diversion: str
    certificate: str
    faults: list[str]


class HostView(msgspec.Struct, frozen=True, kw_only=True):
    """A host with its routes, and the percentage of its certificate's lifetime that remains."""

    certificate: HostCertificateRow
    remaining_percent: float
    routes: list[RouteView]

    @property
    def icon(self) -> str:
        return min((route.icon for route in self.routes), key=_ROUTE_ICONS.index)

    @property
    def problems(self) -> list[str]:
        texts = (
            text for item in self.routes for text in (*item.faults, *(item.row.warnings or ()))
        )
        return list(dict.fromkeys(texts))


def build_route_views(state: ClusterSnapshot) -> list[RouteView]:
    faults = {
        row.name: [f"{row.name} {'is stopped' if row.is_stopped else 'has no healthy replica'}"]
        for row in state.services
        if not row.replicas.healthy
    }
    alarms: dict[str, list[str]] = {}
    for row in state.alarms:
        if row.kind in (AlarmKind.SERVICE, AlarmKind.ERRORS) and row.severity == "now":
            alarms.setdefault(row.subject, []).append(row.what)
    return [_build_route_view(route, faults | alarms) for route in state.routes]


def _build_route_view(route: RouteRow, faults_by_service: Mapping[str, list[str]]) -> RouteView:
    services = () if route.redirect or route.maintenance else (route.service, *(route.split or ()))
    faults = [fault for name in services for fault in faults_by_service.get(name, ())]
    icon = "intentional" if route.maintenance else "ok"
    if faults or route.closed or route.certificate_expired:
        icon = "bad"
    elif route.warnings or route.certificate_error:
        icon = "warn"
    return RouteView(
        row=route,
        icon=icon,
        diversion=describe_diverted_traffic(route),
        certificate=describe_certificate(route),
        faults=faults,
    )


def build_host_views(state: ClusterSnapshot) -> list[HostView]:
    """Return the hosts of all routes, those with a problem first."""
    certificates = {certificate.host: certificate for certificate in state.certificates}
    hosts = []
    routes = build_route_views(state)
    for name in sorted({route.host for route in state.routes}):
        cert = certificates.get(name) or HostCertificateRow(host=name, ordering=False)
        remaining_fraction = (
            seconds_between(state.now, cert.ends) / seconds_between(cert.since, cert.ends)
            if cert.since and cert.ends
            else 0.0
        )
        hosts.append(
            HostView(
                certificate=cert,
                remaining_percent=round(100 * max(remaining_fraction, 0), 1),
                routes=[route for route in routes if route.row.host == name],
            )
        )
    return sorted(hosts, key=lambda host: _ROUTE_ICONS.index(host.icon))


# -- sources ---------------------------------------------------------------------------------------

SOURCE_STATUS_DISPLAY = {
    "synced": ("ok", "Synced with git."),
    "deploying": ("busy", "A commit is being deployed."),
    "waiting": ("busy", "Waiting for another deploy, a watch or capacity."),
    "failing": ("bad", "Sync failed."),
    "unreachable": ("bad", "The repository is unreachable."),
    "held": ("warn", "The latest commit is held."),
    "gated": ("busy", "A commit is waiting at the gates."),
    "suspended": ("intentional", "Suspended: new commits are not deployed."),
}
"""The icon and summary for each status of a source."""


class SourceDeploy(msgspec.Struct, frozen=True):
    """A deploy of a source, and whether it made the live release."""

    deploy: DeployView
    is_live: bool


class SourceView(msgspec.Struct, frozen=True, kw_only=True):
    """A source. `reason` is empty if a deploy or a gate on the page already explains its status,
    and `summary` too if a rollback does. `stage` is None if its pipeline could not be built.

    `release_buttons` let `next_commit` through. `review_id` identifies them and the commit's plan.
    Both strings are empty until that plan is ready.
    """

    row: SourceRow
    stage: StageRow | None
    icon: str
    summary: str
    drift: str
    reason: str
    commits: list[SourceDeploy]
    gate_phrases: list[str]
    waiting: release_gates.WaitingCommit | None
    next_commit: str
    review_id: str
    release_buttons: list[ActionButton]
    hotfixes: list[HotfixSummary]
    buttons: list[ActionButton]


def build_source_view(
    state: ClusterSnapshot,
    source: SourceRow,
    stage: StageRow | None,
    plan: PlanResult | None,
    release_ids: Iterable[str],
) -> SourceView:
    """Prepare a source for display. `plan` is that of the commit that waits at its gates."""
    ids = {*release_ids, *(row.id for row in (source.release, source.rollback_to) if row)}
    commits = [
        SourceDeploy(
            build_deploy_view(state, deploy),
            is_live=bool(source.release and source.release.id == deploy.id),
        )
        for deploy in state.deploys
        if deploy.origin.source == source.name
        or deploy.id in ids
        or (source.hold and source.hold.undone_by and source.hold.undone_by == deploy.reverted_by)
    ]
    is_explained = bool(source.status == "gated" and source.gated) or any(
        (commit.deploy.has_failed or commit.deploy.id == source.reason)
        and commit.deploy.record.origin.commit == source.head
        for commit in commits
        if source.status != "synced"  # its reason then reports a failed rebuild
    )
    icon, summary = _describe_sync_status(source, stage)
    rolled_back = {row.name for row in source.out_of_sync or () if row.kind == "rollback"}
    hotfixes = summarize_hotfixes(
        fix
        for fix in state.hotfixes
        if fix.source == source.name
        if fix.record or not (source.hold and fix.service in rolled_back)
    )
    resolves = [
        release_gates.add_plan_to_button(button, source, plan)
        for fix in hotfixes
        if (button := action_buttons.build_resolve_button(source, fix.first))
    ]
    releases = release_gates.build_release_buttons(source, plan)
    # No poll reads the gates for a rolled-back head, so a closed window may refuse its release.
    needs_resume = not releases or (source.gates and source.gates.window and not source.gated)
    if needs_resume and (plan or not source.next_release):  # A pending plan may bring a release.
        releases += (
            release_gates.add_plan_to_button(button, source, plan)
            for button in action_buttons.build_end_hold_buttons(source, stage)
        )
    waiting = release_gates.build_waiting_commit(source, plan)
    is_plan_pending = plan is None and bool(source.gated or source.next_release)
    reviewed_buttons = [*releases, *(waiting.buttons if waiting else ())]
    return SourceView(
        row=source,
        icon=icon,
        summary=summary,
        stage=stage,
        drift=describe_drift(source),
        reason=capitalize_and_add_period(reword_for_person(source, source.reason))
        if source.reason and not is_explained
        else "",
        commits=commits,
        gate_phrases=release_gates.summarize_gates(source),
        waiting=waiting,
        next_commit="" if is_plan_pending else get_next_commit(source),
        review_id=release_gates.identify_review(source, plan, reviewed_buttons),
        release_buttons=releases,
        hotfixes=hotfixes,
        buttons=[*resolves, *action_buttons.build_source_action_buttons(source)],
    )


def _describe_sync_status(source: SourceRow, stage: StageRow | None) -> tuple[str, str]:
    """Return a source's icon and summary. The line about a rollback replaces the summary."""
    icon, summary = SOURCE_STATUS_DISPLAY.get(source.status, ("warn", f"Status: {source.status}."))
    if stage and stage.rollback and source.status in ("held", "failing"):
        return icon, ""
    if source.status == "deploying" and source.head:
        return icon, f"Deploying {source.head[:7]}."
    if source.status == "waiting" and source.tags and not source.tag:
        return icon, "Waiting."
    if source.status == "suspended" and source.conditions and source.conditions[0].by:
        return icon, f"Suspended by {source.conditions[0].by}: new commits are not deployed."
    if source.status == "synced" and source.out_of_sync:
        return "warn", "The latest commit is deployed, with drift."
    return icon, summary


# -- nodes, volumes and tasks ----------------------------------------------------------------------


_EVEN_MINUTE_STEPS = {f"*/{step}" for step in range(1, 60) if 60 % step == 0}


class NodeView(msgspec.Struct, frozen=True, kw_only=True):
    """A node. `forecast` is that of its drain while it drains, and otherwise of its failure."""

    memory: capacity.NodeMemoryBar
    forecast: NodeForecastRow | None
    related_alarms: list[AlarmCard]
    buttons: list[ActionButton]


def build_node_views(
    state: ClusterSnapshot,
    cards: Sequence[AlarmCard],
    failures: Mapping[str, NodeForecastRow],
    drains: Mapping[str, NodeForecastRow],
) -> list[NodeView]:
    return [
        NodeView(
            memory=bar,
            forecast=(drains if bar.node.status == "draining" else failures).get(bar.node.name),
            related_alarms=[
                card
                for card in cards
                if card.icon == "bad" and card.link[0] == f"/nodes#{bar.node.name}"
            ],
            buttons=action_buttons.build_node_action_buttons(bar.node, drains.get(bar.node.name)),
        )
        for bar in capacity.build_node_memory_bars(state)
    ]


class VolumeView(msgspec.Struct, frozen=True, kw_only=True):
    """A volume, with its last finished restore and the time of its last successful test restore."""

    row: VolumeResponse
    used_percent: float
    restored: ChangeView | None
    verified_at: str
    backups: list[tuple[VolumeBackupRow, list[ActionButton]]]
    copies: list[tuple[VolumeCopyRow, list[ActionButton]]]
    buttons: list[ActionButton]


def build_volume_view(state: ClusterSnapshot, volume: VolumeResponse) -> VolumeView:
    verified_times = [
        backup.verified for backup in volume.backups if backup.verified and not backup.fault
    ]
    restores = (
        change
        for change in list_change_views(state, previews=True)
        if (change.row.kind, change.row.subject) == ("restore", volume.name)
        and change.status != "running"
    )
    can_restore = action_buttons.can_restore_volume(state, volume)
    return VolumeView(
        row=volume,
        used_percent=100 * (volume.used or 0) / volume.size if volume.size else 0,
        restored=next(restores, None),
        verified_at=max(verified_times, default=""),
        backups=[
            (
                backup,
                [action_buttons.build_restore_button(state, volume, backup)] if can_restore else [],
            )
            for backup in reversed(volume.backups)
        ],
        copies=[
            (copy, [action_buttons.build_copy_button(state, volume, copy)] if can_restore else [])
            for copy in reversed(volume.copies)
            if not copy.goes
        ],
        buttons=action_buttons.build_volume_action_buttons(state, volume),
    )


class TaskView(msgspec.Struct, frozen=True, kw_only=True):
    """A task. `marks` has the start time and icon of each run; the rest describes the last run."""

    row: TaskRow
    schedule: str
    marks: list[tuple[str | None, str]]
    has_failed: bool
    duration_s: float | None
    buttons: list[ActionButton]


def build_task_view(state: ClusterSnapshot, task: TaskRow) -> TaskView:
    runs = [run for run in state.runs if run.name == task.name]
    return TaskView(
        row=task,
        schedule=describe_schedule(task),
        marks=[(run.started_at, get_run_icon(run)) for run in runs],
        has_failed=task.last is not None and get_run_icon(task.last) == "bad",
        duration_s=measure_run_duration_s(task.last) if task.last else None,
        buttons=[
            *action_buttons.build_stop_buttons(runs),
            *action_buttons.build_task_action_buttons(task),
        ],
    )


def describe_schedule(task: TaskRow) -> str:
    """Describe when a task runs: `daily at 07:00, Europe/Berlin`. Other cron expressions are shown
    as is.
    """
    triggers = (
        task.run and f"{task.run} a deploy that changes it",
        task.schedule and _describe_cron(task),
    )
    return ", and ".join(filter(None, triggers)) or "on demand"


def _describe_cron(task: TaskRow) -> str:
    zone = f", {task.timezone}" if task.timezone != "UTC" else " UTC"
    match task.schedule.split():
        case [minute, "*", "*", "*", "*"] if minute in _EVEN_MINUTE_STEPS:
            return f"every {minute[2:]} min"
        case [minute, "*", "*", "*", "*"] if minute.isdigit():
            return f"hourly at :{int(minute):02}{'' if task.timezone == 'UTC' else zone}"
        case [minute, hour, "*", "*", "*"] if minute.isdigit() and hour.isdigit():
            return f"daily at {int(hour):02}:{int(minute):02}{zone}"
        case _:
            pass
    return f"{task.schedule}{zone}"

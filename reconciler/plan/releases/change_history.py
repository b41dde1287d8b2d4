"""The list of changes to a cluster: deploys, restores, secret changes, drains and node failures.

The web UI, `mill why`, `mill receipt` and alarms all read this list, so that they agree. It is
derived from deploy records and events, and reaches back as far as those are kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from reconciler.fsm.apply_images import images_still_to_build
from reconciler.fsm.deploy_ids import deploy_number, deploy_order
from reconciler.fsm.events import BuildFinishedEvent, ClusterEventData, Event
from reconciler.fsm.source_deploy_holds import describe_commit
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    ChangeAction,
    Deploy,
    DeployTrigger,
    Revision,
    Service,
    ServiceChange,
    TaskChange,
    persistent_volumes,
)
from reconciler.fsm.statuses import ChangeKind, ChangeStatus, DeployedCommit
from reconciler.plan.releases.history import has_taken_effect
from reconciler.plan.releases.migrations import list_migrations_run_by
from reconciler.plan.releases.roll_forwards import is_roll_forward
from reconciler.plan.releases.running import find_release_of_revision
from reconciler.plan.releases.versions import WorkloadVersion, get_version
from reconciler.plan.stored_reasons import is_replaced_by_newer_commit
from reconciler.util.clock import format_rfc3339

MAX_SUMMARY_NAMES = 3
"""The maximum number of names in a summary; the rest are only counted."""

_CHANGES_BY_NOTE_KIND: dict[str, tuple[ChangeKind, ChangeStatus, str]] = {
    "volume_restored": ("restore", "done", "Restored volume {}"),
    "restore_failed": ("restore", "failed", "Could not restore volume {}"),
    "cluster_restored": ("restore", "done", "Restored the cluster from a backup"),
    "secret_set": ("secret", "done", "Set secret {}"),
    "secret_deleted": ("secret", "done", "Deleted secret {}"),
    "node_draining": ("drain", "done", "Drained {}"),
    "node_undrained": ("drain", "done", "Undrained {}"),
    "node_down": ("node", "failed", "{} went down"),
    "node_ready": ("node", "done", "{} is back"),
    "node_removed": ("node", "done", "Removed node {}"),
}
"""The change kind, status and summary template for each kind of note that counts as a change."""


class ClusterChange(msgspec.Struct, frozen=True, kw_only=True):
    """One change to the cluster, such as a deploy, a restore or a drain.

    - `by`: the user who asked for it, or else the commit's author; "" if mill acted by itself or
      the user is unknown.
    - `subject`: the deploy id, volume, secret or node.
    - `services`: the affected services and tasks.
    - `commits`: the commit that each of them runs after a deploy, if it is known.
    - `source`: the git source of a deploy, or of all the services that it changed by hand.
    - `preview`: the preview that the change belongs to.
    - `detail`: the reason for a failure.
    - `approved_by`, `gates_bypassed_by`: the users who let a commit through its release gates.
    - `is_reverted`: the deploy failed only after it had received traffic.
    - `is_replaced`: a newer commit has cancelled the deploy.
    - `has_migrated`: the deploy failed before its switch, but after it had run a migration.
    - `effect_ms`: the earliest time at which a deploy can have caused anything; None if it has not
      changed what runs.
    """

    index: int
    at_ms: int
    kind: ChangeKind
    status: ChangeStatus
    summary: str
    subject: str
    by: str = ""
    services: tuple[str, ...] = ()
    commits: dict[str, DeployedCommit] = {}
    source: str = ""
    preview: str = ""
    detail: str = ""
    approved_by: str = ""
    gates_bypassed_by: str = ""
    is_reverted: bool = False
    is_replaced: bool = False
    has_migrated: bool = False
    effect_ms: int | None = 0

    @property
    def is_deploy(self) -> bool:
        """Whether this change is a deploy, in which case `subject` is the deploy's id."""
        return self.kind in ("deploy", "rollback", "restart", "scale", "removal")


def list_cluster_changes(
    state: State, *, previews: bool = False, builds: Iterable[Deploy] = ()
) -> list[ClusterChange]:
    """Return the cluster's recent changes, such as deploys, restores and drains, newest first.

    `builds` are builds that have no deploy record yet.
    """
    notes = [
        (event, event.data)
        for chunk in state.events
        for event in chunk
        if isinstance(event.data, ClusterEventData)
    ]
    preview_end_times = {
        note.subject: event.at_ms for event, note in notes if note.kind == "preview_ended"
    }
    users = _index_resource_users(state)
    changes = [
        *_deploy_changes(state, preview_end_times, builds),
        *_running_restores(state, users),
        *(
            _change_from_note(state, event, note, users, preview_end_times)
            for event, note in notes
            if note.kind in _CHANGES_BY_NOTE_KIND
            and (note.kind, note.subject) != ("restore_failed", "images")
        ),
    ]
    return sorted(
        (change for change in changes if previews or not change.preview),
        key=lambda change: (change.at_ms, change.index),
        reverse=True,
    )


def _deploy_changes(
    state: State, preview_end_times: dict[str, int], builds: Iterable[Deploy]
) -> Iterator[ClusterChange]:
    """Yield deploys oldest first, without the services and tasks that they left as they were."""
    versions: dict[str, WorkloadVersion] = {}
    running: dict[str, DeployedCommit] = {}
    for deploy in (*sorted(state.deploys.values(), key=lambda d: deploy_number(d.id)), *builds):
        if deploy.failure and deploy.failure.is_held_by_hotfix:
            continue  # it has neither failed nor changed anything, like a commit held unbuilt
        origin = deploy.origin
        actions = {
            name: change.action
            for name, change in _list_named_changes(deploy)
            if _has_effect(state, change, versions.get(name))
        }
        if has_taken_effect(deploy):
            versions |= {name: get_version(state, c) for name, c in _list_named_changes(deploy)}
        commits = {
            change.service: commit
            for change in deploy.changes
            if change.service in actions
            if (
                commit := running.get(change.service)
                if origin.kind in ("restart", "scale")
                else _find_commit(state, deploy, change)
            )
        }
        if has_taken_effect(deploy):
            for name in actions:
                running.pop(name, None)
            running |= commits
        owners = (origin.source, *(change.owner for change in deploy.changes))
        preview = next(
            (
                name
                for name in owners
                if name in state.preview_sources
                or deploy.started_ms <= preview_end_times.get(name, -1)
            ),
            "",
        )
        yield _change_from_deploy(state, deploy, actions, commits, preview)


def _list_named_changes(deploy: Deploy) -> list[tuple[str, ServiceChange | TaskChange]]:
    return [*((c.service, c) for c in deploy.changes), *((c.task, c) for c in deploy.tasks)]


def _has_effect(
    state: State, change: ServiceChange | TaskChange, previous: WorkloadVersion | None
) -> bool:
    """Return False for an update that neither starts a container nor makes a new version."""
    if change.action != "update":
        return change.action != "unchanged"
    if isinstance(change, ServiceChange):
        if not all(slot.keep for slot in change.slots):
            return True
        service = state.services.get(change.service)
        if previous is None and service and (old := service.find_revision(change.from_revision)):
            previous = get_version(state, old)
    elif change.run:
        return True
    return previous is None or not previous.is_same_as(get_version(state, change))


def list_unaffected_workloads(state: State, deploy: Deploy) -> tuple[str, ...]:
    """Return the workloads whose update gives only a new name to the built image that they run."""
    names = []
    for name, change in _list_named_changes(deploy):
        if change.action != "update" or not (change.digest and change.built_spec_hash):
            continue
        if isinstance(change, ServiceChange):
            starts_containers = not all(slot.keep for slot in change.slots)
        else:
            starts_containers = bool(change.run)
        previous = None if starts_containers else _find_replaced_change(state, deploy, change)
        if previous and get_version(state, previous).has_same_settings(get_version(state, change)):
            names.append(name)
    return tuple(names)


def _find_replaced_change(
    state: State, deploy: Deploy, change: ServiceChange | TaskChange
) -> ServiceChange | TaskChange | None:
    """Return the change that made the revision which `change` replaces, if it is still recorded."""
    for earlier in reversed(state.deploys.values()):
        if earlier.started_ms > deploy.started_ms or not earlier.committed:
            continue
        other: ServiceChange | TaskChange | None
        if isinstance(change, ServiceChange):
            other = earlier.find_service_change(change.service)
        else:
            other = earlier.find_task_change(change.task)
        if other and other.to_revision == change.from_revision and other.action != "unchanged":
            return other
    return None


def _find_commit(state: State, deploy: Deploy, change: ServiceChange) -> DeployedCommit | None:
    """Return the commit that a service runs after a deploy, or None for a hotfix or if unknown."""
    if change.action == "remove":
        return None
    if deploy.origin.kind not in ("git", "manual") or (
        deploy.origin.kind == "git" and change.diverged
    ):
        service = state.services.get(change.service) or Service(name=change.service, vip="")
        revision = Revision(
            number=-1, spec_hash=change.spec_hash, digest=change.digest, secrets=change.secrets
        )
        release = find_release_of_revision(state, replace(service, owner=change.owner), revision)
        if release is None:
            return None
        deploy = release.deploy
    origin = deploy.origin
    if not origin.commit:
        return None
    return DeployedCommit(
        source=origin.source,
        commit=origin.commit,
        subject=origin.subject,
        author=origin.author,
        deploy=deploy.id,
        at=format_rfc3339(deploy.started_ms),
    )


def _find_first_effect_ms(state: State, deploy: Deploy) -> int | None:
    """Return when a deploy began to affect what runs, or None while it is still building."""
    if deploy.id not in state.deploys or (
        not deploy.is_finished and images_still_to_build(state, deploy)
    ):
        return None
    events = state.deploy_events.get(deploy.id, ())
    built_ms = (event.at_ms for event in events if isinstance(event.data, BuildFinishedEvent))
    return max(built_ms, default=deploy.started_ms)


def _change_from_deploy(
    state: State,
    deploy: Deploy,
    actions: Mapping[str, ChangeAction],
    commits: dict[str, DeployedCommit],
    preview: str,
) -> ClusterChange:
    names = tuple(actions)
    removal = bool(names) and all(actions[name] == "remove" for name in names)
    origin = deploy.origin
    secrets = tuple(f"secret {change.name}" for change in deploy.secrets if change.changes_value)
    exports = tuple(f"log export {change.name}" for change in deploy.log_exports)
    kind, summary = _describe_deploy(
        origin, _format_names(names or secrets + exports), removal, preview
    )
    if is_roll_forward(deploy):
        kind = "deploy"
        summary = f"Rolled {_format_names(names)} forward to its new version"
    migrations = [] if has_taken_effect(deploy) else list_migrations_run_by(deploy)
    is_replaced = deploy.outcome == "cancelled" and is_replaced_by_newer_commit(deploy)
    if migrations:
        ending = "replaced" if is_replaced else "failed"
        summary += f" ({ending}, but ran {_format_names(migrations)})"
    status: ChangeStatus = "running"
    if deploy.is_finished:
        status = "done" if deploy.outcome == "deployed" and not deploy.is_reverted else "failed"
    return ClusterChange(
        index=max(deploy_order(deploy), 0) if deploy.id in state.deploys else state.index,
        at_ms=deploy.started_ms,
        kind=kind,
        summary=summary,
        subject=deploy.id,
        services=names,
        source=origin.source or _find_common_source(state, names),
        commits=commits,
        status=status,
        has_migrated=bool(migrations),
        is_reverted=deploy.is_reverted,
        is_replaced=is_replaced,
        by="" if origin.kind == "watch" else origin.requested_by or origin.author or origin.token,
        preview=preview,
        detail=deploy.failure.reason if deploy.failure else "",
        approved_by=origin.approved_by,
        gates_bypassed_by=origin.gates_bypassed_by,
        effect_ms=_find_first_effect_ms(state, deploy) if names or secrets or exports else None,
    )


def _find_common_source(state: State, names: Iterable[str]) -> str:
    """Return the git source that owns all of these services and tasks, or ""."""
    records = (state.services.get(name) or state.tasks.get(name) for name in names)
    owners = {record.owner if record else "" for record in records}
    return owners.pop() if len(owners) == 1 and owners <= state.sources.keys() else ""


def _describe_deploy(
    origin: DeployTrigger, names: str, removal: bool, preview: str
) -> tuple[ChangeKind, str]:
    if origin.kind == "restart":
        return "restart", f"Restarted {names}"
    if origin.kind == "scale":
        return "scale", f"Scaled {names}"
    if origin.kind == "rollback":
        return "rollback", f"Rolled back {names}"
    if origin.kind == "watch":
        return "rollback", f"Rolled back {names} automatically"
    if removal and not origin.commit:
        teardown = preview and origin.kind == "git"
        return "removal", f"{preview}: preview removed" if teardown else f"Removed {names}"
    if origin.requested_by:  # the commit's subject alone would read as that user's work
        return "deploy", f"Deployed {names} from {describe_commit(origin)}"
    if origin.kind == "git":
        return "deploy", origin.subject or f"Deployed {names}"
    return "deploy", origin.subject or f"Deployed {names} by hand"


def _change_from_note(
    state: State,
    event: Event,
    note: ClusterEventData,
    users: dict[tuple[str, str], list[str]],
    preview_end_times: dict[str, int],
) -> ClusterChange:
    kind, status, summary = _CHANGES_BY_NOTE_KIND[note.kind]
    at_ms = event.at_ms
    preview = ""
    services: Iterable[str] = users.get((kind, note.subject), ())
    if note.kind == "cluster_restored":
        services = sorted(state.services)
    elif kind == "restore":
        backups = state.backups.get(note.subject)
        if backups and backups.last and backups.last.ended_ms == at_ms:
            at_ms = backups.last.since_ms  # its services may fail before the job ends
        preview = _preview_of_volume(state, note.subject, at_ms, preview_end_times)
    return ClusterChange(
        index=event.index,
        at_ms=at_ms,
        kind=kind,
        status=status,
        subject=note.subject,
        by=note.by,
        summary=summary.format(note.subject),
        services=tuple(services),
        preview=preview,
        detail=note.message,
    )


def _running_restores(
    state: State, users: dict[tuple[str, str], list[str]]
) -> Iterator[ClusterChange]:
    for volume, backups in state.backups.items():
        job = backups.job
        if job is not None and job.kind == "restore" and (volume in state.volumes or job.preview):
            yield ClusterChange(
                index=state.index,
                at_ms=job.since_ms,
                kind="restore",
                status="running",
                summary=f"Restoring volume {volume}",
                subject=volume,
                by=job.by,
                services=tuple(users.get(("restore", volume), ())),
                preview=job.preview,
            )


def _preview_of_volume(
    state: State, volume: str, at_ms: int, preview_end_times: dict[str, int]
) -> str:
    """Return the preview that a volume belongs to, or "".

    A removed preview leaves no volume record, but its name and its volumes' end in the same slug.
    """
    record = state.volumes.get(volume)
    if record is not None:
        return record.preview
    previews = (
        *state.preview_sources,
        *(name for name, end_ms in preview_end_times.items() if at_ms <= end_ms),
    )
    return next(
        (
            name
            for name in previews
            for source in state.sources
            if name.startswith(f"{source}-") and volume.endswith(name[len(source) :])
        ),
        "",
    )


def _index_resource_users(state: State) -> dict[tuple[str, str], list[str]]:
    """Map ("secret", name) and ("restore", volume) to the services and tasks that use it now."""
    users: dict[tuple[str, str], list[str]] = {}
    for name in sorted(state.services):
        revision = state.live_revision(name)
        for pin in revision.secrets if revision else ():
            users.setdefault(("secret", pin.name), []).append(name)
        for volume in persistent_volumes(state.live_spec(name)):
            users.setdefault(("restore", volume.name), []).append(name)
    for name, task in sorted(state.tasks.items()):
        for pin in task.secrets:
            users.setdefault(("secret", pin.name), []).append(name)
    return users


def _format_names(names: Sequence[str]) -> str:
    if len(names) > MAX_SUMMARY_NAMES:
        return f"{', '.join(names[:MAX_SUMMARY_NAMES])} and {len(names) - MAX_SUMMARY_NAMES} more"
    return (
        f"{', '.join(names[:-1])} and {names[-1]}" if names[1:] else "".join(names) or "no service"
    )

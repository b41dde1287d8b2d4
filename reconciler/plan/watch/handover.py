"""Decide which watches a deploy ends, and which of their services it inherits. Pure.

A watch continues until a deploy replaces the version that it watches, or takes something that the
old version would need. With `build`, that is known only once the images are built. A hotfix takes
only its own services out of the watch, if the others can be reverted without them.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from reconciler.fsm.apply_deploys import affected_workloads
from reconciler.fsm.apply_images import images_still_to_build, store_rebuilds
from reconciler.fsm.apply_secrets import workloads_and_sources_using_secret
from reconciler.fsm.commands import (
    AnyCommand,
    CommitDeploy,
    EndDeployWatch,
    ReleaseSourceHold,
    RollBackDeploy,
    WarnDeploy,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    HandedOverFailure,
    ServiceChange,
    TaskChange,
    WatchHandover,
)
from reconciler.language.spec import Workload
from reconciler.plan.releases.hotfix_changes import list_missing_hotfixes
from reconciler.plan.releases.image_rebuilds import iter_rebuilds_to_store
from reconciler.plan.releases.obstacle_effects import make_failure_of_blocked_deploy
from reconciler.plan.releases.obstacles import CandidateCommit, list_obstacles
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.plan.releases.versions import get_version
from reconciler.plan.releases.watch_scope import (
    find_covered_change,
    get_origin_of_service,
    is_hotfix_change,
    is_replacement,
    list_bequeathing_deploys,
    list_judged_changes,
    list_watched_services,
    overrides_change,
)
from reconciler.plan.resource_reservations import (
    compute_deploy_resource_claims,
    is_preview_workload,
    list_address_claims,
    overcommitted_nodes,
    resource_claims_for_reverting_deploy,
)
from reconciler.plan.watch.standbys import list_standbys, make_standby_stop
from reconciler.plan.worker_failures import has_unexcused_failures


def _list_failures(state: State, watched: Deploy) -> tuple[HandedOverFailure, ...]:
    """Return each watched service that has failed, even if too rarely to be rolled back yet.

    Without them, a quick fix would let the commit that it replaces pass the gate `--after`.
    """
    reasons = {
        change.service: f"{change.service} had failed since the switch"
        for change in list_judged_changes(state, watched)
        if not change.was_failing and has_unexcused_failures(state, watched, change.service)
    }
    if pending := watched.pending_revert:
        reasons[pending.failure.service] = pending.failure.reason
    return tuple(HandedOverFailure(*item, watched.started_ms) for item in reasons.items())


def make_early_watch_end(
    state: State, watched: Deploy, reason: str, *, has_failed: bool = False
) -> EndDeployWatch:
    """Return the command that ends a watch before its period has elapsed.

    A default watch leaves no trace unless it `has_failed`, or one of its services has.
    """
    changes = (*watched.changes, *list_judged_changes(state, watched))
    is_explicit = any(change.has_explicit_watch for change in changes)
    is_recorded = has_failed or is_explicit or bool(_list_failures(state, watched))
    return EndDeployWatch(
        watched.id, reason, is_early=True, records_reason=is_recorded, keeps_replaced=is_recorded
    )


def make_handover(state: State, watched: Deploy, reason: str, heir: str) -> EndDeployWatch:
    """Return the command that ends a watch, and leaves its services to the deploy `heir`."""
    only_reports = watched.resumed_watch is not None and not watched.resumed_watch.changes
    handover = WatchHandover(
        until_ms=watched.watch_until_ms,
        heir=heir,
        failures=_list_failures(state, watched),
        only_reports=only_reports,
    )
    return replace(make_early_watch_end(state, watched, reason, has_failed=True), handover=handover)


def find_inherited_services(state: State, heir: Deploy) -> dict[str, str]:
    """Return the services that a deploy inherits at its switch, each with the id of its deploy."""
    replaced = {change.service for change in heir.changes if is_replacement(change)}
    return {
        name: get_origin_of_service(state, earlier, name).id
        for earlier in list_bequeathing_deploys(state, heir)
        for name in list_watched_services(state, earlier)
        if name not in replaced
    }


def make_room_to_delete_secret(state: State, name: str) -> list[EndDeployWatch]:
    """Return the commands that end default watches, if only their rollback needs a secret."""

    def list_users(watched: Collection[Deploy]) -> list[str]:
        ids = [deploy.id for deploy in watched] or [""]
        watching = replace(
            state, oldest_watched_deploy_id=ids[0], other_watched_deploy_ids=(*ids[1:],)
        )
        return workloads_and_sources_using_secret(watching, name)

    watched = state.deploys_in_post_deploy_watch()
    if list_users([deploy for deploy in watched if not deploy.has_default_watch]):
        return []
    reason = f"secret {name} was deleted"
    return [make_early_watch_end(state, item, reason) for item in watched if list_users([item])]


def _make_room_among_watches(state: State, deploy: Deploy) -> list[AnyCommand]:
    """Return the commands that end the watches which are in a running deploy's way, and warn of it.

    If the deploy only needs the capacity of a watch's standbys, they stop, and the watch continues.
    """
    watched = [other for other in state.deploys_in_post_deploy_watch() if other.id != deploy.id]
    commands: list[AnyCommand] = []
    for other in watched:
        if resource := find_conflict_with_watch(state, deploy, other):
            reason = f"changes {resource}"
            commands.append(make_handover(state, other, f"{deploy.id} {reason}", deploy.id))
            warning = f"this deploy ends the watch of {other.id} early, because it {reason}"
        else:
            spared = _list_spared_hotfixes(state, deploy, other)
            leaving = [change.service for change in spared if is_replacement(change)]
            kept = list_standbys(state, other)
            full_nodes = _list_overcommitted_nodes(state, deploy) if kept else set()
            # The hotfix's own watch could not tell its services' standbys from those that it keeps.
            stopped = [a for a in kept if a.node in full_nodes or a.service in leaving]
            commands += map(make_standby_stop, stopped)
            lost = ", ".join(leaving) or ("its standbys, to make room" if stopped else "")
            warning = lost and f"the watch of {other.id} continues without {lost}"
        if warning and deploy.origin.kind != "rollback" and not other.has_default_watch:
            commands.append(WarnDeploy(deploy.id, warning, keep=True))
    return commands


def list_deploys_in_way_of_revert(state: State, watched: Deploy) -> list[Deploy]:
    """Return the running deploys that must end or switch before `watched` can be reverted."""
    return [
        deploy
        for deploy in (state.running_deploys() if watched.before else ())
        if is_in_way_of_revert(state, deploy, watched) and not awaits_revert(state, deploy)
    ]


def is_in_way_of_revert(state: State, deploy: Deploy, watched: Deploy) -> bool:
    """Return True if `watched` cannot be reverted while `deploy` runs."""
    return deploy.id != watched.id and bool(
        affected_workloads(deploy) & affected_workloads(watched)
        or (not deploy.committed and find_conflict_with_watch(state, deploy, watched))
    )


def awaits_revert(state: State, deploy: Deploy) -> bool:
    """Return True if a commit's deploy must start nothing yet, because it would end a watch whose
    rollback is starting the old version. Only a person's deploy may do that.

    A default watch gives way to the commit as soon as its images are built.
    """
    if deploy.origin.kind != "git" or deploy.outcome != "running":
        return False
    return not (deploy.pulls_begun or deploy.committed) and any(
        watched.pending_revert
        and is_in_way_of_revert(state, deploy, watched)
        and (not watched.has_default_watch or images_still_to_build(state, deploy))
        for watched in state.deploys_in_post_deploy_watch()
    )


def find_conflict_with_watch(state: State, deploy: Deploy, watched: Deploy) -> str:
    """Return a resource that a running deploy changes and that the rollback of `watched` needs, or
    "".
    """
    specs: dict[str, Workload] = {**state.specs, **state.task_specs}
    spared = {change.service for change in _list_spared_hotfixes(state, deploy, watched)}
    others = [change for change in deploy.changes if change.service not in spared]
    harmless = [c for c in others if _spares_watch(state, deploy, c, watched)]
    claims = compute_deploy_resource_claims(
        [change for change in deploy.changes if change not in harmless],
        [change for change in deploy.tasks if _disturbs_task(state, deploy, change, watched)],
        specs,
        state,
        [change for change in deploy.secrets if change.changes_value],
    )
    new_addresses = {
        address
        for change in harmless
        for address in list_address_claims(specs.get(change.spec_hash))
        - list_address_claims(state.live_spec(change.service))
    }
    exclusive = claims.exclusive | new_addresses
    rotated = {secret.name for secret in watched.secrets if secret.action == "update"}
    for change in deploy.changes:
        if change.service in spared:  # it must run beside the previous version of everything else
            exclusive |= list_address_claims(specs.get(change.spec_hash))
            exclusive |= {f"secret {pin.name}" for pin in change.secrets if pin.name in rotated}
    remaining = tuple(change for change in watched.changes if change.service not in spared)
    needed = resource_claims_for_reverting_deploy(replace(watched, changes=remaining), state)
    judged = {f"service {name}" for name in {*list_watched_services(state, watched)} - spared}
    needed = replace(needed, exclusive=needed.exclusive | judged)
    return replace(claims, exclusive=exclusive).first_conflict(needed)


def _list_spared_hotfixes(state: State, deploy: Deploy, watched: Deploy) -> list[ServiceChange]:
    """Return a running hotfix's changes that a revert would leave out.

    The list is empty unless the watch judges another service.
    """
    spared = [
        change
        for change in deploy.changes
        if is_hotfix_change(deploy, change)
        if (origin := get_origin_of_service(state, watched, change.service))
        if (earlier := origin.find_service_change(change.service))
        if overrides_change(state, change, earlier)
    ]
    remaining = {*list_watched_services(state, watched)} - {change.service for change in spared}
    return spared if remaining else []


def _disturbs_task(state: State, deploy: Deploy, change: TaskChange, watched: Deploy) -> bool:
    """Return True if a task's change is in the way of a revert, which restores all of its tasks."""
    is_hotfix = is_hotfix_change(deploy, change)
    if not is_hotfix:
        return change.action in ("create", "remove")
    version = get_version(state, change)
    return any(
        earlier.task == change.task
        and earlier.action != "unchanged"
        and not version.is_same_as(get_version(state, earlier))
        for earlier in watched.tasks
    )


def _spares_watch(state: State, deploy: Deploy, change: ServiceChange, watched: Deploy) -> bool:
    if change.action != "update":
        return change.action == "unchanged"
    if watched.origin.kind == "restart" and deploy.origin.kind in ("git", "manual"):
        # The revert of a restart marks no release as rolled back, so it must not undo one.
        live = state.live_revision(change.service)
        if live is None or not get_version(state, change).is_same_as(get_version(state, live)):
            return False
    if deploy.origin.kind == "restart" or change.has_kept_slot:
        return True
    # A later commit contains the watched one, so it is right to roll its services back too.
    is_unjudged = not find_covered_change(state, watched, change.service)
    is_included = deploy.origin.kind == "git" and watched.find_service_change(change.service)
    return bool(is_included and is_unjudged) and not state.specs[change.spec_hash].skips_watch


def _list_overcommitted_nodes(state: State, deploy: Deploy) -> set[str]:
    starts_containers = any(change.run for change in deploy.tasks) or any(
        not slot.keep for change in deploy.changes for slot in change.slots
    )
    if not starts_containers:
        return set()
    specs = [
        *(state.specs.get(change.spec_hash) for change in deploy.changes),
        *(state.task_specs.get(change.spec_hash) for change in deploy.tasks),
    ]
    return set(overcommitted_nodes(state, count_previews=is_preview_workload(*specs)))


def review_built_deploy(state: State, deploy: Deploy) -> list[AnyCommand]:
    """Return the commands that must precede a deploy's first container, once its images are built.

    They cancel a commit if its images show an obstacle. Otherwise, they end its source's hold, and
    the watches that are in the way.
    """
    origin = deploy.origin
    commands: list[AnyCommand] = []
    if origin.kind == "git" and origin.commit and (source := state.sources.get(origin.source)):
        hotfixes = list_missing_hotfixes(deploy, "hold")
        candidate = CandidateCommit(origin.commit, is_started=True, plan=deploy, hotfixes=hotfixes)
        options = SyncOptions(forced=not deploy.checks_builds)
        # Only the record of its rebuild shows that a new image repeats a version that has failed.
        rebuilds = tuple(iter_rebuilds_to_store(state, deploy)) if origin.no_cache else ()
        rebuilt = store_rebuilds(state, CommitDeploy(deploy.id, rebuilds))
        if obstacles := list_obstacles(rebuilt, source, candidate, options):
            return [RollBackDeploy(deploy.id, make_failure_of_blocked_deploy(obstacles))]
        if source.hold and source.hold.at_ms <= deploy.started_ms:
            commands.append(ReleaseSourceHold(source.name))
    if endings := _make_room_among_watches(state, deploy):
        # Warnings are emitted in order, so those of the admission come first.
        commands += [WarnDeploy(deploy.id, text) for text in deploy.warnings[deploy.warned :]]
    return [*commands, *endings]

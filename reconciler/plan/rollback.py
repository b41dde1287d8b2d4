"""Plan the rollback of a source to an earlier commit, and the warnings of every rollback. Pure.

Only retained revisions and tasks are used. The repository is not read and nothing is built, so this
works while the forge is down.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence, Set

import msgspec
from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.fsm.apply_deploys import list_earlier_undone_deploys
from reconciler.fsm.declared_secrets import is_declared_by_source
from reconciler.fsm.deploy_ids import deploy_number, deploy_order
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    Revision,
    Service,
    ServiceChange,
    Source,
    Task,
    persistent_volumes,
)
from reconciler.language.spec import TaskSpec, Workload, container_secret_names
from reconciler.plan.data.upgraded_data_advice import advise_on_data
from reconciler.plan.deploy_plan import DeployPlan
from reconciler.plan.diff import MANUAL_OWNER, DesiredService, ServiceDiff
from reconciler.plan.merged_warnings import merge_warnings
from reconciler.plan.releases.history import (
    Release,
    find_release_history,
    has_taken_effect,
    list_deploys_of_source,
)
from reconciler.plan.releases.image_rebuilds import UNPATCHED_IMAGE, predates_rebuild
from reconciler.plan.releases.migrations import list_migration_warnings
from reconciler.plan.releases.recorded_digests import describe_digest_change
from reconciler.plan.releases.retention import find_revision_of_release, find_revision_of_version
from reconciler.plan.releases.rollback_targets import list_rolled_back_services
from reconciler.plan.releases.same_code import classify_manual_difference, is_rebuild_of
from reconciler.plan.releases.versions import (
    WorkloadVersion,
    get_restored_spec,
    get_version,
    list_changes,
)
from reconciler.plan.releases.watch_scope import is_hotfix_change, list_changes_to_revert
from reconciler.plan.rollback_effects import describe_changed_mounts
from reconciler.plan.same_version import is_same_version_and_scale
from reconciler.plan.tasks import DesiredTask

_LASTING_EFFECT_RE = re.compile(r" is not (undone|rolled back|restored)\b")
_RETURNING_SECRET_RE = re.compile(r"secret \S+ returns from version \d+ to version \d+")


class CommitRollback(msgspec.Struct, frozen=True):
    """A plan for rolling back a git source's services and tasks to an earlier commit.

    `revisions` are keyed by service. `remove` names services and tasks.
    """

    desired_services: tuple[DesiredService, ...]
    revisions: dict[str, Revision]
    remove: tuple[str, ...]
    warnings: tuple[str, ...]
    desired_tasks: tuple[DesiredTask, ...]


def plan_commit_rollback(state: State, source: Source, target: Release) -> CommitRollback:
    """Plan the rollback to a release. Raises Conflict if its revisions are gone."""
    releases = find_release_history(state, source.name)
    history = [r.deploy for r in releases.releases.values() if not r.deploy.is_reverted]
    live = releases.live
    rebuild = live if live and is_rebuild_of(state, live, target) else None
    untouched = _list_services_without_rebuilt_image(state, rebuild, target) if rebuild else set()
    warnings = [
        f"this version of {name} was rolled back before"
        for name in list_rolled_back_services(releases, target)
        if name not in untouched
    ]
    position = history.index(target.deploy)
    until, since = history[: position + 1], history[position + 1 :]
    warnings += _list_hotfix_warnings(state, releases.live, target, since)
    hotfixed = {*target.hotfixed, *(releases.live.hotfixed if releases.live else ())}
    # Without the hotfixes, the changes of these deploys say what git has added and removed.
    until, since = ([d for d in part if d.origin.kind == "git"] for part in (until, since))
    desired_services = []
    revisions = {}
    remove = []
    for name, service in sorted(state.services.items()):
        if service.owner != source.name or not service.live or name in untouched:
            continue
        after = _changes_to_service(since, name)
        revision = find_revision_of_release(state, service, target)
        if name not in target.services and after and after[0].action == "unchanged":
            # The source took over a running service: go back to that version.
            revision = _find_retained_revision(state, service, after[:1])
        if name not in target.services and after and after[0].action == "create":
            remove.append(name)
        elif revision is not None:
            revisions[name] = revision
            desired = _desired_service_for(state, service, revision)
            if rebuild and classify_manual_difference(state, name) == "scale":
                desired = _with_running_scale(state, desired)
            desired_services.append(desired)
        elif after or name in hotfixed:
            raise Conflict(
                f"cannot roll back to {target.commit[:7]}: the revision of {name} from "
                "that commit is no longer kept",
                hint="choose a newer commit, or use git revert and push",
            )
    tasks, removed_tasks, task_warnings = _plan_task_rollback(state, source.name, target, since)
    remaining_tasks = state.tasks.keys() - removed_tasks
    restored = [
        wish
        for wish in _restored(state, source, target, until, since)
        if wish.spec.name not in remaining_tasks
    ]
    present = {*state.services, *(wish.spec.name for wish in restored)}
    return CommitRollback(
        (*desired_services, *restored),
        revisions,
        (*remove, *removed_tasks),
        (*warnings, *task_warnings, *_not_restored_warnings(present, until, since)),
        tuple(tasks),
    )


def _list_services_without_rebuilt_image(
    state: State, rebuild: Release, target: Release
) -> set[str]:
    """Return the services that a rebuild has skipped, or whose code was rolled back since."""
    return {
        name
        for name, version in rebuild.services.items()
        if name in target.services
        and (
            version.is_same_as(target.services[name])
            or (not version.hotfixes and classify_manual_difference(state, name) == "code")
        )
    }


def _with_running_scale(state: State, desired: DesiredService) -> DesiredService:
    running = state.live_spec(desired.spec.name)
    assert running is not None, "only a live service is rolled back"
    return replace(desired, spec=replace(desired.spec, replicas=running.replicas))


def _list_hotfix_warnings(
    state: State, live: Release | None, target: Release, since: Sequence[Deploy]
) -> Iterator[str]:
    """Name the hotfixes that a rollback undoes or keeps, and the workloads that they have added."""
    running = {v.release for v in live.workloads.values() if v.hotfixes} if live else set()
    for deploy in since:
        if deploy.id not in running:
            continue
        yield f"this rollback undoes hotfix {deploy.id}"
        yield from _describe_added_workloads(state, deploy)
    if names := ", ".join(target.hotfixed):
        yield f"the hotfix of {names} runs after this rollback; include it in the next commit"


def list_warnings_of_discard(state: State, source: str, names: Iterable[str]) -> list[str]:
    """Name the workloads that the hotfixes of `names` have added, because a discard leaves them."""
    live = find_release_history(state, source).live
    versions = live.workloads if live else {}
    ids = {key for name in names if name in versions for key in versions[name].hotfixes}
    return sorted({w for key in ids for w in _describe_added_workloads(state, state.deploys[key])})


def _describe_added_workloads(state: State, hotfix: Deploy) -> Iterator[str]:
    for name, change in list_changes(hotfix).items():
        workload = state.services.get(name) or state.tasks.get(name)
        if change.action == "create" and workload and workload.owner == MANUAL_OWNER:
            yield f"{name} belongs to no source and stays; remove it with: mill delete {name}"


def _plan_task_rollback(
    state: State, source: str, target: Release, since: Sequence[Deploy]
) -> tuple[list[DesiredTask], list[str], list[str]]:
    """Return the tasks to restore, the names of those to remove, and warnings about the others."""
    first_changes = {
        c.task: c for deploy in reversed(since) for c in deploy.tasks if not c.diverged
    }
    owned = {name for name, task in state.tasks.items() if task.owner == source}
    desired = []
    remove = []
    warnings = []
    for name in sorted(owned | target.tasks.keys()):
        task = state.tasks.get(name)
        version = target.tasks.get(name)
        first = first_changes.get(name)
        version = version and _with_retained_spec(state, source, name, version)
        if task is not None and (
            name not in owned or (version and version.is_same_as(get_version(state, task)))
        ):
            continue
        if version is None and (first is None or first.action == "unchanged"):
            continue
        if version is None and first is not None and first.action == "create":
            remove.append(name)
        elif (
            version is not None
            and isinstance(version.spec, TaskSpec)
            and _can_start(state, version.spec, version.digest)
        ):
            desired.append(DesiredTask(version.spec, version.digest, restores_to=source))
        else:
            warnings.append(
                f"the task {name} is not rolled back, because its earlier definition, image or "
                "secrets are no longer kept"
            )
    return desired, remove, warnings


def _with_retained_spec(
    state: State, source: str, task: str, version: WorkloadVersion
) -> WorkloadVersion:
    """Return a task's version, or the same one of another release if only that has its spec."""
    releases = find_release_history(state, source).releases.values()
    candidates = (version, *(release.tasks.get(task) for release in releases))
    return next((v for v in candidates if v and v.spec and v.is_same_as(version)), version)


def _restored(
    state: State, source: Source, target: Release, until: Sequence[Deploy], since: Sequence[Deploy]
) -> Iterator[DesiredService]:
    """Yield the services that later commits removed, as they were, if they can still start."""
    # The first removal of each service has the revisions that are closest to the target.
    removed = {service.name: service for deploy in reversed(since) for service in deploy.removed}
    for name, service in sorted(removed.items()):
        after = _changes_to_service(since, name)
        if name in state.services or after[0].action == "create":
            continue
        revision = find_revision_of_release(state, service, target) or _find_retained_revision(
            state, service, _changes_to_service(until, name)
        )
        if revision is None and after[0].action == "remove" and not service.diverged:
            revision = service.find_revision(service.live)  # its deploy is no longer recorded
        if revision and _can_start(state, state.spec_of_revision(revision), revision.digest):
            yield DesiredService(
                state.spec_of_revision(revision), revision.digest, restores_to=source.name
            )


def _can_start(state: State, spec: Workload, digest: str) -> bool:
    """Return whether an old version can still start: its secrets exist, and so does its image if
    that was stored in the cluster.
    """
    return all(name in state.secrets for name in container_secret_names(spec)) and (
        not strip_cluster_registry_prefix(spec.image) or digest in state.images
    )


def _changes_to_service(deploys: Sequence[Deploy], service: str) -> list[ServiceChange]:
    """Return the changes that these commits made to a service. A kept hotfix is not one."""
    return [
        change
        for deploy in deploys
        if (change := deploy.find_service_change(service)) is not None and not change.is_outside_git
    ]


def _find_retained_revision(
    state: State, service: Service, changes: Sequence[ServiceChange]
) -> Revision | None:
    if not changes:
        return None
    return find_revision_of_version(state, service, get_version(state, changes[-1]))


def _desired_service_for(state: State, service: Service, revision: Revision) -> DesiredService:
    """Return the desired service for a rollback to `revision`, keeping the current replica count if
    a user has scaled the service.
    """
    spec = get_restored_spec(state, revision)
    running = service.find_revision(service.live)
    live = get_restored_spec(state, running) if running else None
    if (
        live
        and running
        and not service.diverged
        and get_version(state, revision).has_same_settings(get_version(state, running))
    ):
        spec = live  # at most a neighbour's files differ, so the hold must not cover this service
    origin = state.deploys.get(revision.deploy)
    change = origin.find_service_change(service.name) if origin else None
    committed = state.specs.get(change.source_spec_hash) if change else None
    if committed and live and live.replicas != spec.replicas:
        spec = replace(spec, replicas=committed.replicas)  # drop an outdated manual scaling
    sourced = state.specs.get(service.source_spec_hash)
    release = find_release_history(state, service.owner).live
    if release and (version := release.services.get(service.name)) and version.hotfixes:
        sourced = state.specs.get(version.spec_hash)
    scaled = any(
        deploy.origin.kind == "scale"
        for retained in service.revisions
        if retained.number > revision.number and (deploy := state.deploys.get(retained.deploy))
    )
    if (
        scaled
        and live
        and sourced
        and live.replicas != sourced.replicas
        and not (spec.forbids_concurrent_containers or spec.per_node or spec.hostname)
    ):
        spec = replace(spec, replicas=live.replicas)
    return DesiredService(spec, revision.digest)


def _not_restored_warnings(
    present: set[str], until: Sequence[Deploy], since: Sequence[Deploy]
) -> Iterator[str]:
    """Yield a warning for each service that a later commit removed, and that stays removed."""
    removed = {change.service for deploy in (*until, *since) for change in deploy.changes}
    for name in sorted(removed - present):
        before = _changes_to_service(until, name)
        after = _changes_to_service(since, name)
        if (after[0].action != "create") if after else (before and before[-1].action != "remove"):
            yield (
                f"{name} was removed and is not restored, because its revision, image or "
                "secrets are no longer kept; use git revert to bring it back"
            )


def has_rollback_effect(state: State, plan: DeployPlan) -> bool:
    """Return True if a planned rollback changes what runs."""

    def has_effect(diff: ServiceDiff) -> bool:
        live = state.live_revision(diff.service)
        if diff.spec is None or diff.old is None or live is None or not diff.keeps_containers:
            return True
        return not is_same_version_and_scale(diff.spec, diff.digest, diff.old, live.digest)

    return (
        any(has_effect(diff) for diff in plan.diffs if diff.action != "unchanged")
        or any(change.action != "unchanged" for change in plan.tasks)
        or bool(plan.secrets)
    )


def add_rollback_warnings(state: State, plan: DeployPlan, undone: Sequence[Deploy]) -> DeployPlan:
    """Return the plan of a user's rollback with the warnings that every rollback has."""
    secrets = [(c.name, c.previous_version, c.version) for c in plan.secrets if c.changes_value]
    warnings = list_rollback_warnings(
        state, undone, plan.changes, secrets, is_manual=True, diffs=plan.diffs
    )
    warnings = (*plan.warnings, *warnings)
    return replace(plan, warnings=warnings, view=replace(plan.view, warnings=warnings))


def list_rollback_warnings(
    state: State,
    undone: Sequence[Deploy],
    changes: Sequence[ServiceChange],
    secrets: Iterable[tuple[str, int, int]] = (),
    *,
    is_manual: bool = False,
    diffs: Iterable[ServiceDiff] = (),
) -> tuple[str, ...]:
    """Return what a user must know about any rollback, manual or automatic, before it is applied.

    `undone` are the deploys that it goes back past, and `changes` its own. `secrets` has the name,
    the current version and the restored version of each secret whose current version it changes.
    `diffs` have the specs that are not stored yet.
    """
    versions = {name: (current, restored) for name, current, restored in secrets}
    specs = {diff.spec_hash: diff.spec for diff in diffs}
    targets = {
        change.service: spec
        for change in changes
        if change.action != "remove"
        and (spec := specs.get(change.spec_hash) or state.specs.get(change.spec_hash))
    }
    restarts: list[str] = []
    for change in changes:
        live = state.live_revision(change.service)
        if change.action != "update" or live is None:
            continue
        running = {pin.name: pin.version for pin in live.secrets}
        for pin in change.secrets:
            if pin.version < running.get(pin.name, 0):
                versions.setdefault(pin.name, (running[pin.name], pin.version))
        restarts += describe_changed_mounts(
            state.spec_of_revision(live), targets.get(change.service)
        )
        if target := targets.get(change.service):
            restarts += advise_on_data(state, target, change.digest)
        keeps_containers = change.has_kept_slot
        if (
            change.slots
            and not keeps_containers
            and persistent_volumes(state.spec_of_revision(live))
        ):
            restarts.append(
                f"{change.service} is unavailable while it restarts, and the data in its volume is "
                "not rolled back"
            )
    migrations = list_migration_warnings(undone, "if it changed anything")
    if migrations:
        migrations.append("a later fix or revert must keep the files of migrations that ran")
    return (
        *migrations,
        *(
            f"secret {name} returns from version {current} to version {restored}; check that "
            "this value is still valid, and has not leaked"
            + (_format_keep_secrets_hint(state, name) if is_manual else "")
            for name, (current, restored) in sorted(versions.items())
        ),
        *restarts,
    )


def _format_keep_secrets_hint(state: State, name: str) -> str:
    secret = state.secrets.get(name)
    if secret is None or not is_declared_by_source(state, secret):
        return ""
    return f"; to keep the current value, use: mill git rollback {secret.source} --keep-secrets"


def list_kept_task_warnings(state: State, undone: Iterable[Deploy]) -> list[str]:
    """Return a warning for each scheduled task that a rollback of single services leaves as these
    deploys changed it.
    """
    changed = {
        change.task
        for deploy in undone
        for change in deploy.tasks
        if change.action in ("create", "update")
        and has_taken_effect(deploy)
        and not deploy.is_reverted
    }
    return [
        f"the task {name} is not rolled back"
        + (
            f"; to include it, run: mill git rollback {task.owner}"
            if task.owner in state.sources
            else ""
        )
        for name, task in sorted(state.tasks.items())
        if name in changed and state.task_specs[task.spec_hash].schedule
    ]


def list_lasting_effects(rollback: Deploy) -> list[str]:
    """Return a rollback's recorded warnings about changes that it has not undone, and about
    secrets that returned to an older version.
    """
    return [
        *(text for text in rollback.warnings if _LASTING_EFFECT_RE.search(text)),
        *(match[0] for text in rollback.warnings if (match := _RETURNING_SECRET_RE.match(text))),
    ]


def list_deploys_after(
    state: State, owner: str, deploy_id: str, services: Set[str]
) -> list[Deploy]:
    """Return the deploys that a rollback to `deploy_id` goes back past, oldest first.

    For a source, these are all of its later deploys. Otherwise, they are those of `services`.
    Failed deploys are included, because they may have run a migration.
    """
    deploys = (
        list_deploys_of_source(state, owner)
        if owner in state.sources
        else [d for d in state.deploys.values() if any(map(d.find_service_change, services))]
    )
    first = deploy_number(deploy_id)
    return sorted((d for d in deploys if deploy_number(d.id) > first), key=deploy_order)


def list_hotfixes_undone_by_revert(
    state: State, failed: Deploy, changes: Sequence[ServiceChange]
) -> list[str]:
    """Return the ids of the hotfixes that the reverted workloads did not run before `failed`."""
    owners = {change.service: change.owner for change in changes}
    owners |= {task.name: task.owner for task in failed.before_tasks}

    def list_running(then: State) -> Iterator[str]:
        for name, owner in owners.items():
            live = find_release_history(then, owner).live
            if live and (version := live.workloads.get(name)):
                yield from version.hotfixes

    ids = set(list_running(state))
    if any(is_hotfix_change(failed, change) for change in failed.changes):
        ids.add(failed.id)  # also if a commit has taken it over meanwhile
    if ids:
        earlier = {k: d for k, d in state.deploys.items() if deploy_order(d) < deploy_order(failed)}
        ids.difference_update(list_running(replace(state, deploys=earlier)))
    return sorted(ids, key=deploy_number)


def list_warnings_of_revert(
    state: State,
    failed: Deploy,
    changes: Sequence[ServiceChange],
    failed_service: str = "",
    kept_secrets: Sequence[str] = (),
) -> tuple[str, ...]:
    """Return the warnings of the automatic rollback of `failed`."""
    services = {change.service for change in changes}
    undone = [*list_earlier_undone_deploys(state, failed), failed]
    later = list_deploys_after(state, failed.origin.source, undone[0].id, services)
    secrets = [
        (change.name, change.version, change.previous_version)
        for deploy in undone
        for change in deploy.secrets
        if change.action == "update" and change.name not in kept_secrets
    ]
    warnings = list_rollback_warnings(
        state, [*undone, *(d for d in later if d not in undone)], changes, secrets
    )
    restored: list[ServiceChange | Task] = [*changes, *failed.before_tasks]
    for version in (get_version(state, record) for record in restored):
        if version.spec is not None:
            text = describe_digest_change(state, version.spec, version.digest, has_moved=False)
            warnings += (text,) if text else ()
            if predates_rebuild(state, version.spec.name, version.digest):
                warnings += (f"{version.spec.name} returns to {UNPATCHED_IMAGE}",)
    reverted = list_changes_to_revert(state, failed, failed_service)
    warnings += tuple(
        f"{change.service} is not rolled back, because it runs a hotfix"
        for change in failed.revertible_changes
        if change not in reverted
    )
    return merge_warnings(warnings, {*state.services, *state.tasks})

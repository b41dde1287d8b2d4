"""Plan the rollback of a source's services to an earlier commit, from retained revisions only.
Pure.

The repository is not read and nothing is built, so this works while the forge is down.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Revision, Service, ServiceChange, Source
from reconciler.language.spec import container_secret_names
from reconciler.plan.diff import DesiredService
from reconciler.plan.releases.history import Release, find_release_history
from reconciler.plan.releases.retention import find_revision_of_release, find_revision_of_version
from reconciler.plan.releases.rollback_targets import (
    MAX_LISTED_COMMITS,
    find_source_rollback_target,
    list_rolled_back_services,
)


class CommitRollback(msgspec.Struct, frozen=True):
    """A plan for rolling back a git source's services to an earlier commit.

    `revisions` are keyed by service.
    """

    target: Release
    desired_services: tuple[DesiredService, ...]
    revisions: dict[str, Revision]
    remove: tuple[str, ...]
    warnings: tuple[str, ...]


def plan_commit_rollback(state: State, source: Source, to: str) -> CommitRollback:
    """Plan the rollback to a release id or an abbreviated commit; "" means the previous release.

    Raises NotFound for a commit that was not deployed, and Conflict if its revisions are gone.
    """
    target = find_source_rollback_target(state, source.name, to)
    releases = find_release_history(state, source.name)
    history = [r.deploy for r in releases.releases.values() if not r.deploy.reverted_by]
    warnings = [
        f"this version of {name} was rolled back before"
        for name in list_rolled_back_services(releases, target)
    ]
    position = history.index(target.deploy)
    until, since = history[: position + 1], history[position + 1 :]
    desired_services, revisions, remove = [], {}, []
    for name, service in sorted(state.services.items()):
        if service.owner != source.name or not service.live:
            continue
        after, revision = (
            _changes_to_service(since, name),
            find_revision_of_release(service, target),
        )
        if name not in target.services and after and after[0].action == "unchanged":
            # The source took over a running service: go back to that version.
            revision = _find_retained_revision(service, after[:1])
        if name not in target.services and after and after[0].action == "create":
            remove.append(name)
        elif revision is not None:
            revisions[name] = revision
            desired_services.append(_desired_service_for(state, service, revision))
        elif after:
            raise Conflict(
                f"cannot roll back to {target.commit[:7]}: the revision of {name} from "
                "that commit is no longer kept",
                hint="choose a newer commit, or use git revert and push",
            )
    restored = list(_restored(state, source, until, since))
    present = {*state.services, *(wish.spec.name for wish in restored)}
    return CommitRollback(
        target,
        (*desired_services, *restored),
        revisions,
        tuple(remove),
        (*warnings, *_not_undone_warnings(present, until, since)),
    )


def _restored(
    state: State, source: Source, until: Sequence[Deploy], since: Sequence[Deploy]
) -> Iterator[DesiredService]:
    """Yield the services that later commits removed, as they were, if they can still start."""
    # The first removal of each service has the revisions that are closest to the target.
    removed = {service.name: service for deploy in reversed(since) for service in deploy.removed}
    for name, service in sorted(removed.items()):
        after = _changes_to_service(since, name)
        if name in state.services or name in state.tasks or after[0].action == "create":
            continue
        revision = _find_retained_revision(service, _changes_to_service(until, name))
        if revision is None and after[0].action == "remove" and not service.diverged:
            revision = service.find_revision(service.live)  # its deploy is no longer recorded
        if revision is not None and _can_start(state, revision):
            yield DesiredService(
                state.spec_of_revision(revision), revision.digest, restores_to=source.name
            )


def _can_start(state: State, revision: Revision) -> bool:
    """Return whether an old revision can still start: its secrets exist, and so does its image if
    that was stored in the cluster.
    """
    spec = state.spec_of_revision(revision)
    return all(name in state.secrets for name in container_secret_names(spec)) and (
        not strip_cluster_registry_prefix(spec.image) or revision.digest in state.images
    )


def _changes_to_service(deploys: Sequence[Deploy], service: str) -> list[ServiceChange]:
    """Return the changes that these commits made to a service. A kept hotfix is not one."""
    return [
        change
        for deploy in deploys
        if (change := deploy.find_service_change(service)) is not None and not change.diverged
    ]


def _find_retained_revision(service: Service, changes: Sequence[ServiceChange]) -> Revision | None:
    if not changes:
        return None
    return find_revision_of_version(service, (changes[-1].spec_hash, changes[-1].digest))


def _desired_service_for(state: State, service: Service, revision: Revision) -> DesiredService:
    """Return the desired service for a rollback to `revision`, keeping the current replica count if
    a user set it manually.
    """
    spec, live = state.spec_of_revision(revision), state.live_spec(service.name)
    sourced = state.specs.get(service.sourced)
    scaled = any(
        deploy.origin.kind in ("scale", "manual")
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


def _not_undone_warnings(
    present: set[str], until: Sequence[Deploy], since: Sequence[Deploy]
) -> Iterator[str]:
    """Yield a warning for each effect of the later commits that the rollback leaves in place."""
    ran: dict[str, list[str]] = {}
    changed: set[str] = set()
    for deploy in since:
        for task in deploy.tasks:
            if task.run:
                ran.setdefault(task.task, []).append(deploy.origin.commit[:7])
            elif task.action != "unchanged":
                changed.add(task.task)
    for name, commits in sorted(ran.items()):
        listed = ", ".join(commits[-MAX_LISTED_COMMITS:])
        yield f"the migration {name} ran for {listed} and is not undone"
    for name in sorted(changed - ran.keys()):
        yield f"the task {name} is not rolled back"
    removed = {change.service for deploy in (*until, *since) for change in deploy.changes}
    for name in sorted(removed - present):
        before, after = _changes_to_service(until, name), _changes_to_service(since, name)
        if (after[0].action != "create") if after else (before and before[-1].action != "remove"):
            yield (
                f"{name} was removed and is not restored, because its revision, image or "
                "secrets are no longer kept; use git revert to bring it back"
            )

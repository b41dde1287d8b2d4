"""Plan the rollback of a source's services to an earlier commit, from retained revisions only.
Pure.

The repository is not read and nothing is built, so this works while the forge is down.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from reconciler.errors import Conflict, NotFound, Unprocessable
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    DeployTrigger,
    PinnedSecretVersion,
    Revision,
    Service,
    ServiceChange,
    Source,
)
from reconciler.language.spec import container_secret_names
from reconciler.plan.diff import DesiredService

MAX_LISTED_COMMITS = 5


class CommitRollback(msgspec.Struct, frozen=True):
    """A plan for rolling back a git source's services to an earlier commit.

    `target` identifies that commit, and `revisions` are keyed by service.
    """

    target: DeployTrigger
    desired_services: tuple[DesiredService, ...]
    revisions: dict[str, Revision]
    remove: tuple[str, ...]
    warnings: tuple[str, ...]
    secret_versions: tuple[PinnedSecretVersion, ...] = ()


def plan_commit_rollback(state: State, source: Source, commit: str) -> CommitRollback:
    """Plan the rollback to `commit`, which may be abbreviated, or to the previous commit if empty.

    Raises NotFound for a commit that was not deployed, and Conflict if its revisions are gone.
    """
    history = sorted(
        (
            deploy
            for deploy in state.deploys.values()
            if deploy.origin.kind == "git"
            and deploy.origin.source == source.name
            and deploy.origin.commit
            and deploy.outcome == "deployed"
            and not deploy.reverted_by
        ),
        key=lambda deploy: int(deploy.id.removeprefix("d-")),
    )
    position = (
        _find_commit_position(history, source, commit)
        if commit
        else _find_previous_commit_position(state, history, source)
    )
    target, until, since = (
        history[position].origin,
        history[: position + 1],
        history[position + 1 :],
    )
    desired_services, revisions, remove = [], {}, []
    for name, service in sorted(state.services.items()):
        if service.owner != source.name or not service.live:
            continue
        before, after = _changes_to_service(until, name), _changes_to_service(since, name)
        if not before and after and after[0].action == "unchanged":
            before = after[:1]  # the source took over a running service: go back to that version
        if after and after[0].action == "create" and (not before or before[-1].action == "remove"):
            remove.append(name)
        elif revision := _find_retained_revision(service, before):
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
        tuple(_not_undone_warnings(present, until, since)),
        history[position].secret_versions,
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


def _find_commit_position(history: Sequence[Deploy], source: Source, commit: str) -> int:
    matches = {
        deploy.origin.commit: position
        for position, deploy in enumerate(history)
        if deploy.origin.commit.startswith(commit)
    }
    if len(matches) > 1:
        raise Unprocessable(
            f"cannot roll back: the abbreviated git commit {commit} is ambiguous",
            hint="give more of its digits",
        )
    if not matches:
        raise NotFound(
            f"source {source.name} has no recorded deploy of commit {commit}",
            hint=_deployed_commits_hint(history),
        )
    return matches.popitem()[1]


def _find_previous_commit_position(state: State, history: Sequence[Deploy], source: Source) -> int:
    """Find the commit before the last change to a service or secret, unless it was rolled back."""
    rejected = {
        deploy.hold.replaced
        for deploy in state.deploys.values()
        if deploy.hold and deploy.hold.source == source.name and deploy.committed
    }
    current = max(
        (
            position
            for position, deploy in enumerate(history)
            if deploy.origin.commit == source.applied
        ),
        default=len(history) - 1,
    )
    changed = False
    for position in range(current, -1, -1):
        deploy = history[position]
        if changed and deploy.origin.commit not in (*rejected, source.applied):
            return position
        changed |= any(change.action != "unchanged" for change in deploy.changes)
        changed |= any(change.action == "update" for change in deploy.secrets)
    raise Conflict(
        f"source {source.name} has no earlier commit to roll back to",
        hint=_deployed_commits_hint(history),
    )


def _deployed_commits_hint(history: Sequence[Deploy]) -> str:
    commits = list(dict.fromkeys(deploy.origin.commit[:7] for deploy in reversed(history)))
    return (
        f"deployed commits, newest first: {', '.join(commits[:MAX_LISTED_COMMITS])}"
        if commits
        else "use git revert and push, or mill rollback SERVICE"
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
    last = changes[-1]
    # Not by number: the numbers start again if a service is removed and comes back.
    return next(
        (
            revision
            for revision in reversed(service.revisions)
            if (revision.spec_hash, revision.digest) == (last.spec_hash, last.digest)
        ),
        None,
    )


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

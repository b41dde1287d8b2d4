"""Say what is lost with a source that is removed or renamed, and refuse to lose its password."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.fsm.apply_helpers import copy_mapping_without_keys
from reconciler.fsm.apply_sources import secrets_generated_for_source
from reconciler.fsm.secret_encryption import age_key_secret_name
from reconciler.fsm.service_handover_between_sources import list_moving_workloads
from reconciler.fsm.source_passwords import RoutePassword, find_service_password
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source, hosted_repository_name
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.next_commit import find_pending_resume
from reconciler.plan.releases.next_step import describe_hold


def find_pause_ended_by_removal(state: State, source: Source) -> str:
    """Return a phrase such as `suspended by ada` if a user keeps commits from a source, or ""."""
    pauses = [describe_hold(source)] if source.hold else []
    if find_pending_resume(state, source):
        pauses.append("rolled back until a newer commit is deployed")
    if source.is_suspended:
        by = source.suspension.by if source.suspension else ""
        pauses.append(f"suspended by {by}" if by else "suspended")
    return " and ".join(pauses)


def list_losses_of_removal(state: State, source: Source, after: State) -> list[str]:
    """Describe what a source takes with it. `after` is the state without it."""
    name = source.name
    losses = []
    if pause := find_pause_ended_by_removal(state, source):
        losses.append(f"source {name} is {pause}; that ends with it")
    releases = find_release_history(state, name).releases.values()
    if releases or source.quarantined:
        marked = [release.commit for release in releases if release.state == "rolled_back"]
        commits = list(dict.fromkeys(commit[:7] for commit in (*marked, *source.quarantined)))[-5:]
        losses.append(
            f"source {name} loses its releases, so no rollback can return to them"
            + (f", and forgets the rollback of {', '.join(commits)}" if commits else "")
        )
    losses += [
        f"source {other.name} has the same repository and deploys its head, even if {name} has "
        "rolled that commit back or is still holding it back"
        for other in after.sources.values()
        if other.name not in state.sources and other.url == source.url and source.applied
    ]
    losses += [
        f"the approval of {approval.commit[:7]} for {name} by {approval.by} ends"
        for approval in source.gate_progress.approvals
        if approval.commit != source.applied
    ]
    if secrets := secrets_generated_for_source(state, name):
        losses.append(f"source {name} loses its generated secrets: {', '.join(secrets)}")
    if age_key_secret_name(name) in state.secrets:
        losses.append(
            f"source {name} has an age key that no other source gets; encrypt its SOPS files "
            "again for the source that replaces it"
        )
    return losses + describe_passwords_after_removal(state, name, prune=False)


def list_unused_repositories(state: State) -> tuple[str, ...]:
    """Return the names of the hosted repositories that have commits, but no source."""
    repositories = state.repositories.values()
    return tuple(sorted(item.name for item in repositories if item.unfollowed_ms and item.refs))


def describe_kept_repository(after: State, removed: Source) -> list[str]:
    """Say how to delete the repository that a removed source has left, if there is one."""
    name = hosted_repository_name(removed.url)
    if name not in list_unused_repositories(after):
        return []
    return [f"repository {name} stays; delete it with: mill git delete-repository {name}"]


def check_removal_opens_no_route(state: State, name: str, *, prune: bool) -> None:
    """Raise Conflict if a path that needs a password would need none without the source."""
    opened = sorted(
        {
            service
            for service, old, new in _iter_changed_passwords(state, name, prune)
            if new.opens_more_than(old)
        }
    )
    if not opened:
        return
    kept = [service for service in opened if service not in _list_pruned_services(state, name)]
    delete = f"run: mill delete {' '.join(kept)}, and then " if kept else "run: "
    raise Conflict(
        f"cannot remove source {name}: the routes of {', '.join(opened)} would lose their password",
        hint=f"to delete the services, {delete}mill git remove {name} --prune; to make them "
        f"public, first run: mill git set {name} --auth ''",
    )


def describe_passwords_after_removal(state: State, name: str, *, prune: bool) -> list[str]:
    """Name each service that another source's password protects once this source is removed."""
    return sorted(
        {
            f"{service} stays in its environment, and needs the password in secret {new.secret}"
            for service, old, new in _iter_changed_passwords(state, name, prune)
            if new.secret not in ("", old.secret)
        }
    )


def _list_pruned_services(state: State, name: str) -> set[str]:
    owned = {service.name for service in state.services.values() if service.owner == name}
    return owned - list_moving_workloads(state, name)


def _iter_changed_passwords(
    state: State, name: str, prune: bool
) -> Iterator[tuple[str, RoutePassword, RoutePassword]]:
    """Yield each service with routes that outlasts a source, with its old and its new password.

    That includes the versions that running deploys are about to make live.
    """
    after = replace(state, sources=copy_mapping_without_keys(state.sources, name))
    pruned = _list_pruned_services(state, name) if prune else set()
    versions = [
        (state.live_spec(service.name), service.owner)
        for service in state.services.values()
        if service.name not in pruned
    ]
    versions += [
        (state.specs.get(change.spec_hash), change.owner)
        for deploy in state.running_deploys()
        for change in deploy.changes
        if not (prune and change.owner == name)
    ]
    for spec, owner in versions:
        # A preview stops serving its routes with its source.
        if spec is None or not spec.routes or owner in state.preview_sources:
            continue
        old = find_service_password(state, spec, owner)
        new = find_service_password(after, spec, owner)
        if old is not None and new is not None and old != new:
            yield spec.name, old, new

"""Compare a service's revisions by their containers, and track those that a user has rejected.

Each new route makes a new version, but keeps the containers. So a rollback that keeps routes
rejects containers instead of versions. The leader copies that list into each later change of the
service, so that it outlasts the rollback's own record. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    DeployTrigger,
    RejectedContainers,
    Revision,
    Service,
    ServiceChange,
)
from reconciler.language.spec import (
    ServiceSpec,
    can_update_without_replacing_containers,
    hash_container_settings,
)
from reconciler.plan.access.port_allow_lists import has_same_routes
from reconciler.plan.releases.versions import WorkloadVersion

MAX_REJECTED_CONTAINERS = 10
"""Twice the number of retained versions. Every change of the service repeats the list."""


def has_same_containers(state: State, revision: Revision, other: Revision) -> bool:
    """Return True if going from one revision to the other would restart nothing."""
    return (
        revision.digest == other.digest
        and revision.secrets == other.secrets
        and can_update_without_replacing_containers(
            state.spec_of_revision(revision), state.spec_of_revision(other)
        )
    )


def iter_container_versions(state: State, revisions: Iterable[Revision]) -> Iterator[Revision]:
    """Yield the first of these revisions for each version of the containers."""
    seen: list[Revision] = []
    for revision in revisions:
        if not any(has_same_containers(state, revision, other) for other in seen):
            seen.append(revision)
            yield revision


def is_rejected(
    rejected: RejectedContainers, record: Revision | ServiceChange, spec: ServiceSpec
) -> bool:
    """Return True if a revision or a change with this spec runs the rejected containers."""
    return (
        rejected.digest == record.digest
        and rejected.secrets in ((), record.secrets)
        and rejected.settings_hash == hash_container_settings(spec)
    )


def is_version_rejected(rejected: RejectedContainers, version: WorkloadVersion) -> bool:
    """Return True if a release's version runs the rejected containers, with any secrets.

    The image decides if the spec was pruned, because no rollback can restore that version anyway.
    """
    if rejected.secrets or rejected.digest != version.digest:
        return False
    if not isinstance(version.spec, ServiceSpec):
        return True
    return rejected.settings_hash == hash_container_settings(version.spec)


def list_containers_to_avoid(state: State, service: Service) -> list[RejectedContainers]:
    """Return the containers to which no rollback returns by default.

    Containers that run again are exempt, so that a wrong route can still be undone.
    """
    live = service.find_revision(service.live)
    return [
        rejected
        for rejected in _find_recorded_list(state, service) or ()
        if live and not is_rejected(rejected, live, state.spec_of_revision(live))
    ]


def list_containers_after(
    state: State, service: Service, target: Revision
) -> list[RejectedContainers]:
    """Return the container versions of the revisions that a rollback to `target` undoes."""
    passed = []
    for revision in service.revisions:
        if revision.number > target.number and not has_same_containers(state, revision, target):
            settings_hash = hash_container_settings(state.spec_of_revision(revision))
            rejected = RejectedContainers(revision.digest, settings_hash)
            if is_rejected(rejected, target, state.spec_of_revision(target)):
                rejected = replace(rejected, secrets=revision.secrets)
            passed.append(rejected)
    return passed


def with_rejected_containers(
    state: State,
    change: ServiceChange,
    spec: ServiceSpec | None,
    origin: DeployTrigger,
    added: Iterable[RejectedContainers],
) -> ServiceChange:
    """Record in a change the containers that are rejected after it.

    A user accepts rejected containers again by rolling back to them, or by deploying them with
    unchanged routes. A commit that adds a domain and happens to bring them back does not count.
    """
    live = state.live_spec(change.service)
    if spec is None or live is None:
        return change
    service = state.services[change.service]
    recorded = _find_recorded_list(state, service)
    entries = list(dict.fromkeys((*(recorded or ()), *added)))
    if recorded is None and not entries:
        return change
    if origin.kind == "rollback" or has_same_routes(spec, live):
        for rejected in list_containers_to_avoid(state, service):
            if is_rejected(rejected, change, spec):
                entries.remove(rejected)
    return replace(change, rejected_containers=tuple(entries[-MAX_REJECTED_CONTAINERS:]))


def _find_recorded_list(state: State, service: Service) -> tuple[RejectedContainers, ...] | None:
    for revision in reversed(service.revisions):
        deploy = state.deploys.get(revision.deploy)
        if deploy is None or deploy.is_reverted:
            continue
        change = deploy.find_service_change(service.name)
        if change is not None and change.rejected_containers is not None:
            return change.rejected_containers
    return None

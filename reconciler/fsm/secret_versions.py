"""Number and retain the versions of a secret, and find the workloads that pin them. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import PinnedSecretVersion, Secret, SecretVersion

RETAINED_SECRET_VERSIONS = 20
"""How many versions of a secret are kept for rollbacks. Versions that a retained revision pins are
always kept.
"""


def next_version_number(state: State, name: str) -> int:
    """Return a version number that neither the secret nor a recorded deploy has used for it."""
    secret = state.secrets.get(name)
    numbers = [version.version for version in secret.versions] if secret else []
    numbers += [
        change.version
        for deploy in state.deploys.values()
        for change in deploy.secrets
        if change.name == name
    ]
    return max(numbers, default=0) + 1


def with_new_current_version(state: State, secret: Secret, current: SecretVersion) -> Secret:
    """Return the secret with `current` as its last version, and without the old versions beyond the
    retention limit that no workload refers to.
    """
    others = tuple([version for version in secret.versions if version.version != current.version])
    above = current.version - RETAINED_SECRET_VERSIONS
    # The version that was current until now may have a low number after a rollback.
    was_restored = bool(others) and max(map(attrgetter("version"), others)) > others[-1].version
    candidates, kept = (others[:-1], others[-1:]) if was_restored else (others, ())
    return replace(
        secret,
        versions=(*_retained_versions(state, secret.name, candidates, above), *kept, current),
    )


def pinned_secret_versions_of_task(
    state: State,
) -> Iterator[tuple[str, tuple[PinnedSecretVersion, ...]]]:
    """Yield the name and the secret versions in use for each task, active run and task change of a
    running deploy.
    """
    yield from (
        (change.task, change.secrets)
        for deploy in state.running_deploys()
        for change in deploy.tasks
    )
    yield from ((task.name, task.secrets) for task in state.tasks.values())
    yield from ((run.id, run.secrets) for run in state.runs.values() if not run.has_ended)


def _retained_versions(
    state: State, name: str, versions: tuple[SecretVersion, ...], above: int
) -> tuple[SecretVersion, ...]:
    """Return the versions of a secret to keep, oldest first: those numbered higher than `above`,
    and those that a workload refers to.
    """
    old = 0
    while old < len(versions) and versions[old].version <= above:
        old += 1
    if old == 0:
        return versions  # skip the search for pins, which is most of the work
    pinned = _pinned_versions(state, name)
    return (*[v for v in versions[:old] if v.version in pinned], *versions[old:])


def _pinned_versions(state: State, name: str) -> set[int]:
    pinned = {
        pin.version
        for service in state.current_and_previous_service_records()
        for revision in service.revisions
        for pin in revision.secrets
        if pin.name == name
    }
    for change in (change for deploy in state.running_deploys() for change in deploy.changes):
        pinned.update(pin.version for pin in change.secrets if pin.name == name)
    for _, pins in pinned_secret_versions_of_task(state):
        pinned.update(pin.version for pin in pins if pin.name == name)
    return pinned

"""Say which commit a service runs, and how a source's workloads differ from its live release."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

import msgspec

from reconciler.fsm.deploy_ids import deploy_number, deploy_order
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
from reconciler.language.spec import ServiceSpec
from reconciler.plan.releases.history import Release, find_release_history, has_taken_effect
from reconciler.plan.releases.hotfixes import find_running_hotfix, list_hotfixed_workloads
from reconciler.plan.releases.version_differences import compare_versions
from reconciler.plan.releases.versions import get_version

DifferenceKind = Literal["hotfix", "scale", "rollback", "removed", "commit", "unknown"]

_WORDS: dict[DifferenceKind, str] = {
    "hotfix": "hotfix",
    "scale": "scaled",
    "rollback": "rolled back",
    "removed": "removed by the rollback",
    "commit": "from a commit that was rolled back",
    "unknown": "changed outside git",
}


class Difference(msgspec.Struct, frozen=True):
    """A service or task that differs from git, with the deploy that made it differ, if known."""

    name: str
    kind: DifferenceKind
    deploy: Deploy | None = None

    @property
    def by(self) -> str:
        """The user who made the change, or ""."""
        return (self.deploy.origin.author or self.deploy.origin.token) if self.deploy else ""

    @property
    def description(self) -> str:
        """A phrase such as `scaled by ada`."""
        reason = self.deploy.origin.subject if self.deploy and self.kind == "scale" else ""
        phrase = _WORDS[self.kind] + (f" by {self.by}" if self.by else "")
        return f"{phrase}: {reason}" if reason else phrase


def find_commit_of_revision(
    state: State, service: Service, revision: Revision
) -> DeployTrigger | None:
    """Return the commit whose content a revision runs, or None for a hotfix or if unknown."""
    release = find_release_of_revision(state, service, revision)
    return release.deploy.origin if release else None


def find_release_of_revision(state: State, service: Service, revision: Revision) -> Release | None:
    """Return the release that introduced the version which a revision runs, if there is one.

    A restart, a scaling and a rollback run the version of a commit too.
    """
    history = find_release_history(state, service.owner)
    own = history.releases.get(revision.deploy)
    commits = history.commit_releases
    candidates = [
        history.live_commit_release if revision.number == service.live else None,
        own and (own.base or own),
        *(r for r in reversed(commits) if r.state != "rolled_back"),
        *(r for r in reversed(commits) if r.state == "rolled_back"),
    ]
    for release in candidates:
        if release is not None and is_revision_of_release(state, service.name, revision, release):
            version = release.services[service.name]
            first = history.releases[(version.committed or version).release]
            # Only a hotfix outlives a change of its secrets without a new version.
            is_same = is_revision_of_release(state, service.name, revision, first)
            return first if is_same else release
    return _find_release_of_previous_owner(state, service, revision)


def _find_release_of_previous_owner(
    state: State, service: Service, revision: Revision
) -> Release | None:
    for earlier in reversed(service.revisions):
        deploy = state.deploys.get(earlier.deploy)
        if deploy and deploy.origin.kind == "git" and deploy.origin.source != service.owner:
            release = find_release_history(state, deploy.origin.source).releases.get(deploy.id)
            if release and is_revision_of_release(state, service.name, revision, release):
                return release
    return None


def is_revision_of_release(
    state: State, name: str, revision: Revision, release: Release, *, with_hotfixes: bool = False
) -> bool:
    """Return True if a revision has the release's committed version and declared secrets, whatever
    its number of replicas. `with_hotfixes` compares it with the version that ran instead.
    """
    version = release.services.get(name)
    if version is not None and not with_hotfixes:
        version = version.committed
    if version is None or version.digest != revision.digest:
        return False
    if _has_other_secrets(revision, release):
        return False
    return version.is_same_at_any_scale(get_version(state, revision))


def _has_other_secrets(revision: Revision, release: Release) -> bool:
    declared = {pin.name for pin in release.secrets}
    allowed = {*release.secrets, *release.kept_secrets}
    return any(pin.name in declared and pin not in allowed for pin in revision.secrets)


def list_differences_from_git(state: State, source: Source) -> list[Difference]:
    """Return the services and tasks of a source that do not run as git says, sorted by name."""
    differences = [
        difference
        for service in state.services.values()
        if service.owner == source.name and (difference := find_service_difference(state, service))
    ]
    differences += [
        Difference(name, _classify_task_change(deploy), deploy)
        for name, task in state.tasks.items()
        if task.owner == source.name and task.diverged
        for deploy in [state.deploys.get(task.deploy)]
    ]
    differences += [
        Difference(name, "removed")
        for name in ({*source.hold.services} - {*source.hold.cancelled} if source.hold else ())
        if name not in state.services and name not in state.tasks
        if name not in _list_undone_changes(state, source.name)
    ]
    return sorted(differences, key=lambda difference: difference.name)


def _classify_task_change(deploy: Deploy | None) -> DifferenceKind:
    if deploy is None:
        return "unknown"
    return "rollback" if deploy.origin.kind == "rollback" else "hotfix"


def _list_undone_changes(state: State, source: str) -> set[str]:
    undone = find_release_history(state, source).undone_rollback
    if undone is None:
        return set()
    return {change.service for change in undone.changes} | {change.task for change in undone.tasks}


def find_service_difference(state: State, service: Service) -> Difference | None:
    """Return how a service differs from its source's branch, or None if it does not."""
    name = service.name
    history = find_release_history(state, service.owner)
    live = service.find_revision(service.live)
    if not service.diverged:
        if name in history.rolled_forward:
            return Difference(name, "commit")
        # A rollback of only a secret leaves the spec as git has it.
        for item in reversed(history.rollbacks_since_last_release):
            if (
                live is not None
                and item.deploy.find_service_change(name)
                and _has_other_secrets(live, item.release)
            ):
                return Difference(name, "rollback", item.deploy)
        undone = history.undone_rollback
        if live and history.live and undone and undone.find_service_change(name):
            is_live = is_revision_of_release(state, name, live, history.live)
            return None if is_live else Difference(name, "commit")
        version = history.services.get(name)
        commit = history.live_commit_release
        if version and commit and history.releases[version.release].state == "rolled_back":
            is_newer = deploy_number(version.release) > deploy_number(commit.id)
            return Difference(name, "commit") if is_newer else None
        return None
    deploys = list(_list_manual_changes(state, service))
    runs_release = bool(
        live and history.live and is_revision_of_release(state, name, live, history.live)
    )
    is_rolled_back = any(
        item.deploy.find_service_change(name) for item in history.rollbacks_since_last_release
    )
    # A scaling hides neither the hotfix nor the rollback before it.
    if is_rolled_back or not runs_release:
        deploys = [deploy for deploy in deploys if deploy.origin.kind != "scale"] or deploys
    else:  # A resume has made the image of such a rollback the committed one.
        deploys = [d for d in deploys if not _has_only_restored_image(state, service, d)] or deploys
    if not deploys:
        return Difference(name, "unknown")
    match deploys[0].origin.kind:
        case "scale" | "rollback" as kind:
            return Difference(name, kind, deploys[0])
        case _:
            return Difference(name, "hotfix", deploys[0])


def has_only_undone_rebuild(state: State, service: Service, change: ServiceChange) -> bool:
    """Return True if a change has only returned a service to its image from before a rebuild."""
    revision = service.find_revision(change.from_revision)
    if revision is None:
        return False
    differences = compare_versions(state, get_version(state, revision), get_version(state, change))
    versions = {pin.name: pin.version for pin in revision.secrets}
    has_older_secret = any(pin.version < versions.get(pin.name, 0) for pin in change.secrets)
    return differences - {"deploy_settings"} == {"rebuild"} and not has_older_secret


def _has_only_restored_image(state: State, service: Service, deploy: Deploy) -> bool:
    change = deploy.find_service_change(service.name)
    return change is not None and has_only_undone_rebuild(state, service, change)


def _list_manual_changes(state: State, service: Service) -> Iterator[Deploy]:
    """Yield the deploys by which users changed a service since its last commit, newest first.

    A restart changes no version, and a reverted deploy and its revert cancel out.
    """
    for revision in reversed(service.revisions):
        deploy = state.deploys.get(revision.deploy)
        if deploy is None:
            return
        if deploy.is_reverted or deploy.origin.kind in ("restart", "watch"):
            continue
        if deploy.origin.kind != "git":
            yield deploy
        elif not (change := deploy.find_service_change(service.name)) or not change.diverged:
            return


def list_pins_replaced_by_rollbacks(state: State, service: str) -> set[PinnedSecretVersion]:
    """Return the secret versions that a service ran until a user rolled it back."""
    replaced: set[PinnedSecretVersion] = set()
    running: tuple[PinnedSecretVersion, ...] = ()
    for deploy in sorted(state.deploys.values(), key=deploy_order):
        change = deploy.find_service_change(service)
        if change is None or not has_taken_effect(deploy) or deploy.is_reverted:
            continue
        if deploy.origin.kind == "rollback":
            replaced |= {*running} - {*change.secrets}
        running = change.secrets
    return replaced


def list_workloads_running_release(state: State, source: Source) -> list[str]:
    """Return the sorted names of the services and tasks that run the source's live commit."""
    history = find_release_history(state, source.name)

    def runs_release(service: Service) -> bool:
        difference = find_service_difference(state, service)
        live = history.live_commit_release
        if difference is None or difference.kind == "scale":
            return True
        revision = service.find_revision(service.live)
        return bool(
            live and revision and is_revision_of_release(state, service.name, revision, live)
        )

    def runs_task(name: str) -> bool:
        task = state.tasks[name]
        version = history.live.tasks.get(name) if history.live else None
        version = version and version.committed
        if version is None:
            return not task.diverged and task.deploy not in history.releases
        return version.is_same_as(get_version(state, task))

    return sorted(
        [
            name
            for name, service in state.services.items()
            if service.owner == source.name and service.live and runs_release(service)
        ]
        + [name for name, t in state.tasks.items() if t.owner == source.name and runs_task(name)]
    )


def list_running_hotfixes(state: State, source: str) -> list[Release]:
    """Return the hotfixes of which a source still runs any part, oldest first."""
    ids = {hotfix.deploy.id for hotfix in list_hotfixed_workloads(state, source)}
    return [r for r in find_release_history(state, source).releases.values() if r.id in ids]


def list_workloads_of_same_hotfix(state: State, source: str, name: str) -> list[str]:
    """Return `name`, and the other workloads that still run a part of its hotfixes, sorted."""
    own = find_running_hotfix(state, name)
    ids = (*own.earlier, own.deploy.id) if own else ()
    others = list_hotfixed_workloads(state, source)
    return sorted({name, *(other.workload for other in others if other.deploy.id in ids)})


def find_declared_spec(state: State, service: Service) -> ServiceSpec | None:
    """Return the spec in a service's manifest, or None if it is no longer recorded."""
    if service.owner in state.sources:
        return state.specs.get(service.source_spec_hash)
    for deploy in sorted(state.deploys.values(), key=deploy_order, reverse=True):
        is_manifest = deploy.origin.kind == "manual" and deploy.committed and not deploy.is_reverted
        if is_manifest and (change := deploy.find_service_change(service.name)):
            return state.specs.get(change.spec_hash)
    return None

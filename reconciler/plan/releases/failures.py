"""Track the versions and secret values that have failed, as part of the replay in `history`."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    PinnedSecretVersion,
    Revision,
    ServiceChange,
    TaskChange,
)
from reconciler.plan.releases.version_differences import is_only_rebuilt
from reconciler.plan.releases.versions import (
    WorkloadVersion,
    get_version,
    list_changes,
    list_versions,
)
from reconciler.plan.releases.watch_scope import get_origin_of_service
from reconciler.plan.stored_reasons import find_service_that_made_way


class FailedVersion(msgspec.Struct, frozen=True):
    """A version of the service or task `name`, and the deploy that failed with it."""

    name: str
    version: WorkloadVersion
    deploy: Deploy

    def is_repeated_by(self, name: str, version: WorkloadVersion) -> bool:
        """Return True if deploying `version` would repeat this failure.

        Before the switch, a setting such as `strategy` or `depends_on` may have been the cause.
        """
        return name == self.name and (
            self.version.is_same_as(version)
            if self.deploy.is_reverted
            else self.version.has_same_settings(version)
        )


class RolledBackSecret(msgspec.Struct, frozen=True):
    """The rollback of a secret version. `commit` is set if a user rolled it back, and `services`
    if the version is still the current one and only these services went back.
    """

    deploy: Deploy
    commit: str = ""
    services: frozenset[str] = frozenset()


class FailureTracker:
    """The versions and secret values of a source that have failed, and have not succeeded since.

    A value is blamed only if nothing else was rolled back with it: keys are rotated because the old
    one is revoked. The first value of a secret does not count: there is no better one to keep.

    `made_way` are the versions whose waiting update a newer commit has replaced. They count as
    failed only once a user has replaced that service's version by hand.
    """

    def __init__(self, state: State) -> None:
        self.versions: list[FailedVersion] = []
        self.made_way: list[FailedVersion] = []
        self.secrets: dict[PinnedSecretVersion, RolledBackSecret] = {}
        self._state = state
        self._last_changes: dict[str, ServiceChange | TaskChange] = {}

    def add_commit(self, deploy: Deploy) -> None:
        """Record a commit's failure, unless it was cancelled or may have had an external cause."""
        failure = deploy.failure
        change = deploy.find_service_change(find_service_that_made_way(deploy))
        if change and deploy.is_finished:
            version = get_version(self._state, change)
            self.made_way.append(FailedVersion(change.service, version, deploy))
        if (
            not deploy.is_finished
            or failure is None
            or failure.has_external_cause
            or failure.cancelled
            or failure.has_retry
            or deploy.waiting_since_ms  # its backup has failed, and none of its versions has run
        ):
            return
        versions = list_versions(self._state, deploy)
        culprit = failure.service
        if culprit in deploy.inherited:
            versions = list_versions(
                self._state, get_origin_of_service(self._state, deploy, culprit)
            )
        changed = self._list_changed_workloads(deploy) if deploy.secrets else ()
        if changed and culprit not in changed:
            # The failed service only restarted for a secret, so blame the changed workloads.
            versions = {name: versions[name] for name in changed if name in versions}
        elif culprit:
            versions = {culprit: versions[culprit]} if culprit in versions else {}
        self.versions += [FailedVersion(name, item, deploy) for name, item in versions.items()]
        if not changed:
            self.secrets |= dict.fromkeys(_list_rotations(deploy), RolledBackSecret(deploy))

    def add_rollback(
        self, deploy: Deploy, commit: str, pins: Iterable[PinnedSecretVersion]
    ) -> None:
        """Record a user's rollback away from a commit with the secret versions `pins`."""
        if self._list_changed_workloads(deploy):
            return
        replaced = {pin.name for pin in _list_rotations(deploy)}
        for pin in pins:
            services = frozenset(
                change.service
                for change in deploy.changes
                if any(other.name == pin.name and other != pin for other in change.secrets)
            )
            if pin.name in replaced:
                self.secrets[pin] = RolledBackSecret(deploy, commit)
            elif services:
                if earlier := self.secrets.get(pin):
                    services |= earlier.services
                self.secrets[pin] = RolledBackSecret(deploy, commit, services)

    def add_success(self, deploy: Deploy) -> bool:
        """Update the failures after a successful deploy, and return True if any has changed."""
        before = self._count_records()
        changes = list_changes(deploy)
        self._last_changes |= changes
        if self.made_way and deploy.origin.kind in ("manual", "rollback"):
            fixed = {name for name, change in changes.items() if change.action == "update"}
            self.versions += [item for item in self.made_way if item.name in fixed]
            self.made_way = [item for item in self.made_way if item.name not in fixed]
        if (self.versions or self.made_way) and deploy.outcome == "deployed":
            versions = list_versions(self._state, deploy)

            def still_counts(failed: FailedVersion) -> bool:
                return (
                    failed.name not in versions
                    or not failed.is_repeated_by(failed.name, versions[failed.name])
                    # A deploy during the watch has not shown that the version works.
                    or deploy_number(deploy.id) < deploy_number(failed.deploy.reverted_by)
                )

            self.versions = list(filter(still_counts, self.versions))
            self.made_way = list(filter(still_counts, self.made_way))
        self.secrets = {
            pin: item for pin, item in self.secrets.items() if not _overrules(deploy, pin, item)
        }
        return self._count_records() != before

    def _count_records(self) -> tuple[int, int, int]:
        return len(self.versions), len(self.made_way), len(self.secrets)

    def _list_changed_workloads(self, deploy: Deploy) -> list[str]:
        """Return the services and tasks that a deploy changed in more than their secrets.

        An image that a rollback replaces does not count if it is only a rebuild.
        """
        state = self._state
        previous: dict[str, ServiceChange | TaskChange | Revision] = {**self._last_changes}
        for item in deploy.changes:
            service = state.services.get(item.service)
            if revision := service and service.find_revision(item.from_revision):
                previous[item.service] = revision
        changed = []
        for name, change in list_changes(deploy).items():
            if change.action == "update" and name in previous:
                new = get_version(state, change)
                old = get_version(state, previous[name])
                if deploy.origin.kind == "rollback" and is_only_rebuilt(state, old, new):
                    old = replace(old, digest=new.digest)
                if new.is_same_as(old):
                    continue
            if change.action != "unchanged":
                changed.append(name)
        return changed


def _list_rotations(deploy: Deploy) -> list[PinnedSecretVersion]:
    return [PinnedSecretVersion(c.name, c.version) for c in deploy.secrets if c.action == "update"]


def _overrules(deploy: Deploy, pin: PinnedSecretVersion, item: RolledBackSecret) -> bool:
    """Return True if a successful deploy ends the rollback of a secret's version."""
    if deploy is item.deploy or deploy.origin.kind not in ("git", "rollback", "watch"):
        return False
    if pin in _list_rotations(deploy):
        return True
    # After a user's rollback, the branch has dropped the value. Committing it is a retry.
    if deploy.origin.kind == "git" and item.commit and pin not in deploy.secret_versions:
        return True
    return not deploy.is_revert and any(
        change.service in item.services and pin in change.secrets for change in deploy.changes
    )

"""Find the parts of a planned deploy that were rolled back before."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

import msgspec

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, PinnedSecretVersion
from reconciler.language.spec import Workload, referenced_resources
from reconciler.plan.deploy_plan import DeployPlan
from reconciler.plan.releases.history import (
    ManualRollback,
    deploy_number,
    find_release_history,
    has_taken_effect,
    is_commit_deploy,
    list_deploys_of_source,
)

VersionKey = tuple[str, str, str]
"""The name of a service or task, its spec hash and its image digest."""


class RolledBackPart(msgspec.Struct, frozen=True):
    """A version of a service, task or secret that a deploy would run again.

    `deploy` is the deploy that failed with it, or a user's rollback. `needs_retry` is False if the
    request itself shows that the user wants it back.
    """

    kind: Literal["workload", "secret"]
    name: str
    deploy: Deploy
    needs_retry: bool = True

    @property
    def reason(self) -> str:
        if self.deploy.failure:
            return self.deploy.failure.reason
        return self.deploy.hold.reason if self.deploy.hold else ""

    @property
    def description(self) -> str:
        subject = "value of secret" if self.kind == "secret" else "version of"
        return f"this {subject} {self.name} was already rolled back by deploy {self.deploy.id}" + (
            f": {self.reason}" if self.reason else ""
        )


class _RolledBackSecret(msgspec.Struct, frozen=True):
    """The rollback of a secret version. `commit` is set if a user rolled it back, and `services`
    if the version is still the current one and only these services went back.
    """

    deploy: Deploy
    commit: str = ""
    services: frozenset[str] = frozenset()


def list_rolled_back_parts(
    state: State, source: str, plan: DeployPlan, commit: str, *, discards_changes: bool
) -> list[RolledBackPart]:
    """Return the parts of a commit's plan that were rolled back before.

    A user who resumes a source at the very commit that was rolled back, or who discards a rollback
    (`discards_changes`), asks for that commit. A later commit needs a retry.
    """
    parts = [*_list_failed_workloads(state, source, plan)]
    for pin, item in find_rolled_back_secrets(state, source).items():
        if _starts_using_secret(state, plan, pin, item):
            is_wanted = item.commit == commit != "" and (discards_changes or not item.services)
            parts.append(RolledBackPart("secret", pin.name, item.deploy, not is_wanted))
    deployed = {(name, spec_hash) for name, spec_hash, _ in _list_versions(plan)}
    digests = {name: digest for name, _, digest in _list_versions(plan)}
    for rollback in find_release_history(state, source).rollbacks_since_last_release:
        versions = list(_list_versions_rolled_back_by_user(rollback))
        returning = [
            name
            for name, spec_hash, digest in versions
            if (name, spec_hash) in deployed and digests[name] in ("", digest)
        ]
        # A change to any of the services, or to a secret, may be the fix.
        is_unfixed = (
            rollback.deploy.hold is not None
            and commit != rollback.release.commit
            and len(returning) == len(versions)
            and plan.secret_versions == rollback.release.secrets
        )
        parts += [RolledBackPart("workload", n, rollback.deploy, is_unfixed) for n in returning]
    return parts


def _list_failed_workloads(state: State, source: str, plan: DeployPlan) -> Iterator[RolledBackPart]:
    failed = find_failed_versions(state, source)
    specs = {diff.service: diff.spec for diff in plan.diffs if diff.spec}
    task_specs = {diff.task: diff.spec for diff in plan.task_diffs if diff.spec}
    for version in _list_versions(plan):
        for deploy in failed.get(version, ()):
            # Correcting a secret is a fix too, but only if the workload uses it.
            changed = {pin.name for pin in {*deploy.secret_versions} ^ {*plan.secret_versions}}
            spec: Workload = specs.get(version[0]) or task_specs[version[0]]
            if not any(uses_secret(spec, name) for name in changed):
                yield RolledBackPart("workload", version[0], deploy)
                break


def uses_secret(spec: Workload, name: str) -> bool:
    """Return True if a workload refers to a secret, or to the certificate that it is part of."""
    return any(
        resource.name == name
        or (resource.use == "certificate" and name.rpartition(".")[0] == resource.name)
        for resource in referenced_resources(spec)
        if resource.kind == "secret"
    )


def _starts_using_secret(
    state: State, plan: DeployPlan, pin: PinnedSecretVersion, item: _RolledBackSecret
) -> bool:
    return any(
        (change.name, change.version) == (pin.name, pin.version) and change.changes_value
        for change in plan.secrets
    ) or any(
        change.service in item.services
        and pin in change.secrets
        and not ((live := state.live_revision(change.service)) and pin in live.secrets)
        for change in plan.changes
    )


def _list_versions_rolled_back_by_user(rollback: ManualRollback) -> Iterator[VersionKey]:
    for change in rollback.deploy.changes:
        version = rollback.release.services.get(change.service)
        target = rollback.target.services.get(change.service) if rollback.target else None
        kept = target.identity if target else (change.spec_hash, change.digest)
        if version is not None and (version.identity != kept or change.action == "remove"):
            yield change.service, version.spec_hash, version.digest


def _has_failed_by_its_own_fault(deploy: Deploy, source: str) -> bool:
    failure = deploy.failure
    return (
        deploy.is_finished
        and deploy.origin.kind == "git"
        and deploy.origin.source == source
        and failure is not None
        and not (failure.outside or failure.cancelled)
    )


def find_failed_versions(state: State, source: str) -> dict[VersionKey, list[Deploy]]:
    """Map each service or task version that failed for a source to its failed deploys, newest
    first.

    Versions that have succeeded since are omitted. Deploys that were cancelled or failed for
    external reasons do not count.
    """
    failed: dict[VersionKey, list[Deploy]] = {}
    for deploy in sorted(state.deploys.values(), key=lambda deploy: deploy_number(deploy.id)):
        if deploy.outcome == "deployed" and not deploy.reverted_by:
            for version in _list_versions(deploy) if failed else ():
                failed.pop(version, None)
        elif deploy.failure is not None and _has_failed_by_its_own_fault(deploy, source):
            for version in _list_versions(deploy):
                if deploy.failure.service in ("", version[0]):
                    failed.setdefault(version, []).insert(0, deploy)
    return failed


def find_rolled_back_secrets(
    state: State, source: str
) -> dict[PinnedSecretVersion, _RolledBackSecret]:
    """Return the versions of a source's declared secrets that were rolled back and have not been
    deployed since.

    The first value of a secret does not count: there is no better one to keep.
    """
    rollbacks = {item.deploy.id: item for item in find_release_history(state, source).rollbacks}
    secrets: dict[PinnedSecretVersion, _RolledBackSecret] = {}
    for deploy in list_deploys_of_source(state, source):
        rotations = [change for change in deploy.secrets if change.action == "update"]
        if _has_failed_by_its_own_fault(deploy, source):
            for change in rotations:
                secrets[PinnedSecretVersion(change.name, change.version)] = _RolledBackSecret(
                    deploy
                )
        if not has_taken_effect(deploy) or deploy.reverted_by:
            continue
        for change in rotations:
            secrets.pop(PinnedSecretVersion(change.name, change.version), None)
        if is_commit_deploy(deploy, source) or deploy.id in rollbacks:
            for service in deploy.changes if secrets else ():
                for pin in service.secrets:
                    if pin in secrets and service.service in secrets[pin].services:
                        del secrets[pin]
        if is_commit_deploy(deploy, source):
            # After a user's rollback, the branch has dropped the value. Committing it is a retry.
            secrets = {
                pin: item
                for pin, item in secrets.items()
                if not item.commit or pin in deploy.secret_versions
            }
        if rollback := rollbacks.get(deploy.id):
            secrets |= _find_secrets_rolled_back_by_user(rollback)
    return secrets


def _find_secrets_rolled_back_by_user(
    rollback: ManualRollback,
) -> dict[PinnedSecretVersion, _RolledBackSecret]:
    deploy, commit = rollback.deploy, rollback.release.commit
    replaced = {change.name for change in deploy.secrets if change.action == "update"}
    secrets = {}
    for pin in rollback.release.secrets:
        services = frozenset(
            change.service
            for change in deploy.changes
            if any(other.name == pin.name and other != pin for other in change.secrets)
        )
        if pin.name in replaced:
            secrets[pin] = _RolledBackSecret(deploy, commit)
        elif services:
            secrets[pin] = _RolledBackSecret(deploy, commit, services)
    return secrets


def keep_rolled_back_secrets_out(
    state: State, service: str, pins: tuple[PinnedSecretVersion, ...]
) -> tuple[PinnedSecretVersion, ...]:
    """Return `pins` with the running version in place of each one that the service was rolled back
    from. Such a version is still the secret's current one.
    """
    live = state.live_revision(service)
    if live is None or pins == live.secrets:
        return pins
    rolled_back = find_rolled_back_secrets(state, state.services[service].owner)
    running = {pin.name: pin for pin in live.secrets}
    return tuple(running.get(pin.name, pin) if pin in rolled_back else pin for pin in pins)


def _list_versions(deploy: DeployPlan | Deploy) -> list[VersionKey]:
    """Return the service and task versions that a plan or deploy creates or updates."""
    started = ("create", "update")
    return [
        *((c.service, c.spec_hash, c.digest) for c in deploy.changes if c.action in started),
        *((t.task, t.spec_hash, t.digest) for t in deploy.tasks if t.action in started),
    ]

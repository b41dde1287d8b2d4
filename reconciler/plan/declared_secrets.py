"""Plan how changes to declared secrets affect services, and their rollback. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from reconciler.fsm.image_build_inputs import workload_image_and_digest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import PinnedSecretVersion, Revision, SecretChange
from reconciler.language.spec import ServiceSpec, Workload, container_secret_names
from reconciler.plan.deploy_plan import DeployPlan
from reconciler.plan.diff import DesiredService, latest_secret_versions
from reconciler.plan.plan_json import SecretPlan
from reconciler.plan.rejected_secrets import choose_secret_versions
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.image_rebuilds import is_rebuilt_since
from reconciler.plan.releases.same_code import classify_manual_difference


class DeclaredSecretsPlan(msgspec.Struct, frozen=True):
    """A deploy's changes to declared secrets.

    `versions` holds the version of every secret that the commit reads from a file, changed or not.
    `unconfirmed` names the secrets that were not decrypted, and whose encrypted entries differ from
    those of the live release.
    """

    changes: tuple[SecretChange, ...] = ()
    versions: tuple[PinnedSecretVersion, ...] = ()
    warnings: tuple[str, ...] = ()
    unconfirmed: tuple[str, ...] = ()

    @property
    def rotated_names(self) -> frozenset[str]:
        """The existing secrets that get another value."""
        return frozenset(change.name for change in self.changes if change.action == "update")


def with_declared_secret_versions(
    desired_services: Iterable[DesiredService], secrets: DeclaredSecretsPlan, state: State
) -> list[DesiredService]:
    """Give new containers to the services that run with another version of a secret than the
    commit has. The changes must already be current in `state`.

    A service with a hotfix restarts only for a secret that changes now. A manual deploy does not
    bring back a version that its service was rolled back from.
    """
    declared = {pin.name: pin.version for pin in secrets.versions}
    rotated = secrets.rotated_names

    def is_outdated(name: str) -> bool:
        live = state.live_revision(name)
        return live is not None and any(
            declared.get(pin.name, pin.version) != pin.version
            and (pin.name in rotated or not state.services[name].diverged)
            for pin in live.secrets
        )

    def keep_rollback(desired: DesiredService) -> DesiredService:
        if not all(name in state.secrets for name in container_secret_names(desired.spec)):
            return desired  # the caller reports the missing secret
        chosen = choose_secret_versions(desired.spec, state)
        pins = keep_rolled_back_secrets_out(state, desired.spec.name, chosen)
        return desired if pins == chosen else replace(desired, secrets=pins)

    if not declared:  # a manual deploy
        return list(map(keep_rollback, desired_services))
    return [
        replace(desired, secrets=choose_secret_versions(desired.spec, state))
        if is_outdated(desired.spec.name)
        else desired
        for desired in desired_services
    ]


def list_builds_with_changed_secrets(
    specs: Iterable[Workload], secrets: DeclaredSecretsPlan
) -> set[str]:
    """Return the workloads whose builds read a secret that the deploy changes."""
    rotated = secrets.rotated_names
    return {spec.name for spec in specs if spec.build and rotated & {*spec.build.secrets}}


def add_secrets_to_plan(plan: DeployPlan, secrets: DeclaredSecretsPlan, state: State) -> DeployPlan:
    """Return the plan with the changes to secrets, and a warning for each user that it omits."""
    if secrets == DeclaredSecretsPlan():
        return plan
    warnings = (*secrets.warnings, *plan.warnings, *_outside_user_warnings(plan, secrets, state))
    rows = tuple(
        SecretPlan(
            change.name,
            change.action,
            _list_restarting_services(plan, change.name, state)
            if change.action == "update"
            else UNSET,
        )
        for change in secrets.changes
        if change.changes_value
    ) + tuple(
        SecretPlan(name, "update", _list_restarting_services(plan, name, state), unconfirmed=True)
        for name in secrets.unconfirmed
    )
    return replace(
        plan,
        secrets=secrets.changes,
        secret_versions=secrets.versions,
        warnings=warnings,
        view=replace(plan.view, warnings=warnings, secrets=rows or UNSET),
    )


def _list_restarting_services(plan: DeployPlan, secret: str, state: State) -> tuple[str, ...]:
    """Return the running services of a plan whose containers or builds read a secret.

    A service that keeps its rollback or hotfix is not built.
    """
    names = []
    for diff in plan.diffs:
        if diff.spec is None or diff.old is None:
            continue
        secrets = {*container_secret_names(diff.spec)}
        is_kept = diff.diverged and classify_manual_difference(state, diff.service) == "code"
        if diff.spec.build and not is_kept:
            secrets.update(diff.spec.build.secrets)
        if secret in secrets:
            names.append(diff.service)
    return tuple(names)


def _outside_user_warnings(
    plan: DeployPlan, secrets: DeclaredSecretsPlan, state: State
) -> Iterator[str]:
    rotated = secrets.rotated_names
    planned = {diff.service for diff in plan.diffs}
    users = [
        name
        for name in sorted(state.services.keys() - planned)
        if rotated and (spec := state.live_spec(name)) and rotated & {*container_secret_names(spec)}
    ]
    if users:
        yield (
            "services of other manifests use a changed secret, and keep its old value until you "
            f"run: mill restart {' '.join(users)}"
        )


def plan_secret_rollback(
    state: State, source: str, versions: tuple[PinnedSecretVersion, ...]
) -> DeclaredSecretsPlan:
    """Plan making the secret versions of a source's earlier commit current again."""
    changes = []
    restored = []
    warnings = []
    for pin in versions:
        secret = state.secrets.get(pin.name)
        if secret is None or secret.source != source:
            warnings.append(f"secret {pin.name} is not rolled back: {source} no longer manages it")
        elif all(version.version != pin.version for version in secret.versions):
            warnings.append(
                f"secret {pin.name} is not rolled back: version {pin.version} is no longer kept"
            )
        else:
            restored.append(pin)
            if secret.versions[-1].version != pin.version:
                changes.append(
                    SecretChange(
                        name=pin.name,
                        version=pin.version,
                        previous_version=secret.versions[-1].version,
                        source=source,
                        file=secret.file,
                        generated=secret.generated,
                    )
                )
    return DeclaredSecretsPlan(tuple(changes), tuple(restored), tuple(warnings))


def keep_rolled_back_secrets_out(
    state: State, service: str, pins: tuple[PinnedSecretVersion, ...]
) -> tuple[PinnedSecretVersion, ...]:
    """Return `pins` with the running version in place of each one that the service was rolled back
    from. Such a version is still the secret's current one.
    """
    live = state.live_revision(service)
    if live is None or pins == live.secrets:
        return pins
    rolled_back = find_release_history(state, state.services[service].owner).rolled_back_secrets
    running = {pin.name: pin for pin in live.secrets}
    return tuple(running.get(pin.name, pin) if pin in rolled_back else pin for pin in pins)


def with_users_secret_rollbacks(desired: DesiredService, state: State) -> DesiredService:
    """Keep out each current version of a secret that a user has rolled the service back from."""
    latest = latest_secret_versions(desired.spec, state)
    pins = _keep_users_rollbacks(
        state, desired.spec.name, choose_secret_versions(desired.spec, state)
    )
    return desired if pins == latest else replace(desired, secrets=pins)


def _keep_users_rollbacks(
    state: State, service: str, pins: tuple[PinnedSecretVersion, ...]
) -> tuple[PinnedSecretVersion, ...]:
    live = state.live_revision(service)
    if live is None or pins == live.secrets:
        return pins
    blamed = find_release_history(state, state.services[service].owner).rolled_back_secrets
    rejected = {pin for pin, item in blamed.items() if service in item.services}
    running = {pin.name: pin for pin in live.secrets}
    return tuple(running.get(pin.name, pin) if pin in rejected else pin for pin in pins)


def secret_versions_for_service_rollback(
    spec: ServiceSpec, target: Revision, state: State
) -> tuple[PinnedSecretVersion, ...]:
    """Return the secret versions for a rollback of one service to `target`.

    A secret from a file was committed together with that revision, so it goes back with it. Any
    other secret stays at its current version, unless a user has rolled that version back.
    """
    committed = {
        pin.name: pin
        for pin in target.secrets
        if (secret := state.secrets.get(pin.name))
        and secret.file
        and not secret.generated
        and any(version.version == pin.version for version in secret.versions)
    }
    pins = choose_secret_versions(spec, state)
    if is_rebuilt_since(state, workload_image_and_digest(state, spec.name)[1], target.digest):
        pins = _keep_users_rollbacks(state, spec.name, pins)
    return tuple(committed.get(pin.name, pin) for pin in pins)

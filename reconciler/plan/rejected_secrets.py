"""Keep a secret's value that was set by hand, and then rolled back, out of deploys and runs. Pure.

The value stays the secret's current version, because after a rotation it may be the only copy of a
password. A restart applies it, and a newer value replaces it.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, PinnedSecretVersion, Service, ServiceChange
from reconciler.language.spec import Workload, container_secret_names
from reconciler.plan.releases.running import list_pins_replaced_by_rollbacks


def choose_secret_versions(spec: Workload, state: State) -> tuple[PinnedSecretVersion, ...]:
    """Return the version of each of a spec's secrets for a deploy or a task run."""
    return tuple(_choose_version(state, spec.name, name) for name in container_secret_names(spec))


def _choose_version(state: State, workload: str, secret: str) -> PinnedSecretVersion:
    """Return the latest version, unless the workload was rolled back from it, or another service
    was and none runs with it.
    """
    if own := _find_kept_version(state, workload, secret):
        return own
    latest = _get_latest_version(state, secret)
    rejecting = sorted(
        service.name
        for service in state.services.values()
        if latest in service.rejected_secrets and service.owner not in state.preview_sources
    )
    kept = next(filter(None, (_find_kept_version(state, name, secret) for name in rejecting)), None)
    if kept is None or any(
        _runs_with(state, service, latest)
        for service in state.services.values()
        if service.name == workload or service.owner not in state.preview_sources
    ):
        return latest
    return kept


def _find_kept_version(state: State, service: str, secret: str) -> PinnedSecretVersion | None:
    """Return the version that a service keeps because a user rolled it back from the latest one."""
    live = state.live_revision(service)
    if live is None or not _is_set_by_hand(state, secret):
        return None
    latest = _get_latest_version(state, secret)
    running = next((pin for pin in live.secrets if pin.name == secret), latest)
    if running == latest:
        return None
    record = state.services[service]
    if latest in record.rejected_secrets:
        return running
    # A leader before version 0.22.0 recorded only the rollback's deploy.
    has_run_it = any(latest in revision.secrets for revision in record.revisions)
    is_rejected = has_run_it and latest in list_pins_replaced_by_rollbacks(state, service)
    return running if is_rejected else None


def is_latest_version_rejected(state: State, service: str, secret: str) -> bool:
    """Return True if a rollback is why a service has, or is about to get, an earlier version."""
    latest = _get_latest_version(state, secret)
    live = state.live_revision(service)
    is_being_undone = live is not None and latest in live.secrets and _is_set_by_hand(state, secret)
    return is_being_undone or _choose_version(state, service, secret) != latest


def with_rejected_secrets(
    state: State, change: ServiceChange, origin: DeployTrigger
) -> ServiceChange:
    """Name in a change the latest versions that its service keeps out, so that the choice outlasts
    the record of the rollback.
    """
    live = state.live_revision(change.service)
    rejected = []
    for pin in change.secrets:
        if not _is_set_by_hand(state, pin.name):
            continue
        latest = _get_latest_version(state, pin.name)
        if live is None:  # such as a renamed service
            is_kept_out = pin == _choose_version(state, change.service, pin.name)
        else:
            is_undone = origin.kind == "rollback" and latest in live.secrets
            is_kept_out = is_undone or bool(_find_kept_version(state, change.service, pin.name))
        if is_kept_out and pin != latest:
            rejected.append(latest)
    return replace(change, rejected_secrets=tuple(rejected)) if rejected else change


def _is_set_by_hand(state: State, name: str) -> bool:
    """Return True if no file provides a secret's values. A generated secret never gets a second."""
    secret = state.secrets.get(name)
    return secret is not None and (secret.generated or not secret.file)


def _get_latest_version(state: State, secret: str) -> PinnedSecretVersion:
    return PinnedSecretVersion(secret, state.secrets[secret].versions[-1].version)


def _runs_with(state: State, service: Service, pin: PinnedSecretVersion) -> bool:
    live = service.find_revision(service.live)
    return live is not None and pin in live.secrets and state.spec_of_revision(live).replicas > 0

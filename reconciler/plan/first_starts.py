"""Give a service time to initialize or migrate a volume; warn of an interrupted start. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from reconciler.fsm.apply_first_starts import list_unproven_volumes, may_be_incomplete
from reconciler.fsm.apply_volumes import deploy_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, persistent_volumes
from reconciler.language.spec import ServiceSpec
from reconciler.plan.data.upgrades import is_upgrade

FIRST_START_FACTOR = 10
"""A multiple, so that a service with a short `deadline` still fails quickly."""
MAX_FIRST_START_MS = 30 * 60_000
"""The limit on the extension. A longer `deadline` applies as it is."""


def get_health_deadline_ms(state: State, spec: ServiceSpec, digest: str | None = None) -> int:
    """Return the time that a service's next start has to become healthy. It gets more time on a
    new volume, and in an upgrade. `digest` is its image, by default that of its running deploy.
    """
    if _is_upgraded(state, spec, digest) or _has_new_volume(state, spec):
        return extend_deadline_for_first_start_ms(spec.health.deadline_ms)
    return spec.health.deadline_ms


def may_prepare_data(state: State, spec: ServiceSpec, digest: str) -> bool:
    """Return True if a deploy's start of the image `digest` may initialize or convert data.

    Images do that with a temporary local server, which can pass the `startup` command.
    """
    if _has_new_volume(state, spec) or is_upgrade(state, spec, digest):
        return True
    live = state.live_revision(spec.name)
    writes_data = any(not volume.read_only for volume in persistent_volumes(spec))
    return writes_data and (live is None or live.digest != digest)


def _has_new_volume(state: State, spec: ServiceSpec) -> bool:
    records = (state.volumes.get(v.name) for v in persistent_volumes(spec) if not v.read_only)
    return any(record is None or record.first_start or not record.node for record in records)


def _is_upgraded(state: State, spec: ServiceSpec, digest: str | None = None) -> bool:
    if digest is not None:
        return is_upgrade(state, spec, digest)
    deploy = state.running_deploy_for_workload(spec.name) if spec.upgrade else None
    if deploy is None or deploy.outcome != "running":
        return False
    change = deploy.find_service_change(spec.name)
    is_new_spec = change is not None and state.specs.get(change.spec_hash) == spec
    return is_new_spec and change is not None and is_upgrade(state, spec, change.digest)


def extend_deadline_for_first_start_ms(deadline_ms: int) -> int:
    """Return the health deadline of a start on a new volume."""
    return max(deadline_ms, min(FIRST_START_FACTOR * deadline_ms, MAX_FIRST_START_MS))


def is_volume_in_deploy(state: State, name: str) -> bool:
    """Return True if a service or task of a running deploy mounts a volume, even a new one."""
    return bool(deploy_using_volumes(state, [name])) or any(
        volume.name == name
        for deploy in state.running_deploys()
        for change in deploy.tasks
        for volume in persistent_volumes(state.task_specs.get(change.spec_hash))
    )


def describe_slow_first_start(state: State, spec: ServiceSpec, run_s: float) -> list[str]:
    """Return a warning if a service has passed its usual deadline, but gets more time."""
    records = list_unproven_volumes(state, spec)
    usual_ms = spec.health.deadline_ms
    extended_ms = get_health_deadline_ms(state, spec)
    if not usual_ms <= 1000 * run_s < extended_ms or not (records or _is_upgraded(state, spec)):
        return []
    cause = f"Its volume {records[0].name} is new" if records else "This is an upgrade"
    return [
        f"{spec.name} is not healthy after {usual_ms / 1000:g} s. {cause}, so it gets "
        f"{extended_ms / 1000:g} s; see its progress with: mill logs {spec.name}"
    ]


def list_warnings_about_reuse(state: State, specs: Iterable[ServiceSpec | None]) -> list[str]:
    """Warn about each volume of these services whose first start was interrupted.

    The advice deletes nothing, because a deploy is about to use the volume.
    """
    return [
        f"volume {record.name} may be incomplete: its first start was interrupted, and a database "
        "does not initialize a directory twice. Check its data even if the service is healthy; to "
        "start empty, give the volume a new name, and deploy with --allow-unsafe"
        for spec in specs
        for record in list_unproven_volumes(state, spec)
        if may_be_incomplete(state, record)
    ]


def list_warnings_about_rollback(state: State, deploy: Deploy) -> list[str]:
    """Warn about each volume whose first start a deploy's rollback interrupts."""
    return [
        f"volume {record.name} may be incomplete: {change.service} was stopped before it finished "
        "a first start on it. If the volume holds nothing that you need, delete it before the next "
        f"deploy: mill volume delete {record.name}"
        for change in deploy.changes
        if any(alloc.started_ms for alloc in state.allocs_of_deploy(deploy.id, change.service))
        for record in list_unproven_volumes(state, state.specs.get(change.spec_hash))
        if may_be_incomplete(state, record)
    ]

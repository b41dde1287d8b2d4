"""Assess how far the rebuild of a cluster has come, and what did not come back. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple

from reconciler.fsm.apply_restore import restore_conflict_reason
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.images import is_image_awaiting_restore
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    VolumeBackups,
    persistent_volumes,
)
from reconciler.language.spec import ServiceSpec
from reconciler.plan.backups import find_backup_policy, missing_image_hints
from reconciler.plan.capacity import find_node_for_replica_or_none
from reconciler.plan.volume_recovery import VolumeOutcome, list_volume_outcomes
from reconciler.plan.volumes import start_blocked_reason

RebuildItemKind = Literal["image", "volume", "service", "check", "backup"]
RebuildItemStatus = Literal["pending", "ok", "not tested", "empty", "waiting", "failed"]

RESTART_ALLOWANCE_MS = 60_000
"""Added to a service's health deadline: it may be in a restart backoff when its database is up."""
PULL_ALLOWANCE_MS = 600_000
"""How long a replica may take to get its image and start for the first time."""


class RebuildItem(NamedTuple):
    """The outcome for one image, volume or service, one check of a drill, or the final backup.

    `pending` goes on by itself, and `waiting` needs a user. `command` is what to run next.
    `data_ms` is the time of a volume's backup. `job` is the backup job that works on the item.
    """

    kind: RebuildItemKind
    name: str
    status: RebuildItemStatus
    detail: str = ""
    command: str = ""
    data_ms: int = 0
    job: str = ""


def assess_rebuild(state: State, now_ms: int) -> list[RebuildItem]:
    """Return every item of the cluster's rebuild, in the order in which they come back."""
    restore = state.restore
    assert restore is not None, "only a restored cluster is assessed"
    outcomes = {
        outcome.volume: outcome
        for outcome in list_volume_outcomes(state)
        if not _has_nothing_to_test(state, outcome)
    }
    images = {item.name: item for item in _assess_images(state)}
    volumes = {name: _assess_volume(state, outcome) for name, outcome in outcomes.items()}
    is_data_pending = any(i.status == "pending" for i in (*images.values(), *volumes.values()))
    last_image_job = state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups()).last
    data_ms = max(
        now_ms if is_data_pending else restore.loaded_ms,
        last_image_job.ended_ms if last_image_job and last_image_job.kind == "restore" else 0,
        *(outcome.since_ms for outcome in outcomes.values()),
    )
    services = [
        _assess_service(state, spec, images.get(name), volumes, data_ms, now_ms)
        for name in sorted(state.services)
        if state.services[name].owner not in state.previewed and (spec := state.live_spec(name))
    ]
    last = (
        _assess_checks(state, restore, volumes) if state.drill else _assess_backup(state, restore)
    )
    return [*images.values(), *volumes.values(), *services, *last]


def is_recovered(items: list[RebuildItem]) -> bool:
    """Return True if no image, volume or service is still on its way."""
    return not any(i.status == "pending" and i.kind not in ("check", "backup") for i in items)


def is_complete(items: list[RebuildItem]) -> bool:
    """Return True if everything came back."""
    return all(item.status in ("ok", "not tested") for item in items)


def _assess_images(state: State) -> Iterator[RebuildItem]:
    """Yield an item for each service or task whose image exists only in the cluster."""
    backups = state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups())
    is_stuck = backups.job is None and backups.last is not None and backups.last.kind == "restore"
    error = backups.last.error if is_stuck and backups.last else ""
    missing = missing_image_hints(state)
    digests = {name: task.digest for name, task in state.tasks.items()}
    digests |= {name: live.digest for name in state.services if (live := state.live_revision(name))}
    for name, digest in sorted(digests.items()):
        if name in missing:
            yield RebuildItem("image", name, "failed", f"it is in no backup; {missing[name]}")
        elif not is_image_awaiting_restore(state, digest):
            if digest in state.images:
                yield RebuildItem("image", name, "ok", "restored")
        elif error:
            yield RebuildItem("image", name, "failed", f"{error}; it is retried every minute")
        else:
            yield RebuildItem("image", name, "pending", "restoring")


def _is_untestable(state: State, service: str) -> bool:
    """Return True if a drill has no node for the service."""
    spec = state.live_spec(service)
    return state.drill and spec is not None and state.eligible_nodes(spec) == frozenset()


def _has_nothing_to_test(state: State, outcome: VolumeOutcome) -> bool:
    """Return True if a drill cannot run a volume's service, and expects no backup of it either."""
    recovery = state.volumes[outcome.volume].recovery
    return (
        recovery is not None
        and not recovery.had_data
        and not state.backups.get(outcome.volume, VolumeBackups()).snapshots
        and any(_is_untestable(state, service) for service in outcome.services)
    )


def _assess_volume(state: State, outcome: VolumeOutcome) -> RebuildItem:
    name = outcome.volume
    match outcome.status:
        case "restored":
            detail = f"restored on {outcome.node} from backup {outcome.snapshot}"
            return RebuildItem("volume", name, "ok", detail, data_ms=outcome.data_ms)
        case "restoring":
            job = state.backups.get(name, VolumeBackups()).job
            return RebuildItem("volume", name, "pending", "restoring", job=job.id if job else "")
        case "held" | "waiting" if any(_is_untestable(state, s) for s in outcome.services):
            return RebuildItem("volume", name, "not tested", "its backup is verified instead")
        case "held" | "waiting":
            return RebuildItem("volume", name, "waiting", outcome.reason, outcome.command)
        case "empty" | "failed":
            return RebuildItem("volume", name, outcome.status, outcome.reason, outcome.command)


def _assess_service(
    state: State,
    spec: ServiceSpec,
    image: RebuildItem | None,
    volumes: Mapping[str, RebuildItem],
    data_ms: int,
    now_ms: int,
) -> RebuildItem:
    """Assess one service. Its time to become healthy counts from `data_ms`, when the last image or
    volume came back, because it may depend on any other service.
    """
    name, desired = spec.name, state.desired_replicas(spec)
    allocs = [alloc for alloc in state.active_allocs_of_service(name) if alloc.live]
    healthy = sum(alloc.status == "healthy" for alloc in allocs)
    count = f"{healthy} of {desired} replicas healthy"
    if healthy >= desired:
        return RebuildItem("service", name, "ok", count)
    if _is_untestable(state, name):
        return RebuildItem("service", name, "not tested", "it needs a machine of production")
    needs = (image, *(volumes.get(volume.name) for volume in persistent_volumes(spec)))
    missing = [item for item in needs if item and item.status not in ("ok", "empty")]
    if need := min(missing, key=lambda item: item.status == "pending", default=None):
        what = f"it needs volume {need.name}" if need.kind == "volume" else "it needs its image"
        status = "waiting" if need.status == "failed" else need.status
        return RebuildItem("service", name, status, what)
    if healthy == len(allocs) and (obstacle := _find_obstacle(state, spec)):
        return RebuildItem("service", name, "waiting", f"{count}: {obstacle}")
    since_ms = max([data_ms, *(alloc.scheduled_ms for alloc in allocs)])
    is_pulling = any(a.status in ("pending", "starting") and not a.restarts for a in allocs)
    allowance_ms = PULL_ALLOWANCE_MS if is_pulling else RESTART_ALLOWANCE_MS
    if now_ms - since_ms < spec.health.deadline_ms + allowance_ms:
        return RebuildItem("service", name, "pending", "starting")
    if untested := [other for other in spec.depends_on if _is_untestable(state, other)]:
        return RebuildItem("service", name, "not tested", f"it depends on {untested[0]}")
    reason = next((a.reason for a in allocs if a.status != "healthy" and a.reason), "")
    detail = f"{count}: {reason}" if reason else count
    return RebuildItem("service", name, "failed", detail, f"mill logs {name}")


def _find_obstacle(state: State, spec: ServiceSpec) -> str:
    """Return why no node can take another replica of a service, or ""."""
    reason, hint = start_blocked_reason(state, spec)
    if reason:
        return f"{reason}; {hint}"
    revision = state.live_revision(spec.name)
    ready = {node.name for node in state.nodes.values() if node.is_schedulable}
    if revision is None or find_node_for_replica_or_none(
        state, spec.name, spec.cpu_milli, spec.memory_bytes, revision.digest, ready
    ):
        return ""
    return "no node has enough free CPU and memory; add one with: mill token create --join"


def _assess_checks(
    state: State, restore: ClusterRestore, volumes: Mapping[str, RebuildItem]
) -> Iterator[RebuildItem]:
    """Yield an item for each volume of a drill that has a `check`, or that no service has used."""
    for name, volume in volumes.items():
        policy = find_backup_policy(state, name)
        has_check = volume.status == "ok" and policy is not None and bool(policy.backup.check)
        if not has_check and volume.status != "not tested":
            continue
        backups = state.backups.get(name, VolumeBackups())
        last, job = backups.last, backups.job
        if last is not None and last.kind == "verify":
            verified = [s.at_ms for s in backups.snapshots if s.verified_ms >= last.since_ms]
            yield RebuildItem(
                "check",
                name,
                "failed" if last.error else "ok",
                last.error or "passed",
                data_ms=0 if last.error or has_check else max(verified, default=0),
            )
        elif restore.finished_ms:
            node = state.nodes.get(state.volumes[name].node)
            is_down = node is not None and node.status == "down"
            cause = f", because the volume's node {node.name} is down" if node and is_down else ""
            yield RebuildItem(
                "check", name, "waiting", f"it has not run{cause}", f"mill volume verify {name}"
            )
        else:
            is_running = job is not None and job.kind == "verify"
            yield RebuildItem("check", name, "pending", job=job.id if job and is_running else "")


def _assess_backup(state: State, restore: ClusterRestore) -> Iterator[RebuildItem]:
    """Yield the item for the first backup of the rebuilt cluster, which replaces the original's."""
    if state.store is None or not restore_conflict_reason(state):
        return
    last = state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups()).last
    if not restore.finished_ms or last is None or last.since_ms < restore.finished_ms:
        yield RebuildItem("backup", state.cluster, "pending")
    elif last.error:
        yield RebuildItem("backup", state.cluster, "failed", last.error, "mill volume store")
    else:
        yield RebuildItem("backup", state.cluster, "ok", "stored")

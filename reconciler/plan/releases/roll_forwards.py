"""Find the services that a rollback may leave down, because their new image has migrated their
data. Pure.

If another workload has failed the deploy, and the old image does not start, the service *rolls
forward* to its new version. So does a service that stopped first and then failed only the request
for its route, if its old version does not start or fails that request too. A roll forward is a
deploy of that one service, and is tried once.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.apply_allocations import is_live_and_serving
from reconciler.fsm.deploy_ids import deploy_number, is_from_before_restore
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, ServiceChange, persistent_volumes
from reconciler.language.spec import ServiceSpec
from reconciler.plan.data.third_party_services import may_migrate_data
from reconciler.plan.restart_policy import CRASH_LOOP_STARTS, DATA_LOAD_MS, USUAL_DEADLINE_MS

DECISION_MARGIN_MS = 60_000
"""How long clients wait for a roll forward to begin, in addition to the old version's deadline."""


class PendingRollForward(msgspec.Struct, frozen=True):
    """A service whose old version has not stayed healthy since `rollback`, and its new version.

    `rollback` is the failed deploy itself, or the deploy that reverted it. `change` has the image,
    the secrets and the ownership of the new version.
    """

    rollback: Deploy
    spec: ServiceSpec
    change: ServiceChange

    @property
    def key(self) -> str:
        """The roll forward's idempotency key, with which `apply` rejects a second one."""
        return _format_key_prefix(self.rollback) + self.spec.name

    @property
    def route_failure(self) -> str:
        """How the restored version has failed the request for its route, or ""."""
        is_own = self.spec.name == find_service_failed_after_stop(self.rollback)
        return self.rollback.restored_route_failure if is_own else ""

    def is_old(self, alloc: Allocation) -> bool:
        return alloc.digest != self.change.digest or alloc.revision == self.change.from_revision


def find_service_failed_after_stop(deploy: Deploy) -> str:
    """Return the service that stopped first, and failed its deploy only by its route; or ""."""
    failure = deploy.failure
    if failure and failure.is_route_failure and failure.service in deploy.passed_before_stop:
        return failure.service
    return ""


def describe_cause_of_roll_forward(rollback: Deploy, service: str) -> str:
    is_own = rollback.restored_route_failure and service == find_service_failed_after_stop(rollback)
    return f"the previous version of {service} {'failed too' if is_own else 'did not start'}"


def _format_key_prefix(rollback: Deploy) -> str:
    return f"return/{rollback.id}/"


def is_roll_forward(deploy: Deploy) -> bool:
    return deploy.origin.kind == "watch" and not deploy.is_revert


def list_roll_forwards(state: State, rollback: Deploy) -> list[Deploy]:
    """Return the deploys that have rolled a service forward after `rollback`, or have tried to."""
    prefix = _format_key_prefix(rollback)
    return [d for d in state.deploys.values() if is_roll_forward(d) and d.key.startswith(prefix)]


def list_rollbacks_that_allow_roll_forwards(state: State) -> tuple[Deploy, ...]:
    """Return the finished rollbacks after which a service may still roll forward."""
    rollbacks = (d for d in state.deploys.values() if d.kept_specs or d.is_revert)
    return tuple(deploy for deploy in rollbacks if deploy.is_finished)


def list_pending_roll_forwards(
    state: State, rollback: Deploy, now_ms: int
) -> list[PendingRollForward]:
    """Return the services that will roll forward if their old version does not start."""
    failure = rollback.failure
    failed = state.deploys.get(rollback.reverts) if rollback.is_revert else rollback
    if failure is None or failure.cancelled or failure.has_external_cause or rollback.is_reverted:
        return []
    if failed is None or failed.origin.kind not in ("git", "manual"):
        return []
    if is_from_before_restore(rollback):
        return []
    candidates = (
        _find_new_version(state, rollback, failed, change)
        for change in rollback.changes
        if change.action == "update" and change.slots
        if change.service != failure.service or find_service_failed_after_stop(rollback)
    )
    return [item for item in candidates if item and _is_still_pending(state, item, now_ms)]


def _find_new_version(
    state: State, rollback: Deploy, failed: Deploy, change: ServiceChange
) -> PendingRollForward | None:
    """Return the version that a rollback took from a service, if it was healthy on a new image."""
    name = change.service
    live = state.live_revision(name)
    restored_number = change.to_revision if rollback.is_revert else change.from_revision
    if live is None or live.number != restored_number:
        return None
    new = change
    if rollback.is_revert:
        # A restart or a later commit may have replaced the failed deploy's own revision.
        revision = state.services[name].find_revision(change.from_revision)
        original = failed.find_service_change(name)
        if revision is None or original is None:
            return None
        new = msgspec.structs.replace(
            original, spec_hash=revision.spec_hash, digest=revision.digest, secrets=revision.secrets
        )
    kept = (spec for spec in rollback.kept_specs if spec.name == name)
    spec = state.specs.get(new.spec_hash) or next(kept, None)
    has_data = may_migrate_data(state, spec) or may_migrate_data(state, state.live_spec(name))
    may_have_migrated = has_data and new.digest != live.digest
    if spec is None or not (may_have_migrated or name == find_service_failed_after_stop(rollback)):
        return None
    was_healthy = any(
        alloc.digest == new.digest
        and alloc.revision != new.from_revision
        and alloc.healthy_ms >= max(alloc.started_ms, failed.started_ms)
        and (rollback.is_revert or alloc.deploy == failed.id)
        for alloc in find_allocs_of_service(state.allocations, name)
    )
    return PendingRollForward(rollback, spec, new) if was_healthy else None


def _is_still_pending(state: State, pending: PendingRollForward, now_ms: int) -> bool:
    """Return False if the old version has started again, or if a user has taken over."""
    name = pending.spec.name
    rollback = pending.rollback
    allocs = find_allocs_of_service(state.allocations, name)
    migrated_ms = max(a.healthy_ms for a in allocs if not pending.is_old(a))
    for alloc in filter(pending.is_old, allocs):
        if not (alloc.healthy_ms and (alloc.live or alloc.healthy_ms > migrated_ms)):
            continue
        is_up = alloc.status == "healthy" and not pending.route_failure
        has_lasted = is_up and now_ms - alloc.healthy_ms >= DATA_LOAD_MS
        # The state does not say for how long a failed container was healthy.
        is_recent = alloc.scheduled_ms > migrated_ms and _is_undecided(state, pending, now_ms)
        if has_lasted or not is_recent:
            return False
    source = state.sources.get(state.services[name].owner)
    if source and source.hold and source.hold.at_ms >= rollback.started_ms:
        return False
    for volume in persistent_volumes(pending.spec):
        record = state.volumes.get(volume.name)
        # The new image must not open data that a user has restored for the old one.
        for copy in record.copies if record else ():
            if copy.reason == "replaced" and copy.since_ms >= migrated_ms:
                return False
    return not any(
        deploy.key == pending.key or name in dict(deploy.vacated)
        for deploy in state.deploys.values()
        if deploy_number(deploy.id) > deploy_number(rollback.id)
    )


def is_awaiting_roll_forwards(state: State, rollback: Deploy, now_ms: int) -> bool:
    """Return True if it is too early to say what runs after a rollback."""
    if not all(deploy.is_finished for deploy in list_roll_forwards(state, rollback)):
        return True
    pending = list_pending_roll_forwards(state, rollback, now_ms)
    return any(_is_undecided(state, item, now_ms) for item in pending)


def _is_undecided(state: State, pending: PendingRollForward, now_ms: int) -> bool:
    """Return True while the old version's time to start has not passed."""
    deploys = (pending.rollback, *list_roll_forwards(state, pending.rollback))
    since_ms = max(deploy.ended_ms or now_ms for deploy in deploys)
    spec = state.live_spec(pending.spec.name)
    if spec is None:
        return False
    deadline_ms = spec.health.deadline_ms
    allocs = state.active_allocs_of_service(spec.name)
    if not any(_may_be_starting_slowly(alloc, now_ms) for alloc in allocs):
        deadline_ms = min(deadline_ms, USUAL_DEADLINE_MS)
    return now_ms < since_ms + DECISION_MARGIN_MS + deadline_ms


def _may_be_starting_slowly(alloc: Allocation, now_ms: int) -> bool:
    """Return True if a replica has been started, and has neither served nor kept crashing."""
    if not alloc.started_ms or alloc.restarts >= CRASH_LOOP_STARTS:
        return False
    if not alloc.healthy_ms:
        return True
    # It may have exited right after its probe. The second start then takes as long as the first.
    start_ms = alloc.healthy_ms - alloc.scheduled_ms
    return now_ms - alloc.healthy_ms < start_ms + DECISION_MARGIN_MS


def describe_roll_forwards(state: State, rollback: Deploy) -> list[str]:
    """Say how each roll forward after a rollback has ended, or that it is running."""
    texts = []
    for deploy in list_roll_forwards(state, rollback):
        name = deploy.changes[0].service
        if deploy.committed:
            result = "it runs its new version again"
        elif deploy.failure:
            result = "rolling forward to its new version failed too"
        else:
            result = "it is rolling forward to its new version"
        texts.append(
            f"{describe_cause_of_roll_forward(rollback, name)}, and {result} ({deploy.id})"
        )
    return texts


def list_services_not_back(state: State, rollback: Deploy) -> list[str]:
    """Return the services that a rollback starts again, and that have no serving replica."""
    names: Iterable[str] = dict(rollback.vacated)
    if rollback.is_revert:
        names = (change.service for change in rollback.changes)
    return [
        name
        for name in names
        if (spec := state.live_spec(name))
        and state.desired_replicas(spec)
        and not any(map(is_live_and_serving, state.active_allocs_of_service(name)))
    ]


def describe_exceptions_to_rollback(state: State, rollbacks: Iterable[Deploy]) -> str:
    """Name the services that do not run their previous version after these rollbacks, or ""."""
    texts: list[str] = []
    for rollback in rollbacks:
        rolled_forward = {
            deploy.changes[0].service for deploy in list_roll_forwards(state, rollback)
        }
        texts += describe_roll_forwards(state, rollback)
        texts += [
            f"the previous version of {name} has not come back"
            for name in list_services_not_back(state, rollback)
            if name not in rolled_forward
        ]
    return "; ".join(dict.fromkeys(texts))

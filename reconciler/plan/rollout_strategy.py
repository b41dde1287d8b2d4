"""Choose and explain a rollout strategy (surge, rolling or recreate), and plan watch periods and
reverts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Literal

import msgspec

from reconciler.fsm.apply_deploys import is_standby_of_deploy
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, ReplicaSlot, Service, ServiceChange
from reconciler.language.spec import ServiceSpec, Strategy
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.same_version import is_same_version_and_scale

if TYPE_CHECKING:
    from reconciler.plan.volumes import VolumeTransferBetweenServices

RolloutStrategy = Literal["surge", "rolling", "recreate"]
WATCH_RESULT_FORMAT = 12
"""The first data format that extends a watch, records why it ended, and watches workers."""


class StrategyChoice(msgspec.Struct, frozen=True):
    """The rollout strategy chosen for a service's change, and the reason for it.

    `batch` is how many old replicas stop at a time before the deploy commits; 0 for none.
    `strategy` is "" if nothing starts.
    """

    strategy: RolloutStrategy | Literal[""] = ""
    reason: str = ""
    batch: int = 0


def candidate_rollout_strategies(
    diff: ServiceDiff, override: Strategy | None = None, volume_givers: Collection[str] = ()
) -> tuple[RolloutStrategy, ...]:
    """Return the strategies that a change may use, best first.

    `override` is the user's choice for this deploy. `volume_givers` are the services whose volume
    another service takes over. Two writers on one volume lose data, so an exclusive service always
    uses `recreate`.
    """
    if diff.action != "update" or diff.spec is None:
        return ("surge",)
    if _is_exclusive(diff) or diff.service in volume_givers:
        return ("recreate",)
    if diff.keeps_containers:
        return ("surge",)
    requested = override or diff.spec.strategy
    if requested == "auto" and diff.spec.stops_old_before_starting_new:
        return ("recreate",)
    return ("surge", "rolling") if requested == "auto" else (requested,)


def finalize_rollout_strategy(
    diff: ServiceDiff,
    strategy: RolloutStrategy,
    slots: Sequence[ReplicaSlot],
    live: Sequence[Allocation],
    override: Strategy | None = None,
    handovers: Sequence[VolumeTransferBetweenServices] = (),
) -> StrategyChoice:
    """Return the final strategy, reason and batch size for a change, given the strategy that
    placement chose.
    """
    outgoing = next((handover for handover in handovers if handover.giver == diff.service), None)
    incoming = next((handover for handover in handovers if handover.taker == diff.service), None)
    if diff.action == "create" and incoming:
        return StrategyChoice(
            "recreate",
            f"it takes over volume {incoming.volume} from {incoming.giver}, which stops first",
        )
    if diff.action == "create":
        return StrategyChoice("surge", "there are no running containers to replace")
    if diff.action == "remove" and outgoing:
        return StrategyChoice(
            "recreate",
            f"it stops before {outgoing.taker} starts and takes over its volume {outgoing.volume}",
            max(1, len(live)),
        )
    if diff.action == "remove":
        return StrategyChoice("", "it is no longer in the manifest")
    if diff.action == "unchanged" or diff.spec is None:
        return StrategyChoice("", "the spec and the image are unchanged")
    new = sum(not slot.keep for slot in slots)
    if diff.keeps_containers and not (new and strategy == "recreate"):
        return StrategyChoice("surge", _describe_kept_containers(len(slots) - new, new, len(live)))
    if strategy == "surge":
        return StrategyChoice(
            "surge", "there is capacity to run the new containers alongside the old ones"
        )
    if strategy == "recreate":
        return StrategyChoice(
            "recreate", _recreate_reason(diff, override), max(1, len(slots), len(live))
        )
    at_a_time = f"{diff.spec.max_parallel} at a time"
    is_requested = (override or diff.spec.strategy) == "rolling"
    return StrategyChoice(
        "rolling",
        f"as requested, {at_a_time}"
        if is_requested
        else f"there is not enough capacity to start all new containers at once: {at_a_time}",
        diff.spec.max_parallel,
    )


def _describe_kept_containers(kept_count: int, new: int, live: int) -> str:
    if new:
        return f"{kept_count} running containers are kept, {new} more are added"
    stopped = live - kept_count
    return "no containers are changed" if stopped <= 0 else f"{stopped} containers are stopped"


def _recreate_reason(diff: ServiceDiff, override: Strategy | None) -> str:
    first = "the old container stops before the new one starts"
    if any(spec is not None and spec.singleton for spec in (diff.spec, diff.old)):
        return f"it is a singleton: {first}"
    if _is_exclusive(diff):
        return f"it has a persistent volume: {first}"
    if (
        diff.spec is not None
        and diff.spec.stops_old_before_starting_new
        and (override or diff.spec.strategy) == "auto"
    ):
        return f"it has one replica and writes to a shared volume: {first}"
    return "as requested: the old containers stop before the new ones start"


def _is_exclusive(diff: ServiceDiff) -> bool:
    specs: tuple[ServiceSpec | None, ...] = (diff.spec, diff.old)
    return any(spec is not None and spec.forbids_concurrent_containers for spec in specs)


# The watch period after a switch: detect a failing version, and plan the revert.


def plan_post_deploy_watch_periods(
    diffs: Iterable[ServiceDiff], choices: Mapping[str, StrategyChoice]
) -> tuple[dict[str, int], tuple[str, ...]]:
    """Return each service's watch period in milliseconds: how long its old containers stay on
    standby for a revert after traffic has switched.

    Also return a warning for each service whose `watch` setting has no effect. A deploy's services
    are reverted together, so the longest `watch` applies to all that have routes.
    """
    diffs = list(diffs)
    eligible = [diff for diff in diffs if _can_stand_by(diff, choices[diff.service])]
    longest_ms = max((diff.spec.watch_ms for diff in eligible if diff.spec), default=0)
    warnings = tuple(
        f"`watch` has no effect for {diff.service}: its old containers stop before traffic is "
        f"switched ({choices[diff.service].strategy})"
        for diff in diffs
        if diff.spec is not None
        and diff.spec.watch_ms
        and diff.spec.routes
        and diff.action == "update"
        and choices[diff.service].batch
    )
    return {diff.service: longest_ms for diff in eligible if longest_ms}, warnings


def _can_stand_by(diff: ServiceDiff, choice: StrategyChoice) -> bool:
    """Return True if a service's old containers are replaced or removed, and could take traffic
    again.
    """
    routed = diff.old is not None and bool(diff.old.routes)
    return (
        routed
        and not choice.batch
        and (diff.action == "remove" or (diff.action == "update" and not diff.keeps_containers))
    )


def find_alloc_failed_after_deploy(state: State, deploy: Deploy) -> Allocation | None:
    """Return a failed allocation if, during the post-deploy watch period, more than half of a
    service's replicas have turned unhealthy; otherwise None.

    Only replicas that were healthy before count. Allocations lost with their node do not count
    against the version, because they are no longer live.
    """
    unhealthy: dict[str, list[Allocation]] = {}
    for alloc in state.allocations.values():  # a single pass, because this runs for every new state
        if (
            alloc.live
            and alloc.healthy_ms
            and alloc.status not in ("healthy", "stopping")
            and not alloc.is_restarting_after_planned_exit
        ):
            unhealthy.setdefault(alloc.service, []).append(alloc)
    for change in deploy.changes if unhealthy else ():
        spec = state.live_spec(change.service) if change.watch_ms else None
        failed = unhealthy.get(change.service, [])
        if spec is not None and 2 * len(failed) > max(1, state.desired_replicas(spec)):
            return max(failed, key=lambda alloc: (alloc.restarts, alloc.id))
    return None


def old_allocs_kept_for_revert(state: State, deploy: Deploy) -> list[Allocation]:
    """Return the old allocations that a deploy replaced but keeps running for a quick revert,
    sorted by id.
    """
    allocs = [alloc for alloc in state.allocations.values() if is_standby_of_deploy(alloc, deploy)]
    return sorted(allocs, key=lambda alloc: alloc.id)


def services_reverted_without_standby(state: State, deploy: Deploy) -> set[str]:
    """Return the services with a port that a revert leaves down until their previous version has
    started again.
    """
    return {
        change.service
        for change in (deploy.changes if deploy.reverts else ())
        if change.slots
        and not any(slot.keep for slot in change.slots)
        and (spec := state.specs.get(change.spec_hash))
        and spec.port is not None
    }


def plan_deploy_revert(
    state: State, deploy: Deploy, healthy_ids: Collection[str]
) -> tuple[ServiceChange, ...]:
    """Return the service changes that revert a whole deploy to the previous revisions.

    Standby allocations (old replicas that still run) in `healthy_ids` serve immediately; all other
    slots stay vacant and are healed.
    """
    previous = {service.name: service for service in deploy.before}
    return tuple(
        _plan_service_revert(state, deploy, change, previous.get(change.service), healthy_ids)
        for change in deploy.changes
        if change.action != "unchanged"
        and (change.watch_ms or not _still_runs_as_before(state, previous.get(change.service)))
    )


def _still_runs_as_before(state: State, previous: Service | None) -> bool:
    """Return True if a service runs what its earlier record did, as after a build that produced the
    same image. Reverting it would only restart it.
    """
    if previous is None:
        return False
    old, live = previous.find_revision(previous.live), state.live_revision(previous.name)
    return (
        old is not None
        and live is not None
        and (old.secrets, old.generation) == (live.secrets, live.generation)
        and is_same_version_and_scale(
            state.spec_of_revision(old), old.digest, state.spec_of_revision(live), live.digest
        )
    )


def _plan_service_revert(
    state: State,
    deploy: Deploy,
    change: ServiceChange,
    previous: Service | None,
    healthy_ids: Collection[str],
) -> ServiceChange:
    current = state.services.get(change.service)
    live = current.live if current else 0
    revision = previous.find_revision(previous.live) if previous else None
    if previous is None or revision is None:
        return ServiceChange(service=change.service, action="remove", from_revision=live)
    usable = [
        a
        for a in old_allocs_kept_for_revert(state, deploy)
        if a.service == change.service and a.id in healthy_ids
    ]
    kept_slots = {alloc.slot: ReplicaSlot(alloc.node, alloc.id) for alloc in usable}
    replicas = state.desired_replicas(state.specs[revision.spec_hash])
    return ServiceChange(
        service=change.service,
        action="update" if live else "create",
        from_revision=live,
        to_revision=max(previous.last_revision, current.last_revision if current else 0) + 1,
        spec_hash=revision.spec_hash,
        digest=revision.digest,
        secrets=revision.secrets,
        generation=revision.generation,
        owner=previous.owner,
        diverged=previous.diverged,
        slots=tuple(kept_slots.get(number, ReplicaSlot("")) for number in range(replicas)),
    )

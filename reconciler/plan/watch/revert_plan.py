"""Plan an automatic rollback: what it restores, what starts first, and what prevents it. Pure.

The ordinary planner computes the changes, and places the old containers that start before the
switch. Healing places the others afterwards.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.fsm.deploy_changes_by_service import find_service_change
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Allocation,
    Deploy,
    DeployFailure,
    PinnedSecretVersion,
    ReplicaSlot,
    Revision,
    ServiceChange,
)
from reconciler.language.spec import ServiceSpec, list_needed_services
from reconciler.plan.capacity import find_node_for_replica
from reconciler.plan.dependency_order import is_meant_to_run
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import DesiredService
from reconciler.plan.placement import ExistingReplica
from reconciler.plan.releases.watch_scope import (
    get_origin_of_service,
    is_replacement,
    is_running,
    list_changes_to_revert,
)
from reconciler.plan.rollout_strategy import allows_unavailable_replica
from reconciler.plan.same_version import is_same_version_and_scale
from reconciler.plan.serving import ServingVerdict, has_healthy_replica
from reconciler.plan.stored_reasons import fails_probes
from reconciler.plan.watch.standbys import (
    find_last_failed_start,
    list_standbys,
    list_started_standbys,
)
from reconciler.plan.worker_failures import list_replicas

MAX_WAIT_FOR_ROOM_MS = 30_000
"""How long the start waits for the capacity of the replaced containers, if they are stopping."""


class RevertPlan(NamedTuple):
    """The `changes` of a revert, and those of them whose old version must be healthy `first`.

    `obstacle` says why the new version must stay. `awaits_room`: the planned nodes are free only
    once the replaced containers have stopped.
    """

    changes: tuple[ServiceChange, ...] = ()
    first: tuple[ServiceChange, ...] = ()
    obstacle: str = ""
    is_node_fault: bool = False
    awaits_room: bool = False


def plan_revert(
    state: State,
    deploy: Deploy,
    failure: DeployFailure,
    standby_health: Mapping[str, bool],
    verdicts: Mapping[str, ServingVerdict],
    now_ms: int,
    suspects: Collection[str] = (),
) -> RevertPlan:
    """Return the plan that reverts a deploy to the previous revisions, but reverts no hotfix.

    `standby_health` has the standbys that run, by id. The healthy ones take over, and so do those
    that were started for the revert. `verdicts` say whether the new versions still serve.
    """
    name = failure.service
    kept = {a.id for a in list_standbys(state, deploy) if not a.standby_for} & standby_health.keys()
    healthy_ids = [key for key in kept if standby_health[key]]
    if kept and not healthy_ids:  # the cause is not the version
        return RevertPlan(obstacle="the old version fails its health check too")
    if all(record.name != name for record in deploy.before):
        return RevertPlan(obstacle=f"{name} failed after a later deploy had ended its rollback")
    try:
        changes = plan_deploy_revert(state, deploy, healthy_ids, name)
    except MillError as error:
        return RevertPlan(obstacle=f"the old version cannot be deployed ({error.what})")
    is_serving = verdicts.get(name) == "serving"
    if obstacle := _describe_useless_revert(state, deploy, changes, failure, is_serving):
        return RevertPlan(changes, obstacle=obstacle)
    if homeless := _find_service_without_node(state, deploy, changes, name):
        repaired = replace(state, nodes={k: replace(n, fault="") for k, n in state.nodes.items()})
        is_node_fault = not _find_service_without_node(repaired, deploy, changes, name)
        obstacle = f"no node can run the old version of {homeless}"
        return RevertPlan(changes, obstacle=obstacle, is_node_fault=is_node_fault)
    running = [service for service, verdict in verdicts.items() if verdict != "down"]
    plan = RevertPlan(changes)
    for first in _list_groups_to_start_first(state, deploy, changes, running):
        if alloc := find_last_failed_start(state, deploy, first):
            if _needs_reverted_server(state, alloc.service, changes, name):
                break
            obstacle = f"the old version did not start ({alloc.id} on {alloc.node} {alloc.reason})"
            return RevertPlan(changes, obstacle=obstacle)
        if placed := _place(state, deploy, first, suspects, now_ms):
            plan = placed._replace(changes=changes)
            break
    tried = [*plan.first, *(c for c in changes if c.has_kept_slot)]
    watched = find_service_change(deploy.revertible_changes, name)
    is_untried = watched and watched.batch and all(c.service != name for c in tried)
    if is_serving and failure.is_probe_failure and is_untried:
        # If load is the cause, stopping replicas that only fail their probes would make it worse.
        obstacle = "it still serves, and the old version cannot be tried beside it"
        return RevertPlan(changes, obstacle=obstacle)
    return plan


def plan_deploy_revert(
    state: State, deploy: Deploy, healthy_ids: Collection[str], failed_service: str = ""
) -> tuple[ServiceChange, ...]:
    """Return a revert's changes, whose slots have only the standbys. Raises MillError."""
    records = {service.name: service for service in deploy.before}
    undone = {}
    revisions: dict[str, Revision] = {}
    for change in list_changes_to_revert(state, deploy, failed_service):
        name = change.service
        old = records[name].find_revision(records[name].live) if name in records else None
        # After a build that produced the same image, a revert would only restart the service.
        live = _find_live_twin(state, name, old) if old and not change.watch_ms else None
        is_same = old and live and (old.secrets, old.generation) == (live.secrets, live.generation)
        if change.action != "unchanged" and not is_same:
            undone[name] = change
            revisions |= {name: old} if old else {}
    desired = [
        DesiredService(
            _keep_later_scaling(state, undone[name], state.spec_of_revision(revision)),
            revision.digest,
            _keep_rotated_secrets(state, undone[name], revision),
            restart=True,
            restored_spec_hash="",
        )
        for name, revision in revisions.items()
    ]
    removed = (undone.keys() - revisions.keys()) & state.services.keys()
    removed |= revisions.keys() & state.tasks.keys()  # the deploy has turned it into a task
    plan = make_deploy_plan(desired, state, remove=removed, is_rollback=True, standbys={})
    standbys = [a for a in list_standbys(state, deploy) if a.id in healthy_ids or a.standby_for]
    changes = []
    for diff, change in zip(plan.diffs, plan.changes, strict=True):
        name = change.service
        if diff.spec is None:
            changes.append(replace(change, digest=""))
            continue
        kept = {
            alloc.slot: ReplicaSlot(alloc.node, alloc.id)
            for alloc in standbys
            if alloc.service == name
            if diff.secrets
            == (alloc.standby_secrets if alloc.standby_for else revisions[name].secrets)
        }
        slots = (kept.get(n, ReplicaSlot("")) for n in range(state.desired_replicas(diff.spec)))
        # The service returns to its earlier record, which a user's deploy would not do.
        restored = replace(
            change,
            to_revision=max(change.to_revision, records[name].last_revision + 1),
            spec_hash=revisions[name].spec_hash,
            generation=revisions[name].generation,
            owner=records[name].owner,
            diverged=records[name].diverged,
            strategy="",
            slots=tuple(slots),
        )
        changes.append(
            replace(restored, stops_first=_goes_in_batches(state, undone[name], restored))
        )
    return tuple(changes)


def _place(
    state: State,
    deploy: Deploy,
    changes: Sequence[ServiceChange],
    suspects: Collection[str],
    now_ms: int,
) -> RevertPlan | None:
    """Return a plan that has a node for each replica of `changes`, or None if they do not fit."""
    desired = []
    standbys = {}
    for change in changes:
        spec = state.specs[change.spec_hash]
        spec = replace(spec, routes=(), listens=(), aliases=())  # the whole revert was checked
        spec = spec if spec.per_node else replace(spec, replicas=len(change.slots))
        desired.append(DesiredService(spec, change.digest, change.secrets, restart=True))
        started = list_started_standbys(state, deploy, change.service)
        standbys[change.service] = tuple(ExistingReplica(a.id, a.node, a.slot) for a in started)
    states = [state]
    pending = deploy.pending_revert
    if pending is None or now_ms - pending.since_ms <= MAX_WAIT_FOR_ROOM_MS:
        allocs = (a for change in changes for a in state.active_allocs_of_service(change.service))
        states.append(_without_allocs(state, [a for a in allocs if a.status == "stopping"]))
    for candidate in states:
        with suppress(MillError):
            plan = make_deploy_plan(
                desired, candidate, strategy="surge", suspects=suspects, standbys=standbys
            )
            slots = {change.service: change.slots for change in plan.changes}
            first = tuple(replace(change, slots=slots[change.service]) for change in changes)
            return RevertPlan(first=first, awaits_room=candidate is not state)
    return None


def _list_groups_to_start_first(
    state: State, deploy: Deploy, changes: Sequence[ServiceChange], running: Collection[str]
) -> list[list[ServiceChange]]:
    """Return the groups of changes whose old version may start before the switch, the best first.

    The sites are the routed services without `standby` that may run twice, and the `running` that
    fail their probes and have lost their standbys. Unless a site is down, the other services with a
    port start too, so that the old version is judged as a whole. Nothing starts first if no site
    has anything to lose, or if a service with a standby has no healthy replica.
    """
    sites = []
    backends = []
    has_something_to_lose = False
    for change in changes:
        name = change.service
        watched = find_service_change(deploy.revertible_changes, name)
        if watched is None or not change.slots:
            continue
        spec = state.specs[change.spec_hash]
        is_healthy = has_healthy_replica(state, name)
        # Only a new start shows whether the old version passes the probes that the new one fails.
        lacks_standby = not (is_healthy or change.has_kept_slot)
        needs_start = name in running and (
            lacks_standby or list_started_standbys(state, deploy, name)
        )
        if watched.keeps_standby and not needs_start:
            if change.action == "update" and not is_healthy:
                return []
        elif spec.is_only_writer or _excludes_other_version(watched, spec) or spec.port is None:
            continue  # only a deploy's `--strategy` lets an only writer run beside another version
        elif spec.routes and is_replacement(watched):
            sites.append(change)
        elif change.action == "update":
            backends.append(change)
        if spec.routes and (is_healthy or name in running):
            has_something_to_lose = True
    has_backends = backends and not list_down_services(state, deploy, running)
    groups = [sites + backends, sites] if has_backends else [sites]
    return list(filter(None, groups)) if has_something_to_lose else []


def list_down_services(state: State, deploy: Deploy, running: Collection[str] = ()) -> list[str]:
    """Return a revert's routed services that have no healthy replica, except the `running`."""
    specs = filter(None, map(state.live_spec, list_replaced_services(state, deploy)))
    routed = (spec.name for spec in specs if spec.routes and state.desired_replicas(spec))
    return [name for name in routed if not (name in running or has_healthy_replica(state, name))]


def list_replaced_services(state: State, deploy: Deploy) -> list[str]:
    """Return the services that run a version of a deploy which its revert would replace."""
    changes = deploy.revertible_changes
    return [c.service for c in changes if is_replacement(c) and is_running(state, c)]


def _describe_useless_revert(
    state: State,
    deploy: Deploy,
    changes: Sequence[ServiceChange],
    failure: DeployFailure,
    is_serving: bool,
) -> str:
    """Return why a revert's `changes` could not cure `failure`, or ""."""
    if deploy.pending_revert:
        return ""  # that was decided when the failure was new
    alloc = state.allocations.get(failure.alloc)
    fails_only_probes = is_serving and alloc is not None and fails_probes(alloc)
    origin = get_origin_of_service(state, deploy, failure.service)
    if fails_only_probes and failure.service in origin.unhealthy_at_start:
        return "it still serves, and the old version was already failing its health check"
    has_standby = any(change.has_kept_slot for change in changes)
    if (fails_only_probes or not has_standby) and _is_same_version(state, deploy, changes):
        return "a rollback would restore the same version"
    return ""


def _is_same_version(state: State, deploy: Deploy, changes: Sequence[ServiceChange]) -> bool:
    """Return True if a revert's `changes` would restore only what runs, as after `mill restart`."""
    return all(change.action == "unchanged" for change in deploy.tasks) and all(
        change.action == "update"
        and (live := _find_live_twin(state, change.service, change))
        and live.secrets == change.secrets
        for change in changes
    )


def _find_live_twin(state: State, name: str, old: Revision | ServiceChange) -> Revision | None:
    """Return a service's live revision if it has the same version and scale as `old`."""
    live = state.live_revision(name)
    spec = state.specs.get(old.spec_hash)
    if live is None or spec is None:
        return None
    is_same = is_same_version_and_scale(spec, old.digest, state.spec_of_revision(live), live.digest)
    return live if is_same else None


def find_shared_dependency_outage(state: State, deploy: Deploy, revert: ServiceChange) -> str:
    """Return a service without a healthy replica that the old and the new version both name, or "".

    A service that the deploy has changed does not count, because the revert may repair it.
    """
    specs = filter(None, (state.specs[revert.spec_hash], state.live_spec(revert.service)))
    names = set.intersection(*map(list_needed_services, specs))
    names -= {c.service for c in deploy.revertible_changes if c.action != "unchanged"}
    needed = (name for name in sorted(names) if is_meant_to_run(state, name))
    return next((name for name in needed if not has_healthy_replica(state, name)), "")


def _find_service_without_node(
    state: State, deploy: Deploy, changes: Sequence[ServiceChange], failed_service: str
) -> str:
    """Return a watched service that a revert's `changes` would leave down, because no node could
    run its old version; or "".

    A worker never blocks the rollback of a service with a port. Nor does a service that has no
    replica to lose, unless it has failed the watch.
    """
    watched = {change.service for change in deploy.revertible_changes if change.watch_ms}
    watched.add(failed_service)
    restored = [change for change in changes if change.slots and change.service in watched]
    with_port = [change for change in restored if state.specs[change.spec_hash].port is not None]
    kept = {slot.keep for change in changes for slot in change.slots}
    allocs = (a for change in changes for a in state.active_allocs_of_service(change.service))
    freed = _without_allocs(state, [alloc for alloc in allocs if alloc.id not in kept])
    # The kept standbys go live. Only those of other watches can give up their room.
    live = {k: replace(a, standby=False) for k, a in freed.allocations.items() if k in kept}
    freed = replace(freed, allocations={**freed.allocations, **live})
    for change in with_port or restored:
        name = change.service
        is_needed = name == failed_service or list_replicas(state, name)
        has_standby = change.has_kept_slot
        if is_needed and not has_standby and not _has_room(freed, change, count_standbys=False):
            return name
    return ""


def _has_room(state: State, change: ServiceChange, *, count_standbys: bool = True) -> bool:
    spec = state.specs[change.spec_hash]
    needs = (spec.name, spec.cpu_milli, spec.memory_bytes, change.digest, set(state.nodes), spec)
    return isinstance(find_node_for_replica(state, *needs, count_standbys=count_standbys), str)


def list_untried_servers(
    state: State, deploy: Deploy, changes: Sequence[ServiceChange]
) -> list[ServiceChange]:
    """Return a revert's changes of services with a port whose old version does not run yet."""
    return [
        change
        for change in changes
        if change.slots and not change.has_kept_slot
        if state.specs[change.spec_hash].port is not None
        if (failed := find_service_change(deploy.revertible_changes, change.service))
        if is_replacement(failed)
    ]


def _excludes_other_version(failed: ServiceChange, old: ServiceSpec) -> bool:
    """Return True if a service's old version must not run beside the one that has failed."""
    return "recreate" in (failed.strategy, old.strategy) or old.forbids_concurrent_containers


def awaits_reverted_containers(state: State, service: str) -> bool:
    """Return True if a reverted service must not start until its failed version has stopped."""
    live = state.live_revision(service)
    revert = state.deploys.get(live.deploy) if live else None
    failed = state.deploys.get(revert.reverts) if revert else None
    if live is None or failed is None:
        return False
    change = get_origin_of_service(state, failed, service).find_service_change(service)
    change = change or ServiceChange(service=service, action="update")
    return _excludes_other_version(change, state.spec_of_revision(live)) and any(
        alloc.status == "stopping" and alloc.revision < live.number
        for alloc in state.active_allocs_of_service(service)
    )


def _goes_in_batches(state: State, failed: ServiceChange, revert: ServiceChange) -> bool:
    """Return True if the revert of a rolling update replaces the replicas as that update did,
    because the whole old version has not started first. The new replicas serve until theirs is
    healthy.
    """
    if failed.strategy != "rolling" or len(revert.slots) < 2 or revert.has_kept_slot:
        return False
    spec = state.specs[revert.spec_hash]
    if len(failed.slots) > 1 and allows_unavailable_replica(spec, state.live_spec(spec.name)):
        return True
    may_overlap = bool(failed.watch_ms) and not _excludes_other_version(failed, spec)
    return may_overlap and _has_room(state, revert)


def _needs_reverted_server(
    state: State, service: str, changes: Sequence[ServiceChange], failed_service: str
) -> bool:
    """Return True if a service's old version depends on a service with a port that is failing or
    gone, and that only the revert's `changes` restore. It may then start only after the switch.
    """
    specs = {change.service: state.specs[change.spec_hash] for change in changes if change.slots}
    needed = list_needed_services(specs[service]) - {service}
    return any(
        specs[name].port is not None
        and (name == failed_service or not has_healthy_replica(state, name))
        for name in needed & specs.keys()
    )


def _without_allocs(state: State, allocs: Collection[Allocation]) -> State:
    ids = {alloc.id for alloc in allocs}
    return replace(state, allocations={k: a for k, a in state.allocations.items() if k not in ids})


def _keep_later_scaling(state: State, failed: ServiceChange, spec: ServiceSpec) -> ServiceSpec:
    """Return the spec to restore, with the replicas that a user has set during a default watch."""
    live = state.live_spec(failed.service)
    if live is None or not failed.default_watch_ms or live.per_node or spec.per_node:
        return spec
    later = (r for r in state.services[live.name].revisions if r.number > failed.to_revision)
    deploys = filter(None, (state.deploys.get(revision.deploy) for revision in later))
    if not any(deploy.origin.kind == "scale" for deploy in deploys):
        return spec
    replicas = min(live.replicas, 1) if spec.forbids_concurrent_containers else live.replicas
    return replace(spec, replicas=replicas)


def _keep_rotated_secrets(
    state: State, failed: ServiceChange, previous: Revision
) -> tuple[PinnedSecretVersion, ...]:
    """Return the secrets of the revision that a revert restores, with the values that a user has
    set and applied during the watch. The values that they replaced may be revoked.
    """
    live = state.live_revision(failed.service)
    if live is None or _find_live_twin(state, failed.service, previous):
        # The version is the same, so only the new secret values can have caused the failure.
        return previous.secrets
    rotated = {
        pin.name: pin
        for pin in live.secrets
        if pin not in failed.secrets
        and (secret := state.secrets.get(pin.name))
        and not secret.source
    }
    return tuple(rotated.get(pin.name, pin) for pin in previous.secrets)

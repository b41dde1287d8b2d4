"""Compute the node capacity that containers and running deploys reserve, and the resources that
deploys claim.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

import msgspec

from reconciler.fsm.apply_volumes import spec_of_container
from reconciler.fsm.commands import StartDeploy
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import (
    ENDED_STATUSES,
    Allocation,
    Deploy,
    SecretChange,
    ServiceChange,
    TaskChange,
    persistent_volumes,
)
from reconciler.language.spec import (
    DEFAULT_CPU_MILLI,
    ServiceSpec,
    TaskSpec,
    Workload,
    list_needed_services,
    list_project_names,
    referenced_resources,
)
from reconciler.plan.data.upgrades import needs_backup

ADDRESSES_PER_NODE = 253
"""The number of container addresses in a node's /24 (.2 to .254)."""
ResourceUsage = tuple[int, int, int, int]
"""An amount of guaranteed CPU and of default CPU in thousandths of a core, memory in bytes, and IP
addresses.
"""

NO_USAGE: ResourceUsage = (0, 0, 0, 0)


class NodeReservation(msgspec.Struct, frozen=True):
    """The CPU, memory and number of addresses reserved on a node.

    `default_cpu_milli` is the part of `cpu_milli` that no manifest states. It counts as load, but
    never fills the node.
    """

    cpu_milli: int = 0
    memory_bytes: int = 0
    allocations: int = 0
    default_cpu_milli: int = 0

    @property
    def guaranteed_cpu_milli(self) -> int:
        return self.cpu_milli - self.default_cpu_milli


def add_reservations(
    first: Mapping[str, NodeReservation], second: Mapping[str, NodeReservation]
) -> dict[str, NodeReservation]:
    """Return the sum of two sets of reservations, by node."""
    total = dict(first)
    for node, added in second.items():
        before = total.get(node, NodeReservation())
        total[node] = NodeReservation(
            before.cpu_milli + added.cpu_milli,
            before.memory_bytes + added.memory_bytes,
            before.allocations + added.allocations,
            before.default_cpu_milli + added.default_cpu_milli,
        )
    return total


def guaranteed_cpu_milli_of(state: State, container: AllocOrRun) -> int:
    """Return the CPU that a container's manifest states, or 0 if it has the default."""
    if container.cpu_milli != DEFAULT_CPU_MILLI:
        return container.cpu_milli
    spec = spec_of_container(state, container)
    return container.cpu_milli if spec and spec.cpu_origin == "stated" else 0


def resource_usage_of(state: State, container: AllocOrRun) -> ResourceUsage:
    """Return the resources that an allocation or run reserves."""
    guaranteed = guaranteed_cpu_milli_of(state, container)
    return guaranteed, container.cpu_milli - guaranteed, container.memory_bytes, 1


def reservations_by_node(
    state: State,
    *,
    count_standbys: bool = True,
    count_previews: bool = True,
    healing_service: str = "",
) -> dict[str, NodeReservation]:
    """Return the capacity reserved on each node by active allocations and runs, and by running
    deploys for containers they have yet to place or may have to restore.

    If `count_standbys` is False, standby allocations count as free. If `count_previews` is False,
    previews count only for their addresses, because they are evicted when their capacity is taken.
    `healing_service` is a service being healed, which may use the capacity that its rollback
    reserves.
    """
    cpu: Counter[str] = Counter()
    guaranteed: Counter[str] = Counter()
    memory: Counter[str] = Counter()
    count: Counter[str] = Counter()
    rollouts = {
        change.service: RolloutReservation(state, deploy, change)
        for deploy in state.running_deploys()
        for change in deploy.changes
        if change.batch
        and not deploy.committed
        and not (deploy.outcome == "rolling_back" and change.service == healing_service)
    }
    for alloc in state.allocations.values() if rollouts else ():
        if alloc.service in rollouts and alloc.status in ENDED_STATUSES:
            rollouts[alloc.service].add_ended_alloc(alloc)
    for container in state.active_allocs_and_runs():
        if isinstance(container, Allocation):
            if container.service in rollouts:
                rollouts[container.service].add_active_alloc(container)
                continue
            if container.standby and not count_standbys:
                continue
            if container.status == "stopping" and not container.started_ms:
                count[container.node] += 1  # stopped before it ever started
                continue
        if (
            not count_previews
            and state.preview_sources
            and is_preview_workload(spec_of_container(state, container))
        ):
            count[container.node] += 1
            continue
        cpu[container.node] += container.cpu_milli
        guaranteed[container.node] += guaranteed_cpu_milli_of(state, container)
        memory[container.node] += container.memory_bytes
        count[container.node] += 1
    for node, (guaranteed_milli, default_milli, memory_bytes, addresses) in chain.from_iterable(
        rollout.peak_usage() for rollout in rollouts.values()
    ):
        if node not in state.nodes:
            continue  # the node was removed; its replicas are restored elsewhere
        cpu[node] += guaranteed_milli + default_milli
        guaranteed[node] += guaranteed_milli
        memory[node] += memory_bytes
        count[node] += addresses
    for node, spec in chain.from_iterable(
        _planned_placements(state, deploy) for deploy in state.running_deploys()
    ):
        cpu[node] += spec.cpu_milli
        guaranteed[node] += spec.guaranteed_cpu_milli
        memory[node] += spec.memory_bytes
        count[node] += 1
    for deploy in state.running_deploys():
        for alloc in _kept_allocs_gaining_guarantee(state, deploy):
            guaranteed[alloc.node] += alloc.cpu_milli
    return {
        node: NodeReservation(cpu[node], memory[node], count[node], cpu[node] - guaranteed[node])
        for node in count
    }


def is_preview_workload(*specs: Workload | None) -> bool:
    """Return True if any of `specs` belongs to a preview environment.

    Callers need this because only previews must respect other previews' capacity.
    """
    return any(spec is not None and spec.preview_alias is not None for spec in specs)


def state_without_deploying_services(state: State) -> State:
    """Return a copy of the cluster state without the running deploys and the allocations of the
    services that they change.

    It shows the most capacity that can be free once those deploys finish.
    """
    changed = {
        change.service
        for deploy in state.running_deploys()
        for change in deploy.changes
        if change.action != "unchanged"
    }
    return msgspec.structs.replace(
        state,
        active_deploy="",
        other_running_deploy_ids=(),
        allocations={
            key: alloc for key, alloc in state.allocations.items() if alloc.service not in changed
        },
    )


def overcommitted_nodes(state: State, *, count_previews: bool = True) -> frozenset[str]:
    """Return the nodes whose guaranteed CPU, memory or addresses exceed their capacity.

    Standby allocations (old replicas kept for a quick revert) count as reserved.
    """
    reservations = reservations_by_node(state, count_previews=count_previews)
    return frozenset(
        name
        for name, node in state.nodes.items()
        if (reservation := reservations.get(name)) is not None
        and (
            reservation.guaranteed_cpu_milli > node.cpu_milli
            or reservation.memory_bytes > node.memory_bytes
            or reservation.allocations > ADDRESSES_PER_NODE
        )
    )


def nodes_by_image_digest(state: State) -> dict[str, frozenset[str]]:
    """Map each image digest to the nodes that have it, inferred from the recorded allocations and
    runs.
    """
    nodes: dict[str, set[str]] = {}
    containers: list[AllocOrRun] = [*state.allocations.values(), *state.runs.values()]
    for container in containers:
        if container.digest and container.started_ms:
            nodes.setdefault(container.digest, set()).add(container.node)
    return {digest: frozenset(names) for digest, names in nodes.items()}


def _planned_placements(state: State, deploy: Deploy) -> Iterator[tuple[str, Workload]]:
    """Yield the node and spec of each slot and task that a running deploy has not scheduled yet.
    Batched rollouts are left to `RolloutReservation`.
    """
    if deploy.committed or deploy.outcome != "running":
        return
    started = {run.name for run in state.runs.values() if run.deploy == deploy.id}
    for task in deploy.tasks:
        task_spec = state.task_specs.get(task.spec_hash)
        if task_spec and task.node and task.task not in started:
            yield task.node, task_spec
    scheduled = {
        (alloc.service, alloc.slot)
        for alloc in state.allocations.values()
        if alloc.deploy == deploy.id
    }
    for change in deploy.changes:
        spec = state.specs.get(change.spec_hash) if not change.batch else None
        for number, slot in enumerate(change.slots if spec else ()):
            if spec and not slot.keep and (change.service, number) not in scheduled:
                yield slot.node, spec


def _kept_allocs_gaining_guarantee(state: State, deploy: Deploy) -> Iterator[Allocation]:
    """Yield the allocations whose default CPU becomes a stated one when the deploy commits."""
    if deploy.committed or deploy.outcome != "running":
        return
    for change in deploy.changes:
        spec = state.specs.get(change.spec_hash)
        for slot in change.slots if spec and spec.cpu_origin == "stated" else ():
            alloc = state.allocations.get(slot.keep)
            if (
                alloc
                and alloc.status not in ENDED_STATUSES
                and not guaranteed_cpu_milli_of(state, alloc)
            ):
                yield alloc


class RolloutReservation:
    """The capacity reserved for a service that a running deploy replaces by rolling or recreate.

    From the start until the commit or the end of the rollback, it reserves the peak that any step
    needs on each node. Otherwise another deploy could take the difference, and this one could
    neither continue nor roll back.
    """

    def __init__(self, state: State, deploy: Deploy, change: ServiceChange) -> None:
        self._state = state
        self._deploy = deploy
        self._change = change
        self._spec = state.specs.get(change.spec_hash)
        self._active_usage: dict[str, ResourceUsage] = {}
        self._leftover_usage: dict[str, ResourceUsage] = {}
        self._node_by_slot: dict[int, str] = {}
        self._old_by_slot: dict[int, Allocation] = {}

    def add_ended_alloc(self, alloc: Allocation) -> None:
        """Include an ended allocation in the rollout's reserved capacity if it ended after the
        deploy started, because a rollback may have to restore it.
        """
        if (
            alloc.revision == self._change.from_revision
            and alloc.healthy_ms
            and alloc.ended_ms >= self._deploy.started_ms
        ):
            self._record_old_alloc(alloc)

    def add_active_alloc(self, alloc: Allocation) -> None:
        """Include an allocation that has not ended in the calculation of the rollout's reserved
        capacity.
        """
        if alloc.status == "stopping" and not alloc.started_ms:
            return  # stopped before it ever started
        if alloc.deploy == self._deploy.id:
            self._node_by_slot[alloc.slot] = alloc.node
        elif alloc.revision == self._change.from_revision or (
            alloc.is_routed_early
            and (self._change.stops_first or self._change.strategy == "recreate")
        ):
            self._record_old_alloc(alloc)
        else:  # left over from an earlier failed deploy; no step waits for it to stop
            self._leftover_usage[alloc.node] = add_resource_usage(
                self._leftover_usage.get(alloc.node, NO_USAGE),
                resource_usage_of(self._state, alloc),
            )
            return
        if alloc.deploy != self._deploy.id or alloc.started_ms:
            self._active_usage[alloc.node] = add_resource_usage(
                self._active_usage.get(alloc.node, NO_USAGE), resource_usage_of(self._state, alloc)
            )

    def peak_usage(self) -> Iterator[tuple[str, ResourceUsage]]:
        """Yield each node's peak usage over all steps of the rollout."""
        current: dict[str, ResourceUsage] = {}
        for old in self._old_by_slot.values():
            current[old.node] = add_resource_usage(
                current.get(old.node, NO_USAGE), resource_usage_of(self._state, old)
            )
        peak = {
            node: max_resource_usage(
                current.get(node, NO_USAGE), self._active_usage.get(node, NO_USAGE)
            )
            for node in current.keys() | self._active_usage.keys()
        }
        slots = self._change.slots
        rolling = self._change.strategy == "rolling"
        size = self._change.batch if rolling else max(1, len(slots))
        current = current if rolling else {}
        for batch_start in range(0, len(slots) if self._spec else 0, size):
            batch = range(batch_start, min(batch_start + size, len(slots)))
            for number in batch:
                if self._spec and not slots[number].keep:
                    node = self._node_by_slot.get(number, slots[number].node)
                    replica_size = self._compute_added_usage(self._spec, number, node)
                    current[node] = add_resource_usage(current.get(node, NO_USAGE), replica_size)
                    peak[node] = max_resource_usage(peak.get(node, NO_USAGE), current[node])
            for number in batch if rolling and not self._change.stops_first else ():
                if number in self._old_by_slot and not slots[number].keep:
                    old = self._old_by_slot[number]
                    current[old.node] = add_resource_usage(
                        current[old.node], resource_usage_of(self._state, old), -1
                    )
        for node, leftover in self._leftover_usage.items():
            peak[node] = add_resource_usage(peak.get(node, NO_USAGE), leftover)
        yield from sorted(peak.items())

    def _compute_added_usage(self, spec: ServiceSpec, slot: int, node: str) -> ResourceUsage:
        """Return a new replica's usage, minus that of the old replica if it stops first there."""
        usage = _replica_usage(spec)
        old = self._old_by_slot.get(slot)
        if self._change.stops_first and old is not None and old.node == node:
            growth = add_resource_usage(usage, resource_usage_of(self._state, old), -1)
            return max_resource_usage(growth, NO_USAGE)
        return usage

    def _record_old_alloc(self, alloc: Allocation) -> None:
        """Record the newest old allocation of each slot, which is the one that a
        rollback restores.
        """
        existing = self._old_by_slot.get(alloc.slot)
        if existing is None or (existing.scheduled_ms, existing.id) < (
            alloc.scheduled_ms,
            alloc.id,
        ):
            self._old_by_slot[alloc.slot] = alloc


def _replica_usage(spec: Workload) -> ResourceUsage:
    return spec.guaranteed_cpu_milli, spec.default_cpu_milli, spec.memory_bytes, 1


def add_resource_usage(first: ResourceUsage, other: ResourceUsage, sign: int = 1) -> ResourceUsage:
    return (
        first[0] + sign * other[0],
        first[1] + sign * other[1],
        first[2] + sign * other[2],
        first[3] + sign * other[3],
    )


def max_resource_usage(first: ResourceUsage, other: ResourceUsage) -> ResourceUsage:
    return (
        max(first[0], other[0]),
        max(first[1], other[1]),
        max(first[2], other[2]),
        max(first[3], other[3]),
    )


# The resources that a deploy claims while it runs. Deploys with conflicting claims run in turn.
#
# These rules may change in any version: the log records the decision, and itself rejects only
# deploys that change the same service or task (`apply_deploys`).


class DeployResourceClaims(msgspec.Struct, frozen=True):
    """The services, tasks, volumes, hosts and ports that a deploy locks or relies on, which decide
    whether two deploys can run at once.

    Resources are given by display name:
    - `exclusive`: no other deploy may change these.
    - `created_or_removed`: those of them that are services which it creates or removes.
    - `required`: other services that must exist.
    - `assumed_unchanged`: resources already in the desired state. Checked only at the start,
      because a later deploy may change them.
    """

    exclusive: frozenset[str] = frozenset()
    created_or_removed: frozenset[str] = frozenset()
    required: frozenset[str] = frozenset()
    assumed_unchanged: frozenset[str] = frozenset()

    def first_conflict(self, earlier: DeployResourceClaims) -> str:
        """Return the first resource on which these claims conflict with an earlier deploy's,
        or "".
        """
        conflicts = (
            ((self.exclusive | self.assumed_unchanged) & earlier.exclusive)
            | (self.required & earlier.created_or_removed)
            | (self.created_or_removed & earlier.required)
        )
        return min(conflicts, default="")


def compute_deploy_resource_claims(
    changes: Iterable[ServiceChange],
    tasks: Iterable[TaskChange],
    specs: Mapping[str, Workload],
    state: State,
    secrets: Iterable[SecretChange] = (),
) -> DeployResourceClaims:
    """Return the resources that a planned or running deploy locks or relies on, to detect conflicts
    with other deploys.

    `specs` is keyed by hash, and may include specs that are not stored yet.
    """
    exclusive = _secret_claims(secrets)
    created_or_removed = set[str]()
    required = set[str]()
    for change in changes:
        exclusive.add(f"service {change.service}")
        if change.action == "unchanged":
            continue
        new = specs.get(change.spec_hash)
        old = state.live_spec(change.service)
        if change.action in ("create", "remove"):
            created_or_removed.add(f"service {change.service}")
        required |= _dependency_claims(new)
        exclusive |= list_address_claims(new) ^ list_address_claims(
            old
        )  # unchanged addresses cannot conflict
        exclusive |= _volume_claims(new) | _volume_claims(old)
    for task_change in tasks:
        exclusive.add(f"task {task_change.task}")
        task = specs.get(task_change.spec_hash) if task_change.action != "unchanged" else None
        required |= _dependency_claims(task)
        exclusive |= _volume_claims(task)
    return DeployResourceClaims(
        frozenset(exclusive), frozenset(created_or_removed), frozenset(required - exclusive)
    )


def running_deploy_resource_claims(deploy: Deploy, state: State) -> DeployResourceClaims:
    """Return the resources that a running deploy locks or relies on.

    Once it has switched traffic to the new version, it no longer requires its dependencies.
    """
    specs: dict[str, Workload] = {**state.specs, **state.task_specs}
    result = compute_deploy_resource_claims(
        deploy.changes, deploy.tasks, specs, state, deploy.secrets
    )
    result = with_claims_on_data(result, deploy, specs, state)
    return msgspec.structs.replace(result, required=frozenset()) if deploy.committed else result


def with_claims_on_data(
    claims: DeployResourceClaims,
    deploy: Deploy | StartDeploy,
    specs: Mapping[str, Workload],
    state: State,
) -> DeployResourceClaims:
    """Add the volumes that a deploy backs up or restores, and the tasks that it keeps stopped."""
    names: set[str] = set()
    for change in deploy.changes:
        spec = specs.get(change.spec_hash)
        if isinstance(spec, ServiceSpec) and needs_backup(
            state, deploy.origin, spec, change.digest
        ):
            names.update(f"volume {name}" for name in spec.upgrade_volume_names)
    if rollback := deploy.data_rollback:
        names.update(f"volume {name}" for name in rollback.volumes)
        names.update(f"task {name}" for name in rollback.workloads if name in state.tasks)
    return msgspec.structs.replace(claims, exclusive=claims.exclusive | names)


def resource_claims_for_reverting_deploy(deploy: Deploy, state: State) -> DeployResourceClaims:
    """Return the resources that must stay unchanged so that a deploy can still be reverted after it
    has switched traffic to the new version.
    """
    exclusive = {f"task {record.task}" for record in deploy.tasks} | _secret_claims(deploy.secrets)
    created_or_removed = set[str]()
    required = set[str]()
    earlier = (
        {record.name: record for record in deploy.before} if deploy.committed else state.services
    )
    for change in deploy.revertible_changes:
        exclusive.add(f"service {change.service}")
        service = earlier.get(change.service)
        revision = service.find_revision(service.live) if service else None
        if change.action in ("create", "remove"):
            created_or_removed.add(f"service {change.service}")
        if revision is not None and change.action != "unchanged":
            old = state.specs.get(revision.spec_hash)
            exclusive |= list_address_claims(old) | _volume_claims(old)
            required |= _dependency_claims(old)
    return DeployResourceClaims(
        frozenset(exclusive), frozenset(created_or_removed), frozenset(required - exclusive)
    )


def _dependency_claims(spec: Workload | None) -> set[str]:
    if isinstance(spec, ServiceSpec):
        names = (*list_needed_services(spec), *spec.forward_auth_services)
        return {f"service {name}" for name in names}
    return {f"service {name}" for name in spec.depends_on} if isinstance(spec, TaskSpec) else set()


def _secret_claims(changes: Iterable[SecretChange]) -> set[str]:
    return {f"secret {change.name}" for change in changes}


def _volume_claims(spec: Workload | None) -> set[str]:
    return {f"volume {volume.name}" for volume in persistent_volumes(spec)}


def list_address_claims(spec: Workload | None) -> set[str]:
    names = {f"the name {name} in {namespace}" for namespace, name in list_project_names(spec)}
    return names | (
        {
            f"{reference.kind} {reference.name}{reference.at}"
            for reference in referenced_resources(spec)
            if reference.kind in ("host", "port")
        }
        if spec is not None
        else set()
    )

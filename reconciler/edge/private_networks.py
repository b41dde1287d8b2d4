"""Update the members of private networks from the differences between two cluster states."""

from __future__ import annotations

from reconciler.edge.routing_table import (
    PrivateNetworks,
    network_of_container,
    service_spec_used_for_routing,
)
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_differences import find_changed_and_removed, find_changed_services
from reconciler.fsm.state_records import ServiceChange


class IncrementalPrivateNetworks:
    """Computes the same as `private_network_members`, but examines only changed records."""

    def __init__(self) -> None:
        self._state = State()
        self._networks: PrivateNetworks = {}
        self._network_by_member: dict[tuple[str, str], str] = {}
        """The network of each ("service", name) and ("container", id) that is in a private one."""
        self._addresses: dict[str, dict[tuple[str, str], str]] = {}
        self._outdated: set[str] = set()

    def update(self, state: State) -> PrivateNetworks:
        """Return the members in `state`. The result is the same object until they change."""
        before = self._state
        self._state = state
        services = find_changed_services(before, state)
        old_changes = _changes_by_deploy(before)
        new_changes = _changes_by_deploy(state)
        for deploy in old_changes.keys() | new_changes.keys():
            old = old_changes.get(deploy, ())
            new = new_changes.get(deploy, ())
            if old != new:
                services.update(change.service for change in (*old, *new))
        changed, removed = find_changed_and_removed(before.allocations, state.allocations)
        changed_runs, removed_runs = find_changed_and_removed(before.runs, state.runs)
        containers: list[AllocOrRun] = [*changed, *changed_runs]
        for name in services:
            service = state.services.get(name)
            spec = service_spec_used_for_routing(state, service) if service else None
            self._move(
                ("service", name), spec.network if spec else "", service.vip if service else ""
            )
            containers += state.active_allocs_of_service(name)
        containers += (alloc for alloc in state.lingering_allocs() if alloc.service in services)
        for container in containers:
            network = "" if container.is_gone else network_of_container(state, container)
            self._move(("container", container.id), network, container.address)
        gone: list[AllocOrRun] = [*removed, *removed_runs]
        for container in gone:
            self._move(("container", container.id), "", "")
        return self._publish()

    def _move(self, member: tuple[str, str], network: str, address: str) -> None:
        if previous := self._network_by_member.pop(member, ""):
            del self._addresses[previous][member]
            self._outdated.add(previous)
        if network:
            self._network_by_member[member] = network
            self._addresses.setdefault(network, {})[member] = address
            self._outdated.add(network)

    def _publish(self) -> PrivateNetworks:
        updated = {name: tuple(sorted(self._addresses[name].values())) for name in self._outdated}
        self._outdated.clear()
        if any(self._networks.get(name, ()) != members for name, members in updated.items()):
            merged = sorted((self._networks | updated).items())
            self._networks = {name: members for name, members in merged if members}
        for name, members in updated.items():
            if not members:
                del self._addresses[name]
        return self._networks


def _changes_by_deploy(state: State) -> dict[tuple[str, bool], tuple[ServiceChange, ...]]:
    """Return the changes of the deploys that run or are watched, by id and whether they run.

    These decide the spec of a new service, and of a replica that is not live.
    """
    running = {(deploy.id, True): deploy.changes for deploy in state.running_deploys()}
    return running | {(d.id, False): d.changes for d in state.deploys_in_post_deploy_watch()}

"""Allocations with volumes whose node is down, but may only be cut off from the leader.

Such an allocation cannot be replaced elsewhere, so giving it up would gain nothing. It is `lost`,
but keeps its address and its place in the routes, until its node returns or something supersedes
it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from reconciler.fsm.allocation_index import copy_allocations_with_update
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, persistent_volumes


def list_directories_to_keep_serving(state: State, alloc: Allocation) -> tuple[str, ...]:
    """Return the volume directories of an allocation that may keep serving while its node is down,
    or () if it may not.
    """
    spec = state.live_spec(alloc.service)
    if spec is None or spec.singleton or not alloc.live or alloc.status != "healthy":
        return ()
    return _list_usable_directories(state, alloc)


def _list_usable_directories(state: State, alloc: Allocation) -> tuple[str, ...]:
    directories = []
    for volume in persistent_volumes(state.live_spec(alloc.service)):
        record = state.volumes.get(volume.name)
        backups = state.backups.get(volume.name)
        is_restoring = backups and backups.job and backups.job.kind == "restore"
        if record is None or record.node != alloc.node or record.move or is_restoring:
            return ()
        directories.append(record.folder)
    return tuple(directories)


def give_up_unknown_allocs(state: State, allocs: Iterable[Allocation]) -> State:
    """Make the unknown ones among these allocations finally lost."""
    lost = [
        replace(alloc, volume_folders_while_unknown=(), reason=f"{alloc.node} was down")
        for alloc in allocs
        if alloc.is_unknown
    ]
    if not lost:
        return state
    return replace(state, allocations=copy_allocations_with_update(state.allocations, *lost))


def resolve_unknown_allocs(state: State, node: str, running: Collection[str]) -> State:
    """Put a returning node's unknown allocations back into service if they are among `running`,
    and nothing has changed for them. Give up the others.
    """
    unknown = [a for a in state.allocations.values() if a.is_unknown and a.node == node]
    adopted = {
        alloc.id: replace(
            alloc,
            status="healthy",
            live=True,
            routed=alloc.port is not None,
            ended_ms=0,
            reason="",
            volume_folders_while_unknown=(),
        )
        for alloc in unknown
        if alloc.id in running and _is_still_current(state, alloc)
    }
    state = give_up_unknown_allocs(state, unknown)
    # A plain dictionary, because the index does not expect an ended allocation to resume.
    return replace(state, allocations=dict(state.allocations) | adopted) if adopted else state


def _is_still_current(state: State, alloc: Allocation) -> bool:
    service = state.services.get(alloc.service)
    deploy = state.running_deploy_for_workload(alloc.service)
    return (
        service is not None
        and service.live == alloc.revision
        and alloc.volume_folders_while_unknown == _list_usable_directories(state, alloc)
        and not (deploy and (alloc.service, alloc.slot) in deploy.vacated)
    )

"""Find the databases that a deploy would lose with a service's only container."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from pathlib import PurePosixPath

import msgspec
import structlog

from reconciler.errors import MillError, printable
from reconciler.executor.containerd.rescue_record import MAX_NAMED_FILES, Rescue, WrittenDatabase
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.volumes.rescue_advice import (
    advise_on_written_databases,
    is_path_disposable,
    list_rescues,
)
from reconciler.executor.rpc.peer_client import PeerClient
from reconciler.executor.rpc.rescue_messages import FIND_DATABASES_RPC, FindDatabasesRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, persistent_volumes
from reconciler.language.spec import ServiceSpec
from reconciler.plan.data.unsafe_changes import Replacement, UnsafeChange
from reconciler.plan.deploy_plan import live_allocations

log = structlog.get_logger()

SEARCH_RESPONSE_TIMEOUT_S = 8.0
"""Longer than a node's search. After it, the deploy goes on, and the rescue keeps the database."""


class UnsavedDatabaseFinder(msgspec.Struct, frozen=True):
    """Asks the nodes for the databases in the containers that a deploy replaces."""

    peers: PeerClient
    get_agents: Callable[[], AgentPool | None]

    async def find(self, replacements: Sequence[Replacement], state: State) -> list[UnsafeChange]:
        """Return a change for each database that the new container would lack."""
        agents = self.get_agents()
        if agents is None or not replacements:
            return []
        live = live_allocations(state, {old.name for old, _ in replacements})
        candidates = [
            (Replacement(old, new), allocs[0])
            for old, new in replacements
            if len(allocs := live.get(old.name, ())) == 1
            and new.replicas
            and _list_storage(new) <= _list_storage(old)
            and agents.get_if_connected(allocs[0].node)
        ]
        results = await asyncio.gather(*(self._search(alloc) for _, alloc in candidates))
        rescues = list_rescues(agents) if any(results) else {}
        changes = []
        for ((old, new), _), databases in zip(candidates, results, strict=True):
            by_directory: dict[str, list[WrittenDatabase]] = {}
            for item in databases:
                if not is_path_disposable(item.path, new) and not _is_rescued(item, old, rescues):
                    by_directory.setdefault(item.directory, []).append(item)
            for group in list(by_directory.values())[:MAX_NAMED_FILES]:
                others = f" and {len(group) - 1} more" if len(group) > 1 else ""
                danger = (
                    f"{old.name} has the {printable(group[0].kind)} database "
                    f"{printable(group[0].path)}{others} outside its volumes, and a new container "
                    "starts without it"
                )
                advice = advise_on_written_databases(group, old.name, new, state, agents)
                changes.append(UnsafeChange(new, danger, advice))
        return changes

    async def _search(self, alloc: Allocation) -> Sequence[WrittenDatabase]:
        request = FindDatabasesRequest(alloc=alloc.id)
        try:
            response = await self.peers.call(
                alloc.node, FIND_DATABASES_RPC, request, SEARCH_RESPONSE_TIMEOUT_S
            )
        except MillError as error:  # the deploy may be what repairs the service
            log.info("databases_not_searched", alloc=alloc.id, reason=error.what)
            return ()
        return response.databases


def _list_storage(spec: ServiceSpec) -> set[str]:
    """Return the paths at which a service can write data that outlives its container."""
    volumes = {volume.path for volume in persistent_volumes(spec) if not volume.read_only}
    return volumes | {folder.path for folder in spec.folders if not folder.read_only}


def _is_rescued(database: WrittenDatabase, spec: ServiceSpec, rescues: Iterable[Rescue]) -> bool:
    """Return True if a rescue has this database: the service has started without it before."""
    path = PurePosixPath(database.path)
    return any(
        not 0 < len(rescue.names) <= MAX_NAMED_FILES
        or {*path.relative_to(rescue.path).parts[:1]} <= {*rescue.names}
        for rescue in rescues
        if rescue.service == spec.name
        and rescue.has_database
        and not rescue.failure
        and path.is_relative_to(rescue.path)
    )

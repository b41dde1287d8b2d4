"""Helpers and result types that all command handlers share."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain, pairwise

import msgspec

from reconciler.fsm.events import Data, Event
from reconciler.fsm.state import EVENT_CHUNK_SIZES, State
from reconciler.fsm.state_records import Deploy, Node


class CommandRejectedError(Exception):
    """Raised if a command's precondition no longer holds. The command has no effect."""

    def __init__(self, reason: str, hint: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.hint = hint


class ResourceMissingError(CommandRejectedError):
    """Raised if the resource that a command names does not exist. The API responds with 404."""


class DuplicateRequest(msgspec.Struct, frozen=True):
    """The result for a retried client request, which has no effect because the log entry `index`
    already applied it.
    """

    index: int


def copy_mapping_with_key[K, V](mapping: Mapping[K, V], key: K, value: V) -> dict[K, V]:
    """Return a copy of `mapping` with `key` set to `value`."""
    updated = dict(mapping)
    updated[key] = value
    return updated


def copy_mapping_without_keys[K, V](mapping: Mapping[K, V], *keys: K) -> dict[K, V]:
    """Return a copy of `mapping` without `keys`."""
    updated = dict(mapping)
    for key in keys:
        updated.pop(key, None)
    return updated


def add_running_deploy(state: State, deploy: Deploy) -> State:
    """Store a deploy and add it to the running deploys."""
    state = msgspec.structs.replace(
        state, deploys=copy_mapping_with_key(state.deploys, deploy.id, deploy)
    )
    if not state.active_deploy:
        return msgspec.structs.replace(state, active_deploy=deploy.id)
    return msgspec.structs.replace(
        state, other_running_deploy_ids=(*state.other_running_deploy_ids, deploy.id)
    )


def remove_running_deploy(state: State, deploy: Deploy) -> State:
    """Store a finished deploy and remove it from the running deploys."""
    remaining = [other.id for other in state.running_deploys() if other.id != deploy.id]
    return msgspec.structs.replace(
        state,
        deploys=copy_mapping_with_key(state.deploys, deploy.id, deploy),
        active_deploy=remaining[0] if remaining else "",
        other_running_deploy_ids=tuple(remaining[1:]),
    )


def find_free_host_in_node_subnet(state: State, node: Node) -> int | None:
    """Return the next free host number (2 to 254) in the node's /24, or None if all are used.

    Numbers are assigned round-robin, so that an address is reused as late as possible.
    """
    holders = (*state.active_allocs_and_runs(node.name), *state.unknown_containers(node.name))
    used = {int(holder.address.rpartition(".")[2]) for holder in holders}
    start = node.next_host if 2 <= node.next_host <= 254 else 2
    hosts: list[int] = [*range(start, 255), *range(2, start)]
    for host in hosts:
        if host not in used:
            return host
    return None


def emit_event(state: State, deploy: str, data: Data) -> State:
    """Append the current entry's event to the cluster's history and to the deploy's stream.

    An event after a deploy's terminal event goes only to the cluster's history, so that a stream
    that has ended never continues.
    """
    record = state.deploys.get(deploy)
    event = Event(state.index, state.time_ms, deploy, data)
    events = append_to_chunked_history(state.events, event)
    streams = state.deploy_events
    if record is not None:
        stream = streams.get(deploy, ())
        if not stream or stream[-1].kind == "progress":
            extended = stream + (event,)  # noqa: RUF005  # unpacking copies twice
            streams = copy_mapping_with_key(streams, deploy, extended)
    return msgspec.structs.replace(state, events=events, deploy_events=streams)


def append_to_chunked_history[V](
    chunks: tuple[tuple[V, ...], ...], item: V
) -> tuple[tuple[V, ...], ...]:
    """Return a chunked list of events with `item` appended, merging full chunks into larger ones.

    `EVENT_CHUNK_SIZES` describes the sizes.
    """
    if chunks and len(chunks[-1]) < EVENT_CHUNK_SIZES[0]:
        return chunks[:-1] + (chunks[-1] + (item,),)  # noqa: RUF005  # unpacking copies twice
    for size, larger in pairwise(EVENT_CHUNK_SIZES):
        count = larger // size
        if len(chunks) < count or not len(chunks[-count]) == len(chunks[-1]) == size:
            break
        chunks = (*chunks[:-count], tuple(chain.from_iterable(chunks[-count:])))
    return (*chunks, (item,))

"""Apply consecutive entries of a large deploy without copying the state's large tables for each.

A draft is a state with private copies of the allocations and of the running deploys' event streams,
which `apply` updates in place. Applying an entry to a draft therefore invalidates the earlier
draft, and no other code may see a draft before `freeze_draft` has made it immutable.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.allocation_index import freeze_allocations, make_mutable_allocations
from reconciler.fsm.state import State

DRAFT_COMMANDS = (
    c.SetAllocStatus,
    c.ScheduleAlloc,
    c.RecordPull,
    c.MarkServiceHealthy,
    c.StopOldReplicas,
    c.StopReplacedAlloc,
)
"""The commands that may be applied to a draft: those that a deploy or a drain repeats per replica.

An update in place cannot be undone. Their handlers must not reject a command, or read an earlier
state, after they have updated an allocation or emitted an event.
"""


def open_draft(state: State) -> State:
    """Return a draft with the contents of `state`, which is left unchanged."""
    streams: dict[str, Any] = dict(state.deploy_events)
    for deploy in state.running_deploys():
        if deploy.id in streams:
            streams[deploy.id] = list(streams[deploy.id])
    return replace(
        state, allocations=make_mutable_allocations(state.allocations), deploy_events=streams
    )


def freeze_draft(draft: State) -> State:
    """Return the immutable state with the contents of `draft`, which must not be used again."""
    freeze_allocations(draft.allocations)
    return replace(
        draft,
        deploy_events={deploy: tuple(stream) for deploy, stream in draft.deploy_events.items()},
    )

"""Track whether a service has finished its first start on a new volume.

Databases initialize only an empty directory. If that start is interrupted, the next one finds
files, skips the rest, and passes its health check without the database or its users.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import copy_mapping_with_key, emit_event
from reconciler.fsm.apply_volumes import containers_using_volumes
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    FIRST_START_FORMAT,
    Allocation,
    Deploy,
    FirstStart,
    VolumeRecord,
    persistent_volumes,
)
from reconciler.language.spec import Workload


def list_unproven_volumes(state: State, spec: Workload | None) -> list[VolumeRecord]:
    """Return the volumes that a workload writes to, and whose first start has not succeeded."""
    records = (state.volumes.get(v.name) for v in persistent_volumes(spec) if not v.read_only)
    return [record for record in records if record and record.first_start]


def may_be_incomplete(state: State, record: VolumeRecord) -> bool:
    """Return True if a container has ended, or is stopping, during the volume's first start."""
    if not record.has_data or record.first_start != "started":
        return record.has_data and record.first_start == "interrupted"
    return all(user.status == "stopping" for user in containers_using_volumes(state, [record.name]))


def track_first_start(state: State, alloc: Allocation, command: c.SetAllocStatus) -> State:
    """Update the volumes of an allocation whose status has just changed."""
    for record in list_unproven_volumes(state, state.spec_of_alloc(alloc)):
        if command.status == "healthy":
            # Keep `interrupted` until the deploy commits: if it fails, the next deploy must repeat
            # the warning.
            if alloc.live or record.first_start != "interrupted":
                state = _set_first_start(state, record, "")
        elif record.first_start == "pending":
            if command.status == "running" or command.exit_code is not None:
                state = _set_first_start(state, record, "started")
        elif record.first_start == "started" and command.status == "running":
            users = containers_using_volumes(state, [record.name])
            if alloc.restarts or all(user.id == alloc.id for user in users):
                state = emit_event(
                    _set_first_start(state, record, "interrupted"),
                    "",
                    ClusterEventData(kind="volume_incomplete", subject=record.name),
                )
    return state


def end_first_starts(state: State, deploy: Deploy) -> State:
    """Accept the volumes on which a deploy that commits has started its services."""
    for change in deploy.changes:
        spec = state.specs.get(change.spec_hash) if change.slots else None
        for record in list_unproven_volumes(state, spec):
            state = _set_first_start(state, record, "")
    return state


def list_new_volumes_with_data(state: State, deploy: Deploy) -> tuple[str, ...]:
    """Return the sorted names of the volumes that a deploy has created and written to."""
    if not state.replays_with_format(FIRST_START_FORMAT):
        return ()
    specs = [
        *(state.specs.get(change.spec_hash) for change in deploy.changes),
        *(state.task_specs.get(change.spec_hash) for change in deploy.tasks),
    ]
    records = (state.volumes.get(v.name) for spec in specs for v in persistent_volumes(spec))
    return tuple(
        sorted(
            {
                record.name
                for record in records
                if record
                and record.has_data
                and (record.first_start or record.made_ms >= deploy.started_ms)
            }
        )
    )


def _set_first_start(state: State, record: VolumeRecord, value: FirstStart) -> State:
    updated = replace(record, first_start=value)
    return replace(state, volumes=copy_mapping_with_key(state.volumes, record.name, updated))

"""Apply the command that records which git tag a source follows."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import ResourceMissingError, copy_mapping_with_key
from reconciler.fsm.state import State

MAX_SEEN_TAGS = 100
"""How many tags a source remembers, in addition to that of its deployed commit."""


def record_source_tag(state: State, command: c.RecordSourceTag) -> State:
    """Make a tag the one that a source follows, and remember its commit to detect a later move."""
    source = state.sources.get(command.source)
    if source is None:
        raise ResourceMissingError(f"source {command.source} not found")
    tags = (*(tag for tag in source.seen_tags if tag.name != command.tag.name), command.tag)
    kept = tags[-MAX_SEEN_TAGS:]
    deployed = tuple(tag for tag in tags[:-MAX_SEEN_TAGS] if tag.commit == source.applied)[-1:]
    source = replace(source, seen_tags=(*deployed, *kept))
    if command.redeploy:
        source = replace(source, redeploy_index=state.index)
    return replace(state, sources=copy_mapping_with_key(state.sources, source.name, source))

"""Check the manifest of a source that follows git tags."""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.language.read import ManifestReadResult
from reconciler.language.source_text_and_errors import Problem


def find_image_updates_conflicting_with_tag_source(
    reading: ManifestReadResult, state: State, owner: str
) -> list[Problem]:
    """Return a problem for each `follow` attribute if the source `owner` follows tags."""
    source = state.sources.get(owner)
    if source is None or not source.tags:
        return []
    return [
        reading.field_position(spec.name, "follow").to_problem(
            f"`follow` commits to a branch, but source {owner} follows tags (--tags {source.tags})",
            "remove `follow`, or deploy this manifest from a source that follows a branch",
        )
        for spec in reading.specs_in_source_order()
        if spec.follow
    ]

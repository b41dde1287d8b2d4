"""Reject manifests that could never pass their source's release gates."""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.language.read import ManifestReadResult
from reconciler.language.source_text_and_errors import Problem


def find_image_updates_conflicting_with_check_gates(
    reading: ManifestReadResult, state: State, owner: str
) -> list[Problem]:
    """Return a problem for each `follow` in the manifest of a source that requires checks."""
    source = state.sources.get(owner)
    if source is None or source.gates is None or not source.gates.checks:
        return []
    return [
        reading.field_position(spec.name, "follow").to_problem(
            f"{spec.name} cannot use `follow`: source {owner} requires checks, and the commits "
            "of `follow` are marked [skip ci]",
            f"remove `follow`, or run: mill git gate {owner} --no-checks",
        )
        for spec in reading.specs_in_source_order()
        if spec.follow
    ]

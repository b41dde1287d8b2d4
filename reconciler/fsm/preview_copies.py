"""Find the previews that hold a copy of backed-up data, which only a password may open. Pure."""

from __future__ import annotations

from reconciler.fsm.source_passwords import find_preview_password
from reconciler.fsm.state import State


def list_previews_with_copies(state: State, source: str) -> list[str]:
    """Return a source's previews with a volume that was restored, or is being restored.

    A preview's volume has no backups of its own, so restored data is always another volume's.
    """
    names = set()
    for volume, backups in state.backups.items():
        record = state.volumes.get(volume)
        if backups.job is not None and backups.job.preview:
            names.add(backups.job.preview)
        if record is not None and record.made_ms and record.made_ms == backups.made_ms:
            names.add(record.preview)
    return sorted(
        name
        for name in names
        if name in state.preview_sources and state.preview_sources[name].parent_source == source
    )


def list_locked_previews(state: State) -> list[str]:
    """Return the previews that have a copy but no password. Their open routes admit nobody."""
    return [
        name
        for source in sorted(state.previews)
        if not find_preview_password(state, source).secret
        for name in list_previews_with_copies(state, source)
    ]


def is_preview_locked(state: State, name: str) -> bool:
    """Return True if `name` is one of the previews that `list_locked_previews` returns."""
    preview = state.preview_sources.get(name)
    if preview is None or preview.parent_source not in state.previews:
        return False
    if find_preview_password(state, preview.parent_source).secret:
        return False
    return name in list_previews_with_copies(state, preview.parent_source)

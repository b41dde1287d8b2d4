"""Shows how the running services of a source differ from its branch."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from reconciler.api.types.sources import SourceRow


def format_sync_status(source: SourceRow) -> str:
    """Return a git source's sync status for display. `synced` becomes `out of sync` if a running
    service differs from the branch.
    """
    return "out of sync" if source.out_of_sync and source.status == "synced" else source.status


def describe_out_of_sync_services(source: SourceRow) -> str:
    """Describe the running services that differ from a git source's branch, such as `out of sync:
    web (rolled back by ada)`. Returns "" if none differs.
    """
    rows = [f"{row.name} ({row.reason})" for row in source.out_of_sync or ()]
    return f"out of sync: {', '.join(rows)}" if rows else ""

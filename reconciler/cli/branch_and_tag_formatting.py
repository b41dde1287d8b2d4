"""Format the branch or the tags that a git source follows."""

from __future__ import annotations

from typing import TYPE_CHECKING

from reconciler.cli.output import sanitize_line

if TYPE_CHECKING:
    from msgspec import UnsetType

    from reconciler.api.types.sources import SourceRow


def describe_followed_refs(source: SourceRow) -> str:
    """Return the source's branch, or its tag pattern as in `tags v*.*.*`."""
    return sanitize_line(f"tags {source.tags}" if source.tags else source.branch)


def format_followed_ref_lines(source: SourceRow) -> list[str]:
    """Format the lines of `mill git show` for the source's branch, or its pattern and tag."""
    if not source.tags:
        return [f"  branch     {sanitize_line(source.branch)}"]
    return [
        f"  tags       {sanitize_line(source.tags)}",
        f"  tag        {sanitize_line(source.tag or '-')}",
    ]


def format_commit_with_tag(commit: str, tag: str | UnsetType) -> str:
    """Format a commit id as in `9f3c1d2 (v1.2.0)`, or return `-` if there is no commit."""
    return f"{commit} ({sanitize_line(tag)})" if commit and tag else commit or "-"

"""Format a git source: what it follows, its sync status and its table row."""

from __future__ import annotations

from typing import TYPE_CHECKING

from reconciler.api.source_display import (
    describe_drift,
    list_obstacle_notes,
    reword_for_person,
    summarize_source,
)
from reconciler.cli.output import SHORT_COMMIT_CHARS, format_age, sanitize_line

if TYPE_CHECKING:
    from msgspec import UnsetType

    from reconciler.api.types.sources import SourceRow

SOURCE_HEADERS = ("SOURCE", "STATUS", "SINCE", "APPLIED", "HEAD", "REASON")


def describe_password(secret: str, open_paths: tuple[str, ...]) -> str:
    """Return a phrase such as `from secret team, except for /hooks`."""
    exceptions = f", except for {', '.join(open_paths)}" if open_paths else ""
    return sanitize_line(f"from secret {secret}{exceptions}")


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


def format_sync_status(source: SourceRow) -> str:
    """Return a git source's sync status for display. `synced` becomes `drift` if a running service
    differs from the branch.
    """
    return "drift" if source.out_of_sync and source.status == "synced" else source.status


def describe_out_of_sync_services(source: SourceRow) -> str:
    """Describe how a git source's services differ from its branch, such as `drift: web, worker
    (hotfix by ada)`. Returns "" if none differs, or if the source's hold explains it.
    """
    drift = describe_drift(source)
    return f"drift: {drift}" if drift else ""


def format_other_conditions(source: SourceRow) -> list[str]:
    """Return the lines for who suspended a source, and for what its status does not show."""
    conditions = source.conditions or ()
    lines = [
        f"  by         {item.by}" for item in conditions if item.status == "suspended" and item.by
    ]
    for item in conditions[1:]:
        reason = item.reason.partition("\n")[0]
        text = reason if reason.startswith(item.status) else f"{item.status}: {reason}"
        lines.append(f"  also       {text.removesuffix(': ')}")
    for text, choices in list_obstacle_notes(source):
        lines.append(f"  obstacle   {text}" + (f"; {choices}" if choices else ""))
    return [sanitize_line(reword_for_person(source, line)) for line in lines]


def describe_next_step(source: SourceRow) -> str:
    """Return the server's advice for a held source, with the command to start with."""
    step = source.next_step
    if not step:
        return f"see: mill git show {sanitize_line(source.name)}"
    return sanitize_line(f"{step.advice}; start with: {step.command}")


def format_release_lines(source: SourceRow) -> list[str]:
    """Format the lines of `mill git show` for the live release, the one before it, and advice."""
    output = [
        sanitize_line(
            f"  {label:<11}{f'{release.commit[:SHORT_COMMIT_CHARS]} {release.subject}'.rstrip()} "
            f"({release.id})"
        )
        for label, release in (("live", source.release), ("previous", source.rollback_to))
        if release
    ]
    if source.release and source.hold and not source.hold.commit:
        # The line for drift omits the rollback that holds a source.
        names = [row.name for row in source.out_of_sync or () if row.kind == "rollback"]
        if names:
            output.insert(1, sanitize_line(f"  except     {', '.join(names)} (rolled back)"))
    variables = source.release.variables if source.release else None
    if isinstance(variables, dict) and variables != source.variables:
        pairs = " ".join(f"{name}={value}" for name, value in sorted(variables.items()))
        output.insert(1, f"  runs with  {sanitize_line(pairs) or 'no variables'}")
    if (watch := source.watch) and watch.result in ("running", "interrupted"):
        detail = f"until {source.watch_until}" if watch.result == "running" else watch.reason
        output.append(sanitize_line(f"  watch      {watch.result}: {detail}".removesuffix(": ")))
    if source.next_step and not source.next_step.command.startswith("mill git show "):
        output.append(f"  next step  {sanitize_line(source.next_step.command)}")
    if source.next_release:
        output.append(f"  to deploy  mill git release {sanitize_line(source.name)}, on a terminal")
    return output


def format_source_table_row(row: SourceRow) -> tuple[str, ...]:
    """Return a git source's row for the sources table.

    For a preview without problems, the last column has its URLs; for an environment, also its name.
    """
    message = summarize_source(row) or (" ".join(row.preview.urls) if row.preview else "")
    if row.environment and not message:
        message = " ".join((f"environment {row.environment}", *(row.urls or ())))
    return (
        row.name,
        format_sync_status(row),
        format_age(row.since),
        format_commit_with_tag(row.applied[:SHORT_COMMIT_CHARS], row.applied_tag),
        format_commit_with_tag(row.head[:SHORT_COMMIT_CHARS], row.tag),
        message,
    )

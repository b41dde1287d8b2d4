"""Group the rows of hotfixes for people, who see one entry for each hotfix."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from reconciler.api.types.hotfixes import HotfixFileRow, HotfixRow
from reconciler.fsm.state_records import FieldChange


class HotfixSummary(NamedTuple):
    """The services and tasks that one deploy changed, with the `first` of their rows.

    `notes` say whether the hotfix is held, and why its list of `files` is incomplete.
    """

    first: HotfixRow
    workloads: list[str]
    changes: list[FieldChange]
    files: list[str]
    notes: list[str]


def summarize_hotfixes(rows: Iterable[HotfixRow]) -> list[HotfixSummary]:
    groups: dict[tuple[str, str], list[HotfixRow]] = {}
    for row in rows:
        deploy = row.record.id if row.record else row.deploy
        groups.setdefault((row.source, deploy or row.service), []).append(row)
    return list(map(_summarize, groups.values()))


def _summarize(rows: list[HotfixRow]) -> HotfixSummary:
    changes: list[FieldChange] = []
    files: list[HotfixFileRow] = []
    notes: list[str] = []
    for row in rows:
        record = row.record
        has_files = record and record.files and not record.unknown_reason
        # The files say more than the hashes in the names of built images.
        changes += [change for change in row.changes if not (has_files and change.field == "image")]
        if not record:
            continue
        files += record.files
        if record.unknown_reason:
            notes.append(f"its files are unknown: {record.unknown_reason}")
        if record.resolved_commit:
            notes.append(f"it is resolved: {record.resolved_commit[:7]} or a later commit ends it")
        elif record.hold:
            notes.append("it stays until a commit has its changes (--hold)")
    files.sort(key=lambda file: file.untracked)
    return HotfixSummary(
        first=rows[0],
        workloads=[row.service for row in rows],
        changes=list(dict.fromkeys(changes)),
        files=list(dict.fromkeys(map(_describe_file, files))),
        notes=list(dict.fromkeys(notes)),
    )


def _describe_file(file: HotfixFileRow) -> str:
    if file.untracked:
        return f"{file.listed_as or file.path} (untracked)"
    return file.path if file.id else f"{file.path} (removed)"

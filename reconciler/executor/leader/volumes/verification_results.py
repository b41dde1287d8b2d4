"""Tell a backup that failed its test from a test that could not run."""

from __future__ import annotations

import re

from reconciler.executor.rpc.messages import BackupJobReport

_PROBLEMS_OF_THE_DATA = frozenset({"trial-failed", "command-failed", "unprocessable", ""})
"""The problem types of a load, a start or a check that failed."""
_DAMAGE_RE = re.compile(
    r"(?i)ciphertext|invalid data|wrong data|hash does not match|Unexpected content|truncated"
    r"|too short|unexpected EOF|decrypting blob|not found in|no such file|does not exist"
)
"""restic's words for data that a reachable store has lost or changed."""
_NO_ROOM_RE = re.compile(r"(?i)no space left|disk (is )?full|table .* is full")


def is_inconclusive(report: BackupJobReport) -> bool:
    """Return True if a test ended with an error that says nothing about the backup, such as an
    unreachable store or a full disk.

    The agent decides, except on errors of the store.
    """
    if report.is_conclusive is not None:
        return not report.is_conclusive
    if not report.error or report.problem_type == "damaged-snapshot":
        return False
    if not report.snapshot or _NO_ROOM_RE.search(report.error):
        return True
    if report.problem_type == "store-failed":
        return not _DAMAGE_RE.search(report.error)
    return report.problem_type not in _PROBLEMS_OF_THE_DATA


def is_backup_missing(report: BackupJobReport, snapshot: str) -> bool:
    """Return True if the store answered, but does not have the requested backup."""
    return report.no_backup or report.error.startswith(f"backup {snapshot} not found")

"""Classify the reasons that are stored only as text. Pure.

Older versions wrote these texts, and read them during an upgrade, so they must keep their wording.
Decisions about releases use these predicates, and never look at a text themselves.
"""

from __future__ import annotations

import re

from reconciler.fsm.state_records import (
    PROBE_FAILURES,
    PROGRAM_FAILURES,
    Allocation,
    Deploy,
    FailureKind,
    Source,
)

USER_CANCEL_REASON = "cancelled"
"""The reason that `mill cancel` records. If mill cancels a deploy, it gives another reason."""
RETRY_NOTICE = "the source will retry this commit once, 5 minutes after the failure"
REPLACED_PREFIX = "replaced by the newer commit "
WATCH_WAIT_PREFIX = "the watch of "
_ROUTINE_WAIT_RE = re.compile(
    r"$|[0-9a-f]{40,64}$|nothing was pushed |deploy d-\d+ (is running|changes )"
    rf"|d-\d+ has begun |another deploy (waits|is already waiting) |{REPLACED_PREFIX}"
    rf"|postponed until |{WATCH_WAIT_PREFIX}"
)
"""Stored reasons of a `waiting` source that end without help. An event without a reason has the
head commit in its place."""


def is_cancelled_by_user(deploy: Deploy) -> bool:
    return deploy.failure is not None and deploy.failure.reason == USER_CANCEL_REASON


def is_replaced_by_newer_commit(deploy: Deploy) -> bool:
    return deploy.failure is not None and deploy.failure.reason.startswith(REPLACED_PREFIX)


def find_service_that_made_way(deploy: Deploy) -> str:
    """Return the service whose waiting update a newer commit has replaced, or ""."""
    return deploy.failure.service if deploy.failure and is_replaced_by_newer_commit(deploy) else ""


def has_recorded_migration(deploy: Deploy, task: str) -> bool:
    """Return True if a failed deploy has run a task. Before 0.14.0, only a warning said so."""
    name = deploy.origin.commit[:7] or deploy.id
    warning = f"the migration {task} ran for {name} and is not undone"
    return task in deploy.migrations_run or any(
        text.startswith(warning) for text in deploy.warnings
    )


def is_pull_failure(reason: str) -> bool:
    return reason.startswith("cannot pull ")


def get_failure_kind(alloc: Allocation) -> FailureKind:
    """Return the kind of an allocation's `reason`. Before 0.23.0, only its text said that."""
    return alloc.failure_kind or read_failure_kind(alloc.reason)


def read_failure_kind(reason: str) -> FailureKind:
    if reason.startswith("unhealthy: "):
        return "refused" if ": connection refused" in reason else "probe"
    if reason.startswith("exited with code 0"):
        return "exit"
    return "crash" if reason.startswith(("exited with code ", "was killed")) else "other"


def fails_probes(alloc: Allocation) -> bool:
    return get_failure_kind(alloc) in PROBE_FAILURES


def has_program_failure(alloc: Allocation) -> bool:
    return get_failure_kind(alloc) in PROGRAM_FAILURES


def is_probe_timeout(reason: str, *, is_marked: bool) -> bool:
    """Return True if a probe timed out. Before 0.20.0, no `probe_timed_out` marked that."""
    return is_marked or (read_failure_kind(reason) == "probe" and " timed out after " in reason)


def is_routine_wait(reason: str) -> bool:
    return bool(_ROUTINE_WAIT_RE.match(reason))


def is_waiting_for_watch(source: Source) -> bool:
    return source.status == "waiting" and source.reason.startswith(WATCH_WAIT_PREFIX)


def is_empty_repository(reason: str) -> bool:
    return reason == "the repository has no commit yet"


def announces_retry(source: Source) -> bool:
    return source.reason.endswith(RETRY_NOTICE)


def is_waiting_for_source(source: Source, owner: str) -> bool:
    """Return True if a source's commit needs something that belongs to the source `owner`."""
    return f"source {owner}" in source.reason

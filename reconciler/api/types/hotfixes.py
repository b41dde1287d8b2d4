"""Response types for hotfixes."""

from __future__ import annotations

import msgspec
from msgspec import UNSET, UnsetType

from reconciler.api.types.answers import ApiResponse, DeletedResourceResponse
from reconciler.fsm.state_records import FieldChange


class HotfixFileRow(msgspec.Struct, frozen=True, kw_only=True):
    """A file of a hotfix's build that differs from git. `id` is its git id, or "" if removed."""

    path: str
    id: str
    untracked: bool
    listed_as: str | UnsetType = UNSET
    """The untracked directory that lists show in place of this file."""


class HotfixDetails(msgspec.Struct, frozen=True, kw_only=True):
    """What the deploy `id` has recorded about a workload: its differences from `commit`.

    `head` was the head of the branch then. If `unknown_reason` is set, `files` is incomplete.
    `hold` means that only a commit with these changes replaces the hotfix.
    """

    id: str
    commit: str
    head: str
    hold: bool
    files: tuple[HotfixFileRow, ...]
    unknown_reason: str
    resolved_commit: str | UnsetType = UNSET
    """The commit that a user has declared to contain the fix."""
    resolvable_commit: str | UnsetType = UNSET
    """The head of the branch, if it may have the fix in another form."""
    differences: str | UnsetType = UNSET
    """The attributes and files in which the head differs from the hotfix."""


class HotfixRow(msgspec.Struct, frozen=True, kw_only=True):
    """A hotfix: a service or task that was deployed manually and now differs from its git source.

    `by` is the user who deployed it, if still known. `changes` lists the differences from the
    source to the running version. `record` is absent after a scaling or a rollback to a commit, and
    for a hotfix that an older version deployed.
    """

    service: str
    source: str
    since: str | None
    by: str
    deploy: str
    changes: tuple[FieldChange, ...]
    record: HotfixDetails | UnsetType = UNSET


class HotfixList(ApiResponse, frozen=True, kw_only=True):
    """The API response that lists the hotfixes (manual changes that override a git source), sorted
    by service.
    """

    hotfixes: tuple[HotfixRow, ...]


class HotfixDiscardResponse(DeletedResourceResponse, frozen=True, kw_only=True):
    """The `commit` that replaces a discarded hotfix. `deploy` is empty in a dry run."""

    hotfix: str = ""
    commit: str = ""
    subject: str = ""
    is_head: bool = True
    deploy: str = ""


class HotfixResolutionResponse(ApiResponse, frozen=True, kw_only=True):
    """The `commit` that resolves a hotfix. `hotfix` is the id of the hotfix's deploy.

    `differences` names the hotfix's attributes and files that have other values in that commit.
    """

    hotfix: str
    workloads: tuple[str, ...]
    commit: str
    subject: str
    differences: tuple[str, ...]
    warnings: tuple[str, ...]

"""Request and response types for the release gates of a source."""

from __future__ import annotations

import msgspec
from msgspec import UNSET, UnsetType

from reconciler.fsm.statuses import GateKind


class SetReleaseGatesRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The request body that changes a source's gates (`PUT /v1/sources/{name}/gates`).

    A field that is omitted keeps its value. An empty or false value turns that gate off.
    """

    checks: tuple[str, ...] | UnsetType = UNSET
    after: str | UnsetType = UNSET
    window: str | UnsetType = UNSET
    timezone: str | UnsetType = UNSET
    approval: bool | UnsetType = UNSET
    approvers: tuple[str, ...] | UnsetType = UNSET
    """The names of the users who may approve. Naming any turns `approval` on."""
    after_requests: int | UnsetType = UNSET
    """How many successful requests the source `after` must have served with the commit."""
    protected: bool | UnsetType = UNSET
    """Only admins may change the source's services without a commit."""


class ReleaseGatesRow(msgspec.Struct, frozen=True, kw_only=True):
    """The conditions that a commit must meet before a source deploys it.

    `checks`: the names of the checks that must have passed at the forge. `after`: the source that
    must have run the commit. `window`: cron expressions, separated by semicolons, for the minutes
    in which a deploy may start, in `timezone`. `approval`: a user must approve the commit.
    """

    checks: tuple[str, ...]
    after: str
    window: str
    timezone: str
    approval: bool
    approvers: tuple[str, ...] | UnsetType = UNSET
    after_requests: int | UnsetType = UNSET
    protected: bool | UnsetType = UNSET


class ReportedChecksResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The names that the gate `checks` could require, as the forge reports them for `commit`.

    That is the newest commit of the source, or the running one if the newest has no checks.
    """

    commit: str
    names: tuple[str, ...]


class GateStateRow(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one gate for the waiting commit, with a phrase that explains it."""

    gate: GateKind
    open: bool
    detail: str


class StageTrafficRow(msgspec.Struct, frozen=True, kw_only=True):
    """The requests that the earlier stage `source` has served with a commit, and how many of them
    failed.
    """

    source: str
    requests: int
    failed: int


class LaterCommitRow(msgspec.Struct, frozen=True):
    """A commit that follows an approved one on its branch."""

    commit: str
    subject: str


class GatedCommitRow(msgspec.Struct, frozen=True, kw_only=True):
    """The commit that waits at a source's gates, and the state of each gate.

    `approved_by` is "" if the commit has no approval. `forge_unreachable_since` is null unless
    the checks cannot be read.
    """

    commit: str
    subject: str
    author: str
    gates: tuple[GateStateRow, ...]
    approved_by: str
    forge_unreachable_since: str | None
    traffic: StageTrafficRow | UnsetType = UNSET
    later: tuple[LaterCommitRow, ...] | UnsetType = UNSET
    """If the commit is approved, up to 20 commits that its release leaves out, newest first."""

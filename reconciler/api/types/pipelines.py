"""Response types for pipelines: where each commit of a repository is on its way to production."""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType

from reconciler.api.types.answers import ApiResponse
from reconciler.api.types.releases import NextStepRow, ReleaseRow, WatchResultRow
from reconciler.fsm.statuses import GateKind, SourceStatus

StageHealth = Literal["healthy", "degraded", "unknown", "no_services"]


class PipelineCommitRow(msgspec.Struct, frozen=True, kw_only=True):
    """A commit. `subject` and `author` are "" if they are not known."""

    commit: str
    subject: str = ""
    author: str = ""


class RestoredCommitRow(PipelineCommitRow, frozen=True, kw_only=True):
    """The commit that a service runs after its own rollback."""

    service: str


class PipelineGateRow(msgspec.Struct, frozen=True, kw_only=True):
    """A gate of a stage. It is `idle` if no commit waits, or it has not judged that commit."""

    gate: GateKind
    state: Literal["open", "closed", "idle"]
    detail: str = ""


class StageRollbackRow(msgspec.Struct, frozen=True, kw_only=True):
    """The rollback that still keeps a stage from its head.

    `by` is "" if it was automatic or the user is unknown. `replaced` is the commit that was rolled
    back. `to` is the commit that it went to, or "" if only `services` were rolled back. `undone_by`
    is the deploy that undid it.
    """

    is_automatic: bool
    by: str
    at: str
    reason: str
    replaced: PipelineCommitRow | None
    to: str
    services: tuple[str, ...] = ()
    undone_by: str = ""
    replaced_hotfix: str = ""
    """The id of the release that was rolled back, if it is a hotfix."""
    to_hotfix: str = ""
    cancelled_deploy: str = ""
    """Set if the stage is held after the cancel of this deploy, and not after a rollback."""


class StageRow(msgspec.Struct, frozen=True, kw_only=True):
    """A source as a stage of a pipeline, or as a preview.

    `follows` is its branch or its pattern of tags. `live` is the commit that runs, and `release`
    its deploy, if that is recorded. `behind` is the number of commits that the head has and `live`
    lacks; it is null if that is not known. `has_drift` means that something was changed outside
    git. `health` is `healthy` if every replica is healthy, and no service has an alarm. `waiting`
    is the commit at the `gates`. `rolled_back` lists the head and that commit, if they were rolled
    back. `hotfixes` run on top of `live`.
    """

    source: str
    environment: str
    follows: str
    status: SourceStatus
    has_drift: bool
    health: StageHealth
    live: PipelineCommitRow | None
    behind: int | None
    head: str
    urls: tuple[str, ...] = ()
    gates: tuple[PipelineGateRow, ...] = ()
    rolled_back: tuple[str, ...] = ()
    release: ReleaseRow | UnsetType = UNSET
    hotfixes: tuple[ReleaseRow, ...] = ()
    watch: WatchResultRow | UnsetType = UNSET
    waiting: PipelineCommitRow | UnsetType = UNSET
    rollback: StageRollbackRow | UnsetType = UNSET
    next_step: NextStepRow | UnsetType = UNSET
    restored: tuple[RestoredCommitRow, ...] = ()
    """The commit of each service that was rolled back by itself, and so does not run `live`."""
    is_live_replaced: bool = False
    """True if all services of the source are in `restored`."""


class PipelineRow(msgspec.Struct, frozen=True, kw_only=True):
    """The sources that a repository's commits pass through, production last, and their previews.

    `head` is the newest commit that the first stage follows. `is_head_current` is false if no stage
    can poll it now.
    """

    url: str
    head: PipelineCommitRow | None
    is_head_current: bool
    stages: tuple[StageRow, ...]
    previews: tuple[StageRow, ...] = ()


class PipelineList(ApiResponse, frozen=True, kw_only=True):
    """The response of `GET /v1/pipelines`, sorted by the name of the last stage."""

    pipelines: tuple[PipelineRow, ...]

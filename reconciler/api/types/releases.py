"""Response types for the releases of a git source."""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec import UNSET, UnsetType

from reconciler.api.types.answers import ApiResponse
from reconciler.fsm.statuses import WatchResult


class ReleaseRow(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a source had deployed at one time. `id` is that of its deploy.

    `secrets` has the version of each secret that the commit reads from a file. `variables` is
    absent if they were not recorded. In the state `rolled_back`, `rolled_back_by` is the deploy
    that did it, for `reason`. If the release is a hotfix, `hotfix` names the services and tasks
    that it changed, and `commit` is the commit that was live then. `kept_hotfixes` are the ids of
    earlier hotfixes that the release carries.
    """

    id: str
    commit: str
    subject: str
    author: str
    at: str
    state: Literal["live", "replaced", "rolled_back"]
    secrets: dict[str, int]
    variables: dict[str, str] | UnsetType = UNSET
    approved_by: str | UnsetType = UNSET
    rolled_back_by: str | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    hotfix: tuple[str, ...] | UnsetType = UNSET
    kept_hotfixes: tuple[str, ...] | UnsetType = UNSET


class ReleaseList(ApiResponse, frozen=True, kw_only=True):
    """The response of `GET /v1/sources/{name}/releases`, newest first."""

    releases: tuple[ReleaseRow, ...]


class CommitProgressResponse(ApiResponse, frozen=True, kw_only=True):
    """What has become of a commit, now that a source runs the commit `live`.

    `running`: its versions run. `superseded`: `live` descends from it, and has other versions or
    skipped it. `failed`: it was rejected or rolled back, for `reason`. Otherwise it is `pending`.
    `kept_rollbacks` are the workloads that a user had rolled back before the commit's deploy, and
    that still run that rollback. `warnings` are those of the commit's last deploy.
    """

    result: Literal["running", "superseded", "failed", "pending"]
    live: str
    reason: str = ""
    kept_rollbacks: tuple[str, ...] | UnsetType = UNSET
    warnings: tuple[str, ...] | UnsetType = UNSET


class WatchResultRow(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the watch that `deploy` began for `services`.

    `reason` says why it failed or was interrupted. In the record of a deploy, it also says what has
    failed in a running watch.
    """

    result: WatchResult
    reason: str
    deploy: str
    services: tuple[str, ...]


class NextStepRow(msgspec.Struct, frozen=True, kw_only=True):
    """The advice for an operator, and a command to start with that brings back no rollback."""

    advice: str
    command: str

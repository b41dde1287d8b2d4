"""Request and response types for the cluster file."""

from __future__ import annotations

from typing import Literal

import msgspec

from reconciler.api.types.answers import ApiResponse
from reconciler.api.types.sources import GitSourceResponse


class ClusterFileResponse(ApiResponse, frozen=True, kw_only=True):
    """The cluster's settings as the text of a cluster file (`GET /v1/cluster-file`)."""

    text: str


class ClusterFileRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A cluster file to plan or apply. `name` appears in error messages.

    `prune` allows removals, and `overwrite` allows undoing manual changes. With the `plan` of an
    earlier response, the file is applied only if that plan is still current.
    """

    text: str
    name: str = "cluster.mill"
    prune: bool = False
    overwrite: bool = False
    plan: str = ""


class SettingChangeRow(msgspec.Struct, frozen=True, kw_only=True):
    """A change to one setting, such as `source.prod.gate.after`, or to a whole source or folder.

    `before` and `after` are values for display, or "" for the default. For a removed limit,
    `after` says what is then allowed. `needs` lists the options without which the change is
    refused.
    """

    setting: str
    action: Literal["add", "change", "remove"]
    before: str
    after: str
    needs: tuple[Literal["prune", "overwrite"], ...]


class ClusterPlanResponse(ApiResponse, frozen=True, kw_only=True):
    """The changes that a cluster file causes.

    `effects` lists their consequences, such as redeploys and ended approvals. `refusal` says why
    the request could not be applied as it is, or is "". `sha256` is the hash of the file's text,
    and `plan` identifies this plan.
    """

    changes: tuple[SettingChangeRow, ...]
    effects: tuple[str, ...]
    warnings: tuple[str, ...]
    refusal: str
    sha256: str
    plan: str


class ClusterApplyResponse(ClusterPlanResponse, frozen=True, kw_only=True):
    """The changes that were applied.

    `sources` lists the new sources and those with a new URL, with their deploy keys and webhook
    secrets. `backup_password` is set only if one was generated.
    """

    sources: tuple[GitSourceResponse, ...] = ()
    backup_password: str = ""

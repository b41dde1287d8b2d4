"""The requests that deploy without a manifest. Each `key` is an idempotency key."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state_records import DeployTrigger
from reconciler.fsm.token_scopes import UNLIMITED, Scopes
from reconciler.language.spec import Strategy


class ChangeOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that these requests share with `DeployRequest`."""

    strategy: Strategy | None = None
    scopes: Scopes = UNLIMITED


class ScaleRequest(ChangeOptions, frozen=True):
    """A request to change a service's replica count without moving replicas."""

    name: str
    replicas: int
    origin: DeployTrigger
    key: str = ""


class RestartRequest(ChangeOptions, frozen=True):
    """A request to run the live specs and images in new containers, with the newest secrets."""

    names: Sequence[str]
    origin: DeployTrigger
    key: str = ""
    allow_unsafe: tuple[str, ...] = ()


class RollbackRequest(ChangeOptions, frozen=True):
    """A request to roll services back to earlier revisions.

    `hold` also pauses their git source. `expected_to` is the target that the user has reviewed.
    `restore_access` also takes the target's access rules, instead of keeping the live ones.
    """

    name: str
    to: int | None
    origin: DeployTrigger
    key: str = ""
    also: Sequence[str] = ()
    hold: bool = False
    reason: str = ""
    expected_to: int | None = None
    keep_routes: bool = False
    restore_access: bool = False


class DataRollbackRequest(ChangeOptions, frozen=True):
    """A request to undo a service's last upgrade, or another one, with its data.

    `to` is the revision from before that upgrade, or the id of its deploy.
    `volumes` names those of other services that may be restored. `expected_upgrade` is the deploy
    whose backups the user has reviewed.
    """

    name: str
    to: int | str | None
    origin: DeployTrigger
    key: str = ""
    volumes: Sequence[str] = ()
    reason: str = ""
    expected_upgrade: str = ""


class SourceRollbackRequest(ChangeOptions, frozen=True):
    """A request to roll a git source back to a commit or a release ("" is the previous one), and to
    pause its deploys. `expected_release` is the live release that the user has reviewed.
    `keep_secrets` leaves the source's declared secrets at their current values.
    """

    name: str
    commit: str
    origin: DeployTrigger
    key: str = ""
    reason: str = ""
    expected_release: str = ""
    keep_secrets: bool = False
    awaited_deploy: str = ""
    restore_access: bool = False


class RemovalRequest(ChangeOptions, frozen=True):
    """A request to remove services, tasks, alarms and log exports."""

    names: Sequence[str]
    origin: DeployTrigger
    key: str = ""


ChangeRequest = (
    ScaleRequest
    | RestartRequest
    | RollbackRequest
    | DataRollbackRequest
    | SourceRollbackRequest
    | RemovalRequest
)
AnyDeployRequest = DeployRequest | ChangeRequest

"""Request and response types for rebuilding a cluster from a backup store."""

from __future__ import annotations

from typing import Literal

import msgspec

from reconciler.api.types.answers import ApiResponse


class RebuildRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The request body that rebuilds a cluster from the store at `location` (`POST /v1/rebuild`).

    `key` is `ID:KEY` for S3 or a private key for SFTP. `cluster` and `at` select a backup. While
    fewer than `wait_nodes` nodes are ready, the request only tests the backup.
    """

    location: str
    password: str
    key: str | None = None
    cluster: str = ""
    at: str = ""
    wait_nodes: int = 0
    no_tokens: bool = False
    drill: bool = False

    def __repr__(self) -> str:
        return f"RebuildRequest({self.location!r}, ***)"


class RebuildItemRow(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome for one image, volume, service or check, or for the final backup.

    `pending` goes on by itself, and `waiting` needs a user. `command` is what to run next.
    `data_at` is the time of a volume's backup. `check_of` marks a check that is the run of a
    migration, or the comparison of a password with the data's age.
    """

    kind: Literal["image", "volume", "service", "check", "backup"]
    name: str
    status: Literal["pending", "ok", "not tested", "empty", "waiting", "failed"]
    detail: str = ""
    command: str = ""
    data_at: str | None = None
    check_of: Literal["task", "secret"] | msgspec.UnsetType = msgspec.UNSET


class RebuildResponse(ApiResponse, frozen=True, kw_only=True):
    """The progress or result of the rebuild of `cluster` from its backup `backup`.

    In the phase `nodes`, nothing has changed yet: repeat the request once enough nodes are ready.
    `success` is true in the phase `done` if everything came back. `elapsed` is the time that the
    recovery took, in seconds. `login` is a code for `mill login` that holds no token. `steps` are
    what is left to do by hand.
    """

    phase: Literal["nodes", "restoring", "done"]
    cluster: str
    backup: str
    taken_at: str
    drill: bool = False
    success: bool = False
    began_at: str | None = None
    elapsed: float = 0.0
    items: tuple[RebuildItemRow, ...] = ()
    tokens: tuple[str, ...] = ()
    tokens_omitted: str = ""
    login: str = ""
    steps: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()

"""Response types for hotfixes."""

from __future__ import annotations

import msgspec

from reconciler.api.types.answers import ApiResponse
from reconciler.fsm.state_records import FieldChange


class HotfixRow(msgspec.Struct, frozen=True, kw_only=True):
    """A hotfix: a service or task that was deployed manually and now differs from its git source.

    `by` is the user who deployed it, if still known. `changes` lists the differences from the
    source to the running version.
    """

    service: str
    source: str
    since: str | None
    by: str
    deploy: str
    changes: tuple[FieldChange, ...]


class HotfixList(ApiResponse, frozen=True, kw_only=True):
    """The API response that lists the hotfixes (manual changes that override a git source), sorted
    by service.
    """

    hotfixes: tuple[HotfixRow, ...]

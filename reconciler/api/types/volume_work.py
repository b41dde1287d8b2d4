"""The API types for long-running operations on volumes."""

from __future__ import annotations

import msgspec

from reconciler.api.types.answers import ApiResponse


class VolumeWorkRow(msgspec.Struct, frozen=True, kw_only=True):
    """An unfinished `backup`, `verify`, `restore` or `move` of a volume.

    `cancel_command` ends it, and is "" after the switch to restored data.
    """

    volume: str
    kind: str
    progress: str
    since: str | None
    cancel_command: str


class CancelledVolumeWorkResponse(ApiResponse, frozen=True, kw_only=True):
    """The API response to a cancel of the work on a volume. `result` describes its effect."""

    name: str
    result: str

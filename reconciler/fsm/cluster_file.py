"""The record of the last cluster file that was applied."""

from __future__ import annotations

from reconciler.fsm.state_records import ImmutableRecord
from reconciler.versioned_structs import added_in_format

SettingValue = str | bool | int | tuple[str, ...]
ClusterSettings = dict[str, dict[str, SettingValue]]
"""The attributes of each block, under keys such as `ui`, `source prod` and `source prod gate`."""


class AppliedClusterFile(ImmutableRecord, frozen=True, kw_only=True, since=10):
    """The cluster's settings just after a cluster file was applied, and that file's hash.

    `changed_by`: the user who has since changed a setting with a command, by the setting's name.
    `earlier_sha256`: the hashes of the files that were applied before it, oldest first.
    """

    settings: ClusterSettings
    sha256: str
    by: str = ""
    changed_by: dict[str, str] = added_in_format(10, {})
    at_ms: int = added_in_format(12, 0)
    earlier_sha256: tuple[str, ...] = added_in_format(12, ())

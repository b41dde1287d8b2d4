"""Decide which of a volume's backups no rule keeps any longer. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from reconciler.fsm.state_records import BackupSnapshot
from reconciler.language.spec import VolumeBackupSpec

DAY_MS = 24 * 3_600_000
WEEK_MS = 7 * DAY_MS
DEFAULT_KEEP_WEEKLY = 4


def count_kept_weeks(settings: VolumeBackupSpec | None) -> int:
    """Return for how many weeks one backup stays. A block that sets `keep` has none.

    A spec does not record whether `keep` was written, but the reader then leaves `keep_daily` at 0.
    """
    is_default = settings is None or (
        settings.keep == VolumeBackupSpec().keep and settings.keep_daily
    )
    return DEFAULT_KEEP_WEEKLY if is_default else 0


def find_surplus_backups(
    backups: Iterable[BackupSnapshot],
    keep: int,
    keep_daily: int,
    pinned: Collection[str],
    *,
    keep_weekly: int = 0,
    has_schedule: bool = False,
) -> set[str]:
    """Return the ids of the volume's own backups that no rule keeps. Pass them oldest first.

    Nightly backups count apart, so that they displace no manual one. Once the volume has its own
    schedule, the scheduled backups displace them. Unpaused copies never displace the newest
    paused one.
    """
    own = [backup for backup in backups if not backup.is_other_lineage]
    nightly = [backup for backup in own if backup.is_nightly and not has_schedule]
    others = [backup for backup in own if has_schedule or not backup.is_nightly]
    surplus = _find_surplus(others, keep, keep_daily, pinned)
    surplus |= _find_surplus(nightly, keep, keep_daily, pinned)
    paused = [backup.id for backup in own if not backup.is_unpaused]
    return surplus - {*paused[-1:], *_find_weekly(own, keep_weekly)}


def _find_weekly(backups: list[BackupSnapshot], week_count: int) -> list[str]:
    """Return the first backup of each of the last weeks, or the first paused one if it has any."""
    by_week: dict[int, str] = {}
    for backup in sorted(backups, key=lambda backup: backup.is_unpaused):
        by_week.setdefault(backup.at_ms // WEEK_MS, backup.id)
    return [by_week[week] for week in sorted(by_week, reverse=True)[:week_count]]


def _find_surplus(
    backups: list[BackupSnapshot], keep: int, keep_daily: int, pinned: Collection[str]
) -> set[str]:
    """The backups of upgrades have their own count, so that releases displace no others."""
    unpinned = [backup for backup in backups if backup.id not in pinned]
    ordinary = [backup.id for backup in unpinned if not backup.is_for_upgrade]
    of_upgrades = [backup.id for backup in unpinned if backup.is_for_upgrade]
    last_by_day = {backup.at_ms // DAY_MS: backup.id for backup in backups}
    daily = {last_by_day[day] for day in sorted(last_by_day, reverse=True)[:keep_daily]}
    return {*ordinary[:-keep], *of_upgrades[:-keep]} - daily

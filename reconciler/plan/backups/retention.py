"""Decide which of a volume's backups its `keep` and `keep_daily` no longer cover. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from reconciler.fsm.state_records import BackupSnapshot

DAY_MS = 24 * 3_600_000


def find_surplus_backups(
    backups: Iterable[BackupSnapshot],
    keep: int,
    keep_daily: int,
    pinned: Collection[str],
    *,
    has_schedule: bool = False,
) -> set[str]:
    """Return the ids of the volume's own backups that no rule keeps. Pass them oldest first.

    Nightly backups count apart, so that they displace no manual one. Once the volume has its own
    schedule, the scheduled backups displace them.
    """
    own = [backup for backup in backups if not backup.is_other_lineage]
    if has_schedule:
        return _find_surplus(own, keep, keep_daily, pinned)
    nightly = [backup for backup in own if backup.is_nightly]
    others = [backup for backup in own if not backup.is_nightly]
    surplus = _find_surplus(others, keep, keep_daily, pinned)
    return surplus | _find_surplus(nightly, keep, keep_daily, pinned)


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

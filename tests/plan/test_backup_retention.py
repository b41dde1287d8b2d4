"""Which backups `keep` and `keep_daily` retain, if the store is pruned after each backup."""

from __future__ import annotations

from datetime import UTC, datetime
from random import Random

import pytest

from reconciler.fsm.state_records import BackupSnapshot
from reconciler.plan.backups.retention import find_surplus_backups

pytestmark = pytest.mark.stored_data

HOUR_MS = 3_600_000


@pytest.mark.parametrize("seed", range(20))
def test_each_rule_keeps_its_backups_and_none_goes_sooner_than_by_one_count(seed: int) -> None:
    random = Random(seed)
    keep = random.randint(1, 4)
    keep_daily = random.choice((0, 1, 5))
    made: list[BackupSnapshot] = []
    stored: list[BackupSnapshot] = []
    at_ms = 0
    for number in range(60):
        at_ms += random.choice((1, 1, 5, 24, 100)) * HOUR_MS
        backup = BackupSnapshot(id=str(number), at_ms=at_ms, is_for_upgrade=random.random() < 0.5)
        made.append(backup)
        upgrades = [item.id for item in made if item.is_for_upgrade]
        pinned = upgrades[-2:]
        surplus = find_surplus_backups([*stored, backup], keep, keep_daily, pinned)
        stored = [item for item in (*stored, backup) if item.id not in surplus]

        by_date = {datetime.fromtimestamp(item.at_ms / 1000, UTC).date(): item.id for item in made}
        daily = list(reversed(by_date.values()))[:keep_daily]
        ordinary = [item.id for item in made if not item.is_for_upgrade]
        ids = {item.id for item in stored}
        assert ids == {*ordinary[-keep:], *upgrades[-keep - 2 :], *daily}
        assert ids.issuperset([item.id for item in made if item.id not in pinned][-keep:])


def test_backups_of_another_lineage_neither_count_nor_expire() -> None:
    backups = [
        BackupSnapshot(id=str(day), at_ms=24 * day * HOUR_MS, is_other_lineage=day in (0, 4))
        for day in range(5)
    ]
    assert find_surplus_backups(backups, 1, 2, ()) == {"1"}


def test_each_of_four_weeks_keeps_a_backup_and_the_newest_paused_one_stays() -> None:
    stored: list[BackupSnapshot] = []
    for day in range(100):
        at_ms = day * 24 * HOUR_MS
        stored += [BackupSnapshot(id=str(day), at_ms=at_ms, is_nightly=True, is_unpaused=day > 40)]
        surplus = find_surplus_backups(stored, 7, 0, (), keep_weekly=4)
        stored = [item for item in stored if item.id not in surplus]
        assert {(day - int(item.id)) // 7 for item in stored} >= set(range(min(4, day // 7)))
        assert str(min(day, 40)) in [item.id for item in stored]
        assert len(stored) <= 11

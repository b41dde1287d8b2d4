"""Which cluster backups a store keeps, and which of them a restore is offered."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from reconciler.errors import Conflict, NotFound
from reconciler.executor.agent.backups.cluster_backups import (
    find_expired_cluster_backups,
    find_rival_clusters,
    select_cluster_backup,
)
from reconciler.executor.agent.backups.restic import COMPLETE_TAG, ResticSnapshot


def make_snapshot(cluster: str, minute: int, *tags: str) -> ResticSnapshot:
    name = f"{minute:08x}"
    return ResticSnapshot(
        name,
        name,
        datetime.fromtimestamp(minute * 60, UTC),
        (COMPLETE_TAG, f"line={cluster}", *tags),
    )


def list_kept_minutes(minutes: range, new_minute: int) -> list[int]:
    snapshots = [make_snapshot("old", minute) for minute in minutes]
    expired = find_expired_cluster_backups(snapshots, f"{new_minute:08x}")
    return [int(snapshot.id, 16) for snapshot in snapshots if snapshot.id not in expired]


def test_last_ten_backups_and_the_newest_of_each_of_48_hours_are_kept() -> None:
    kept = list_kept_minutes(range(0, 6000, 20), 5980)
    assert kept == sorted({*range(52 * 60 + 40, 6000, 60), *range(5800, 6000, 20)})


def test_backup_dated_in_the_future_does_not_outlive_a_later_one() -> None:
    assert list_kept_minutes(range(0, 300, 60), 120) == [0, 60, 120]


REPLACED = [make_snapshot("old", 1), make_snapshot("new", 9, f"replaces={5 * 60_000}@old")]


def test_replaced_cluster_is_restored_only_by_name() -> None:
    assert select_cluster_backup(REPLACED, "", "") is REPLACED[1]
    assert select_cluster_backup(REPLACED, "old", "") is REPLACED[0]


def test_original_that_still_writes_backups_is_offered_beside_its_copy() -> None:
    with pytest.raises(Conflict, match=r"2 clusters: new .* old "):
        select_cluster_backup([*REPLACED, make_snapshot("old", 10)], "", "")


def list_rivals(snapshots: list[ResticSnapshot], cluster: str) -> dict[str, bool]:
    return {rival.name: rival.is_replacement for rival in find_rival_clusters(snapshots, cluster)}


def test_lost_cluster_and_its_replacement_are_rivals_once_both_have_run() -> None:
    assert (list_rivals(REPLACED, "old"), list_rivals(REPLACED, "new")) == ({"new": True}, {})
    returned = [*REPLACED, make_snapshot("old", 10), make_snapshot("unrelated", 11)]
    assert list_rivals(returned, "new") == {"old": False}
    assert list_rivals(returned, "unrelated") == {}


def test_cluster_that_returns_after_two_rebuilds_is_a_rival_of_the_latest() -> None:
    snapshots = [*REPLACED, make_snapshot("newest", 20, f"replaces={15 * 60_000}@new")]
    assert list_rivals(snapshots, "old") == {"newest": True}
    assert list_rivals([*snapshots, make_snapshot("old", 21)], "newest") == {"old": False}


@pytest.mark.parametrize(("cluster", "at"), [("other", ""), ("", "ffff"), ("new", "00000001")])
def test_unknown_cluster_or_backup_is_not_found(cluster: str, at: str) -> None:
    with pytest.raises(NotFound):
        select_cluster_backup(REPLACED, cluster, at)


def test_empty_store_offers_no_backup() -> None:
    with pytest.raises(NotFound, match="no cluster backup found in the store"):
        select_cluster_backup([], "", "")

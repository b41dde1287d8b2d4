"""Clusters on copies of one disk: which backups each restores, deletes and reports."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.executor.agent.backups import expiry, lineage, writers
from reconciler.executor.agent.backups.cluster_backups import (
    find_rival_clusters,
    select_cluster_backup,
)
from reconciler.executor.agent.backups.restic import ResticSnapshot
from reconciler.executor.rpc.messages import VolumeBackupRequest

DAY_MS = 86_400_000
CHANGE_B = f"10.0.0.2-{10 * DAY_MS}"
CHANGE_C = f"10.0.0.3-{20 * DAY_MS}"
WRITERS = {
    "a": frozenset(),
    "b": frozenset({CHANGE_B}),
    "c": frozenset({CHANGE_C}),
    "d": frozenset({CHANGE_B, CHANGE_C}),
}
"""`b` starts from the disk of `a` on day 10. On day 20, `c` does too, and `d` from that of `b`."""


def parse(names: str, line: str = "shop-1") -> list[ResticSnapshot]:
    """Read `b12` as a backup of `b` on day 12. `B12` is a first pass, and `u12` has no writer."""
    snapshots = []
    for name in names.split():
        tags = ["mill-warm" if name[0].isupper() else "mill", f"line={line}", "owner=shop"]
        if name[0] != "u":
            tags.append(writers.writer_tag(WRITERS[name[0].lower()]))
        time = datetime.fromtimestamp(int(name[1:]) * 86_400, UTC)
        snapshots.append(ResticSnapshot(name, name, time, tuple(tags)))
    return snapshots


def join_ids(snapshots: list[ResticSnapshot]) -> str:
    return " ".join(item.id for item in snapshots)


@pytest.mark.parametrize(
    ("owner", "writer", "cluster_backups", "stored", "history"),
    [
        ("shop", "a", "", "a1 b11", "a1"),
        ("shop", "a", "", "a1 b11 a12 d21", "a1 a12"),
        ("shop", "b", "", "a1 a11", "a1 a11"),
        ("shop", "b", "", "a1 b11 a12 b13", "a1 b11 b13"),
        ("shop", "b", "", "B11 a12", "B11 a12"),
        ("shop", "b", "", "b11 u12", "b11 u12"),
        ("shop", "c", "", "a1 b11 a12 c21", "a1 a12 c21"),
        ("shop", "d", "", "a1 b11 a12", "a1 b11"),
        ("rebuilt", "a", "a9 b11", "a1 b12", "a1 b12"),
        ("rebuilt", "a", "b11 a12", "a1 b13", "a1"),
        ("rebuilt", "a", "b11 u13", "a1 b12", "a1 b12"),
        ("rebuilt", "a", "b11", "a12 b13", "a12"),
        ("rebuilt", "a", "a10 b11", "a1 b13", "a1"),
        ("rebuilt", "b", "b11 a12", "a1 b13 a14", "a1 b13"),
        ("rebuilt", "c", "a9 b11", "a1 b12", "a1 b12"),
        ("rebuilt", "a", "", "a1 b11 d21", "a1 b11 d21"),
        ("rebuilt", "a", "", "a1 b21 d22", "a1 b21"),
        ("rebuilt", "a", "", "b11 a12 d21", "a12"),
        ("rebuilt", "a", "", "a1 b11 c21", "a1 c21"),
    ],
)
def test_restore_chooses_only_from_own_and_inherited_backups(
    owner: str, writer: str, cluster_backups: str, stored: str, history: str
) -> None:
    clusters = parse(cluster_backups, "shop") + parse("a99", "stranger")
    selected = lineage.exclude_snapshots_of_disk_copies(
        parse(stored), clusters, owner, WRITERS[writer]
    )
    assert join_ids(selected) == history


def make_request(writer: str, **fields: object) -> VolumeBackupRequest:
    fields = {"keep": 1, "lines": ("shop-1", "shop-"), "writer": tuple(WRITERS[writer])} | fields
    return VolumeBackupRequest(term=1, job="j", place=None, folder="", line="shop-1", **fields)


@pytest.mark.parametrize(
    ("writer", "history", "deleted"),
    [("a", "u1 a2 a3", {"u1", "a2"}), ("b", "u1 a2 A3 B11 b12 b13", {"B11", "b12"})],
)
def test_keep_counts_only_the_writers_own_backups(writer: str, history: str, deleted: set) -> None:
    assert expiry.find_own_surplus(make_request(writer), parse(history)) == deleted


@pytest.mark.parametrize(
    ("has_block", "made_without_block", "deleted"),
    [
        (True, "a3", {"a1", "a2"}),
        (False, "a3", set()),
        (False, "a2 a3", {"a2"}),
        (False, "a1 a2 a3", {"a1", "a2"}),
    ],
)
def test_default_retention_prunes_only_backups_made_without_a_block(
    has_block: bool, made_without_block: str, deleted: set
) -> None:
    history = [
        replace(item, tags=(*item.tags, lineage.DEFAULT_RETENTION_TAG))
        if item.id in made_without_block
        else item
        for item in parse("a1 a2 a3")
    ]
    request = make_request("a", has_default_retention=not has_block)
    assert expiry.find_own_surplus(request, history) == deleted


@pytest.mark.parametrize(
    ("day", "fields", "outdated"),
    [
        (96, {}, "a1 a5"),
        (95, {}, ""),
        (96, {"keep": 2}, "a1"),
        (96, {"keep_daily": 3}, ""),
        (96, {"pinned": ("a1",)}, "a5"),
        (96, {"spared": "a5"}, "a1"),
        (96, {"has_default_retention": True}, ""),
    ],
)
def test_inherited_backup_outlasts_both_90_days_and_its_retention(
    day: int, fields: dict, outdated: str
) -> None:
    history = parse(f"a1 a5 b{day}")
    expired = expiry.find_outdated_inheritance(make_request("b", **fields), history, day * DAY_MS)
    assert join_ids(expired) == outdated


def test_previous_lineage_expires_except_for_its_pinned_backup() -> None:
    history = parse("a1 a2", "shop-0") + parse("a99")
    request = make_request("a", pinned=("a1",))
    assert join_ids(expiry.find_outdated_inheritance(request, history, 99 * DAY_MS)) == "a2"


@pytest.mark.parametrize(
    ("cluster_backups", "day", "deleted"),
    [
        ("a9 b100", 100, "a1 b11"),
        ("a9 b99", 99, "b11"),
        ("a199 b200", 200, "b11"),
        ("a19 c199 b200", 200, "b11"),
        ("a19 c30 b200", 200, "a1 b11"),
    ],
)
def test_inherited_backup_stays_while_the_original_runs_at_any_address(
    cluster_backups: str, day: int, deleted: str
) -> None:
    clusters = parse(cluster_backups, "shop") + parse(f"a{day}", "stranger")
    expired = lineage.exclude_snapshots_of_running_writers(
        parse("a1 b11"), clusters, "shop", WRITERS["b"], day * DAY_MS
    )
    assert join_ids(expired) == deleted


@pytest.mark.parametrize(
    ("writer", "stored", "rivals"),
    [
        ("a", "a1 b11", {f"shop-{CHANGE_B}": True}),
        ("b", "a10 b11", {}),
        ("b", "b11 a12", {"shop": False}),
        ("b", "b11 u12", {}),
        ("c", "b11 a12 c21", {}),
        ("c", "a12 c21 b22", {f"shop-{CHANGE_B}": False}),
        ("d", "a1 b11 d21", {}),
    ],
)
def test_only_a_writer_that_ran_beside_this_one_is_a_rival(
    writer: str, stored: str, rivals: dict[str, bool]
) -> None:
    snapshots = parse(stored, "shop") + parse("c99", "stranger")
    reported = find_rival_clusters(snapshots, "shop", WRITERS[writer])
    assert {rival.name: rival.is_replacement for rival in reported} == rivals


@pytest.mark.parametrize(
    ("stored", "cluster", "chosen"),
    [
        ("a1 b11 b12", "", "b12"),
        ("u1 b11 d21", "shop", "d21"),
        ("b11", "shop", "b11"),
        ("b11 a12", "", "a12"),
        ("b11 a12 c21", "", "c21"),
        ("a1 b11 u12", "", "u12"),
        ("a1 b11 u12 b13", "", "b13"),
        ("a1 b11 u12 b13", "shop", "b13"),
        ("b5 a9", "", "b5"),
        ("a12 b13", "shop", "a12"),
        ("b11 b12 a13", f"shop-{CHANGE_B}", "b12"),
    ],
)
def test_rebuild_follows_a_move_but_not_a_copy(stored: str, cluster: str, chosen: str) -> None:
    assert select_cluster_backup(parse(stored, "shop"), cluster, "").id == chosen


@pytest.mark.parametrize("stored", ["a12 b13", "a12 c21 b22"])
def test_rebuild_needs_a_name_if_a_copy_has_the_newest_backup(stored: str) -> None:
    with pytest.raises(Conflict, match=f"2 clusters: .*shop-{CHANGE_B} "):
        select_cluster_backup(parse(stored, "shop"), "", "")


def test_newer_backup_of_an_unrelated_cluster_is_not_named() -> None:
    snapshots = parse("a1 a2 b11 B12") + parse("a13", "old-1") + parse("a14", "stranger-1")
    assert join_ids(lineage.list_skipped_backups(snapshots, snapshots[1], ["old-"])) == "b11 a13"

"""Clusters that share a store: which snapshots each restores, and which it deletes."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from reconciler.executor.agent.backups import lineage
from reconciler.executor.agent.backups.image_backups import find_unused_image_snapshots
from reconciler.executor.agent.backups.restic import ResticSnapshot, is_remote_store

NOW = datetime(2030, 1, 1, tzinfo=UTC)
NOW_MS = round(NOW.timestamp() * 1000)
ORIGINAL, COPY = "prod-" + "0a" * 30, "test-" + "0b" * 30
LINES_OF_COPY = ("test-2", "prod-1", COPY, "prod-", "test-")


def snapshot(name: str, age_days: int, line: str, *tags: str, kind: str = "mill") -> ResticSnapshot:
    time = NOW - timedelta(days=age_days)
    return ResticSnapshot(name, name, time, (kind, *([f"line={line}"] if line else []), *tags))


def expired_for_copy(snapshots: list[ResticSnapshot], original_seen_days: int) -> list[str]:
    abandoned = lineage.find_abandoned_snapshots(snapshots, LINES_OF_COPY, NOW_MS)
    clusters = [snapshot("c1", original_seen_days, ORIGINAL), snapshot("c2", 0, COPY)]
    expired = lineage.exclude_snapshots_of_running_clusters(
        abandoned, clusters, COPY, LINES_OF_COPY, NOW_MS
    )
    return [item.id for item in expired]


def test_keep_counts_and_deletes_only_the_own_lineage() -> None:
    snapshots = [
        snapshot("theirs", 400, "prod-1"),
        snapshot("their pass", 3, "prod-1", kind="mill-warm"),
        snapshot("old pass", 3, "", kind="mill-warm"),
        snapshot("own pass", 2, "test-2", kind="mill-warm"),
        snapshot("first", 2, "test-2"),
        snapshot("second", 1, "test-2"),
    ]
    assert lineage.find_expired_snapshots(snapshots, "test-2", 1) == {"own pass", "first"}
    assert lineage.find_expired_snapshots(snapshots, "test-2", 2) == set()
    assert lineage.find_expired_snapshots(snapshots, "test-2", 1, spared="first") == set()


@pytest.mark.parametrize("tags", [(), lineage.owner_tags(ORIGINAL)], ids=["0.9.0", "now"])
def test_previous_lineage_expires_whole_and_only_if_its_cluster_is_gone(
    tags: tuple[str, ...],
) -> None:
    old = [snapshot("a", 300, "prod-1", *tags), snapshot("b", 91, "prod-1", *tags)]
    assert expired_for_copy(old, original_seen_days=91) == ["a", "b"]
    assert expired_for_copy(old, original_seen_days=1) == []
    assert expired_for_copy([*old, snapshot("c", 89, "prod-1", *tags)], 91) == []


@pytest.mark.parametrize("seen_days", [0, 91])
def test_lineage_of_unrelated_cluster_never_expires_but_an_own_one_does(seen_days: int) -> None:
    snapshots = [
        snapshot("stranger", 999, "prod-eu-1"),
        snapshot("own", 91, "test-1", *lineage.owner_tags(COPY)),
    ]
    assert expired_for_copy(snapshots, original_seen_days=seen_days) == ["own"]


def test_original_never_selects_the_backups_of_its_copy() -> None:
    of_copy = snapshot("copy", 0, "test-2", *lineage.owner_tags(COPY, LINES_OF_COPY))
    own = snapshot("own", 5, "prod-1")
    assert lineage.find_newest_of_lineages([own, of_copy], ("prod-3", ORIGINAL, "prod-")) == own
    assert lineage.find_newest_of_other_clusters([of_copy], ORIGINAL) is None
    assert lineage.find_newest_of_lineages([own], LINES_OF_COPY) == own
    assert lineage.find_newest_of_lineages([own, of_copy], LINES_OF_COPY) == of_copy


@pytest.mark.parametrize(
    ("line", "selected"), [("prod-1", "lineage"), (ORIGINAL, "owner"), ("prod-", "name")]
)
def test_restore_prefers_the_backup_of_its_first_line_to_a_newer_one(
    line: str, selected: str
) -> None:
    snapshots = [
        snapshot("lineage", 3, "prod-1"),
        snapshot("owner", 2, "prod-2", *lineage.owner_tags(ORIGINAL)),
        snapshot("name", 1, "prod-3"),
    ]
    assert lineage.find_newest_of_lineages(snapshots, (line, "prod-")).id == selected


def test_snapshot_tags_name_a_known_writer_and_only_the_clusters_that_it_was_restored_from() -> (
    None
):
    assert lineage.owner_tags(COPY, LINES_OF_COPY) == (f"owner={COPY}", "copy-of=prod")
    assert lineage.owner_tags("", LINES_OF_COPY) == ()


def test_cluster_deletes_only_its_own_unused_images() -> None:
    images = [
        snapshot("untagged", 9, "", "image=a"),
        snapshot("theirs", 9, "", "image=b", *lineage.owner_tags(ORIGINAL)),
        snapshot("own", 9, "", "image=c", *lineage.owner_tags(COPY)),
    ]
    own, theirs = snapshot("c1", 0, COPY), snapshot("c2", 0, ORIGINAL)
    assert find_unused_image_snapshots(images, [own, theirs], (), COPY, NOW_MS) == ["own"]
    assert find_unused_image_snapshots(images, [own], (), COPY, NOW_MS) == ["untagged", "own"]


@pytest.mark.parametrize(
    ("file_system", "is_remote"),
    [("ext4", False), ("fuseblk", False), ("nfs4", True), ("fuse.sshfs", True)],
)
def test_directory_is_remote_only_on_a_network_file_system(
    tmp_path: Path, file_system: str, is_remote: bool
) -> None:
    device, mountinfo = tmp_path.stat().st_dev, tmp_path / "mountinfo"
    mountinfo.write_text(
        "20 1 999:9 / /other rw - nfs4 nas:/a rw\n"
        f"36 35 {os.major(device)}:{os.minor(device)} / /mnt rw master:1 - {file_system} disk rw\n"
    )
    assert is_remote_store(str(tmp_path), mountinfo) == is_remote
    assert is_remote_store("s3:https://s3.example.com/backups", mountinfo)


@pytest.mark.parametrize("line", ["test-2", ""])
def test_too_many_first_passes_expire_although_no_backup_does(line: str) -> None:
    names = set(map(str, range(lineage.MAX_FIRST_PASS_SNAPSHOTS + 1)))
    snapshots = [snapshot(name, 2, line, kind="mill-warm") for name in names]
    snapshots += [snapshot("theirs", 1, "prod-1", kind="mill-warm"), snapshot("own", 0, "test-2")]
    assert lineage.find_expired_snapshots(snapshots, "test-2", 1) == names
    assert lineage.find_expired_snapshots(snapshots[1:], "test-2", 1) == set()

"""Users' data is deleted only by its stated policy, or by a command that names it.

These places delete volumes, older copies, orphaned data or rescues, or would if they were wrong:

| place                                     | rule                     | tested in                |
|-------------------------------------------|--------------------------|--------------------------|
| `apply_volumes.delete_volume`             | named, and unused        | fsm/test_volumes         |
| the end of a preview, in `apply_sources`  | only its own volumes     | fsm/test_previews        |
| a restore, `forget --lost`                | an older copy stays      | fsm/test_volumes         |
| `VolumeMoveLoop._prune_copies`            | a healthy hour           | here, test_volume_moves  |
| `VolumeOperations.delete`                 | a named copy or orphan   | test_orphaned_volumes    |
| `NodeVolumeManager`                       | deleted or partial       | test_volume_directories  |
| `OrphanedVolumes.rescan_and_prune`        | a week, the disk limits  | test_orphaned_volumes    |
| `RescueStore.prune`                       | a week, the disk limits  | here, test_file_rescue   |
| `DiskCleanup.make_room`                   | room for a write         | test_disk_cleanup        |
| `RescueOperations`, `RescueMerge`         | named, or in the volume  | test_rescue_operations   |
| a container's removal or reset            | its data is moved first  | containerd/test_volumes  |
| `leave_cluster`                           | containers are rescued   | test_leave_data          |
| `wipe_data_dir`: a leave, `dev --reset`   | spares all, also backups | test_teardown, test_dev  |
| `debian/postrm`                           | spares all, also backups | test_teardown            |
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.containerd.rescue_record import Rescue
from reconciler.executor.leader.volumes.rescue_advice import find_expiry_ms, is_disposable
from reconciler.executor.rpc.messages import OrphanedVolumeReport
from reconciler.fsm.state_records import InactiveVolumeCopy, VolumeCopyReason
from reconciler.language.spec import Volume
from reconciler.plan.volumes import can_remove_volume_copy
from tests.fsm.machine import make_cluster, make_service

pytestmark = pytest.mark.stored_data
HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("reason", "age_ms", "healthy_ms", "node", "expected"),
    [
        ("moved", HOUR_MS, HOUR_MS, "node-1", True),
        ("moved", HOUR_MS - 1, HOUR_MS, "node-1", False),
        ("moved", HOUR_MS, HOUR_MS - 1, "node-1", False),
        ("moved", HOUR_MS, HOUR_MS, "", False),
        ("replaced", HOUR_MS, HOUR_MS, "node-1", False),
        ("lost", HOUR_MS, HOUR_MS, "node-1", False),
        ("deleted", 0, 0, "", True),
        ("partial", 0, 0, "node-1", True),
    ],
)
def test_older_copy_expires_only_after_a_move_and_a_healthy_hour(
    reason: VolumeCopyReason, age_ms: int, healthy_ms: int, node: str, expected: bool
) -> None:
    cluster = make_cluster(2)
    cluster.deploy(make_service(replicas=1, volumes=(Volume(name="db", path="/db", size_bytes=1),)))
    (alloc,) = cluster.state.allocations.values()
    now_ms = alloc.healthy_ms + healthy_ms
    copy = InactiveVolumeCopy(node="node-2", folder="db.1", reason=reason, since_ms=now_ms - age_ms)
    record = replace(cluster.state.volumes["db"], node=node)
    assert can_remove_volume_copy(cluster.state, record, copy, now_ms) == expected


@pytest.mark.parametrize(
    ("fields", "names", "expected"),
    [
        (None, "", False),
        ({}, "", False),
        ({"disposable_paths": ("/app/files",)}, "", True),
        ({"disposable_paths": ("/app",)}, "", True),
        ({"disposable_paths": ("/app/file",)}, "", False),
        ({"disposable_paths": ("/app/files/a",)}, "", False),
        ({"disposable_paths": ("/app/files/a",)}, "a", True),
        ({"disposable_paths": ("/app/files/a",)}, "ab", False),
        ({"disposable_paths": tuple(f"/app/files/{name}" for name in "abcdef")}, "abcdef", False),
        ({"tmpfs": ("/app/files",)}, "", True),
        ({"volumes": (Volume(name="a", path="/app/files", ephemeral=True),)}, "", True),
        ({"volumes": (Volume(name="a", path="/app/files", size_bytes=1),)}, "", False),
    ],
)
def test_rescue_is_disposable_only_if_the_manifest_covers_all_its_files(
    fields: dict[str, object] | None, names: str, expected: bool
) -> None:
    rescue = Rescue(
        id="web.1", service="web", alloc="web-1", path="/app/files", since_ms=0, names=tuple(names)
    )
    assert is_disposable(rescue, None if fields is None else make_service(**fields)) == expected


@pytest.mark.parametrize(
    ("path", "fields", "expires"),
    [
        ("/data", None, False),
        ("/data", {}, False),
        ("/data", {"disposable_paths": ("/data/cache",)}, False),
        ("/data", {"disposable_paths": ("/data",)}, True),
        ("/tmp", None, True),
    ],
)
def test_orphaned_data_expires_only_at_a_disposable_path(
    path: str, fields: dict | None, expires: bool
) -> None:
    orphan = OrphanedVolumeReport(id="db.1", service="db", path=path, bytes=1, until_ms=5)
    spec = None if fields is None else make_service(**fields)
    assert find_expiry_ms(orphan, spec) == (5 if expires else None)

"""Data that containers leave outside of volumes is kept within limits, and can be adopted."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest

from reconciler.errors import NotFound, Unprocessable
from reconciler.executor.agent.volumes import (
    MAX_REPORTED_ORPHANS,
    ORPHAN_RETENTION_MS,
    AdoptOrphanedVolumeRequest,
    OrphanedVolumes,
    select_orphans_to_delete,
)
from reconciler.executor.containerd.anonymous_volumes import (
    DATA_DIR,
    METADATA_FILE,
    OrphanedVolumeMetadata,
)
from reconciler.executor.leader.agent_connections import AgentConnection
from reconciler.executor.leader.volumes.move_and_delete import VolumeOperations
from reconciler.executor.rpc.messages import Heartbeat, OrphanedVolumeReport, VolumeSpaceReport
from reconciler.language.spec import Volume
from reconciler.ledger.replicated_state import ProposalRejectedError
from reconciler.util.clock import RealClock
from reconciler.util.files import write_private_file
from tests.executor.agent.helpers import create_orphan
from tests.executor.world import service, world
from tests.support.wait import wait_until

GIB = 1 << 30
NOW = 10 * ORPHAN_RETENTION_MS


@pytest.mark.parametrize(
    ("disk", "free", "disposable", "deleted"),
    [
        (400, 200, (), []),
        (400, 200, ("old", "c"), ["old"]),
        (200, 100, (), ["old", "a"]),  # a quarter of the disk fits only the two newest
        (400, 9, (), ["old", "a"]),  # 10 GiB must stay free
        (400, 9, ("c",), ["c"]),
    ],
)
def test_only_disposable_orphans_expire_and_they_make_room_before_the_oldest(
    disk: int, free: int, disposable: tuple[str, ...], deleted: list[str]
) -> None:
    orphans = [
        ("c", NOW - 1, 20 * GIB),
        ("old", NOW - ORPHAN_RETENTION_MS, 1),
        ("b", NOW - 2, 9 * GIB),
        ("a", NOW - 3, 30 * GIB),
    ]
    assert select_orphans_to_delete(orphans, disposable, NOW, disk * GIB, free * GIB) == deleted


async def test_orphan_whose_deletion_was_interrupted_is_not_listed_and_is_deleted_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def measure(_directory: Path) -> int:
        return 1

    orphans = OrphanedVolumes(tmp_path / "orphans", tmp_path / "volumes", measure, lambda: None)
    leftover = orphans.directory / "db.1.gone" / DATA_DIR
    leftover.mkdir(parents=True)
    (leftover / "rows").write_text("1")
    metadata = OrphanedVolumeMetadata("db", "/data", RealClock().wall_ms())
    write_private_file(leftover.with_name(METADATA_FILE), msgspec.json.encode(metadata))
    with monkeypatch.context() as read_only_disk:
        read_only_disk.setattr(shutil, "rmtree", lambda *_, **__: None)
        await orphans.rescan_and_prune()
    assert orphans.reports == ()
    await orphans.rescan_and_prune()
    assert list(orphans.directory.iterdir()) == []
    assert orphans.reports == ()


ORPHAN = OrphanedVolumeReport(id="db.1", service="db", path="/data", bytes=1, until_ms=NOW)


@pytest.mark.parametrize(
    ("before", "after", "wakes"),
    [
        pytest.param((), (ORPHAN,), 1, id="one more"),
        pytest.param((ORPHAN,), (), 1, id="one less"),
        pytest.param((ORPHAN,), (ORPHAN,), 0, id="only the room on the disk"),
    ],
)
def test_heartbeat_with_changed_orphans_wakes_waiters(before, after, wakes) -> None:
    woken = []
    agent = AgentConnection("node-1", "", RealClock(), lambda: woken.append(True))
    agent.handle_report(
        Heartbeat(at_ms=0, space=VolumeSpaceReport(folder="/v", free_bytes=2, left=before))
    )
    woken.clear()
    agent.handle_report(
        Heartbeat(at_ms=1, space=VolumeSpaceReport(folder="/v", free_bytes=1, left=after))
    )
    assert len(woken) == wakes


async def test_adopted_orphan_becomes_data_of_service_volume(tmp_path: Path) -> None:
    async with world(tmp_path) as w:
        assert w.volumes is not None
        data = Volume(name="data", path="/data", size_bytes=GIB)
        await w.has_ended(await w.deploy(service("db", volumes=(data,))))
        (first,) = w.containers()
        node, operations = (
            w.ledger.state.volumes["data"].node,
            VolumeOperations(w.ledger, w.volumes),
        )
        other = next(name for name in w.nodes if name != node)
        await create_orphan(w, node, "db.1")
        await create_orphan(w, other, "db.2")
        await wait_until(lambda: len(operations.list_orphaned_data()) == 2)
        with pytest.raises(
            ProposalRejectedError,
            match=f"volume data is on {node}, but the data to recover is on {other}",
        ):
            await operations.adopt_orphaned_data("db.2", "")
        orphan, name, target_node = await operations.adopt_orphaned_data("db.1", "")
        assert (orphan.path, name, target_node) == ("/data", "data", node)
        await w.ledger.wait_until(
            lambda s: any(
                a.status == "healthy" and a.id != first for a in s.active_allocs_of_service("db")
            )
        )
        record = w.ledger.state.volumes["data"]
        assert (w.nodes[node].volumes.mounts.directory / record.folder / "rows").exists()
        assert [copy.reason for copy in record.copies] == ["replaced"]
        await operations.delete("db.2")
        with pytest.raises(NotFound, match=r"orphaned data db.* not found"):
            await operations.adopt_orphaned_data("db", "")


async def test_replaced_volume_copy_is_deleted_by_directory_name(tmp_path: Path) -> None:
    async with world(tmp_path) as w:
        assert w.volumes is not None
        data = Volume(name="data", path="/data", size_bytes=GIB)
        await w.has_ended(await w.deploy(service("db", volumes=(data,))))
        (first,) = w.containers()
        before, operations = w.ledger.state.volumes["data"], VolumeOperations(w.ledger, w.volumes)
        await create_orphan(w, before.node, "db.1")
        await wait_until(operations.list_orphaned_data)
        await operations.adopt_orphaned_data("db.1", "")
        await w.ledger.wait_until(
            lambda s: any(
                a.status == "healthy" and a.id != first for a in s.active_allocs_of_service("db")
            )
        )
        (second,) = w.containers()
        current, volumes_dir = (
            w.ledger.state.volumes["data"],
            w.nodes[before.node].volumes.mounts.directory,
        )
        with pytest.raises(NotFound, match=r"or volume copy .* not found"):
            await operations.delete(current.folder)
        assert (volumes_dir / before.folder).is_dir()
        await operations.delete(before.folder)
        assert not (volumes_dir / before.folder).exists()
        assert (volumes_dir / current.folder / "rows").read_text() == f"1{second}\n", (
            "what was left, and what the next container wrote"
        )
        after = w.ledger.state.volumes["data"]
        assert (after.folder, after.copies) == (current.folder, ())


async def test_orphan_is_reported_until_it_expires_and_is_adopted_only_once(tmp_path: Path) -> None:
    async def measure(_directory: Path) -> int:
        return 1

    changes = []
    orphans = OrphanedVolumes(
        tmp_path / "orphans", tmp_path / "volumes", measure, lambda: changes.append(1)
    )
    orphans.is_disposable = lambda _service, _path: True
    await orphans.rescan_and_prune()
    for name, age_ms in (("new", 0), ("empty", 0), ("old", 2 * ORPHAN_RETENTION_MS)):
        metadata = OrphanedVolumeMetadata("db", "/data", RealClock().wall_ms() - age_ms)
        write_private_file(orphans.directory / name / METADATA_FILE, msgspec.json.encode(metadata))
    for name in ("new", "old", "unknown"):
        (orphans.directory / name / DATA_DIR).mkdir(parents=True)
    for into in ("data.1", "data.2"):
        request = AdoptOrphanedVolumeRequest(term=1, id="new", into=into)
        assert (await orphans.convert_to_named_volume(request)).folder == "data.1"
        await orphans.rescan_and_prune()
        assert [(report.id, report.kept) for report in orphans.reports] == [("new", "data.1")]
    assert len(changes) == 1
    with pytest.raises(NotFound, match="no longer exists"):
        await orphans.convert_to_named_volume(
            AdoptOrphanedVolumeRequest(term=1, id="old", into="a")
        )


async def test_services_latest_orphan_does_not_replace_a_volume_at_another_path(
    tmp_path: Path,
) -> None:
    async with world(tmp_path, 1) as w:
        logs = Volume(name="logs", path="/logs", size_bytes=GIB)
        await w.has_ended(await w.deploy(service("db", volumes=(logs,))))
        before, operations = w.ledger.state.volumes["logs"], VolumeOperations(w.ledger, w.volumes)
        for name in ("db.2", "db.1"):
            await create_orphan(w, "node-1", name)
            w.clock.step_ms += 10
        await wait_until(lambda: len(operations.list_orphaned_data()) == 2)
        with pytest.raises(NotFound, match="orphaned data web not found"):
            await operations.adopt_orphaned_data("web", "")
        with pytest.raises(Unprocessable, match="invalid volume name"):
            await operations.adopt_orphaned_data("db", "My Data")
        orphan, name, _ = await operations.adopt_orphaned_data("db", "")
        assert (orphan.id, name, w.ledger.state.volumes["logs"]) == ("db.1", "db", before)
        await operations.delete("db")
        assert [orphan.id for _, orphan in operations.list_orphaned_data()] == ["db.2"]
        await w.nodes["node-1"].down()
        await wait_until(lambda: not operations.list_orphaned_data())
        assert w.volumes.free_bytes_by_node() == {}


async def test_old_orphan_stays_and_is_reported_beside_those_of_a_busy_service(
    tmp_path: Path,
) -> None:
    async def measure(_directory: Path) -> int:
        return 1

    orphans = OrphanedVolumes(tmp_path / "orphans", tmp_path / "volumes", measure, lambda: None)
    names = ["db.0", *(f"cache.{number}" for number in range(MAX_REPORTED_ORPHANS + 5))]
    for since_ms, name in enumerate(names):
        metadata = OrphanedVolumeMetadata(name.partition(".")[0], "/data", since_ms)
        (orphans.directory / name / DATA_DIR).mkdir(parents=True)
        (orphans.directory / name / METADATA_FILE).write_bytes(msgspec.json.encode(metadata))
    await orphans.rescan_and_prune()
    assert len(list(orphans.directory.iterdir())) == len(names)
    assert len(orphans.reports) == MAX_REPORTED_ORPHANS
    assert {"db.0", names[-1]} <= {report.id for report in orphans.reports}

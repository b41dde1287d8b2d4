"""Image backup and restore, with real containerd and restic on two nodes."""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from reconciler.executor.agent.backups import restic
from reconciler.executor.agent.backups.image_backups import ImageBackups, snapshot_tags_for_images
from reconciler.executor.containerd.daemon import daemon_paths
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    ImageBackupRequest,
    ImageRestoreRequest,
)
from tests.executor.agent.backup_node import BackupTestNode as Place
from tests.executor.image_cluster import ImageCluster, containerd_daemons, push_as_docker
from tests.executor.storage.stored_images import is_stored_on
from tests.executor.stores import init_repository
from tests.images.build import BuiltTestImage, LayerFile, build_image, build_layer

pytestmark = [pytest.mark.containers, pytest.mark.slow]
SHARED_LAYER_DATA = os.urandom(4 << 20)
TWO_DAYS_MS = 2 * 86_400_000


@pytest.fixture(scope="module")
def daemon_dirs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    with containerd_daemons(tmp_path_factory.mktemp("backed"), 2) as directories:
        yield directories


class ImageBackupHarness:
    """A backup store, and the image backups of two nodes that use it."""

    def __init__(self, cluster: ImageCluster, directory: Path) -> None:
        self.cluster, self.directory = cluster, directory
        self.repository_config = Place(directory).backup_location
        store = restic.ResticRepository(str(directory / "store"), directory / "home", "a password")
        self.images, self.clusters = (
            store.in_subdirectory("images"),
            store.in_subdirectory("cluster"),
        )

    def init_repositories(self, *repositories: restic.ResticRepository) -> None:
        """Create these repositories in a form that opens quickly."""
        for repository in repositories:
            init_repository(Path(repository.location), repository.password)

    def backups_for(self, node: str) -> ImageBackups:
        replicator, number = self.cluster.image_nodes[node], int(node[-1])
        return ImageBackups(
            replicator.images.store,
            daemon_paths(self.cluster.daemon_dirs[number - 1]).blobs_dir,
            self.directory / f"stage-{node}",
        )

    async def back_up(
        self,
        *digests: str,
        needed: tuple[str, ...] = (),
        clock_offset_ms: int = 0,
        writer: tuple[str, ...] = (),
    ) -> BackupJobReport:
        request = ImageBackupRequest(
            term=1,
            job="one",
            place=self.repository_config("images"),
            images=digests,
            cluster=self.repository_config("cluster"),
            wanted=needed or digests,
            writer=writer,
        )
        return await self.backups_for("node-1").back_up(
            request,
            self.images,
            self.clusters,
            lambda _: None,
            round(time.time() * 1000) + clock_offset_ms,
        )

    async def restore(self, digest: str, *needed: str) -> BackupJobReport:
        request = ImageRestoreRequest(
            term=1,
            job="two",
            place=self.repository_config("images"),
            repository="web",
            digest=digest,
            size_bytes=1,
            wanted=(digest, *needed),
        )
        return await self.backups_for("node-2").restore(request, self.images, lambda _: None)

    @property
    def size_bytes(self) -> int:
        return sum(
            path.stat().st_size
            for path in (self.directory / "store/images").rglob("*")
            if path.is_file()
        )


@pytest.fixture
async def harness(daemon_dirs: list[Path], tmp_path: Path) -> AsyncIterator[ImageBackupHarness]:
    cluster = ImageCluster(daemon_dirs, f"test-{secrets.token_hex(4)}")
    try:
        await cluster.start()
        yield ImageBackupHarness(cluster, tmp_path)
    finally:
        await cluster.stop()


async def push_image(harness: ImageBackupHarness, text: str) -> BuiltTestImage:
    """Push an image with two layers, the first of which all test images share."""
    new_image = build_image(
        [
            build_layer([LayerFile("shared", SHARED_LAYER_DATA)]),
            build_layer([LayerFile("text", text.encode())]),
        ],
        {"Cmd": ["/x"]},
    )
    (
        await push_as_docker(harness.cluster.registry_client(), "web", text, new_image)
    ).raise_for_status()
    return new_image


async def test_shared_layer_is_stored_once_and_image_restores_on_another_node(
    harness: ImageBackupHarness,
) -> None:
    harness.init_repositories(harness.images)
    first, second = await push_image(harness, "v1"), await push_image(harness, "v2")
    report = await harness.back_up(first.digest, second.digest)
    assert (report.error, [snapshot.id for snapshot in report.snapshots or ()]) == (
        "",
        [first.digest, second.digest],
    )
    assert harness.size_bytes < 1.5 * len(SHARED_LAYER_DATA)
    assert not await is_stored_on(harness.cluster, "node-2", second)
    assert (await harness.restore(second.digest)).error == ""
    assert await is_stored_on(harness.cluster, "node-2", second)
    assert not list((harness.directory / "stage-node-2").glob("*")), "its room is free again"


async def test_image_is_kept_while_cluster_backup_needs_it(harness: ImageBackupHarness) -> None:
    harness.init_repositories(harness.images, harness.clusters)
    first, second = await push_image(harness, "v3"), await push_image(harness, "v4")
    await harness.back_up(first.digest, second.digest)
    (harness.directory / "spec").write_text("web runs v3")
    await restic.back_up_directory(
        harness.clusters, harness.directory, "spec", snapshot_tags_for_images([first.digest])
    )
    both = (first.digest, second.digest)
    assert len((await harness.back_up(needed=("sha256:other",))).snapshots or ()) == 0
    assert len((await harness.back_up(needed=both)).snapshots or ()) == 2, "they were young"
    await harness.back_up(clock_offset_ms=TWO_DAYS_MS, writer=("10.0.0.2-1",))
    assert len((await harness.back_up(needed=both)).snapshots or ()) == 2, "a copy prunes none"
    await harness.back_up(needed=("sha256:other",), clock_offset_ms=TWO_DAYS_MS)
    remaining = await harness.back_up(needed=both)
    assert [snapshot.id for snapshot in remaining.snapshots or ()] == [first.digest]


async def test_missing_image_is_reported_with_available_ones(harness: ImageBackupHarness) -> None:
    empty_report = await harness.restore("sha256:gone")
    assert (empty_report.error, empty_report.snapshots) == ("image not found in the backups", ())
    stored = await push_image(harness, "v5")
    missing = f"sha256:{0:064}"
    report = await harness.back_up(missing, stored.digest)
    assert "not found on this node" in report.error
    assert [snapshot.id for snapshot in report.snapshots or ()] == [stored.digest], (
        "the other one is there"
    )
    restore_report = await harness.restore(missing, stored.digest)
    assert [snapshot.id for snapshot in restore_report.snapshots or ()] == [stored.digest]


async def test_file_backup_with_missing_file_creates_no_snapshot(
    harness: ImageBackupHarness,
) -> None:
    harness.init_repositories(harness.images)
    (harness.directory / "there").write_text("x")
    with pytest.raises(restic.BackupStoreError, match="1 of 2 files could not be read"):
        await restic.back_up_files(harness.images, harness.directory, ["there", "not"], ("mill",))
    assert await restic.list_snapshots(harness.images) == []

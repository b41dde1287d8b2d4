"""The agent's control over which containers may use a volume at the same time."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.executor.agent.volumes import (
    VolumeBusyError,
    VolumeMissingError,
    VolumeMounts,
    ephemeral_volume_mount_paths,
)
from reconciler.executor.rpc.messages import ContainerMount

EXCLUSIVE_MOUNT = ContainerMount(name="data", path="/data", folder="data.1")
SHARED_MOUNT = ContainerMount(name="data", path="/data", folder="data.1", alone=False)


@pytest.fixture
def mounts(tmp_path: Path) -> VolumeMounts:
    (tmp_path / "data.1").mkdir()
    return VolumeMounts(tmp_path)


async def test_container_waits_until_previous_one_releases_volume(mounts: VolumeMounts) -> None:
    label = await mounts.reserve_for_container("db-1", (EXCLUSIVE_MOUNT,))
    restarted = VolumeMounts(mounts.directory)  # a restarted agent, which finds the container
    restarted.register_existing_container("db-1", label)
    for tracker in (mounts, restarted):
        second = asyncio.create_task(tracker.reserve_for_container("db-2", (EXCLUSIVE_MOUNT,)))
        await asyncio.sleep(0)
        assert not second.done()
        tracker.release_for_container("db-1")
        assert await second == "data.1"


async def test_shared_mount_does_not_block_exclusive_mount(mounts: VolumeMounts) -> None:
    await mounts.reserve_for_container("db-1", (EXCLUSIVE_MOUNT,))
    await mounts.reserve_for_container("psql-1", (SHARED_MOUNT,))
    mounts.release_for_container("db-1")
    async with asyncio.timeout(5):
        await mounts.reserve_for_container("db-2", (EXCLUSIVE_MOUNT,))


@pytest.mark.parametrize("mount", [EXCLUSIVE_MOUNT, SHARED_MOUNT])
async def test_volume_copy_and_container_exclude_each_other(
    mounts: VolumeMounts, mount: ContainerMount
) -> None:
    await mounts.reserve_for_container("db-1", (mount,))
    with (
        pytest.raises(VolumeBusyError, match="in use by db-1"),
        mounts.lock_volume("data.1", "a copy"),
    ):
        pass
    mounts.release_for_container("db-1")
    with mounts.lock_volume("data.1", "a copy") as directory:
        assert directory == mounts.directory / "data.1"
        waiting = asyncio.create_task(mounts.reserve_for_container("db-2", (mount,)))
        await asyncio.sleep(0)
        assert not waiting.done()
    await waiting


async def test_concurrent_copies_lock_their_volumes_independently(mounts: VolumeMounts) -> None:
    (mounts.directory / "other.1").mkdir()
    with mounts.lock_volume("data.1", "a copy"):
        waiting = asyncio.create_task(mounts.reserve_for_container("db-1", (EXCLUSIVE_MOUNT,)))
        with mounts.lock_volume("other.1", "a copy"):
            await asyncio.sleep(0)
            assert not waiting.done()
        with (
            pytest.raises(VolumeBusyError, match="in use by a copy"),
            mounts.lock_volume("data.1", "a delete operation"),
        ):
            pass
    assert await waiting == "data.1"


async def test_missing_volume_data_is_an_error_and_not_recreated(mounts: VolumeMounts) -> None:
    missing = ContainerMount(name="data", path="/data", folder="data.2")
    with pytest.raises(VolumeMissingError, match=r"directory .*data\.2 not found"):
        await mounts.reserve_for_container("db-1", (missing,))


async def test_scratch_mount_is_neither_reserved_nor_bound_to_the_volumes_directory(
    mounts: VolumeMounts,
) -> None:
    both = (EXCLUSIVE_MOUNT, ContainerMount(name="tmp", path="/scratch", folder=""))
    assert await mounts.reserve_for_container("db-1", both) == "data.1"
    assert [Path(bind.source).name for bind in mounts.build_bind_mounts(both)] == ["data.1"]
    assert ephemeral_volume_mount_paths(both) == ("/scratch",)

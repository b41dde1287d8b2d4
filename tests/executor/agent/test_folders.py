"""The checks that a node makes before it mounts a host folder."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.container_runtime_interface import ContainerStartError
from reconciler.executor.agent.folder_mounts import LearnedFolderMounts
from reconciler.executor.agent.host_directory_mounts import HostDirectoryChecker
from reconciler.executor.rpc.messages import HostMount
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import HostFolder
from tests.executor.world import world
from tests.support.requirements import require_privileges
from tests.support.wait import wait_until


def make_checker(
    directory: Path, folders: Iterable[HostFolder] = (), **options: float
) -> HostDirectoryChecker:
    learned = LearnedFolderMounts(directory / "data/folders/mounts.json", lambda: folders)
    return HostDirectoryChecker([directory / "data"], learned, **options)


async def test_link_is_resolved(tmp_path: Path) -> None:
    (tmp_path / "media").mkdir()
    (tmp_path / "link").symlink_to("media")
    mount = HostMount(name="media", path="/media", source=str(tmp_path / "link"), mount="/")
    (bind,) = await make_checker(tmp_path).build_bind_mounts([mount])
    assert (bind.source, bind.read_only, bind.foreign) == (str(tmp_path / "media"), False, True)


@pytest.mark.parametrize(
    ("source", "settings", "message"),
    [
        ("missing", {}, "No such file"),
        ("file", {}, "Not a directory"),
        ("nas", {"mount": "nas"}, "nothing is mounted at"),
        ("system", {}, "overlaps the system directory /usr"),
        ("data/volumes", {}, "overlaps mill's own directory"),
        ("", {}, "overlaps mill's own directory"),
        ("nas/escape", {"parent": "nas"}, "is outside"),
    ],
)
async def test_unusable_folder_is_the_fault_of_the_node(
    tmp_path: Path, source: str, settings: dict[str, str], message: str
) -> None:
    for name in ("data/volumes", "nas", "private"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "file").touch()
    (tmp_path / "system").symlink_to("/usr/share")
    (tmp_path / "nas/escape").symlink_to("../private")
    paths = {key: str(tmp_path / value) for key, value in {"source": source, **settings}.items()}
    with pytest.raises(ContainerStartError, match=message) as failure:
        await make_checker(tmp_path).build_bind_mounts([HostMount(name="m", path="/m", **paths)])
    assert failure.value.node_fault
    assert not (tmp_path / "missing").exists()


async def test_slow_check_times_out(tmp_path: Path) -> None:
    checker = make_checker(tmp_path, timeout_s=0)
    with pytest.raises(ContainerStartError, match="did not respond"):
        await checker.build_bind_mounts([HostMount(name="m", path="/m", source=str(tmp_path))])
    assert await asyncio.wait_for(checker._timed_out[str(tmp_path)].wait(), 10) == -9


async def test_unregistered_folder_is_not_mounted(tmp_path: Path) -> None:
    with pytest.raises(ContainerStartError, match="no longer registered for this workload"):
        await make_checker(tmp_path).build_bind_mounts([HostMount(name="m", path="/m", source="")])


@contextlib.contextmanager
def mounted(point: Path) -> Iterator[None]:
    """Mount a disk that has the directory `media`, which is also below the mount."""
    require_privileges()
    (point / "media").mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", point], check=True)
    try:
        (point / "media").mkdir()
        yield
    finally:
        subprocess.run(["umount", point], check=True)


async def test_missing_mount_stops_starts_after_a_boot_until_the_folder_is_set_again(
    tmp_path: Path,
) -> None:
    path = str(tmp_path / "my nas/media")
    folder = HostFolder(name="m", path=path, nodes=(), workloads=(), registration=5)

    async def start(registration: int = 5, mount: str = "") -> None:
        checker = make_checker(tmp_path, [replace(folder, registration=registration)])
        await checker.build_bind_mounts([HostMount(name="m", path="/m", source=path, mount=mount)])

    Path(path).mkdir(parents=True)
    await start()
    with mounted(tmp_path / "my nas"):
        await start()
    for registration in (5, 0):  # a node that replays its log has an older state
        with pytest.raises(ContainerStartError, match="my nas, which held the folder before"):
            await start(registration)
    await start(mount="/")
    with mounted(tmp_path / "my nas"):
        await start()
    await start(6)
    await start(5)


async def test_node_learns_the_mount_of_a_folder_that_no_container_has_used(tmp_path: Path) -> None:
    path = str(tmp_path / "nas/media")
    folder = HostFolder(name="m", path=path, nodes=("node-1",), workloads=("web",))
    async with world(tmp_path / "world") as w:
        file = tmp_path / "data/mounts.json"
        checker = HostDirectoryChecker(
            [], LearnedFolderMounts(file, lambda: list(w.ledger.state.folders.values()))
        )
        learning = asyncio.create_task(checker.learn_mounts(w.ledger))
        try:
            with mounted(tmp_path / "nas"):
                await w.ledger.propose_command(c.RegisterHostFolder(folder))
                await wait_until(file.exists)
            start = partial(
                checker.build_bind_mounts, [HostMount(name="m", path="/m", source=path)]
            )
            with pytest.raises(ContainerStartError, match="nothing is mounted"):
                await start()
            await w.ledger.propose_command(c.RegisterHostFolder(replace(folder, registration=1)))
            await start()
        finally:
            learning.cancel()

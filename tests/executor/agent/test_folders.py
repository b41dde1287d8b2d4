"""The checks that a node makes before it mounts a host folder."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerStartError
from reconciler.executor.agent.host_directory_mounts import HostDirectoryChecker
from reconciler.executor.rpc.messages import HostMount


async def test_link_is_resolved(tmp_path: Path) -> None:
    (tmp_path / "media").mkdir()
    (tmp_path / "link").symlink_to("media")
    mount = HostMount(name="media", path="/media", source=str(tmp_path / "link"), mount="/")
    (bind,) = await HostDirectoryChecker([]).build_bind_mounts([mount])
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
        await HostDirectoryChecker([tmp_path / "data"]).build_bind_mounts(
            [HostMount(name="m", path="/m", **paths)]
        )
    assert failure.value.node_fault
    assert not (tmp_path / "missing").exists()


async def test_slow_check_times_out(tmp_path: Path) -> None:
    checker = HostDirectoryChecker([], timeout_s=0)
    with pytest.raises(ContainerStartError, match="did not respond"):
        await checker.build_bind_mounts([HostMount(name="m", path="/m", source=str(tmp_path))])
    assert await asyncio.wait_for(checker._timed_out[str(tmp_path)].wait(), 10) == -9


async def test_unregistered_folder_is_not_mounted() -> None:
    with pytest.raises(ContainerStartError, match="no longer registered for this workload"):
        await HostDirectoryChecker([]).build_bind_mounts(
            [HostMount(name="m", path="/m", source="")]
        )

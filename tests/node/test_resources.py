"""Measuring what fills a file system, the disk reserve, and the kernel's limits."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.executor.rpc.resource_usage import ResourceUser
from reconciler.node.resources.disk_reserve import PARTS, START_PARTS, DiskReserve
from reconciler.node.resources.file_systems import (
    DirectoryOwner,
    measure_largest_users,
    read_file_systems,
)
from reconciler.node.resources.kernel_limits import read_kernel_limits
from reconciler.util.files import sync_directory
from tests.support.requirements import require_privileges

MIB = 1 << 20


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    require_privileges()
    options = "size=32m,nr_inodes=2000"
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


async def measure(disk: Path) -> tuple[ResourceUser, ...]:
    ((device, usage),) = read_file_systems([("node", disk), ("logs", disk / "missing")]).items()
    assert usage.is_low
    owners = [
        DirectoryOwner("container", "web-1", disk / "mill/web"),
        DirectoryOwner("node", "", disk / "mill"),
        DirectoryOwner("folder", "elsewhere", Path("/proc")),
    ]
    return await measure_largest_users(device, usage, owners)


async def test_largest_users_are_counted_once_and_the_large_file_is_named(disk: Path) -> None:
    (disk / "mill/web/var").mkdir(parents=True)
    for name, size_mib in (("mill/web/var/a\nb.log", 20), ("mill/journal", 4), ("foreign", 6)):
        (disk / name).write_bytes(bytes(size_mib * MIB))
    users = await measure(disk)
    assert [(user.kind, user.amount // MIB) for user in users] == [
        ("container", 20),
        ("other", 6),
        ("node", 4),
    ]
    assert users[0].file.startswith("var/a")
    assert users[0].file.isprintable()


async def test_users_are_ranked_by_files_if_inodes_run_out(disk: Path) -> None:
    (disk / "mill/web").mkdir(parents=True)
    (disk / "foreign").write_bytes(bytes(MIB))
    for number in range(1900):
        (disk / f"mill/web/{number}").touch()
    assert (await measure(disk))[0] == ResourceUser("container", "web-1", 1901)


@pytest.mark.parametrize("root_percent", [0, 5])
def test_reserve_gives_a_little_room_each_time_and_refills(
    tmp_path: Path, root_percent: int
) -> None:
    require_privileges()
    image, disk = tmp_path / "image", tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-b4096", f"-m{root_percent}", image, "128M"], check=True)
    subprocess.run(["mount", "-o", "loop", image, disk], check=True)
    try:
        reserve = DiskReserve(disk / "reserve")
        reserve.refill()
        with open(disk / "hog", "wb", buffering=0) as hog:
            for number in range(3):
                for size in (MIB, 4096):
                    with contextlib.suppress(OSError):
                        while True:
                            os.posix_fallocate(hog.fileno(), os.fstat(hog.fileno()).st_size, size)
                assert not reserve.make_room(START_PARTS, keep=PARTS)
                assert reserve.make_room(START_PARTS)
                (disk / f"start-{number}").write_bytes(bytes(8192))
        assert PARTS - 6 * START_PARTS <= len(os.listdir(disk / "reserve")) < PARTS
        (disk / "hog").unlink()
        sync_directory(disk)
        reserve.refill()
        assert len(os.listdir(disk / "reserve")) == PARTS
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
        image.unlink()


def test_kernel_limits_are_read_in_the_formats_of_proc(tmp_path: Path) -> None:
    for name, text in {
        "loadavg": "0.1 0.2 0.3 2/30000 4711\n",
        "sys/kernel/pid_max": "32768\n",
        "sys/kernel/threads-max": "120000\n",
        "sys/net/netfilter/nf_conntrack_count": "100\n",
        "sys/net/netfilter/nf_conntrack_max": "8192\n",
        "sys/net/ipv4/neigh/default/gc_thresh3": "1024\n",
        "net/stat/arp_cache": "entries  allocs\n00000400 00000001\n",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    limits = read_kernel_limits(None, {}, str(tmp_path))
    assert [(limit.name, limit.is_low, limit.is_reached) for limit in limits] == [
        ("threads", True, False),
        ("conntrack", False, False),
        ("neighbours", True, True),
    ]
    assert limits[0].line == "sysctl -w kernel.pid_max=65536"


def test_this_kernel_reports_its_threads_and_files() -> None:
    limits = {limit.name: limit for limit in read_kernel_limits(None, {os.getpid(): "mill"})}
    assert all(0 < limits[name].used < limits[name].limit for name in ("threads", "files-mill"))

"""A machine's disks fill up, its clock is wrong, and its tokens expire."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest

from tests.failures.rows import covers
from tests.failures.site import Site, shell_workload, wait_for
from tests.support.shifted_clock import ShiftedClock

DAY_S = 86_400
IDLE = "trap exit TERM; $B sleep 9999 & wait"
HEALTH = 'health { command = ["/bin/busybox", "true"]; interval = "1s" }'


def run_in(site: Site, service: str, script: str) -> str:
    return site.mill("exec", service, "--", "/bin/busybox", "sh", "-c", f"B=/bin/busybox; {script}")


@contextlib.contextmanager
def mounted(mount_point: Path, *arguments: str | Path) -> Iterator[None]:
    mount_point.mkdir(exist_ok=True)
    subprocess.run(["mount", *arguments, mount_point], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)


@covers("a file system is nearly out of space or inodes", "a disk is full")
def test_container_that_fills_the_disk_is_named_and_can_be_restarted(
    tmp_path: Path, registry: str
) -> None:
    image, disk = tmp_path / "image", tmp_path / "disk"
    subprocess.run(["mkfs.ext4", "-q", "-m0", "-N", "12000", image, "3G"], check=True)
    with mounted(disk, "-o", "loop", image), Site(disk, registry, 1).running() as site:
        image.unlink()  # The loop device keeps it until the file system is unmounted.
        site.deploy(shell_workload("chatty", IDLE) + shell_workload("quiet", IDLE, HEALTH))
        run_in(site, "chatty", f"$B fallocate -l {shutil.disk_usage(disk).free - (200 << 20)} /log")
        assert site.wait_for_alarm("disk:node-1", "container chatty-")["severity"] == "soon"

        append = "$B fallocate -l 190000000 /more; while :; do $B cat /dev/zero >> /log"
        run_in(site, "chatty", f"({append}; $B usleep 20000; done) > /dev/null 2>&1 &")
        alarm = site.wait_for_alarm("disk:node-1", "is full")
        assert (alarm["severity"], "/log" in alarm["what"]) == ("now", True)
        assert "works" in run_in(site, "quiet", "echo works")
        site.follow_advice(alarm)
        site.wait_for_no_alarms()

        run_in(site, "chatty", "i=0; while echo -n > /tmp/$i; do i=$((i+1)); done 2> /dev/null; :")
        alarm = site.wait_for_alarm("disk:node-1", "inodes are free; largest: container chatty-")
        site.follow_advice(alarm)
        site.wait_for_no_alarms()
        assert site.events("unhealthy", "quiet") == []


@covers("the file system of the volumes is full")
def test_full_volumes_are_the_cause_of_a_failing_service(site: Site) -> None:
    volume = 'volume "NAME" { path = "/data"; size = "1G"; backup = false }'
    write = '["/bin/busybox", "sh", "-c", "echo x > /data/x"]'
    writer = f'{volume.replace("NAME", "orders")}\nhealth {{ command = {write}; interval = "1s" }}'
    with mounted(site.directory / ".mill-dev/node-1/volumes", "-t", "tmpfs", "-o", "size=32M", "v"):
        wiki = shell_workload("wiki", IDLE, volume.replace("NAME", "pages"))
        site.deploy(wiki + shell_workload("db", IDLE, writer))
        run_in(site, "wiki", "$B --install -s /bin; $B cat /dev/zero > /data/upload; :")
        run_in(site, "db", "$B rm /data/x; $B cat /dev/zero > /data/rest; :")
        alarm = site.wait_for_alarm("disk:node-1:volumes", "volume pages", also=["service:db"])
        wait_for(lambda: alarm["id"] in (row["cause"] for row in site.alarms()), site.alarms)
        assert not any("last_change" in row for row in site.alarms())
        assert "upload" in site.follow_advice(alarm)
        assert "mill exec wiki -- rm /data/upload" in alarm["hint"]
        run_in(site, "wiki", "$B rm /data/upload")
        site.wait_for_no_alarms()
        site.reset()


@covers("a container's `tmpfs` or `/dev/shm` is full")
def test_full_tmpfs_is_named_and_emptied_by_a_restart(site: Site) -> None:
    manifest = shell_workload("cache", IDLE, 'shm_size = "8M"')
    site.deploy(manifest)
    run_in(site, "cache", "$B cat /dev/zero > /dev/shm/x; :")
    site.follow_advice(site.wait_for_alarm("disk:node-1:tmpfs", "/dev/shm in cache is full"))
    site.wait_for_no_alarms()


@pytest.fixture
def clock(tmp_path: Path) -> ShiftedClock:
    return ShiftedClock(tmp_path / "clock")


@pytest.fixture
def shifted_site(tmp_path: Path, registry: str, clock: ShiftedClock) -> Iterator[Site]:
    with Site(tmp_path, registry, 1, clock.environment).running() as site:
        yield site


def list_future_times(response: object) -> list[str]:
    """Return the timestamps in an API response that are more than ten minutes ahead."""
    stamps = re.findall(r"\d{4}-[\d-]+T[\d:.]+Z", str(response))
    return [at for at in stamps if datetime.fromisoformat(at).timestamp() > time.time() + 600]


@covers("the clock jumps ahead, and is corrected", "the clock falls behind")
def test_wrong_clock_leaves_no_lasting_damage(shifted_site: Site, clock: ShiftedClock) -> None:
    site, backup = shifted_site, 'backup { schedule = "* * * * *"; keep = 1 }'
    (site.directory / "store").mkdir()
    site.mill("volume", "store", str(site.directory / "store"))
    volume = f'volume "data" {{\npath = "/data"; size = "64M"\n{backup}\n}}'
    site.deploy(
        shell_workload("db", "trap exit TERM; while echo tick; do $B sleep 1; done", volume)
    )
    site.mill("restart", "db")
    history = {row["id"] for row in site.allocations("db")}
    first_deploy = site.api("deploys")["deploys"][-1]

    def list_backups() -> list[str]:
        return [row["id"] for row in site.api("volumes/data")["backups"]]

    clock.set_offset(400 * DAY_S)
    wait_for(lambda: list_future_times(site.api("volumes/data")["backups"]), site.alarms)
    site.mill("restart", "db")
    clock.set_offset(0)
    for path in ("events?limit=2000", "deploys", "services", "volumes/data", "nodes"):
        wait_for(lambda path=path: not list_future_times(site.api(path)), site.alarms)
    wait_for(lambda: not list_future_times(site.mill("--json", "logs", "db")), site.alarms)
    assert all("tick" in site.mill("logs", alloc) for alloc in history)
    assert site.api("deploys")["deploys"][-1] == first_deploy

    run_in(site, "db", "echo new > /data/x")
    for _ in range(2):  # The first may have begun before the write.
        wait_for(lambda known=list_backups(): list_backups() != known, site.alarms)  # noqa: B008
    site.wait_for_no_alarms()

    clock.set_offset(-30 * DAY_S)
    site.wait_for_alarm("machine:", "days behind")
    clock.set_offset(0)
    site.wait_for_no_alarms()
    assert site.api("deploys")["deploys"][-1] == first_deploy
    run_in(site, "db", "$B rm /data/x")
    wait_for(lambda: site.run("volume", "restore", "data", "--yes")[0] == 0)


@covers("a token that is in use nears its expiry")
def test_token_in_use_warns_before_it_expires(shifted_site: Site, clock: ShiftedClock) -> None:
    site = shifted_site
    created = json.loads(site.mill("--json", "token", "create", "--name", "ci", "--expires", "30d"))
    site.mill("token", "create", "--name", "unused", "--expires", "30d")
    clock.set_offset(25 * DAY_S)
    site.mill("--token", created["token"], "services")
    alarm = site.wait_for_alarm("expiry:", "token ci")
    assert site.alarms() == [alarm]
    site.follow_advice(alarm)
    site.mill(*alarm["hint"].partition("run mill ")[2].split())
    site.wait_for_no_alarms()

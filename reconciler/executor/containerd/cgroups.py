"""Read container resource usage and kernel counters, and freeze containers, on cgroup v1 and v2."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import AsyncIterator, Iterable
from functools import cache
from pathlib import Path
from typing import NamedTuple

from reconciler.executor.containerd.client import ContainerRuntimeError
from reconciler.util.files import read_kernel_file
from reconciler.util.processes import CGROUP_ROOT

_KERNEL_CMDLINE_FILES = ("boot/firmware/cmdline.txt", "boot/cmdline.txt")
"""The kernel command line on a Raspberry Pi: its path since Debian 12, then the earlier path."""


class ContainerUsage(NamedTuple):
    """A container's resource usage: `cpu_ns` since its start, and `memory_bytes` without the
    inactive file cache.
    """

    cpu_ns: int
    memory_bytes: int


def read_container_usage(cgroup: str, root: Path = CGROUP_ROOT) -> ContainerUsage | None:
    """Return the resource usage of a container's cgroup, or None if the cgroup is gone.

    containerd reports the same values, but its shim reads some thirty files for them.
    """
    v1_memory = f"{root}/memory/{cgroup}"
    unified = f"{root}/{cgroup}"
    with contextlib.suppress(OSError):
        return ContainerUsage(
            int(read_kernel_file(f"{root}/cpuacct/{cgroup}/cpuacct.usage")),
            max(
                int(read_kernel_file(f"{v1_memory}/memory.usage_in_bytes"))
                - _read_counter(f"{v1_memory}/memory.stat", "total_inactive_file"),
                0,
            ),
        )
    with contextlib.suppress(OSError):
        return ContainerUsage(
            _read_counter(f"{unified}/cpu.stat", "usage_usec") * 1000,
            max(
                int(read_kernel_file(f"{unified}/memory.current"))
                - _read_counter(f"{unified}/memory.stat", "inactive_file"),
                0,
            ),
        )
    return None


def read_unreclaimable_memory_bytes(cgroup: str, root: Path = CGROUP_ROOT) -> int:
    """Return a cgroup's anonymous and shared memory, or 0 if the cgroup is gone."""
    for file, keys in (
        (f"{root}/memory/{cgroup}/memory.stat", ("total_rss", "total_shmem")),
        (f"{root}/{cgroup}/memory.stat", ("anon", "shmem")),
    ):
        with contextlib.suppress(OSError):
            return sum(_read_counter(file, key) for key in keys)
    return 0


def read_memory_limit_bytes(cgroup: str, root: Path = CGROUP_ROOT) -> int | None:
    """Return a cgroup's memory limit. Without a limit, this is None or a huge number."""
    for file in (f"{root}/memory/{cgroup}/memory.limit_in_bytes", f"{root}/{cgroup}/memory.max"):
        with contextlib.suppress(OSError, ValueError):
            return int(read_kernel_file(file))
    return None


def _read_counter(path: str, key: str) -> int:
    """Return a value from a file of `key value` lines, or 0 if it has none. Raises OSError."""
    _, is_present, rest = f"\n{read_kernel_file(path)}".partition(f"\n{key} ")
    return int(rest.partition("\n")[0]) if is_present else 0


@cache
def host_cgroup_version() -> int:
    """Return 2 if the host uses only the unified cgroup hierarchy, otherwise 1."""
    return 2 if (CGROUP_ROOT / "cgroup.controllers").exists() else 1


def diagnose_memory_controller(root: Path = Path("/")) -> tuple[str, str] | None:
    """Return a problem description and a fix command if the memory cgroup controller is disabled,
    otherwise None.

    Without the controller, runc cannot start containers. Raspberry Pi OS disables it by default.
    """
    unified = root / "sys/fs/cgroup/cgroup.controllers"
    try:
        is_enabled = (
            "memory" in unified.read_text().split()
            if unified.exists()
            else re.search(r"^memory\s.*\s0$", (root / "proc/cgroups").read_text(), re.MULTILINE)
            is None
        )
    except OSError:
        return None  # cannot be determined
    if is_enabled:
        return None
    grub = root / "etc/default/grub"
    disable_option = "cgroup_disable=memory"
    fix_command = next(
        (
            f"sed -i '1 s/$/ cgroup_enable=memory/' /{file} && reboot"
            for file in _KERNEL_CMDLINE_FILES
            if (root / file).exists()
        ),
        "",
    )
    if not fix_command and grub.exists() and disable_option in grub.read_text(errors="replace"):
        fix_command = (
            f"sed -i 's/{disable_option}//' /{grub.relative_to(root)} && update-grub && reboot"
        )
    return (
        "the kernel's cgroup memory controller is disabled, so no container can start: boot "
        "with cgroup_enable=memory",
        fix_command,
    )


def count_oom_kills(cgroup: str, root: Path = CGROUP_ROOT) -> int:
    """Return how many processes the kernel has OOM-killed in a container's cgroup, or 0 if the
    cgroup is gone.

    containerd does not replay events, so this reveals kills that happened while no agent was
    running. The count is deleted with the task: read it before removing the container.
    """
    for file in (f"{root}/memory/{cgroup}/memory.oom_control", f"{root}/{cgroup}/memory.events"):
        with contextlib.suppress(OSError):
            return _read_counter(file, "oom_kill")
    return 0


def has_stayed_below_memory_limit(cgroup: str, root: Path = CGROUP_ROOT) -> bool:
    """Return True if a container's own memory limit cannot have caused an OOM kill.

    Returns False if that is unknown, as on cgroup v1 after the file cache has reached the limit.
    """
    v1_prefix = f"{root}/memory/{cgroup}/memory"
    with contextlib.suppress(OSError):
        peak_bytes = int(read_kernel_file(f"{v1_prefix}.max_usage_in_bytes"))
        # The kernel charges memory in batches, so the peak can end just below the limit.
        return peak_bytes < 0.95 * int(read_kernel_file(f"{v1_prefix}.limit_in_bytes"))
    with contextlib.suppress(OSError):
        return not _read_counter(f"{root}/{cgroup}/memory.events", "oom")
    return False


def count_denied_forks(cgroup: str, root: Path = CGROUP_ROOT) -> int:
    """Return how often the process limit denied a container a new process or thread.

    Like `count_oom_kills`, the count starts again with each task, and is 0 if the cgroup is gone.
    """
    for file in (f"{root}/pids/{cgroup}/pids.events", f"{root}/{cgroup}/pids.events"):
        with contextlib.suppress(OSError):
            return _read_counter(file, "max")
    return 0


def count_threads(cgroup: str, root: Path = CGROUP_ROOT) -> int:
    """Return the number of processes and threads in a cgroup, or 0 if it is gone."""
    for directory in (f"{root}/pids/{cgroup}", f"{root}/{cgroup}"):
        with contextlib.suppress(OSError):
            return int(read_kernel_file(f"{directory}/pids.current"))
    return 0


def limit_cpu(cgroup: str, quota_us: int | None) -> None:
    """Set a running container's CPU quota per period. None removes the limit.

    Does nothing if the container has exited and its cgroup is gone.
    """
    relative = cgroup.lstrip("/")
    for file, text in (
        (CGROUP_ROOT / "cpu" / relative / "cpu.cfs_quota_us", f"{quota_us or -1}"),
        (CGROUP_ROOT / relative / "cpu.max", f"{quota_us or 'max'}"),  # keeps the period
    ):
        with contextlib.suppress(OSError), open(os.open(file, os.O_WRONLY), "w") as stream:
            stream.write(text)
            return


def container_memory_budget(host_bytes: int) -> int:
    """Return how much of a machine's memory all of its containers and builds may use together.

    The rest is left for the agent, Envoy, containerd and the operating system: a tenth, but at
    least 384 MiB and at most 2 GiB, and never more than half.
    """
    return host_bytes - min(max(host_bytes // 10, 384 << 20), 2 << 30, host_bytes // 2)


def limit_total_memory(cgroup: str, limit_bytes: int, root: Path = CGROUP_ROOT) -> None:
    """Limit the combined memory of the containers below an existing cgroup.

    At this limit, the kernel picks its victim among those containers only. Raises OSError if the
    limit cannot be set, as on cgroup v1 while more than that is in use.
    """
    relative = cgroup.strip("/")
    v1_file = root / "memory" / relative / "memory.limit_in_bytes"
    file = v1_file if v1_file.exists() else root / relative / "memory.max"
    with open(os.open(file, os.O_WRONLY), "w") as stream:
        stream.write(str(limit_bytes))


def remove_cgroup(cgroup: str, root: Path = CGROUP_ROOT) -> None:
    """Remove a cgroup and its descendants from every hierarchy, skipping those that are not empty.

    runc removes the container's own cgroup but leaves its parents behind.
    """
    relative = cgroup.strip("/")
    if not relative:
        raise ValueError("refusing to remove the root cgroup: the container's cgroup path is empty")
    for top in {root / relative, *root.glob(f"*/{relative}")}:
        for directory, _, _ in os.walk(top, topdown=False):
            with contextlib.suppress(OSError):
                Path(directory).rmdir()


# freezing
#
# The kernel suspends all processes of a frozen container, so that its files can be copied as of one
# point in time. This works on cgroup v1 and v2.
#
# A watchdog process outlives this one and thaws the containers, however this process exits.

FREEZE_TIMEOUT_S = 10.0
"""A process that is blocked on disk I/O in the kernel freezes only after the I/O completes."""
_FREEZE_POLL_INTERVAL_S = 0.01
_POLLS_PER_FREEZE_ATTEMPT = 10
_THAW_SCRIPT = 'read -r _; while [ $# -gt 0 ]; do echo "$2" > "$1"; shift 2; done 2> /dev/null'


@contextlib.asynccontextmanager
async def freeze_cgroups(cgroups: Iterable[str]) -> AsyncIterator[None]:
    """Keep the cgroups frozen for the duration of the block. Missing cgroups are skipped.

    Raises `ContainerRuntimeError`, after thawing them all, if a process does not freeze within
    FREEZE_TIMEOUT_S.
    """
    freezers = [freezer for cgroup in cgroups if (freezer := _find_freezer(cgroup))]
    if not freezers:
        yield
        return
    args = [arg for file, _, thaw_value in freezers for arg in (str(file), thaw_value)]
    watchdog = await asyncio.create_subprocess_exec(
        "/bin/sh",
        "-c",
        _THAW_SCRIPT,
        "guardian",
        *args,
        stdin=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        await _freeze_and_wait(freezers)
        yield
    finally:
        assert watchdog.stdin is not None
        watchdog.stdin.close()
        await asyncio.shield(watchdog.wait())


def is_cgroup_frozen(cgroup: str) -> bool:
    """Return True if a cgroup exists and is completely frozen."""
    freezer = _find_freezer(cgroup)
    return freezer is not None and _is_frozen(freezer[0]) and freezer[0].exists()


async def wait_until_thawed(cgroup: str, timeout_s: float) -> None:
    """Wait while a cgroup is frozen or freezing, but no longer than `timeout_s`."""
    if (freezer := _find_freezer(cgroup)) is None:
        return
    file, _, thaw_value = freezer
    with contextlib.suppress(OSError):  # includes TimeoutError
        async with asyncio.timeout(timeout_s):
            while file.read_text().strip() != thaw_value:  # noqa: ASYNC110  # no notification
                await asyncio.sleep(_FREEZE_POLL_INTERVAL_S)


async def _freeze_and_wait(freezers: list[tuple[Path, str, str]]) -> None:
    for file, freeze_value, _ in freezers:
        with contextlib.suppress(FileNotFoundError):
            file.write_text(freeze_value)
    try:
        async with asyncio.timeout(FREEZE_TIMEOUT_S):
            # Poll, because the kernel sends no notification.
            polls = 0
            while pending := [freezer for freezer in freezers if not _is_frozen(freezer[0])]:
                polls += 1
                if polls % _POLLS_PER_FREEZE_ATTEMPT == 0:
                    _restart_freezing(pending)
                await asyncio.sleep(_FREEZE_POLL_INTERVAL_S)
    except TimeoutError as error:
        raise ContainerRuntimeError(
            "timed out pausing a container",
            at=str(freezers[0][0].parent),
            hint="check the node's disks: a process that is blocked on I/O cannot be paused",
        ) from error


def _restart_freezing(freezers: list[tuple[Path, str, str]]) -> None:
    """Thaw and freeze again. A v1 cgroup can stay in FREEZING if a process was forking."""
    for file, freeze_value, thaw_value in freezers:
        if file.name == "freezer.state":
            with contextlib.suppress(FileNotFoundError):
                file.write_text(thaw_value)
                file.write_text(freeze_value)


def _find_freezer(cgroup: str) -> tuple[Path, str, str] | None:
    """Return a cgroup's freezer file and the values that freeze and thaw it, or None if the cgroup
    is gone.
    """
    relative = cgroup.lstrip("/")
    for file, freeze_value, thaw_value in (
        (CGROUP_ROOT / "freezer" / relative / "freezer.state", "FROZEN", "THAWED"),
        (CGROUP_ROOT / relative / "cgroup.freeze", "1", "0"),
    ):
        if file.exists():
            return file, freeze_value, thaw_value
    return None


def _is_frozen(file: Path) -> bool:
    """Return True if the cgroup is completely frozen, or is gone and so cannot write either."""
    try:
        if file.name == "freezer.state":
            return file.read_text().strip() == "FROZEN"
        return "frozen 1" in file.with_name("cgroup.events").read_text()
    except OSError:
        return True

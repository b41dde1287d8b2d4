"""Run BuildKit in a sandbox, from the first build until a few minutes after the last.

The process chain is: node, nsenter (network), unshare (PIDs, mounts), inside.sh, buildkitd, runc.
The kernel kills the whole chain when the node's process exits, so a killed node leaves no processes
or mounts behind.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import socket
import struct
import sys
from collections.abc import AsyncGenerator, Iterable
from ipaddress import IPv4Network
from pathlib import Path

import structlog

from reconciler import build_python_environment
from reconciler.buildkitd.compiler import is_being_installed
from reconciler.errors import MillError
from reconciler.executor.builds.network_error_hints import ISOLATION_HINT, diagnose_machine_network
from reconciler.executor.containerd.apparmor import HOST_APPARMOR
from reconciler.executor.containerd.cgroups import host_cgroup_version, remove_cgroup
from reconciler.executor.storage.disk_space_guard import PushRejectedError
from reconciler.executor.storage.disk_usage import measure_free_bytes
from reconciler.net import netns
from reconciler.net.external_http import OUTBOUND_ENV_VARIABLES
from reconciler.net.host_uplink_and_routes import (
    SLIRP_NETWORK,
    list_local_addresses,
    wait_for_slirp_ready,
)
from reconciler.net.netns import (
    NetworkSetupError,
    NodeNetworkLayout,
    run_ip_commands,
    run_network_command,
)
from reconciler.net.socket_handover import create_ipv4_socket_in_netns
from reconciler.util.disk_limits import compute_disk_reserve_bytes
from reconciler.util.disposable_processes import start_disposable_process
from reconciler.util.files import write_private_file
from reconciler.util.processes import CGROUP_ROOT
from reconciler.util.sizes import format_approximate_size

log = structlog.get_logger()

PACKAGES_BY_PROGRAM = {
    "slirp4netns": "slirp4netns",
    "nft": "nftables",
    "mkfs.ext4": "e2fsprogs",
    "runc": "runc",
    "git": "git",
}
BUILDKITD = "buildkitd"
INSTALL_BUILDKIT_COMMAND = "mill buildkit install"
START_TIMEOUT_S = 60.0
"""BuildKit normally starts within half a second, but first recovers an uncleanly closed disk."""
IDLE_TIMEOUT_S = 180.0
"""How long BuildKit waits for the next build. It starts garbage collection after a minute."""
MAX_CACHE_PERCENT = 70
"""The share of the build disk that the cache of earlier builds may keep."""
CACHE_EXPIRY_DAYS = 14
"""BuildKit removes a layer that no build has used for this long, unless a layer above it stays."""
_ENTER_CGROUPS_SCRIPT = (
    "echo 1000 >/proc/$$/oom_score_adj; "
    'while [ "$1" != -- ]; do echo $$ >"$1"; shift; done; shift; exec "$@"'
)
"""Joins the build's cgroups, and makes the OOM killer prefer builds over any service."""
_INSIDE_SCRIPT_PATH = Path(__file__).with_name("inside.sh")
_SOCKET_FILE = "socket"
_OUTPUT_FILE = "said"
_CONFIG_TEMPLATE = """\
root = "/build/mnt/buildkit"
[grpc]
address = ["unix:///build/socket"]
[cdi]
disabled = true
[worker.containerd]
enabled = false
[worker.oci]
enabled = true
binary = "runc"
networkMode = "host"
apparmor-profile = "{apparmor}"
defaultCgroupParent = "{group}"
[[worker.oci.gcpolicy]]
all = true
keepDuration = "{expiry_h}h"
[[worker.oci.gcpolicy]]
all = true
maxUsedSpace = "{kept}"
"""
"""`host` networking refers to buildkitd's own namespace, which is the build network.

The two policies are separate, because one with both settings removes only what exceeds both.
"""


class BuildError(MillError):
    """A build produced no image. `is_external`: the Dockerfile is not the cause. `is_over_limit`:
    the build ran out of time, memory, disk space or a registry's quota.
    """

    problem_type = "build-failed"

    def __init__(
        self,
        what: str,
        *,
        is_external: bool = False,
        is_over_limit: bool = False,
        is_out_of_memory: bool = False,
        hint: str = "",
    ) -> None:
        super().__init__(what, hint=hint)
        self.is_external = is_external
        self.is_over_limit = is_over_limit or is_out_of_memory
        self.is_out_of_memory = is_out_of_memory


class BuildDiskFullError(BuildError):
    """The build disk is full."""

    problem_type = "disk-full"


class BuildNetworkError(BuildError):
    """A build step failed, and its output mentions a failed DNS lookup or network connection."""

    problem_type = "build-network-error"


class BuildEnvironmentError(BuildError):
    """A build failed because of its environment: the build disk, BuildKit or this machine."""

    problem_type = "builder-failed"


def find_buildkitd() -> str | None:
    """Return the path of buildkitd, preferring the one next to mill's Python, or None."""
    return shutil.which(BUILDKITD, path=f"{sys.prefix}/bin") or shutil.which(BUILDKITD)


def awaits_buildkitd() -> bool:
    """Return True if buildkitd is missing, but `mill dev` or a user is compiling it."""
    return find_buildkitd() is None and is_being_installed()


def check_build_prerequisites() -> str:
    """Return a message with the fix if this node lacks a program that builds need, otherwise ""."""
    if find_buildkitd() is None:
        return (
            "BuildKit is not installed; on each node that should build, run: "
            f"{INSTALL_BUILDKIT_COMMAND}"
        )
    missing = list_missing_build_packages()
    return f"packages are missing; run: apt-get install {' '.join(missing)}" if missing else ""


def list_missing_build_packages() -> list[str]:
    """Return the Debian packages that builds need and this machine lacks."""
    return [
        package for program, package in PACKAGES_BY_PROGRAM.items() if shutil.which(program) is None
    ]


class BuildSandbox:
    """The BuildKit sandbox that all builds of a node share.

    `directory` holds its disk and working files. `cgroup_prefix` starts its cgroup paths, such as
    `/mill-ab12cd34`.
    """

    def __init__(
        self, layout: NodeNetworkLayout, directory: Path, cgroup_prefix: str, disk_bytes: int
    ) -> None:
        self.disk = BuildDisk(directory, layout.node, disk_bytes)
        self.cgroup = f"{cgroup_prefix}/build-{layout.number}"
        self._work_dir = directory / "sandbox"
        self._layout = layout
        self._address: asyncio.Future[str]
        self._run_task: asyncio.Task[None] | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self._firewall_rules: tuple[str, ...] = ()
        self._active_builds = 0
        self._restart_lock = asyncio.Lock()
        self._mount_path: Path | None = None
        self.resets = 0

    def is_over_cache_limit(self) -> bool:
        """Return True if the running sandbox's disk holds more than the cache may keep."""
        if self._mount_path is None:
            return False
        try:
            return shutil.disk_usage(self._mount_path).used > self.disk.cache_bytes
        except OSError:  # BuildKit has just ended
            return False

    async def ensure_started(self) -> None:
        """Start BuildKit if it is not running, without waiting until it is ready."""
        async with self._restart_lock:
            if self._run_task is None or self._run_task.done() or self._run_task.cancelling():
                await self.close()
                self._firewall_rules = ()
                self._address = asyncio.get_running_loop().create_future()
                self._address.add_done_callback(
                    lambda future: future.cancelled() or future.exception()
                )
                self._run_task = asyncio.create_task(self._run(self._address))
        self._reset_idle_timer()

    async def stop_and_delete_cache(self, seen_resets: int) -> bool:
        """Stop BuildKit and delete the build disk with its cache. Return False if another build has
        just done so.
        """
        async with self._restart_lock:
            if self.resets != seen_resets:
                return False
            await self.close()
            self.disk.delete()
            self.resets += 1
            return True

    def _reset_idle_timer(self) -> None:
        """Stop BuildKit after a while, unless a build is using it."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if not self._active_builds:
            self._idle_timer = asyncio.get_running_loop().call_later(
                IDLE_TIMEOUT_S, self._cancel_run
            )

    @contextlib.asynccontextmanager
    async def acquire_for_build(self, node_ips: Iterable[str]) -> AsyncGenerator[str]:
        """Yield buildkitd's address for one build, starting it if needed.

        `node_ips` are IPv4 addresses that the build must not reach. Raises BuildEnvironmentError.
        """
        await self.ensure_started()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._active_builds += 1
        node_ips = tuple(node_ips)
        try:
            address = await asyncio.shield(self._address)
            self._firewall_rules = await apply_build_firewall(
                self._layout, node_ips, self._firewall_rules
            )
            yield address
        except BuildError as error:
            if problem := self.disk.describe_host_problem():
                raise BuildEnvironmentError(f"{problem}: {error}", is_external=True) from error
            if not isinstance(error, BuildNetworkError):
                raise
            blocked = [*ALWAYS_BLOCKED, *await _cluster_addresses(self._layout, node_ips)]
            error.hint = (
                await diagnose_machine_network(self._layout.node, blocked, os.environ)
                or ISOLATION_HINT
            )
            raise
        finally:
            self._active_builds -= 1
            self._reset_idle_timer()

    async def close(self) -> None:
        """Stop BuildKit, keeping the content of its disk."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._run_task is not None:
            self._cancel_run()
            await asyncio.wait({self._run_task})

    def _cancel_run(self) -> None:
        """Cancel the run task only once, because a second cancellation would interrupt
        its cleanup.
        """
        if self._run_task is not None and not self._run_task.cancelling():
            self._run_task.cancel()

    def clean_up_previous_process_files(self) -> None:
        """Remove the files and cgroup left by a killed process, or by versions that
        used buildah.
        """
        shutil.rmtree(self._work_dir, ignore_errors=True)
        for name in ("disk", "bases"):
            (self.disk.file.parent / name).unlink(missing_ok=True)
        remove_cgroup(self.cgroup)

    async def _run(self, address_future: asyncio.Future[str]) -> None:
        """Set up the sandbox, run buildkitd until it exits or is cancelled, and clean up."""
        try:
            await asyncio.to_thread(self.clean_up_previous_process_files)
            await self.disk.ensure_exists()
            async with (
                isolated_build_network(self._layout) as netns_path,
                self._spawn_buildkitd(netns_path) as process,
            ):
                # Use a descriptor, because a socket path is limited to 107 bytes.
                dir_fd = os.open(self._work_dir, os.O_PATH | os.O_DIRECTORY)
                try:
                    address_future.set_result(f"unix:/proc/self/fd/{dir_fd}/{_SOCKET_FILE}")
                    await process.wait()
                finally:
                    os.close(dir_fd)
                log.warning(
                    "buildkitd_ended", code=process.returncode, said=self._last_output_line()
                )
        except (MillError, OSError) as error:
            if not address_future.done():
                address_future.set_exception(error)
        finally:
            address_future.cancel()

    @contextlib.asynccontextmanager
    async def _spawn_buildkitd(
        self, netns_path: Path
    ) -> AsyncGenerator[asyncio.subprocess.Process]:
        """Run buildkitd in a network namespace, and yield its process once it is serving."""
        limits = BuildCgroup(self.cgroup)
        self._write_settings(
            limits.container_parent, await asyncio.to_thread(HOST_APPARMOR.ensure_profile_loaded)
        )
        with (self._work_dir / _OUTPUT_FILE).open("wb") as output:
            process = await start_disposable_process(
                "sh",
                "-c",
                _ENTER_CGROUPS_SCRIPT,
                "sh",
                *map(str, limits.ensure_exists()),
                "--",
                "setpriv",
                "--pdeathsig=KILL",
                "nsenter",
                f"--net={netns_path}",
                "unshare",
                "--pid",
                "--mount",
                "--ipc",
                "--uts",
                "--fork",
                "--kill-child",
                "--mount-proc",
                "sh",
                str(_INSIDE_SCRIPT_PATH),
                str(self._work_dir),
                str(self.disk.file),
                find_buildkitd() or BUILDKITD,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=_build_environment(),
                cwd="/",
            )
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                while not (self._work_dir / _SOCKET_FILE).exists():
                    if process.returncode is not None:
                        raise BuildEnvironmentError(
                            f"cannot start BuildKit: {self._last_output_line()}", is_external=True
                        )
                    await asyncio.sleep(0.01)
            self._mount_path = Path(f"/proc/{process.pid}/root/build/mnt")
            yield process
        except TimeoutError as error:
            raise BuildEnvironmentError(
                f"BuildKit did not start within {START_TIMEOUT_S:g} s",
                hint="check the load on the build node, then deploy again",
                is_external=True,
            ) from error
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
            await self.disk.sync_and_mark_clean()
            await asyncio.to_thread(self.clean_up_previous_process_files)

    def _write_settings(self, group: str, apparmor: str) -> None:
        (self._work_dir / "mnt").mkdir(parents=True, mode=0o700)
        (self._work_dir / "resolv.conf").write_text(f"nameserver {DNS_SERVER}\n")
        (self._work_dir / "buildkitd.toml").write_text(
            _CONFIG_TEMPLATE.format(
                group=group,
                expiry_h=CACHE_EXPIRY_DAYS * 24,
                kept=self.disk.cache_bytes,
                apparmor=apparmor,
            )
        )

    def _last_output_line(self) -> str:
        """Return the last unindented line of buildkitd's output."""
        with contextlib.suppress(OSError):
            lines = (self._work_dir / _OUTPUT_FILE).read_text(errors="replace").split("\n")
            return next(
                (line[-500:] for line in reversed(lines) if line.strip() and not line[0].isspace()),
                "",
            )
        return ""


def _build_environment() -> dict[str, str]:
    """Return buildkitd's environment, which inherits only PATH and the outbound
    network settings.
    """
    return {
        name: os.environ[name] for name in ("PATH", *OUTBOUND_ENV_VARIABLES) if name in os.environ
    } | {
        "LC_ALL": "C.UTF-8",
        "BUILDKIT_STEP_LOG_MAX_SIZE": "-1",
        "BUILDKIT_STEP_LOG_MAX_SPEED": "-1",
    }


# -- resource limits: a cgroup for all build processes, and a separate disk ------------------------

MAX_MEMORY_BYTES = 4 << 30
"""The memory limit of builds, which is also capped at half of the machine's memory."""
MAX_PROCESSES = 2_048
BUILD_DISK_BYTES = 20 << 30
"""The space for the layers of the current build and the cached layers of earlier ones."""
MIN_DISK_BYTES = 128 << 20
"""A node with less space than this does not build."""
SMALL_DISK_BYTES = 2 << 30
"""A build that fills a smaller disk is tried on another node, which may have more space."""
BYTES_PER_INODE = 4096
"""A file takes at least a block of this size, so the disk's inodes last as long as its space."""
_SUPERBLOCK = struct.Struct("<1024xI12xI")
"""The start of an ext4 file system, with its numbers of all inodes and of free ones."""
UNMOUNT_TIMEOUT_S = 30.0
RECLAIM_TIMEOUT_S = 5.0
"""How long to wait for the space of a dropped disk; others may have taken it meanwhile."""
_CPU_PERIOD_US = 100_000


class BuildCgroup:
    """The cgroup that limits builds, at a `path` such as `/mill-ab12cd34/build-1`."""

    def __init__(self, path: str, root: Path = CGROUP_ROOT) -> None:
        self.container_parent = f"{path}/run"
        self._path = path.strip("/")
        self._root = root

    def ensure_exists(self) -> list[Path]:
        """Create the cgroup, and return the files to which the first process writes its PID.

        CPU bursts are allowed, so a small build can use its unused quota at once.
        """
        cores = len(os.sched_getaffinity(0))
        memory = min(
            MAX_MEMORY_BYTES, os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") // 2
        )
        quota_us = max(cores // 2, 1) * _CPU_PERIOD_US
        if host_cgroup_version() == 2:
            return [
                self._ensure_v2(
                    {
                        "memory.max": memory,
                        "memory.swap.max": 0,
                        "cpu.max": quota_us,
                        "cpu.weight": 25,
                        "cpu.max.burst": quota_us,
                        "pids.max": MAX_PROCESSES,
                    }
                )
            ]
        return [
            self._ensure_v1(controller, values)
            for controller, values in {
                "memory": {"memory.limit_in_bytes": memory, "memory.swappiness": 0},
                "cpu": {
                    "cpu.cfs_period_us": _CPU_PERIOD_US,
                    "cpu.cfs_quota_us": quota_us,
                    "cpu.cfs_burst_us": quota_us,
                    "cpu.shares": 256,
                },
                "pids": {"pids.max": MAX_PROCESSES},
            }.items()
            if (self._root / controller).is_dir()
        ]

    def _ensure_v1(self, controller: str, values: dict[str, int]) -> Path:
        directory = self._root / controller / self._path
        directory.mkdir(parents=True, exist_ok=True)
        _write_limits(directory, values)
        return directory / "cgroup.procs"

    def _ensure_v2(self, values: dict[str, int]) -> Path:
        """Create the cgroup v2 hierarchy. A parent cannot hold processes and must delegate
        controllers.
        """
        directory = self._root / self._path
        (directory / "main").mkdir(parents=True, exist_ok=True)
        for ancestor in reversed([directory, *directory.parents]):
            if ancestor.is_relative_to(self._root):
                with contextlib.suppress(OSError):
                    (ancestor / "cgroup.subtree_control").write_text("+memory +cpu +pids")
        _write_limits(directory, values)
        return directory / "main" / "cgroup.procs"


def _write_limits(directory: Path, values: dict[str, int]) -> None:
    for file, value in values.items():
        # The kernel may lack a limit, and reports an attempt to create its file as EACCES.
        if (directory / file).exists():
            (directory / file).write_text(str(value))


class BuildDisk:
    """A disk image file that builds mount as their storage, so that filling it fails the build and
    not the node.

    BuildKit syncs about 150 times in even the smallest build, so the disk is mounted with
    `nobarrier`. Its content is unreliable after a power cut, and it is then recreated.
    """

    def __init__(self, directory: Path, node: str, size_bytes: int = BUILD_DISK_BYTES) -> None:
        self.file = directory / "buildkit"
        self._in_use_marker = directory / "buildkit.boot"
        """A file that holds the boot ID while the disk is in use."""
        self._node = node
        self._size_bytes = size_bytes
        self._expected_free_bytes = 0
        self._last_size_bytes = size_bytes

    @property
    def is_small(self) -> bool:
        """Whether lack of space on the machine made the last disk smaller than SMALL_DISK_BYTES."""
        return self._last_size_bytes < min(SMALL_DISK_BYTES, self._size_bytes)

    @property
    def cache_bytes(self) -> int:
        """The size above which BuildKit removes cached steps."""
        return self._last_size_bytes * MAX_CACHE_PERCENT // 100

    def describe_outgrown_cache(self, service: str, needed_bytes: int) -> str:
        """Return a warning if the cache cannot keep all steps of a build, or ""."""
        if needed_bytes <= self.cache_bytes:
            return ""
        advice = "make the image smaller, or build it elsewhere"
        if self._last_size_bytes < self._size_bytes:
            advice = (
                "make the image smaller, or enlarge that node's disk and then run: "
                "mill images prune --build-cache"
            )
        return (
            f"the build of {service} needs {format_approximate_size(needed_bytes)}, but the build "
            f"cache on {self._node} keeps only {format_approximate_size(self.cache_bytes)}, so "
            f"later builds repeat its steps; {advice}"
        )

    def describe_size(self) -> str:
        """Say how much room the last build had, and how to get more."""
        size = f"it had {format_approximate_size(self._last_size_bytes)} on {self._node}"
        if self._last_size_bytes >= self._size_bytes:
            return f"{size}, the most that builds get; make the build write less"
        return (
            f"{size}, half of the free space beyond the disk's reserve; enlarge the disk, or free "
            "space with: mill images prune"
        )

    async def ensure_exists(self) -> None:
        """Ensure that the disk exists, recreating it if it lacks the space or the inodes to grow.

        Raises `Declined` if there is not enough space for a new disk either.
        """
        await self.wait_until_unmounted()
        if self._in_use_marker.exists() and self._in_use_marker.read_text() != _read_boot_id():
            log.warning(
                "build_disk_dropped", reason="the machine shut down while the build disk was in use"
            )
            self.delete()
        await self._ensure_file()
        self._last_size_bytes = self.file.stat().st_size
        write_private_file(self._in_use_marker, _read_boot_id().encode())

    def describe_host_problem(self) -> str:
        """Return the host disk's problem that keeps this sparse file from growing, or ""."""
        if os.statvfs(self.file.parent).f_flag & os.ST_RDONLY:
            return f"the disk of {self._node} is read-only"
        if _available_bytes(self.file.parent) <= 0:
            return f"the disk of {self._node} is too full to build on"
        return ""

    async def sync_and_mark_clean(self) -> None:
        """Sync the disk once it is unmounted, and mark it as cleanly closed."""
        await self.wait_until_unmounted()
        if self.file.exists():
            with self.file.open("rb") as file:
                await asyncio.to_thread(os.fsync, file.fileno())
        self._in_use_marker.unlink(missing_ok=True)

    async def _ensure_file(self) -> None:
        if self.file.exists():
            stat = self.file.stat()
            unallocated_bytes = stat.st_size - stat.st_blocks * 512
            has_space = _available_bytes(self.file.parent) >= unallocated_bytes
            if has_space and not self._is_short_of_inodes():
                return
            self.delete()
        await self.wait_until_space_reclaimed()
        usable_bytes = _available_bytes(self.file.parent) // 2
        if usable_bytes < MIN_DISK_BYTES:
            raise PushRejectedError(
                f"the disk of {self._node} is too full to build on: only "
                f"{format_approximate_size(usable_bytes)} is available for builds",
                hint="free space with: mill images prune; or add a node",
            )
        temp_path = self.file.with_suffix(".new")
        with temp_path.open("wb") as file:
            file.truncate(min(self._size_bytes, usable_bytes))
        mkfs = await start_disposable_process(
            "mkfs.ext4",
            "-q",
            "-F",
            "-m0",
            f"-i{BYTES_PER_INODE}",
            "-E",
            "lazy_itable_init=1,lazy_journal_init=1",
            str(temp_path),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
        )
        _, stderr = await mkfs.communicate()
        if mkfs.returncode:
            raise PushRejectedError(
                f"cannot create the build disk on {self._node}: "
                f"{stderr.decode(errors='replace').strip()[:200]}"
            )
        temp_path.replace(self.file)

    def _is_short_of_inodes(self) -> bool:
        """Return True if an older version made the disk with few inodes, and half are in use.

        Inodes cannot be added. Until then, the cache on such a disk is worth keeping.
        """
        with self.file.open("rb") as file:
            header = file.read(_SUPERBLOCK.size).ljust(_SUPERBLOCK.size, b"\0")
        inodes, free_inodes = _SUPERBLOCK.unpack(header)
        has_few_inodes = inodes * BYTES_PER_INODE < self.file.stat().st_size // 2
        return bool(has_few_inodes and free_inodes < inodes // 2)

    async def wait_until_unmounted(self) -> None:
        """Wait until the disk is unmounted, shortly after the last process exits.

        Mounting it twice would corrupt it.
        """
        async with asyncio.timeout(UNMOUNT_TIMEOUT_S):
            while self.is_mounted:  # noqa: ASYNC110  # no event signals this
                await asyncio.sleep(0.02)

    @property
    def is_mounted(self) -> bool:
        """Whether the file is attached to a loop device."""
        for file in Path("/sys/block").glob("loop*/loop/backing_file"):
            with contextlib.suppress(OSError):  # the device was just detached
                if file.read_text().strip() == str(self.file):
                    return True
        return False

    @property
    def used_bytes(self) -> int:
        """The space that the sparse file takes on the machine's disk."""
        try:
            return self.file.stat().st_blocks * 512
        except FileNotFoundError:
            return 0

    def delete(self) -> None:
        """Delete the disk, including the cached layers of earlier builds."""
        if used_bytes := self.used_bytes:
            free_bytes = shutil.disk_usage(self.file.parent).free
            self._expected_free_bytes = free_bytes + used_bytes * 3 // 4
        self.file.unlink(missing_ok=True)

    async def wait_until_space_reclaimed(self) -> None:
        """Wait until the machine's file system counts most of a dropped disk as free.

        The kernel releases it with a delay. A new disk that is sized too early is too small.
        """
        expected = self._expected_free_bytes
        self._expected_free_bytes = 0
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RECLAIM_TIMEOUT_S):
                while expected and expected > await asyncio.to_thread(  # noqa: ASYNC110  no event
                    measure_free_bytes, self.file.parent
                ):
                    await asyncio.sleep(0.05)


def _read_boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text()


def _available_bytes(directory: Path) -> int:
    """Return the space that builds may use. As with images, a reserve stays free."""
    disk = shutil.disk_usage(directory)
    return disk.free - compute_disk_reserve_bytes(disk.total)


# -- the build network -----------------------------------------------------------------------------

DNS_SERVER = "192.0.0.3"
"""The builds' name server, on the namespace's loopback interface.

The name server of slirp4netns would pass on a loopback address for the machine's own name.
"""
LINK_LOCAL = "169.254.0.0/16"
LOOPBACK = "127.0.0.0/8"
ALWAYS_BLOCKED = (LINK_LOCAL, LOOPBACK, SLIRP_NETWORK)


def build_firewall_rules(blocked: Iterable[str]) -> tuple[str, ...]:
    """Return the nftables commands, as one transaction, that filter the build's
    outbound traffic.
    """
    networks = sorted(
        {str(IPv4Network(network, strict=False)) for network in (*ALWAYS_BLOCKED, *blocked)}
    )
    out = "add rule inet mill_build mill_out"
    return (
        "add table inet mill_build",
        "delete table inet mill_build",
        "add table inet mill_build",
        "add set inet mill_build mill_barred { type ipv4_addr; flags interval; auto-merge; }",
        f"add element inet mill_build mill_barred {{ {', '.join(networks)} }}",
        "add chain inet mill_build mill_out { type filter hook output priority filter; }",
        f'{out} oifname "lo" accept',
        f"{out} ip daddr @mill_barred reject",
        f"{out} meta nfproto ipv6 reject",
    )


@contextlib.asynccontextmanager
async def isolated_build_network(layout: NodeNetworkLayout) -> AsyncGenerator[Path]:
    """Create a network namespace for builds that can reach only hosts outside the cluster.

    Traffic leaves through a tap device and slirp4netns. A Dockerfile is untrusted code that runs on
    a machine inside the cluster. So the namespace rejects the cluster's networks, its nodes, this
    machine's own and loopback addresses, and link-local addresses, where clouds serve credentials.
    """
    name = f"{layout.node_netns}-build"
    path = netns.namespace_path(name)
    await asyncio.to_thread(netns.remove_namespace, path)  # left by a process that was killed
    await asyncio.to_thread(netns.create_namespace, name)
    processes: list[asyncio.subprocess.Process] = []
    try:
        await run_ip_commands(name, "link set lo up", f"addr add {DNS_SERVER}/32 dev lo scope host")
        await apply_build_firewall(layout, ())
        processes.append(await _start_name_server(path))
        processes.append(await _start_slirp4netns(path))
        yield path
    finally:
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        await asyncio.to_thread(netns.remove_namespace, path)


async def apply_build_firewall(
    layout: NodeNetworkLayout, node_ips: Iterable[str], current_rules: tuple[str, ...] = ()
) -> tuple[str, ...]:
    """Block builds from the cluster's networks, this machine and the IPv4 addresses `node_ips`.

    Returns the rules, and applies them only if they differ from `current_rules`.
    """
    desired_rules = build_firewall_rules(await _cluster_addresses(layout, node_ips))
    if desired_rules != current_rules:
        path = netns.namespace_path(f"{layout.node_netns}-build")
        await run_network_command("nsenter", f"--net={path}", "nft", "-f", "-", lines=desired_rules)
    return desired_rules


async def _cluster_addresses(layout: NodeNetworkLayout, node_ips: Iterable[str]) -> list[str]:
    return [*layout.addresses.all_networks, *node_ips, *await list_local_addresses()]


async def _start_name_server(path: Path) -> asyncio.subprocess.Process:
    """Start the name server for the namespace. It is killed when this process exits.

    Its sockets are bound first, so early queries wait in them.
    """
    with (
        create_ipv4_socket_in_netns(str(path), socket.SOCK_DGRAM) as udp,
        create_ipv4_socket_in_netns(str(path), socket.SOCK_STREAM) as tcp,
    ):
        udp.bind((DNS_SERVER, 53))
        tcp.bind((DNS_SERVER, 53))
        tcp.listen()
        fds = udp.fileno(), tcp.fileno()
        return await start_disposable_process(
            *("setpriv", "--pdeathsig=KILL", sys.executable, "-m", "reconciler.companion"),
            *("reconciler.edge.dns.build_resolver", *map(str, fds)),
            env=build_python_environment(),
            pass_fds=fds,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
        )


async def _start_slirp4netns(path: Path) -> asyncio.subprocess.Process:
    """Start slirp4netns for the namespace. It is killed when this process exits."""
    read_fd, write_fd = os.pipe()
    try:
        process = await start_disposable_process(
            # As for the uplink of `mill dev`: its sandbox would unmount file systems that others
            # need.
            "setpriv",
            "--pdeathsig=KILL",
            "unshare",
            "--mount",
            "--propagation",
            "slave",
            "slirp4netns",
            "--netns-type=path",
            f"--ready-fd={write_fd}",
            f"--cidr={SLIRP_NETWORK}",
            "--configure",
            "--mtu=1500",
            "--disable-host-loopback",
            "--enable-sandbox",
            str(path),
            "outside",
            pass_fds=(write_fd,),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )
    finally:
        os.close(write_fd)
    try:
        is_ready = await asyncio.to_thread(wait_for_slirp_ready, read_fd)
    finally:
        os.close(read_fd)
    if not is_ready:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        raise NetworkSetupError("cannot start slirp4netns for the build network", at=str(path))
    return process

"""Start, find and stop a private containerd daemon that keeps its files in one directory, as `mill
dev` needs.

The daemon outlives the process that starts it. There is no pid file to go stale: a directory's
daemon is the process whose command line is `containerd -c DIRECTORY/config.toml`.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import hashlib
import os
import re
import resource
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from itertools import pairwise
from pathlib import Path

import grpc
import msgspec
import structlog
from google.protobuf.empty_pb2 import Empty

from reconciler.errors import MillError, Unavailable
from reconciler.executor.containerd import grpc_methods, reset_process_limits
from reconciler.executor.containerd.generated import leases_pb2
from reconciler.executor.containerd.reset_process_limits import MAX_OPEN_FILES
from reconciler.executor.containerd.state_directory import (
    drop_stale_state_link,
    link_state_to_memory,
    remove_state_directory,
)
from reconciler.language.container_settings import CAPABILITIES
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.asyncio_helpers import wait_for_first_completed
from reconciler.util.files import is_same_file, owner_only_file_opener
from reconciler.util.linux_syscalls import pidfd_open, pidfd_send_signal
from reconciler.util.processes import iter_command_lines, wait_for_exit

log = structlog.get_logger()

START_TIMEOUT_S = 60.0
"""containerd normally serves 15 ms after it starts, but after a crash it first cleans up all dead
tasks.
"""

_NO_SIGNAL = 0
STOP_TIMEOUT_S = 10.0
MAX_SOCKET_PATH_BYTES = 104
"""`sun_path` in unix(7) holds 108 bytes including the NUL, but containerd rejects more than 104."""

_MAX_LOG_BYTES = 10 << 20
_LOG_TAIL_LINES = 5

_CONFIG_TEMPLATE = """\
version = 2
root = "{root}"
state = "{state}"
oom_score = 0
# Not disabled: io.containerd.runtime.v1.linux, without which the tasks service does not load.
# containerd 2 switches nri on by itself: it would take the socket of the machine's own containerd.
disabled_plugins = [
  "io.containerd.grpc.v1.cri",
  "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs",
  "io.containerd.internal.v1.opt", "io.containerd.internal.v1.restart",
  "io.containerd.internal.v1.tracing", "io.containerd.tracing.processor.v1.otlp",
  "io.containerd.monitor.container.v1.restart", "io.containerd.nri.v1.nri",
]

[grpc]
  address = "{socket}"

[ttrpc]
  address = "{socket}.ttrpc"
"""


class DaemonPaths(msgspec.Struct, frozen=True):
    """The paths of a private containerd daemon's files."""

    directory: Path
    config: Path
    log: Path
    root: Path
    state: Path
    runc_root: Path
    socket: Path

    @property
    def blobs_dir(self) -> Path:
        """Return the directory of compressed layers and manifests, each an immutable file
        `sha256/HEX`.
        """
        return self.root / "io.containerd.content.v1.content/blobs"

    @property
    def bundles_dir(self) -> Path:
        """Return the directory of the tasks' OCI bundles, each at `NAMESPACE/ID`."""
        return self.state / "io.containerd.runtime.v2.task"


def daemon_paths(directory: Path) -> DaemonPaths:
    """Return the paths of the daemon in `directory`, whether or not it is running.

    A Unix socket path has at most 107 bytes. If `directory` is too long for that, the sockets go in
    /run/mill-HASH, where the hash of the directory keeps different daemons apart.
    """
    directory = directory.resolve()
    socket_dir = directory
    if len(os.fsencode(directory / "containerd.sock.ttrpc")) > MAX_SOCKET_PATH_BYTES:
        digest = hashlib.sha256(os.fsencode(directory)).hexdigest()
        socket_dir = Path("/run") / f"mill-{digest[:12]}"
    return DaemonPaths(
        directory=directory,
        config=directory / "config.toml",
        log=directory / "containerd.log",
        root=directory / "root",
        state=directory / "state",
        runc_root=directory / "runc",
        socket=socket_dir / "containerd.sock",
    )


def start_daemon(directory: Path) -> int:
    """Start the daemon in `directory` unless it is running, wait until it serves, and return its
    pid.

    Blocks for about 50 ms, and at most START_TIMEOUT_S. Raises `Unavailable` with the last lines of
    the log.
    """
    paths = daemon_paths(directory)
    for required_dir in (paths.directory, paths.socket.parent, paths.runc_root):
        required_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _exclusive_lock(paths.directory / "lock"):
        pid = find_daemon_pid(directory)
        if pid is not None and _read_umask(pid) not in (None, reset_process_limits.UMASK):
            # An earlier version started it. Its containers would be accessible only to root.
            stop_daemon(directory)
            pid = None
        if pid is None:
            drop_stale_state_link(paths.state)
            for namespace, container_id in _find_dead_tasks(paths):
                _remove_task_state(paths, namespace, container_id)
            if not _list_tasks(paths):  # Running shims use the paths of their bundles.
                link_state_to_memory(paths.state)
            pid = _spawn_daemon(paths)
        return _wait_until_serving(paths, pid)


def stop_daemon_if_outdated(directory: Path) -> str:
    """Stop the daemon if its binary or configuration has changed, or if it has kept the state of
    dead tasks, so that `start_daemon` starts a new one.

    Running containers are unaffected, but none may be starting. Blocks. Returns the reason why an
    outdated daemon was left running, or "" if there is no problem.
    """
    paths = daemon_paths(directory)
    pid = find_daemon_pid(directory)
    if pid is None:
        return ""
    program = shutil.which("containerd")
    config = _render_config(paths)
    if program is None:
        return "containerd is no longer installed"
    is_current = paths.config.read_text() == config and is_same_file(f"/proc/{pid}/exe", program)
    if is_current and not _find_dead_tasks(paths):
        return ""
    candidate_config = paths.config.with_suffix(".next")
    with open(candidate_config, "w", opener=owner_only_file_opener) as file:
        file.write(config)
    result = subprocess.run(
        [program, "-c", str(candidate_config), "config", "dump"],
        capture_output=True,
        text=True,
        check=False,
        timeout=START_TIMEOUT_S,
    )
    candidate_config.unlink()
    if result.returncode:
        stderr_lines = result.stderr.strip().splitlines() or [f"exit code {result.returncode}"]
        return f"{program} rejected its configuration: {stderr_lines[-1]}"
    stop_daemon(directory)
    return ""


def find_daemon_pid(directory: Path) -> int | None:
    """Return the pid of the daemon in `directory`, or None if it is not running."""
    config_args = ("-c", os.fsdecode(daemon_paths(directory).config))
    return next(
        (pid for pid, argv in iter_command_lines() if _is_containerd(argv, config_args)), None
    )


def is_daemon_responding(directory: Path) -> bool:
    """Return True if the daemon responds to a version request within a second. Blocks for up to
    that long.
    """
    return _is_serving(daemon_paths(directory).socket)


def stop_daemon(directory: Path) -> None:
    """Stop the daemon and wait for it to exit. Containers and their shims keep running."""
    pid = find_daemon_pid(directory)
    if pid is not None:
        _signal_and_wait(pid, signal.SIGTERM, STOP_TIMEOUT_S) or _signal_and_wait(
            pid, signal.SIGKILL, STOP_TIMEOUT_S
        )
    paths = daemon_paths(directory)
    if paths.state.is_symlink() and not _list_tasks(paths):
        remove_state_directory(paths.state)


def purge_daemon(directory: Path) -> None:
    """Stop the daemon, kill all its containers, and delete its directory.

    Used for `--reset` and to clean up after a crash, so it works in any state.
    """
    paths = daemon_paths(directory)
    stop_daemon(directory)
    for namespace, container_id in _list_tasks(paths):
        _remove_task_state(paths, namespace, container_id)
    address_args = ("-address", str(paths.socket))
    for pid, argv in list(iter_command_lines()):
        if _is_shim(argv) and address_args in pairwise(argv):
            _signal_and_wait(pid, signal.SIGKILL, STOP_TIMEOUT_S)
    _unmount_below(paths.directory)
    remove_state_directory(paths.state)
    shutil.rmtree(paths.directory, ignore_errors=True)
    if paths.socket.parent != paths.directory:
        shutil.rmtree(paths.socket.parent, ignore_errors=True)


def remove_abandoned_task(paths: DaemonPaths, namespace: str, container_id: str) -> None:
    """Kill the shim of a task that the daemon does not know, and delete its state. Blocks."""
    options = {("-address", str(paths.socket)), ("-namespace", namespace), ("-id", container_id)}
    for pid, argv in list(iter_command_lines()):
        if _is_shim(argv) and options <= set(pairwise(argv)):
            _signal_and_wait(pid, signal.SIGKILL, STOP_TIMEOUT_S)
    _remove_task_state(paths, namespace, container_id)


def _list_tasks(paths: DaemonPaths) -> list[tuple[str, str]]:
    """Return the namespace and id of each task for which containerd or runc has state."""
    directories = (*paths.bundles_dir.glob("*/*"), *paths.runc_root.glob("*/*"))
    return sorted({(directory.parent.name, directory.name) for directory in directories})


def _find_dead_tasks(paths: DaemonPaths) -> list[tuple[str, str]]:
    """Return the namespace and id of each task that has state but no shim, as after a boot.

    containerd and runc expect their state on a tmpfs, and do not sync it. runc's is on disk, and
    containerd's may be, so a power cut can leave empty files. containerd then fails to clean up,
    and can never create that task again.
    """
    # The shim's address is not compared, so that a moved socket never ends a running container.
    shims = [dict(pairwise(argv)) for _, argv in iter_command_lines() if _is_shim(argv)]
    alive = {(options.get("-namespace"), options.get("-id")) for options in shims}
    return [task for task in _list_tasks(paths) if task not in alive]


def _remove_task_state(paths: DaemonPaths, namespace: str, container_id: str) -> None:
    """Kill any processes of a task, and delete its state, however damaged that is.

    The container's record and snapshot stay. A running daemon must not know the task.
    """
    runc_root = paths.runc_root / namespace
    bundle = paths.bundles_dir / namespace / container_id
    command = ["runc", "--root", str(runc_root), "delete", "--force", container_id]
    with contextlib.suppress(subprocess.TimeoutExpired):
        subprocess.run(command, capture_output=True, check=False, timeout=STOP_TIMEOUT_S)
    # Shim sockets are in /run/containerd/s. containerd 2 records the address in a JSON file.
    for name in ("address", "bootstrap.json"):
        with contextlib.suppress(OSError, ValueError):
            for address in re.findall(r'unix://([^"\s]+)', (bundle / name).read_text()):
                Path(address).unlink(missing_ok=True)
    _unmount_below(bundle.resolve())
    shutil.rmtree(runc_root / container_id, ignore_errors=True)
    if not os.path.ismount(bundle / "rootfs"):  # never delete the container's own files
        shutil.rmtree(bundle, ignore_errors=True)


@contextlib.contextmanager
def _exclusive_lock(lock: Path) -> Iterator[None]:
    with open(lock, "w", opener=owner_only_file_opener) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _render_config(paths: DaemonPaths) -> str:
    return _CONFIG_TEMPLATE.format(root=paths.root, state=paths.state, socket=paths.socket)


def _rotate_log(path: Path) -> None:
    """Move the end of an oversized log to `.log.1`, and empty the log. Blocks.

    containerd cannot reopen its log, but appends to it, so the file is truncated in place.
    """
    with contextlib.suppress(OSError), open(path, "r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # The nodes of `mill dev` share a daemon.
        size = file.seek(0, os.SEEK_END)
        if size <= _MAX_LOG_BYTES:
            return
        file.seek(size - _MAX_LOG_BYTES)
        try:
            with open(path.with_suffix(".log.1"), "wb", opener=owner_only_file_opener) as older:
                shutil.copyfileobj(file, older)
        finally:  # also on a full disk
            file.truncate(0)


def _spawn_daemon(paths: DaemonPaths) -> int:
    """Write the configuration, start the daemon and return its pid. It may already have exited."""
    with open(paths.config, "w", opener=owner_only_file_opener) as file:
        file.write(_render_config(paths))
    _rotate_log(paths.log)
    with open(paths.log, "ab", opener=owner_only_file_opener) as log:
        # setsid --fork reparents the daemon to init, so that it neither dies with the terminal nor
        # becomes a zombie of a caller that does not wait for it.
        launched = subprocess.run(
            [
                sys.executable,
                "-I",
                "-S",
                reset_process_limits.__file__,
                # For each exec, a shim writes a temporary file there, or else in /tmp.
                *(
                    ("env", f"XDG_RUNTIME_DIR={paths.state.resolve()}")
                    if paths.state.is_symlink()
                    else ()
                ),
                "ionice",
                "-t",
                "-c",
                "none",
                "setsid",
                "--fork",
                "sh",
                "-c",
                'echo $$; exec "$0" "$@" >&2',
                "containerd",
                "-c",
                str(paths.config),
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            check=True,
        )
    return int(launched.stdout)


def _wait_until_serving(paths: DaemonPaths, pid: int) -> int:
    deadline = time.monotonic() + START_TIMEOUT_S
    message = "containerd is not responding"
    while time.monotonic() < deadline:
        if _is_serving(paths.socket):
            return pid
        if _signal_and_wait(pid, _NO_SIGNAL, 0.005):
            message = "containerd exited immediately after starting"
            break
    tail = paths.log.read_text(errors="replace").splitlines()[-_LOG_TAIL_LINES:]
    raise Unavailable(
        f"{message}: " + " | ".join(tail), at=str(paths.log), hint="check the containerd log"
    )


def _read_umask(pid: int) -> int | None:
    """Return a process's umask, or None if the process is gone."""
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("Umask:"):
                return int(line.split()[1], 8)
    return None


def _is_serving(socket: Path) -> bool:
    with grpc.insecure_channel(f"unix:{socket}") as channel:
        version = channel.unary_unary(
            grpc_methods.VERSION.path,
            request_serializer=Empty.SerializeToString,
            response_deserializer=grpc_methods.VERSION.response_type.FromString,
        )
        try:
            version(Empty(), timeout=1.0)
        except grpc.RpcError:
            return False
    return True


def _check_database(socket: Path, namespace: str) -> str:
    """Return the error of a call that reads the daemon's database, or "". Blocks.

    With a damaged database, containerd 1.6 still answers a version request.
    """
    with grpc.insecure_channel(f"unix:{socket}") as channel:
        list_leases = channel.unary_unary(
            grpc_methods.LEASE_LIST.path,
            request_serializer=leases_pb2.ListRequest.SerializeToString,
            response_deserializer=grpc_methods.LEASE_LIST.response_type.FromString,
        )
        try:
            metadata = (("containerd-namespace", namespace),)
            list_leases(leases_pb2.ListRequest(), metadata=metadata, timeout=DATABASE_TIMEOUT_S)
        except grpc.RpcError as error:
            return error.details() or error.code().name
    return ""


def _is_containerd(argv: list[str], config_args: tuple[str, str]) -> bool:
    return Path(argv[0]).name == "containerd" and tuple(argv[1:3]) == config_args


def _is_shim(argv: list[str]) -> bool:
    return Path(argv[0]).name.startswith("containerd-shim")


def _signal_and_wait(pid: int, signum: int, timeout_s: float) -> bool:
    """Send a signal and wait up to `timeout_s` for the process to exit.

    Return True if it is gone.
    """
    try:
        pidfd = pidfd_open(pid)
    except ProcessLookupError:
        return True
    try:
        with contextlib.suppress(ProcessLookupError):
            pidfd_send_signal(pidfd, signum)
        return bool(select.select([pidfd], [], [], timeout_s)[0])
    finally:
        os.close(pidfd)


def _unmount_below(directory: Path) -> None:
    """Unmount everything below `directory`, deepest first, so that rmtree cannot descend into a
    mount.
    """
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    mount_points = [line.split()[4].encode().decode("unicode_escape") for line in lines]
    for mount_point in sorted(
        (p for p in mount_points if p.startswith(f"{directory}/")), reverse=True
    ):
        subprocess.run(["umount", "--lazy", mount_point], capture_output=True, check=False)


# supervision
#
# containerd is restarted whenever it exits. Containers keep running in the meantime.
#
# Every node that uses the daemon may supervise it, and the first to notice restarts it.

HEALTH_CHECK_INTERVAL_S, UNHEALTHY_CHECK_INTERVAL_S = 30.0, 10.0
"""How often to check that a running daemon still responds. An exit is noticed at once."""
DATABASE_TIMEOUT_S = 5.0
UPGRADE_CHECK_INTERVAL_S = 6.0
RETRY_DELAY_S = 0.5
MAX_RETRY_DELAY_S = 10.0


class ContainerdSupervisor:
    """A supervisor that restarts containerd whenever it exits.

    `error` is the reason why containers cannot be started, or "" if the daemon is healthy.
    `on_change` is called when `error` changes. With `pause_starts`, the daemon is also replaced
    after a package upgrade, because the new shim may not work with it.
    """

    def __init__(
        self,
        directory: Path,
        on_change: Callable[[], None] = lambda: None,
        pause_starts: Callable[[], AbstractAsyncContextManager[None]] | None = None,
        namespace: str = "mill",
    ) -> None:
        self._namespace = namespace
        self._pause_starts = pause_starts
        self._directory = directory
        self._on_change = on_change
        self.error = ""
        self.database_error = ""
        """Why the running daemon cannot read its database. This only marks the node as suspect."""
        self.outdated_reason = ""
        """Why an outdated daemon was left running."""

    async def run(self) -> None:
        delay_s = RETRY_DELAY_S
        while True:
            pid = await asyncio.to_thread(find_daemon_pid, self._directory)
            if pid is not None:
                delay_s = RETRY_DELAY_S
                await self._watch(pid)
                continue
            self._set_error("it exited and is being restarted")
            try:
                await asyncio.to_thread(start_daemon, self._directory)
            except (MillError, OSError) as error:
                self._set_error(str(error))
                await asyncio.sleep(delay_s)
                delay_s = min(delay_s * 2, MAX_RETRY_DELAY_S)
            else:
                self.outdated_reason = ""

    async def _watch(self, pid: int) -> None:
        """Check periodically that the daemon responds, until it exits."""
        exited = asyncio.ensure_future(wait_for_exit(pid))
        program = _identify_program()
        try:
            while not exited.done():
                if self._pause_starts is not None and (current := _identify_program()) != program:
                    program = current
                    async with self._pause_starts():
                        await self._replace_outdated_daemon()
                    if await asyncio.to_thread(find_daemon_pid, self._directory) != pid:
                        return
                if await asyncio.to_thread(is_daemon_responding, self._directory):
                    await self._update_database_error()
                    self._set_error("")
                elif await asyncio.to_thread(find_daemon_pid, self._directory) == pid:
                    self._set_error(f"it is not responding (process {pid})")
                await asyncio.to_thread(_rotate_log, daemon_paths(self._directory).log)
                has_failed = self.error or self.database_error
                interval_s = UNHEALTHY_CHECK_INTERVAL_S if has_failed else HEALTH_CHECK_INTERVAL_S
                await wait_for_first_completed(
                    asyncio.shield(exited),
                    sleep_until_next_tick(interval_s),
                    *([_wait_for_upgrade(program)] if self._pause_starts else []),
                )
            exited.result()
        finally:
            exited.cancel()

    async def _replace_outdated_daemon(self) -> None:
        """Restart the daemon from the new program. If it does not start, `run` keeps trying."""
        log.info("containerd_upgraded", at=str(self._directory))
        try:
            self.outdated_reason = await asyncio.to_thread(stop_daemon_if_outdated, self._directory)
            await asyncio.to_thread(start_daemon, self._directory)
        except (MillError, OSError, subprocess.SubprocessError) as error:
            self.outdated_reason = str(error)
        self._on_change()

    async def _update_database_error(self) -> None:
        error = await asyncio.to_thread(
            _check_database, daemon_paths(self._directory).socket, self._namespace
        )
        if error != self.database_error:
            self.database_error = error
            self._on_change()

    def _set_error(self, error: str) -> None:
        if error != self.error:
            self.error = error
            if error:
                log.warning("containerd_down", reason=error, at=str(self._directory))
            else:
                log.info("containerd_up", at=str(self._directory))
            self._on_change()


def _identify_program() -> tuple[int, int] | None:
    """Return a value that changes when the installed containerd is replaced; None without one."""
    with contextlib.suppress(OSError):
        status = os.stat(shutil.which("containerd") or "")
        return status.st_ino, status.st_mtime_ns
    return None


async def _wait_for_upgrade(program: tuple[int, int] | None) -> None:
    while _identify_program() == program:
        await sleep_until_next_tick(UPGRADE_CHECK_INTERVAL_S)


# -- limits that containers inherit from the daemon: OOM score, open files, capabilities -----------

OPEN_FILES_SOFT_LIMIT = 1 << 16
"""High enough for servers that never raise the limit, and low enough for programs that close every
possible descriptor. A program that needs more can raise it to the hard limit.
"""

_CONNECT_TIMEOUT_S = 2.0
_PEERCRED_STRUCT = struct.Struct("3i")


class InheritedProcessLimits(msgspec.Struct, frozen=True):
    """The most generous process limits that the containerd daemon can pass on to a container. Every
    container spec sets them explicitly.

    `oom_score` 0 is the default for any process. A daemon that was started with a higher score, and
    lacks the privilege to lower it, cannot give containers less than its own.
    """

    oom_score: int = 0
    files_soft: int = OPEN_FILES_SOFT_LIMIT
    files_hard: int = MAX_OPEN_FILES
    capabilities: tuple[str, ...] = CAPABILITIES


def read_inherited_limits(path: Path) -> InheritedProcessLimits:
    """Return the limits that the daemon at socket `path` can give containers, or the defaults if it
    cannot be inspected.
    """
    with contextlib.suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_CONNECT_TIMEOUT_S)
        connection.connect(str(path))
        peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEERCRED_STRUCT.size)
        pid = _PEERCRED_STRUCT.unpack(peer)[0]
        score = int(Path(f"/proc/{pid}/oom_score_adj").read_text())
        _, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        files = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES)
        return InheritedProcessLimits(
            max(score, 0),
            min(OPEN_FILES_SOFT_LIMIT, files),
            files,
            _read_bounding_capabilities(pid),
        )
    return InheritedProcessLimits()


def _read_bounding_capabilities(pid: int) -> tuple[str, ...]:
    """Return a process's capability bounding set. It is incomplete if the machine is itself a
    container.
    """
    status = Path(f"/proc/{pid}/status").read_text()
    bounding_mask = int(status.partition("CapBnd:")[2].split(maxsplit=1)[0], 16)
    return tuple(name for number, name in enumerate(CAPABILITIES) if bounding_mask >> number & 1)

"""The runtime directory of a companion (a helper process that outlives the agent), with its lock
and control socket.

The companions are the DNS server and the log writer. Each holds a lock in its directory, listens on
a socket there, and records the mill version that started it. An upgrade causes no downtime: the
successor starts next to the old process (`process_launcher.py`), takes over its resources, asks it
to exit, and continues. A failure before that point leaves the old process untouched.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import resource
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

EXIT_TIMEOUT_S = 10.0
LOCK_POLL_INTERVAL_S = 0.01
VERSION = "MILL_COMPANION"
"""The environment variable that holds a companion's version."""
READY_BYTE = b"."


class RunningCompanionProcess(msgspec.Struct, frozen=True):
    """The PID and mill version of a running companion (the DNS server or log writer process).

    `version` is "" if the process predates version tracking.
    """

    pid: int
    version: str


class CompanionProcessDirectory(msgspec.Struct, frozen=True):
    """The runtime directory of a companion (the DNS server or log writer process), used to find,
    lock and connect to that process.

    Also holds the Python module that the companion runs, and the names of its socket, lock and
    stderr files.
    """

    path: Path
    module: str
    socket_name: str
    lock_name: str
    stderr_name: str
    socket_type: int = socket.SOCK_STREAM

    def connect(self, timeout_s: float) -> socket.socket:
        """Connect to the companion's control socket. Raises OSError if nothing is listening."""
        control = socket.socket(socket.AF_UNIX, self.socket_type)
        control.settimeout(timeout_s)
        try:
            with short_path_for_unix_sockets(self.path) as short_dir:
                control.connect(f"{short_dir}/{self.socket_name}")
        except BaseException:
            control.close()
            raise
        return control

    def find_running_process(self) -> RunningCompanionProcess | None:
        """Return the running DNS server or log writer process that uses this directory, or None.
        Scans all processes in /proc.
        """
        with contextlib.suppress(FileNotFoundError):
            dir_stat = self.path.stat()
            for entry in Path("/proc").glob("[0-9]*"):
                with contextlib.suppress(OSError):
                    argv = (entry / "cmdline").read_bytes().split(b"\0")
                    if self.module.encode() in argv and os.path.samestat(
                        (entry / "cwd").stat(), dir_stat
                    ):
                        return RunningCompanionProcess(
                            int(entry.name), _read_process_version(entry)
                        )
        return None

    def wait_for_exit(self) -> None:
        """Wait until the companion exits and so releases its lock. Raises TimeoutError after
        EXIT_TIMEOUT_S.
        """
        if (self.path / self.lock_name).exists():
            os.close(self.acquire_lock(EXIT_TIMEOUT_S))

    # -- called by the companion process -----------------------------------------------------------

    def acquire_lock(self, timeout_s: float = 0.0) -> int:
        """Lock the directory until this process exits or the returned file descriptor is closed.

        Raises TimeoutError if another process still holds the lock after `timeout_s`.
        """
        lock = os.open(self.path / self.lock_name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return lock
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    os.close(lock)
                    raise TimeoutError(
                        "timed out waiting for a helper process's runtime "
                        f"directory: {self.path} is locked by another process"
                    ) from None
                time.sleep(LOCK_POLL_INTERVAL_S)

    def listen(self, backlog: int) -> socket.socket:
        """Create the listening control socket, replacing that of a previous process."""
        (self.path / self.socket_name).unlink(missing_ok=True)
        control = socket.socket(socket.AF_UNIX, self.socket_type)
        with short_path_for_unix_sockets(self.path) as short_dir:
            control.bind(f"{short_dir}/{self.socket_name}")
        control.listen(backlog)
        control.setblocking(False)
        return control

    def daemonize(self) -> None:
        """Fork into the background and redirect standard error to the file `stderr_name`.

        The parent exits, which signals to the launcher that the companion is ready.
        """
        if os.fork():
            os._exit(0)  # locks and sockets live on in the child
        os.setsid()
        # Identifies the directory in /proc; a path argument would name the node.
        os.chdir(self.path)
        devnull = os.open(os.devnull, os.O_RDWR)
        stderr_fd = os.open(
            self.path / self.stderr_name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600
        )
        for source, target in ((devnull, 0), (devnull, 1), (stderr_fd, 2)):
            os.dup2(source, target)
        os.close(devnull)
        os.close(stderr_fd)


def notify_parent_ready_and_read_config() -> bytes:
    """Signal to the launcher that all modules are loaded, then read the config from stdin."""
    sys.stdout.buffer.write(READY_BYTE)
    sys.stdout.buffer.flush()
    return sys.stdin.buffer.read()


def limit_file_size(max_bytes: int) -> None:
    """Limit the size of files that this process writes. Python ignores the resulting SIGXFSZ."""
    resource.setrlimit(resource.RLIMIT_FSIZE, (max_bytes, max_bytes))


def _read_process_version(process: Path) -> str:
    prefix = f"{VERSION}=".encode()
    variables = (process / "environ").read_bytes().split(b"\0")
    return next((v.removeprefix(prefix).decode() for v in variables if v.startswith(prefix)), "")


@contextlib.contextmanager
def short_path_for_unix_sockets(directory: Path) -> Iterator[str]:
    """Yield a short alias for a directory, because Unix socket paths are limited to 107 bytes."""
    dir_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{dir_fd}"
    finally:
        os.close(dir_fd)

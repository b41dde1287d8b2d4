"""Run a benchmark so that it leaves nothing running, however it ends.

A benchmark cleans up after itself on Ctrl-C. The runner then removes whatever remains, which
covers a benchmark that crashed, was killed, or was interrupted during its setup.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import FrameType

from bench.processes import list_children
from reconciler.dev.cluster import DevCluster, DevClusterOptions
from reconciler.executor.containerd.daemon import purge_daemon

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
CLEANUP_TIMEOUT_S = 120.0
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_libc = ctypes.CDLL(None)


def treat_termination_as_interrupt() -> None:
    """Handle SIGTERM and SIGHUP like Ctrl-C, so that `finally` blocks stop what they started."""

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        signal.raise_signal(signal.SIGINT)

    # A shell starts background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, interrupt)
    signal.signal(signal.SIGHUP, interrupt)


def run_and_clean_up(argv: Sequence[str], cwd: Path, env: Mapping[str, str]) -> int:
    """Run a benchmark with its own temporary directory, and return its exit code.

    Afterwards, kills all descendants of this process. Raises KeyboardInterrupt after the cleanup
    if this process received a stop signal.
    """
    _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # Daemons become children of this process.
    directory = Path(tempfile.mkdtemp(prefix="mb"))  # Short, because it holds Unix sockets.
    directory.chmod(0o755)  # nginx's workers run as another user.
    process = subprocess.Popen(
        argv,
        cwd=cwd,
        env={**env, "TMPDIR": str(directory)},
        start_new_session=True,  # A second SIGINT, from the terminal, would abort its cleanup.
        preexec_fn=lambda: _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0),  # noqa: PLW1509
    )
    try:
        # Reap orphans as init would: mill waits for the processes that it stops to disappear.
        while (exited := os.wait())[0] != process.pid:
            pass
        process.returncode = os.waitstatus_to_exitcode(exited[1])
        return process.returncode
    finally:
        handlers = {number: signal.signal(number, signal.SIG_IGN) for number in STOP_SIGNALS}
        # With SIGCHLD ignored, the kernel reaps the orphans.
        handlers[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        _stop_benchmark(process)
        _remove_leftovers(directory)
        for number, handler in handlers.items():
            signal.signal(number, handler)


def _stop_benchmark(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        with contextlib.suppress(OSError):  # The terminal may have closed.
            print("\nstopping the benchmark...", flush=True)
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(CLEANUP_TIMEOUT_S)
        process.kill()


def _remove_leftovers(directory: Path) -> None:
    for identity in list(directory.glob("*/*/dev.json")):
        asyncio.run(DevCluster(DevClusterOptions(data=identity.parent), print).reset(volumes=True))
    for config in [*directory.glob("*/*/config.toml"), *directory.glob("*/*/*/config.toml")]:
        purge_daemon(config.parent)
    while children := list_children(os.getpid()):
        for pid in children:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
    mount_points = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines()]
    for mount_point in reversed(mount_points):
        if Path(mount_point).is_relative_to(directory):
            subprocess.run(["umount", "--lazy", mount_point], check=False)
    shutil.rmtree(directory, ignore_errors=True)

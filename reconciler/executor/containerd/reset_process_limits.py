"""Run a program with the system's default process attributes instead of the caller's.

Usage: python -I -S exec_with_default_limits.py PROGRAM ARG...

Process attributes are inherited: from the agent's unit or shell to containerd, its shims and every
container. A umask of 077 makes a container's `/` accessible only to root, and no shell in a
container can trap a signal that was ignored. This is a separate program, which uses only the
standard library, because running code between fork and exec is unsafe in a threaded process.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import sys

UMASK = 0o022

OOM_SCORES = (-999, 0)
"""OOM score adjustments to try, in order. As with Docker, the runtime should be killed last."""

MAX_OPEN_FILES = 1 << 20
NO_LIMIT = resource.RLIM_INFINITY

RESOURCE_LIMITS = {
    resource.RLIMIT_NOFILE: (MAX_OPEN_FILES, MAX_OPEN_FILES),
    resource.RLIMIT_CORE: (0, NO_LIMIT),
    resource.RLIMIT_MEMLOCK: (8 << 20, 8 << 20),
    resource.RLIMIT_STACK: (8 << 20, NO_LIMIT),
    resource.RLIMIT_MSGQUEUE: (819_200, 819_200),
    resource.RLIMIT_NICE: (0, 0),
    resource.RLIMIT_RTPRIO: (0, 0),
    **dict.fromkeys(
        (
            resource.RLIMIT_AS,
            resource.RLIMIT_CPU,
            resource.RLIMIT_DATA,
            resource.RLIMIT_FSIZE,
            resource.RLIMIT_NPROC,
            resource.RLIMIT_RSS,
            resource.RLIMIT_RTTIME,
        ),
        (NO_LIMIT, NO_LIMIT),
    ),
}
"""The soft and hard limits that systemd gives a service by default, except that open files are at
the maximum.
"""

_DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def main(argv: list[str]) -> None:
    """Reset the process attributes and exec `argv`. Attributes that the host does not allow to
    change are kept.
    """
    os.umask(UMASK)
    os.chdir("/")
    for signum in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        with contextlib.suppress(OSError):  # glibc reserves two signals
            signal.signal(signum, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for kind, (soft, hard) in RESOURCE_LIMITS.items():
        _set_rlimit(kind, soft, hard)
    for score in OOM_SCORES:
        if _try_write("/proc/self/oom_score_adj", str(score)):
            break
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    with contextlib.suppress(OSError):
        os.sched_setaffinity(0, range(os.cpu_count() or 1))
    # Inherit only PATH, so that the caller decides where runc and the shims are found.
    path = f"{os.environ['PATH']}:{_DEFAULT_PATH}" if os.environ.get("PATH") else _DEFAULT_PATH
    os.execvpe(argv[0], argv, {"PATH": path, "LANG": "C.UTF-8"})  # noqa: S606  # exec is this module's purpose


def _set_rlimit(kind: int, soft: int, hard: int) -> None:
    """Set a resource limit, capped at the current hard limit if raising that is not permitted."""
    _, current_hard = resource.getrlimit(kind)
    for limits in ((soft, hard), (_min_rlimit(soft, current_hard), current_hard)):
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(kind, limits)
            return


def _min_rlimit(first: int, second: int) -> int:
    if NO_LIMIT in (first, second):
        return second if first == NO_LIMIT else first
    return min(first, second)


def _try_write(path: str, text: str) -> bool:
    try:
        with open(path, "w", encoding="ascii") as file:
            file.write(text)
    except OSError:
        return False
    return True


if __name__ == "__main__":
    main(sys.argv[1:])

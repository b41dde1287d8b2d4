"""Hold processes, and run them one system call at a time, with ptrace(2).

Unlike SIGSTOP, a hold is invisible to the process's parent, and ends when its tracer exits.
"""

from __future__ import annotations

import contextlib
import os
import signal

from reconciler.util.linux_syscalls import ptrace

# These numbers are the same on every architecture that mill supports.
_DETACH = 17
_SYSCALL = 24
_SEIZE = 0x4206
_INTERRUPT = 0x4207
_EVENT_FORK = 1
_EVENT_VFORK = 2
_EVENT_EXEC = 4
_TRACESYSGOOD = 1
_OPTIONS = _TRACESYSGOOD | 1 << _EVENT_FORK | 1 << _EVENT_VFORK | 1 << _EVENT_EXEC
_SYSCALL_STOP = signal.SIGTRAP | 0x80
_WALL = 0x40000000
_WNOTHREAD = 0x20000000


class ProcessTracer:
    """Holds the main threads of other processes. A child that a held process forks is held too.

    Use it only in a thread that has no children and exits afterwards. The kernel accepts requests
    only from that thread, and releases all remaining processes when it exits.
    """

    def __init__(self) -> None:
        self._wait_statuses: dict[int, int] = {}
        self._releasing: set[int] = set()

    def hold(self, pid: int) -> bool:
        """Keep a process from running its own code. Return False if it cannot be traced."""
        self._releasing.discard(pid)
        with contextlib.suppress(OSError):  # it may be traced by this thread already
            ptrace(_SEIZE, pid, _OPTIONS)
        try:
            ptrace(_INTERRUPT, pid)
        except OSError:
            return False
        return True

    def poll(self) -> set[int]:
        """Return the held processes that have stopped.

        Call this regularly: a parent learns of the exit of a held process only afterwards.
        """
        with contextlib.suppress(ChildProcessError):
            while (event := os.waitpid(-1, os.WNOHANG | _WALL | _WNOTHREAD))[0]:
                pid, status = event
                if os.WIFSTOPPED(status):
                    self._wait_statuses[pid] = status
                else:
                    self._wait_statuses.pop(pid, None)
        for pid in self._releasing & self._wait_statuses.keys():
            self._resume(_DETACH, pid)
        return set(self._wait_statuses)

    def step(self, pid: int) -> None:
        """Run a stopped process until it enters or leaves a system call, forks or calls exec."""
        self._resume(_SYSCALL, pid)

    def has_just_forked(self, pid: int) -> bool:
        return self._wait_statuses.get(pid, 0) >> 16 in (_EVENT_FORK, _EVENT_VFORK)

    def has_just_called_exec(self, pid: int) -> bool:
        return self._wait_statuses.get(pid, 0) >> 16 == _EVENT_EXEC

    def release(self, pid: int) -> None:
        """Let a process run freely, from the next `poll` that finds it stopped."""
        self._releasing.add(pid)

    def _resume(self, request: int, pid: int) -> None:
        """Resume a stopped process, and pass on the signal that it was about to receive, if any."""
        status = self._wait_statuses.pop(pid)
        signum = os.WSTOPSIG(status)
        if status >> 16 or signum == _SYSCALL_STOP:
            signum = 0
        with contextlib.suppress(ProcessLookupError):  # it was killed meanwhile
            ptrace(request, pid, signum)

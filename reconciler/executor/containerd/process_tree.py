"""Signal and end a command in a container, with everything that it started, children first.

A process that dies before it has reaped its children leaves them to the container's first process.
Few programs reap those, so zombies add up. PostgreSQL does, and takes one that died of a signal for
a crashed backend: it ends all sessions and runs crash recovery.

But a shell that has reaped its child starts the next command. So all processes are held, and each
parent runs only until it has reaped its children. It gets its signal before it runs again.

Other programs may do work before they reap, and only their main thread can be held. They get time
to reap only if they are already waiting for a child, or if PostgreSQL would inherit their children.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from reconciler.executor.containerd.cgroups import wait_until_thawed
from reconciler.util.process_tracer import ProcessTracer
from reconciler.util.processes import pids_in_cgroup

_KILL_TIMEOUT_S = 10.0
"""How long a parent waits for a killed child, which may be blocked on a disk."""
_FORWARD_TIMEOUT_S = 1.0
"""How long a parent waits for a child that survives a signal from the user."""
_THAW_TIMEOUT_S = 40.0
"""Longer than a backup's pause."""
_MAX_REAP_STEPS = 400
"""Two for each system call. A shell needs about 20, and some programs never reap their children."""
_MAX_REAP_SLEEP_S = 0.5
"""A parent that sleeps for longer is not waiting for its children."""
_POLL_INTERVAL_S = 0.02
_STEP_POLL_INTERVAL_S = 0.0005
_SHELLS = frozenset(b"sh ash bash csh dash ksh mksh tcsh zsh timeout".split())
"""The programs that reap a child before they continue. `timeout` waits as some shells do."""
POSTGRES_PROGRAMS = frozenset({"postgres", "postmaster"})


async def end_process_tree(cgroup: str, leader: int, grace_s: float) -> None:
    """End the command that leads a session in a container, and its descendants.

    They get SIGHUP, as from a terminal, and SIGKILL after `grace_s`. Without a grace period, they
    get only SIGKILL.
    """
    await _run_in_new_thread(cgroup, lambda: _ProcessTree(cgroup, leader).end(grace_s))


async def signal_process_tree(cgroup: str, leader: int, signum: int) -> None:
    """Send a signal to the command that leads a session in a container, and to its descendants."""
    await _run_in_new_thread(cgroup, lambda: _ProcessTree(cgroup, leader).forward_signal(signum))


async def _run_in_new_thread(cgroup: str, work: Callable[[], None]) -> None:
    """Run `work` once the container is not paused. Cancellation waits for its end, because a
    process can have only one tracer.
    """
    await wait_until_thawed(cgroup, _THAW_TIMEOUT_S)
    executor = ThreadPoolExecutor(1, "process-tree")
    result = asyncio.wrap_future(executor.submit(work))
    executor.shutdown(wait=False)
    try:
        await asyncio.shield(result)
    finally:
        await asyncio.wait({result})


class _ProcessStatus(NamedTuple):
    """The fields of /proc/PID/stat that matter here. `ignored` and `caught` are signal masks."""

    state: bytes
    parent: int
    session: int
    threads: int
    ignored: int
    caught: int

    @property
    def is_zombie(self) -> bool:
        return self.state == b"Z"

    def ignores(self, signum: int) -> bool:
        return bool(self.ignored >> (signum - 1) & 1)

    def catches(self, signum: int) -> bool:
        return bool(self.caught >> (signum - 1) & 1)


class _ProcessTree:
    """The processes of one command: those of its session, and of the sessions that they start."""

    def __init__(self, cgroup: str, leader: int) -> None:
        self._cgroup = cgroup
        self._sessions = {leader}
        self._tracer = ProcessTracer()
        self._held: set[int] = set()
        self._signalled: set[int] = set()
        self._was_waiting: dict[int, bool] = {}
        self._reap_steps: Counter[int] = Counter()
        self._must_leave_no_orphan = any(map(_is_postgres_as_pid_1, pids_in_cgroup(cgroup)))

    def end(self, grace_s: float) -> None:
        if grace_s:
            deadline = time.monotonic() + grace_s
            self._signal_children_first(signal.SIGHUP, grace_s)
            for _ in _poll(deadline - time.monotonic()):
                self._tracer.poll()
                if not self._list_processes():
                    return
        for _ in _poll(_KILL_TIMEOUT_S):  # again for the children of threads, which are not held
            self._signal_children_first(signal.SIGKILL, _KILL_TIMEOUT_S)
            if not self._list_processes():
                return
        self._send_signal(set(self._list_processes()), signal.SIGKILL)

    def forward_signal(self, signum: int) -> None:
        self._signal_children_first(signum, _FORWARD_TIMEOUT_S)
        self._send_signal(set(self._held), signum)

    def _signal_children_first(self, signum: int, timeout_s: float) -> None:
        """Signal each process once its children are gone. After `timeout_s`, the rest stays held.

        A process that catches the signal waits only for half of that time, because it may have to
        stop its children itself. What a process starts after its signal is left alone.
        """
        impatient_at = time.monotonic() + timeout_s / 2
        self._signalled.clear()
        self._hold_all(signum)
        for _ in _poll(timeout_s):
            # Only a process that stopped before the listing cannot have a child that it lacks.
            stopped = self._tracer.poll()
            processes = self._list_processes()
            self._held &= processes.keys()
            self._hold({pid for pid in processes if processes[pid].parent in self._held}, signum)
            if not self._held:
                return
            is_impatient = time.monotonic() > impatient_at
            parents = {status.parent for status in processes.values()}
            ready = set()
            childless = set()
            for pid in self._held:
                status = processes[pid]
                if pid not in parents and (pid in stopped or status.state == b"D"):
                    childless.add(pid)
                elif status.ignores(signum) or (is_impatient and status.catches(signum)):
                    ready.add(pid)
            self._send_signal(ready | self._reap_children(childless), signum)

    def _hold_all(self, signum: int) -> None:
        """Pause the processes. Signal multithreaded processes now, before they see a child exit."""
        processes = self._list_processes()
        threaded = {pid for pid, status in processes.items() if status.threads > 1}
        if self._must_leave_no_orphan:
            threaded.clear()
        self._hold(processes.keys() - threaded, signum)
        if threaded:
            self._send_signal(threaded, signum)
            time.sleep(_POLL_INTERVAL_S)  # Go and Java catch the signal before they exit
            processes = self._list_processes()
            self._hold({pid for pid in processes if processes[pid].parent not in processes}, signum)

    def _hold(self, pids: Iterable[int], signum: int) -> None:
        """Hold processes. One that cannot be traced is signalled at once, so it does not go on."""
        for pid in sorted(set(pids) - self._held - self._signalled):
            self._was_waiting[pid] = _read_proc_file(pid, "wchan").startswith(b"do_wait")
            if self._tracer.hold(pid):
                self._held.add(pid)
            else:
                _kill(pid, signum)

    def _send_signal(self, pids: set[int], signum: int) -> None:
        """Signal all processes before any runs again, since one may be reading from another."""
        for pid in pids:
            _kill(pid, signum)
            self._tracer.release(pid)
        self._held -= pids
        self._signalled |= pids
        self._tracer.poll()

    def _reap_children(self, pids: set[int]) -> set[int]:
        """Let processes reap their dead children. Return those that are ready for their signal."""
        if not pids:
            return set()
        # A cgroup lists neither zombies nor processes that are about to become zombies.
        everyone = _read_statuses(map(int, filter(str.isdigit, os.listdir("/proc"))))
        ready = set()
        for pid in pids:
            children = {child: status for child, status in everyone.items() if status.parent == pid}
            if not all(status.is_zombie for status in children.values()):
                continue
            only_waits = self._was_waiting[pid] and len(children) == 1
            may_reap = only_waits or self._must_leave_no_orphan or _is_shell(pid)
            if not may_reap or self._run_until_reaped(pid, children.keys()):
                ready.add(pid)
        return ready

    def _run_until_reaped(self, pid: int, zombies: Iterable[int]) -> bool:
        """Run a process until it has reaped the zombies, or does not seem to wait for them.

        Returns False if it has forked instead, so that the new child must go first.
        """
        while _read_statuses(zombies) and self._reap_steps[pid] < _MAX_REAP_STEPS:
            if not self._wait_for_stop(pid) or self._tracer.has_just_called_exec(pid):
                break
            self._reap_steps[pid] += 1
            self._tracer.step(pid)
            if not self._wait_for_stop(pid):
                break
            if self._tracer.has_just_forked(pid):
                return False
        return True

    def _wait_for_stop(self, pid: int) -> bool:
        """Return True once a held process has stopped, or False if it sleeps or has exited."""
        sleep_deadline = time.monotonic() + _MAX_REAP_SLEEP_S
        for _ in _poll(_KILL_TIMEOUT_S, _STEP_POLL_INTERVAL_S):
            if pid in self._tracer.poll():
                return True
            status = _read_statuses([pid]).get(pid)
            if status is None or status.is_zombie:
                break
            if status.state == b"S" and time.monotonic() > sleep_deadline:
                break
        return False

    def _list_processes(self) -> dict[int, _ProcessStatus]:
        """Return the command's processes, without zombies.

        Only the container's processes count, because a pid may have been reused outside it.
        """
        processes = _read_statuses(pids_in_cgroup(self._cgroup))
        while True:
            tree = {
                pid: status
                for pid, status in processes.items()
                if status.session in self._sessions and not status.is_zombie
            }
            started = {status.session for status in processes.values() if status.parent in tree}
            if started <= self._sessions:
                return tree
            self._sessions |= started


def _read_statuses(pids: Iterable[int]) -> dict[int, _ProcessStatus]:
    """Return the status of each process that exists. proc(5) describes the fields."""
    statuses = {}
    for pid in pids:
        with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            fields = file.read().rpartition(b")")[2].split()
            statuses[pid] = _ProcessStatus(fields[0], *(int(fields[i]) for i in (1, 3, 17, 30, 31)))
    return statuses


def _read_proc_file(pid: int, name: str) -> bytes:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/{name}").read_bytes()
    return b""


def _is_shell(pid: int) -> bool:
    """Recognize a shell by its arguments, because a script's process is named after the script."""
    arguments = _read_proc_file(pid, "cmdline").split(b"\0")[:2]
    names = [argument.rpartition(b"/")[2].removeprefix(b"-") for argument in arguments]
    return (names[-1] if names[0] == b"busybox" else names[0]) in _SHELLS


def _is_postgres_as_pid_1(pid: int) -> bool:
    if os.fsdecode(_read_proc_file(pid, "comm")).strip() not in POSTGRES_PROGRAMS:
        return False
    lines = _read_proc_file(pid, "status").splitlines()
    return any(line.startswith(b"NSpid:") and line.endswith(b"\t1") for line in lines)


def _kill(pid: int, signum: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signum)
        if signum == signal.SIGHUP:
            os.kill(pid, signal.SIGCONT)  # a stopped process cannot handle SIGHUP


def _poll(timeout_s: float, interval_s: float = _POLL_INTERVAL_S) -> Iterator[None]:
    """Yield at once, and then at intervals until the timeout."""
    deadline = time.monotonic() + timeout_s
    yield
    while time.monotonic() < deadline:
        time.sleep(interval_s)
        yield

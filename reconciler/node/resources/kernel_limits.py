"""Read how close a machine is to the kernel's limits on threads, connections and open files."""

from __future__ import annotations

import contextlib
import os
import resource
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from reconciler.errors import MillError
from reconciler.executor.rpc.resource_usage import KernelLimitUsage
from reconciler.net.netns import run_in_namespace
from reconciler.util.files import read_kernel_file

THREADS_LIMIT = "threads"


def read_kernel_limits(
    node_netns: Path | None, programs: Mapping[int, str], proc: str = "/proc"
) -> list[KernelLimitUsage]:
    """Return the usage of each limit that this kernel has. Blocks.

    `programs` names mill's processes by pid.
    """
    readers: list[Callable[[], KernelLimitUsage]] = [
        partial(_read_threads, proc),
        partial(_read_tracked_connections, proc, node_netns),
        partial(_read_neighbours, proc),
        partial(_read_open_files, proc),
        *(partial(_read_descriptors, pid, name) for pid, name in programs.items()),
    ]
    limits = []
    for read in readers:
        # A module is not loaded, a namespace hides the setting, or a process has exited.
        with contextlib.suppress(OSError, ValueError, IndexError, MillError):
            limits.append(read())
    return limits


def _read_sysctl(proc: str, name: str) -> int:
    return int(read_kernel_file(f"{proc}/sys/{name.replace('.', '/')}").split()[0])


def _compare_with_sysctl(
    proc: str, setting: str, used: int, *, name: str, unit: str, effect: str
) -> KernelLimitUsage:
    limit = _read_sysctl(proc, setting)
    line = f"sysctl -w {setting}={2 * limit}"
    return KernelLimitUsage(name=name, unit=unit, used=used, limit=limit, effect=effect, line=line)


def _read_threads(proc: str) -> KernelLimitUsage:
    return _compare_with_sysctl(
        proc,
        min("kernel.pid_max", "kernel.threads-max", key=partial(_read_sysctl, proc)),
        int(read_kernel_file(f"{proc}/loadavg").split()[3].partition("/")[2]),
        name=THREADS_LIMIT,
        unit="processes and threads",
        effect="no process or thread can start",
    )


def _read_tracked_connections(proc: str, node_netns: Path | None) -> KernelLimitUsage:
    """Read the fuller of the host's table and the node's. One limit applies to each of them."""
    count = partial(_read_sysctl, proc, "net.netfilter.nf_conntrack_count")
    return _compare_with_sysctl(
        proc,
        "net.netfilter.nf_conntrack_max",
        max(count(), run_in_namespace(node_netns, count) if node_netns else 0),
        name="conntrack",
        unit="tracked connections",
        effect="new connections are dropped",
    )


def _read_neighbours(proc: str) -> KernelLimitUsage:
    """Read the size of the ARP table, which all network namespaces share."""
    return _compare_with_sysctl(
        proc,
        "net.ipv4.neigh.default.gc_thresh3",
        int(read_kernel_file(f"{proc}/net/stat/arp_cache").splitlines()[1].split()[0], 16),
        name="neighbours",
        unit="ARP entries",
        effect="containers become unreachable",
    )


def _read_open_files(proc: str) -> KernelLimitUsage:
    return _compare_with_sysctl(
        proc,
        "fs.file-max",
        _read_sysctl(proc, "fs.file-nr"),
        name="files",
        unit="open files",
        effect="no file or connection can be opened",
    )


def _read_descriptors(pid: int, program: str) -> KernelLimitUsage:
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    return KernelLimitUsage(
        name=f"files-{program.lower()}",
        unit=f"file descriptors of {program}",
        used=len(os.listdir(f"/proc/{pid}/fd")),
        limit=soft,
        effect=f"{program} accepts no connections",
        line=f"prlimit --pid {pid} --nofile={2 * soft}:{max(hard, 2 * soft)}",
    )

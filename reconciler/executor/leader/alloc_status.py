"""Interpret agent reports: an allocation's condition, and how and why its container exited.

Causes are inferred from the exit code, the last log lines and the manifest. One sign is enough to
name a cause, because the program's own output is shown below it. All functions are pure.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Iterable
from typing import Literal, assert_never

from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm.state_records import Allocation, AllocStatus
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.language.value_formatting import format_size
from reconciler.plan.diff import UNCONFINED_SETTING

SIGKILL_EXIT_CODE = 128 + signal.SIGKILL
MIN_PLANNED_RUN_S = 1.0
"""A shorter run is a failed start, whatever its exit code, as with supervisord's `startsecs`."""

_SIGNAL_EXPLANATIONS: dict[int, str] = {
    signal.SIGILL: "illegal instruction; the program needs a newer CPU, or is corrupt",
    signal.SIGABRT: "the program aborted",
    signal.SIGBUS: "the program crashed",
    signal.SIGFPE: "the program crashed",
    signal.SIGSEGV: "the program crashed",
}
_SECCOMP_DENIED_RE = re.compile(
    r"(namespace|unshare|io_uring)[^\n]*(operation not permitted|eperm)|no permissions to creat\w+ "
    r"(a )?new namespace",
    re.IGNORECASE,
)
"""Matches errors caused by the seccomp profile, as opposed to file permissions."""
_CRLF_RE = re.compile(r"\\r['\"]|\r['\":]|\^M")
"""Matches how shells and `env` print a carriage return after a command that they cannot find."""
_PERMISSION_DENIED_RE = re.compile(r"permission denied|EACCES", re.IGNORECASE)
_READ_ONLY_RE = re.compile(r"read-only file system|EROFS", re.IGNORECASE)
_NO_SPACE_RE = re.compile(r"no space left on device|ENOSPC", re.IGNORECASE)

_SHM_PATH = "/dev/shm"  # noqa: S108  # a path inside the container


def describe_container_exit(report: AllocReport, spec: Workload | None = None) -> str:
    """Describe a container's exit, such as `exited with code 3` or `was killed: out of memory`."""
    code = report.exit_code
    limit_note = (
        f" (its `{spec.memory_limit_attribute}` is {format_size(spec.memory_limit_bytes)})"
        if spec is not None
        else ""
    )
    if report.oom and code in (None, SIGKILL_EXIT_CODE):
        return f"was killed: out of memory{limit_note}"
    if code is None:
        return "exited while its node's agent was not running"
    if 128 < code <= 128 + signal.SIGRTMAX:  # PHP and ssh exit with 255, which is not a signal
        cause = _SIGNAL_EXPLANATIONS.get(code - 128, "")
        return f"was killed by signal {code - 128}{': ' * bool(cause)}{cause}"
    summary = f"exited with code {code}"
    if report.oom:
        return f"{summary}, after a process in it was killed: out of memory{limit_note}"
    if report.refused_forks and code:
        return f"{summary}, after it reached its limit of processes and threads"
    cause = next(filter(None, (diagnose(report.tail, spec) for diagnose in _DIAGNOSERS)), "")
    if not cause and not code and isinstance(spec, ServiceSpec):
        cause = (
            "a service must keep running in the foreground; use a `task` for a command that exits"
        )
    return f"{summary}: {cause}" if cause else summary


def _diagnose_exec_failure(tail: tuple[str, ...], _: Workload | None) -> str:
    """Explain the error that runc prints if the kernel cannot execute the program, or return ""."""
    last = tail[-1] if tail else ""
    if not last.startswith("exec "):
        return ""
    if last.endswith(": exec format error"):
        return "its executable is for another CPU architecture, or is a script without a #! line"
    if last.endswith(": no such file or directory"):
        return (
            "the image lacks the script's #! interpreter (check for Windows line endings) or "
            "the C library that the executable needs"
        )
    if last.endswith(": permission denied"):
        return "the container's user has no permission to run the executable"
    return ""


def _diagnose_line_endings(tail: tuple[str, ...], _: Workload | None) -> str:
    return (
        "a script has Windows line endings (CRLF): convert them to LF"
        if any(map(_CRLF_RE.search, tail))
        else ""
    )


def _diagnose_seccomp(tail: tuple[str, ...], spec: Workload | None) -> str:
    if spec is None or spec.seccomp != "default" or not any(map(_SECCOMP_DENIED_RE.search, tail)):
        return ""
    return (
        "it made a system call that the default seccomp profile blocks; if the call is "
        f"required, set {UNCONFINED_SETTING}"
    )


def _diagnose_write_failure(tail: tuple[str, ...], spec: Workload | None) -> str:
    """Explain a failed write that a manifest setting caused, or return ""."""
    if spec is None:
        return ""
    files = [mount.path for mount in spec.files]
    for line in tail:
        if _READ_ONLY_RE.search(line):
            path = _find_mentioned_path(line, files)
            if path:
                return f'`file "{path}"` is read-only: make the program write to a copy'
            path = _find_mentioned_path(
                line, (mount.path for mount in spec.volumes if mount.read_only)
            )
            if path:
                return f"the volume at {path} is `read_only`"
            if spec.read_only:
                return (
                    "with `read_only = true` it can only write to volumes and `tmpfs` directories"
                )
        if _NO_SPACE_RE.search(line) and _find_mentioned_path(line, spec.tmpfs):
            return (
                f"the `tmpfs` directory {_find_mentioned_path(line, spec.tmpfs)} is full: its "
                "limit is 64M"
            )
        if _NO_SPACE_RE.search(line) and _find_mentioned_path(line, [_SHM_PATH]):
            return f"{_SHM_PATH} is full: `shm_size` is {format_size(spec.shm_bytes)}"
        if _PERMISSION_DENIED_RE.search(line):
            volume = _find_mentioned_path(line, (mount.path for mount in spec.volumes))
            if volume:
                return (
                    f"the files in the volume at {volume} are not owned by the container's "
                    "user: `chown` them, or set `user`"
                )
    return ""


def _find_mentioned_path(line: str, paths: Iterable[str]) -> str:
    """Return the first of `paths` that the log line mentions, itself or as a parent, or ""."""
    return next(
        (
            path
            for path in paths
            if re.search(rf"(?<![\w./-]){re.escape(path.rstrip('/'))}(?![\w.-])", line)
        ),
        "",
    )


_DIAGNOSERS: tuple[Callable[[tuple[str, ...], Workload | None], str], ...] = (
    _diagnose_exec_failure,
    _diagnose_line_endings,
    _diagnose_seccomp,
    _diagnose_write_failure,
)


# Allocation conditions, shared by deploys, healing and all other loops.
#
# `alloc_condition_from_report` interprets a report, and `next_alloc_status` gives the status to
# record next.
# Each caller decides what follows, such as failing a deploy or restarting.

AllocCondition = Literal["unheard", "coming", "up", "well", "sick", "ended"]
"""An allocation's condition according to its agent.

"unheard": no report for this start yet. "coming": starting. "up": running, without a probe result.
"well": healthy. "sick": unhealthy. "ended": exited, or failed to start.
"""


def alloc_condition_from_report(alloc: Allocation, report: AllocReport | None) -> AllocCondition:
    """Return an allocation's condition from its agent's latest report, which may be None."""
    if report is None or report.restarts < alloc.restarts:
        return "unheard"
    match report.phase:
        case "absent" | "starting":
            return "coming"
        case "exited" | "error":
            return "ended"
        case "running":
            if report.healthy is None:
                return "up"
            return "well" if report.healthy else "sick"
        case _:
            assert_never(report.phase)


def next_alloc_status(status: AllocStatus, current: AllocCondition) -> AllocStatus | None:
    """Return the next status (starting, running or healthy) to record for an allocation, or None if
    its status is up to date.
    """
    running = current in ("up", "well", "sick")
    if status == "pending" and (running or current == "coming"):
        return "starting"
    if status == "starting" and running:
        return "running"
    if status == "running" and current == "well":
        return "healthy"
    return None


def is_planned_exit(alloc: Allocation, report: AllocReport) -> bool:
    """Return whether a service's container ended by design, as workers do after N jobs or seconds.

    It was healthy and exited with 0. A program that daemonizes also exits with 0, but at once, or
    before its health check passes.
    """
    # An agent of 0.5.0 does not report the last verdict with the exit.
    was_healthy = alloc.status == "healthy" if report.healthy is None else report.healthy
    return (
        alloc_condition_from_report(alloc, report) == "ended"
        and report.exit_code == 0
        and was_healthy
        and report.since_start_s >= MIN_PLANNED_RUN_S
    )


def describe_alloc_failure(report: AllocReport, spec: Workload | None = None) -> str:
    """Describe why an allocation is unhealthy or has exited, as a phrase to follow its name."""
    if report.phase == "running":
        return f"unhealthy: {report.detail}"
    return report.error or describe_container_exit(report, spec)

"""Interpret agent reports: an allocation's condition, and how and why its container exited.

Causes are inferred from the exit code, the last log lines and the manifest. A line is evidence only
if the program ended because of it: see `_select_fatal_lines`. All functions are pure.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Iterable
from typing import Literal, assert_never

from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm.apply_allocations import FULL_NODE_NOTE
from reconciler.fsm.state_records import Allocation, AllocStatus, FailureKind
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.language.value_formatting import format_size
from reconciler.plan.diff import UNCONFINED_SETTING
from reconciler.plan.stored_reasons import is_probe_timeout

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
UNOBSERVED_EXIT_REASON = "exited while its node's agent was not running"
_SECCOMP_DENIED_RE = re.compile(
    r"(namespace|unshare|io_uring)[^\n]*(operation not permitted|eperm)|no permissions to creat\w+ "
    r"(a )?new namespace",
    re.IGNORECASE,
)
"""Matches errors caused by the seccomp profile, as opposed to file permissions."""
_CRLF_RE = re.compile(
    r"^(?=.*(?:not found|no such|bad interpreter|invalid|illegal|unexpected|can't|cannot))"
    r".*(?:\\r['\"]|\r['\":]|\^M)",
    re.IGNORECASE,
)
"""Matches how shells and `env` print a carriage return after a command that they cannot find."""
_PERMISSION_DENIED_RE = re.compile(r"permission denied|EACCES", re.IGNORECASE)
_READ_ONLY_RE = re.compile(r"read-only file system|EROFS", re.IGNORECASE)
_NO_SPACE_RE = re.compile(r"no space left on device|ENOSPC", re.IGNORECASE)
_HARMLESS_RE = re.compile(
    r"[\[<(=\"](?:warn(?:ing)?|note|notice|info|debug)\b|^\W*(?:warn(?:ing)?|note|notice|info)\b"
    r"|(?-i:\b(?:WARN(?:ING)?|NOTICE|INFO|DEBUG)\b)",
    re.IGNORECASE,
)
_RECOVERY_RE = re.compile(
    r"fall(?:ing|s|en)?[ -]?back|fell back|\bcontinuing\b|\bignor(?:ed|ing)\b|\bdisabling\b"
    r"|\busing .{1,40} instead|\bready (?:for|to)\b|\blistening (?:on|at)\b",
    re.IGNORECASE,
)
_ERROR_RE = re.compile(
    r"error\b|exception\b|\b(?:fatal|panic|emerg|crit(?:ical)?|failed|cannot|could not|unable to"
    r"|invalid|unknown|missing|not found|refused|no such|does not exist|required|not set)\b"
    r"|permission denied|no space left|read-only file system",
    re.IGNORECASE,
)
_CONSEQUENCE_RE = re.compile(
    r"^\s+at |^\s+(?:errno|code|syscall|path):|abort|giving up|\bexit(?:ed|ing)?\b|shutting down"
    r"|failed to (?:launch|start)|(?:start|startup|initialization) failed|troubleshooting",
    re.IGNORECASE,
)
"""Matches the lines that follow any fatal error, and name no cause of their own."""
_SYSTEM_ERROR_RE = re.compile(
    r"operation not permitted|permission denied|no space left|read-only file system", re.IGNORECASE
)
_STACK_FRAME_OR_REQUEST_RE = re.compile(
    r"^\s+(?:at |from |File \"|(?:errno|code|syscall|path):)|[A-Z] /\S* HTTP/\d|^Not Found: /"
)

_SHM_PATH = "/dev/shm"  # noqa: S108  # a path inside the container


def describe_container_exit(report: AllocReport, spec: Workload | None = None) -> str:
    """Describe a container's exit, such as `exited with code 3` or `was killed: out of memory`."""
    code = report.exit_code
    limit_note = ""
    if report.was_node_full:
        limit_note = FULL_NODE_NOTE
    elif spec is not None:
        limit = format_size(spec.memory_limit_bytes)
        limit_note = f" (its `{spec.memory_limit_attribute}` is {limit})"
    if report.oom and code in (None, SIGKILL_EXIT_CODE):
        return f"was killed: out of memory{limit_note}"
    if code is None:
        return UNOBSERVED_EXIT_REASON
    if 128 < code <= 128 + signal.SIGRTMAX:  # PHP and ssh exit with 255, which is not a signal
        cause = _SIGNAL_EXPLANATIONS.get(code - 128, "")
        return f"was killed by signal {code - 128}{': ' * bool(cause)}{cause}"
    summary = f"exited with code {code}"
    if report.oom:
        return f"{summary}, after a process in it was killed: out of memory{limit_note}"
    if report.refused_forks and code:
        return f"{summary}, after it reached its limit of processes and threads"
    evidence = _select_fatal_lines(report.tail)
    cause = _diagnose_exec_failure(report.tail) or next(
        filter(None, (diagnose(evidence, spec) for diagnose in _DIAGNOSERS)), ""
    )
    if not cause and not code and isinstance(spec, ServiceSpec):
        cause = (
            "a service must keep running in the foreground; use a `task` for a command that exits"
        )
    return f"{summary}: {cause}" if cause else summary


def is_error_line(line: str) -> bool:
    """Return True if a log line seems to report an error. Use it only to choose what to show."""
    is_noise = _HARMLESS_RE.search(line) or _STACK_FRAME_OR_REQUEST_RE.search(line)
    return not is_noise and bool(_ERROR_RE.search(line))


def _select_fatal_lines(tail: tuple[str, ...]) -> tuple[str, ...]:
    """Return the last log lines that can explain an exit, newest first.

    Warnings cannot, nor can a line that is followed by a recovery or by a different error. A full
    disk counts even then, because it makes programs fail in many ways.
    """
    selected: list[str] = []
    last_error: str | None = None
    for line in reversed(tail):
        if _RECOVERY_RE.search(line):
            break
        if _HARMLESS_RE.search(line):
            continue
        system_error = match[0].lower() if (match := _SYSTEM_ERROR_RE.search(line)) else ""
        if last_error is None or last_error == system_error != "" or _NO_SPACE_RE.search(line):
            selected.append(line)
        if last_error is None and (
            system_error or (_ERROR_RE.search(line) and not _CONSEQUENCE_RE.search(line))
        ):
            last_error = system_error
    return tuple(selected)


def _diagnose_exec_failure(tail: tuple[str, ...]) -> str:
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
    """Explain a failed write that a manifest setting or a full disk caused, or return ""."""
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
        volume = _find_mentioned_path(line, (mount.path for mount in spec.volumes))
        if volume and _NO_SPACE_RE.search(line):
            return f"the disk is full under the volume at {volume}"
        if volume and _PERMISSION_DENIED_RE.search(line):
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
    _diagnose_write_failure,
    _diagnose_line_endings,
    _diagnose_seccomp,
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
    # An agent that has just restarted has no verdict yet.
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


def classify_alloc_failure(report: AllocReport) -> FailureKind:
    """Return the kind of the failure that `describe_alloc_failure` describes."""
    if report.phase == "running":
        return "refused" if report.refuses else "probe"
    if report.error or (report.exit_code is None and not report.oom):
        return "other"
    return "exit" if report.exit_code == 0 else "crash"


def suggest_longer_probe_timeout(failed: Allocation | AllocReport) -> str:
    """Return advice for the end of a rollback's message, or "" if no probe timed out."""
    reason = failed.reason if isinstance(failed, Allocation) else describe_alloc_failure(failed)
    if not is_probe_timeout(reason, is_marked=failed.probe_timed_out):
        return ""
    return "; if it only responds slowly, raise its health `timeout`"

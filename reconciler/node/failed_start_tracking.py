"""Record how often a node's agent has started without serving, and why it last exited.

A supervisor such as systemd does not report this. The record is stored below `/run`, because a full
disk may be the cause. It is cleared when the node serves, is stopped on purpose, or the machine
reboots.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import msgspec

from reconciler.util.files import write_private_file
from reconciler.versioned_structs import DECODE_ERRORS

UNKNOWN_EXIT_REASON = "it was killed, or crashed without an error message"


class FailedAgentStartRecord(msgspec.Struct, frozen=True):
    """A record of how often the node's agent has started without reaching a serving state, and why
    it last exited.

    `begun` counts the starts since it last served, and `under_way` is set during one. `reason` and
    `hint` describe the last exit, and are "" during the first attempt.
    """

    begun: int = 0
    ended_ms: int = 0
    reason: str = ""
    hint: str = ""
    under_way: bool = False


def load_start_attempts(run_dir: Path) -> FailedAgentStartRecord:
    """Read the start attempts from a node's directory below `/run`."""
    try:
        return msgspec.json.decode((run_dir / "attempts").read_bytes(), type=FailedAgentStartRecord)
    except (OSError, *DECODE_ERRORS):
        return FailedAgentStartRecord()


def record_start_attempt(run_dir: Path) -> None:
    """Record a new start attempt. A previous attempt that reported nothing counts as crashed."""
    last = load_start_attempts(run_dir)
    if last.under_way:
        last = msgspec.structs.replace(
            last, reason=UNKNOWN_EXIT_REASON, hint="", ended_ms=_now_ms()
        )
    _save_attempts(run_dir, msgspec.structs.replace(last, begun=last.begun + 1, under_way=True))


def record_agent_failure(run_dir: Path, reason: str, hint: str) -> None:
    """Record why the agent exited, whether it was starting or already serving."""
    _save_attempts(
        run_dir,
        FailedAgentStartRecord(max(load_start_attempts(run_dir).begun, 1), _now_ms(), reason, hint),
    )


def clear_start_attempts(run_dir: Path) -> None:
    """Delete the record of the agent's failed starts, because the node is serving or was stopped on
    purpose.
    """
    with suppress(OSError):
        (run_dir / "attempts").unlink(missing_ok=True)


def _save_attempts(run_dir: Path, record: FailedAgentStartRecord) -> None:
    with suppress(OSError):  # the node's log has the reason too
        run_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private_file(run_dir / "attempts", msgspec.json.encode(record))


def _now_ms() -> int:
    return int(time.time() * 1000)

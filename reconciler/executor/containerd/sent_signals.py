"""Record a container's stop signal, so that no process repeats it, and judge how the stop ended.

The record is in the task's bundle, which is in memory, and which containerd deletes with the task.
So it survives the agent and a full disk, but never applies to a later start of the container.
"""

from __future__ import annotations

import time
from pathlib import Path

import msgspec
import structlog

from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.daemon import daemon_paths
from reconciler.fsm.stop_verdict import EXIT_KILLED, StopVerdict

log = structlog.get_logger()

MAX_UNHANDLED_EXIT_S = 1.0
"""An unhandled signal ends a program at once. After this long, a handler must have run."""


class SentSignal(msgspec.Struct, frozen=True):
    """A stop signal that a container has received, at a monotonic time.

    `is_caught` is true if the program is known to have a handler for it.
    """

    number: int
    at_s: float
    is_caught: bool


def get_bundle_dir(client: ContainerdClient, container_id: str) -> Path:
    """Return a container's bundle directory, which each start of the container creates anew."""
    return daemon_paths(client.runc_root.parent).bundles_dir / client.namespace / container_id


def get_sent_signal_path(client: ContainerdClient, container_id: str) -> Path:
    return get_bundle_dir(client, container_id) / "mill-stop-signal"


def load_sent_signal(path: Path) -> SentSignal | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=SentSignal)
    except OSError, msgspec.DecodeError:
        return None


def save_sent_signal(path: Path, sent: SentSignal) -> None:
    """Save the record. A failure is only logged, because the container must stop anyway."""
    try:
        path.write_bytes(msgspec.json.encode(sent))
    except OSError as error:
        log.warning("stop_not_recorded", alloc=path.parent.name, reason=str(error))


def judge_stop(
    sent: SentSignal | None, code: int, exited_ms: int, grace_s: float, *, has_sent_kill: bool
) -> StopVerdict:
    """Return how a container ended. `sent` is None if it had no handler, or had already exited."""
    if code == EXIT_KILLED:
        if not has_sent_kill:
            return StopVerdict("kill", code)
        if sent is None:
            return StopVerdict("signal", code)
        return StopVerdict("timeout", code, round(grace_s * 1000))
    if sent is None:
        return StopVerdict("exit", code)
    # The container may have exited long ago, while the agent was down.
    elapsed_s = max(0.0, time.monotonic() - sent.at_s - (time.time() - exited_ms / 1000))
    # An init process exits with this code if the signal has ended its child.
    if code == 128 + sent.number and not sent.is_caught and elapsed_s < MAX_UNHANDLED_EXIT_S:
        return StopVerdict("signal", code)
    return StopVerdict("exit", code, round(elapsed_s * 1000))

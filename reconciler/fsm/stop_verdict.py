"""How a container ended when mill stopped it."""

from __future__ import annotations

from typing import assert_never

from reconciler.fsm.statuses import StopCause
from reconciler.language.value_formatting import format_duration
from reconciler.versioned_structs import VersionedStruct

EXIT_KILLED = 128 + 9
"""The exit code after SIGKILL."""


class StopVerdict(VersionedStruct, frozen=True):
    """What ended a container, with which exit code, and how long after its stop signal."""

    cause: StopCause
    exit_code: int
    elapsed_ms: int = 0

    def describe(self) -> str:
        """Describe the end for users, such as `exited with code 0, 3.1s after its stop signal`."""
        match self.cause:
            case "exit" if not self.elapsed_ms:
                return f"exited with code {self.exit_code}"
            case "exit":
                delay = f"{self.elapsed_ms / 1000:.1f}s"
                return f"exited with code {self.exit_code}, {delay} after its stop signal"
            case "signal" if self.exit_code == EXIT_KILLED:
                return "ended at once: no handler for its stop signal"
            case "signal":
                return f"ended by the unhandled stop signal (code {self.exit_code})"
            case "timeout":
                return f"killed after its `stop_timeout` of {format_duration(self.elapsed_ms)}"
            case "kill":
                return "killed early, as for lack of memory or of a leader"
            case _:
                assert_never(self.cause)

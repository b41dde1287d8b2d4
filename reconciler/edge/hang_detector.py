"""Notice that Envoy or the DNS process hangs, also while their configuration does not change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from reconciler.errors import MillError

CHECK_INTERVAL_S = 15.0
"""After a failed check, the next one follows in a fifth of this time."""
MAX_FAILED_CHECKS = 3
"""Single checks may time out on a busy machine."""


class HangDetector:
    """Runs a check for each program, which raises MillError if the program does not respond.

    `error` names a program that hangs, or is "". The program is not restarted, because only its
    control socket is known to be silent, and it may still serve its clients.
    """

    def __init__(
        self,
        checks: Mapping[str, Callable[[], Awaitable[object]]],
        on_change: Callable[[], None],
        interval_s: float,
    ) -> None:
        self._checks = checks
        self._on_change = on_change
        self._interval_s = interval_s
        self.error = ""

    async def run(self) -> None:
        failures = dict.fromkeys(self._checks, 0)
        while True:
            await asyncio.sleep(
                self._interval_s / 5 if any(failures.values()) else self._interval_s
            )
            for name, check in self._checks.items():
                try:
                    await check()
                    failures[name] = 0
                except MillError:
                    failures[name] += 1
            error = "; ".join(
                f"{name} does not respond; end that process with SIGKILL, and a new one starts"
                for name, count in failures.items()
                if count >= MAX_FAILED_CHECKS
            )
            if error != self.error:
                self.error = error
                self._on_change()

"""Count the traffic and the work of a simulated cluster."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import reconciler

_PACKAGE_DIR = str(Path(reconciler.__file__).parent)


class CostMeter:
    """Adds up messages, bytes and work, the latter by account (such as "leader").

    Work is processor time in milliseconds. With `count_lines`, it is the number of executed lines
    of mill's own code instead, which is the same on every machine.
    """

    def __init__(self, *, count_lines: bool) -> None:
        self.totals: Counter[str] = Counter()
        self.count_lines = count_lines
        self._lines = 0

    def add_message(self, data: bytes) -> None:
        """Count one message between two nodes."""
        self.totals["messages"] += 1
        self.totals["bytes"] += len(data)

    def charge[T](self, account: str, action: Callable[[], T]) -> T:
        """Run `action`, and add its work to `account`. Calls may be nested."""
        previous_tracer = sys.gettrace()
        if self.count_lines:
            sys.settrace(self._trace_call)
        before = self._read_work()
        try:
            return action()
        finally:
            self.totals[account] += self._read_work() - before
            if self.count_lines:
                sys.settrace(previous_tracer)

    def _read_work(self) -> float:
        return self._lines if self.count_lines else time.thread_time() * 1000

    def _trace_call(self, frame: FrameType, _event: str, _arg: object) -> Any:
        return self._trace_line if frame.f_code.co_filename.startswith(_PACKAGE_DIR) else None

    def _trace_line(self, _frame: FrameType, event: str, _arg: object) -> None:
        self._lines += event == "line"

"""Try each command on the leader before it is proposed, so that a bug in `apply` fails one request.

A command is applied after those that are already proposed, so its trial includes them. `apply` is
pure, so the leader keeps the result of the trial for the commit, and does the work only once.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from reconciler.fsm.apply import CommandRejectedError, DuplicateRequest, apply
from reconciler.fsm.codec import decode_log_entry
from reconciler.fsm.state import State

MAX_KEPT_ROWS = 500_000
"""Each result may hold its own copy of the large tables. This limits those to about 20 MB; the
commands of a longer queue are applied a second time.
"""


class TrialResult(NamedTuple):
    """What `apply` returned for an entry and the state `before` it."""

    before: State
    after: State
    outcome: CommandRejectedError | DuplicateRequest | None


class Trial(msgspec.Struct, eq=False):
    """A proposed log entry, and the index that it is expected to get."""

    data: bytes
    index: int = 0
    result: TrialResult | None = None


class TrialQueue:
    """The entries that this node has proposed and not yet applied, in the order of the log.

    The event loop adds entries. The Raft thread removes them, and holds `lock` until `get_state`
    includes the entry.
    """

    def __init__(self, get_state: Callable[[], State]) -> None:
        self.lock = threading.Lock()
        self._get_state = get_state
        self._trials: deque[Trial] = deque()
        self._term = 0
        self._draft: State | None = None
        """The state after all trials, or None if it must be computed again."""

    def try_entry(self, data: bytes, term: int) -> Trial:
        """Decode and apply an entry, and queue it. Raises whatever those steps raise."""
        with self.lock:
            if term != self._term:  # earlier entries are applied, or will never be
                self._term = term
                self.clear()
            trial = Trial(data)
            self._draft = self._run(trial, self._draft or self._repeat_trials())
            self._trials.append(trial)
            return trial

    def withdraw(self, trial: Trial) -> None:
        """Forget an entry that was not written to the log."""
        with self.lock, contextlib.suppress(ValueError):
            self._trials.remove(trial)
            self._draft = None

    def take_result(self, index: int, data: bytes) -> TrialResult | None:
        """Remove a committed entry, and return its result if that is valid. Requires `lock`."""
        trial = next((trial for trial in self._trials if trial.data == data), None)
        if trial is None:  # another leader has written it
            self.clear()
            return None
        while self._trials.popleft() is not trial:  # an earlier entry never reached the log
            self._draft = None
        if trial.index != index:  # Raft has written an entry of its own
            self._draft = None
            return None
        if not self._trials:
            self._draft = None
        is_valid = trial.result is not None and trial.result.before is self._get_state()
        return trial.result if is_valid else None

    def clear(self) -> None:
        """Forget all entries. Requires `lock`."""
        self._trials.clear()
        self._draft = None

    def _repeat_trials(self) -> State:
        state = self._get_state()
        for trial in self._trials:
            # This entry is already in the log, and its failure is not that of the new command.
            with contextlib.suppress(Exception):
                state = self._run(trial, state)
        return state

    def _run(self, trial: Trial, before: State) -> State:
        after, outcome = apply(before, before.index + 1, decode_log_entry(trial.data))
        rows = len(after.allocations) + len(after.runs) + len(after.requests) + len(after.secrets)
        is_kept = rows * len(self._trials) <= MAX_KEPT_ROWS
        trial.index = after.index
        trial.result = TrialResult(before, after, outcome) if is_kept else None
        return after

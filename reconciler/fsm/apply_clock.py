"""Move the state's times back after a clock that was ahead has been corrected.

The state's time never goes backwards by itself, and every record takes its times from it. So one
entry from a wrong clock would freeze all times in the future, and with them schedules, timeouts and
retention. The correction finds the times by their names, and so covers new records too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import CommandRejectedError, emit_event
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State

CLOCK_TOLERANCE_MS = 60_000
"""A stored time may be this far ahead of a clock, because the nodes' clocks differ."""

DEADLINE_FIELDS = frozenset(
    ("deadline_ms", "retry_ms", "until_ms", "valid_until_ms", "watch_until_ms")
)
"""The times that are meant to be in the future. Any other `_ms` field records a past event, or is a
duration, which is always smaller than the current time.
"""
FIXED_FIELDS = frozenset(
    ("begins_ms", "ends_ms", "expires_ms", "last_due_ms", "next_due_ms", "specs", "task_specs")
)
"""A certificate's validity is a fact, a token's expiry moves with its creation, the task scheduler
restarts its own schedules, and specs hold only durations.
"""


class FutureTimes(NamedTuple):
    """The recorded events around a moment: the last time up to it, and the first and last after it.

    Each is 0 if there is none.
    """

    previous_ms: int
    first_ms: int
    last_ms: int


def find_future_times(records: object, now_ms: int) -> FutureTimes:
    """Return where `now_ms` lies among the times of past events in a state, or in a part of one."""
    times = list(_iter_event_times(records))
    future = [time_ms for time_ms in times if time_ms > now_ms]
    return FutureTimes(
        max((time_ms for time_ms in times if _MIN_TIME_MS < time_ms <= now_ms), default=0),
        min(future, default=0),
        max(future, default=0),
    )


_MIN_TIME_MS = 946_684_800_000
"""The year 2000. A smaller value is a duration."""


def correct_clock(state: State, command: c.CorrectClock) -> State:
    """Move all times after `command.now_ms` back by as much as the state's time is ahead.

    Their order stays. Receipts are signed, so they keep the times that they were written with.
    """
    now_ms = command.now_ms
    times = find_future_times(state, now_ms)
    if times.last_ms <= now_ms + CLOCK_TOLERANCE_MS:
        raise CommandRejectedError("cannot correct the stored times: none is in the future")
    shift_ms = max(0, state.time_ms - now_ms)

    def move(field: str, time_ms: int) -> int:
        if time_ms < times.first_ms:
            return time_ms
        if field in DEADLINE_FIELDS:
            return time_ms - shift_ms
        return min(max(time_ms - shift_ms, times.previous_ms), now_ms)

    moved = _move_times(state, move)
    moved = replace(
        moved,
        silences={name: move("until_ms", until) for name, until in state.silences.items()},
        tokens={
            key: replace(token, expires_ms=token.expires_ms + token.at_ms - state.tokens[key].at_ms)
            if token.expires_ms
            else token
            for key, token in moved.tokens.items()
        },
    )
    message = f"by {(times.last_ms - now_ms) // 1000} s"
    return emit_event(
        moved, "", ClusterEventData(kind="clock_corrected", subject=state.cluster, message=message)
    )


def _iter_event_times(value: object) -> Iterator[int]:
    if isinstance(value, msgspec.Struct):
        for field in value.__struct_fields__:
            if field in FIXED_FIELDS or field in DEADLINE_FIELDS:
                continue
            item = getattr(value, field)
            if field.endswith("_ms") and isinstance(item, int):
                yield item
            elif item and not isinstance(item, str):
                yield from _iter_event_times(item)
    elif isinstance(value, dict | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _iter_event_times(item)


def _move_times[T](value: T, move: Callable[[str, int], int]) -> T:
    """Return the value with `move` applied to its times. Unchanged parts stay the same objects."""
    result: Any = value
    if isinstance(value, msgspec.Struct):
        changes = {}
        for field in value.__struct_fields__:
            item = getattr(value, field)
            if field in FIXED_FIELDS:
                continue
            is_time = field.endswith("_ms") and isinstance(item, int)
            if (moved := move(field, item) if is_time else _move_times(item, move)) is not item:
                changes[field] = moved
        result = replace(value, **changes) if changes else value
    elif isinstance(value, dict):
        entries = {key: _move_times(item, move) for key, item in value.items()}
        if any(entries[key] is not item for key, item in value.items()):
            result = entries
    elif isinstance(value, tuple):
        items = [_move_times(item, move) for item in value]
        if any(new is not old for new, old in zip(items, value, strict=True)):
            result = getattr(value, "_make", tuple)(items)
    moved_value: T = result
    return moved_value

"""Limit the rate of notifications to one receiver. Pure.

The guard counts the notifier's polls and reads no clock, because a wrong clock can cause a flood.
"""

from __future__ import annotations

import msgspec

from reconciler.alarms.notifications import AlarmNotification

BURST_MESSAGES = 10
POLLS_PER_MESSAGE = 12
"""After a burst, a receiver gets one message a minute, with all alarms that are due."""


class FloodGuard(msgspec.Struct):
    """Holds back a message that exceeds the rate limit or only repeats the previous message."""

    _owed_polls: int = 0
    _still_due: set[object] = set()
    """The items that were sent, and have been due again at every poll since."""

    def admit(self, due: AlarmNotification | None) -> AlarmNotification | None:
        """Return the due message if it may be sent now. Call this once for each poll."""
        items = _identify_items(due) if due else set()
        self._still_due &= items
        self._owed_polls = max(0, self._owed_polls - 1)
        is_over_rate = self._owed_polls > (BURST_MESSAGES - 1) * POLLS_PER_MESSAGE
        return None if is_over_rate or items == self._still_due else due

    def record_delivery(self, message: AlarmNotification) -> None:
        self._still_due = _identify_items(message)
        self._owed_polls += POLLS_PER_MESSAGE


def _identify_items(message: AlarmNotification) -> set[object]:
    return {
        (record.alarm, record.severity, record.affected, bool(record.resolved_ms))
        for record in message.told
    }

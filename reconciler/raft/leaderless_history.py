"""Remember for how long a replica knew no leader before each of its last terms."""

from __future__ import annotations

from collections import deque

MAX_PERIODS = 4
"""Enough for the elections that may follow a lost quorum before it is reported."""


class LeaderlessHistory:
    """`periods` holds each term, with the monotonic times at which the previous leader was lost
    and that term's leader was found. The first of these times is None after a restart.

    Losing contact with a leader and finding it again adds nothing: it had a quorum meanwhile.
    """

    def __init__(self) -> None:
        self.periods: deque[tuple[int, float | None, float]] = deque(maxlen=MAX_PERIODS)
        self._lost_s: float | None = None

    def observe(self, leader: str | None, term: int, now_s: float) -> None:
        """Record the replica's status, whenever that changes."""
        if self.periods and self._lost_s is None:
            self._lost_s = now_s
        if leader is not None:
            if not self.periods or self.periods[-1][0] != term:
                self.periods.append((term, self._lost_s, now_s))
            self._lost_s = None

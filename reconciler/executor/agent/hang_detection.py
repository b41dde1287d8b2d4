"""Tell a request that hangs from a long poll or a stream, without an old version to compare. Pure.

Both end with a client that gives up. The difference is what the service usually does on that path.
"""

from __future__ import annotations

from reconciler.executor.agent.request_outcomes import RequestOutcome

MIN_QUICK_RESPONSES = 10
"""A path is known to be quick after this many quick responses in a row."""
SLOW_RESPONSE_PENALTY = 20
"""Each slow request to a path that is not yet quick raises the number of quick responses that it
needs by this much, up to `MAX_PENALTY`. A long poll responds at once whenever it has news, so a few
quick responses prove nothing about it.
"""
MAX_PENALTY = 200
MAX_SLOW_RESPONSES = 20
"""A path stops being quick once its slow responses outnumber the others by this many."""
MIN_SILENT_PATHS = 3
"""If this many paths go unanswered, and none is served in between, the whole service hangs."""
MAX_PATHS = 256


class HangDetector:
    """What is known about the speed of one service's paths. It outlasts the service's containers,
    because a restarted or new one may hang from its first request.
    """

    def __init__(self) -> None:
        self._scores: dict[str, int] = {}
        """By path pattern, least recently used first. Positive for a quick path: how many more slow
        responses it may have. Otherwise the negated number of quick ones that it still needs."""
        self._unanswered: set[str] = set()

    def is_hang(self, pattern: str, outcome: RequestOutcome, *, is_slow: bool) -> bool:
        """Learn from a request, and return True if it hung."""
        score = self._scores.pop(pattern, 1 - MIN_QUICK_RESPONSES)
        is_abandoned = outcome in ("unanswered", "unfinished")
        if outcome != "unanswered":
            self._unanswered.clear()
        elif len(self._unanswered) < MIN_SILENT_PATHS:
            self._unanswered.add(pattern)
        has_hung = is_abandoned and (score > 0 or len(self._unanswered) >= MIN_SILENT_PATHS)
        if score > 0:
            score = min(score + (-1 if is_slow and not is_abandoned else 1), MAX_SLOW_RESPONSES)
            score = score or -MAX_PENALTY
        elif is_slow:
            score = max(score - SLOW_RESPONSE_PENALTY, -MAX_PENALTY)
        else:
            score = score + 1 if score else MAX_SLOW_RESPONSES
        self._scores[pattern] = score
        if len(self._scores) > MAX_PATHS:
            del self._scores[next(iter(self._scores))]
        return has_hung

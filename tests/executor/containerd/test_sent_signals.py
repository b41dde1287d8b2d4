"""The verdict of a stop follows from the signal that was sent, the exit code and its time."""

from __future__ import annotations

import time

import pytest

from reconciler.executor.containerd.sent_signals import SentSignal, judge_stop


@pytest.mark.parametrize(
    ("is_caught", "code", "after_s", "has_sent_kill", "text"),
    [
        (None, 137, 0, True, "ended at once: no handler"),
        (None, 1, 0, False, "exited with code 1."),
        (True, 137, 30, True, "killed after its `stop_timeout` of 30s"),
        (True, 137, 5, False, "killed early"),
        (True, 0, 30, True, "exited with code 0, "),
        (True, 143, 0, False, "exited with code 143"),
        (False, 143, 0, False, "ended by the unhandled stop signal"),
        (False, 143, 5, False, "exited with code 143, "),
        (False, 0, 0, False, "exited with code 0"),
    ],
)
def test_verdict_is_right_although_the_agent_was_down_for_a_minute(
    is_caught: bool | None, code: int, after_s: int, has_sent_kill: bool, text: str
) -> None:
    exited_ms = round(1000 * (time.time() - 60 + after_s))
    sent = None if is_caught is None else SentSignal(15, time.monotonic() - 60, is_caught)
    verdict = judge_stop(sent, code, exited_ms, 30, has_sent_kill=has_sent_kill)
    assert f"{verdict.describe()}.".startswith(text)

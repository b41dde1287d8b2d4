"""A function that hangs delays its caller only briefly."""

from __future__ import annotations

import threading

import pytest

from reconciler.util import bounded_call
from reconciler.util.bounded_call import BoundedCall


def test_hanging_function_gives_its_last_result_and_then_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    permits = threading.Semaphore(1)
    reading = BoundedCall(permits.acquire)
    with monkeypatch.context() as patient:
        patient.setattr(bounded_call, "MAX_WAIT_S", 60.0)
        assert reading.call() is True
    assert (reading.call(), reading.is_hanging) == (True, False)
    monkeypatch.setattr(bounded_call, "MAX_RESULT_AGE_S", 0.0)
    assert (reading.call(), reading.is_hanging) == (None, True)
    permits.release()


def test_error_is_raised_in_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounded_call, "MAX_WAIT_S", 60.0)
    with pytest.raises(ZeroDivisionError):
        BoundedCall(lambda: 1 / 0).call()

"""Call a function that usually returns at once, but may hang, as on a dead disk or NFS server."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

MAX_WAIT_S = 0.1
MAX_RESULT_AGE_S = 30.0


class BoundedCall[T]:
    """Runs a function in a thread of its own, and never lets the caller wait long for it.

    The thread is a daemon, so that it cannot keep the process from exiting.
    """

    def __init__(self, function: Callable[[], T]) -> None:
        self._function = function
        self._requests = threading.Semaphore(0)
        self._idle = threading.Event()
        self._idle.set()
        self._called_at = 0.0
        self._outcome: tuple[float, T | None, Exception | None] = float("-inf"), None, None
        threading.Thread(target=self._serve, name="bounded-call", daemon=True).start()

    @property
    def is_hanging(self) -> bool:
        """True if the current call has not returned for MAX_RESULT_AGE_S."""
        return not self._idle.is_set() and time.monotonic() - self._called_at > MAX_RESULT_AGE_S

    def call(self) -> T | None:
        """Return the function's result, or raise its error. If the function is slow, use its
        previous outcome, or return None once that outcome is too old. Only the first call waits for
        a hanging function.
        """
        if self._idle.is_set():
            self._idle.clear()
            self._called_at = time.monotonic()
            self._requests.release()
            self._idle.wait(MAX_WAIT_S)
        started_at, result, error = self._outcome
        if time.monotonic() - started_at > MAX_RESULT_AGE_S:
            return None
        if error is not None:
            raise error
        return result

    def _serve(self) -> None:
        while True:
            self._requests.acquire()
            started_at = time.monotonic()
            try:
                self._outcome = started_at, self._function(), None
            except Exception as error:  # noqa: BLE001  # raised in the caller's thread
                self._outcome = started_at, None, error
            self._idle.set()

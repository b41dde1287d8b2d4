"""An epoll-based poller for the Raft transport."""

from __future__ import annotations

import os
import select
from collections.abc import Callable

from pysyncobj.poller import POLL_EVENT_TYPE

# The Raft thread's event loop: epoll, plus a wake-up from other threads.


READ: int = POLL_EVENT_TYPE.READ
WRITE: int = POLL_EVENT_TYPE.WRITE
ERROR: int = POLL_EVENT_TYPE.ERROR

ReadyCallback = Callable[[int, int], None]


class EpollPoller:
    """An epoll-based poller for the Raft thread's sockets, which other threads can wake.

    It replaces pysyncobj's poller, which invokes callbacks for closed descriptors. Set
    `skip_next_wait` if more work is pending and the next poll must not block.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._callbacks: dict[int, ReadyCallback] = {}
        self._wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._woken = False
        self.skip_next_wait = False
        self.subscribe(self._wakeup_fd, self._on_wake, READ)

    def subscribe(self, descriptor: int, callback: ReadyCallback, mask: int) -> None:
        """Watch a file descriptor for the events in `mask`, replacing any earlier subscription.

        `callback(descriptor, mask)` runs in the Raft thread.
        """
        events = select.EPOLLIN * bool(mask & READ) | select.EPOLLOUT * bool(mask & WRITE)
        if descriptor in self._callbacks:
            self._epoll.modify(descriptor, events)
        else:
            self._epoll.register(descriptor, events)
        self._callbacks[descriptor] = callback

    def unsubscribe(self, descriptor: int) -> None:
        """Stop watching a descriptor. Must be called before the descriptor is closed."""
        if self._callbacks.pop(descriptor, None) is not None:
            self._epoll.unregister(descriptor)

    def poll(self, timeout_s: float) -> None:
        """Wait for events and handle them."""
        wait_s = 0.0 if self.skip_next_wait else timeout_s
        self.skip_next_wait = False
        for descriptor, events in self._epoll.poll(wait_s):
            callback = self._callbacks.get(descriptor)
            if callback is not None:
                callback(descriptor, _to_event_mask(events))

    def wake(self) -> None:
        """Interrupt the current or next wait. Thread-safe."""
        if not self._woken:
            self._woken = True
            os.eventfd_write(self._wakeup_fd, 1)

    def close(self) -> None:
        """Close the epoll and wake-up descriptors."""
        self._epoll.close()
        os.close(self._wakeup_fd)

    def _on_wake(self, _descriptor: int, _mask: int) -> None:
        os.eventfd_read(self._wakeup_fd)
        self._woken = False


def _to_event_mask(events: int) -> int:
    broken = events & (select.EPOLLERR | select.EPOLLHUP)
    mask = READ * bool(events & select.EPOLLIN) | WRITE * bool(events & select.EPOLLOUT)
    # A broken socket reports its error on the next read or write.
    return mask | (READ | WRITE | ERROR if broken else 0)

"""A seeded network with delays, broken connections and partitions.

By default it behaves like TCP: each link is ordered, and messages are lost only with their
connection. If `unreliable`, it drops, duplicates and reorders single messages, which TCP never does
but Raft must survive.
"""

from __future__ import annotations

import hashlib
import heapq
import random
from dataclasses import dataclass, replace

from reconciler.raft.messages import decode_raft_message
from reconciler.raft.replication import is_reminder

ACK_TAG = b"\x05"  # the second byte of an encoded `Ack`
MAX_REMINDER_BYTES = 16
BULK_BYTES = 1000  # snapshots and long batches, which are likely to be stale if they arrive late


@dataclass(frozen=True, order=True)
class InFlightMessage:
    """A message in transit. `epochs` distinguishes it from messages of earlier incarnations of
    either end.
    """

    at_s: float
    sequence: int
    source: str
    target: str
    epochs: tuple[int, int]
    data: bytes


class SimNetwork:
    def __init__(self, rng: random.Random, *, unreliable: bool, slow_s: float) -> None:
        self._rng, self.unreliable, self._slow_s = rng, unreliable, slow_s
        self._in_flight: list[InFlightMessage] = []
        self._last_at: dict[tuple[str, str], float] = {}
        self._sequence = 0
        self.cut: set[tuple[str, str]] = set()  # partitioned (from, to) pairs, one per direction
        self.late_ack_rate = (
            0.0  # probability that an acknowledgement is seconds late on an unreliable network
        )
        self.digest = hashlib.sha256()
        self.delivered = 0

    def send(
        self, now_s: float, source: str, target: str, epochs: tuple[int, int], data: bytes
    ) -> None:
        """Queue a message for delivery. A message sent into a partition is lost."""
        if len(data) < MAX_REMINDER_BYTES and is_reminder(decode_raft_message(data)):
            self._send_reminder(InFlightMessage(now_s, 0, source, target, epochs, data))
            return
        copies = 1
        if self.unreliable:
            copies = self._rng.choices((0, 1, 2), (4, 90, 6))[0]
        for _ in range(copies):
            at_s = now_s + self._delay_s()
            late_rate = 0.01 if len(data) < BULK_BYTES else 0.2
            if data[1:2] == ACK_TAG:
                late_rate = max(late_rate, self.late_ack_rate)
            if self.unreliable and self._rng.random() < late_rate:
                at_s += self._rng.uniform(1.0, 8.0)  # late enough to span elections
            link = (source, target)
            if not self.unreliable:
                at_s = self._last_at[link] = max(at_s, self._last_at.get(link, 0.0))
            self._sequence += 1
            heapq.heappush(
                self._in_flight, InFlightMessage(at_s, self._sequence, source, target, epochs, data)
            )

    def _send_reminder(self, message: InFlightMessage) -> None:
        """Queue a reminder without a draw from `_rng`. It has no effect on an intact disk, so the
        seeds that are known to detect a mutant stay valid.
        """
        self._sequence += 1
        at_s = max(message.at_s, self._last_at.get((message.source, message.target), 0.0))
        if self.unreliable:
            at_s += self._sequence % 8  # late enough to span elections
        heapq.heappush(self._in_flight, replace(message, at_s=at_s, sequence=self._sequence))

    def pop_due(self, now_s: float) -> list[InFlightMessage]:
        """Remove and return the messages that have arrived by now, in order."""
        arrived = []
        while self._in_flight and self._in_flight[0].at_s <= now_s:
            message = heapq.heappop(self._in_flight)
            if (message.source, message.target) not in self.cut:
                arrived.append(message)
        return arrived

    def record_delivery(self, message: InFlightMessage) -> None:
        """Add a delivered message to the run's fingerprint."""
        self.delivered += 1
        self.digest.update(f"{message.source}>{message.target}".encode())
        self.digest.update(message.data)

    def heal(self) -> None:
        self.cut.clear()
        self.unreliable, self._slow_s, self.late_ack_rate = False, 0.0, 0.0

    def _delay_s(self) -> float:
        if self._slow_s and self._rng.random() < 0.3:
            return self._rng.uniform(0.02, self._slow_s)
        return self._rng.uniform(0.0005, 0.02)

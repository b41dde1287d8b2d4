"""What the observer has seen, and the questions that the invariants ask of it.

All times are those of `time.monotonic`.
"""

from __future__ import annotations

import itertools
import math
import re
from dataclasses import dataclass, field
from typing import Any, NamedTuple

REQUEST_TIMEOUT_S = 10
OUTAGE_SHARE = 0.1
OUTAGE_WINDOW_S = 30


class Request(NamedTuple):
    """A finished request. `status` is 0 without a response. A write stores `row`."""

    kind: str
    ingress: int
    row: str
    sent_at: float
    ended_at: float
    status: int
    body: dict[str, Any]

    @property
    def failed(self) -> bool:
        return self.status != 200


class Notification(NamedTuple):
    """A message about an alarm that has started."""

    received_at: float
    title: str
    alarm_ids: set[str]
    roots: list[dict[str, Any]]
    affected: tuple[str, ...] = ()

    @property
    def alarms(self) -> list[dict[str, Any]]:
        return [alarm for root in self.roots for alarm in (root, *root["so"])]

    def names(self, service: str) -> bool:
        """Return whether a service is among the things that fail or are affected."""
        texts = (alarm[key] for alarm in self.alarms for key in ("subject", "what", "who"))
        return any(service in re.findall(r"[\w-]+", text) for text in (*texts, *self.affected))


@dataclass
class Run:
    """One process that sends ticks."""

    role: str
    instance: str
    node: str
    first_tick: float
    last_tick: float


@dataclass
class Record:
    requests: list[Request] = field(default_factory=list)
    notifications: list[Notification] = field(default_factory=list)
    runs: dict[str, Run] = field(default_factory=dict)
    resolutions: list[tuple[float, str]] = field(default_factory=list)
    """When the end of each notification's alarm was announced."""

    def list_requests(self, start: float, end: float = math.inf, kind: str = "") -> list[Request]:
        """Return the finished requests that were sent in this period."""
        return [r for r in self.requests if start <= r.sent_at < end and kind in ("", r.kind)]

    def find_outage_start(self, start: float, now: float) -> float | None:
        """Return when the first request of the current outage was sent, or None without an outage.

        An outage lasts while over a tenth of one kind of request fail in every 30 s.
        """
        starts = []
        requests = self.list_requests(start, now - REQUEST_TIMEOUT_S)
        for kind in {request.kind for request in requests}:
            for count in itertools.count():
                end = now - REQUEST_TIMEOUT_S - count * OUTAGE_WINDOW_S
                window = [
                    r for r in requests if r.kind == kind and 0 < end - r.sent_at <= OUTAGE_WINDOW_S
                ]
                failed = [request.sent_at for request in window if request.failed]
                if len(failed) <= OUTAGE_SHARE * len(window):
                    break
                starts.append(min(failed))
        return min(starts, default=None)

    def list_acknowledged_rows(self, volume: str, start: float, end: float) -> set[str]:
        """Return the rows whose write began and succeeded within this period."""
        requests = self.list_requests(start, end, volume)
        return {r.row for r in requests if not r.failed and r.ended_at <= end}

    def list_runs(self, role: str, since: float) -> list[Run]:
        """Return the processes of a role that were still running at `since`, or started later."""
        return [r for r in list(self.runs.values()) if r.role == role and r.last_tick >= since]

    def list_overlaps(self, role: str, since: float) -> list[tuple[Run, Run]]:
        """Return the pairs of processes of a role that ran at the same time."""
        runs = sorted(self.list_runs(role, since), key=lambda run: run.first_tick)
        return [(a, b) for a, b in itertools.combinations(runs, 2) if b.first_tick < a.last_tick]

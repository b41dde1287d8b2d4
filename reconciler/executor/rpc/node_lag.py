"""The lag that the leader derives from a node's reports, for placement and alarms."""

from __future__ import annotations

import msgspec


class NodeLag(msgspec.Struct, frozen=True):
    """A lasting delay of a node's Raft log or, unless `is_log`, only of its ingress."""

    is_log: bool
    since_ms: int

    @property
    def description(self) -> str:
        if self.is_log:
            return "it is not receiving the replicated log"
        return "its ingress is not applying new routes"

"""The statuses and kinds that stored records share with API responses.

`mill status` imports this module, so it imports no other part of mill.
"""

from __future__ import annotations

from typing import Literal

import msgspec

NodeStatus = Literal["ready", "draining", "down"]
StopCause = Literal["exit", "signal", "timeout", "kill"]
"""What ended a stopped container: its own exit, the unhandled stop signal, SIGKILL after its stop
timeout, or an earlier SIGKILL from elsewhere.
"""
AllocStatus = Literal[
    "pending", "pulling", "starting", "running", "healthy", "stopping", "stopped", "failed", "lost"
]
DeployOutcome = Literal[
    "running", "rolling_back", "deployed", "rolled_back", "rollback_failed", "cancelled"
]
WatchResult = Literal["running", "passed", "failed", "interrupted"]
ChangeAction = Literal["create", "update", "remove", "unchanged"]
OriginKind = Literal["git", "manual", "rollback", "scale", "restart", "watch"]
RunCause = Literal["manual", "schedule", "deploy"]
SourceStatus = Literal[
    "synced", "deploying", "failing", "unreachable", "waiting", "held", "suspended", "gated"
]
GateKind = Literal["checks", "after", "window", "approval"]
ChangeKind = Literal[
    "deploy", "rollback", "restart", "scale", "removal", "restore", "secret", "drain", "node"
]
ChangeStatus = Literal["running", "done", "failed"]


class DeployedCommit(msgspec.Struct, frozen=True, kw_only=True):
    """A commit, and the id and start time of the deploy that brought it."""

    source: str
    commit: str
    subject: str
    author: str
    deploy: str
    at: str

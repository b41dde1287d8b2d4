"""Convert between obstacles and a source's status, an error, or a deploy's failure. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from reconciler.errors import Conflict, Malformed, MillError, NotFound, Unprocessable
from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployFailure, Obstacle, ObstacleKind, SourceStatus
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.plan.diff import OwnershipConflictError
from reconciler.plan.obstacle_json import ObstacleRow
from reconciler.plan.releases.hotfix_changes import list_hotfix_obstacles, list_missing_hotfixes
from reconciler.plan.releases.obstacles import describe_failed_deploy, make_unsafe_obstacle


class CommitBlockedError(Unprocessable):
    """Admission has refused a commit because of `obstacles` (422)."""

    problem_type = "commit-blocked"

    def __init__(self, obstacles: Sequence[Obstacle]) -> None:
        super().__init__(obstacles[0].text, hint=_format_advice(obstacles[0]))
        self.obstacles = obstacles


class VersionAlreadyRolledBackError(CommitBlockedError):
    """The commit has a version or a secret that has failed or was cancelled (422)."""

    problem_type = "rolled-back-before"


class HotfixWouldBeLostError(CommitBlockedError):
    """The commit removes workloads that have manual changes (409)."""

    problem_type = "hotfix-lost"
    status = Conflict.status


class HotfixWouldBeUndoneError(CommitBlockedError):
    """The commit lacks the changes of a hotfix that it may not replace (409)."""

    problem_type = "hotfix-undone"
    status = Conflict.status


class ObstacleEffect(NamedTuple):
    """What a commit's first obstacle does to its source.

    `retry` says when the source tries again by itself. `prefix` follows the commit in the status.
    """

    status: SourceStatus
    retry: Literal["never", "poll", "backoff"]
    prefix: str = ""
    error: type[CommitBlockedError] = CommitBlockedError


_GATED = ObstacleEffect("gated", "poll", "is waiting")
_REFUSED = "is not deployed"
EFFECTS: dict[ObstacleKind, ObstacleEffect] = {
    "suspended": ObstacleEffect("suspended", "poll"),
    "hold": ObstacleEffect("held", "backoff"),
    "empty": ObstacleEffect("held", "never"),
    "removal": ObstacleEffect("held", "never", _REFUSED, HotfixWouldBeLostError),
    "failed": ObstacleEffect("failing", "never"),
    "cancelled": ObstacleEffect("failing", "never"),
    "repeat": ObstacleEffect("failing", "never", _REFUSED, VersionAlreadyRolledBackError),
    "hotfix": ObstacleEffect("held", "never", _REFUSED, HotfixWouldBeUndoneError),
    "checks": _GATED,
    "after": _GATED,
    "window": _GATED,
    "approval": _GATED,
    "invalid": ObstacleEffect("failing", "backoff"),
    "unreachable": ObstacleEffect("unreachable", "backoff"),
    "busy": ObstacleEffect("waiting", "poll"),
    "outage": ObstacleEffect("waiting", "backoff"),
}

_SKIP_GATES = "to deploy it now, and skip every gate, run"
_CHOICES = {
    "suspended": ("", "to deploy commits again, run"),
    "hold": ("", "to end the hold, and deploy the head of the branch as it is, run"),
    "empty": ("push a commit that has the manifests", "to remove all those services, run"),
    "removal": ("push a commit that keeps {names}", "to remove {names} with those changes, run"),
    "unsafe": (
        "push that change",
        "to deploy the commit as it is, and leave {names} without that data, run",
    ),
    "failed": ("push a fix", "if the cause was outside the commit, try it again with"),
    "cancelled": ("push another commit", "to deploy the cancelled commit after all, run"),
    "repeat": ("push a fix", "to try the same change again, run"),
    "hotfix": ("", "to resolve it, and lose whatever the commit lacks of it, run"),
    "checks": ("wait for the checks, or push a fix", _SKIP_GATES),
    "after": ("wait for that stage, or push a fix", _SKIP_GATES),
    "window": ("wait for the window", _SKIP_GATES),
    "approval": ("", "to approve it, run"),
}
"""The `fix` and the `effect` of each kind of ObstacleRow that has a command."""
_CONFIRMED_KINDS = ("empty", "removal", "repeat")
"""The status of a source and the error of a sync state the choices of these obstacles."""


def is_only_delayed(obstacles: Sequence[Obstacle]) -> bool:
    """Return True if a commit's deploy has neither started nor been refused."""
    is_waiting = obstacles and EFFECTS[obstacles[0].kind].status in ("gated", "waiting")
    return bool(is_waiting) and not obstacles[0].deploy


def _format_advice(obstacle: Obstacle) -> str:
    is_confirmed = obstacle.kind in _CONFIRMED_KINDS
    return _build_obstacle_row(obstacle).describe_choices() if is_confirmed else ""


def describe_obstacles(obstacles: Sequence[Obstacle]) -> str:
    """Describe the first obstacle with its advice, or else all obstacles with the same effect."""
    first = obstacles[0]
    if advice := _format_advice(first):
        return f"{first.text}; {advice}"
    return "; ".join(
        f"{item.text}: {item.command}" if item.kind == "hotfix" and item.command else item.text
        for item in obstacles
        if EFFECTS[item.kind] is EFFECTS[first.kind]
    )


def build_obstacle_rows(obstacles: Sequence[Obstacle]) -> tuple[ObstacleRow, ...]:
    return tuple(map(_build_obstacle_row, obstacles))


def _build_obstacle_row(obstacle: Obstacle) -> ObstacleRow:
    kind = "unsafe" if obstacle.is_unsafe else obstacle.kind
    fix, effect = _CHOICES.get(kind, ("", "")) if obstacle.command else ("", "")
    names = ", ".join(obstacle.workloads)
    return ObstacleRow(
        kind,
        format_stored_reason_for_display(obstacle.text),
        obstacle.command,
        obstacle.workloads,
        obstacle.deploy,
        fix.format(names=names),
        effect.format(names=names),
    )


def make_failure_of_blocked_deploy(obstacles: Sequence[Obstacle]) -> DeployFailure:
    """Return the failure that ends a deploy whose built images have shown these obstacles."""
    # An external cause keeps a held commit out of quarantine, also under an older leader.
    holds = [item for item in obstacles if EFFECTS[item.kind].status == "held"]
    kind = (holds or obstacles)[0].kind
    return DeployFailure(
        reason=describe_obstacles(holds or obstacles),
        cancelled=kind != "hold",
        has_external_cause=bool(holds),
        is_held_by_hotfix=kind == "hotfix",
    )


def list_obstacles_of_deploy(state: State, deploy_id: str) -> list[Obstacle]:
    """Return the obstacle that a commit's finished deploy has met, or none if it has succeeded."""
    deploy = state.deploys.get(deploy_id)
    if deploy is None:
        return [Obstacle("outage", f"deploy {deploy_id} is no longer in the history")]
    failure = None if deploy.is_reverted else deploy.failure
    if deploy.outcome == "deployed" and not deploy.is_reverted:
        return []
    if failure and failure.is_held_by_hotfix:
        held = list_hotfix_obstacles(state, list_missing_hotfixes(deploy, "hold"))
        return held or [Obstacle("hotfix", failure.reason)]
    if failure and failure.unsafe:
        return [make_unsafe_obstacle(failure.reason, failure.unsafe)]
    if failure and failure.has_external_cause:
        return [Obstacle("outage", failure.reason, deploy=deploy.id)]
    return [describe_failed_deploy(deploy)]


def list_obstacles_of_error(error: MillError) -> list[Obstacle]:
    """Classify an admission error: a conflict may clear, and an invalid manifest will not."""
    if isinstance(error, CommitBlockedError):
        return list(error.obstacles)
    if isinstance(error, InvalidManifestError):
        lines = [
            f"{p.location}: {p.message}" + (f"; {p.hint}" if p.hint else "") for p in error.problems
        ]
        more = [f"and {error.omitted} more"] if error.omitted else []
        return [Obstacle("invalid", "\n".join(lines + more))]
    text = format_error_with_hint(error)
    if isinstance(error, OwnershipConflictError):  # waiting will not resolve this conflict
        return [Obstacle("invalid", text)]
    if error.status == Conflict.status:
        return [Obstacle("busy", text)]
    if isinstance(error, Unprocessable | Malformed | NotFound) or error.status == 403:
        return [Obstacle("invalid", text)]
    return [Obstacle("outage", text)]


def format_error_with_hint(error: MillError) -> str:
    """Format an error and its hint on one line, for a source's `reason`."""
    return f"{error}; {error.hint}" if error.hint else str(error)

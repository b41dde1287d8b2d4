"""The JSON form of a plan, as `/v1/plan` returns it. The CLI imports this module, so it must have
no heavy imports.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec import UNSET, UnsetType

from reconciler.fsm.state_records import (
    AlarmChange,
    Allocation,
    ChangeAction,
    FieldChange,
    ReplicaSlot,
)
from reconciler.plan.obstacle_json import ObstacleRow

if TYPE_CHECKING:
    from reconciler.plan.diff import ServiceDiff
    from reconciler.plan.rollout_strategy import StrategyChoice


class Placement(msgspec.Struct, frozen=True):
    """The node of a replica. `kept` is true if it already runs there and stays untouched."""

    node: str
    kept: bool


class ServicePlan(msgspec.Struct, frozen=True):
    """The planned change to a service, and the reason for its strategy. `image` includes the
    digest."""

    name: str
    action: ChangeAction
    changes: tuple[FieldChange, ...]
    strategy: str
    reason: str
    image: str
    placements: tuple[Placement, ...]


class TaskPlan(msgspec.Struct, frozen=True):
    """The planned change to a task, as the API shows it.

    `run` says whether the deploy runs the task `before` or `after` its services start, and `node`
    says where.
    """

    name: str
    action: ChangeAction
    changes: tuple[FieldChange, ...]
    image: str
    run: str = ""
    node: str = ""
    schedule: str = ""


class LogExportPlan(msgspec.Struct, frozen=True):
    """The planned change to a `log_export` block. Unchanged blocks are omitted."""

    name: str
    action: ChangeAction
    changes: tuple[FieldChange, ...] = ()


class AlarmPlan(msgspec.Struct, frozen=True):
    """The planned change to an alarm block. Unchanged blocks are omitted."""

    name: str
    action: ChangeAction


class SecretPlan(msgspec.Struct, frozen=True):
    """A declared secret that a deploy creates or gives a new value. The value is never shown.

    `restarts` lists the services that get new containers for it. `unconfirmed` means that only the
    encrypted entry is known to differ, so the value may have changed.
    """

    name: str
    action: ChangeAction
    restarts: tuple[str, ...] | UnsetType = UNSET
    unconfirmed: bool | UnsetType = UNSET


class RolledBackPlan(msgspec.Struct, frozen=True):
    """A version of a `workload` or `secret` in a commit that `deploy` has rolled back before.

    With `needs_retry`, the source does not deploy the commit unless a user retries it.
    """

    name: str
    kind: str
    deploy: str
    reason: str
    needs_retry: bool


class PlanView(msgspec.Struct, frozen=True):
    """The API form of a whole deploy plan: its changes to services, tasks and alarms, and its
    warnings.

    Services are sorted by name, with removals last.
    """

    services: tuple[ServicePlan, ...]
    warnings: tuple[str, ...] = ()
    tasks: tuple[TaskPlan, ...] = ()
    alarms: tuple[AlarmPlan, ...] | UnsetType = UNSET
    secrets: tuple[SecretPlan, ...] | UnsetType = UNSET
    rolled_back: tuple[RolledBackPlan, ...] | UnsetType = UNSET
    release: str | UnsetType = UNSET
    """For a source's commit, the id of the live release that the plan starts from."""
    ends_hold: bool | UnsetType = UNSET
    """True if the commit describes what its held source runs, and so needs no resume."""
    takeovers: tuple[str, ...] | UnsetType = UNSET
    log_exports: tuple[LogExportPlan, ...] | UnsetType = UNSET
    hotfix_warnings: tuple[str, ...] | UnsetType = UNSET
    obstacles: tuple[ObstacleRow, ...] | UnsetType = UNSET


def build_plan_view(
    diffs: Iterable[ServiceDiff],
    slots: Mapping[str, tuple[ReplicaSlot, ...]],
    live: Mapping[str, tuple[Allocation, ...]],
    choices: Mapping[str, StrategyChoice],
    warnings: tuple[str, ...],
    tasks: tuple[TaskPlan, ...] = (),
    alarms: tuple[AlarmChange, ...] = (),
    log_exports: tuple[LogExportPlan, ...] = (),
) -> PlanView:
    """Build the view of a plan from its diffs, slots and strategy choices. `live` holds the current
    allocations.
    """
    return PlanView(
        tuple(
            _build_service_plan(
                diff, slots.get(diff.service, ()), live.get(diff.service, ()), choices[diff.service]
            )
            for diff in diffs
        ),
        warnings,
        tasks,
        tuple(AlarmPlan(alarm.alarm, alarm.action) for alarm in alarms) or UNSET,
        log_exports=log_exports or UNSET,
    )


def _build_service_plan(
    diff: ServiceDiff,
    slots: tuple[ReplicaSlot, ...],
    live: tuple[Allocation, ...],
    choice: StrategyChoice,
) -> ServicePlan:
    spec = diff.spec or diff.old
    if diff.action == "unchanged":
        placements = tuple(Placement(alloc.node, kept=True) for alloc in live)
    else:
        placements = tuple(Placement(slot.node, kept=bool(slot.keep)) for slot in slots)
    return ServicePlan(
        name=diff.service,
        action=diff.action,
        changes=diff.changes,
        strategy=choice.strategy,
        reason=choice.reason,
        image=format_pinned_image(spec.image, diff.digest) if spec else "",
        placements=placements,
    )


def format_pinned_image(image: str, digest: str) -> str:
    """Return an image reference with its digest: `HOST/NAME:TAG@sha256:…`."""
    return image if not digest or "@" in image else f"{image}@{digest}"

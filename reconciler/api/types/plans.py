"""The response type of plans."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from reconciler.api.types.answers import ApiResponse
from reconciler.plan.plan_json import AlarmPlan, SecretPlan, ServicePlan, TaskPlan


class DeployPlanResponse(ApiResponse, frozen=True, kw_only=True):
    """The response of `POST /v1/plan`: the changes that a deploy would make."""

    services: tuple[ServicePlan, ...]
    warnings: tuple[str, ...]
    tasks: tuple[TaskPlan, ...] = ()
    alarms: tuple[AlarmPlan, ...] | UnsetType = UNSET
    secrets: tuple[SecretPlan, ...] | UnsetType = UNSET


# Earlier names, which scripts may import.
PlanAnswer = DeployPlanResponse

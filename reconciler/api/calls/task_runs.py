"""The API calls for starting and stopping runs."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.rows import TaskRunResponse
from reconciler.executor.requests import StartTaskRunRequest


class StartTaskRun(Call[TaskRunResponse], frozen=True):
    """Run a task, or a command in a service's image or any other image."""

    route = Route(
        "POST",
        "/v1/tasks/spawn",
        role="deploy",
        status=201,
        checks_service_scope=True,
        idempotent=True,
    )
    body: StartTaskRunRequest


class StopTaskRun(Call[TaskRunResponse], frozen=True):
    """Stop a run."""

    route = Route("DELETE", "/v1/tasks/{id}", role="deploy", checks_service_scope=True)
    id: str

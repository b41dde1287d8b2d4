"""The API calls for reading tasks and their runs."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, ProjectParam, Query, Route
from reconciler.api.types.rows import TaskList, TaskResponse, TaskRunResponse


class ListTasks(Call[TaskList], frozen=True):
    """List tasks with their schedules and runs."""

    route = Route("GET", "/v1/tasks", role="read")
    project: ProjectParam = ""


class ShowTaskOrRun(Call[TaskResponse | TaskRunResponse], frozen=True):
    """Get a task with its runs, or a run by its ID."""

    route = Route("GET", "/v1/tasks/{id}", role="read")
    id: str
    wait: Annotated[str, Query("Wait up to this long for the run to finish", is_duration=True)] = ""


class PauseTaskSchedule(Call[TaskResponse], frozen=True):
    """Pause a task's schedule."""

    route = Route("POST", "/v1/tasks/{id}/pause", role="deploy", checks_service_scope=True)
    id: str
    reason: Annotated[str, Query("Reason for the pause, shown with the task")] = ""


class ResumeTaskSchedule(Call[TaskResponse], frozen=True):
    """Resume a task's schedule."""

    route = Route("POST", "/v1/tasks/{id}/resume", role="deploy", checks_service_scope=True)
    id: str

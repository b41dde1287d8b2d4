"""List the live services and the tasks alike, for checks that treat them the same. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from reconciler.fsm.state import State
from reconciler.language.spec import Workload


class RunningWorkload(NamedTuple):
    """A live service or a task, with the deploy that last changed it."""

    spec: Workload
    owner: str
    digest: str
    deploy: str


def iter_running_workloads(state: State) -> Iterator[RunningWorkload]:
    for name, service in state.services.items():
        if live := state.live_revision(name):
            spec = state.spec_of_revision(live)
            yield RunningWorkload(spec, service.owner, live.digest, live.deploy)
    for task in state.tasks.values():
        if task_spec := state.task_specs.get(task.spec_hash):
            yield RunningWorkload(task_spec, task.owner, task.digest, task.deploy)

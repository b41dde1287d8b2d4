from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, TaskChange
from reconciler.language.spec import TaskSpec, encode_canonical_spec, spec_hash
from tests.fsm.machine import FsmDriver


def make_task(name: str = "migrate", **fields: object) -> TaskSpec:
    return TaskSpec(**{"name": name, "image": f"registry/{name}:v1", **fields})


def store_task_spec(machine: FsmDriver, spec: TaskSpec) -> str:
    key = spec_hash(spec)
    assert not machine.submit(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec), kind="task"))
    return key


def start_task_deploy(machine: FsmDriver, *specs: TaskSpec, remove: tuple[str, ...] = ()) -> str:
    """Start a deploy of only these tasks, and return its id."""
    changes = []
    for spec in specs:
        existing = machine.state.tasks.get(spec.name)
        revision = existing.revision if existing else 0
        changes.append(
            TaskChange(
                task=spec.name,
                action="update" if existing else "create",
                spec_hash=store_task_spec(machine, spec),
                digest="sha256:1",
                from_revision=revision,
                to_revision=revision + 1,
                run=spec.run,
                node="node-1" if spec.run else "",
            )
        )
    changes += [
        TaskChange(task=name, action="remove", from_revision=machine.state.tasks[name].revision)
        for name in remove
    ]
    rejection = machine.submit(
        c.StartDeploy(changes=(), tasks=tuple(changes), origin=DeployTrigger(), budget_ms=60_000)
    )
    assert not rejection, rejection
    return machine.state.active_deploy


def deploy_tasks(machine: FsmDriver, *specs: TaskSpec, remove: tuple[str, ...] = ()) -> None:
    deploy = start_task_deploy(machine, *specs, remove=remove)
    assert not machine.submit(c.CommitDeploy(deploy))
    assert not machine.submit(c.ConfirmDeployRoutes(deploy))
    assert not machine.submit(c.FinishDeploy(deploy))


def start_run(machine: FsmDriver, spec: TaskSpec, run_id: str, **fields: object) -> str:
    """Submit a StartRun, and return the reason for its rejection or ""."""
    return machine.submit(
        c.StartRun(
            **{
                "run": run_id,
                "name": spec.name,
                "spec_hash": spec_hash(spec),
                "digest": "sha256:1",
                "node": "node-1",
                **fields,
            }
        )
    )

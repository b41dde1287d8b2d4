from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, TaskChange
from reconciler.language.spec import TaskSpec, encode_canonical_spec, spec_hash
from tests.plan.cluster import PlanningCluster


def start_task_deploy(
    cluster: PlanningCluster, spec: TaskSpec, origin: DeployTrigger | None = None
) -> str:
    task = cluster.state.tasks.get(spec.name)
    revision = task.revision if task else 0
    cluster.submit(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec), kind="task"))
    change = TaskChange(
        task=spec.name,
        action="update" if task else "create",
        run=spec.run,
        spec_hash=spec_hash(spec),
        from_revision=revision,
        to_revision=revision + 1,
    )
    return cluster.submit(
        c.StartDeploy(
            changes=(), tasks=(change,), origin=origin or DeployTrigger(), budget_ms=60_000
        )
    ).active_deploy


def deploy_task(cluster: PlanningCluster, spec: TaskSpec) -> None:
    deploy = start_task_deploy(cluster, spec)
    for command in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        cluster.submit(command(deploy))


def start_run(
    cluster: PlanningCluster, spec: TaskSpec, cause: str = "schedule", deploy: str = ""
) -> str:
    run = f"{spec.name}-{cluster.state.index}"
    cluster.submit(
        c.StartRun(
            run=run,
            name=spec.name,
            spec_hash=spec_hash(spec),
            digest="",
            node="node-1",
            cause=cause,
            deploy=deploy,
        )
    )
    return run


def end_run(cluster: PlanningCluster, run: str, exit_code: int) -> None:
    cluster.submit(
        c.SetRunStatus(
            run=run,
            status="failed" if exit_code else "stopped",
            was="pending",
            exit_code=exit_code,
            reason=f"exited with code {exit_code}",
        )
    )


TASK = TaskSpec(name="job", image="job:v1", schedule="0 3 * * *")

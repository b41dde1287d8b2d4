"""Reverting a watched deploy: the effects on its services, tasks and source."""

from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    DeployFailure,
    DeployTrigger,
    ReplicaSlot,
    ServiceChange,
    Source,
    TaskChange,
)
from reconciler.language.spec import Route, encode_canonical_spec, spec_hash
from reconciler.plan.watch.revert_plan import plan_deploy_revert
from reconciler.plan.watch.standbys import list_standbys
from tests.fsm.machine import FsmDriver, make_cluster, make_service
from tests.fsm.task_specs import deploy_tasks, make_task, store_task_spec

BAD_COMMIT = "b" * 40


def make_watched_deploy() -> tuple[FsmDriver, str]:
    """Return a cluster and the id of a watched deploy of BAD_COMMIT, which changed `web`, added
    `new` and removed `old`.
    """
    machine = make_cluster()
    assert not machine.submit(c.PutSource(Source(name="repo", url="/x", applied="a" * 40)))
    routes = (Route(host="web"),)
    deploy_tasks(machine, make_task("clean", schedule="0 3 * * *"))
    machine.deploy(
        make_service("web", routes=routes), make_service("old", routes=(Route(host="old"),))
    )
    changes = []
    for spec in (make_service("web", user="7", routes=routes), make_service("new")):
        key = spec_hash(spec)
        assert not machine.submit(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec)))
        live = 1 if spec.name == "web" else 0
        changes.append(
            ServiceChange(
                service=spec.name,
                action="update" if live else "create",
                spec_hash=key,
                digest="sha256:" + key,
                from_revision=live,
                to_revision=live + 1,
                strategy="surge",
                slots=(ReplicaSlot("node-1"),),
                watch_ms=60_000 if live else 0,
            )
        )
    tasks = tuple(
        TaskChange(
            task=spec.name,
            action="update" if revision else "create",
            digest="sha256:2",
            spec_hash=store_task_spec(machine, spec),
            from_revision=revision,
            to_revision=revision + 1,
        )
        for spec, revision in (
            (make_task("clean", schedule="0 4 * * *"), 1),
            (make_task("extra"), 0),
        )
    )
    changes.append(ServiceChange(service="old", action="remove", from_revision=1, watch_ms=60_000))
    assert not machine.submit(
        c.StartDeploy(
            changes=tuple(changes),
            tasks=tasks,
            budget_ms=1,
            origin=DeployTrigger(kind="git", source="repo", commit=BAD_COMMIT),
        )
    )
    deploy = machine.state.active_deploy
    for alloc in machine.schedule_allocs(deploy):
        machine.advance_alloc(alloc, "starting", "running", "healthy")
    for command in (c.CommitDeploy(deploy), c.ConfirmDeployRoutes(deploy), c.FinishDeploy(deploy)):
        assert not machine.submit(command)
    return machine, deploy


def test_revert_restores_changed_and_removed_services_in_one_entry() -> None:
    machine, failed = make_watched_deploy()
    vips = {service.name: service.vip for service in machine.state.deploys[failed].before}
    healthy_ids = {
        alloc.id for alloc in list_standbys(machine.state, machine.state.deploys[failed])
    }
    assert len(healthy_ids) == 2
    assert not machine.submit(
        c.RevertDeploy(
            failed,
            plan_deploy_revert(machine.state, machine.state.deploys[failed], healthy_ids),
            DeployFailure(reason="web fell", service="web"),
        )
    )
    assert {name: s.vip for name, s in machine.state.services.items()} == vips
    assert {a.id for a in machine.state.allocations.values() if a.live} == healthy_ids
    assert {a.service for a in machine.state.allocations.values() if a.status == "stopping"} == {
        "web",
        "new",
    }


def test_revert_restores_previous_tasks() -> None:
    machine, failed = make_watched_deploy()
    assert sorted(machine.state.tasks) == ["clean", "extra"]
    assert not machine.submit(
        c.RevertDeploy(
            failed,
            plan_deploy_revert(machine.state, machine.state.deploys[failed], ()),
            DeployFailure(reason="web fell", service="web"),
        )
    )
    (clean,) = machine.state.tasks.values()
    assert (clean.revision, machine.state.task_specs[clean.spec_hash].schedule) == (3, "0 3 * * *")


def test_revert_fails_source_and_quarantines_commit() -> None:
    machine, failed = make_watched_deploy()
    assert not machine.submit(
        c.RecordSourcePoll(name="repo", status="synced", head=BAD_COMMIT, applied=BAD_COMMIT)
    )
    assert not machine.submit(
        c.RevertDeploy(
            failed,
            plan_deploy_revert(machine.state, machine.state.deploys[failed], ()),
            DeployFailure(reason="web fell", service="web"),
        )
    )
    source = machine.state.sources["repo"]
    assert (source.status, source.quarantined, source.applied) == ("failing", (BAD_COMMIT,), "")
    assert source.reason == f"bbbbbbb was taken back by {machine.state.active_deploy}: web fell"
    late_observation = c.RecordSourcePoll(
        name="repo", status="synced", head=BAD_COMMIT, applied=BAD_COMMIT
    )
    assert "was rolled back by" in machine.submit(late_observation)
    assert machine.state.sources["repo"] == source


def test_trim_keeps_deploy_while_it_is_watched() -> None:
    machine, failed = make_watched_deploy()
    for number in range(25):
        assert not machine.submit(
            c.StartDeploy(changes=(), origin=DeployTrigger(), budget_ms=1, key=str(number))
        )
        assert not machine.submit(c.FinishDeploy(machine.state.active_deploy))
    assert machine.state.oldest_watched_deploy_id == failed
    assert not machine.submit(c.Trim(machine.now_ms + 1))
    assert len(machine.state.deploys) == 21
    assert failed in machine.state.deploys

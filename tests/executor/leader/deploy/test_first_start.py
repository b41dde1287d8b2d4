"""A first start on a new volume gets time, and mill warns about one that was interrupted."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.events import DeployFailedEvent, DeployWarningEvent
from reconciler.fsm.state_records import DeployFailure
from reconciler.language.spec import ServiceSpec, Volume
from reconciler.plan.backups.unprotected_volumes import find_unprotected_volumes
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import DesiredService
from tests.executor.world import ExecutorCluster, service, task, virtual_time_world

DATA = (Volume(name="data", path="/data", size_bytes=1 << 20),)


def database(tag: str = "ok") -> ServiceSpec:
    return service("db", tag, volumes=DATA, strategy="recreate")


def read_warnings(w: ExecutorCluster, deploy: str) -> str:
    events = [event.data for event in w.ledger.state.deploy_events[deploy]]
    return "\n".join(data.message for data in events if isinstance(data, DeployWarningEvent))


def plan_warnings(w: ExecutorCluster) -> str:
    plan = make_deploy_plan([DesiredService(database(), "sha256:" + "0" * 64)], w.ledger.state)
    return "\n".join(plan.warnings)


async def start_slowly(w: ExecutorCluster, spec: ServiceSpec, **options: object) -> str:
    """Start a deploy whose container fails its checks until `failing_probes` is cleared."""
    w.nodes["node-1"].runtime.failing_probes.add(spec.name)
    deploy = await w.deploy(spec, **options)
    await w.until(lambda state: any(a.status == "running" for a in state.allocs_of_deploy(deploy)))
    return deploy


@pytest.mark.parametrize("has_task", [False, True])
async def test_only_the_first_start_outlasts_the_deadline(tmp_path: Path, has_task: bool) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        prepare = task("prepare", volumes=DATA, run="before")
        first = await start_slowly(w, database(), tasks=(prepare,) * has_task)
        await asyncio.sleep(10)
        hints = [volume.hint for volume in find_unprotected_volumes(w.ledger.state, 0)]
        assert "volume delete" not in str(hints)
        w.nodes["node-1"].runtime.failing_probes.clear()
        assert (await w.has_ended(first)).outcome == "deployed"
        assert "not healthy after 2 s. Its volume data is new, so it gets 20 s" in read_warnings(
            w, first
        )
        assert "incomplete" not in read_warnings(w, first) + plan_warnings(w)

        second = await w.has_ended(await w.deploy(database("sick")))
        assert "not healthy within 2 s" in second.failure.reason
        assert "incomplete" not in read_warnings(w, second.id)
        assert w.ledger.state.deploy_events[second.id][-1].data.volumes == ()


@pytest.mark.parametrize("cause", ["sick", "exits", "cancelled", "other service"])
async def test_interrupted_first_start_is_named_until_a_deploy_succeeds(
    tmp_path: Path, cause: str
) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        if cause == "cancelled":
            first = await start_slowly(w, database())
            await w.ledger.propose_command(
                c.RollBackDeploy(first, DeployFailure(reason="cancelled", cancelled=True))
            )
        elif cause == "other service":
            first = await w.deploy(database("sick"), service("web", "sick"))
        else:
            first = await w.deploy(database(cause))
        await w.has_ended(first)
        w.nodes["node-1"].runtime.failing_probes.clear()
        assert "data may be incomplete" in read_warnings(w, first)
        assert "mill volume delete data" in read_warnings(w, first)
        end = w.ledger.state.deploy_events[first][-1].data
        assert isinstance(end, DeployFailedEvent)
        assert end.volumes == ("data",)

        await w.has_ended(await w.deploy(database(), service("web", "sick")))
        assert "data may be incomplete" in plan_warnings(w)
        assert "volume delete" not in plan_warnings(w)
        third = await w.has_ended(await w.deploy(database()))
        assert third.outcome == "deployed"
        assert "data may be incomplete" in read_warnings(w, third.id)
        assert "incomplete" not in plan_warnings(w)


async def test_finished_or_deleted_volume_is_not_called_incomplete(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        await w.has_ended(await w.deploy(database("exits")))
        await w.ledger.propose_command(c.DeleteVolume("data"))
        assert "incomplete" not in plan_warnings(w)
        failed = await w.has_ended(await w.deploy(database(), service("web", "sick")))
        assert "incomplete" not in read_warnings(w, failed.id) + plan_warnings(w)
        assert w.ledger.state.deploy_events[failed.id][-1].data.volumes == ("data",)


async def test_crash_that_the_deploy_retries_is_named(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        w.nodes["node-1"].runtime.failing_starts["db"] = 1
        deploy = await w.has_ended(await w.deploy(database(), service("web", depends_on=("db",))))
        assert deploy.outcome == "deployed"
        assert "data may be incomplete" in read_warnings(w, deploy.id)

"""Workloads with CDI names run on the nodes that report them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.executor.leader.nodes.device_inventory import NodeDeviceRecorder
from reconciler.language.spec import Device
from reconciler.plan.placement_constraints import NoEligibleNodeError, check_placement_constraints
from tests.executor.leader.helpers import start_planned_deploy
from tests.executor.world import service, virtual_time_world

GPU = "example.com/gpu=0"
SPEC = service("web", replicas=2, devices=(Device(GPU, GPU, cdi=True),))


async def test_service_runs_only_where_its_device_is_reported(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w, asyncio.timeout(120):
        with pytest.raises(NoEligibleNodeError, match=f"no node matches devices = .*{GPU}"):
            check_placement_constraints([SPEC], w.ledger.state)
        recorder = asyncio.create_task(NodeDeviceRecorder(w.ledger, w.links).run(1))
        w.nodes["node-3"].cdi_devices = (GPU,)
        await w.ledger.wait_until(lambda state: state.eligible_nodes(SPEC) == {"node-3"})
        await w.has_ended(await start_planned_deploy(w, SPEC))
        assert [a.node for a in w.ledger.state.active_allocs_of_service("web")] == ["node-3"] * 2
        w.nodes["node-3"].cdi_devices = ()
        await w.ledger.wait_until(lambda state: not state.eligible_nodes(SPEC))
        recorder.cancel()

"""During a shutdown, a singleton keeps its lease only if no other member could replace it."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.alloc_supervisor import lease_path_for
from reconciler.executor.agent.singleton_lease import read_lease_expiry, write_lease_expiry
from reconciler.executor.agent.start_request_store import save_start_request
from reconciler.executor.containerd import containers
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.containers import create_and_start
from reconciler.executor.containerd.daemon import DaemonPaths
from reconciler.machine.teardown import FENCE_NOTICE_S, stop_in_waves
from reconciler.node.config import NodeConfig
from tests.executor.agent.helpers import INSTANCE
from tests.executor.containerd.conftest import ContainerSpecFactory, is_process_alive, read_file
from tests.node.node_config import config  # noqa: F401
from tests.support.wait import wait_until

pytestmark = pytest.mark.containers

JOB_TIMEOUT_S = 3600.0


@pytest.mark.parametrize("is_whole_cluster", [True, False])
async def test_singleton_outlives_a_job_only_on_the_only_member(
    paths: DaemonPaths,
    client: ContainerdClient,
    specs: ContainerSpecFactory,
    config: NodeConfig,  # noqa: F811
    is_whole_cluster: bool,
) -> None:
    config = replace(
        config,
        containerd=str(paths.socket),
        runc_root=str(paths.runc_root),
        namespace=client.namespace,
    )
    allocs_dir = Path(config.data, "allocs")
    allocs_dir.mkdir()
    save_start_request(allocs_dir, replace(INSTANCE, alloc="db", leased=True))
    lease, expires_at = lease_path_for(allocs_dir), time.monotonic() + FENCE_NOTICE_S
    write_lease_expiry(lease, expires_at)
    db_pid = await create_and_start(client, specs.spec("db"))
    # A frozen program that handles its stop signal stands for a job that does not end.
    pid = await create_and_start(client, specs.spec("job"))
    await wait_until(
        lambda: ":0BB8 " in read_file(f"/proc/{pid}/net/tcp6") + read_file(f"/proc/{pid}/net/tcp")
    )
    os.kill(pid, signal.SIGSTOP)

    async def list_running() -> list[str]:
        return [state.id for state in await containers.list_containers(client)]

    waves = [{"job": JOB_TIMEOUT_S}, {"db": 10.0}]
    async with asyncio.TaskGroup() as group:
        group.create_task(stop_in_waves([config], waves, is_whole_cluster=is_whole_cluster))
        try:
            if is_whole_cluster:
                await wait_until(lambda: read_lease_expiry(lease) > expires_at + JOB_TIMEOUT_S)
                assert await list_running() == ["db", "job"]
            else:
                await wait_until(lambda: not is_process_alive(db_pid))
                assert await containers.find_running_pid(client, "job")
                assert read_lease_expiry(lease) == expires_at
        finally:
            os.kill(pid, signal.SIGKILL)
    assert await list_running() == []

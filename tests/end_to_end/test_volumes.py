"""A database keeps its data through an update, a restart, an agent crash and a volume move."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.deploys import RestartServices
from reconciler.api.calls.services import ShowService
from reconciler.api.calls.volumes import DeleteVolume, KeepOrphanedData, ListVolumes, ShowVolume
from reconciler.api.client import Client
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.types.volumes import VolumeRow
from reconciler.dev.cluster import terminate_node_processes
from reconciler.errors import MillError
from reconciler.raft.disk_and_quorum_recovery import OLD_DISK_MARKER_FILE
from tests.end_to_end.conftest import EndToEndCluster, eventually, try_start_node
from tests.end_to_end.volume_jobs import publish_shell

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]

DB = """
service "db" {{
  image   = "REG/shell:v1"; cpu = 0.1; memory = "32M"; user = "1000:1000"; stop_timeout = "1s"
  command = ["sh", "-c", "echo {version} >> /data/rows; exec sleep 9999"]
  health {{ command = ["grep", "-q", "{version}", "/data/rows"]; interval = "1s" }}
  volume "db" {{ path = "/data"; size = "{size}" }}
}}
"""


def volume_dir(cluster: EndToEndCluster, volume: VolumeRow) -> Path:
    return cluster.dev.data_dir / volume.node / "volumes" / Path(volume.folder).name


async def test_volume_data_survives_update_restart_agent_crash_and_move(
    cluster: EndToEndCluster,
) -> None:
    publish_shell(cluster.registry)
    addresses = [cluster.dev.api_url(name) for name in cluster.dev.node_names]

    async def read_rows() -> list[str]:
        async with Client(addresses, cluster.bootstrap.token) as client:
            volume = await client.call(ShowVolume("db"))
        return (volume_dir(cluster, volume) / "rows").read_text().split()

    async def is_healthy() -> bool:
        async with Client(addresses, cluster.bootstrap.token) as client:
            try:
                return (await client.call(ShowService("db"))).replicas.healthy == 1
            except MillError:
                return False  # another leader is being elected

    assert (await cluster.deploy(DB.format(version="v1", size="1M")))[-1][0] == "done"
    assert await read_rows() == ["v1"]
    assert (await cluster.deploy(DB.format(version="v2", size="1M")))[-1][0] == "done"
    assert await read_rows() == ["v1", "v2"]
    async with Client(addresses, cluster.bootstrap.token) as client:
        assert [event async for event in client.start_deploy(RestartServices("db", wait=True))][
            -1
        ].event == "done"
        assert await read_rows() == ["v1", "v2", "v2"]
        before = await client.call(ShowVolume("db"))

        config = str(cluster.dev.data_dir / before.node / "node.json")
        await terminate_node_processes(config, signal.SIGKILL)
        await eventually(lambda: try_start_node(cluster, before.node))
        await eventually(is_healthy)
        assert await read_rows() == ["v1", "v2", "v2"], "its container has not noticed"

        target_node = next(name for name in cluster.dev.node_names if name != before.node)
        steps = [step async for step in client.move_volume("db", target_node)]
        assert steps[-1].phase == "done", steps
        assert await read_rows() == ["v1", "v2", "v2", "v2"]
        after = await client.call(ShowVolume("db"))
        assert (after.node, after.copies[0].node) == (target_node, before.node)

        marker = cluster.dev.data_dir / target_node / "log" / OLD_DISK_MARKER_FILE
        marker.touch()  # as Raft does if the node's disk is an older copy
        try:
            await eventually(lambda: _has_warning(client, "lack later writes: db."))
        finally:
            marker.unlink(missing_ok=True)

        (volume_dir(cluster, after) / "much").write_bytes(b"x" * 900_000)
        await eventually(lambda: _has_warning(client, "volume db on"), 120)
        with pytest.raises(RequestRejectedError, match="used by db"):
            await client.call(DeleteVolume("db"))
        await cluster.deploy("", prune=True)
        assert volume_dir(cluster, after).is_dir(), "a prune keeps it"
        await client.call(DeleteVolume("db"))
        await eventually(lambda: _has_no_volumes(client))
    await eventually(lambda: not list(cluster.dev.data_dir.glob("node-*/volumes/db.*")))


async def test_orphaned_anonymous_volume_can_be_kept_as_named_volume(
    cluster: EndToEndCluster,
) -> None:
    publish_shell(cluster.registry, "keeps", Volumes={"/rows": {}})
    text = """
service "cache" {{
  image   = "REG/shell:keeps"; cpu = 0.1; memory = "32M"; stop_timeout = "1s"
  command = ["sh", "-c", "echo {version} >> /rows/all; exec sleep 9999"]
  {volume}
}}
"""
    addresses = [cluster.dev.api_url(name) for name in cluster.dev.node_names]
    async with Client(addresses, cluster.bootstrap.token) as client:
        with pytest.raises(RequestRejectedError, match="/rows, which is not on a volume"):
            await cluster.deploy(text.format(version="v1", volume=""))
        await cluster.deploy(text.format(version="v1", volume=""), allow_unsafe=("cache",))
        await cluster.deploy(text.format(version="v2", volume=""))
        await eventually(lambda: _has_orphaned_volumes(client))
        adopted = await client.call(KeepOrphanedData("cache"))
        assert adopted.line == 'volume "cache" { path = "/rows"; size = "5Gi" }'
        await cluster.deploy(text.format(version="v3", volume=adopted.line))
        volume = await client.call(ShowVolume("cache"))
        assert (volume_dir(cluster, volume) / "all").read_text().split() == ["v1", "v3"]
        await eventually(lambda: _has_orphaned_volumes(client))
        (orphan,) = (await client.call(ListVolumes())).left
        await client.call(DeleteVolume(orphan.id))
        assert not (await client.call(ListVolumes())).left
        await cluster.deploy("", prune=True)
        await client.call(DeleteVolume("cache"))


async def _has_orphaned_volumes(client: Client) -> bool:
    return bool((await client.call(ListVolumes())).left)


async def _has_warning(client: Client, text: str) -> bool:
    return any(text in warning for warning in (await client.call(ShowStatus())).warnings)


async def _has_no_volumes(client: Client) -> bool:
    return not (await client.call(ListVolumes())).volumes

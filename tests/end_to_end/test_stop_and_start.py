"""Stop and restart a cluster, with a corrupt log in between, and then reset it."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from reconciler.api.calls.secrets import ListSecrets, SetSecret
from reconciler.api.calls.services import ListServices
from reconciler.api.types.rows import SetSecretRequest
from reconciler.dev.cluster import (
    DevCluster,
    DevClusterOptions,
    find_node_pids,
    send_control_command,
)
from reconciler.errors import Conflict, MillError, Unavailable
from reconciler.machine.installation import NodeInstallation
from reconciler.util.processes import iter_command_lines
from tests.end_to_end.conftest import (
    EndToEndCluster,
    HighPriorityDev,
    eventually,
    eventually_ignoring_errors,
    is_cluster_healthy,
)
from tests.end_to_end.seed import MANIFEST_WITHOUT_SECRET, responding_allocs
from tests.support.ports import free_base_port

pytestmark = [pytest.mark.stored_data, pytest.mark.containers, pytest.mark.timeout(400)]


async def test_cluster_restarts_with_its_services_and_reset_leaves_nothing(
    tmp_path: Path, registry: str
) -> None:
    output_lines: list[str] = []
    dev = HighPriorityDev(
        DevClusterOptions(data=tmp_path / "dev", base_port=free_base_port()), output_lines.append
    )
    try:
        async with dev.start_and_stop_on_exit() as bootstrap:
            cluster = EndToEndCluster(dev, bootstrap, registry, output_lines)
            await cluster.deploy(MANIFEST_WITHOUT_SECRET)
            async with cluster.client() as client:
                for number in range(20):
                    await client.call(SetSecret(f"before-{number}", SetSecretRequest("x")))
            assert find_host_resources(dev.resource_name_tag)
        assert find_host_resources(dev.resource_name_tag) == [], "containers stop with the cluster"
        corrupt_journal(dev, "node-3")
        async with dev.start_and_stop_on_exit():
            await _check_corrupt_node_rejoins(cluster)
        async with dev.start_and_stop_on_exit():
            await eventually_ignoring_errors(lambda: _is_fully_serving(cluster), 120.0)
        assert sum("did not start" in line for line in output_lines) == 1
        for name in ("node-2", "node-3"):
            corrupt_journal(dev, name)
        with pytest.raises(Unavailable, match=r"node-2 did not start.*journal, byte"):
            async with dev.start_and_stop_on_exit():
                pass
    finally:
        await dev.reset(volumes=True)
    assert find_host_resources(dev.resource_name_tag) == []
    assert not dev.data_dir.exists()
    assert str(dev.data_dir) not in Path("/proc/self/mounts").read_text()


async def _check_corrupt_node_rejoins(cluster: EndToEndCluster) -> None:
    dev = cluster.dev
    (message,) = [line for line in cluster.output_lines if line.startswith("node-3 did not start")]
    assert "log/journal, byte " in message
    assert "mill dev start NODE --rejoin" in message
    with pytest.raises(Conflict, match="node of mill dev"):
        NodeInstallation(dev.data_dir / "node-3").load_config()  # as `mill agent --data` does
    async with cluster.client() as client:
        await client.call(SetSecret("meanwhile", SetSecretRequest("x")))
    await asyncio.to_thread(send_control_command, dev.data_dir, "start", "node-3", "--rejoin")
    await eventually(lambda: _has_secret(cluster, "node-3", "meanwhile"), 120.0)
    await eventually(lambda: is_cluster_healthy(cluster, "node-1"), 120.0)
    (pid,) = find_node_pids(str(dev.data_dir / "node-3" / "node.json"))
    line = Path(f"/proc/{pid}/cmdline").read_bytes()
    assert b"rejoin" not in line, "a second rejoin would discard a valid log"


async def _is_fully_serving(cluster: EndToEndCluster) -> bool:
    async with cluster.client() as client:
        services = (await client.call(ListServices())).services
    healthy = [a for s in services for a in s.allocations if a.status == "healthy"]
    return len(healthy) == 3 and len(await responding_allocs(cluster.http_port())) == 2


async def _has_secret(cluster: EndToEndCluster, via_node: str, secret: str) -> bool:
    """Return True if the node lists the secret."""
    async with cluster.client(via_node) as client:
        try:
            return secret in {row.name for row in (await client.call(ListSecrets())).secrets}
        except MillError:
            return False


def corrupt_journal(dev: DevCluster, name: str) -> None:
    """Flip one bit in the middle of the journal, so that valid records follow it."""
    journal = dev.data_dir / name / "log" / "journal"
    data = bytearray(journal.read_bytes())
    data[len(data.rstrip(b"\0")) // 2] ^= 1
    journal.write_bytes(data)


def find_host_resources(tag: str) -> list[str]:
    """Return the processes, mounts, namespaces, cgroups and links on this host that carry `tag`."""
    processes = [line for _, argv in iter_command_lines() if tag in (line := " ".join(argv))]
    mounts = [line for line in Path("/proc/self/mounts").read_text().splitlines() if tag in line]
    names = [str(p) for p in Path("/run").iterdir() if tag in p.name]
    names += [str(p) for p in Path("/run/netns").iterdir() if tag in p.name]
    cgroups = [str(p) for p in Path("/sys/fs/cgroup").glob(f"*/mill-{tag}*")]
    links = subprocess.run(["ip", "-o", "link"], capture_output=True, text=True, check=True)
    return [
        *processes,
        *mounts,
        *names,
        *cgroups,
        *(line for line in links.stdout.splitlines() if tag in line),
    ]

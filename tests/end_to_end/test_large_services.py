"""Good and bad pushes of an app that holds 60 % of a node's memory, and loads for 30 s."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from reconciler.api.calls.sources import AddSource
from reconciler.api.types.sources import AddSourceRequest
from reconciler.util.processes import pids_in_cgroup
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster, try_start_node
from tests.end_to_end.load import generate_load
from tests.git.push_cluster import UserClone, init_clone
from tests.images.build import push_image, server_image

pytestmark = [pytest.mark.containers, pytest.mark.timeout(900)]

NODE_MIB = 2560
APP_MIB = NODE_MIB * 60 // 100
HOST = "api.example.com"
CRASH = 'EXIT_AFTER_MS = "25000"; EXIT_CODE = "1"'


def limit_machine_memory(directory: Path, patch: pytest.MonkeyPatch, mib: int) -> None:
    """Make new nodes see a small machine, so that they limit their containers' cgroup to it."""
    (directory / "sitecustomize.py").write_text(
        "import os\nreal = os.sysconf\n"
        f"pages = {mib << 20} // real('SC_PAGE_SIZE')\n"
        "os.sysconf = lambda name: pages if name == 'SC_PHYS_PAGES' else real(name)\n"
    )
    patch.setenv("PYTHONPATH", str(directory), prepend=":")


def format_manifest(cluster: EndToEndCluster, version: str, settings: str, env: str) -> str:
    push_image(f"http://{cluster.registry}", "large", version, server_image(version))
    return f"""service "api" {{
  image = "{cluster.registry}/large:{version}"
  port  = 3000
  {settings}
  env {{ {env} }}
  health {{ path = "/health"; deadline = "3m" }}
  route "{HOST}" {{ }}
}}"""


async def add_source(cluster: EndToEndCluster, directory: Path) -> UserClone:
    async with cluster.client() as client:
        await client.call(AddSource(AddSourceRequest(name="app", url="mill://app")))
    return await init_clone(directory / "app")


async def push(
    cluster: EndToEndCluster, app: UserClone, version: str, settings: str, env: str = ""
) -> str:
    env = f'HOLD_MIB = "{APP_MIB}"; READY_AFTER_MS = "30000"; {env}'
    await app.commit(app=format_manifest(cluster, version, settings, env))
    url = cluster.dev.api_url("node-1").replace("://", f"://x:{cluster.bootstrap.token}@")
    _, output = await app.git("push", f"{url}/git/app.git", "main")
    print(output)
    return output


def list_server_pids(cluster: EndToEndCluster) -> set[int]:
    return set(pids_in_cgroup(f"/mill-{cluster.dev.resource_name_tag}"))


async def list_memory_warnings(cluster: EndToEndCluster) -> list[str]:
    return [text for text in (await cluster.status()).warnings if "second copy" in text]


@pytest.mark.soak
async def test_both_pushes_fail_on_one_node_and_the_live_version_survives(
    tmp_path: Path, registry: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_machine_memory(tmp_path, monkeypatch, NODE_MIB)
    settings = 'memory_max = "2G"'
    async with run_cluster(tmp_path / "dev", registry, 1, memory_bytes=NODE_MIB << 20) as cluster:
        app = await add_source(cluster, tmp_path)
        assert "deployed (" in await push(cluster, app, "v1", settings)
        await eventually(lambda: list_memory_warnings(cluster))
        (warning,) = await list_memory_warnings(cluster)
        pids = list_server_pids(cluster)
        async with generate_load(cluster.http_port(), host=HOST, rate=10) as load:
            for version, env in (("v2", ""), ("v3", CRASH)):
                output = await push(cluster, app, version, settings, env)
                assert "second copy would not fit" in output
                assert "mill deploy --strategy recreate" in output
                assert "nothing changed" in output
        assert not load.failures
        assert set(load.versions) == {"v1"}
        assert list_server_pids(cluster) == pids

        advised = "; ".join([settings, *re.findall(r'\w+ = "\w+"', warning)])
        assert "deployed (" in await push(cluster, app, "v2", advised)
        assert not await list_memory_warnings(cluster)


@pytest.mark.soak
async def test_no_request_fails_on_two_nodes_with_max_unavailable(
    tmp_path: Path, registry: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The nodes of `mill dev` share one cgroup. A third copy does not fit into it.
    limit_machine_memory(tmp_path, monkeypatch, 2 * NODE_MIB - 256)
    settings = 'replicas = 2; memory = "1700M"; memory_max = "2G"; max_unavailable = 1'
    async with run_cluster(tmp_path / "dev", registry, 2, memory_bytes=NODE_MIB << 20) as cluster:
        app = await add_source(cluster, tmp_path)
        assert "deployed (" in await push(cluster, app, "v1", settings)
        ports = map(cluster.http_port, cluster.dev.node_names)
        async with generate_load(*ports, host=HOST, rate=20) as load:
            assert "deployed (" in await push(cluster, app, "v2", settings)
            load.require_version("v2")
            assert "rolled back (" in await push(cluster, app, "v3", settings, CRASH)
        assert not load.failures
        assert set(load.versions) == {"v1", "v2"}
        assert not await list_memory_warnings(cluster)


@pytest.mark.slow
async def test_new_replica_is_first_victim_until_the_switch_despite_an_agent_restart(
    tmp_path: Path, registry: str
) -> None:
    def list_scores() -> list[int]:
        files = (Path(f"/proc/{pid}/oom_score_adj") for pid in list_server_pids(cluster))
        try:
            return sorted(int(file.read_text()) for file in files)
        except OSError:  # a process has just exited
            return []

    settings = 'memory_max = "1G"; init = true; bake = "10s"'
    async with run_cluster(tmp_path / "dev", registry, 1) as cluster:
        await cluster.deploy(format_manifest(cluster, "v1", settings, ""))
        assert list_scores() == [500, 500]
        old_pids = list_server_pids(cluster)
        async with cluster.client() as client:
            manifest = format_manifest(cluster, "v2", settings, "")
            async for event in client.deploy({"app.mill": manifest}):
                if event.step.phase == "healthy":
                    break
        assert list_scores() == [500, 500, 1000, 1000]
        new_pids = list_server_pids(cluster) - old_pids
        os.kill(cluster.pid("node-1"), signal.SIGKILL)
        await eventually(lambda: try_start_node(cluster, "node-1"))
        await eventually(lambda: list_scores() == [500, 500], 120)
        assert list_server_pids(cluster) == new_pids

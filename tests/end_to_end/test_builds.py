"""A commit with a Dockerfile is built and served, even if the building node fails."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.deploys import ListDeploys
from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.images import ListImages
from reconciler.api.calls.secrets import SetSecret
from reconciler.api.calls.services import ShowService
from reconciler.api.calls.sources import AddSource, RemoveSource, ShowSource, SyncSource
from reconciler.api.types.rows import SetSecretRequest
from reconciler.api.types.sources import AddSourceRequest
from reconciler.errors import MillError
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.git.git_fixtures import GitWorkTree
from tests.images.busybox import find_busybox
from tests.images.compile import compile_server

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]

APP = """service "web" {
  build { secrets = ["pace"] }
  port = 3000; replicas = 1; cpu = 0.1; memory = "64M"
  health { path = "/health"; interval = "1s" }
  route "web.example.com" { }
}"""
DOCKERFILE = r"""FROM scratch
COPY busybox server /bin/
ENV PATH=/bin VERSION=v1 NAME=web
RUN --mount=type=secret,id=pace ["busybox", "sh", "-c", \
  "busybox sleep $(busybox cat /run/secrets/pace)"]
ENTRYPOINT ["/bin/server"]
"""


async def list_build_nodes(cluster: EndToEndCluster, via_node: str) -> list[str]:
    """Return the nodes that started a build, in order."""
    async with cluster.client(via_node) as client:
        events = (await client.call(ListEvents())).events
    return [str(row.data["node"]) for row in events if row.data.get("phase") == "building"]


async def test_commit_is_built_elsewhere_when_building_node_dies(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    repository = GitWorkTree(tmp_path / "app")
    for name, data in (
        ("busybox", find_busybox().read_bytes()),
        ("server", compile_server()),
    ):
        (repository.directory / name).write_bytes(data)
        (repository.directory / name).chmod(0o755)
    repository.commit({"app.mill": APP, "Dockerfile": DOCKERFILE})
    async with cluster.client() as client:
        others = {
            row.digest for row in (await client.call(ListImages())).images
        }  # from other tests
        await client.call(SetSecret("pace", SetSecretRequest("100000")))
        await client.call(
            AddSource(AddSourceRequest(name="app", url=f"file://{repository.directory}", poll="1s"))
        )

    async def has_build_started() -> bool:
        return bool(await list_build_nodes(cluster, "node-1"))

    await eventually(has_build_started)
    (victim,) = await list_build_nodes(cluster, "node-1")
    other = next(name for name in cluster.dev.node_names if name != victim)
    async with cluster.client() as client:
        await client.call(SetSecret("pace", SetSecretRequest("0")))
    await cluster.dev.kill_node(victim)

    async def is_synced(head: str) -> bool:
        async with cluster.client(other) as client:
            try:
                source = await client.call(ShowSource("app"))
            except MillError:  # the victim was the leader
                return False
            return source.status == "synced" and source.applied == head

    await eventually(lambda: is_synced(repository.head()), 180.0)
    built = await list_build_nodes(cluster, other)
    assert built[-1] != victim
    async with httpx.AsyncClient(trust_env=False, verify=False) as client:
        response = await client.get(
            f"http://127.0.0.1:{cluster.http_port(other)}/", headers={"host": "web.example.com"}
        )
    assert "service=web version=v1" in response.text

    # The deploy did not wait for the image's second replica.
    async def is_copied() -> bool:
        async with cluster.client(other) as client:
            rows = (await client.call(ListImages())).images
        return [
            len(row.nodes) for row in rows if row.name == "mill.built" and row.digest not in others
        ] == [2]

    await eventually(is_copied)

    # An unchanged context is not rebuilt, and a failed build changes nothing.
    repository.commit({"app.mill": APP.replace("replicas = 1", "replicas = 2")})
    await eventually(lambda: is_synced(repository.head()), 120.0)
    assert await list_build_nodes(cluster, other) == built
    repository.commit({"Dockerfile": f'{DOCKERFILE}RUN ["busybox", "cat", "/none"]\n'})

    async def is_failing() -> bool:
        async with cluster.client(other) as client:
            return (await client.call(ShowSource("app"))).status == "failing"

    await eventually(is_failing, 120.0)
    async with cluster.client(other) as client:
        source, service = (
            await client.call(ShowSource("app")),
            await client.call(ShowService("web")),
        )
        await client.call(RemoveSource("app", prune=True))
    assert 'cannot be built: RUN ["busybox", "cat", "/none"]: exit status 1' in source.reason
    assert len(service.allocations) == 2


async def test_hotfix_is_deployed_while_its_service_is_building(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    """The build runs before its deploy starts, so it blocks nothing. The built version is deployed
    afterwards.
    """
    for name, data in (
        ("busybox", find_busybox().read_bytes()),
        ("server", compile_server()),
    ):
        (tmp_path / name).write_bytes(data)
        (tmp_path / name).chmod(0o755)
    (tmp_path / "app.mill").write_text(APP)
    (tmp_path / "Dockerfile").write_text(DOCKERFILE.replace("v1", "v2"))
    async with cluster.client() as client:
        await client.call(SetSecret("pace", SetSecretRequest("10")))
    base_argv = [
        sys.executable,
        "-m",
        "reconciler.cli.main",
        "--address",
        cluster.dev.api_url("node-2"),
        "--token",
        cluster.bootstrap.token,
    ]
    building = await asyncio.create_subprocess_exec(
        *base_argv, "deploy", str(tmp_path / "app.mill"), stdout=asyncio.subprocess.PIPE
    )
    assert building.stdout is not None
    lines = [await building.stdout.readline()]
    assert lines[0].startswith(b"  web: building on node-"), lines
    steps = await cluster.deploy("""service "web" {
  image = "REG/web:v1"; port = 3000; replicas = 1; cpu = 0.1; memory = "64M"
  health { path = "/health"; interval = "1s" }
}""")
    assert steps[-1][0] == "done"
    async with cluster.client() as client:
        assert (await client.call(ListDeploys())).deploys[0].outcome == "deployed"
        assert (await client.call(ShowService("web"))).revision == 1, (
            "what is built has not come yet"
        )
    lines += (await building.communicate())[0].splitlines(keepends=True)
    assert building.returncode == 0, lines
    assert any(line.startswith(b"  web: built (") for line in lines), lines
    assert lines[-1].startswith(b"  deployed ("), lines


async def test_sync_without_cache_rebuilds_after_a_changed_secret_was_reported(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    repository = GitWorkTree(tmp_path / "app")
    (repository.directory / "busybox").write_bytes(find_busybox().read_bytes())
    (repository.directory / "busybox").chmod(0o755)
    repository.commit(
        {
            "deploy/app.mill": 'task "job" { build { context = ".."; secrets = ["word"] } }',
            "Dockerfile": "FROM scratch\nCOPY busybox /\nRUN --mount=type=secret,id=word "
            '["/busybox", "cp", "/proc/sys/kernel/random/uuid", "/id"]\n',
        }
    )
    async with cluster.client("node-2") as client:

        async def is_synced() -> bool:
            return (await client.call(ShowSource("fresh"))).applied == repository.head()

        async def is_rebuilt() -> bool:
            newest = (await client.call(ListDeploys())).deploys[0]
            return newest.origin.no_cache is True and newest.outcome == "deployed"

        await client.call(SetSecret("word", SetSecretRequest("old")))
        await client.call(
            AddSource(
                AddSourceRequest(
                    name="fresh", url=f"file://{repository.directory}", path="/deploy", poll="1s"
                )
            )
        )
        await eventually(is_synced, 120.0)
        await client.call(SetSecret("word", SetSecretRequest("new")))
        repository.commit({"deploy/empty.mill": "# not part of the context\n"})
        await eventually(is_synced, 120.0)
        assert (await client.call(ListDeploys())).deploys[0].warnings == (
            "job was not rebuilt: the build secret word has changed. To rebuild, run: "
            "mill git sync fresh --no-cache",
        )
        await client.call(SyncSource("fresh", no_cache=True))
        await eventually(is_rebuilt, 120.0)
        assert [task.action for task in (await client.call(ListDeploys())).deploys[0].tasks] == [
            "update"
        ]
        await client.call(RemoveSource("fresh", prune=True))

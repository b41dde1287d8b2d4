"""`git push` to a real cluster, with a node failure during the push and commits made by mill."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.deploys import CancelDeploy
from reconciler.api.calls.sources import AddSource, RemoveSource, ShowSource
from reconciler.api.types.sources import AddSourceRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.git.push_cluster import init_clone
from tests.images.build import LayerFile, build_image, build_layer, push_image, server_image
from tests.images.fake_registry import serve_fake_registry

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300)]


@pytest.mark.slow
async def test_push_through_a_follower_says_what_it_waits_for(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    app = await init_clone(tmp_path / "app")
    async with cluster.client() as client:
        await client.call(AddSource(AddSourceRequest(name="slow", url="mill://slow")))
        leader = (await client.call(ShowStatus())).leader
    follower = next(name for name in cluster.dev.node_names if name != leader)
    url = cluster.dev.api_url(follower).replace("://", f"://x:{cluster.bootstrap.token}@")
    pushes = []

    async def push_until(image: str, memory: str, pattern: str) -> re.Match[str]:
        await app.commit(app=f'service "slow" {{ image = "{image}"; memory = "{memory}" }}')
        pushes.append(await app.spawn("git", "push", f"{url}/git/slow.git", "main"))
        output = ""
        while not (match := re.search(pattern, output)):
            line = await asyncio.wait_for(pushes[-1].stdout.readline(), 90)
            assert line, output
            output += line.decode()
        return match

    with serve_fake_registry() as registry:
        image = build_image([build_layer([LayerFile("stalled", b"data")])], {"Cmd": ["/stalled"]})
        registry.add_image("v1", image)
        registry.add_image("v2", server_image("fetched"))
        # Only the layer stalls, because a pull knows its size once it has the JSON configuration.
        registry.stalled.update(key for key, blob in image.blobs.items() if blob[:1] != b"{")
        name = f"{registry.host}/slow"
        try:
            await push_until(f"{name}:v1", "900G", "slow is waiting: .*memory")
            await push_until(f"{name}:v1", "64M", rf"pulling {name}:v1 on node-\d: [\d.]+ of ")
            ahead = await push_until(f"{name}:v2", "64M", r"is waiting: .*mill cancel (d-\d+)")
            async with cluster.client() as client:
                await client.call(CancelDeploy(ahead[1]))
            output, _ = await pushes[-1].communicate()
            assert b"deployed (" in output
        finally:
            registry.stalled.clear()
            async with cluster.client() as client:
                await client.call(RemoveSource("slow", prune=True))
            for push in pushes:
                await push.communicate()


async def test_push_is_deployed_when_receiving_node_dies(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    for tag in ("7", "8"):
        push_image(f"http://{cluster.registry}", "pushed", tag, server_image(tag))
    manifest = f'''service "web" {{
  image = "{cluster.registry}/pushed:7"
  port  = 3000; cpu = 0.1; memory = "64M"
  health {{ path = "/health"; interval = "1s" }}
}}'''
    app = await init_clone(tmp_path / "app")

    def remote_url(node: str) -> str:
        return f"{cluster.dev.api_url(node)}/git/app.git".replace(
            "://", f"://x:{cluster.bootstrap.token}@"
        )

    async with cluster.client() as client:
        await client.call(AddSource(AddSourceRequest(name="app", url="mill://app")))
        leader = (await client.call(ShowStatus())).leader
    commit = await app.commit(app=manifest)
    victim = next(name for name in cluster.dev.node_names if name != leader)
    other = next(name for name in cluster.dev.node_names if name not in (leader, victim))
    pushing = await app.spawn("git", "push", remote_url(victim), "main")

    async def has_new_head() -> bool:
        async with cluster.client(other) as client:
            source = await client.call(ShowSource("app"))
            return source.head == commit

    await eventually(has_new_head)
    await cluster.dev.kill_node(victim)
    await pushing.communicate()

    async def is_deployed(head: str) -> bool:
        async with cluster.client(other) as client:
            source = await client.call(ShowSource("app"))
            return source.status == "synced" and source.applied == head

    await eventually(lambda: is_deployed(commit))
    code, output = await app.git("push", remote_url(other), "main")
    assert "Everything up-to-date" in output, (code, output)

    # mill commits the newer image, and the commit is stored on both remaining nodes like any other.
    await app.commit(app=manifest.replace("port ", 'follow = "*"\n  port '))
    code, output = await app.git("push", remote_url(other), "main")
    assert code == 0, output

    async def has_image_update() -> bool:
        await app.git("fetch", "-q", remote_url(leader or ""), "main")
        return ':8"' in (await app.git("show", "FETCH_HEAD:app.mill"))[1]

    await eventually(has_image_update)
    head = (await app.git("rev-parse", "FETCH_HEAD"))[1].strip()
    await eventually(lambda: is_deployed(head))
    async with cluster.client(other) as client:
        source = await client.call(ShowSource("app"))
        await client.call(RemoveSource("app", prune=True))
    assert source.kept_on
    assert victim not in source.kept_on

from __future__ import annotations

import asyncio
import os
import subprocess

from reconciler.api.calls.sources import ListSources, ShowSource
from reconciler.api.client import Client
from reconciler.api.types.sources import GitSourceResponse
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.support.cli_fork_server import forked_mill_argv


def publish_busybox(registry: str) -> None:
    program = find_busybox().read_bytes()
    files = [
        LayerFile(f"bin/{name}", program, mode=0o755)
        for name in ("sh", "cat", "sleep", "test", "wget", "httpd", "nc")
    ]
    push_image(
        f"http://{registry}",
        "busy",
        "v1",
        build_image([build_layer(files)], {"Env": ["PATH=/bin"]}),
    )


async def until_synced(client: Client, name: str, head: str) -> GitSourceResponse:
    async def is_synced() -> bool:
        sources = {source.name: source for source in (await client.call(ListSources())).sources}
        return name in sources and (sources[name].status, sources[name].applied) == ("synced", head)

    await eventually(is_synced, 180.0)
    return await client.call(ShowSource(name))


async def run_mill(cluster: EndToEndCluster, *arguments: str) -> str:
    """Run a `mill` command, and return its output and errors."""
    result = await asyncio.to_thread(
        subprocess.run,
        [*forked_mill_argv(), *arguments],
        env=os.environ
        | {"MILL_ADDRESS": cluster.dev.api_url("node-1"), "MILL_TOKEN": cluster.bootstrap.token},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    return result.stdout

"""Deploy a new image beside a PostgreSQL that commits without a pause, on the same disk.

A pull syncs the whole file system after each layer, so each may delay the other.
"""

from __future__ import annotations

import asyncio
import os
import socket
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from threading import Event

from bench.figures import Baseline, Figure, in_turns, rounds, run_benchmark
from bench.idle_pool import MANIFEST, find_longest_gap_s, log_in, read_until_ready
from reconciler.api.calls.services import ShowService
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.end_to_end.service_callers import ServiceCaller
from tests.images.build import LayerFile, build_image, build_layer, push_image, server_image
from tests.images.compile import compile_server
from tests.images.registry import local_registry
from tests.proof.real_clients.images import build_postgres_image

DEPLOY = Figure(
    "deploying 5 new layers of 3 MB beside a busy database", "s", (Baseline("an idle one"),)
)
COMMIT = Figure("a database's longest commit during a pull", "s", (Baseline("in the 2 s before"),))
LAYERS, FILES, FILE_BYTES, WARM_UP_S = 5, 100, 30_000, 2.0


def query(session: socket.socket, sql: bytes) -> float:
    """Run a statement, and return its duration."""
    started_at = time.monotonic()
    session.sendall(b"Q" + (len(sql) + 5).to_bytes(4) + sql + b"\0")
    response = read_until_ready(session)
    assert response.startswith(b"C"), response
    return time.monotonic() - started_at


def find_longest_commit_s(session: socket.socket, until: asyncio.Task) -> float:
    sql, longest_s = b"insert into t select repeat('x', 400) from generate_series(1, 10)", 0.0
    while not until.done():
        longest_s = max(longest_s, query(session, sql))
    return longest_s


def push_new_image(url: str, name: str) -> None:
    layers = [build_layer([LayerFile("server", compile_server(), 0o755)])]
    for layer in range(LAYERS):
        files = [LayerFile(f"{layer}-{n}", os.urandom(FILE_BYTES)) for n in range(FILES)]
        layers.append(build_layer(files))
    push_image(url, name, "v1", build_image(layers, {"Entrypoint": ["/server"]}))
    os.sync()


async def time_deploy(cluster: EndToEndCluster, manifest: str) -> float:
    started_at = time.monotonic()
    steps = await cluster.deploy(manifest)
    assert steps[-1][0] == "done", steps[-1]
    return time.monotonic() - started_at


async def compare(cluster: EndToEndCluster, url: str, session: socket.socket) -> None:
    query(session, b"create table t (text text)")
    for number in rounds():
        deploy_s = {}
        for load in in_turns(number, ("busy", "idle")):
            name = f"{load}{number}"
            push_new_image(url, name)
            manifest = f'service "{name}" {{ image = "REG/{name}:v1"; port = 3000; cpu = 0.1 }}'
            if load == "busy":
                warm_up = asyncio.create_task(asyncio.sleep(WARM_UP_S))
                before_s = await asyncio.to_thread(find_longest_commit_s, session, warm_up)
            deploy = asyncio.create_task(time_deploy(cluster, manifest))
            if load == "busy":
                during_s = await asyncio.to_thread(find_longest_commit_s, session, deploy)
                COMMIT.record(during_s, before_s)
            deploy_s[load] = await deploy
        DEPLOY.record(deploy_s["busy"], deploy_s["idle"])
        query(session, b"truncate t")


async def main() -> None:
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name, "registry")) as url:
        push_image(url, "postgres", "v1", build_postgres_image())
        push_image(url, "app", "v1", server_image("v1"))
        async with (
            run_cluster(
                Path(name, "cluster"), url.removeprefix("http://"), nodes=1, cpu_milli=8_000
            ) as cluster,
            cluster.client() as client,
        ):
            await time_deploy(cluster, MANIFEST)
            layout = load_node_config(cluster.dev.data_dir / "node-1/node.json").network_layout
            (app,) = (await client.call(ShowService("app"))).allocations
            caller = await asyncio.to_thread(ServiceCaller.resolve, layout, app.id, "db.mill", 5432)
            is_deployed = Event()
            is_deployed.set()
            await asyncio.to_thread(find_longest_gap_s, caller, is_deployed)  # the first login
            with ExitStack() as stack:
                await compare(cluster, url, log_in(caller, stack))


if __name__ == "__main__":
    run_benchmark(main)

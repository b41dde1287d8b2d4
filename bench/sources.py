"""Measure the delay from a push to its deploy, and the cost of 100 idle sources.

Uses one node, with `git http-backend` on loopback as the forge. The delay runs from when the server
has the push until the log has its deploy.
"""

from __future__ import annotations

import hmac
import json
import os
import tempfile
import time
from contextlib import closing
from datetime import datetime
from functools import partial
from pathlib import Path

import httpx

from bench.figures import Figure, rounds, run_benchmark
from bench.processes import cpu_s, list_children, measure_extra_core_percent
from reconciler.api.calls.deploys import ListDeploys
from reconciler.api.calls.sources import AddSource, ListSources, ShowSource
from reconciler.api.client import Client
from reconciler.api.types.sources import AddSourceRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.git.git_fixtures import GitServer, GitWorkTree
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

IDLE_SOURCES = 100
POLL_INTERVAL_S = 10.0
CLOCK_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
WEBHOOK_DELAY = Figure("from a push with a webhook to the start of its deploy", "s", limit=1)
POLLING_COST = Figure(
    f"{IDLE_SOURCES} unchanged sources, polled every {POLL_INTERVAL_S:g} s", "% of a core", limit=5
)


async def main() -> None:
    with (
        tempfile.TemporaryDirectory() as name,
        local_registry(Path(name, "images")) as url,
        closing(GitServer(Path(name, "git"))) as forge,
    ):
        publish_demo_images(url)
        async with (
            run_cluster(Path(name, "dev"), url.removeprefix("http://"), nodes=1) as cluster,
            cluster.client() as client,
        ):
            app = GitWorkTree(Path(name, "git", "app"))
            await _measure_webhook_delay(cluster, client, app, forge.url(app))
        async with (
            run_cluster(Path(name, "polling"), "", nodes=1) as cluster,
            run_cluster(Path(name, "idle"), "", nodes=1) as idle,
            cluster.client() as client,
        ):
            await _add_idle_sources(client, forge, Path(name, "git"))
            clocks = [partial(_process_tree_cpu_s, item.pid("node-1")) for item in (cluster, idle)]
            for _ in rounds():
                POLLING_COST.record(await measure_extra_core_percent(*clocks, POLL_INTERVAL_S))


async def _measure_webhook_delay(
    cluster: EndToEndCluster, client: Client, app: GitWorkTree, url: str
) -> None:
    app.commit({"app.mill": _manifest(cluster.registry, "first")})
    secret = str(
        (await client.call(AddSource(AddSourceRequest(name="app", url=url)))).webhook_secret
    )
    await _wait_for_deploy(client, app.head())
    for number in rounds():
        commit = app.commit({"app.mill": _manifest(cluster.registry, number)})
        pushed_at = time.time()
        await _send_webhook(cluster, secret)
        WEBHOOK_DELAY.record(await _wait_for_deploy(client, commit) - pushed_at)


async def _add_idle_sources(client: Client, forge: GitServer, repositories: Path) -> None:
    for number in range(IDLE_SOURCES):
        repository = GitWorkTree(repositories / f"r{number}")
        repository.commit({"README": "nothing to run"})
        await client.call(AddSource(AddSourceRequest(name=f"r{number}", url=forge.url(repository))))

    async def all_seen() -> bool:
        return all(row.head for row in (await client.call(ListSources())).sources)

    await eventually(all_seen, 300.0)


def _manifest(registry: str, version: object) -> str:
    return f'''service "web" {{
  image = "{registry}/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  env {{ VERSION = "{version}" }}
  health {{ path = "/health"; interval = "1s" }}
}}'''


async def _send_webhook(cluster: EndToEndCluster, secret: str) -> None:
    body = json.dumps({"ref": "refs/heads/main"}).encode()
    signed = hmac.new(secret.encode(), body, "sha256").hexdigest()
    async with httpx.AsyncClient() as forge:
        response = await forge.post(
            f"http://127.0.0.1:{cluster.http_port()}/.well-known/mill/hooks/app",
            content=body,
            headers={
                "Content-Type": "application/json",
                "X-GitHub-Event": "push",
                "X-Hub-Signature-256": f"sha256={signed}",
            },
        )
    response.raise_for_status()


async def _wait_for_deploy(client: Client, commit: str) -> float:
    """Wait until a commit is deployed, and return the Unix time at which its deploy started."""

    async def is_applied() -> bool:
        return (await client.call(ShowSource("app"))).applied == commit

    await eventually(is_applied)
    newest = (await client.call(ListDeploys(limit=1))).deploys[0]
    return datetime.fromisoformat(newest.started_at).timestamp()


def _process_tree_cpu_s(pid: int) -> float:
    """Return the CPU seconds of a process, including its exited and running children."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        own_s, children = cpu_s(pid), list_children(pid)
    except OSError:  # A child has just exited.
        return 0.0
    exited_s = sum(map(int, fields[13:15])) / CLOCK_TICKS_PER_S
    return own_s + exited_s + sum(map(_process_tree_cpu_s, children))


if __name__ == "__main__":
    run_benchmark(main)

"""Measure the delay from a push to its deploy, and the cost of 100 idle sources.

Run: `python -m bench.sources`. Uses one node, with `git http-backend` on loopback as the forge. The
delay runs from when the server has the push until the log has its deploy, and is measured with a
webhook and with polling.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import os
import statistics
import tempfile
import time
from datetime import datetime
from pathlib import Path

import httpx

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, format_duration, publish
from reconciler.api.client import Client
from reconciler.api.types.sources import AddSourceRequest
from reconciler.dev.cluster import find_node_pids
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.git.git_fixtures import GitServer, GitWorkTree
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

WEBHOOK_ROUNDS, POLL_ROUNDS = 9, 1
IDLE_SOURCES = 100
IDLE_S = 30.0
CLOCK_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


async def main() -> None:
    """Print the median delays and the CPU usage."""
    with (
        tempfile.TemporaryDirectory() as temp_dir,
        local_registry(Path(temp_dir) / "images") as url,
    ):
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        app = GitWorkTree(Path(temp_dir) / "git" / "app")
        forge = GitServer(Path(temp_dir) / "git")
        try:
            async with (
                run_cluster(Path(temp_dir) / "dev", registry, nodes=1) as cluster,
                cluster.client() as client,
            ):
                webhook_delays_s = await _measure_push_latency(cluster, client, app, forge.url(app))
                baseline = await _measure_idle_cpu(cluster)
                for number in range(IDLE_SOURCES):
                    idle_repository = GitWorkTree(Path(temp_dir) / "git" / f"r{number}")
                    idle_repository.commit({"README": "nothing to run"})
                    await client.add_source(
                        AddSourceRequest(name=f"r{number}", url=forge.url(idle_repository))
                    )

                async def all_seen() -> bool:
                    return all(row.head for row in (await client.sources()).sources)

                await eventually(all_seen, 300.0)
                share = await _measure_idle_cpu(cluster) - baseline
                print(
                    f"{IDLE_SOURCES} unchanged sources, polled every 10 s: {share:.1%} of "
                    f"a core beside the {baseline:.1%} of the node without them"
                )
        finally:
            forge.close()
    publish(
        Figure(
            "from a push with a webhook to its deploy",
            format_duration(webhook_delays_s),
            target="1 s",
        )
    )
    publish(
        Figure(
            f"{IDLE_SOURCES} unchanged sources, polled every 10 s",
            f"{100 * share:.1f} % of a core",
            target="5 %",
        )
    )


async def _measure_push_latency(
    cluster: EndToEndCluster, client: Client, app: GitWorkTree, url: str
) -> list[float]:
    """Print the delays with a webhook and with polling, and return the former, in seconds."""
    app.commit({"app.mill": _manifest(cluster.registry, 0)})
    secret = str((await client.add_source(AddSourceRequest(name="app", url=url))).webhook_secret)
    await _wait_for_deploy(client, app.head())
    for name, rounds in (("with polling", POLL_ROUNDS), ("with a webhook", WEBHOOK_ROUNDS)):
        latencies_s = []
        for number in range(rounds):
            commit = app.commit({"app.mill": _manifest(cluster.registry, f"{name} {number}")})
            pushed = time.time()
            if rounds == WEBHOOK_ROUNDS:
                await _send_webhook(cluster, secret)
            latencies_s.append(await _wait_for_deploy(client, commit) - pushed)
        print(
            f"{rounds} pushes {name}: deploy started after {statistics.median(latencies_s):.2f} s "
            f"({min(latencies_s):.2f} to {max(latencies_s):.2f})",
            flush=True,
        )
    return latencies_s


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
        return (await client.source("app")).applied == commit

    await eventually(is_applied)
    newest = (await client.deploys(limit=1)).deploys[0]
    return datetime.fromisoformat(newest.started_at).timestamp()


async def _measure_idle_cpu(cluster: EndToEndCluster) -> float:
    """Return the fraction of a core that the idle node process and its children use."""
    (node,) = find_node_pids(str(cluster.dev.data_dir / "node-1" / "node.json"))
    before = _process_tree_cpu_s(node)
    await asyncio.sleep(IDLE_S)
    return (_process_tree_cpu_s(node) - before) / IDLE_S


def _process_tree_cpu_s(pid: int) -> float:
    """Return the CPU seconds of a process, including its exited and running children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return sum(map(int, fields[11:15])) / CLOCK_TICKS_PER_S + sum(
        _process_tree_cpu_s(int(child)) for child in children
    )


if __name__ == "__main__":
    treat_termination_as_interrupt()
    asyncio.run(main())

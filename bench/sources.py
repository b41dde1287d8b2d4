"""From a push to its deploy, told by a webhook and found by polls; and what 100 sources cost that
nothing happens in: `python -m bench.sources`.

One node, and `git http-backend` on loopback as the forge. A push counts from the moment at which
the server has it until the log has its deploy.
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

from reconciler.api.client import Client
from reconciler.api.types.sources import SourceBody
from reconciler.dev.cluster import processes_with
from tests.end_to_end.conftest import Cluster, eventually, running
from tests.git.git_fixtures import GitServer, Repository
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

TOLD, POLLED = 15, 8
MANY = 100
IDLE_S = 60.0
TICKS = os.sysconf("SC_CLK_TCK")


async def main() -> None:
    """Print the medians, and the processor's share."""
    with tempfile.TemporaryDirectory() as folder, local_registry(Path(folder) / "images") as url:
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        app = Repository(Path(folder) / "git" / "app")
        forge = GitServer(Path(folder) / "git")
        try:
            async with running(Path(folder) / "dev", registry, nodes=1) as cluster, \
                    cluster.client() as client:
                await _pushes(cluster, client, app, forge.url(app))
                alone = await _idle(cluster)
                for number in range(MANY):
                    quiet = Repository(Path(folder) / "git" / f"r{number}")
                    quiet.commit({"README": "nothing to run"})
                    await client.add_source(SourceBody(name=f"r{number}", url=forge.url(quiet)))

                async def all_seen() -> bool:
                    return all(row.head for row in (await client.sources()).sources)

                await eventually(all_seen, 300.0)
                share = await _idle(cluster) - alone
                print(f"{MANY} sources that nothing happens in, polled every 10 s: {share:.1%} of "
                      f"a core beside the {alone:.1%} of the node without them")
        finally:
            forge.close()


async def _pushes(cluster: Cluster, client: Client, app: Repository, url: str) -> None:
    app.commit({"app.mill": _manifest(cluster.registry, 0)})
    secret = str((await client.add_source(SourceBody(name="app", url=url))).webhook_secret)
    await _deployed(client, app.head())
    for name, rounds in (("told by a webhook", TOLD), ("found by polls", POLLED)):
        took = []
        for number in range(rounds):
            commit = app.commit({"app.mill": _manifest(cluster.registry, f"{name} {number}")})
            pushed = time.time()
            if rounds == TOLD:
                await _hook(cluster, secret)
            took.append(await _deployed(client, commit) - pushed)
        print(f"{rounds} pushes {name}: begun after {statistics.median(took):.2f} s "
              f"({min(took):.2f} to {max(took):.2f})", flush=True)


def _manifest(registry: str, version: object) -> str:
    return f'''service "web" {{
  image = "{registry}/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  env {{ VERSION = "{version}" }}
  health {{ path = "/health"; interval = "1s" }}
}}'''


async def _hook(cluster: Cluster, secret: str) -> None:
    body = json.dumps({"ref": "refs/heads/main"}).encode()
    signed = hmac.new(secret.encode(), body, "sha256").hexdigest()
    async with httpx.AsyncClient() as forge:
        answer = await forge.post(
            f"http://127.0.0.1:{cluster.http()}/.well-known/mill/hooks/app", content=body,
            headers={"Content-Type": "application/json", "X-GitHub-Event": "push",
                     "X-Hub-Signature-256": f"sha256={signed}"})
    answer.raise_for_status()


async def _deployed(client: Client, commit: str) -> float:
    """When the deploy of a commit began, once it is over."""
    async def over() -> bool:
        return (await client.source("app")).applied == commit

    await eventually(over)
    newest = (await client.deploys(limit=1)).deploys[0]
    return datetime.fromisoformat(newest.started_at).timestamp()


async def _idle(cluster: Cluster) -> float:
    """The share of a core that the node's process takes, its children with it."""
    (node,) = processes_with(str(cluster.dev.data / "node-1" / "node.json"))
    before = _spent_s(node)
    await asyncio.sleep(IDLE_S)
    return (_spent_s(node) - before) / IDLE_S


def _spent_s(process: int) -> float:
    """Processor time of a process, of its children that ended, and of those that live."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    children = Path(f"/proc/{process}/task/{process}/children").read_text().split()
    return sum(map(int, fields[11:15])) / TICKS + sum(_spent_s(int(child)) for child in children)


if __name__ == "__main__":
    asyncio.run(main())

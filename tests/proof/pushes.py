"""People push while the leader is killed, again and again: `python -m tests.proof.pushes [KILLS]`.

Three real nodes follow a repository that gets a commit a second. The leader's process is ended by
SIGKILL in mid-deploy, each time after another step, and started again; at the end the newest commit
runs, and none was deployed twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path

from reconciler.api.client import Client
from reconciler.api.types.rows import DeployRecord
from reconciler.api.types.sources import SourceBody
from reconciler.dev.cluster import processes_with
from reconciler.errors import MillError
from tests.end_to_end.conftest import Cluster, eventually, running, started
from tests.git.git_fixtures import Repository, git
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

KILLS = 20
BETWEEN_COMMITS_S = 1.0
DEPLOYS_KEPT = 1_000
STEPS = ("scheduled", "pulled", "starting", "healthy", "routed", "stopped")


async def main(kills: int) -> int:
    """1 where the end is not as people expect it."""
    with tempfile.TemporaryDirectory() as folder, local_registry(Path(folder) / "images") as url:
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        async with running(Path(folder) / "dev", registry) as cluster:
            app = Repository(Path(folder) / "app")
            _push(app, registry, 0)
            addresses = [cluster.dev.address(name) for name in cluster.dev.names]
            async with Client(addresses, cluster.founding.token) as client:
                await client.add_source(SourceBody(name="app", url=app.url, poll="1s"))
                await eventually(lambda: _runs(client, app.head()))
                pushing = asyncio.create_task(_keep_pushing(app, registry))
                for number in range(1, kills + 1):
                    step = STEPS[number % len(STEPS)]
                    await _reaches(client, step)
                    killed = await kill_the_leader(cluster, client)
                    print(f"{number}: {killed} led, was killed after {step!r}, and is back",
                          flush=True)
                pushing.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await pushing
                await eventually(lambda: _runs(client, app.head()), 120.0)
                return _judge(app, (await client.deploys(limit=DEPLOYS_KEPT)).deploys)


def _push(app: Repository, registry: str, number: int) -> None:
    app.commit({"app.mill": f'''service "web" {{
  image = "{registry}/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  env {{ COMMIT = "{number}" }}
  health {{ path = "/health"; interval = "1s" }}
}}'''})


async def _keep_pushing(app: Repository, registry: str) -> None:
    number = 0
    while True:
        await asyncio.sleep(BETWEEN_COMMITS_S)
        number += 1
        _push(app, registry, number)


async def _runs(client: Client, commit: str) -> bool:
    try:
        source = await client.source("app")
    except MillError:
        return False
    return (source.status, source.applied) == ("synced", commit)


async def _reaches(client: Client, step: str) -> None:
    """Wait until a deploy takes that step."""
    after = (await client.status()).index
    async with asyncio.timeout(120), contextlib.aclosing(client.follow_events(after)) as events:
        async for event in events:
            if event.data.get("phase") == step:
                return


async def kill_the_leader(cluster: Cluster, client: Client) -> str:
    """Once another one leads and the one that was killed is back, its name."""
    leader = ""

    async def led() -> bool:
        nonlocal leader
        leader = await _leader(client)
        return bool(leader)

    await eventually(led)
    (process,) = processes_with(str(cluster.dev.data / leader / "node.json"))
    os.kill(process, signal.SIGKILL)

    async def followed() -> bool:
        return await _leader(client) not in ("", leader)

    await eventually(followed)
    await eventually(lambda: started(cluster, leader))
    return leader


async def _leader(client: Client) -> str:
    try:
        return (await client.status()).leader or ""
    except MillError:
        return ""


def _judge(app: Repository, deploys: tuple[DeployRecord, ...]) -> int:
    """Say how it went; 1 where a commit was deployed twice."""
    outcomes = Counter(deploy.outcome for deploy in deploys)
    times = Counter(deploy.origin.commit for deploy in deploys if deploy.outcome == "deployed")
    begun = Counter(deploy.origin.commit for deploy in deploys)
    twice = [commit for commit, count in times.items() if count > 1]
    pushed = git(app.folder, "rev-list", "--count", "HEAD")
    print(f"{pushed} pushes, the last one runs; deploys: {dict(outcomes)} of {len(begun)} commits, "
          f"{sum(count > 1 for count in begun.values())} of them begun again, "
          f"{len(twice)} deployed twice")
    return 1 if twice else 0


if __name__ == "__main__":
    raise SystemExit(asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else KILLS)))

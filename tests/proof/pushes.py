"""Push commits while the leader is killed repeatedly: `python -m tests.proof.pushes [KILLS]`.

Three real nodes watch a repository that gets one commit per second. The leader is killed with
SIGKILL during a deploy, after a different phase each time, and restarted. In the end the newest
commit must be running, and no commit may have been deployed twice.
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

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.deploys import ListDeploys
from reconciler.api.calls.sources import AddSource, ShowSource
from reconciler.api.client import Client
from reconciler.api.types.rows import DeployRecord
from reconciler.api.types.sources import AddSourceRequest
from reconciler.dev.cluster import find_node_pids
from reconciler.errors import MillError
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster, try_start_node
from tests.git.git_fixtures import GitWorkTree, git
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

DEFAULT_KILLS = 20
COMMIT_INTERVAL_S = 1.0
DEPLOY_LIST_LIMIT = 1_000
STEPS = ("scheduled", "pulled", "starting", "healthy", "routed", "stopped")


async def main(kills: int) -> int:
    """Run the scenario, and return 1 if a commit was deployed twice."""
    with (
        tempfile.TemporaryDirectory() as temp_dir,
        local_registry(Path(temp_dir) / "images") as url,
    ):
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        async with run_cluster(Path(temp_dir) / "dev", registry) as cluster:
            app = GitWorkTree(Path(temp_dir) / "app")
            _push(app, registry, 0)
            addresses = [cluster.dev.api_url(name) for name in cluster.dev.node_names]
            async with Client(addresses, cluster.bootstrap.token) as client:
                await client.call(AddSource(AddSourceRequest(name="app", url=app.url, poll="1s")))
                await eventually(lambda: _is_synced(client, app.head()))
                pushing = asyncio.create_task(_keep_pushing(app, registry))
                for number in range(1, kills + 1):
                    step = STEPS[number % len(STEPS)]
                    await _wait_for_phase(client, step)
                    killed = await kill_and_restart_leader(cluster, client)
                    print(
                        f"{number}: {killed} led, was killed after {step!r}, and is back",
                        flush=True,
                    )
                pushing.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await pushing
                await eventually(lambda: _is_synced(client, app.head()), 120.0)
                return _report_results(
                    app, (await client.call(ListDeploys(limit=DEPLOY_LIST_LIMIT))).deploys
                )


def _push(app: GitWorkTree, registry: str, number: int) -> None:
    app.commit(
        {
            "app.mill": f'''service "web" {{
  image = "{registry}/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  env {{ COMMIT = "{number}" }}
  health {{ path = "/health"; interval = "1s" }}
}}'''
        }
    )


async def _keep_pushing(app: GitWorkTree, registry: str) -> None:
    number = 0
    while True:
        await asyncio.sleep(COMMIT_INTERVAL_S)
        number += 1
        _push(app, registry, number)


async def _is_synced(client: Client, commit: str) -> bool:
    try:
        source = await client.call(ShowSource("app"))
    except MillError:
        return False
    return (source.status, source.applied) == ("synced", commit)


async def _wait_for_phase(client: Client, step: str) -> None:
    """Wait until a deploy reaches the phase `step`."""
    after = (await client.call(ShowStatus())).index
    async with asyncio.timeout(120), contextlib.aclosing(client.follow_events(after)) as events:
        async for event in events:
            if event.data.get("phase") == step:
                return


async def kill_and_restart_leader(cluster: EndToEndCluster, client: Client) -> str:
    """Kill the leader, wait for a successor, restart the killed node and return its name."""
    leader = ""

    async def has_leader() -> bool:
        nonlocal leader
        leader = await _leader(client)
        return bool(leader)

    await eventually(has_leader)
    (process,) = find_node_pids(str(cluster.dev.data_dir / leader / "node.json"))
    os.kill(process, signal.SIGKILL)

    async def has_new_leader() -> bool:
        return await _leader(client) not in ("", leader)

    await eventually(has_new_leader)
    await eventually(lambda: try_start_node(cluster, leader))
    return leader


async def _leader(client: Client) -> str:
    try:
        return (await client.call(ShowStatus())).leader or ""
    except MillError:
        return ""


def _report_results(app: GitWorkTree, deploys: tuple[DeployRecord, ...]) -> int:
    """Print a summary, and return 1 if a commit was deployed twice."""
    outcomes = Counter(deploy.outcome for deploy in deploys)
    times = Counter(deploy.origin.commit for deploy in deploys if deploy.outcome == "deployed")
    attempts = Counter(deploy.origin.commit for deploy in deploys)
    twice = [commit for commit, count in times.items() if count > 1]
    pushed = git(app.directory, "rev-list", "--count", "HEAD")
    print(
        f"{pushed} pushes, the last one runs; deploys: {dict(outcomes)} of {len(attempts)} "
        "commits, "
        f"{sum(count > 1 for count in attempts.values())} of them begun again, "
        f"{len(twice)} deployed twice"
    )
    return 1 if twice else 0


if __name__ == "__main__":
    raise SystemExit(asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else DEFAULT_KILLS)))

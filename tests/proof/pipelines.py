"""Two CI pipelines and a webhook deploy concurrently while the leader is killed repeatedly.

Run `python -m tests.proof.pipelines [MINUTES]`. Each pipeline repeatedly runs `mill deploy` for its
own service, sometimes with a version that never becomes healthy and sometimes with a service that
both share. A third team pushes commits and its forge calls the webhook; every commit of a fourth
repository fails. No deploy may be rejected because of another, and every push must be deployed.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
import os
import sys
import tempfile
from collections import Counter
from datetime import datetime
from itertools import combinations
from pathlib import Path

import httpx

from reconciler.api.address import address_to_base_url
from reconciler.api.calls.deploys import ListDeploys
from reconciler.api.calls.services import ListServices
from reconciler.api.calls.sources import AddSource, ShowSource
from reconciler.api.client import Client
from reconciler.api.types.rows import DeployRecord
from reconciler.api.types.sources import AddSourceRequest
from reconciler.errors import MillError
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.git.git_fixtures import GitWorkTree
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry
from tests.proof.pushes import DEPLOY_LIST_LIMIT, kill_and_restart_leader

DEFAULT_MINUTES = 5.0
KILL_INTERVAL_S = 40.0
MILL_ARGV = (sys.executable, "-m", "reconciler.cli.main")


def service_manifest(name: str, registry: str, iteration: int, tag: str = "v1") -> str:
    return f'''service "{name}" {{
  image = "{registry}/web:{tag}"; port = 3000; cpu = 0.1; memory = "64M"
  env {{ TURN = "{iteration}" }}
  health {{ path = "/health"; interval = "500ms"; deadline = "15s" }}
}}
'''


async def run_pipeline(
    cluster: EndToEndCluster, directory: Path, name: str, stop: asyncio.Event
) -> Counter[str]:
    """Deploy repeatedly until `stop` is set, and return the counts by outcome. Asserts each
    outcome.
    """
    counts: Counter[str] = Counter()
    manifest, iteration = directory / f"{name}.mill", 0
    addresses = [cluster.dev.api_url(node) for node in cluster.dev.node_names]
    while not stop.is_set():
        iteration += 1
        unhealthy, with_common = iteration % 5 == 0, iteration % 3 == 0
        text = service_manifest(name, cluster.registry, iteration, "vbad" if unhealthy else "v1")
        text += (
            service_manifest("common", cluster.registry, iteration)
            if with_common and not unhealthy
            else ""
        )
        manifest.write_text(text)
        deploying = await asyncio.create_subprocess_exec(
            *MILL_ARGV,
            "deploy",
            str(manifest),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={
                **os.environ,
                "MILL_ADDRESS": ",".join(addresses),
                "MILL_TOKEN": cluster.bootstrap.token,
            },
        )
        output = (await deploying.communicate())[0].decode()
        assert deploying.returncode == int(unhealthy), f"{name}, turn {iteration}: {output}"
        waited = "  waiting for d-" in output
        assert with_common or not waited, f"{name} waited for nothing of its own: {output}"
        counts["ill" if unhealthy else "well"] += 1
        counts["waited"] += waited
    return counts


async def run_pushes(
    cluster: EndToEndCluster,
    client: Client,
    app: GitWorkTree,
    unhealthy: GitWorkTree,
    stop: asyncio.Event,
) -> int:
    """Repeatedly push, call the webhook and wait for the deploy. Return the number of pushes.

    Commits pushed to `unhealthy` at the same time must never go live.
    """
    await client.call(AddSource(AddSourceRequest(name="ill", url=unhealthy.url, poll="1s")))
    created = await client.call(AddSource(AddSourceRequest(name="app", url=app.url, poll="1h")))
    assert isinstance(created.webhook_secret, str)
    iteration = 0
    async with httpx.AsyncClient() as forge:
        while not stop.is_set():
            iteration += 1
            unhealthy.commit(
                {"ill.mill": service_manifest("ill", cluster.registry, iteration, "vbad")}
            )
            commit = app.commit(
                {"app.mill": service_manifest("pushed", cluster.registry, iteration)}
            )
            body = json.dumps({"ref": "refs/heads/main", "after": commit}).encode()
            signature = hmac.new(created.webhook_secret.encode(), body, hashlib.sha256).hexdigest()

            hook = (
                address_to_base_url(cluster.dev.api_url(cluster.dev.node_names[iteration % 3]))
                + "/v1/hooks/app"
            )

            async def call_webhook(
                hook: str = hook, body: bytes = body, signature: str = signature
            ) -> bool:
                try:
                    response = await forge.post(
                        hook,
                        content=body,
                        headers={
                            "x-hub-signature-256": f"sha256={signature}",
                            "x-github-event": "push",
                            "content-type": "application/json",
                        },
                    )
                except httpx.HTTPError:
                    return False  # the node is being killed; forges retry too
                return response.status_code == 202

            async def is_synced(commit: str = commit) -> bool:
                try:
                    source = await client.call(ShowSource("app"))
                except MillError:
                    return False  # retry with the next leader
                return (source.status, source.applied) == ("synced", commit)

            await eventually(call_webhook)
            await eventually(is_synced, 120.0)
    services = (await client.call(ListServices())).services
    assert all(item.revision == 0 for item in services if item.name == "ill"), services
    return iteration


def count_overlapping_pairs(deploys: tuple[DeployRecord, ...]) -> int:
    """Return how many pairs of deploys overlapped in time."""
    times = [
        (started := datetime.fromisoformat(item.started_at).timestamp(), started + item.elapsed)
        for item in deploys
    ]
    return sum(a[0] < b[1] and b[0] < a[1] for a, b in combinations(times, 2))


async def main(minutes: float) -> int:
    """Run the scenario and return 0 if deploys overlapped. Raises at the first wrong outcome."""
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "images") as url:
        publish_demo_images(url)
        async with run_cluster(Path(name) / "dev", url.removeprefix("http://")) as cluster:
            addresses = [cluster.dev.api_url(node) for node in cluster.dev.node_names]
            async with Client(addresses, cluster.bootstrap.token) as client:
                stop, loop = asyncio.Event(), asyncio.get_running_loop()
                end_at, kills = loop.time() + 60 * minutes, 0
                async with asyncio.TaskGroup() as teams:
                    ci = [
                        teams.create_task(run_pipeline(cluster, Path(name), item, stop))
                        for item in ("shop", "blog")
                    ]
                    pushed = teams.create_task(
                        run_pushes(
                            cluster,
                            client,
                            GitWorkTree(Path(name) / "app"),
                            GitWorkTree(Path(name) / "ill"),
                            stop,
                        )
                    )
                    while (remaining_s := end_at - loop.time()) > 0:
                        await asyncio.sleep(min(remaining_s, KILL_INTERVAL_S))
                        if remaining_s > KILL_INTERVAL_S:
                            print(
                                f"{await kill_and_restart_leader(cluster, client)} led, and was "
                                "killed",
                                flush=True,
                            )
                            kills += 1
                    stop.set()
                deploys = (await client.call(ListDeploys(limit=DEPLOY_LIST_LIMIT))).deploys
                pairs = count_overlapping_pairs(deploys)
                print(
                    f"{sum((item.result() for item in ci), Counter())} by pipelines, "
                    f"{pushed.result()} pushes, {kills} leaders killed; {len(deploys)} deploys, "
                    f"{pairs} pairs of them side by side"
                )
                return 0 if pairs else 1


if __name__ == "__main__":
    raise SystemExit(
        asyncio.run(main(float(sys.argv[1]) if len(sys.argv) > 1 else DEFAULT_MINUTES))
    )

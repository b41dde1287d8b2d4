"""Measure the web UI in Chromium with 100 services and 1,000 allocations.

The node is this process, with the real API and web UI over an in-memory log; no container runs. The
results are CPU times of the node's event loop and the browser's rendering thread. They equal a
user's wait on an idle machine, regardless of this machine's load.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.figures import Figure, rounds, run_benchmark
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, ReplicaSlot, ServiceChange
from reconciler.language.spec import spec_hash
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import ApiTestCluster
from tests.ui.browser import BrowserTab, launch_browser

SERVICES, REPLICAS, NODES = 100, 10, 5
SERVICES_PER_DEPLOY = 20
PAGE_LOADS = 15
SETTLE_S, IDLE_MEASUREMENT_S = 2.0, 2.0
FLAPPING_ALLOCATIONS = 4
"""The number of allocations that fail and recover in a round."""
PAGE_LOAD = Figure(
    f"a web page of {SERVICES} services, to its first text: processor time of node and browser",
    "s",
    limit=0.1,
)
LIVE_UPDATE = Figure(
    f"a change on a page with {SERVICES * REPLICAS:,} allocations, in the browser",
    "s",
    limit=0.05,  # A longer task is felt as a stutter (W3C Long Tasks).
)
IDLE_PAGE = Figure("a page that is open while nothing changes", "% of a core", limit=0.5)
HAS_PAINTED_JS = "performance.getEntriesByName('first-contentful-paint').length"
COUNT_UPDATES_JS = "window.updates = 0; stream.addEventListener('message', () => updates++)"


async def main() -> None:
    async with large_cluster() as cluster:
        login_path = (await cluster.client().post("/v1/session")).json()["path"]
        await asyncio.to_thread(measure_pages, cluster, login_path, asyncio.get_running_loop())


def measure_pages(
    cluster: ApiTestCluster, login_path: str, loop: asyncio.AbstractEventLoop
) -> None:
    """Browse the pages from a worker thread while the node runs on `loop`."""
    base = cluster.nodes[0].url

    def node_s() -> float:
        return asyncio.run_coroutine_threadsafe(thread_cpu_s(), loop).result()

    def browser_s(page: BrowserTab) -> float:
        metrics = page.call("Performance.getMetrics")["metrics"]
        return next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration")

    with launch_browser() as page:
        page.call("Performance.enable", timeDomain="threadTicks")
        page.navigate(base + login_path)
        for _ in rounds(at_least=PAGE_LOADS):
            before = node_s()
            page.navigate(f"{base}/")
            page.wait_until(HAS_PAINTED_JS)
            # The browser's metric restarts with each page load.
            PAGE_LOAD.record(browser_s(page) + node_s() - before)
        page.wait_until("stream.readyState === 1")
        time.sleep(SETTLE_S)
        for _ in rounds():
            before = node_s()
            time.sleep(IDLE_MEASUREMENT_S)
            IDLE_PAGE.record(100 * (node_s() - before) / IDLE_MEASUREMENT_S)
        page.navigate(f"{base}/services")
        page.wait_until("stream.readyState === 1")
        page.evaluate(COUNT_UPDATES_JS)
        time.sleep(SETTLE_S)
        for _ in rounds():
            page.evaluate("updates = 0")
            before = browser_s(page)
            asyncio.run_coroutine_threadsafe(flap_allocations(cluster), loop).result()
            page.wait_until("updates && !document.querySelector('.tree .icon.bad')")
            LIVE_UPDATE.record((browser_s(page) - before) / page.evaluate("updates"))


async def thread_cpu_s() -> float:
    """Return the CPU seconds of the event loop's thread."""
    return time.thread_time()


async def flap_allocations(cluster: ApiTestCluster) -> None:
    """Make some allocations unhealthy and healthy again, to trigger live updates."""
    ledger = cluster.nodes[0].ledger
    for alloc in list(ledger.state.allocations.values())[
        :: SERVICES * REPLICAS // FLAPPING_ALLOCATIONS
    ]:
        await ledger.propose_command(
            c.SetAllocStatus(alloc=alloc.id, status="running", was="healthy")
        )
        await asyncio.sleep(0.25)
        await ledger.propose_command(
            c.SetAllocStatus(alloc=alloc.id, status="healthy", was="running")
        )


@asynccontextmanager
async def large_cluster() -> AsyncIterator[ApiTestCluster]:
    """Yield a cluster with many services, all healthy."""
    cluster = ApiTestCluster(format=FORMAT)
    await cluster.start(1)
    try:
        ledger = cluster.nodes[0].ledger
        for number in range(2, NODES + 1):
            await ledger.propose_command(
                c.RegisterNode(
                    name=f"node-{number}",
                    number=number,
                    agent=f"127.0.0.1:{number}",
                    log="",
                    api=f"127.0.0.1:{number}",
                    cpu_milli=64_000,
                    memory_bytes=128 << 30,
                    format=FORMAT,
                )
            )
        names = [f"service-{number}" for number in range(SERVICES)]
        for first in range(0, SERVICES, SERVICES_PER_DEPLOY):
            await record_successful_deploy(cluster, names[first : first + SERVICES_PER_DEPLOY])
        yield cluster
    finally:
        await cluster.stop()


async def record_successful_deploy(cluster: ApiTestCluster, names: list[str]) -> None:
    """Write all log entries of a successful deploy."""
    node, slots = (
        cluster.nodes[0],
        tuple(ReplicaSlot(f"node-{1 + n % NODES}") for n in range(REPLICAS)),
    )
    propose = node.ledger.propose_command
    deploy_id = await node.deploys.propose_deploy(
        tuple(
            ServiceChange(
                service=name,
                action="create",
                digest="sha256:" + "a" * 64,
                to_revision=1,
                slots=slots,
                spec_hash=spec_hash(node.deploys.spec(name)),
                strategy="surge",
            )
            for name in names
        ),
        DeployTrigger(
            kind="git", source="app", commit="a" * 40, author="ann", subject=f"Add {names[0]}"
        ),
    )
    allocs = await node.deploys.schedule(deploy_id)
    for image, node_name in sorted({(alloc.image, alloc.node) for alloc in allocs}):
        await propose(c.RecordPull(deploy_id, image, node_name, cached=False))
    await propose(c.FinishPulls(deploy_id))
    for alloc in allocs:
        for was, status in (
            ("pending", "starting"),
            ("starting", "running"),
            ("running", "healthy"),
        ):
            await propose(
                c.SetAllocStatus(alloc=alloc.id, status=status, was=was, elapsed_ms=1_200)
            )
    for name in names:
        await propose(c.MarkServiceHealthy(deploy_id, name, 1_200))
    for step in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        await propose(step(deploy_id))


if __name__ == "__main__":
    run_benchmark(main)

"""Measure the web UI in Chromium with 100 services and 1,000 allocations.

Usage: `python -m bench.screen`

The node is this process, with the real API and web UI over an in-memory log; no container runs. The
results are CPU times of the node's event loop and the browser's rendering thread. They equal a
user's wait on an idle machine, regardless of this machine's load.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, publish
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, ReplicaSlot, ServiceChange
from reconciler.language.spec import spec_hash
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import ApiTestCluster
from tests.ui.browser import BrowserTab, launch_browser

SERVICES, REPLICAS, NODES = 100, 10, 5
SERVICES_PER_DEPLOY = 20
PAGE_LOADS = 15
SETTLE_S, IDLE_MEASUREMENT_S = 2.0, 20.0
FLAPPING_ALLOCATIONS = 20
"""The number of allocations that fail and recover while a page is open."""
TARGET_LOAD_MS, TARGET_UPDATE_MS, TARGET_IDLE_PERCENT = 100.0, 50.0, 0.5
"""Targets: the time to first paint, node and browser together; the browser's time per update, above
which it is felt as a stutter (W3C Long Tasks); and the CPU usage for an open page.
"""
HAS_PAINTED_JS = "performance.getEntriesByName('first-contentful-paint').length"
COUNT_UPDATES_JS = "window.updates = 0; stream.addEventListener('message', () => updates++)"


class UiTimings(NamedTuple):
    """CPU times of a page load and a live update, and the CPU usage for an idle page."""

    node_ms: float
    browser_ms: float
    update_ms: float
    idle_percent: float


async def main() -> int:
    """Return 1 if a result misses its target."""
    async with large_cluster() as cluster:
        login_path = (await cluster.client().post("/v1/session")).json()["path"]
        timings = await asyncio.to_thread(
            measure_pages, cluster, login_path, asyncio.get_running_loop()
        )
    view = timings.node_ms + timings.browser_ms
    print(
        f"a view, to its first text: {view:.0f} ms, of these {timings.node_ms:.0f} on the node "
        f"(aim {TARGET_LOAD_MS:.0f})"
    )
    print(
        f"a change on a page with {SERVICES * REPLICAS} allocations: {timings.update_ms:.0f} ms in "
        f"the browser (aim {TARGET_UPDATE_MS:.0f})"
    )
    print(
        f"an open page while nothing changes: {timings.idle_percent:.2f} % of a core (aim "
        f"{TARGET_IDLE_PERCENT})"
    )
    for what, measured, target in (
        (
            f"a [page](../reference/web-ui.md) of {SERVICES} services, to its first text: "
            "processor time of node and browser",
            f"{view:.0f} ms",
            f"{TARGET_LOAD_MS:g} ms",
        ),
        (
            f"a change on a page with {SERVICES * REPLICAS:,} allocations, in the browser",
            f"{timings.update_ms:.0f} ms",
            f"{TARGET_UPDATE_MS:g} ms",
        ),
        (
            "a page that is open while nothing changes",
            f"{timings.idle_percent:.2f} % of a core",
            f"{TARGET_IDLE_PERCENT} %",
        ),
    ):
        publish(Figure(what, measured, target=target))
    return int(
        view > TARGET_LOAD_MS
        or timings.update_ms > TARGET_UPDATE_MS
        or timings.idle_percent > TARGET_IDLE_PERCENT
    )


def measure_pages(
    cluster: ApiTestCluster, login_path: str, loop: asyncio.AbstractEventLoop
) -> UiTimings:
    """Browse the pages from a worker thread while the node runs on `loop`."""
    base = cluster.nodes[0].url

    def node_ms() -> float:
        return asyncio.run_coroutine_threadsafe(thread_cpu_s(), loop).result() * 1000

    def browser_ms(page: BrowserTab) -> float:
        metrics = page.call("Performance.getMetrics")["metrics"]
        return 1000 * next(
            metric["value"] for metric in metrics if metric["name"] == "TaskDuration"
        )

    with launch_browser() as page:
        page.call("Performance.enable", timeDomain="threadTicks")
        page.navigate(base + login_path)
        spent_ms, busy_ms = [], []
        for _ in range(PAGE_LOADS):
            before = node_ms()
            page.navigate(f"{base}/")
            page.wait_until(HAS_PAINTED_JS)
            busy_ms.append(browser_ms(page))  # The metric restarts with each page load.
            spent_ms.append(node_ms() - before)
        page.wait_until("stream.readyState === 1")
        time.sleep(SETTLE_S)
        before = node_ms()
        time.sleep(IDLE_MEASUREMENT_S)
        idle = (node_ms() - before) / IDLE_MEASUREMENT_S / 10
        page.navigate(f"{base}/services")
        page.wait_until("stream.readyState === 1")
        page.evaluate(COUNT_UPDATES_JS)
        time.sleep(SETTLE_S)
        before = browser_ms(page)
        asyncio.run_coroutine_threadsafe(flap_allocations(cluster), loop).result()
        page.wait_until("updates && !document.querySelector('.tree .icon.bad')")
        return UiTimings(
            statistics.median(spent_ms),
            statistics.median(busy_ms),
            (browser_ms(page) - before) / page.evaluate("updates"),
            idle,
        )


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
    treat_termination_as_interrupt()
    raise SystemExit(asyncio.run(main()))

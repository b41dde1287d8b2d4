"""Run incidents side by side on one cluster of lab machines."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from reconciler.net.netns import run_in_namespace
from tests.images.build import push_image
from tests.images.registry import local_registry
from tests.machines.cluster import LabCluster, lab_cluster
from tests.proof.incidents.pair import APPS_DIR, VISITOR_ADDRESSES, Pair
from tests.proof.incidents.table import (
    Incident,
    compute_latencies_s,
    compute_share,
    count_slow,
    find_violation,
)
from tests.proof.real_programs.images import build_java_image, build_python_image
from tests.proof.real_programs.table import run_postgres

IMAGE_BUILDERS = {"flask": build_python_image, "spring": build_java_image}
MAX_SHORT_INCIDENTS = 7
"""How many run at once, beside the first six. More would compete for the processor."""


class Result(NamedTuple):
    name: str
    violation: str
    summary: str


def run_incidents(
    incidents: Mapping[str, Incident],
    nodes: int,
    directory: Path,
    tree: Path | None = None,
    report: Callable[[Result], None] = lambda _: None,
) -> list[Result]:
    """Return each incident's result. `tree` is another checkout of mill to run."""
    with local_registry(directory / "images") as url:
        for app in {incident.app for incident in incidents.values()}:
            image = IMAGE_BUILDERS[app](APPS_DIR / app)
            push_image(url, app, "base", image)
            root = directory / f"root-{app}"
            root.mkdir()
            layer = max(image.blobs.values(), key=len)
            subprocess.run(["tar", "-xz", "-C", root], input=layer, check=True)
    with contextlib.ExitStack() as stack:
        machines = stack.enter_context(
            lab_cluster(nodes, directory, directory / "images", fork_cli=True)
        )
        if tree:
            machines.trees = dict.fromkeys(range(1, nodes + 1), tree)
        machines.form_cluster(nodes)
        machines.mill(1, "label", "node-1", "builder")  # each builder would copy the base images
        if any(incident.needs == "database" for incident in incidents.values()):
            stack.enter_context(run_postgres(machines))
        for address in VISITOR_ADDRESSES:
            machines.lab.run(0, ["ip", "address", "add", address, "dev", "lo"]).check_returncode()
        outside = Path(machines.lab.machine(0).netns)
        return run_in_namespace(outside, lambda: asyncio.run(_run_all(machines, incidents, report)))


async def _run_all(
    machines: LabCluster, incidents: Mapping[str, Incident], report: Callable[[Result], None]
) -> list[Result]:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * len(incidents) + 2))
    setups, turns = asyncio.Lock(), asyncio.Semaphore(MAX_SHORT_INCIDENTS + 6)

    async def run(name: str, incident: Incident) -> Result:
        root = machines.directory / f"root-{incident.app}"
        pair = Pair(
            machines, name, incident.app, incident.replicas, incident.needs, root, incident.server
        )
        async with turns, contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(pair.close)
            try:
                async with setups:
                    await pair.set_up()
                result = await _observe(pair, incident)
                await pair.mill("scale", f"{name}=0")
            except (AssertionError, OSError) as error:
                result = Result(name, "could not run", repr(error))
        report(result)
        return result

    results = await asyncio.gather(*(run(*row) for row in incidents.items() if not row[1].is_alone))
    return results + [await run(*row) for row in incidents.items() if row[1].is_alone]


async def _observe(pair: Pair, incident: Incident) -> Result:
    recorder = asyncio.create_task(pair.record_restarts())
    try:
        await incident.script(pair)
        visits = [(await mill, await plain) for mill, plain in pair.requests]
    finally:
        recorder.cancel()
    mill, plain = zip(*visits, strict=True)
    mill_s, plain_s = compute_latencies_s(visits)
    summary = (
        f"mill {compute_share(mill):.1%}, nginx {compute_share(plain):.1%} of {len(visits)}; "
        f"mean {mill_s:.1f} s and {plain_s:.1f} s; "
        f"slow {count_slow(mill)} and {count_slow(plain)}; {len(pair.restarts_s)} restarts"
    )
    violation = find_violation(incident, visits, pair.restarts_s, pair.pushes[-1])
    return Result(pair.name, violation, summary)

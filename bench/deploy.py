"""Time deploys from POST to `done` on three real nodes, against plain containerd and Docker Swarm.

Usage: `python -m bench.deploy [--runs 5] [--sizes 5,50] [--no-swarm]`

Images are already pulled, services are ready 100 ms after they start, and health checks run every
second. Each round gives every system the same work in turn, so that machine noise affects them
equally. The report shows medians over the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from datetime import datetime
from pathlib import Path

from bench.cleanup import treat_termination_as_interrupt
from bench.ctr_baseline import BASE_WORKLOADS, READY_AFTER_MS, CtrClient, Workload, small_workloads
from bench.figures import compare_durations, for_readme, publish
from bench.swarm import SETTLE_S, SwarmClient, SwarmUnavailableError, running_swarm
from reconciler.api.client import Client, DeployOptions
from reconciler.api.sse import DeployEvent
from reconciler.dev.cluster import DevCluster, DevClusterOptions
from reconciler.executor.containerd.daemon import daemon_paths
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry
from tests.support.ports import free_base_port

DEPLOY_PHASES = ("admit", "schedule", "pull", "start", "health", "settle", "commit+route", "retire")
NODES = 3
TARGET_RATIO = 1.3
MILESTONES = ("healthy", "routed", "done")
LARGE_DEPLOY_SERVICES = 20
"""Deploys with at least this many services are repeated less often."""
PROBE_INTERVAL_S = 1.0
FIRST_DEPLOYS_PER_ROUND = 5
"""A round counts the median. One pair is so short that its ratio varies from 1.0 to 1.5."""
TEARDOWN_PAUSE_S = 6.0
"""Time for the kernel and the daemons to finish removing the previous round's containers."""

PhaseSamples = dict[str, list[float]]


class DeployTimer:
    """Runs deploys on a cluster and times them: the total at the client, and the phases by the
    times in the log.
    """

    def __init__(self, client: Client, registry: str) -> None:
        self._client = client
        self._registry = registry
        self._round = 0

    @property
    def client(self) -> Client:
        return self._client

    def format_manifest(self, workloads: Sequence[Workload], project: str = "") -> str:
        """Return a manifest with a new version of every workload."""
        self._round += 1
        blocks = [_service_block(workload, self._registry, self._round) for workload in workloads]
        return "\n".join([f'project = "{project}"', *blocks] if project else blocks)

    async def deploy(
        self, workloads: Sequence[Workload], *, migrating: bool = False, project: str = ""
    ) -> dict[str, float]:
        """Deploy a new version of every workload and return the seconds per phase and milestone.

        With `migrating`, the deploy first runs a task that exits immediately.
        """
        text = self.format_manifest(workloads, project)
        if migrating:
            text += (
                f'\ntask "migrate" {{ image = "{self._registry}/{workloads[0].image}"; '
                f'command = ["exit", "0"]; run = "before"; cpu = 0.1; memory = "64M"\n'
                f'env {{ ROUND = "{self._round}" }}\n}}'
            )
        started_at, received = time.time(), []
        async for event in self._client.deploy({"app.mill": text}):
            received.append((time.time() - started_at, event))
        *progress, done = received
        assert done[1].step.outcome == "deployed", done[1].data
        events = [event for _, event in progress if event.id is not None]
        last_start = await self._last_container_start(events) - started_at
        times = await self._log_entry_times(events)
        timeline = [(times[event.id] - started_at, event) for event in events]
        return phase_durations([*timeline, done], last_start)

    async def _log_entry_times(self, events: Sequence[DeployEvent]) -> dict[int | None, float]:
        """Return the Unix time of each event's log entry. Progress events arrive in batches, so
        their arrival times would not show the phases.
        """
        times: dict[int | None, float] = {}
        async with aclosing(self._client.follow_events((events[0].id or 1) - 1)) as rows:
            async for row in rows:
                times[row.index] = datetime.fromisoformat(row.at).timestamp()
                if row.index == events[-1].id:
                    break
        return times

    async def _last_container_start(self, events: Sequence[DeployEvent]) -> float:
        """Return the Unix time at which the last container's process started.

        The process logs its first line immediately, before the 100 ms that it needs to become
        ready.
        """
        starts = []
        for alloc in {event.step.alloc for event in events if event.step.phase == "starting"}:
            async for row in self._client.logs(alloc):
                starts.append(datetime.fromisoformat(row.ts).timestamp())
                break
        return max(starts)

    async def remove_services(self) -> None:
        options = DeployOptions(prune=True)
        events = [event async for event in self._client.deploy({"app.mill": ""}, options)]
        assert events[-1].step.outcome == "deployed", events[-1].data


def _service_block(workload: Workload, registry: str, round_: int) -> str:
    env = {"READY_AFTER_MS": str(READY_AFTER_MS), "ROUND": str(round_), **dict(workload.env)}
    lines = [
        f'service "{workload.name}" {{',
        f'  image = "{registry}/{workload.image}"',
        f"  port = {workload.port}; replicas = {workload.replicas}",
        f'  cpu = {workload.cpu}; memory = "{workload.memory_mib}M"',
        f'  health {{ path = "{workload.path}"; interval = "1s" }}',
        "  env { " + "; ".join(f'{name} = "{value}"' for name, value in env.items()) + " }",
    ]
    lines += [f'  route "{workload.route}" {{ path = "/" }}'] if workload.route else []
    return "\n".join([*lines, "}"])


def phase_durations(
    events: Sequence[tuple[float, DeployEvent]], last_start: float
) -> dict[str, float]:
    """Compute the duration of each deploy phase from the times of its events.

    A phase ends with its last event; `start` ends with the last container's first log line.
    `health` includes the containers' READY_AFTER_MS, and `settle` is set by the manifest, so both
    delays are excluded from `own`, which is mill's overhead.
    """
    last: dict[str, float] = {}
    for at, event in events:
        step = event.step
        if step.phase == "pulled" and step.image:
            continue  # The phase ends with the last event, which names no image.
        last[step.phase or event.event] = at
    settle = SETTLE_S if "stopped" in last else 0.0
    ends = [
        last["started"],
        last["scheduled"],
        last["pulled"],
        last_start,
        last["healthy"],
        last["healthy"] + settle,
        last["routed"],
        last["done"],
    ]
    durations = {
        name: end - before
        for name, before, end in zip(DEPLOY_PHASES, [0.0, *ends], ends, strict=False)
    }
    durations |= {moment: last[moment] for moment in MILESTONES}
    durations["own"] = last["done"] - settle - READY_AFTER_MS / 1000
    return durations


@asynccontextmanager
async def benchmark_cluster(
    directory: Path, registry: str, cpu_milli: int = 0
) -> AsyncIterator[tuple[DeployTimer, CtrClient]]:
    """Start three nodes that have the images, and yield a timer and a `ctr` for
    their containerd.
    """
    dev = DevCluster(
        DevClusterOptions(
            nodes=NODES, data=directory, base_port=free_base_port(NODES), cpu_milli=cpu_milli
        ),
        print,
    )
    try:
        async with dev.start_and_stop_on_exit() as bootstrap:
            paths = daemon_paths(dev.data_dir / "containerd")
            ctr = CtrClient(paths.socket, paths.runc_root)
            for image in sorted({workload.image for workload in BASE_WORKLOADS}):
                await ctr.pull(f"{registry}/{image}")
            addresses = [dev.api_url(name) for name in dev.node_names]
            async with Client(addresses, bootstrap.token) as client:
                await client.set_secret("db.url", "postgres://db.example.com/app")
                mill = DeployTimer(client, registry)
                # Four services per node, so that each pulls both images.
                everywhere = (
                    *small_workloads(12),
                    *BASE_WORKLOADS,
                )
                await mill.deploy(
                    [*everywhere, Workload("fill", "api:v1", 8080, 3, 0.02, 16, "/health")]
                )
                await mill.remove_services()
                yield mill, ctr
    finally:
        await dev.reset(volumes=True)


async def run_round(
    number: int,
    mill: DeployTimer,
    ctr: CtrClient,
    registry: str,
    peer: SwarmClient | None,
    sizes: Sequence[int],
    samples: dict[str, PhaseSamples],
) -> None:
    """Run every scenario once, alternating between the systems."""
    # Otherwise the first system alone would pay for the previous round's cleanup and cold caches.
    await asyncio.sleep(TEARDOWN_PAUSE_S)
    await _time_first_deploy(mill, ctr, registry)

    pairs = [await _time_first_deploy(mill, ctr, registry) for _ in range(FIRST_DEPLOYS_PER_ROUND)]
    for name, runs in zip(("mill seed", "floor seed"), zip(*pairs, strict=True), strict=True):
        medians = {row: statistics.median(run[row] for run in runs) for row in runs[0]}
        _add_samples(samples[name], medians)
    await mill.deploy(BASE_WORKLOADS)
    _add_samples(samples["mill update"], await mill.deploy(BASE_WORKLOADS))
    migrated = await mill.deploy(BASE_WORKLOADS, migrating=True)
    _add_samples(samples["mill update behind a task"], {"done": migrated["done"]})
    await mill.remove_services()
    if peer is not None:
        created = await peer.time_create(BASE_WORKLOADS, PROBE_INTERVAL_S)
        _add_samples(samples["swarm"], {"done": created})
        healthy, completed = await peer.time_update(BASE_WORKLOADS, PROBE_INTERVAL_S)
        _add_samples(samples["swarm update"], {"healthy": healthy, "done": completed})
        await peer.remove(BASE_WORKLOADS)
    for size in sizes:
        if size >= LARGE_DEPLOY_SERVICES and number % 2:
            continue  # half as many runs
        _add_samples(samples[f"mill {size}"], await mill.deploy(small_workloads(size)))
        await mill.remove_services()
        _add_samples(
            samples[f"floor {size}"],
            {"done": await ctr.time_until_ready(registry, small_workloads(size))},
        )
    print(f"round {number + 1} done", flush=True)


async def _time_first_deploy(
    mill: DeployTimer, ctr: CtrClient, registry: str
) -> tuple[dict[str, float], dict[str, float]]:
    """Start and remove the same containers with mill and then with `ctr`. Return both timings."""
    phases = await mill.deploy(BASE_WORKLOADS)
    await mill.remove_services()
    return phases, {"done": await ctr.time_until_ready(registry, BASE_WORKLOADS)}


def _add_samples(samples: PhaseSamples, measured: dict[str, float]) -> None:
    for name, seconds in measured.items():
        samples[name].append(seconds)


def print_report(samples: dict[str, PhaseSamples], sizes: Sequence[int]) -> None:
    """Print the medians in milliseconds, the range of the totals, and the ratios that
    have targets.
    """
    columns = ["mill seed", "mill update", *(f"mill {size}" for size in sizes)]
    print(f"\n{'ms':>14} " + " ".join(f"{name:>12}" for name in columns))
    for row in (*DEPLOY_PHASES, *MILESTONES, "own"):
        print(
            f"{row:>14} "
            + " ".join(f"{_format_median_ms(samples[name][row]):>12}" for name in columns)
        )
    spread = (
        f"{min(f['done']) * 1e3:.0f}-{max(f['done']) * 1e3:.0f}"
        for f in (samples[name] for name in columns)
    )
    print(f"{'done, range':>14} " + " ".join(f"{text:>12}" for text in spread))
    print("\nothers, ms")
    for name in sorted(samples.keys() - set(columns)):
        rows = ", ".join(
            f"{row} {_format_median_ms(f)} ({min(f) * 1e3:.0f}-{max(f) * 1e3:.0f}, {len(f)} runs)"
            for row, f in samples[name].items()
        )
        print(f"  {name:16} {rows}")
    print("\nratios (medians of each round's ratio)")
    _print_ratio(
        samples, "update behind a task / update", "mill update behind a task", "mill update", "done"
    )
    _print_ratio(samples, "first deploy / floor", "mill seed", "floor seed", "done")
    _print_ratio(samples, "first deploy / Swarm", "mill seed", "swarm", "done")
    for title, row, swarm_row in (
        ("update to healthy / Swarm", "healthy", "healthy"),
        ("update with settle to routed / Swarm to healthy", "routed", "healthy"),
        ("update to done / Swarm to completed", "done", "done"),
    ):
        _print_ratio(samples, title, "mill update", "swarm update", row, swarm_row)
    for size in sizes:
        _print_ratio(samples, f"{size} services / floor", f"mill {size}", f"floor {size}", "done")
    for size in sizes[1:]:
        first, current = (statistics.median(samples[f"mill {n}"]["done"]) for n in (sizes[0], size))
        print(
            f"  {size} services / {sizes[0]}: {current / first:.1f}x the time for "
            f"{size / sizes[0]:g}x the services"
        )


def publish_figures(samples: dict[str, PhaseSamples], sizes: Sequence[int]) -> None:
    """Publish the comparisons with `ctr run` and, if it ran, with Docker Swarm."""
    first_s, update = samples["mill seed"]["done"], samples["mill update"]
    publish(
        compare_durations(
            "first deploy of two services, POST to `done`",
            first_s,
            "the same containers with `ctr run`",
            samples["floor seed"]["done"],
            f"{TARGET_RATIO}",
        )
    )
    for size in sizes:
        if size > 1:
            target = f"{TARGET_RATIO}" if size >= LARGE_DEPLOY_SERVICES else ""
            publish(
                compare_durations(
                    f"{size} services in one deploy",
                    samples[f"mill {size}"]["done"],
                    "`ctr run`",
                    samples[f"floor {size}"]["done"],
                    target,
                )
            )
    publish(
        compare_durations(
            "an update with a `before` task",
            samples["mill update behind a task"]["done"],
            "without it",
            update["done"],
        )
    )
    if swarm_s := samples["swarm"].get("done"):
        publish(
            for_readme(
                compare_durations(
                    "first deploy of two services",
                    first_s,
                    "Docker Swarm, probes every second",
                    swarm_s,
                )
            )
        )
        publish(
            compare_durations(
                "an update until its new routes serve, including 1 s of `bake`",
                update["routed"],
                "Swarm, `start-first`, until healthy",
                samples["swarm update"]["healthy"],
            )
        )


def _print_ratio(
    samples: dict[str, PhaseSamples],
    title: str,
    mill_key: str,
    baseline_key: str,
    row: str,
    baseline_row: str = "",
) -> None:
    if not samples[baseline_key]:
        return
    pairs = zip(samples[mill_key][row], samples[baseline_key][baseline_row or row], strict=True)
    ratios = [a / b for a, b in pairs]
    print(f"  {title}: {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


def _format_median_ms(seconds: Sequence[float]) -> str:
    return f"{statistics.median(seconds) * 1e3:.0f}"


async def measure(runs: int, sizes: Sequence[int], *, with_swarm: bool) -> dict[str, PhaseSamples]:
    """Run all rounds on one cluster and return the samples by scenario."""
    samples: dict[str, PhaseSamples] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory() as temporary, local_registry(Path(temporary) / "r") as url:
        directory = Path(temporary)
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        async with benchmark_cluster(directory / "dev", registry) as (mill, ctr):

            async def rounds(peer: SwarmClient | None) -> None:
                for number in range(runs):
                    await run_round(number, mill, ctr, registry, peer, sizes, samples)

            if not with_swarm:
                await rounds(None)
                return samples
            try:
                async with running_swarm(directory / "swarm") as peer:
                    await rounds(peer)
            except SwarmUnavailableError as error:
                print(f"Docker Swarm does not work here: {error}")
                samples.clear()
                await rounds(None)
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--sizes", default="5,50")
    parser.add_argument("--no-swarm", action="store_true")
    options = parser.parse_args()
    sizes = [int(size) for size in options.sizes.split(",")]
    samples = asyncio.run(measure(options.runs, sizes, with_swarm=not options.no_swarm))
    print_report(samples, sizes)
    publish_figures(samples, sizes)


if __name__ == "__main__":
    treat_termination_as_interrupt()
    main()

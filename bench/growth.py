"""Time one additional service beside 0 and 400 containers, for mill and plain containerd.

containerd and the kernel also slow down with each container, so the result is mill's slowdown
relative to the baseline's. Each start by mill is directly followed by one by `ctr run`, so a change
of the machine's speed between the empty and the full cluster cancels in that ratio.

Each project has four git sources: production, staging and two previews. The additional service
joins one of these projects.
"""

from __future__ import annotations

import argparse
import tempfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from bench.ctr_baseline import CtrClient, small_workloads
from bench.deploy_timer import DeployTimer, benchmark_cluster
from bench.figures import Baseline, Figure, rounds, run_benchmark
from reconciler.api.calls.sources import AddSource, ListSources, SetPreviews
from reconciler.api.types.sources import AddSourceRequest, ConfigurePreviewsRequest
from tests.end_to_end.conftest import eventually
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

ROUNDS = 15
PREVIEW_BRANCHES = ("one", "two")
STACKS_PER_PROJECT = 2 + len(PREVIEW_BRANCHES)
PROJECT_TIMEOUT_S = 300.0
TINY_WORKLOAD = replace(small_workloads(1)[0], cpu=0.01, memory_mib=8)


async def time_additional_services(
    mill: DeployTimer, ctr: CtrClient, registry: str, label: str
) -> list[tuple[float, float]]:
    """Return each round's seconds to start one more service with mill and with `ctr run`."""
    seconds = []
    for number in rounds(at_least=ROUNDS):
        workloads = [replace(TINY_WORKLOAD, name=f"one-{label}{number}")]
        times = await mill.deploy(workloads, project="p0")
        seconds.append((times.done_s, await ctr.time_until_ready(registry, workloads)))
    return seconds


async def add_projects(
    count: int, projects: int, forge: GitServer, repositories: Path, mill: DeployTimer
) -> None:
    """Deploy `count` containers from git, divided evenly among the projects and their stacks."""
    client, services = mill.client, count // (projects * STACKS_PER_PROJECT)
    for number in range(projects):
        name = f"p{number}"
        workloads = [replace(TINY_WORKLOAD, name=f"crowd{n}") for n in range(services)]
        workloads[0] = replace(workloads[0], route=f"{name}.example.com")
        repository = GitWorkTree(repositories / name)
        repository.commit({"app.mill": mill.format_manifest(workloads, name)})
        for branch in PREVIEW_BRANCHES:
            git(repository.directory, "branch", branch)
        url = forge.url(repository)
        await client.call(AddSource(AddSourceRequest(name=name, url=url)))
        await client.call(
            AddSource(
                AddSourceRequest(
                    name=f"{name}-staging",
                    url=url,
                    environment="staging",
                    environment_host=f"{name}.staging.example.com",
                )
            )
        )
        await client.call(
            SetPreviews(
                name, ConfigurePreviewsRequest(host=f"*.{name}.preview.example.com", room=100)
            )
        )
        stacks = (number + 1) * STACKS_PER_PROJECT

        async def is_deployed(stacks: int = stacks) -> bool:
            return (
                sum(bool(row.applied) for row in (await client.call(ListSources())).sources)
                == stacks
            )

        await eventually(is_deployed, PROJECT_TIMEOUT_S)
        print(f"{stacks * services} containers are running in projects", flush=True)


async def measure(count: int, projects: int) -> None:
    slowdown = Figure(
        f"slowdown of one more service beside {count} containers, in {projects} projects with "
        "staging and previews",
        "times",
        (Baseline("`ctr run`", max_ratio=1.5),),
    )
    with (
        tempfile.TemporaryDirectory() as name,
        local_registry(Path(name, "registry")) as url,
        closing(GitServer(Path(name, "git"))) as forge,
    ):
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        async with benchmark_cluster(Path(name, "dev"), registry, cpu_milli=8_000) as (mill, ctr):
            empty = await time_additional_services(mill, ctr, registry, "a")
            await add_projects(count, projects, forge, Path(name, "git"), mill)
            full = await time_additional_services(mill, ctr, registry, "b")
            for (mill_before, ctr_before), (mill_after, ctr_after) in zip(empty, full, strict=True):
                slowdown.record(mill_after / mill_before, ctr_after / ctr_before)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--beside", type=int, default=400)
    parser.add_argument("--projects", type=int, default=20)
    options = parser.parse_args()
    if min(options.beside, options.projects) < 1 or options.beside % (
        options.projects * STACKS_PER_PROJECT
    ):
        parser.error(f"--beside must be a multiple of {STACKS_PER_PROJECT} times --projects")
    await measure(options.beside, options.projects)


if __name__ == "__main__":
    run_benchmark(main)

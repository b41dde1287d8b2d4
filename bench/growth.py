"""Time one additional service with 0 and with N running containers, for mill and plain containerd.

Usage: `python -m bench.growth [--beside 400] [--projects 20] [--runs 21]`

containerd and the kernel also slow down with each container, so the result is mill's slowdown
relative to the baseline's, measured alternately in the same run.

It is measured on two clusters. One has only plain services. In the other, each project has four git
sources: production, staging and two previews; the additional service joins one of these projects.
They cannot share their containers, because joining a project replaces a container.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.cleanup import treat_termination_as_interrupt
from bench.ctr_baseline import CtrClient, small_workloads
from bench.deploy import DeployTimer, benchmark_cluster
from bench.figures import Figure, format_ratio, publish
from reconciler.api.types.sources import AddSourceRequest, ConfigurePreviewsRequest
from tests.end_to_end.conftest import eventually
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

PLAIN_TARGET_RATIO, PROJECTS_TARGET_RATIO = 1.2, 1.25
SERVICES_PER_DEPLOY = 50
"""The batch size in which the plain background services are deployed."""
PREVIEW_BRANCHES = ("one", "two")
STACKS_PER_PROJECT = 2 + len(PREVIEW_BRANCHES)
PROJECT_TIMEOUT_S = 300.0
TINY_WORKLOAD = replace(small_workloads(1)[0], cpu=0.01, memory_mib=8)

FillCluster = Callable[[DeployTimer], Awaitable[None]]


async def time_additional_service(
    mill: DeployTimer, ctr: CtrClient, registry: str, runs: int, label: str, project: str
) -> tuple[float, float]:
    """Return the median seconds to start one more service with mill and with plain containerd."""
    mill_samples, baseline_samples = [], []
    for number in range(runs):
        workload = replace(TINY_WORKLOAD, name=f"one-{label}{number}")
        mill_samples.append((await mill.deploy([workload], project=project))["done"])
        baseline_samples.append(await ctr.time_until_ready(registry, [workload]))
    return statistics.median(mill_samples), statistics.median(baseline_samples)


async def add_plain_services(count: int, mill: DeployTimer) -> None:
    for first in range(0, count, SERVICES_PER_DEPLOY):
        last = min(count, first + SERVICES_PER_DEPLOY)
        await mill.deploy([replace(TINY_WORKLOAD, name=f"crowd{n}") for n in range(first, last)])
        print(f"{last} containers are running", flush=True)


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
        await client.add_source(AddSourceRequest(name=name, url=url))
        await client.add_source(
            AddSourceRequest(
                name=f"{name}-staging",
                url=url,
                environment="staging",
                environment_host=f"{name}.staging.example.com",
            )
        )
        await client.set_previews(
            name, ConfigurePreviewsRequest(host=f"*.{name}.preview.example.com", room=100)
        )
        stacks = (number + 1) * STACKS_PER_PROJECT

        async def is_deployed(stacks: int = stacks) -> bool:
            return sum(bool(row.applied) for row in (await client.sources()).sources) == stacks

        await eventually(is_deployed, PROJECT_TIMEOUT_S)
        print(f"{stacks * services} containers are running in projects", flush=True)


async def measure_slowdown(
    directory: Path, registry: str, runs: int, fill: FillCluster, project: str = ""
) -> tuple[float, float]:
    """Return the slowdowns of mill and of plain containerd once `fill` has filled a new cluster."""
    async with benchmark_cluster(directory, registry, cpu_milli=8_000) as (mill, ctr):
        empty = await time_additional_service(mill, ctr, registry, runs, "a", project)
        await fill(mill)
        full = await time_additional_service(mill, ctr, registry, runs, "b", project)
    print(
        f"one more service, ms: mill {empty[0] * 1e3:.0f}, then {full[0] * 1e3:.0f}; "
        f"floor {empty[1] * 1e3:.0f}, then {full[1] * 1e3:.0f}",
        flush=True,
    )
    return full[0] / empty[0], full[1] / empty[1]


def describe_slowdown(what: str, slowdowns: tuple[float, float], target: float) -> Figure:
    mill, baseline = slowdowns
    ratio = format_ratio([mill], [baseline])
    return Figure(what, f"{mill:.2f} times", f"`ctr run`: {baseline:.2f} times", ratio, f"{target}")


async def measure(count: int, projects: int, runs: int) -> list[Figure]:
    with (
        tempfile.TemporaryDirectory() as name,
        local_registry(Path(name, "registry")) as url,
        closing(GitServer(Path(name, "git"))) as forge,
    ):
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        fill: FillCluster = partial(add_plain_services, count)
        plain = await measure_slowdown(Path(name, "plain"), registry, runs, fill)
        fill = partial(add_projects, count, projects, forge, Path(name, "git"))
        in_projects = await measure_slowdown(Path(name, "projects"), registry, runs, fill, "p0")
    what = f"slowdown of one more service beside {count} containers"
    return [
        describe_slowdown(what, plain, PLAIN_TARGET_RATIO),
        describe_slowdown(
            f"{what}, in {projects} projects with staging and previews",
            in_projects,
            PROJECTS_TARGET_RATIO,
        ),
    ]


def main() -> int:
    """Return 1 if a slowdown misses its target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--beside", type=int, default=400)
    parser.add_argument("--projects", type=int, default=20)
    parser.add_argument("--runs", type=int, default=21)
    options = parser.parse_args()
    if min(options.beside, options.projects) < 1 or options.beside % (
        options.projects * STACKS_PER_PROJECT
    ):
        parser.error(f"--beside must be a multiple of {STACKS_PER_PROJECT} times --projects")
    figures = asyncio.run(measure(options.beside, options.projects, options.runs))
    for figure in figures:
        print(f"{figure.what}, over the floor's: {figure.ratio}, aim {figure.target}")
        publish(figure)
    return int(any(figure.misses_target for figure in figures))


if __name__ == "__main__":
    treat_termination_as_interrupt()
    raise SystemExit(main())

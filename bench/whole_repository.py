"""Measure a one-line push that builds all 20,000 files of a repository, beside the steps by hand.

The repository and the timing are those of `bench.large_repository`. To use the files of a real
repository instead, pass its path.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

from bench.figures import Baseline, Figure, rounds, run_benchmark
from bench.large_repository import FILE_COUNTS, App, count_files, create_repository, start_benchmark
from bench.processes import Cost, read_total_cpu_s
from bench.push_to_response import SETTLE_S, ManualPipeline, manual_pipeline, run_buildctl
from tests.git.git_fixtures import GitWorkTree, git


async def deploy_by_hand(manual: ManualPipeline, app: App, url: str, checkout: Path) -> Cost:
    before_cpu_s, started_at = read_total_cpu_s(), time.monotonic()
    git(checkout, "fetch", "-q", "--depth=1", url, f"+{app.name}:new")
    git(checkout, "reset", "-q", "--hard", "new")
    await manual.build(checkout, str(app.version))
    build_s = time.monotonic() - started_at
    start_s = await manual.time_until_ready(str(app.version))
    return Cost(build_s + start_s + SETTLE_S, read_total_cpu_s() - before_cpu_s)


async def read_build_disk_mb(socket: Path) -> float:
    sizes = await run_buildctl(socket, "du", "--format={{range .}}{{.Size}} {{end}}")
    return sum(map(int, sizes.split())) / 1e6


async def main() -> None:
    async with (
        start_benchmark() as benchmark,
        manual_pipeline(benchmark.directory / "hand") as manual,
    ):
        directory = benchmark.directory
        origin = sys.argv[1] if sys.argv[1:] else FILE_COUNTS[-1]
        repository = create_repository(directory / "git/large", origin)
        subject = f"building all {count_files(repository):,} files"
        by_hand = (Baseline("by hand", max_ratio=1.5),)
        elapsed = Figure(f"push to response, {subject}", "s", by_hand)
        cpu = Figure(f"processor time, {subject}", "s", (Baseline("by hand", max_ratio=1.0),))
        disk = Figure(f"growth of the build disk, {subject}", "MB", by_hand)
        app, url = App(repository, "whole", ""), benchmark.forge.url(repository)
        checkout = GitWorkTree(directory / "checkout").directory
        await deploy_by_hand(manual, app, url, checkout)
        await benchmark.add_source(app, app.name)  # last, so that its BuildKit is still running
        sockets = [next(directory.glob("dev/*/builds/sandbox/socket")), manual.socket]
        for _ in rounds():
            before_mb = [await read_build_disk_mb(socket) for socket in sockets]
            cost = await benchmark.push(app)
            manual_cost = await deploy_by_hand(manual, app, url, checkout)
            elapsed.record(cost.elapsed_s, manual_cost.elapsed_s)
            cpu.record(cost.cpu_s, manual_cost.cpu_s)
            after_mb = [await read_build_disk_mb(socket) for socket in sockets]
            disk.record(after_mb[0] - before_mb[0], after_mb[1] - before_mb[1])


if __name__ == "__main__":
    run_benchmark(main)

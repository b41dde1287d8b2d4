"""Extends `incident_site` with releases that fail only when they get a visitor's request."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from tests.releases.incident_site import BUSY, FROZEN, Site, running_site

BAKE_S = 15
"""The bake time, which is long enough for three health probes to time out."""
VISIT_INTERVAL_S = 0.5
MAX_DEPLOY_S = 3600
STRATEGIES = {
    "surge": 'strategy = "surge"',
    "rolling": 'strategy = "rolling"; max_parallel = 1',
    "recreate": 'strategy = "recreate"',
    "max_unavailable": 'max_unavailable = 1; memory = "600G"',
}
"""With `max_unavailable`, each replica fills a node."""


class VisitedSite:
    """Sends requests to all routed replicas of `web`, and measures the gaps between responses.

    `faults` maps an allocation or a version to the effect of a request on its container: `crash`,
    `hang` or `slow`. With `load`, the container is slow although its version is good.
    """

    def __init__(self, site: Site) -> None:
        self.site = site
        self.stack = site.stack
        self.wait = site.wait
        self.faults: dict[str, str] = {}
        self.visited_versions: set[str] = set()
        self.longest_gap_s = 0.0

    def release(self, fault: str) -> None:
        """Push `v2` with a fault, and wait for its first request. `load` first slows `v1` too."""
        self.faults["v2"] = fault
        if fault == "load":
            self.faults["v1"] = fault
            self.wait(2 * BAKE_S)
        path = self.stack.checkout / "app.mill"  # the task's hour would be part of the deadline
        path.write_text(path.read_text().replace('"before"', '"before"; timeout = "1m"'))
        self.stack.push("v2", "app")
        self.stack.wait_until(lambda: "v2" in self.visited_versions, "v2 gets a request")

    def crash(self, alloc: str) -> None:
        runtime = self.stack.cluster.runtimes[self.site.state.allocations[alloc].node]
        runtime.by_alloc[alloc].mark_exited(ContainerExit(1, oom=False))

    def wait_for_routed(self, *versions: str) -> None:
        self.stack.wait_until(lambda: self.list_routed_versions() == [*versions], f"{versions}")

    def list_routed_versions(self) -> list[str]:
        return sorted(map(self.get_version, self.site.list_routed()))

    def find_container(self, version: str) -> str:
        return next(a for a in self.site.list_containers() if self.get_version(a) == version)

    def get_version(self, alloc: str) -> str:
        """Return the version that a container runs, such as `v2`, or "" if it is not running."""
        return self.site.list_containers().get(alloc, "").rpartition(".")[2]

    def cancel(self) -> None:
        self.stack.run(f"mill cancel {self.list_deploys()[-1]['id']}")

    def settle(self) -> None:
        """Wait until all deploys have ended, which may take until their deadlines."""
        cluster = self.stack.cluster
        end_s = cluster.loop.time() + MAX_DEPLOY_S
        while not cluster.is_idle and cluster.loop.time() < end_s:
            self.wait(1)
        self.stack.settle()

    def list_deploys(self) -> list[dict[str, str]]:
        deploys = self.stack.reader.get_json("/v1/deploys")["deploys"]
        return sorted(deploys, key=lambda deploy: int(deploy["id"].removeprefix("d-")))

    def list_outcomes(self) -> list[str]:
        return [deploy["outcome"] for deploy in self.list_deploys()]

    def list_versions(self) -> list[str]:
        """Return the version of each running container, with or without traffic."""
        return sorted(map(self.get_version, self.site.list_containers()))

    async def visit(self) -> None:
        gap_s = 0.0
        while True:
            await asyncio.sleep(VISIT_INTERVAL_S)
            responses = [self._send_request(alloc) for alloc in self.site.list_routed()]
            gap_s = 0.0 if any(responses) else gap_s + VISIT_INTERVAL_S
            self.longest_gap_s = max(self.longest_gap_s, gap_s)

    def _send_request(self, alloc: str) -> bool:
        """Return True if the replica answers, even if late."""
        version = self.get_version(alloc)
        self.visited_versions.add(version)
        fault = self.faults.get(alloc, self.faults.get(version))
        if fault == "crash":
            self.crash(alloc)
        elif fault:
            self.site.behaviours[alloc] = FROZEN if fault == "hang" else BUSY
        return bool(version) and fault not in ("crash", "hang")


@contextlib.contextmanager
def running_visited_site(
    directory: Path, strategy: str, replicas: int, bake_s: int = BAKE_S, watch: str = ""
) -> Iterator[VisitedSite]:
    """Yield a site that runs `v1`, on one node for each replica.

    A single replica gets a spare node, because `max_unavailable` never stops the only one.
    """
    nodes = ", ".join(f'"node-{number + 1}"' for number in range(max(replicas, 2)))
    settings = f'{STRATEGIES[strategy]}; replicas = {replicas}; bake = "{bake_s}s"'
    with running_site(
        directory, f"{settings}; nodes = [{nodes}]\n{watch}", 'interval = "2s"'
    ) as site:
        visited = VisitedSite(site)
        site.stack.cluster.loop.start_in(None, visited.visit())
        yield visited

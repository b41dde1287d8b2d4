"""The ordinary stack with an HTTP health check, and a web app that can be slow or partly broken.

Visitors request a page other than the health path. The oracle is what they get.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

from reconciler.executor.agent.request_outcomes import AccessLogEntry
from tests.releases.event_loop import StoryEventLoop
from tests.releases.ordinary_stack import FILES, HEALTH, Stack, _FaultyRuntime, running_stack


class Behaviour(NamedTuple):
    """How a container responds. A `page` of 0 means that the visitor gives up."""

    probe: int = 200
    probe_delay_s: float = 0
    page: int = 200


BUSY = Behaviour(probe_delay_s=7)
FROZEN = Behaviour(probe_delay_s=math.inf, page=0)
HEALTH_PATH_FAILS = Behaviour(probe=500)
ALL_FAILS = Behaviour(probe=500, page=500)


class Site:
    """`behaviours` are by allocation, by change, or `*` for all containers of `web`."""

    stack: Stack

    def __init__(self) -> None:
        self.behaviours: dict[str, Behaviour] = {}
        self.rate = 3
        self.addresses = 7
        self.probes: Counter[str] = Counter()
        self.statuses: Counter[int] = Counter()

    @property
    def state(self):
        cluster = self.stack.cluster
        return cluster.processes[cluster.log.leader].node.ledger.state

    def list_containers(self) -> dict[str, str]:
        """Return the version of each running container."""
        return {
            request.alloc: runtime.versions[request.alloc].tag
            for runtime in self.stack.cluster.runtimes.values()
            for request in runtime.list_running()
            if request.service == "web"
        }

    def list_routed(self) -> list[str]:
        return sorted(self.stack.cluster._list_routed_allocs()["web"])

    def count_starts(self) -> int:
        return sum(start.service == "web" for start in self.stack.cluster.starts)

    def wait(self, duration_s: float) -> Counter[int]:
        """Let time pass, and return the statuses that visitors got meanwhile."""
        before = self.statuses.copy()
        self.stack.cluster.wait(duration_s)
        return self.statuses - before

    def release(self, change: str) -> None:
        self.stack.push(change, "app")
        self.stack.wait_until(lambda: self.stack.is_serving("web", change), f"{change} serves")

    def find_behaviour(self, alloc: str) -> Behaviour:
        if not self.behaviours:
            return Behaviour()
        newest_change = self.list_containers().get(alloc, "").rpartition(".")[2]
        keys = (key for key in (alloc, newest_change, "*") if key in self.behaviours)
        return next((self.behaviours[key] for key in keys), Behaviour())

    async def send_requests(self) -> None:
        cluster = self.stack.cluster
        while True:
            await asyncio.sleep(1)
            routed = self.list_routed()
            for _ in range(self.rate):
                number = self.statuses.total()
                if not routed:
                    self.statuses[503] += 1
                    continue
                alloc = routed[number % len(routed)]
                status = self.find_behaviour(alloc).page
                self.statuses[status] += 1
                entry = AccessLogEntry(
                    status=status,
                    service="web",
                    alloc=alloc,
                    visitor=f"192.0.2.{number % self.addresses}",
                    path="/about",
                    upload_ms=0,
                    duration_ms=10 if status else 5_000,
                )
                cluster.processes[min(cluster.processes)].record_request(entry)


class _ProbeSocket(socket.socket):
    alloc = ""


@contextlib.contextmanager
def running_site(directory: Path, settings: str = "", health: str = "") -> Iterator[Site]:
    """Yield a site that runs `v1`. `settings` and `health` are further attributes of `web`."""
    site = Site()
    get_target = _FaultyRuntime.get_health_probe_target

    def get_target_with_alloc(runtime, request):
        target = get_target(runtime, request)

        async def make_socket():
            (await target.make_socket()).close()  # raises while the container starts
            sock = _ProbeSocket()
            sock.alloc = request.alloc
            return sock

        return msgspec.structs.replace(target, make_socket=make_socket)

    async def receive(_loop, sock, _size) -> bytes:
        site.probes[sock.alloc] += 1
        behaviour = site.find_behaviour(sock.alloc)
        await asyncio.sleep(min(behaviour.probe_delay_s, 10_000))
        return b"HTTP/1.1 %d Status\r\ncontent-length: 0\r\n\r\n" % behaviour.probe

    block = f'health {{\npath = "/"; deadline = "15s"\n{health}\n}}'
    app = FILES["app.mill"].replace(HEALTH, f"{block}\n{settings}", 1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_FaultyRuntime, "get_health_probe_target", get_target_with_alloc)
        patch.setattr(StoryEventLoop, "sock_recv", receive)
        with running_stack(directory, files={"app.mill": app}) as stack:
            site.stack = stack
            stack.cluster.has_traffic = False
            stack.cluster.loop.start_in(None, site.send_requests())
            yield site

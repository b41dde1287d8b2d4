"""The ordinary stack with the shortest manifests: no `watch`, and only a port check for `web`.

Visitors request `/pay`, and mill's own requests reach the same app through fake sockets.

With `BACKEND`, each page of `web` calls `api`, which calls `/hook` of `web` in turn. A version of
`web` needs an `api` that has all of its changes. The calls go where the node's rules send them.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from reconciler.executor.agent.request_outcomes import AccessLogEntry
from reconciler.executor.leader.deploy import container_requests
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy
from tests.releases.event_loop import StoryEventLoop
from tests.releases.ordinary_stack import FILES, HEALTH, WATCH_S, Stack, running_stack
from tests.support.service_calls import find_callee

WATCH_PERIODS_S = {"explicit": WATCH_S, "default": 60}
DROP = 0
"""In place of a status: the container closes the connection without a response."""
BACKEND = 'service "api" {\n  build { context = "app" }\n  command = ["api"]\n  port = 80\n}\n'


class Page(NamedTuple):
    status: int = 200
    delay_s: float = 0
    location: str = ""


SILENT = Page(delay_s=math.inf)


class DirectRequest(NamedTuple):
    """A request that mill has sent. `version` is the newest change of the container that got it."""

    version: str
    path: str
    head: str


class PlainSite:
    """`pages` are by a change that a version contains, and the path. `*` matches every one.

    `api` gets requests for `/api`. Once the migration of a change in `renames` has run, the
    versions without that change cannot read the schema.
    """

    stack: Stack

    def __init__(self) -> None:
        self.pages: dict[tuple[str, str], Page] = {}
        self.renames: set[str] = set()
        self.calls: set[tuple[str, str]] = set()
        """The newest changes of each `web` that has served a visitor, and of its `api`."""
        self.visited = "web"
        self.visitors = 0
        """The number of addresses that send four requests a second between them."""
        self.requests: list[DirectRequest] = []

    @property
    def state(self) -> State:
        cluster = self.stack.cluster
        return cluster.processes[cluster.log.leader or min(cluster.processes)].node.ledger.state

    def find_deploy(self, commit: str) -> Deploy:
        deploys = self.state.deploys.values()
        return [d for d in deploys if (d.origin.kind, d.origin.commit) == ("git", commit)][-1]

    def list_running(self, service: str = "web") -> list[str]:
        """Return the newest change of each running container, with or without traffic."""
        return sorted(
            runtime.versions[request.alloc].tag.rpartition(".")[2]
            for runtime in self.stack.cluster.runtimes.values()
            for request in runtime.list_running()
            if request.service == service
        )

    def list_alarms(self) -> list[str]:
        return [alarm["what"] for alarm in self.stack.reader.get_json("/v1/alarms")["alarms"]]

    def configure(self, setting: str, service: str = "web") -> None:
        """Add a line to a service in the checkout."""
        for path in self.stack.checkout.glob("*.mill"):
            opening = f'service "{service}" {{\n'
            path.write_text(path.read_text().replace(opening, f"{opening}  {setting}\n"))

    def release(self, change: str, *parts: str) -> str:
        """Push a change, by default to `app`, and return its commit once its deploy has ended."""
        commit = self.stack.push(change, *(parts or ["app"]))
        self.wait_until(
            lambda: any(
                d.origin.commit == commit and d.origin.source == "prod" and d.is_finished
                for d in self.state.deploys.values()
            )
        )
        return commit

    def wait_until(self, condition: Callable[[], object]) -> None:
        self.stack.wait_until(condition, "the condition holds")

    def find_page(self, alloc: str, path: str) -> Page:
        """Return a container's response, which may depend on its calls and on the schema."""
        page = self._find_own_page(alloc, path)
        caller = self.state.allocations.get(alloc)
        if caller is None or page.status != 200 or not caller.service.startswith("web"):
            return page
        changes = {*self._list_changes(alloc)}
        migrate = caller.service.replace("web", "migrate")
        runs = (s.version.tag for s in self.stack.cluster.starts if s.service == migrate)
        if self.renames and any(self.renames & {*tag.split(".")} - changes for tag in runs):
            return Page(500)
        name = caller.service.replace("web", "api")
        if name not in self.state.services:
            return page
        api = self._connect(caller, name)
        hook = api and self._connect(api, caller.service)
        if not (api and hook):
            return Page(502)
        if path == "/pay":
            self.calls.add((self._list_changes(alloc)[-1], self._list_changes(api.id)[-1]))
        answers = self._find_own_page(api.id, "/api"), self._find_own_page(hook.id, "/hook")
        is_served = changes <= {*self._list_changes(api.id)} and answers == (Page(), Page())
        return page if is_served else Page(500)

    def _find_own_page(self, alloc: str, path: str) -> Page:
        changes = (*reversed(self._list_changes(alloc)), "*")
        keys = ((change, item) for change in changes for item in (path, "*"))
        return next((self.pages[key] for key in keys if key in self.pages), Page())

    def _connect(self, caller: Allocation, service: str) -> Allocation | None:
        routed = self.stack.cluster._list_routed_allocs().get(service, ())
        return find_callee(self.state, caller, service, routed)

    def receive(self, address: str, head: str) -> Page:
        allocs = self.state.allocations.values()
        alloc = next(a.id for a in allocs if a.address == address and not a.ended_ms)
        path = head.split()[1]
        self.requests.append(DirectRequest(self._list_changes(alloc)[-1], path, head))
        is_on = self.state.allocations[alloc].node in self.stack.cluster.processes
        return self.find_page(alloc, path) if is_on else SILENT

    async def visit(self) -> None:
        cluster = self.stack.cluster
        for number in range(10**9):
            await asyncio.sleep(0.25)
            routed = cluster._list_routed_allocs()[self.visited]
            if routed and self.visitors:
                alloc = routed[number % len(routed)]
                entry = AccessLogEntry(
                    status=self.find_page(alloc, "/pay").status,
                    service=self.visited,
                    alloc=alloc,
                    visitor=f"192.0.2.{number % self.visitors}",
                    path="/pay",
                    why="via_upstream",
                )
                cluster.processes[min(cluster.processes)].record_request(entry)

    def _list_changes(self, alloc: str) -> list[str]:
        versions = (runtime.versions.get(alloc) for runtime in self.stack.cluster.runtimes.values())
        return next(filter(None, versions)).tag.split(".")


class _DirectSocket(socket.socket):
    address = ""
    page = Page()


@contextlib.contextmanager
def running_plain_site(
    directory: Path, settings: str = "", gates: str = "", others: str = ""
) -> Iterator[PlainSite]:
    """Yield a site that runs `v1`. `settings` are further lines of `web`, and `others` further
    blocks, such as BACKEND.
    """
    site = PlainSite()

    async def connect(_loop: object, sock: socket.socket, target: tuple[str, int]) -> None:
        if isinstance(sock, _DirectSocket):
            sock.address = target[0]

    async def send(_loop: object, sock: _DirectSocket, data: bytes) -> None:
        sock.page = site.receive(sock.address, data.decode())

    async def receive(_loop: object, sock: _DirectSocket, _size: int) -> bytes:
        await asyncio.sleep(min(sock.page.delay_s, 10_000))
        if sock.page.status == DROP:
            return b""
        location = f"location: {sock.page.location}\r\n" if sock.page.location else ""
        return f"HTTP/1.1 {sock.page.status} X\r\n{location}content-length: 0\r\n\r\n".encode()

    app = FILES["app.mill"].replace(HEALTH, settings, 1) + others
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StoryEventLoop, "sock_connect", connect)
        patch.setattr(StoryEventLoop, "sock_sendall", send)
        patch.setattr(StoryEventLoop, "sock_recv", receive)
        with (
            running_stack(directory, gates, {"app.mill": app}) as stack,
            pytest.MonkeyPatch.context() as sockets,
        ):
            sockets.setattr(
                container_requests, "create_socket_in_namespace", lambda *_: _DirectSocket()
            )
            site.stack = stack
            stack.cluster.has_traffic = False
            stack.cluster.loop.start_in(None, site.visit())
            yield site


@contextlib.contextmanager
def running_watched_stack(directory: Path, gates: str, watch: str) -> Iterator[Stack]:
    """Yield a visited site with a backend, and with the `explicit` or the `default` watch."""
    settings = f'watch = "{WATCH_S}s"; standby = true\n{HEALTH}' if watch == "explicit" else ""
    with running_plain_site(directory, settings, gates, BACKEND) as site:
        site.visitors = 20
        yield site.stack

"""A node's complete edge for tests, and a load generator."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import dns.asyncquery
import dns.message

from reconciler.edge.controller import EdgeController
from reconciler.edge.dns.process_control import DnsListenAddress, DnsProcess
from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.process import EnvoyProcess
from reconciler.edge.envoy.xds import AdsServer
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.fsm.state import State
from reconciler.language.spec import Route
from reconciler.ledger.basic_auth_cache import BasicAuthCredentialsCache
from reconciler.ledger.certificate_cache import HostCertificateCache
from reconciler.pki.certificates import TlsIdentity, create_ca, issue_tls_identity
from tests.edge.backends import EchoBackend, KeepAliveClient
from tests.edge.hosts import HttpsClient
from tests.edge.states import CLUSTER_KEY, FakeLedger, service_spec, with_alloc, with_live_service
from tests.support.wait import wait_until

HOST, PLAIN_HOST = "app.example.com", "plain.example.net"


class EdgeNode:
    """An edge as a node runs it. `stop` and `start` simulate a killed and restarted agent.

    `dns_config` is the directory and listener of its DNS process.
    """

    def __init__(
        self, directory: Path, ingress: IngressConfig, dns_config: tuple[Path, DnsListenAddress]
    ) -> None:
        self.ingress = ingress
        self.envoy = EnvoyProcess(directory)
        self.dns, self._dns_listener = DnsProcess(dns_config[0], dns_config[1:]), dns_config[1]
        self.authority = create_ca()
        self.identity: TlsIdentity | None = None
        self.certificates, self.logins = (
            HostCertificateCache(CLUSTER_KEY),
            BasicAuthCredentialsCache(CLUSTER_KEY),
        )
        self.reported_index = 0
        """The confirmed index when the controller last reported a change."""
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def enable_https(self) -> EdgeNode:
        """Issue the node's cluster certificate, which enables HTTPS."""
        self.identity = issue_tls_identity(self.authority, "node-1", names=(HOST, PLAIN_HOST))
        return self

    def start(self, log: FakeLedger, **options: float) -> None:
        self.log, self.builder = log, XdsResourceBuilder(self.ingress, self.identity)
        self.edge = EdgeController(
            self.envoy,
            AdsServer(),
            self.builder,
            self.dns,
            self._wake,
            self.certificates,
            self.logins,
            **options,
        )
        self._task = asyncio.create_task(self.edge.run(log))

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
            self._task = None

    async def wait_until(self, predicate: Callable[[EdgeController], bool]) -> None:
        async with asyncio.timeout(60):
            while not predicate(self.edge):
                assert self._task is not None
                if self._task.done():
                    await self._task
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._changed.wait(), 0.05)

    async def wait_until_confirmed(self) -> None:
        index = self.log.state.index
        await self.wait_until(lambda edge: edge.served_log_index >= index)

    async def apply_state(self, state: State) -> State:
        self.log.write(state)
        await self.wait_until_confirmed()
        return state

    def client(self) -> KeepAliveClient:
        return KeepAliveClient(self.ingress.address, self.ingress.http_port, HOST)

    def https_client(self, host: str, roots: str) -> HttpsClient:
        return HttpsClient(self.ingress.address, self.ingress.https_port, host, roots)

    async def resolve(self, name: str) -> list[str]:
        query, listener = dns.message.make_query(name, "A"), self._dns_listener
        response = await dns.asyncquery.udp(query, listener.address, port=listener.port, timeout=20)
        return [row.to_text() for rrset in response.answer for row in rrset]

    def _wake(self) -> None:
        self.reported_index = self.edge.served_log_index
        self._changed.set()
        self._changed = asyncio.Event()


class WebFixture(NamedTuple):
    backend: EchoBackend
    state: State


async def start_web_service(vip: str = "127.77.0.1") -> WebFixture:
    backend = await EchoBackend("web-aaaaaa").start()
    state = with_live_service(State(), service_spec("web", backend.port, Route(host=HOST)), vip)
    return WebFixture(
        backend, with_alloc(state, "web-aaaaaa", "web", backend.address, backend.port)
    )


RequestFunction = Callable[[], Awaitable[Iterable[object]]]


class LoadGenerator:
    """Runs clients in a loop and counts their results and errors in `results`.

    Each sends at most one request per `interval_s`, so that it does not starve the system under
    test of CPU.
    """

    def __init__(self, *clients: RequestFunction, interval_s: float = 0.01) -> None:
        self.results: Counter[object] = Counter()
        self._stopping = False
        self._tasks = [asyncio.create_task(self._run(send, interval_s)) for send in clients]

    async def _run(self, send: RequestFunction, interval_s: float) -> None:
        now = asyncio.get_running_loop().time
        while not self._stopping:
            next_at = now() + interval_s
            try:
                self.results.update(await send())
            except (OSError, EOFError, TimeoutError) as error:
                self.results[repr(error)] += 1
            await asyncio.sleep(next_at - now())

    async def wait_for_results(self, count: int) -> None:
        target = self.results.total() + count
        await wait_until(lambda: self.results.total() >= target)

    async def stop(self) -> Counter[object]:
        self._stopping = True
        await asyncio.gather(*self._tasks)
        return self.results

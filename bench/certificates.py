"""Time the addition of an HTTPS host to 1,000 others.

The baseline is a second edge with as many hosts without certificates. Both are the node's real
edge, with HTTP/3 and DNS.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import ssl
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import msgspec
import structlog

from bench.edge_setup import ADDRESS, free_port, start_backend
from bench.figures import Baseline, Figure, rounds, run_benchmark
from bench.processes import cpu_s
from reconciler.edge import controller
from reconciler.edge.controller import EdgeController
from reconciler.edge.dns.process_control import DnsListenAddress, DnsProcess
from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.process import EnvoyProcess
from reconciler.edge.envoy.xds import AdsServer
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.fsm.secret_encryption import encrypt_secret_value
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CertificateRecord, EncryptedText
from reconciler.language.spec import Route
from reconciler.ledger.certificate_cache import HostCertificateCache
from reconciler.pki.certificates import ClusterCa, create_ca, issue_tls_identity
from tests.edge.states import FakeLedger, service_spec, with_alloc, with_live_service

HOSTS = 1_000
ADDITION = Figure(
    f"adding an HTTPS host to {HOSTS:,} others, from commit to first response",
    "s",
    (Baseline("without certificates"),),
)
KEY = b"k" * 32
RETRY_DELAY_S = 0.003
IDLE_POLL_INTERVAL_S = 0.2
controller.CHAIN_PROMOTION_DELAY_S = 1.0  # A longer pause does not change the results.


def host_name(number: int) -> str:
    return f"s{number:05}.example.com"


def with_host(state: State, number: int, port: int, ca: ClusterCa | None) -> State:
    """Return the state with one more routed service, and a certificate for it if `ca` is given."""
    host = host_name(number)
    name = host.partition(".")[0]
    vip = f"127.94.{(number + 1) >> 8}.{(number + 1) & 255}"
    state = with_live_service(state, service_spec(name, port, Route(host=host)), vip)
    state = with_alloc(state, f"{name}-a", name, ADDRESS, port)
    if ca is None:
        return state
    identity, nonce = issue_tls_identity(ca, host, names=(host,)), number.to_bytes(12, "big")
    sealed = encrypt_secret_value(KEY, nonce, host, (identity.cert_pem + identity.key_pem).decode())
    return msgspec.structs.replace(
        state,
        certificates={
            **state.certificates,
            host: CertificateRecord(pair=EncryptedText(nonce, sealed)),
        },
    )


def make_client_tls_context(ca: ClusterCa | None) -> ssl.SSLContext:
    """Return a client TLS context that trusts only `ca`, or any server if `ca` is None."""
    tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if ca is None:
        tls_context.check_hostname, tls_context.verify_mode = False, ssl.CERT_NONE
    else:
        tls_context.load_verify_locations(cadata=ca.cert_pem.decode())
    return tls_context


async def wait_for_https_response(port: int, host: str, tls_context: ssl.SSLContext) -> None:
    """Retry until the host responds with 200 and a trusted certificate."""
    while True:
        try:
            reader, writer = await asyncio.open_connection(
                ADDRESS, port, ssl=tls_context, server_hostname=host
            )
            writer.write(f"GET / HTTP/1.1\r\nhost: {host}\r\n\r\n".encode())
            status = await reader.readline()
            writer.close()
            if b" 200 " in status:
                return
        except OSError:
            pass
        await asyncio.sleep(RETRY_DELAY_S)


class EdgeNode:
    """A node's edge, with the log that it watches."""

    def __init__(self, directory: Path, first: State) -> None:
        self.log = FakeLedger(first)
        self.ingress = IngressConfig(ADDRESS, free_port(), free_port())
        self.envoy = EnvoyProcess(directory / "edge")
        self._progressed = asyncio.Event()
        self._dns = DnsProcess(directory / "dns", (DnsListenAddress(ADDRESS, free_port()),))
        self._builder = XdsResourceBuilder(
            self.ingress, issue_tls_identity(create_ca(), "node.test")
        )
        self._edge = EdgeController(
            self.envoy,
            AdsServer(),
            self._builder,
            self._dns,
            self._progressed.set,
            HostCertificateCache(KEY),
        )
        self._task: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int:
        assert self.envoy.pid is not None, "it has been started"
        return self.envoy.pid

    def start(self) -> None:
        self._task = asyncio.create_task(self._edge.run(self.log))

    async def apply_state(self, state: State) -> None:
        """Publish a state and wait until the edge confirms that it serves it.

        Polling with requests would cost Envoy a millisecond per handshake and distort the result.
        """
        self.log.write(state)
        while self._edge.served_log_index < state.index:
            self._progressed.clear()
            await self._progressed.wait()

    async def wait_until_idle(self) -> None:
        """Wait until Envoy is idle and all new hosts have their filter chains, including HTTP/3."""
        before = -1.0
        while (
            now := round(cpu_s(self.pid), 2)
        ) != before or self._builder.certificate_slots.has_occupied_slots:
            before = now
            await asyncio.sleep(IDLE_POLL_INTERVAL_S)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self.envoy.stop()
        await self._dns.stop()


@contextlib.asynccontextmanager
async def run_edge_with_hosts(
    directory: Path, backend_port: int, ca: ClusterCa | None
) -> AsyncIterator[Callable[[int], Awaitable[float]]]:
    """Yield a function that adds a numbered host, and returns the seconds until it serves."""
    state, tls_context = State(), make_client_tls_context(ca)
    for number in range(HOSTS):
        state = with_host(state, number, backend_port, ca)
    node = EdgeNode(directory, state)

    async def time_addition(number: int) -> float:
        nonlocal state
        state = with_host(state, number, backend_port, ca)
        started_at = time.perf_counter()
        await node.apply_state(state)
        await wait_for_https_response(node.ingress.https_port, host_name(number), tls_context)
        elapsed_s = time.perf_counter() - started_at
        await node.wait_until_idle()
        return elapsed_s

    try:
        node.start()
        await wait_for_https_response(node.ingress.https_port, host_name(0), tls_context)
        await node.wait_until_idle()
        yield time_addition
    finally:
        await node.stop()


async def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    server, backend = await start_backend(b"a")
    with tempfile.TemporaryDirectory() as name:
        async with (
            run_edge_with_hosts(Path(name, "tls"), backend.port, create_ca()) as with_certificate,
            run_edge_with_hosts(Path(name, "plain"), backend.port, None) as without,
        ):
            gc.freeze()  # as a node does (`node/process_lifecycle.py`)
            for number in rounds():
                ADDITION.record(
                    await with_certificate(HOSTS + number), await without(HOSTS + number)
                )
    server.close()


if __name__ == "__main__":
    run_benchmark(main)

"""Measure an edge with 1,000 TLS hosts: start-up, memory, and the time to serve one more host.

The baseline, in the same run, has as many hosts without certificates. The node's real edge is used,
with HTTP/3 and DNS. CPU time is reported too, because it varies less than wall time on a shared
machine.

Usage: `python -m bench.certificates [--hosts 1000] [--rounds 5]`
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import ssl
import tempfile
import time
from pathlib import Path

import msgspec
import structlog

from bench.cleanup import treat_termination_as_interrupt
from bench.edge import ADDRESS, free_port, print_latency_row, start_backend, time_ms
from bench.figures import compare_durations, publish
from bench.proxies import cpu_s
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


def memory_mb(pid: int) -> int:
    rows = Path(f"/proc/{pid}/status").read_text().splitlines()
    return int(next(line for line in rows if line.startswith("VmRSS")).split()[1]) // 1024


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
            now := cpu_s([self.pid])
        ) != before or self._builder.certificate_slots.has_occupied_slots:
            before = now
            await asyncio.sleep(IDLE_POLL_INTERVAL_S)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self.envoy.stop()
        await self._dns.stop()


async def measure_host_additions(
    node: EdgeNode, states: list[State], first: int, tls_context: ssl.SSLContext, baseline_ms: float
) -> float:
    """Print the measurements and return the median time to add one host, in milliseconds."""
    port = node.ingress.https_port

    async def start() -> None:
        node.start()
        await wait_for_https_response(port, host_name(0), tls_context)

    print_latency_row("  start → 200", [await time_ms(start)])
    await node.wait_until_idle()
    initial_mb, samples, envoy_ms, mill_ms, after_ms = memory_mb(node.pid), [], [], [], []
    for number, state in enumerate(states, start=first):

        async def add(state: State = state, number: int = number) -> None:
            await node.apply_state(state)
            await wait_for_https_response(port, host_name(number), tls_context)

        envoy_s, mill_s = cpu_s([node.pid]), time.thread_time()
        samples.append(await time_ms(add))
        mill_ms.append(1000 * (time.thread_time() - mill_s))
        envoy_ms.append(1000 * (cpu_s([node.pid]) - envoy_s))
        await node.wait_until_idle()
        after_ms.append(1000 * (cpu_s([node.pid]) - envoy_s) - envoy_ms[-1])
    median_ms = print_latency_row("  one more: commit → 200", samples, baseline_ms, "without")
    print(f"    the best of them: {min(samples):.0f} ms")
    print_latency_row("    processor time: Envoy", envoy_ms)
    print_latency_row("    processor time: mill, and the visitor", mill_ms)
    print_latency_row("    processor time: Envoy, afterwards", after_ms)
    print(f"  Envoy's memory: {initial_mb} MB, at the end {memory_mb(node.pid)} MB")
    return median_ms


async def main(hosts: int, rounds: int) -> None:
    gc.freeze()  # as a node does (`node/process_lifecycle.py`)
    (server, endpoint), ca = await start_backend(b"a"), create_ca()
    median_ms, medians_s = 0.0, []
    with tempfile.TemporaryDirectory(prefix="mill-bench-") as directory:
        for kind, issuing_ca in (("without certificates", None), ("with one each", ca)):
            print(f"{hosts} hosts {kind}")
            state, next_states = State(), []
            for number in range(hosts):
                state = with_host(state, number, endpoint.port, issuing_ca)
            for number in range(hosts, hosts + rounds):
                next_states.append(
                    with_host(
                        next_states[-1] if next_states else state, number, endpoint.port, issuing_ca
                    )
                )
            node = EdgeNode(Path(directory) / kind.replace(" ", "-"), state)
            try:
                median_ms = await measure_host_additions(
                    node, next_states, hosts, make_client_tls_context(issuing_ca), median_ms
                )
                medians_s.append(median_ms / 1e3)
            finally:
                await node.stop()
    server.close()
    publish(
        compare_durations(
            f"adding an HTTPS host to {hosts:,} others, from commit to first response",
            medians_s[1:],
            "without certificates",
            medians_s[:1],
        )
    )


if __name__ == "__main__":
    treat_termination_as_interrupt()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hosts", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    asyncio.run(main(arguments.hosts, arguments.rounds))

"""Compare the peak memory of mill's Envoy and of Caddy, with 30, 300 and 1,000 certificates.

Each proxy starts with all certificates, on IPv4 and IPv6 and with HTTP/3, in an empty network
namespace. It then serves one request for each host.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import structlog

from bench.certificates import host_name, make_client_tls_context, wait_for_https_response
from bench.edge_setup import start_backend
from bench.figures import Baseline, Figure, rounds, run_benchmark
from reconciler.edge.envoy.ipv6_listeners import ALL_IPV4_ADDRESSES, Ipv6Listeners
from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.process import EnvoyProcess
from reconciler.edge.envoy.xds import AdsServer
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from reconciler.ledger.certificate_cache import CertificateWithHosts
from reconciler.net.netns import run_in_namespace
from reconciler.pki.certificates import create_ca, issue_tls_identity
from reconciler.pki.pem import parse_host_certificate
from tests.machines.lab import Lab


class Setup(NamedTuple):
    description: str
    workers: int
    proxies: tuple[str, ...] = ()


DIRECT = Setup("two workers", 2)
BEHIND_PROXIES = Setup("eight workers and both proxy settings", 8, ("192.0.2.0/24",))
LIMITS_MB = {(30, DIRECT): 160, (300, DIRECT): 350}
FIGURES = {
    (count, setup): Figure(
        f"peak memory of the ingress with {count:,} certificates, {setup.description}",
        "MB",
        (Baseline("Caddy"),),
        limit=LIMITS_MB.get((count, setup)),
    )
    for setup in (DIRECT, BEHIND_PROXIES)
    for count in (30, 300, 1000)
}
START_TIMEOUT_S = 180
CA = create_ca()


def issue_certificate(host: str) -> CertificateWithHosts:
    identity = issue_tls_identity(CA, host, names=(host,))
    pem = (identity.cert_pem + identity.key_pem).decode()
    return CertificateWithHosts(host, (host,), parse_host_certificate(pem, host))


async def measure_peak_mb(pid: int, sites: Sequence[CertificateWithHosts]) -> float:
    """Request every host, and return the most resident memory that the process has had."""
    tls_context = make_client_tls_context(CA)
    async with asyncio.timeout(START_TIMEOUT_S):
        for site in sites:
            await wait_for_https_response(443, site.name, tls_context)
    status = await asyncio.to_thread(Path(f"/proc/{pid}/status").read_text)
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


async def measure_envoy(
    directory: Path, setup: Setup, sites: Sequence[CertificateWithHosts], backend: UpstreamEndpoint
) -> float:
    ingress = IngressConfig(
        ALL_IPV4_ADDRESSES,
        80,
        443,
        access_log_enabled=True,
        trusted_proxies=setup.proxies,
        proxy_protocol_from=setup.proxies,
    )
    table = EdgeRoutingTable(
        (UpstreamCluster("web", (backend,)),),
        hosts=tuple(HostRoutes(site.name, (PathRoute("/", "web"),)) for site in sites),
        sites=tuple(sites),
    )
    resources = XdsResourceBuilder(ingress, issue_tls_identity(CA, "node.test")).build(table)
    resources = Ipv6Listeners(ingress, tuple, lambda: None).add_to(resources, ())
    envoy = EnvoyProcess(directory, concurrency=setup.workers)
    ads = AdsServer()
    try:
        await ads.start(envoy.xds_socket, 0, resources)
        await envoy.ensure_running()
        result = await ads.publish_xds_resources(0, resources, START_TIMEOUT_S)
        assert result.acked, result.error
        assert envoy.pid is not None
        return await measure_peak_mb(envoy.pid, sites)
    finally:
        await envoy.stop()
        await ads.stop()


def build_caddy_config(
    setup: Setup, sites: Sequence[CertificateWithHosts], backend: UpstreamEndpoint
) -> dict[str, Any]:
    """Configure Caddy without the PROXY protocol, which Debian's version lacks."""
    proxy = {
        "handler": "reverse_proxy",
        "upstreams": [{"dial": f"{backend.ip}:{backend.port}"}],
        "trusted_proxies": setup.proxies,
    }
    server = {
        "listen": [":443"],
        "automatic_https": {"disable": True},
        "tls_connection_policies": [{}],
        "routes": [{"match": [{"host": [site.name for site in sites]}], "handle": [proxy]}],
    }
    pairs = [
        {"certificate": pair.chain_pem.decode(), "key": pair.key_pem.decode()}
        for site in sites
        if (pair := site.certificate)
    ]
    return {
        "admin": {"disabled": True},
        "logging": {"logs": {"default": {"level": "ERROR"}}},
        "apps": {
            "http": {"servers": {"web": server}},
            "tls": {"certificates": {"load_pem": pairs}},
        },
    }


async def measure_caddy(
    directory: Path, setup: Setup, sites: Sequence[CertificateWithHosts], backend: UpstreamEndpoint
) -> float:
    config = directory / "caddy.json"
    config.write_text(json.dumps(build_caddy_config(setup, sites, backend)))
    env = {"PATH": os.environ["PATH"], "HOME": str(directory), "GOMAXPROCS": str(setup.workers)}
    caddy = await asyncio.create_subprocess_exec(
        "caddy", "run", "--config", config, env=env, stderr=subprocess.DEVNULL
    )
    try:
        return await measure_peak_mb(caddy.pid, sites)
    finally:
        caddy.kill()
        await caddy.wait()


async def measure_all() -> None:
    server, backend = await start_backend(b"a")
    sites = [issue_certificate(host_name(number)) for number in range(1000)]
    for _ in rounds():
        for (count, setup), figure in FIGURES.items():
            with tempfile.TemporaryDirectory() as name:
                arguments = Path(name), setup, sites[:count], backend
                figure.record(await measure_envoy(*arguments), await measure_caddy(*arguments))
    server.close()


def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with Lab(1) as lab:
        run_in_namespace(Path(lab.machine(1).netns), lambda: asyncio.run(measure_all()))


if __name__ == "__main__":
    run_benchmark(main)

"""Helpers that several test modules share."""

from __future__ import annotations

import time

import httpx

from reconciler.edge.routing_table import UpstreamCluster, UpstreamEndpoint
from reconciler.fsm.state import State
from reconciler.ledger.certificate_cache import CertificateWithHosts, host_certificate_warnings
from reconciler.pki.pem import HostCertificate
from tests.edge.backends import EchoBackend
from tests.edge.nodes import HOST, EdgeNode


async def get_with_login(node: EdgeNode, path: str, login: str = "") -> httpx.Response:
    url = f"http://{node.ingress.address}:{node.ingress.http_port}{path}"
    user, _, password = login.partition(":")
    async with httpx.AsyncClient(trust_env=False, verify=False) as client:
        return await client.get(
            url, headers={"host": HOST}, auth=(user, password) if login else None
        )


def make_site(name: str, *names: str, hosts: tuple[str, ...] = ()) -> CertificateWithHosts:
    return CertificateWithHosts(name, hosts or names, HostCertificate(b"", b"", names, 0, 0))


def certificate_warnings(node: EdgeNode, state: State) -> list[str]:
    return [
        text
        for site in node.certificates.list_certificates_with_hosts(state)
        for text in host_certificate_warnings(site, time.time_ns() // 1_000_000)
    ]


def backend_cluster(*backends: EchoBackend) -> UpstreamCluster:
    endpoints = tuple(sorted(UpstreamEndpoint(b.address, b.port) for b in backends))
    return UpstreamCluster(backends[0].name, endpoints)

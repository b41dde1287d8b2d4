"""Tests that certificates add no Lua interpreters, which would fill a small server's memory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.edge.routing_table import EdgeRoutingTable
from reconciler.ledger.certificate_cache import CertificateWithHosts
from reconciler.pki.pem import parse_host_certificate
from tests.edge.conftest import EnvoyHarness, new_ingress, start_envoy_harness
from tests.edge.hosts import FakePublicCa
from tests.edge.visitors import BALANCER, CDN

pytestmark = pytest.mark.slow

PRINT_LISTENER = """
from reconciler.edge.envoy.listeners import IngressConfig, build_http3_listener
print(build_http3_listener(IngressConfig("::", 80, 443, access_log_enabled=True), "default", ()))
"""


async def count_interpreters(harness: EnvoyHarness) -> int:
    stats = await harness.envoy.admin_request("/stats?filter=lua_vm_count")
    return sum(int(line.rpartition(" ")[2]) for line in stats.splitlines())


async def test_certificates_add_no_interpreter_for_any_kind_of_peer(tmp_path: Path) -> None:
    ingress = replace(new_ingress((CDN,)), proxy_protocol_from=(BALANCER,))
    issued = FakePublicCa().issue("a.test")
    certificate = parse_host_certificate(issued.chain + issued.key, "a.test")
    table = EdgeRoutingTable(sites=(CertificateWithHosts("a", ("a.test",), certificate),))
    async with start_envoy_harness(tmp_path, ingress) as harness:
        before = await count_interpreters(harness)
        assert (await harness.publish(table)).acked
        assert await count_interpreters(harness) == before > 0


def test_restarted_agent_builds_the_same_listener() -> None:
    assert len({subprocess.check_output([sys.executable, "-c", PRINT_LISTENER]) for _ in "ab"}) == 1

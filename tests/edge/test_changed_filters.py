"""Tests that a running Envoy survives an agent with other HTTP settings, as in an upgrade."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from reconciler.edge.envoy import process
from reconciler.edge.envoy.xds import ECDS
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.ledger.certificate_cache import CertificateWithHosts
from reconciler.pki.pem import parse_host_certificate
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness
from tests.edge.hosts import FakePublicCa
from tests.edge.plain_routes import HOST, PLAIN, make_table
from tests.edge.visitors import OFFICE, visit

DRAINING_CHAINS = "/stats?filter=total_filter_chains_draining"


@pytest.fixture(autouse=True)
def drain_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "DRAIN_TIME_S", 1)


@pytest.mark.slow
async def test_other_http_settings_replace_chains_that_outlived_their_listener(
    fresh_harness: EnvoyHarness, web: EchoBackend
) -> None:
    old = fresh_harness
    issued = FakePublicCa().issue(HOST)
    certificate = parse_host_certificate(issued.chain + issued.key, HOST)
    for name in ("first", "second"):
        sites = (CertificateWithHosts(name, (HOST,), certificate),)
        table = replace(make_table(web, PLAIN), sites=sites)
        assert (await old.publish(table)).acked
    async with asyncio.timeout(60):
        while (await old.envoy.admin_request(DRAINING_CHAINS)).split()[-1] != "0":
            await asyncio.sleep(0.1)

    ingress = replace(old.ingress, access_log_enabled=True)
    new = old._replace(builder=XdsResourceBuilder(ingress, old.builder.certificate))
    for harness in (new, old):
        assert (await harness.publish(table)).acked
        assert (await visit((ingress.address, ingress.https_port), OFFICE, tls=True)).status == 200
    # An update under the same name does not crash Envoy every time.
    assert new.builder.build(table)[ECDS].keys().isdisjoint(old.builder.build(table)[ECDS])

"""Tests of assigning certificates to shared or dedicated filter chains."""

from __future__ import annotations

import pytest

from reconciler.edge.certificate_filter_chains import (
    MAX_DEDICATED_CHAINS,
    assign_certificates_to_filter_chains,
    find_default_certificate,
)
from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.xds import LDS, RDS
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import EdgeRoutingTable, HostRoutes, PathRoute, UpstreamCluster
from reconciler.pki.certificates import create_ca, issue_tls_identity
from tests.edge.helpers import make_site


def test_few_certificates_get_dedicated_chains() -> None:
    few = [make_site(f"s{n}", f"s{n}.example.com") for n in range(MAX_DEDICATED_CHAINS)]
    assert assign_certificates_to_filter_chains(few) == tuple(
        ((f"site:s{n}",), (f"s{n}.example.com",)) for n in range(MAX_DEDICATED_CHAINS)
    )


def test_many_certificates_share_chains_and_adding_one_changes_one_chain() -> None:
    many = [make_site(f"s{n}", f"s{n}.example.com") for n in range(1000)]
    before, after = (
        assign_certificates_to_filter_chains(many),
        assign_certificates_to_filter_chains([*many, make_site("new", "new.example.com")]),
    )
    assert len(before) == MAX_DEDICATED_CHAINS
    assert len(set(before) - set(after)) == 1
    assert sorted(name for names, _ in before for name in names) == sorted(
        f"site:{entry.name}" for entry in many
    )


def test_overlapping_certificates_never_share_a_chain() -> None:
    """Envoy could serve either certificate, and one of them may have expired."""
    many = [
        make_site(f"s{n}", f"s{n}.example.com", "www.example.com", hosts=(f"s{n}.example.com",))
        for n in range(200)
    ]
    wildcard = make_site("every", "*.example.com", hosts=("a.example.com",))
    wildcard_chains = [
        names
        for names, _ in assign_certificates_to_filter_chains([*many, wildcard])
        if "site:every" in names
    ]
    assert wildcard_chains == [("site:every",)]


def test_certificate_for_catch_all_host_is_the_default() -> None:
    any_host = make_site("any", "x.example.com", hosts=("*",))
    assert assign_certificates_to_filter_chains([any_host]) == ()
    assert (find_default_certificate([any_host]), find_default_certificate([])) == (
        any_host,
        None,
    )


@pytest.mark.slow
def test_listener_and_routes_stay_small_with_1000_hosts() -> None:
    """Envoy reprocesses the whole listener and all routes on each change."""
    authority = create_ca()
    builder = XdsResourceBuilder(
        IngressConfig("127.0.0.1", 80, 443), issue_tls_identity(authority, "node-1")
    )
    names = [f"s{n}" for n in range(1000)]
    table = EdgeRoutingTable(
        tuple(UpstreamCluster(name) for name in names),
        hosts=tuple(HostRoutes(f"{name}.example.com", (PathRoute("/", name),)) for name in names),
        sites=tuple(make_site(name, f"{name}.example.com") for name in names),
    )
    resources = builder.build(table)
    assert len(resources[LDS]["https"].body.value) < 100 * len(names)
    assert len(resources[RDS]["ingress"].body.value) < 300 * len(names)

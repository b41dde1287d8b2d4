"""Cluster addresses are unique, and overlaps with a machine's routes are detected."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network

import pytest

from reconciler.errors import Malformed
from reconciler.net.addresses import ClusterAddressPlan, parse_cluster_prefix, suggest_free_prefix

WITH_DEFAULT_AND_CUSTOM_PREFIX = pytest.mark.parametrize(
    "addresses", [ClusterAddressPlan(), ClusterAddressPlan("10.42.0.0/16")]
)


@pytest.mark.slow
@WITH_DEFAULT_AND_CUSTOM_PREFIX
def test_addresses_are_unique_and_within_their_networks(addresses: ClusterAddressPlan) -> None:
    numbers = range(1, addresses.max_node_number + 1)
    hosts = {IPv4Address(addresses.node_subnet_address(n, h)) for n in numbers for h in (1, 2, 254)}
    overlay = {IPv4Address(addresses.overlay_address(n)) for n in numbers}
    machines = {IPv4Address(addresses.machine_address(n)) for n in numbers}
    services = {
        IPv4Address(addresses.service_address(n))
        for n in range(1, addresses.max_service_number + 1)
    }
    kinds = [
        (hosts, addresses.container_network),
        (overlay, addresses.overlay_network),
        (machines, addresses.machine_network),
        (services, addresses.service_network),
    ]
    assert len(set().union(*(group for group, _ in kinds))) == sum(len(t) for t, _ in kinds)
    cluster_networks = [IPv4Network(network) for network in addresses.all_networks]
    for group, network in kinds:
        assert all(address in IPv4Network(network) for address in group)
        assert all(
            any(address in cluster_network for cluster_network in cluster_networks)
            for address in group
        )
    for number in numbers:
        assert IPv4Address(addresses.node_subnet_address(number, 1)) in IPv4Network(
            addresses.node_subnet(number)
        )


@pytest.mark.parametrize(
    ("route", "cluster_range"),
    [
        ("10.77.5.0/24", "10.77.0.0/16"),
        ("10.0.0.0/8", "10.77.0.0/16"),
        ("10.97.0.0/16", "10.97.0.0/16"),
        ("172.31.64.0/20", "172.31.77.0/24"),  # a subnet of AWS's default VPC
        ("172.31.78.4", "172.31.78.0/24"),
    ],
)
def test_route_overlapping_cluster_network_is_detected(route: str, cluster_range: str) -> None:
    assert ClusterAddressPlan().find_overlapping_routes([route]) == [(route, cluster_range)]
    assert ClusterAddressPlan("10.42.0.0/16").find_overlapping_routes([route]) == (
        [(route, "10.42.0.0/16")] if route == "10.0.0.0/8" else []
    )


@pytest.mark.parametrize(
    "route",
    [
        "172.17.0.0/16",
        "192.168.1.0/24",
        "169.254.0.0/16",
        "172.31.0.0/20",
        "10.78.0.0/16",
        "0.0.0.0/1",  # VPNs override the default route this way
    ],
)
def test_unrelated_route_is_not_an_overlap(route: str) -> None:
    assert ClusterAddressPlan().find_overlapping_routes([route]) == []


def test_suggested_prefix_does_not_overlap_routes() -> None:
    for routes in (["10.0.0.0/8"], ["10.78.0.0/16"], ["10.0.0.0/8", "172.16.0.0/12"], []):
        prefix = suggest_free_prefix(routes)
        assert parse_cluster_prefix(prefix).find_overlapping_routes(routes) == []
    assert (
        suggest_free_prefix(["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"])
        == ""
    )


@pytest.mark.parametrize(
    "text",
    [
        "10.42.0.0/24",
        "10.42.1.0/16",
        "8.8.0.0/16",
        "10.42",
        "fd00::/16",
        "x",
        "10.42.0.0",
        "127.0.0.0/16",
    ],
)
def test_prefix_other_than_private_slash_16_is_rejected(text: str) -> None:
    with pytest.raises(Malformed, match=r"(?s)invalid --cidr .*/16"):
        parse_cluster_prefix(text)

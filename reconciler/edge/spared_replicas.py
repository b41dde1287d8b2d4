"""Decide which replicas on unresponsive nodes keep their connections. Pure.

Aborting a request helps only if another replica can take its retry. Otherwise it turns a short
network pause into an error, although the service may have carried the request out.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from ipaddress import IPv4Address, IPv4Network

import msgspec
from msgspec.structs import replace

from reconciler.edge.routing_table import EdgeRoutingTable, UpstreamCluster

MAX_SPARED_PINGS = 60
"""A replica keeps its connections until its node has missed this many pings, which takes 15 s."""
MAX_REACHABLE_PINGS = 3
"""A node that has missed more pings than this does not count as a target for retries. Nodes that
are cut off together may stop responding one ping apart.
"""
RECOVERY_ROUNDS = 5
"""How many rounds of pings a replica keeps its connections after another replica becomes reachable.
Nodes that were cut off together do not all recover at the same moment.
"""


class _SparedReplica(msgspec.Struct):
    service: str
    network: str
    rounds_with_alternative: int = 0


class SparedReplicas:
    """Tracks the replicas on silent nodes whose service has no other reachable replica.

    They are remembered, because they leave the routing table if a leader marks their node down.
    """

    def __init__(self) -> None:
        self._by_address: dict[str, _SparedReplica] = {}

    @property
    def services(self) -> frozenset[str]:
        return frozenset(replica.service for replica in self._by_address.values())

    def list_addresses(self, network: str) -> list[str]:
        """Return the addresses in a node's network whose connections must stay open."""
        return [ip for ip, replica in self._by_address.items() if replica.network == network]

    def update(
        self,
        clusters: Iterable[UpstreamCluster],
        missed_pings: Mapping[str, int],
        newly_silent: Set[str],
    ) -> frozenset[str]:
        """Account for one round of pings, and return the networks in which a replica has lost its
        protection. Nodes are identified by their container networks.
        """
        if not newly_silent and not self._by_address:
            return frozenset()
        silent = {
            network: IPv4Network(network)
            for network, missed in missed_pings.items()
            if missed > MAX_REACHABLE_PINGS
        }
        served = set()
        for cluster in clusters:
            networks = {item.ip: _find_network(item.ip, silent) for item in cluster.endpoints}
            if any(not item.draining and not networks[item.ip] for item in cluster.endpoints):
                served.add(cluster.service)
                continue
            for address, network in networks.items():
                if network in newly_silent:
                    self._by_address[address] = _SparedReplica(cluster.service, network)
        released = set()
        for address, replica in list(self._by_address.items()):
            if replica.service in served:
                replica.rounds_with_alternative += 1
            if (
                replica.network not in silent
                or missed_pings[replica.network] > MAX_SPARED_PINGS
                or replica.rounds_with_alternative > RECOVERY_ROUNDS
            ):
                released.add(self._by_address.pop(address).network)
        return frozenset(released)


def mark_spared_services(table: EdgeRoutingTable, services: Set[str]) -> EdgeRoutingTable:
    """Return the table in which new requests to these services wait longer for a connection."""
    if not services:
        return table
    clusters = (
        replace(item, spared=True) if item.service in services else item for item in table.clusters
    )
    return replace(table, clusters=tuple(clusters))


def _find_network(address: str, networks: Mapping[str, IPv4Network]) -> str:
    parsed = IPv4Address(address)
    return next((name for name, network in networks.items() if parsed in network), "")

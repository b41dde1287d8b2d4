"""Resolve names in `.mill`. The result depends on which container sent the query. Pure.

- `NAME.mill`: the service's virtual address. For its own containers that get no traffic, their own
  address, so that a health check by name tests the container itself.
- `tasks.NAME.mill`: the replicas that serve. No allocation is called `tasks`, since IDs have a `-`.
- `peers.NAME.mill`: those, and the replicas that are starting or unhealthy.
- `ALLOC.NAME.mill`: an allocation's address; a task run's is at `ID.mill`.
- `ALLOC.mill`, `HOSTNAME.mill`: a container's address, only in its own namespace and network.

A service that was removed or scaled to zero has no address that works. A stopping container gets
the addresses of that service's containers instead, which outlive those that depend on them.
"""

from __future__ import annotations

from functools import cached_property
from typing import NamedTuple

from reconciler.edge.dns.control_messages import ContainerRole, DnsContainerRecord, DnsZone

ROLES_BY_REPLICAS_LABEL: dict[str, tuple[ContainerRole, ...]] = {
    "tasks": ("serving",),
    "peers": ("serving", "starting"),
}
TTL_S = 5

_ROLES_BY_PREFERENCE: tuple[ContainerRole, ...] = ("serving", "starting", "standby", "stopping")
"""During an update, the old and the new container have the same host name."""


class DnsClient(NamedTuple):
    """Everything about a query's sender that affects the answer. Equal clients share answers.

    `itself` is set only for a container that resolves its service's names to its own address.
    """

    is_container: bool = False
    namespace: str = ""
    network: str = ""
    itself: DnsContainerRecord | None = None
    is_stopping: bool = False


class NameRecords(NamedTuple):
    """The addresses and the SRV port of a name. It has neither if it only has subdomains."""

    addresses: tuple[str, ...] = ()
    port: int | None = None
    ttl_s: int = TTL_S


_NO_RECORDS = NameRecords()


class ZoneNames:
    """Looks up names in one zone.

    The indexes are built by the first query that needs them. A deploy publishes several zones, and
    waits for the last one.
    """

    def __init__(self, zone: DnsZone) -> None:
        self._zone = zone

    @cached_property
    def _containers_by_address(self) -> dict[str, DnsContainerRecord]:
        return {container.address: container for container in self._zone.containers.values()}

    @cached_property
    def _containers_by_service(self) -> dict[str, list[DnsContainerRecord]]:
        """The replicas of each service that has any container."""
        replicas: dict[str, list[DnsContainerRecord]] = {
            alloc.service: [] for alloc in self._zone.allocations.values() if alloc.service
        }
        for container in self._zone.containers.values():
            if container.service:
                replicas.setdefault(container.service, []).append(container)
        return replicas

    @cached_property
    def _services_by_kept_name(self) -> dict[tuple[str, str], str]:
        """The ending service that had each name in each namespace."""
        return {
            (container.namespace, name): container.service
            for container in self._zone.containers.values()
            for name in container.kept_names
            if container.namespace
        }

    @cached_property
    def _containers_by_hostname(self) -> dict[tuple[str, str, str], list[DnsContainerRecord]]:
        """The containers with each namespace, network and name, which may be long or short."""
        containers: dict[tuple[str, str, str], list[DnsContainerRecord]] = {}
        for container in self._zone.containers.values():
            if hostname := container.hostname:
                for name in {hostname.removesuffix(".mill"), hostname.partition(".")[0]}:
                    key = container.namespace, container.network, name
                    containers.setdefault(key, []).append(container)
        return containers

    def identify_client(self, address: str) -> DnsClient:
        """Return the client with an IP address. A machine sees the names of the shared network."""
        container = self._containers_by_address.get(address)
        if container is None:
            return DnsClient(namespace=self._zone.inside.get(address, ""))
        itself = container if container.own_names else None
        return DnsClient(
            True, container.namespace, container.network, itself, container.role == "stopping"
        )

    def find_records(self, labels: tuple[str, ...], client: DnsClient) -> NameRecords | None:
        """Return the records of the name with these labels before `.mill`, or None if the name
        does not exist.
        """
        match labels:
            case ():
                return _NO_RECORDS
            case (name,):
                return self._find_single_label(name, client)
            case (first, name) if records := self._find_below_service(first, name, client):
                return records
            case _:
                return self.find_host(".".join(labels), client)

    def find_replicas(self, label: str, name: str, client: DnsClient) -> NameRecords | None:
        """Return the replicas that `LABEL.NAME` lists, or None if there is no such service."""
        service = self._find_service_name(name, client)
        if ending := self._find_ending_service(service, client):
            return ending
        replicas = self._containers_by_service.get(service)
        if replicas is None:
            return _NO_RECORDS if service in self._zone.services else None
        roles = ROLES_BY_REPLICAS_LABEL[label]
        return NameRecords(tuple(item.address for item in replicas if item.role in roles))

    def find_host(self, name: str, client: DnsClient) -> NameRecords | None:
        """Return the addresses of the client's neighbours with this host name, or None."""
        containers = self._containers_by_hostname.get((client.namespace, client.network, name), ())
        for role in _ROLES_BY_PREFERENCE:
            if addresses := tuple(item.address for item in containers if item.role == role):
                return NameRecords(addresses)
        return None

    def _find_service_name(self, name: str, client: DnsClient) -> str:
        """Return the cluster's name for a service that the client calls `name`.

        An alias whose service is not ready yet hides production's service of that name, whose
        address a program might otherwise cache.
        """
        if client.itself and name in client.itself.own_names:
            return client.itself.service
        kept = client.is_stopping and self._services_by_kept_name.get((client.namespace, name))
        return self._zone.worlds.get(client.namespace, {}).get(name, kept or name)

    def _find_ending_service(self, service: str, client: DnsClient) -> NameRecords | None:
        """Return the containers of a service that is ending, if the client is stopping too."""
        replicas = self._containers_by_service.get(service, ()) if client.is_stopping else ()
        addresses = tuple(item.address for item in replicas if item.kept_names)
        return NameRecords(addresses, ttl_s=0) if addresses else None

    def _find_single_label(self, name: str, client: DnsClient) -> NameRecords | None:
        """Look up a name among services and containers. A service that the client may reach keeps
        its names, whichever host names there are.
        """
        if client.namespace and name not in self._zone.worlds.get(client.namespace, {}):
            is_own_name = client.itself and name in client.itself.own_names
            if not is_own_name and (container := self._find_container(name, client)):
                return container
        return self._find_service(name, client) or self._find_container(name, client)

    def _find_service(self, name: str, client: DnsClient) -> NameRecords | None:
        service = self._find_service_name(name, client)
        if ending := self._find_ending_service(service, client):
            return ending
        record = self._zone.services.get(service)
        if client.itself and client.itself.service == service:
            return NameRecords((client.itself.address,), record.port if record else None, ttl_s=0)
        if record is not None:
            return NameRecords((record.vip,) if record.vip else (), record.port)
        if service not in self._containers_by_service:
            return None
        # The default host name of a single replica is its service's name. It leads to the service
        # even before that is healthy, since a program may keep the address beyond the next deploy.
        hosts = self._containers_by_hostname.get((client.namespace, client.network, name), ())
        vips = {host.vip for host in hosts if host.service == service and host.vip}
        return NameRecords(tuple(vips) if client.is_container else ())

    def _find_container(self, name: str, client: DnsClient) -> NameRecords | None:
        run = self._zone.allocations.get(name)
        if run is not None and run.service is None:
            return NameRecords((run.address,))
        container = self._zone.containers.get(name)
        scope = client.namespace, client.network
        if container is not None and (container.namespace, container.network) == scope:
            return NameRecords((container.address,))
        return self.find_host(name, client)

    def _find_below_service(self, first: str, name: str, client: DnsClient) -> NameRecords | None:
        if first in ROLES_BY_REPLICAS_LABEL:
            return self.find_replicas(first, name, client)
        service = self._find_service_name(name, client)
        if first == "_tcp":
            record = self._zone.services.get(service)
            return _NO_RECORDS if record and record.port is not None else None
        alloc = self._zone.allocations.get(first)
        return NameRecords((alloc.address,)) if alloc and alloc.service in (name, service) else None

"""Convert a node's routing table to Envoy xDS resources, reusing those that have not changed."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Hashable, Iterable
from itertools import compress
from operator import ne
from typing import Any, NamedTuple

from google.protobuf import any_pb2
from msgspec.structs import replace

from reconciler.edge.certificate_filter_chains import (
    ChainAssignments,
    assign_certificates_to_filter_chains,
    certificate_secret_name,
    find_default_certificate,
)
from reconciler.edge.envoy.listeners import (
    CERTIFICATE_SLOTS,
    DEFAULT_CERTIFICATE,
    HTTP3_LISTENER,
    IngressConfig,
    TemporaryCertificateSlots,
    build_dynamic_connection_manager_config,
    build_http3_listener,
    build_http_listener,
    build_https_listener,
    build_tls_secret,
    build_virtual_ip_listener,
    virtual_ip_listener_name,
)
from reconciler.edge.envoy.request_dispatch import MAX_HOSTS_WITH_SHORTCUTS
from reconciler.edge.envoy.routes import (
    INGRESS_ROUTE_CONFIG,
    build_route_configuration,
    build_virtual_host,
    fail_health_path,
    serialize_virtual_host,
)
from reconciler.edge.envoy.tcp_udp_ports import (
    build_public_client_cluster,
    build_raw_port_endpoints,
    build_raw_port_envoy_cluster,
    build_raw_port_external_listener,
    build_raw_port_vip_listener,
    public_client_cluster_name,
    raw_port_resource_name,
    virtual_ip_port_listener_name,
)
from reconciler.edge.envoy.upstreams import (
    API_CLUSTER,
    SPARED_CONNECT_TIMEOUT_S,
    build_cluster_load_assignment,
    build_http_cluster,
    build_node_api_cluster,
    build_tcp_cluster,
    http_cluster_name,
)
from reconciler.edge.envoy.xds import (
    CDS,
    ECDS,
    EDS,
    LDS,
    RDS,
    SDS,
    SerializedXdsResource,
    XdsResources,
)
from reconciler.edge.routing_table import (
    AcmeChallengeResponse,
    EdgeRoutingTable,
    HostRoutes,
    PublishedTcpUdpPort,
    UpstreamCluster,
    UpstreamEndpoint,
    UpstreamProtocol,
    VirtualAddress,
)
from reconciler.fsm.certificate_hosts import wildcard_name_covering_host
from reconciler.language.spec import Route, ServiceSpec
from reconciler.ledger.certificate_cache import CertificateWithHosts
from reconciler.pki.certificates import TlsIdentity, certificate_dns_names
from reconciler.util.sequence_differences import find_removed_and_added
from reconciler.util.sweeping_cache import SweepingCache

_VirtualHostKey = tuple[HostRoutes, int, tuple[AcmeChallengeResponse, ...], bool]
"""The arguments of `virtual_host`, used as a cache key."""

_RouteTarget = tuple[UpstreamProtocol, int]
"""The protocol and `port` of a route. A service has an HTTP cluster for each that it uses."""


class _TlsConfig(NamedTuple):
    """The TLS listeners' default certificate name, filter chain assignments and secrets."""

    default_secret: str
    chains: ChainAssignments
    secrets: dict[str, SerializedXdsResource]


def _route_target(route: Route) -> _RouteTarget:
    return "http" if route.protocol == "http" else "h2c", route.port


class _UpstreamResources:
    """The Envoy clusters and endpoints of all services. Only those that changed are rebuilt."""

    def __init__(self, *, keep_alive: bool = True) -> None:
        self._keep_alive = keep_alive
        self.by_service: dict[str, UpstreamCluster] = {}
        self._upstreams: tuple[UpstreamCluster, ...] = ()
        self._targets: dict[str, set[_RouteTarget]] = {}
        self._outdated_services: set[str] = set()
        self._cluster_names: dict[str, list[str]] = {}
        self._clusters: dict[str, SerializedXdsResource] = {}
        self._endpoints: dict[str, SerializedXdsResource] = {}

    def set_upstreams(self, upstreams: tuple[UpstreamCluster, ...]) -> None:
        """Set the services and endpoints for the next build."""
        removed, added = find_removed_and_added(self._upstreams, upstreams)
        self._upstreams = upstreams
        for upstream in removed:
            del self.by_service[upstream.service]
        self.by_service.update((upstream.service, upstream) for upstream in added)
        self._outdated_services.update(upstream.service for upstream in removed | added)

    def build(
        self, targets: dict[str, set[_RouteTarget]]
    ) -> tuple[dict[str, SerializedXdsResource], dict[str, SerializedXdsResource]]:
        """Return the CDS and EDS resources, given the protocols and ports that routes use."""
        self._outdated_services.update(
            self._targets.keys() - targets.keys(),
            compress(
                targets, map(ne, targets.values(), map(self._targets.get, targets), strict=False)
            ),
        )
        self._targets = targets
        for service in self._outdated_services:
            for name in self._cluster_names.pop(service, ()):
                del self._clusters[name], self._endpoints[name]
        for service in sorted(self._outdated_services):
            if upstream := self.by_service.get(service):
                self._add_service(upstream, sorted(targets.get(service, ())))
        self._outdated_services.clear()
        return self._clusters.copy(), self._endpoints.copy()

    def _add_service(self, upstream: UpstreamCluster, targets: list[_RouteTarget]) -> None:
        is_withdrawal = not upstream.held and all(item.draining for item in upstream.endpoints)
        clusters = {(tcp := build_tcp_cluster(upstream.service)).name: (tcp, 0)}
        for protocol, port in targets:
            cluster = build_http_cluster(
                upstream.service, protocol, port, keep_alive=self._keep_alive
            )
            if upstream.spared:
                cluster.connect_timeout.seconds = SPARED_CONNECT_TIMEOUT_S
            clusters[cluster.name] = cluster, port
        for name, (cluster, port) in clusters.items():
            self._clusters[name] = _pack_cluster(cluster)
            self._endpoints[name] = serialize_xds_resource(
                EDS, build_cluster_load_assignment(upstream, name, port)
            )._replace(is_withdrawal=is_withdrawal)
        self._cluster_names[upstream.service] = list(clusters)


class XdsResourceBuilder:
    """Builds the xDS resources for one node's Envoy from its routing table, and caches them between
    builds.

    Without the cache, a change with 5,000 hosts blocks the event loop for most of a second.
    """

    def __init__(
        self, ingress: IngressConfig, certificate: TlsIdentity | None = None, api_socket: str = ""
    ) -> None:
        self._api_socket = api_socket
        self._ingress = ingress
        self._exclusive = bool(ingress.netns_path)
        self.certificate = certificate
        """The HTTPS listener's default certificate. Set it to rotate it with the next build."""
        self.health_failure = ""
        """Set it to "stale" or "departing" to fail the health path with the next build."""
        self.certificate_slots = TemporaryCertificateSlots()
        self._route_targets: dict[str, set[_RouteTarget]] = {}
        self._endpoints: dict[str, SerializedXdsResource] = {}
        self._ports: tuple[PublishedTcpUdpPort, ...] = ()
        self.moved_ports: tuple[PublishedTcpUdpPort, ...] = ()
        """The previous targets of raw ports, while those services have draining endpoints."""
        self._host_cache: dict[_VirtualHostKey, bytes] = {}
        self._site_cache: dict[CertificateWithHosts, SerializedXdsResource] = {}
        """Hosts and sites have separate caches, because not every build visits them."""
        self._upstreams = _UpstreamResources()
        self._vip_listener_cache = SweepingCache(self._vip_listener)
        self._previous_cache: dict[Hashable, Any] = {}
        self._current_cache: dict[Hashable, Any] = {}

    @property
    def ingress(self) -> IngressConfig:
        """The addresses and ports of the listeners."""
        return self._ingress

    @property
    def raw_ports_listen_address(self) -> str:
        """The IP address on which Envoy listens for published TCP and UDP ports."""
        return self._ingress.raw_ports_address or self._ingress.address

    def disable_keep_alive(self) -> None:
        """Give each request its own connection to a container, in all later configurations."""
        self._upstreams = _UpstreamResources(keep_alive=False)

    def container_ports_used_by_routes(self, service: str) -> set[int]:
        """Return the container ports that a service's HTTP routes explicitly target.

        Includes the ports of removed routes while the service's endpoints are draining.
        """
        return {port for _, port in self._route_targets.get(service, ()) if port}

    def build(
        self, table: EdgeRoutingTable, new_services: Iterable[ServiceSpec] = ()
    ) -> XdsResources:
        """Build an immutable set of all Envoy xDS resources for a routing table.

        `new_services` have no routes until their deploy commits. They get the clusters for those
        routes in advance, because Envoy takes much longer to add a cluster than a route.

        Report Envoy's response to `certificate_slots` afterwards.
        """
        self._current_cache = {}
        tls = self._tls_config(table)
        resources: dict[str, dict[str, SerializedXdsResource]] = {
            SDS: {},
            CDS: {},
            EDS: {},
            LDS: self._listeners(table, tls),
            RDS: {},
        }
        self._add_upstreams(table, new_services, resources)
        if self._api_socket:
            resources[CDS][API_CLUSTER] = self._pack_cached(
                CDS, self._api_socket, build_node_api_cluster
            )
        if {"http", "https"} & resources[LDS].keys():
            certified = frozenset(
                host for site in table.sites if site.certificate for host in site.hosts
            )
            resources[RDS][INGRESS_ROUTE_CONFIG] = self._pack_cached(
                RDS, (table.hosts, certified, table.challenges, self.health_failure), self._routes
            )
        if tls:
            resources[SDS], resources[ECDS] = tls.secrets, self._connection_managers()
        self._previous_cache = self._current_cache
        return resources

    def _add_upstreams(
        self,
        table: EdgeRoutingTable,
        new_services: Iterable[ServiceSpec],
        resources: dict[str, dict[str, SerializedXdsResource]],
    ) -> None:
        """Add each service's Envoy clusters and endpoints to `resources`.

        A service has one cluster for its virtual address, and one for each protocol and port that
        its routes use.
        """
        targets = {spec.name: set(map(_route_target, spec.routes)) for spec in new_services}
        for host in table.hosts:
            for path in host.paths:
                targets.setdefault(path.service, set()).add((path.protocol, path.port))
                if path.rules and (auth := path.rules.forward_auth_target):
                    targets.setdefault(auth.service, set()).add(("http", 0))
                for service, _ in path.split:
                    targets.setdefault(service, set()).add((path.protocol, path.port))
        self._upstreams.set_upstreams(table.clusters)
        clusters = self._upstreams.by_service
        unrouted: list[str] = []
        for service, before in self._route_targets.items():
            if (
                before != targets.get(service)
                and service in clusters
                and any(item.draining for item in clusters[service].endpoints)
            ):
                # The routes may be gone, but active requests are still counted in their cluster.
                current = targets.setdefault(service, set())
                unrouted += [http_cluster_name(service, *target) for target in before - current]
                current |= before
        resources[CDS], resources[EDS] = self._upstreams.build(targets)
        for name in unrouted:
            # Keep the endpoints that suit the old route. Envoy uses it until the new routes
            # arrive, and for requests that are still waiting for `forward_auth`.
            resources[EDS][name] = self._endpoints.get(name, resources[EDS][name])
        self._route_targets, self._endpoints = targets, resources[EDS]
        self._add_raw_ports(table, clusters, resources)

    def _add_raw_ports(
        self,
        table: EdgeRoutingTable,
        clusters: dict[str, UpstreamCluster],
        resources: dict[str, dict[str, SerializedXdsResource]],
    ) -> None:
        """Add the cluster and endpoints of each raw port.

        A port that has moved keeps its previous target's draining endpoints, so that Envoy still
        counts their connections.
        """
        current = {raw_port_resource_name(port): port for port in table.ports}
        draining: dict[str, list[UpstreamEndpoint]] = {}
        moved = {}
        for old in (*self.moved_ports, *self._ports):
            name = raw_port_resource_name(old)
            target = (old.service, old.target_port)
            new = current.get(name)
            if not new or (new.service, new.target_port) == target or (name, target) in moved:
                continue
            endpoints = clusters[old.service].endpoints if old.service in clusters else ()
            for endpoint in endpoints:
                if endpoint.draining:
                    draining.setdefault(name, []).append(replace(endpoint, port=old.target_port))
                    moved[name, target] = old
        self._ports, self.moved_ports = table.ports, tuple(moved.values())
        for name, port in current.items():
            resources[CDS][name] = self._pack_cached(CDS, port, build_raw_port_envoy_cluster)
            key = port, clusters[port.service], tuple(draining.get(name, ()))
            resources[EDS][name] = self._pack_cached(EDS, (name, *key), _build_port_endpoints)
            if self._ingress.public_client_address:
                twin = public_client_cluster_name(port)
                resources[CDS][twin] = self._pack_cached(
                    CDS, (twin, port), self._public_client_cluster
                )
                resources[EDS][twin] = self._pack_cached(EDS, (twin, *key), _build_port_endpoints)

    def _public_client_cluster(self, key: tuple[str, PublishedTcpUdpPort]) -> Any:
        return build_public_client_cluster(key[1], self._ingress.public_client_address)

    def _tls_config(self, table: EdgeRoutingTable) -> _TlsConfig | None:
        """Build the TLS secrets, and assign each certificate to an Envoy filter chain or a
        temporary slot. Returns None if HTTPS is off.
        """
        if not self._ingress.https_port or self.certificate is None:
            return None
        # Envoy requests only the secrets that a listener uses. Any other would stay unconfirmed.
        secrets = {}
        if (site := find_default_certificate(table.sites)) and site.certificate:
            default_secret = certificate_secret_name(site)
            pair = _chain_and_key(site)
            names = site.certificate.names
        else:
            cluster_pem = self.certificate.cert_pem
            default_secret = DEFAULT_CERTIFICATE
            pair = (cluster_pem, self.certificate.key_pem)
            names = self._memoize(("names", cluster_pem), certificate_dns_names, cluster_pem)
            secrets[default_secret] = self._packed_secret(default_secret, pair)
        sites, slots = self.certificate_slots.assign_certificates_to_filter_chains(
            table.sites, names
        )
        secrets |= self._memoize(("secrets", sites), self._site_secrets, sites)
        for slot in CERTIFICATE_SLOTS:
            occupant = slots.get(slot)
            packed = self._packed_secret(slot, _chain_and_key(occupant) if occupant else pair)
            secrets[slot] = packed if slot in slots else packed._replace(any_version_ok=True)
        return _TlsConfig(
            default_secret,
            self._memoize(("chains", sites), assign_certificates_to_filter_chains, sites),
            secrets,
        )

    def _site_secrets(
        self, sites: tuple[CertificateWithHosts, ...]
    ) -> dict[str, SerializedXdsResource]:
        """Return the sites' certificates, keyed by secret name."""
        before = self._site_cache
        self._site_cache = {
            site: before.get(site)
            or serialize_xds_resource(
                SDS, build_tls_secret(certificate_secret_name(site), *_chain_and_key(site))
            )
            for site in sites
            if site.certificate
        }
        return {certificate_secret_name(site): packed for site, packed in self._site_cache.items()}

    def _packed_secret(self, name: str, pair: tuple[bytes, bytes]) -> SerializedXdsResource:
        return self._pack_cached(SDS, (name, *pair), _build_secret)

    def _listeners(
        self, table: EdgeRoutingTable, tls: _TlsConfig | None
    ) -> dict[str, SerializedXdsResource]:
        """Build the listeners for the ingress, virtual addresses and ports. HTTPS needs a
        certificate.
        """
        listeners = {}
        if self._ingress.http_port:
            listeners["http"] = self._pack_cached(LDS, self._ingress, build_http_listener)
        if tls:
            chain_key = tls.default_secret, tls.chains
            listeners["https"] = self._pack_cached(LDS, ("https", *chain_key), self._https_listener)
            if ("udp", self._ingress.https_port) not in {
                (p.protocol, p.number) for p in table.ports
            }:
                listeners[HTTP3_LISTENER] = self._pack_cached(
                    LDS, (HTTP3_LISTENER, *chain_key), self._http3_listener
                )
        listeners.update(self._vip_listener_cache.get_all(table.addresses))
        for port in table.ports:
            if port.open:
                listeners[raw_port_resource_name(port)] = self._pack_cached(
                    LDS, port, self._port_listener
                )
            if port.vip and virtual_ip_port_listener_name(port) not in listeners:
                listeners[virtual_ip_port_listener_name(port)] = self._pack_cached(
                    LDS, ("inside", port), self._port_vip_listener
                )
        return listeners

    def _connection_managers(self) -> dict[str, SerializedXdsResource]:
        """Return the HTTPS listener's connection managers, keyed by ECDS name."""
        names = self._ingress.list_chain_names("https")
        return dict(self._memoize((ECDS, name), self._connection_manager, name) for name in names)

    def _connection_manager(self, name: str) -> tuple[str, SerializedXdsResource]:
        config = build_dynamic_connection_manager_config(
            name, access_log_enabled=self._ingress.access_log_enabled
        )
        return config.name, serialize_xds_resource(ECDS, config)

    def _https_listener(self, key: tuple[str, str, ChainAssignments]) -> bytes:
        return build_https_listener(self._ingress, *key[1:])

    def _http3_listener(self, key: tuple[str, str, ChainAssignments]) -> bytes:
        return build_http3_listener(self._ingress, *key[1:])

    def _vip_listener(self, address: VirtualAddress) -> tuple[str, SerializedXdsResource]:
        listener = build_virtual_ip_listener(address, exclusive=self._exclusive)
        return virtual_ip_listener_name(address), serialize_xds_resource(LDS, listener)

    def _port_listener(self, port: PublishedTcpUdpPort) -> Any:
        return build_raw_port_external_listener(port, self._ingress)

    def _port_vip_listener(self, key: tuple[str, PublishedTcpUdpPort]) -> Any:
        return build_raw_port_vip_listener(key[1], exclusive=self._exclusive)

    def _routes(
        self,
        key: tuple[tuple[HostRoutes, ...], frozenset[str], tuple[AcmeChallengeResponse, ...], str],
    ) -> bytes:
        hosts, certified, challenges, health_failure = key
        keys = (
            (
                host,
                self._ingress.https_port
                if certified & {host.host, wildcard_name_covering_host(host.host)}
                else 0,
                tuple(item for item in challenges if item.host == host.host),
                len(hosts) <= MAX_HOSTS_WITH_SHORTCUTS,
            )
            for host in hosts
        )
        before = self._host_cache
        self._host_cache = {item: before.get(item) or _build_virtual_host(item) for item in keys}
        routes = build_route_configuration(
            self._host_cache.values(), has_catch_all=any(host.host == "*" for host in hosts)
        )
        return fail_health_path(routes, health_failure) if health_failure else routes

    def _pack_cached(
        self, kind: str, key: Hashable, build: Callable[[Any], Any]
    ) -> SerializedXdsResource:
        packed: SerializedXdsResource = self._memoize(
            (kind, key), lambda k: serialize_xds_resource(kind, build(k)), key
        )
        return packed

    def _memoize(self, key: Hashable, build: Callable[[Any], Any], argument: Any) -> Any:
        value = self._current_cache.get(key)
        if value is None:
            value = self._previous_cache.get(key)
        if value is None:
            value = build(argument)
        self._current_cache[key] = value
        return value


def _chain_and_key(site: CertificateWithHosts) -> tuple[bytes, bytes]:
    assert site.certificate is not None, "else there is nothing to show"
    return site.certificate.chain_pem, site.certificate.key_pem


def _pack_cluster(message: Any) -> SerializedXdsResource:
    """Serialize an Envoy Cluster as an xDS resource.

    If it uses the dynamic module that corrects HTTP/1 responses, add a fallback version without the
    module. Modifies `message`.
    """
    packed = serialize_xds_resource(CDS, message)
    if not message.HasField("transport_socket"):
        return packed
    message.ClearField("transport_socket")
    return packed._replace(fallback=serialize_xds_resource(CDS, message))


def _build_port_endpoints(
    key: tuple[str, PublishedTcpUdpPort, UpstreamCluster, tuple[UpstreamEndpoint, ...]],
) -> Any:
    return build_raw_port_endpoints(*key)


def _build_secret(key: tuple[str, bytes, bytes]) -> Any:
    return build_tls_secret(*key)


def _build_virtual_host(key: _VirtualHostKey) -> bytes:
    return serialize_virtual_host(build_virtual_host(*key))


def serialize_xds_resource(kind: str, message: Any) -> SerializedXdsResource:
    """Wrap a message, or its serialized bytes, as a versioned resource of type URL `kind`."""
    raw = message if isinstance(message, bytes) else message.SerializeToString(deterministic=True)
    version = hashlib.blake2b(raw, digest_size=8).hexdigest()
    return SerializedXdsResource(version, any_pb2.Any(type_url=kind, value=raw))

"""Property test: in any order of events, Envoy converges and never refers to a missing cluster."""

from __future__ import annotations

from collections import deque
from typing import Any

import pytest
from envoy.config.listener.v3 import listener_pb2
from envoy.config.route.v3 import route_pb2
from envoy.extensions.filters.network.tcp_proxy.v3 import tcp_proxy_pb2
from envoy.service.discovery.v3 import discovery_pb2
from hypothesis import given, settings
from hypothesis import strategies as st

from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.upstreams import API_CLUSTER
from reconciler.edge.envoy.xds import CDS, EDS, LDS, RDS, DeltaXdsStream, XdsResources
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
    VirtualAddress,
)

BUILDER = XdsResourceBuilder(IngressConfig("127.0.0.1", 8080))


class ModelEnvoy:
    """A model of Envoy's observed xDS behaviour.

    A cluster warms until its endpoints arrive, which delays its ACK. Resources outlive a stream.
    """

    def __init__(self) -> None:
        self.resources: dict[str, dict[str, tuple[str, Any]]] = {CDS: {}, EDS: {}, LDS: {}, RDS: {}}
        self.names: dict[str, set[str]] = {EDS: set(), RDS: set()}
        self.requests: deque[Any] = deque()
        self.warming: dict[str, set[str]] = {}
        self.started: set[str] = set()

    def connect(self) -> None:
        """Start a new stream, and resubscribe to all known resources with their versions."""
        self.requests.clear()
        self.warming.clear()
        kinds = [kind for kind in (CDS, EDS, LDS, RDS) if kind in self.started] or [CDS]
        self.started = set()
        for kind in kinds:
            versions = {name: version for name, (version, _) in self.resources[kind].items()}
            self._send_request(kind, sorted(self.names.get(kind, ())), versions=versions)

    def _send_request(
        self, kind: str, names: Any = (), *, removed: Any = (), **options: Any
    ) -> None:
        versions = options.get("versions") if kind not in self.started else None
        self.started.add(kind)
        self.requests.append(
            discovery_pb2.DeltaDiscoveryRequest(
                type_url=kind,
                resource_names_subscribe=names,
                resource_names_unsubscribe=removed,
                response_nonce=options.get("nonce", ""),
                initial_resource_versions=versions or {},
            )
        )

    def apply_response(self, response: Any) -> None:
        kind, resources = response.type_url, self.resources[response.type_url]
        changed = [resource.name for resource in response.resources]
        for resource in response.resources:
            resources[resource.name] = (resource.version, resource.resource)
        for name in response.removed_resources:
            resources.pop(name, None)
        if kind == CDS:
            self._apply_clusters(response, changed)
        else:
            self._send_request(kind, nonce=response.nonce)
        if kind == EDS:
            self._finish_warming({*changed, *response.removed_resources})
        if kind == LDS and "http" in resources and "ingress" not in self.names[RDS]:
            self.names[RDS].add("ingress")
            self._send_request(RDS, ["ingress"])
        self.assert_no_dangling_clusters()

    def _apply_clusters(self, response: Any, changed: list[str]) -> None:
        new = [name for name in changed if name not in self.names[EDS]]
        removed = [name for name in response.removed_resources if name in self.names[EDS]]
        self.names[EDS].update(new)
        self.names[EDS].difference_update(removed)
        for name in removed:
            self.resources[EDS].pop(name, None)
        if new or removed:
            self._send_request(EDS, new, removed=removed)
        self.warming[response.nonce] = set(changed)
        self._finish_warming(set())
        if LDS not in self.started:
            self._send_request(LDS)

    def _finish_warming(self, names: set[str]) -> None:
        for nonce, waiting in list(self.warming.items()):
            waiting.difference_update(names)
            if not waiting:
                del self.warming[nonce]
                self._send_request(CDS, nonce=nonce)

    def assert_no_dangling_clusters(self) -> None:
        clusters = self.resources[CDS].keys()
        for _, body in self.resources[RDS].values():
            routes = route_pb2.RouteConfiguration.FromString(body.value)
            used = {r.route.cluster for host in routes.virtual_hosts for r in host.routes}
            assert (
                used - {"", API_CLUSTER} <= clusters
            )  # except direct responses and the node's hooks
        for name, (_, body) in self.resources[LDS].items():
            if name.startswith("vip/"):
                listener = listener_pb2.Listener.FromString(body.value)
                typed = listener.filter_chains[0].filters[0].typed_config
                assert tcp_proxy_pb2.TcpProxy.FromString(typed.value).cluster in clusters


def make_table(services: dict[str, int]) -> EdgeRoutingTable:
    return EdgeRoutingTable(
        tuple(
            UpstreamCluster(n, (UpstreamEndpoint("10.77.1.2", 80 + services[n]),))
            for n in sorted(services)
        ),
        tuple(VirtualAddress(f"10.97.0.{ord(n)}", 80, n) for n in sorted(services)),
        tuple(HostRoutes(f"{n}.org", (PathRoute("/", n),)) for n in sorted(services)),
    )


def versioned_resources(services: dict[str, int], generation: int) -> XdsResources:
    """Build resources whose cluster versions differ by `generation`, as after a mill upgrade."""
    resources = {k: dict(v) for k, v in BUILDER.build(make_table(services)).items()}
    for name, packed in resources[CDS].items():
        resources[CDS][name] = packed._replace(version=f"{packed.version}-{generation}")
    return resources


PUBLISH_STEPS = st.tuples(
    st.just("want"), st.dictionaries(st.sampled_from("abc"), st.integers(0, 2)), st.integers(0, 1)
)
STEPS = st.lists(
    st.one_of(
        PUBLISH_STEPS,
        st.just(("deliver",)),
        st.just(("deliver",)),
        st.just(("deliver",)),
        st.just(("hear",)),
        st.just(("hear",)),
        st.just(("hear",)),
        st.just(("reconnect",)),
    ),
    max_size=60,
)


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(STEPS)
def test_stream_converges_without_dangling_cluster_references(steps: list[tuple[Any, ...]]) -> None:
    desired: XdsResources = BUILDER.build(make_table({"a": 0}))
    envoy, stream = ModelEnvoy(), DeltaXdsStream(desired)
    responses: deque[Any] = deque()
    envoy.connect()

    def receive_request() -> None:
        if envoy.requests:
            stream.receive(envoy.requests.popleft())
            responses.extend(stream.pop_pending_responses())

    def deliver() -> None:
        if responses:
            envoy.apply_response(responses.popleft())

    for step, *details in steps:
        if step == "want":
            desired = versioned_resources(*details)
            stream.set_desired_resources(desired)
            responses.extend(stream.pop_pending_responses())
        elif step == "reconnect":
            stream = DeltaXdsStream(desired)
            responses.clear()
            envoy.connect()
        elif step == "hear":
            receive_request()
        else:
            deliver()
    for _ in range(200):
        receive_request()
        deliver()
    assert stream.are_all_updates_acknowledged
    assert not stream.rejection_messages
    for kind in (CDS, EDS, LDS, RDS):
        versions = {name: version for name, (version, _) in envoy.resources[kind].items()}
        assert versions == {name: packed.version for name, packed in desired[kind].items()}, kind

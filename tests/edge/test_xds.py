"""Tests of the delta xDS state machine: ordering, ACKs, NACKs and reconnects."""

from __future__ import annotations

from typing import Any

from envoy.service.discovery.v3 import discovery_pb2

from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.xds import CDS, EDS, LDS, RDS, DeltaXdsStream
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)

ONE_SERVICE = EdgeRoutingTable(
    (UpstreamCluster("web", (UpstreamEndpoint("10.77.1.2", 80),)),),
    (),
    (HostRoutes("a.org", (PathRoute("/", "web"),)),),
)
TWO_SERVICES = EdgeRoutingTable(
    (UpstreamCluster("api", (UpstreamEndpoint("10.77.1.3", 80),)), *ONE_SERVICE.clusters),
    (),
    (HostRoutes("a.org", (PathRoute("/api", "api"), PathRoute("/", "web"))),),
)
WEB_CLUSTERS, API_CLUSTERS = ["web", "web/http"], ["api", "api/http"]
"""Each service's clusters: one for its virtual address and one for its routes."""


def make_builder() -> XdsResourceBuilder:
    return XdsResourceBuilder(IngressConfig("127.0.0.1", 8080))


def discovery_request(
    kind: str, *names: str, nonce: str = "", error: str = "", **fields: Any
) -> Any:
    message = discovery_pb2.DeltaDiscoveryRequest(
        type_url=kind, response_nonce=nonce, resource_names_subscribe=names, **fields
    )
    if error:
        message.error_detail.code = 13
        message.error_detail.message = error
    return message


def summarize(responses: list[Any]) -> list[tuple[str, list[str], list[str]]]:
    return [
        (r.type_url, [x.name for x in r.resources], list(r.removed_resources)) for r in responses
    ]


def ack(stream: DeltaXdsStream, responses: list[Any], error: str = "") -> list[Any]:
    """Acknowledge all responses as Envoy does, and return the next ones."""
    for response in responses:
        stream.receive(discovery_request(response.type_url, nonce=response.nonce, error=error))
    return stream.pop_pending_responses()


def settled_stream(table: EdgeRoutingTable, builder: XdsResourceBuilder) -> DeltaXdsStream:
    """Return a stream on which an Envoy has accepted this table."""
    stream = DeltaXdsStream(builder.build(table))
    stream.receive(discovery_request(CDS))
    clusters = stream.pop_pending_responses()
    names = builder.build(table)[CDS]
    stream.receive(discovery_request(EDS, *names))
    ack(stream, [*stream.pop_pending_responses(), *clusters])
    stream.receive(discovery_request(LDS))
    listeners = stream.pop_pending_responses()
    stream.receive(discovery_request(RDS, "ingress"))
    ack(stream, [*stream.pop_pending_responses(), *listeners])
    assert stream.are_all_updates_acknowledged
    return stream


def test_additions_are_sent_in_dependency_order_after_each_ack() -> None:
    builder = make_builder()
    stream = settled_stream(ONE_SERVICE, builder)
    stream.set_desired_resources(builder.build(TWO_SERVICES))
    clusters = stream.pop_pending_responses()
    assert summarize(clusters) == [(CDS, API_CLUSTERS, [])]
    stream.receive(discovery_request(EDS, *API_CLUSTERS))
    endpoints = stream.pop_pending_responses()
    assert summarize(endpoints) == [(EDS, API_CLUSTERS, [])]
    assert ack(stream, endpoints) == []
    routes = ack(stream, clusters)
    assert summarize(routes) == [(RDS, ["ingress"], [])]
    assert not stream.are_all_updates_acknowledged
    assert ack(stream, routes) == []
    assert stream.are_all_updates_acknowledged


def test_removed_service_loses_routes_before_its_cluster() -> None:
    builder = make_builder()
    stream = settled_stream(TWO_SERVICES, builder)
    stream.set_desired_resources(builder.build(ONE_SERVICE))
    routes = stream.pop_pending_responses()
    assert summarize(routes) == [(RDS, ["ingress"], [])]
    removal = ack(stream, routes)
    assert summarize(removal) == [(CDS, [], API_CLUSTERS)]
    assert not stream.are_all_updates_acknowledged
    ack(stream, removal)
    assert stream.are_all_updates_acknowledged


def test_draining_and_replacement_endpoints_are_sent_together() -> None:
    builder = make_builder()
    stream = settled_stream(ONE_SERVICE, builder)
    endpoints = (
        UpstreamEndpoint("10.77.1.2", 80, draining=True),
        UpstreamEndpoint("10.77.2.2", 80),
    )
    stream.set_desired_resources(
        builder.build(EdgeRoutingTable((UpstreamCluster("web", endpoints),), (), ONE_SERVICE.hosts))
    )
    assert summarize(stream.pop_pending_responses()) == [(EDS, WEB_CLUSTERS, [])]


def test_changed_cluster_is_sent_together_with_its_endpoints() -> None:
    builder = make_builder()
    stream = settled_stream(ONE_SERVICE, builder)
    resources = {kind: dict(objects) for kind, objects in builder.build(ONE_SERVICE).items()}
    resources[CDS]["web"] = resources[CDS]["web"]._replace(version="another")
    stream.set_desired_resources(resources)
    assert summarize(stream.pop_pending_responses()) == [(CDS, ["web"], []), (EDS, ["web"], [])]


def test_changed_cluster_after_reconnect_gets_endpoints_on_subscription() -> None:
    resources = make_builder().build(ONE_SERVICE)
    stream = DeltaXdsStream(resources)
    stream.receive(
        discovery_request(CDS, initial_resource_versions=dict.fromkeys(WEB_CLUSTERS, "older"))
    )
    assert summarize(stream.pop_pending_responses()) == [(CDS, WEB_CLUSTERS, [])]
    versions = {name: resources[EDS][name].version for name in WEB_CLUSTERS}
    stream.receive(discovery_request(EDS, *WEB_CLUSTERS, initial_resource_versions=versions))
    assert summarize(stream.pop_pending_responses()) == [(EDS, WEB_CLUSTERS, [])]


def test_reconnected_envoy_gets_only_changed_resources() -> None:
    builder = make_builder()
    held = builder.build(ONE_SERVICE)
    stream = DeltaXdsStream(builder.build(TWO_SERVICES))
    for kind, names in ((CDS, []), (EDS, WEB_CLUSTERS), (LDS, []), (RDS, ["ingress"])):
        versions = {name: packed.version for name, packed in held[kind].items()}
        stream.receive(discovery_request(kind, *names, initial_resource_versions=versions))
    clusters = stream.pop_pending_responses()
    assert summarize(clusters) == [(CDS, API_CLUSTERS, [])]
    stream.receive(discovery_request(EDS, *API_CLUSTERS))
    assert summarize(ack(stream, [*stream.pop_pending_responses(), *clusters])) == [
        (RDS, ["ingress"], [])
    ]


def test_any_version_resource_is_sent_only_if_envoy_has_none() -> None:
    resources = {kind: dict(objects) for kind, objects in make_builder().build(ONE_SERVICE).items()}
    resources[EDS] = {
        name: packed._replace(any_version_ok=True) for name, packed in resources[EDS].items()
    }
    stream = DeltaXdsStream(resources)
    stream.receive(
        discovery_request(EDS, *WEB_CLUSTERS, initial_resource_versions={"web": "another"})
    )
    assert summarize(stream.pop_pending_responses()) == [(EDS, ["web/http"], [])]


def test_unknown_resource_names_are_reported_as_removed() -> None:
    stream = settled_stream(ONE_SERVICE, make_builder())
    stream.receive(discovery_request(EDS, "nobody"))
    assert summarize(stream.pop_pending_responses()) == [(EDS, [], ["nobody"])]


def test_first_subscription_gets_response_even_without_resources() -> None:
    stream = DeltaXdsStream({})
    stream.receive(discovery_request(CDS))
    assert summarize(stream.pop_pending_responses()) == [(CDS, [], [])]


def test_rejected_resource_is_reported_and_resent_only_on_next_publish() -> None:
    builder = make_builder()
    stream = settled_stream(ONE_SERVICE, builder)
    resources = {kind: dict(objects) for kind, objects in builder.build(ONE_SERVICE).items()}
    resources[LDS]["http"] = resources[LDS]["http"]._replace(version="bad")
    stream.set_desired_resources(resources)
    listeners = stream.pop_pending_responses()
    assert ack(stream, listeners, error="cannot bind 127.0.0.1:8080") == []
    assert stream.are_all_updates_acknowledged
    assert stream.rejection_messages == ("cannot bind 127.0.0.1:8080",)
    stream.set_desired_resources(resources)
    assert stream.rejection_messages == ()
    assert summarize(stream.pop_pending_responses()) == [(LDS, ["http"], [])]


def test_new_desired_state_during_push_continues_from_sent_resources() -> None:
    builder = make_builder()
    stream = settled_stream(ONE_SERVICE, builder)
    stream.set_desired_resources(builder.build(TWO_SERVICES))
    clusters = stream.pop_pending_responses()
    stream.set_desired_resources(builder.build(ONE_SERVICE))
    assert stream.pop_pending_responses() == []
    stream.receive(discovery_request(EDS, *API_CLUSTERS))
    responses = stream.pop_pending_responses()
    assert summarize(responses) == [(EDS, [], API_CLUSTERS)]
    ack(stream, responses)
    assert summarize(ack(stream, clusters)) == [(CDS, [], API_CLUSTERS)]


def test_unchanged_resources_are_not_rebuilt() -> None:
    builder = make_builder()
    first, second = builder.build(ONE_SERVICE), builder.build(TWO_SERVICES)
    assert second[CDS]["web"] is first[CDS]["web"]
    assert second[EDS]["web"] is first[EDS]["web"]
    assert second[LDS]["http"] is first[LDS]["http"]
    assert second[RDS]["ingress"] is not first[RDS]["ingress"]


def test_cluster_of_removed_route_is_kept_while_endpoints_drain() -> None:
    builder = make_builder()
    builder.build(ONE_SERVICE)
    draining = UpstreamCluster("web", (UpstreamEndpoint("10.77.1.2", 80, draining=True),))
    assert list(builder.build(EdgeRoutingTable((draining,)))[CDS]) == WEB_CLUSTERS
    assert list(builder.build(EdgeRoutingTable((draining,)))[CDS]) == WEB_CLUSTERS
    assert list(builder.build(EdgeRoutingTable((UpstreamCluster("web"),)))[CDS]) == ["web"]

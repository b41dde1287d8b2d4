"""Routes with their own `port`."""

from __future__ import annotations

from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment

from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.xds import EDS, RDS
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AllocStatus
from reconciler.language.spec import Route
from tests.edge.backends import EchoBackend, next_loopback_address
from tests.edge.nodes import HOST, EdgeNode
from tests.edge.states import FakeLedger, service_spec, with_alloc, with_live_service


async def test_route_sends_requests_to_its_own_port(node: EdgeNode) -> None:
    console = await EchoBackend("console").start(18081)
    try:
        state = State()
        for route, status in ((Route(host=HOST, port=18081), 200), (Route(host=HOST), 503)):
            spec = service_spec("web", 18080, route)  # nothing listens on 18080
            state = with_live_service(state, spec, next_loopback_address())
            state = with_alloc(state, "web-aaaaaa", "web", console.address, 18080)
            if route.port:
                node.start(FakeLedger(state))
            else:
                node.log.write(state)
            await node.wait_until_confirmed()
            assert (await node.client().request())[0] == status
    finally:
        await console.kill_node()


def test_each_route_port_has_a_cluster_that_outlives_the_route_during_a_drain() -> None:
    def endpoint_ports(*routes: Route, status: AllocStatus = "healthy") -> dict[str, int]:
        state = with_live_service(State(), service_spec("web", 80, *routes), "10.97.0.1")
        state = with_alloc(state, "web-aaaaaa", "web", "10.77.1.2", 80, status)
        resources = builder.build(build_edge_routing_table(state))
        (route_config,) = resources[RDS].values()
        assert (b"web/http/9001" in route_config[1].value) == bool(routes)
        return {
            name: ClusterLoadAssignment.FromString(packed[1].value)
            .endpoints[0]
            .lb_endpoints[0]
            .endpoint.address.socket_address.port_value
            for name, packed in resources[EDS].items()
        }

    builder = XdsResourceBuilder(IngressConfig(address="127.0.0.1", http_port=8080, https_port=0))
    expected = {"web": 80, "web/http": 80, "web/http/9001": 9001}
    assert endpoint_ports(Route(host="a.test"), Route(host="b.test", port=9001)) == expected
    assert endpoint_ports(status="stopping") == expected
    assert builder.container_ports_used_by_routes("web") == {9001}
    assert endpoint_ports() == {"web": 80}

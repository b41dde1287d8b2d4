from __future__ import annotations

from msgspec.structs import replace

from reconciler.edge.routing_table import EdgeRoutingTable, build_edge_routing_table
from reconciler.fsm.state import State
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness
from tests.edge.states import service_spec, with_alloc, with_live_service
from tests.language.manifests import read_texts

HOST = "app.example.com"


async def publish_routes(
    harness: EnvoyHarness, routes: list[str], web: EchoBackend, *others: EchoBackend
) -> None:
    assert (await harness.publish(build_table(routes, web, *others))).acked


def build_table(routes: list[str], web: EchoBackend, *others: EchoBackend) -> EdgeRoutingTable:
    """Serve `web` with one route for each block body in `routes`, next to the other services."""
    blocks = "\n".join(f'route "{HOST}" {{ {body} }}' for body in routes)
    reading = read_texts(f'service "web" {{\nimage = "a:v1"\nport = 80\n{blocks}\n}}')
    assert reading.problems == ()
    state = with_live_service(State(), reading.manifest.services[0], "127.77.0.1")
    for backend in others:
        state = with_live_service(state, service_spec(backend.name), "127.77.0.2")
    for backend in (web, *others):
        state = with_alloc(state, backend.name, backend.name, backend.address, backend.port)
    return replace(build_edge_routing_table(state), addresses=())

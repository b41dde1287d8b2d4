from __future__ import annotations

from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from tests.edge.backends import EchoBackend

HOST = "app.example.com"
PLAIN = PathRoute("/", "web")


def make_table(web: EchoBackend, *paths: PathRoute) -> EdgeRoutingTable:
    cluster = UpstreamCluster("web", (UpstreamEndpoint(web.address, web.port),))
    return EdgeRoutingTable((cluster,), (), (HostRoutes(HOST, paths),))

from reconciler.edge.dns.control_messages import DnsAllocationRecord, DnsServiceRecord, DnsZone
from reconciler.edge.dns.zone_resolver import ZoneResolver

ZONE = DnsZone(
    services={"web": DnsServiceRecord("10.97.0.1", 8080), "worker": DnsServiceRecord("")},
    allocations={
        "web-aaaaaa": DnsAllocationRecord("10.77.1.5", "web"),
        "worker-bbbbbb": DnsAllocationRecord("10.77.1.6", "worker"),
        "old-cccccc": DnsAllocationRecord("10.77.2.7", "old"),
        "job-dddddd": DnsAllocationRecord("10.77.3.8"),
    },
)


def resolve_uncached(zone: DnsZone | None, query: bytes, tcp: bool) -> bytes | None:
    """Resolve a query with a new resolver, whose cache is empty."""
    return ZoneResolver(zone, 0).resolve(query, tcp)

"""The name server of a build sandbox: `python -m reconciler.companion THIS_MODULE UDP_FD TCP_FD`.

It forwards queries as the node's DNS process does, but knows none of the cluster's names. The
sandbox passes it the bound sockets, and kills it when the sandbox stops.
"""

from __future__ import annotations

import select
import socket
import sys


def main() -> int:
    udp, tcp = (socket.socket(fileno=int(fd)) for fd in sys.argv[-2:])
    # A build with cached dependencies sends no query, and saves the 0.1 s of these imports.
    poller = select.poll()
    poller.register(udp, select.POLLIN)
    poller.register(tcp, select.POLLIN)
    poller.poll()

    import asyncio

    from reconciler.edge.dns.control_messages import DnsServerConfig, DnsZone, PublishZone
    from reconciler.edge.dnsserver import DnsServer

    config = DnsServerConfig("", "", (), instead=PublishZone(0, DnsZone()))
    asyncio.run(DnsServer(config, lock=-1).serve(None, [udp], [tcp]))
    return 0

"""Programs that put a cluster under constant load from a machine's network.

`python -m tests.machines.steady requests ADDRESS…` calls the machines' ingresses at a fixed total
rate, on persistent and new connections. `… names SERVER NAME NETNS` sends DNS queries from that
namespace, one at a time and without retries. On SIGTERM they print their results as JSON and exit.
"""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import sys
from contextlib import suppress
from datetime import UTC, datetime

import dns.message

from reconciler.net.socket_handover import create_ipv4_socket_in_netns
from tests.end_to_end.load import generate_load

HOST = "app.example.com"
QUERY_TIMEOUT_S = 20.0
QUERY_INTERVAL_S = 0.05


async def send_http_requests(stop: asyncio.Event, *addresses: str) -> dict[str, object]:
    """Send requests until `stop` is set. Return their count, rate and failures."""
    async with generate_load(80, host=HOST, addresses=addresses) as stats:
        await stop.wait()
        return {"sent": stats.sent, "rate": stats.rate, "failures": stats.failures}


async def send_dns_queries(
    stop: asyncio.Event, server: str, name: str, netns: str
) -> dict[str, object]:
    """Send queries until `stop` is set. Return their count, and those that got no address."""
    sent, failures = 0, []
    loop = asyncio.get_running_loop()
    query = dns.message.make_query(name, "A").to_wire()
    while not stop.is_set():
        with create_ipv4_socket_in_netns(netns, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sent += 1
            try:
                sock.connect((server, 53))
                sock.send(query)
                async with asyncio.timeout(QUERY_TIMEOUT_S):
                    response = dns.message.from_wire(await loop.sock_recv(sock, 1000))
                if not response.answer:
                    failures.append(f"question {sent}: {response.rcode()}")
            except (OSError, TimeoutError) as error:
                failures.append(f"question {sent} at {datetime.now(UTC)}: {error!r}")
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), QUERY_INTERVAL_S)
    return {"sent": sent, "failures": failures}


async def main(mode: str, *args: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    print("begun", flush=True)
    results = await (send_http_requests if mode == "requests" else send_dns_queries)(stop, *args)
    print(json.dumps(results), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

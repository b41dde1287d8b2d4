"""The baseline of `bench.service_names`: the kernel's NAT without mill's rules.

A client and a server have a network namespace each, on a bridge in a third. Two rules translate a
connection's first packet, and no rule sees the later ones.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from reconciler.net import netns

GATEWAY, CLIENT_ADDRESS, SERVER_ADDRESS = "10.77.1.1", "10.77.1.2", "10.77.1.3"
SERVICE_ADDRESS = "10.97.0.1"
RULES = f"""
add table ip floor
add chain ip floor before {{ type nat hook prerouting priority dstnat; }}
add rule ip floor before ip daddr {SERVICE_ADDRESS} dnat to {SERVER_ADDRESS}
add chain ip floor after {{ type nat hook postrouting priority srcnat; }}
add rule ip floor after snat to {GATEWAY}
"""
SYSCTLS = {
    "net/ipv4/ip_forward": 1,
    "net/ipv4/conf/all/send_redirects": 0,
    "net/ipv4/conf/default/send_redirects": 0,
    "net/bridge/bridge-nf-call-iptables": 0,
}


def _run_ip(namespace: str, *lines: str) -> None:
    subprocess.run(["ip", "-n", namespace, "-b", "-"], input="\n".join(lines).encode(), check=True)


@contextlib.contextmanager
def serve_behind_bare_nat(program: Path) -> Iterator[str]:
    """Start `program` as the server, and yield the path of the client's network namespace."""
    node, client, server = (f"mill-floor-{os.getpid()}-{role}" for role in "ncs")
    with contextlib.ExitStack() as stack:
        for name in (node, client, server):
            netns.create_namespace(name)
            stack.callback(netns.remove_namespace, netns.namespace_path(name))
        process = stack.enter_context(subprocess.Popen(["ip", "netns", "exec", server, program]))
        stack.callback(process.kill)
        for setting, value in SYSCTLS.items():
            netns.write_sysctl(node, setting, value)
        _run_ip(node, "link add br0 up type bridge", f"addr add {GATEWAY}/24 dev br0")
        for name, address in ((client, CLIENT_ADDRESS), (server, SERVER_ADDRESS)):
            _run_ip(node, f"link add up master br0 type veth peer name eth0 netns {name}")
            _run_ip(
                name,
                f"addr add {address}/24 dev eth0",
                "link set eth0 up",
                f"route add default via {GATEWAY}",
            )
        subprocess.run(["ip", "netns", "exec", node, "nft", RULES], check=True)
        yield str(netns.namespace_path(client))

"""The baseline of `bench.service_names`: the kernel's NAT without mill's rules.

A caller and a server get a second link, to a network with the layout of `mill dev`. So both sides
of the comparison run the same processes, and only the path differs. Two rules translate a
connection's first packet, and no rule sees the later ones.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator

from reconciler.net import netns

NETWORK, SERVICE_ADDRESS = "10.200.0.0/16", "10.200.9.1"
RULES = """
add table ip floor
add chain ip floor before {{ type nat hook prerouting priority dstnat; }}
add rule ip floor before ip daddr {service} dnat to {server}
add chain ip floor after {{ type nat hook postrouting priority srcnat; }}
add rule ip floor after masquerade
"""
SYSCTLS = {
    "net/ipv4/ip_forward": 1,
    "net/ipv4/conf/all/send_redirects": 0,
    "net/ipv4/conf/default/send_redirects": 0,
    "net/bridge/bridge-nf-call-iptables": 0,
}


def _run_ip(namespace: str, *lines: str) -> None:
    subprocess.run(["ip", "-n", namespace, "-b", "-"], input="\n".join(lines).encode(), check=True)


def _attach(bridge_namespace: str, namespace: str, address: str, gateway: str) -> None:
    _run_ip(bridge_namespace, f"link add up master br0 type veth peer name floor netns {namespace}")
    _run_ip(
        namespace,
        f"addr add {address}/24 dev floor",
        "link set floor up",
        f"route add {NETWORK} via {gateway}",
    )


@contextlib.contextmanager
def connect_through_bare_nat(caller: str, server: str, *, across_nodes: bool) -> Iterator[str]:
    """Connect two named network namespaces, and yield the address that leads to `server`."""
    hub, *nodes = (f"mill-floor-{os.getpid()}-{number}" for number in range(2 + across_nodes))
    with contextlib.ExitStack() as stack:
        for number, name in enumerate((hub, *nodes)):
            netns.create_namespace(name)
            stack.callback(netns.remove_namespace, netns.namespace_path(name))
            for setting, value in SYSCTLS.items():
                netns.write_sysctl(name, setting, value)
            _run_ip(name, "link add br0 up type bridge")
            if name != hub:
                _run_ip(name, f"addr add 10.200.{number}.1/24 dev br0")
                _attach(hub, name, f"10.200.0.{number}", f"10.200.0.{3 - number}")
        for name, number, host in ((caller, 1, 2), (server, len(nodes), 3)):
            _attach(nodes[number - 1], name, f"10.200.{number}.{host}", f"10.200.{number}.1")
            stack.callback(_run_ip, name, "link del floor")
        rules = RULES.format(service=SERVICE_ADDRESS, server=f"10.200.{len(nodes)}.3")
        subprocess.run(["ip", "netns", "exec", nodes[0], "nft", rules], check=True)
        yield SERVICE_ADDRESS

"""Set up the network of a node and its containers: namespaces, bridges, routes and addresses.

- Hub bridge mTAGbr, veth mTAGnN, node N: eth0 172.31.77.N, with routes to 10.77.M.0/24 via
  172.31.77.M.
- Node N's bridge mTAGbr 10.77.N.1/24, veth vTAGxxxxxx, container: eth0 10.77.N.K, with default
  route 10.77.N.1.

Everything is in namespaces named `mill-TAG-...`. `mill dev` leaves the host's own network
unchanged. On a real machine, tunnels replace the veth to the hub, and the machine gets an uplink
(see `uplink`). A node's namespace has a local route (AnyIP) for all virtual service addresses, so
its containers reach a listener on any of them through their default route. Only IPv4 is supported.

Every function is idempotent, and can be repeated after a crash at any point.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
from collections.abc import Mapping
from pathlib import Path
from typing import assert_never

from reconciler.net import (
    container_veth,
    host_uplink_and_routes,
    netns,
    network_policy,
    nftables,
    wireguard,
)
from reconciler.net.addresses import NAME_SERVER_ADDRESS
from reconciler.net.drill_isolation import load_drill_rules
from reconciler.net.firewall_rules import remove_firewall_rules
from reconciler.net.netns import (
    DevClusterHubOverlay,
    DeviceMissingError,
    NetworkSetupError,
    NodeNetworkLayout,
    TunnelOverlay,
    build_address_commands,
    check_node_number,
    delete_link,
    list_link_mtus,
    mac_from_ipv4,
    run_ip_commands,
)
from reconciler.net.network_inventory import list_container_links
from reconciler.net.port_reuse import enable_port_reuse
from reconciler.net.preview_isolation import load_preview_rules


async def ensure_dev_hub_bridge(layout: NodeNetworkLayout) -> None:
    """Create the namespace and bridge that connect the nodes on this machine."""
    await asyncio.to_thread(_create_bridging_namespace, layout.hub_netns)
    await run_ip_commands(
        layout.hub_netns,
        "link set lo up",
        f"link add {layout.bridge_name} address 02:4d:ac:1f:4d:fe type bridge",
        f"link set {layout.bridge_name} addrgenmode none up",
    )


async def ensure_node_network(layout: NodeNetworkLayout) -> None:
    """Create the node's namespace, its bridge and its link to the other nodes, and bring them up.

    In a hub, this also adds routes to `layout.peers`. On a real machine, it creates the uplink and
    enables IPv4 forwarding in the caller's namespace, and leaves the tunnels to
    `ensure_routes_to_peer_nodes`. Raises `NetworkSetupError`.
    """
    await asyncio.to_thread(_create_node_namespace, layout)
    await run_ip_commands(
        layout.node_netns,
        "rule add priority 0 lookup local protocol kernel",
        "rule add priority 32766 lookup main protocol kernel",
        "link set lo up",
        "addr replace 127.0.0.1/8 dev lo",
        "route replace local 127.0.0.1 dev lo proto kernel src 127.0.0.1",
        "route replace local 127.0.0.0/8 dev lo proto kernel src 127.0.0.1",
        f"link add {layout.bridge_name} address {mac_from_ipv4(layout.gateway)} type bridge",
        f"link set {layout.bridge_name} addrgenmode none up",
        *build_address_commands(layout.bridge_name, layout.gateway, layout.subnet),
        # As the second address of its subnet, only a socket that binds it has it as its source.
        f"addr replace {layout.probe_address}/24 dev {layout.bridge_name}",
        f"route replace local {layout.probe_address} dev {layout.bridge_name} proto kernel "
        f"src {layout.gateway}",
        f"route replace local {layout.addresses.service_network} dev lo",
        f"route replace local {NAME_SERVER_ADDRESS} dev lo",
        f"route replace local {layout.public_client_address} dev lo",
    )
    links = await asyncio.to_thread(list_container_links, layout)
    with contextlib.suppress(DeviceMissingError):  # a container has just been removed
        await run_ip_commands(
            layout.node_netns,
            *(
                f"link set {link} addrgenmode none master {layout.bridge_name} up"
                for link, is_attached in links.items()
                if not is_attached
            ),
        )
    await _update_running_containers(layout)
    match layout.overlay:
        case DevClusterHubOverlay():
            await ensure_dev_hub_bridge(layout)
            await _ensure_hub_link(layout)
            await ensure_routes_to_peer_nodes(layout, dict.fromkeys(layout.peers, ""))
        case TunnelOverlay():
            await host_uplink_and_routes.ensure_machine_network(layout, layout.overlay)
        case _:
            assert_never(layout.overlay)


async def ensure_routes_to_peer_nodes(
    layout: NodeNetworkLayout, peers: Mapping[int, str], key_generation: int = 0
) -> None:
    """Update the node's routes and tunnels so that it reaches exactly the given peer nodes.

    `peers` maps node numbers to machine IPv4 addresses, which `mill dev` ignores. `key_generation`
    selects the existing WireGuard tunnels to send on; 0 selects unencrypted VXLAN, which is set up
    here. The node's own number is skipped, and only differences are applied. Raises
    `NetworkSetupError`, or ValueError for an invalid number or, after connecting all other peers,
    an invalid address.
    """
    others = {number: host for number, host in peers.items() if number != layout.number}
    for number in others:
        check_node_number(number)
    match layout.overlay:
        case DevClusterHubOverlay():
            addresses = layout.addresses
            await host_uplink_and_routes.ensure_peer_routes(
                layout,
                {
                    prefix: f"via {addresses.overlay_address(number)}"
                    for number in others
                    for prefix in (
                        addresses.node_subnet(number),
                        addresses.public_client_address(number),
                    )
                },
            )
        case TunnelOverlay():
            reachable = {number: host for number, host in others.items() if is_ipv4(host)}
            await host_uplink_and_routes.load_host_nft_table(layout, reachable.values())
            if not key_generation:
                await wireguard.ensure_vxlan(layout, layout.overlay.address, reachable)
                routes = wireguard.vxlan_routes(layout, others)
            else:
                routes = wireguard.tunnel_routes(layout, key_generation, others)
            await host_uplink_and_routes.ensure_mtu(layout, layout.overlay, reachable.values())
            await host_uplink_and_routes.ensure_peer_routes(layout, routes)
            if invalid := {number: others[number] for number in others.keys() - reachable.keys()}:
                raise ValueError(
                    f"cannot set up the container network: nodes without an IPv4 address: {invalid}"
                )
        case _:
            assert_never(layout.overlay)


async def ensure_container_network(layout: NodeNetworkLayout, alloc: str, address: str) -> str:
    """Create an allocation's network namespace with `address` on eth0, and return its path.

    Raises ValueError if the address is outside the node's subnet, or `NetworkSetupError`.
    """
    if ipaddress.ip_address(address) not in ipaddress.ip_network(layout.subnet):
        raise ValueError(
            f"address {address} of {alloc} is outside the subnet {layout.subnet} of {layout.node}"
        )

    def create_and_connect() -> None:
        netns.create_namespace(layout.container_netns(alloc))
        enable_port_reuse(layout.container_netns(alloc))
        container_veth.connect_container(layout, alloc, address)

    await asyncio.to_thread(create_and_connect)
    return layout.container_netns_path(alloc)


async def ensure_isolated_network(layout: NodeNetworkLayout, alloc: str) -> str:
    """Create a network namespace with only a loopback interface for an allocation, and return its
    path.
    """
    name = layout.container_netns(alloc)
    await asyncio.to_thread(netns.create_namespace, name)
    await asyncio.to_thread(container_veth.enable_loopback, layout.container_netns_path(alloc))
    return layout.container_netns_path(alloc)


async def remove_container_network(layout: NodeNetworkLayout, alloc: str) -> None:
    """Remove an allocation's link and network namespace, if they exist. Stop its task first."""
    path = Path(layout.container_netns_path(alloc))
    if netns.is_namespace(Path(layout.node_netns_path)):
        await asyncio.to_thread(container_veth.disconnect_container, layout, alloc)
    await asyncio.to_thread(netns.remove_namespace, path)


async def remove_node_network(layout: NodeNetworkLayout) -> None:
    """Remove the node's namespace, its link and its remaining container namespaces.

    On a real machine, this also removes the uplink and rules.
    First stop the processes with sockets in the namespace (Envoy, DNS), because a socket keeps it
    alive.
    """
    for alloc in await list_container_networks(layout):
        await remove_container_network(layout, alloc)
    match layout.overlay:
        case DevClusterHubOverlay():
            if netns.is_namespace(netns.namespace_path(layout.hub_netns)):
                await delete_link(layout.hub_netns, layout.hub_veth_name)
        case TunnelOverlay():
            await host_uplink_and_routes.remove_machine_network(layout)
            await remove_firewall_rules(layout)
        case _:
            assert_never(layout.overlay)
    await asyncio.to_thread(netns.remove_namespace, Path(layout.node_netns_path))


async def list_container_networks(layout: NodeNetworkLayout) -> list[str]:
    """Return the sorted ids of the allocations that have a network namespace on this node."""
    prefix = layout.container_netns_prefix
    return [name.removeprefix(prefix) for name in _list_namespace_names(prefix)]


async def disconnect_from_dev_hub_bridge(layout: NodeNetworkLayout) -> None:
    """Cut a node off from its peers, like pulling its cable. Its containers keep running, and
    `ensure_node_network` reconnects it.
    """
    await run_ip_commands(layout.hub_netns, f"link set {layout.hub_veth_name} down")


async def remove_all_namespaces(tag: str) -> tuple[str, ...]:
    """Remove all network namespaces of the mill installation identified by `tag`, and return their
    names.

    This includes bind mounts of the host's namespace. The tag's uplink and nftables table in the
    caller's namespace are also removed, but not listed. Stop the processes inside first: names and
    links disappear immediately, but a namespace lives as long as a process or socket uses it.
    """
    layout = NodeNetworkLayout(tag, "sweep", 1)  # rejects a tag that could match other namespaces
    await host_uplink_and_routes.clean_host_namespace(layout)
    names = _list_namespace_names(f"mill-{tag}-")
    for name in names:
        if netns.is_namespace(netns.namespace_path(name)):
            await _delete_all_links(name)
        await asyncio.to_thread(netns.remove_namespace, netns.namespace_path(name))
    pinned = [path for path in _list_pinned_namespaces() if _path_has_tag(path, tag)]
    for path in pinned:
        await asyncio.to_thread(netns.remove_namespace, path)
    return (*names, *(str(path) for path in pinned))


async def bind_mount_host_namespace(path: Path) -> None:
    """Bind-mount the caller's network namespace at `path`, so that listeners can be opened in it
    from a node's namespace.

    Idempotent. `remove_all_namespaces(tag)` removes it if a component of the path is named
    `mill-TAG...`.
    """
    await asyncio.to_thread(netns.bind_mount_current_namespace, path)


def _create_bridging_namespace(name: str) -> None:
    """Create a namespace whose bridges do not pass packets through netfilter's IP hooks.

    They do by default. A container's call to its own node's published port would then hang, and
    each round trip would take 4 % longer for each bridge.
    """
    netns.create_namespace(name)
    for family in ("iptables", "ip6tables"):
        netns.write_sysctl(name, f"net/bridge/bridge-nf-call-{family}", 0)


def _create_node_namespace(layout: NodeNetworkLayout) -> None:
    _create_bridging_namespace(layout.node_netns)
    for setting, value in (
        ("net/ipv4/ip_forward", 1),
        ("net/ipv4/conf/all/route_localnet", 1),
        # While nodes switch tunnels, a reply may arrive on a different tunnel than the request.
        ("net/ipv4/conf/all/rp_filter", 0),
        ("net/ipv4/conf/default/rp_filter", 0),
        ("net/ipv4/conf/eth0/rp_filter", 0),
        # Give up on unacknowledged data after 100 s (RFC 1122, 4.2.3.5), not the default 15
        # minutes.
        ("net/ipv4/tcp_retries2", 8),
    ):
        netns.write_sysctl(layout.node_netns, setting, value)
    enable_port_reuse(layout.node_netns)


async def _update_running_containers(layout: NodeNetworkLayout) -> None:
    """Apply this version's network settings to containers that an older version started."""
    allocs = await list_container_networks(layout)

    def tune_namespaces() -> None:
        for alloc in allocs:
            with contextlib.suppress(NetworkSetupError):  # a boot leaves files without a namespace
                enable_port_reuse(layout.container_netns(alloc))

    if allocs:
        await asyncio.to_thread(tune_namespaces)
    with contextlib.suppress(OSError):  # `mill dev` also runs on a kernel without nftables
        tables = {table.name for table in await nftables.list_tables(layout.node_netns_path)}
        if nftables.NETWORKS.former in tables:
            await network_policy.admit_probes_to_loaded_policy(layout)
        if nftables.PREVIEWS.former in tables:
            await load_preview_rules(layout)
        if nftables.DRILL.former in tables:
            await load_drill_rules(layout)


async def _ensure_veth(
    name: str, peer_netns: str, add_command: str, peer_link: str, lines: tuple[str, ...]
) -> None:
    """Run `add_command` and `lines` in the namespace `name`. If only a stale peer link exists,
    delete it and retry.

    The peer link outlives a removed namespace while a process or socket keeps that namespace alive.
    """
    try:
        await run_ip_commands(name, add_command, *lines)
    except DeviceMissingError:
        await delete_link(peer_netns, peer_link)
        await run_ip_commands(name, add_command, *lines)


async def _ensure_hub_link(layout: NodeNetworkLayout) -> None:
    await _ensure_veth(
        layout.node_netns,
        layout.hub_netns,
        f"link add eth0 address {mac_from_ipv4(layout.overlay_address)} "
        f"type veth peer name {layout.hub_veth_name} netns {layout.hub_netns}",
        layout.hub_veth_name,
        (
            "link set eth0 addrgenmode none up",
            *build_address_commands(
                "eth0", layout.overlay_address, layout.addresses.overlay_network
            ),
        ),
    )
    await run_ip_commands(
        layout.hub_netns,
        f"link set {layout.hub_veth_name} addrgenmode none master {layout.bridge_name} up",
    )


async def _delete_all_links(name: str) -> None:
    for link in await list_link_mtus(name):
        if link != "lo":
            await delete_link(name, link)


def is_ipv4(host: str) -> bool:
    """Return True if `host` is an IPv4 address rather than a name."""
    try:
        ipaddress.IPv4Address(host)
    except ValueError:
        return False
    return True


def _list_namespace_names(prefix: str) -> list[str]:
    try:
        return sorted(path.name for path in netns.NETNS_DIR.glob(f"{prefix}*"))
    except FileNotFoundError:
        return []


def _list_pinned_namespaces() -> list[Path]:
    """Return the mount points of network namespaces outside `/run/netns`, from
    mountinfo (proc(5)).
    """
    mount_points = set()
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        fields = line.split()
        if fields[3].startswith("net:[") and fields[fields.index("-") + 1] == "nsfs":
            mount_points.add(Path(fields[4].encode().decode("unicode_escape")))
    return sorted(path for path in mount_points if path.parent != netns.NETNS_DIR)


def _path_has_tag(path: Path, tag: str) -> bool:
    return any(part == f"mill-{tag}" or part.startswith(f"mill-{tag}-") for part in path.parts)

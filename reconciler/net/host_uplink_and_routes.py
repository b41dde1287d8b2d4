"""Connect a node's network namespace to the other machines and to the internet.

- Node to machine: a veth pair. `uplink`, the node's default route, is paired with `mTAGup`
  (172.31.78.K), through which the machine routes 10.77/16 and 10.97/16.
- Node to other nodes: tunnels over UDP from the machine's address.

Tunnels are WireGuard or unencrypted VXLAN (see `wireguard`). A node's routes select the tunnel that
it sends on, and it receives on all that it has. Replies to a machine need no NAT, because every
node routes 172.31.78.K. The machine's nftables table `mill-TAG` masquerades outbound traffic, and
drops external connections to containers and VXLAN packets from non-peers.

`net.ipv4.ip_forward` is enabled on the machine, with the rules of `ip_forwarding`. A firewall that
drops forwarded packets by default, as Docker's does, must allow `mTAGup` in both directions, and
UDP from the peers.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import select
import shutil
import socket
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

import msgspec
import structlog

from reconciler.net import ip_forwarding, netns, nftables, wireguard
from reconciler.net.netns import (
    DeviceMissingError,
    NetworkSetupError,
    NodeNetworkLayout,
    TunnelOverlay,
    build_address_commands,
    delete_link,
    list_link_mtus,
    query_iproute2_json,
    run_ip_commands,
    run_network_command,
)
from reconciler.net.wireguard import VXLAN_ID, VXLAN_PORT, remove_vxlan
from reconciler.util.processes import iter_command_lines, terminate_processes, wait_for_exit

log = structlog.get_logger()

TUNNEL_OVERHEAD_BYTES = 80
"""The largest tunnel overhead per packet: 80 bytes for WireGuard over IPv6, 50 for VXLAN."""

_UPLINK_NAME_RE = re.compile(r"m[0-9a-z]{1,8}up")
_IP_MTU = 14  # ip(7); Python has no constant for it
_loaded_tables: dict[str, tuple[list[str], str]] = {}
"""The last commands for each node's table on the machine, and their result."""


async def ensure_machine_network(layout: NodeNetworkLayout, underlay: TunnelOverlay) -> None:
    """Connect a node's network namespace to its host machine, with a veth pair (the uplink) and
    nftables rules.

    The namespace and its bridge must exist. Tunnels are left unchanged. Raises `NetworkSetupError`
    if the machine lacks the underlay address, or another node already uses the cluster's addresses.
    """
    mtu = (await _find_underlay_interface(underlay)).mtu - TUNNEL_OVERHEAD_BYTES
    await _reject_second_node(layout)
    await _ensure_uplink(layout, mtu)
    # Keep a lower MTU: a peer's path may need it.
    await _set_mtu(layout, mtu, lambda current_mtu: current_mtu > mtu)
    ip_forwarding.tag_links_if_forwarding_is_disabled()  # so that the rules come first
    await load_host_nft_table(layout)
    await asyncio.to_thread(ip_forwarding.ensure_ip_forwarding)


async def ensure_mtu(
    layout: NodeNetworkLayout, underlay: TunnelOverlay, hosts: Iterable[str]
) -> None:
    """Set the MTU of all node and container links so that packets fit through a tunnel to any of
    `hosts`.

    If an MTU is too large, small requests work but large responses hang.
    """
    path_mtus = [mtu for host in hosts if (mtu := _read_path_mtu(host))]
    mtu = min(path_mtus or [(await _find_underlay_interface(underlay)).mtu]) - TUNNEL_OVERHEAD_BYTES
    await _set_mtu(layout, mtu, lambda current_mtu: current_mtu != mtu)


async def list_non_cluster_routes(uplink: str) -> dict[str, str]:
    """Return the machine's routes as destination → device, except the default route and routes
    through `uplink`.
    """
    routes = await query_iproute2_json(_RouteDeviceRow, "ip", None, "-4", "route", "show")
    return {
        route.dst: route.dev for route in routes if route.dst != "default" and route.dev != uplink
    }


async def list_local_addresses() -> list[str]:
    """Return this machine's IPv4 addresses."""
    interfaces = await query_iproute2_json(_InterfaceRow, "ip", None, "-4", "addr", "show")
    return [address.local for link in interfaces for address in link.addr_info if address.local]


async def find_route_device(host: str) -> str:
    """Return the network device through which this machine reaches `host`. Raises
    `NetworkSetupError`.
    """
    return (await query_iproute2_json(_RouteDeviceRow, "ip", None, "-4", "route", "get", host))[
        0
    ].dev


async def remove_machine_network(layout: NodeNetworkLayout) -> None:
    """Remove the nftables table, uplink and tunnels, if they exist."""
    await clean_host_namespace(layout)
    if netns.is_namespace(Path(layout.node_netns_path)):
        # A socket can keep the namespace alive, which would keep VXLAN id 77 in use.
        await remove_vxlan(layout)


async def clean_host_namespace(layout: NodeNetworkLayout) -> None:
    """Remove a node's veth link and nftables table from the host's network namespace.

    Also stop the tunnel and slirp4netns processes that have the node's tag.
    """
    await wireguard.remove_all_interfaces(layout)
    await _stop_all_slirp(layout.tag)
    await delete_link(None, layout.uplink_interface_name)
    await ip_forwarding.disable_forwarding_if_unused()
    try:
        await run_network_command("nft", "delete", "table", "ip", layout.nftables_table_name)
    except NetworkSetupError as error:
        if not any(
            reason in error.what
            for reason in ("No such file", "not supported", "not found in PATH")
        ):
            raise


class _AddressRow(msgspec.Struct, frozen=True):
    local: str = ""


class _InterfaceRow(msgspec.Struct, frozen=True):
    ifname: str = ""
    mtu: int = 0
    addr_info: tuple[_AddressRow, ...] = ()


class _RouteDeviceRow(msgspec.Struct, frozen=True):
    dst: str = "default"
    dev: str = ""


async def _find_underlay_interface(underlay: TunnelOverlay) -> _InterfaceRow:
    for link in await query_iproute2_json(_InterfaceRow, "ip", None, "-4", "addr", "show"):
        if any(address.local == underlay.address for address in link.addr_info):
            return link
    raise NetworkSetupError(
        f"no network interface on this machine has the address {underlay.address}",
        at=underlay.address,
        hint="advertise an IPv4 address of this machine that the other machines can reach",
    )


async def _reject_second_node(layout: NodeNetworkLayout) -> None:
    """Raise `NetworkSetupError` if another node runs on this machine. The two would share
    addresses, and neither would work.
    """
    routes = await list_non_cluster_routes(layout.uplink_interface_name)
    for route, cluster_network in layout.addresses.find_overlapping_routes(routes):
        if _UPLINK_NAME_RE.fullmatch(routes[route]):
            raise NetworkSetupError(
                f"another node on this machine already uses {route} in the cluster network "
                f"{cluster_network}",
                at=routes[route],
                hint="remove the other node with `mill leave`: a machine can be "
                "in only one cluster",
            )


async def _ensure_uplink(layout: NodeNetworkLayout, mtu: int) -> None:
    """Create the veth pair between machine and node, recreating it if one end belongs to another
    pair.

    That happens after the node's number or namespace has changed. The tunnels then belong to the
    previous namespace, and are removed too.
    """
    machine = layout.machine_address
    node = layout.overlay_address
    add = (
        f"link add {layout.uplink_interface_name} type veth peer name uplink netns "
        f"{layout.node_netns}"
    )
    in_machine = (
        f"link set {layout.uplink_interface_name} mtu {mtu} addrgenmode none up",
        *build_address_commands(layout.uplink_interface_name, machine, node),
    )
    in_node = (
        f"link set uplink mtu {mtu} addrgenmode none up",
        *build_address_commands("uplink", node, machine),
        f"route replace default via {machine} dev uplink src {node}",
        # Without these, a packet to an unknown node would loop between machine and node.
        f"route replace unreachable {layout.addresses.container_network}",
        f"route replace unreachable {layout.addresses.machine_network}",
    )
    try:
        await run_ip_commands(None, add, *in_machine)
        await run_ip_commands(layout.node_netns, *in_node)
    except DeviceMissingError:
        await delete_link(None, layout.uplink_interface_name)
        await delete_link(layout.node_netns, "uplink")
        await remove_vxlan(layout)
        await wireguard.remove_all_interfaces(layout)
        await run_ip_commands(None, add, *in_machine)
        await run_ip_commands(layout.node_netns, *in_node)
    await run_ip_commands(
        None,
        *(
            f"route replace {prefix} via {node} dev {layout.uplink_interface_name} src {machine}"
            for prefix in (layout.addresses.container_network, layout.addresses.service_network)
        ),
    )


def _read_path_mtu(host: str) -> int:
    """Return the kernel's path MTU to `host`, or 0 if there is no route. Connecting a UDP socket
    sends nothing.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect((host, VXLAN_PORT))
            return sock.getsockopt(socket.IPPROTO_IP, _IP_MTU)
        except OSError:
            return 0


async def _set_mtu(layout: NodeNetworkLayout, mtu: int, is_wrong: Callable[[int], bool]) -> None:
    """Set `mtu` on both ends of every link whose current MTU satisfies `is_wrong`."""
    node_links = await list_link_mtus(layout.node_netns)
    host_links = await list_link_mtus(None, "dev", layout.uplink_interface_name)
    names = {
        name for name, current_mtu in node_links.items() if name != "lo" and is_wrong(current_mtu)
    }
    await run_ip_commands(
        layout.node_netns, *(f"link set {name} mtu {mtu}" for name in sorted(names))
    )
    await run_ip_commands(
        None,
        *(
            f"link set {name} mtu {mtu}"
            for name, current_mtu in host_links.items()
            if is_wrong(current_mtu)
        ),
    )
    prefix = layout.container_netns_prefix
    for path in sorted(netns.NETNS_DIR.glob(f"{prefix}*")) if names else ():
        if layout.container_veth_name(path.name.removeprefix(prefix)) in names:
            await run_ip_commands(path.name, f"link set eth0 mtu {mtu}")


async def load_host_nft_table(
    layout: NodeNetworkLayout, hosts: Collection[str] | None = None
) -> None:
    """Load the machine's nftables rules in one transaction. If given, `hosts` are the peers that
    may send VXLAN packets; otherwise the peers stay the same.

    Does nothing if the table is still as the same commands left it.
    """
    table = f"ip {layout.nftables_table_name}"
    uplink = f'"{layout.uplink_interface_name}"'
    listing = await _list_table(layout)
    if hosts is None:
        hosts = _read_peers(listing)
    local_sources = f"{{ {layout.subnet}, {layout.overlay_address} }}"
    cluster_networks = (
        f"{{ {layout.addresses.container_network}, {layout.addresses.service_network} }}"
    )
    lines = [
        f"add table {table}",
        f"delete table {table}",  # with the chains of other versions, and any change by hand
        f"add table {table}",
        f"add set {table} mill_peers {{ type ipv4_addr; }}",
        f"add chain {table} mill_outward {{ type nat hook postrouting priority srcnat; }}",
        f"add chain {table} mill_inward {{ type filter hook forward priority filter; }}",
        f"add chain {table} mill_tunnel {{ type filter hook input priority filter; }}",
        f"add rule {table} mill_outward ip saddr {local_sources} ip daddr != {cluster_networks} "
        f"oifname != {uplink} masquerade",
        f"add rule {table} mill_inward oifname {uplink} ct state != {{ established, related }} "
        "drop",
        # The VXLAN id, after 8 bytes of UDP header and 4 of flags.
        f"add rule {table} mill_tunnel udp dport {VXLAN_PORT} @th,96,24 {VXLAN_ID} "
        "ip saddr != @mill_peers drop",
    ]
    address = layout.overlay.address if isinstance(layout.overlay, TunnelOverlay) else ""
    guard = await ip_forwarding.build_forwarding_guard_rules(layout.uplink_interface_name, address)
    lines += [f"add rule {table} mill_inward {rule}" for rule in guard]
    if hosts:
        lines.append(f"add element {table} mill_peers {{ {', '.join(sorted(set(hosts)))} }}")
    if _loaded_tables.get(layout.node_netns) != (lines, listing):
        await run_network_command("nft", "-f", "-", lines=tuple(lines))
        if listing := await _list_table(layout):
            _loaded_tables[layout.node_netns] = lines, listing


async def _list_table(layout: NodeNetworkLayout) -> str:
    """Return the contents of the machine's nftables table as JSON, or "" if it is missing."""
    try:
        return await run_network_command(
            "nft", "--json", "list", "table", "ip", layout.nftables_table_name
        )
    except NetworkSetupError:
        return ""


def _read_peers(listing: str) -> list[str]:
    """Return the peers in the listing of the machine's table, whichever version has loaded it."""
    sets = [row["set"] for row in json.loads(listing or "{}").get("nftables", ()) if "set" in row]
    return [
        element
        for nft_set in sets
        if nft_set["name"] in ("mill_peers", "peers")
        for element in nft_set.get("elem", ())
        if isinstance(element, str)  # an element with a comment was added by hand
    ]


# -- routes to the other nodes ---------------------------------------------------------------------

MILL_ROUTE_PROTOCOL = 77
"""The rtm_protocol value that marks mill's routes to peers."""


class _PeerRouteRow(msgspec.Struct, frozen=True):
    dst: str = ""
    gateway: str = ""
    dev: str = ""
    prefsrc: str = ""

    @property
    def next_hop(self) -> str:
        """Return the next hop in the syntax of `ip route`."""
        return f"via {self.gateway}" if self.gateway else f"dev {self.dev} src {self.prefsrc}"


async def ensure_peer_routes(layout: NodeNetworkLayout, desired: Mapping[str, str]) -> None:
    """Make mill's peer routes in the node's namespace match `desired` (prefix → next
    hop) exactly.
    """
    rows = await query_iproute2_json(
        _PeerRouteRow, "ip", layout.node_netns, "route", "show", "proto", f"{MILL_ROUTE_PROTOCOL}"
    )
    existing = {row.dst: row.next_hop for row in rows}
    await run_ip_commands(
        layout.node_netns,
        # Add new routes before deleting old ones, so that packets always have a route.
        *(
            f"route replace {dst} {next_hop} proto {MILL_ROUTE_PROTOCOL}"
            for dst, next_hop in sorted(desired.items())
            if existing.get(dst) != next_hop
        ),
        *(
            f"route del {dst} proto {MILL_ROUTE_PROTOCOL}"
            for dst in sorted(existing.keys() - desired.keys())
        ),
    )


# mill dev
#
# Outbound access for containers in `mill dev`, without changing the host's network: container →
# node namespace → uplink (tap) → slirp4netns → host sockets.
#
# One slirp4netns process per node receives every packet that leaves the node's namespace, and
# relays it through ordinary sockets. Like Envoy, it outlives the node process. It is a Debian
# program, so another mill version can keep using it. The host's loopback stays unreachable. On a
# real machine the uplink is a veth pair instead.

SLIRP_NETWORK, SLIRP_NODE_ADDRESS, SLIRP_GATEWAY = "192.0.0.0/25", "192.0.0.100", "192.0.0.2"
"""Addresses used only between the node and slirp4netns, from a reserved range (RFC 6890, 2.2.2)."""
SLIRP_RETRY_DELAY_S = 5.0
SLIRP_READY_TIMEOUT_S = 10.0
MAX_SLIRP_LOG_BYTES = 1 << 20
"""If its link is gone, slirp4netns logs 10,000 errors per second, and only this file size limit
stops it.
"""
_PACKAGES_BY_PROGRAM = {"slirp4netns": "slirp4netns", "nft": "nftables"}


def missing_slirp_packages() -> list[str]:
    """Return the Debian packages that must still be installed for the slirp4netns uplink."""
    return [
        package
        for program, package in _PACKAGES_BY_PROGRAM.items()
        if shutil.which(program) is None
    ]


class SlirpUplink:
    """Gives the containers of one `mill dev` node outbound network access through a slirp4netns
    process.

    `error` is the reason why the uplink is down. It is "" while the uplink works, and also if
    packages are missing, which is reported once for all nodes.
    """

    def __init__(self, layout: NodeNetworkLayout, log_path: Path) -> None:
        self._layout = layout
        self._log_path = log_path
        self.error = ""

    async def supervise(self) -> None:
        """Keep the uplink running until cancelled, restarting slirp4netns whenever it exits."""
        while True:
            if not missing_slirp_packages():
                try:
                    pid = await self.ensure_running()
                    self.error = ""
                    await wait_for_exit(pid)
                    log.warning("way_outside_gone", node=self._layout.node, pid=pid)
                    continue
                except (NetworkSetupError, OSError) as error:
                    if not self.error:
                        log.warning("no_way_outside", node=self._layout.node, reason=str(error))
                    self.error = f"its containers have no outbound network access: {error}"
            await asyncio.sleep(SLIRP_RETRY_DELAY_S)

    async def ensure_running(self) -> int:
        """Give the node's containers access to the host's networks, and return the pid of
        slirp4netns. Raises `NetworkSetupError` or OSError.
        """
        layout = self._layout
        table = f"ip {nftables.OUTSIDE.current}"
        rules = (
            f"add table {table}",
            f"add chain {table} mill_leaving {{ type nat hook postrouting priority srcnat; }}",
            f'add rule {table} mill_leaving oifname "uplink" masquerade',
        )
        await nftables.replace_tables(layout.node_netns_path, nftables.OUTSIDE, rules)
        pids = _find_slirp_pids(layout)
        if pids and "uplink" in await list_link_mtus(layout.node_netns):
            return pids[0]
        await stop_slirp(layout)  # its link vanished with an earlier namespace
        await self._start()
        await run_ip_commands(
            layout.node_netns,
            "link set uplink addrgenmode none up",
            f"addr replace {SLIRP_NODE_ADDRESS}/25 dev uplink",
            # Unassigned cluster addresses must not leak to an external network that uses them.
            f"route replace unreachable {layout.addresses.container_network}",
            f"route replace default via {SLIRP_GATEWAY} dev uplink",
        )
        if not (pids := _find_slirp_pids(layout)):
            raise NetworkSetupError(
                "cannot give containers outbound network access: slirp4netns exited unexpectedly",
                at=str(self._log_path),
            )
        return pids[0]

    async def _start(self) -> None:
        ready_read, ready_write = os.pipe()
        try:
            self._log_path.unlink(missing_ok=True)
            with self._log_path.open("ab") as output:
                launcher = await asyncio.create_subprocess_exec(
                    # Its sandbox unmounts what it does not need, which would propagate to all the
                    # host's namespaces in the shared /run/netns. So give it its own mount
                    # namespace.
                    "setsid",
                    "--fork",
                    "prlimit",
                    f"--fsize={MAX_SLIRP_LOG_BYTES}",
                    "--core=0",
                    "unshare",
                    "--mount",
                    "--propagation",
                    "slave",
                    "slirp4netns",
                    "--netns-type=path",
                    f"--ready-fd={ready_write}",
                    f"--cidr={SLIRP_NETWORK}",
                    "--mtu=1500",
                    "--disable-host-loopback",
                    "--disable-dns",
                    "--enable-sandbox",
                    self._layout.node_netns_path,
                    "uplink",
                    pass_fds=(ready_write,),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
                await launcher.wait()
            os.close(ready_write)
            ready_write = -1
            if not await asyncio.to_thread(wait_for_slirp_ready, ready_read):
                raise NetworkSetupError(
                    "no outbound network for containers: cannot start slirp4netns",
                    at=str(self._log_path),
                    hint="check its log file for the cause",
                )
        finally:
            os.close(ready_read)
            if ready_write >= 0:
                os.close(ready_write)


async def stop_slirp(layout: NodeNetworkLayout) -> None:
    """Stop a node's slirp4netns, even if another process started it. This also removes its link."""
    await terminate_processes(_find_slirp_pids(layout))


async def _stop_all_slirp(tag: str) -> None:
    """Stop the slirp4netns processes of all nodes with this tag, including unknown nodes."""
    netns_prefix = str(netns.namespace_path(f"mill-{tag}-"))
    await terminate_processes(
        [
            pid
            for pid, argv in iter_command_lines()
            if argv[0] == "slirp4netns" and any(arg.startswith(netns_prefix) for arg in argv)
        ]
    )


def _find_slirp_pids(layout: NodeNetworkLayout) -> list[int]:
    """Return the pids of the slirp4netns processes whose command line names the
    node's namespace.
    """
    return [
        pid
        for pid, argv in iter_command_lines()
        if argv[0] == "slirp4netns" and layout.node_netns_path in argv
    ]


def wait_for_slirp_ready(descriptor: int) -> bool:
    """Return True if slirp4netns reports readiness on its pipe, or False if it exits or times out.
    Blocks.
    """
    return (
        bool(select.select([descriptor], [], [], SLIRP_READY_TIMEOUT_S)[0])
        and os.read(descriptor, 1) == b"1"
    )

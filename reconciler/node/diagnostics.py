"""Host checks for `mill doctor` and the agent: cgroups, firewall, DNS and ports.

A failed check reports the problem and how to fix it. `mill doctor`, `mill init` and `mill join`
print the results; a running agent sends them to the leader in its heartbeats. Checks are read-only,
except that a running agent re-enables `net.ipv4.ip_forward`. For the firewall of a running
node, see `firewall_monitor`.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

import structlog
from msgspec.structs import replace

from reconciler.edge.dns.control_messages import RESOLV_CONF, Address, parse_resolv_conf
from reconciler.edge.listening_sockets import (
    PortKey,
    SocketDump,
    dump_listening_sockets,
    is_port_free,
    listening_sockets,
    parse_socket_dump,
    socket_inodes,
    socket_owner_names,
)
from reconciler.errors import MillError
from reconciler.executor.containerd.cgroups import diagnose_memory_controller
from reconciler.executor.rpc.messages import DriftCorrectionReport, MachineFault, OccupiedPort
from reconciler.net.firewall import (
    evaluate_rules_for_forwarded_traffic,
    evaluate_rules_for_inbound_ports,
)
from reconciler.net.firewall_dump import FirewallDump, dump_firewall
from reconciler.net.firewall_ports import PortPlan, plan_opening_ports
from reconciler.net.firewall_rules import AllowedTraffic, plan_rule_changes
from reconciler.net.host_uplink_and_routes import list_non_cluster_routes
from reconciler.net.ip_forwarding import ensure_ip_forwarding
from reconciler.net.netns import NetworkSetupError, NodeNetworkLayout, list_link_mtus
from reconciler.net.wireguard import TUNNEL_PORTS, VXLAN_INTERFACE, VXLAN_PORT
from reconciler.node.name_server_check import check_name_servers
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.clock import Clock

log = structlog.get_logger()

HOST_CHECK_INTERVAL_S = 30.0
"""Checks repeat because a sysctl change, Docker or a VPN can alter the host at any time."""
PORT_SCAN_INTERVAL_S = 6.0
MAX_REPORTED_PORTS = 200
FIRST_EPHEMERAL_PORT = 32_768
"""The kernel assigns ports from here on to short-lived sockets (ip(7)), so they are not reported.
"""
MAX_REPORTED_CORRECTIONS = 10
ROUTE_TABLE_PATH = Path("/proc/net/route")
INGRESS_PORTS = (("tcp", 80), ("tcp", 443), ("udp", 443))
OUTBOUND_BLOCKED_FAULT = "firewall"
INGRESS_BLOCKED_FAULT, PEERS_BLOCKED_FAULT = "visitors", "peers"
"""The names of faults that matter only once the node has visitors, or peers. The first is
followed by the closed TCP ports, as in `visitors-80-443`."""
INGRESS_PORT_RANGES = (
    *(("tcp", range(port, port + 1)) for port in (80, 443)),
    ("udp", range(443, 444)),
)
PEER_PORT_RANGES = (("tcp", range(4400, 4403)), ("udp", TUNNEL_PORTS))


def check_memory_controller() -> MachineFault | None:
    """Return a fault if the cgroup memory controller is unusable, since runc needs it to enforce
    `memory`.
    """
    problem = diagnose_memory_controller()
    return MachineFault("memory-controller", *problem) if problem else None


async def check_firewall(uplink: str) -> list[MachineFault]:
    """Return the faults of `diagnose_firewall`, except those that a starting agent fixes."""
    try:
        dump = await dump_firewall()
        faults = await diagnose_firewall(dump, uplink)
    except MillError as error:
        log.info("firewall_not_read", reason=str(error))
        return []
    tag = uplink.removeprefix("m").removesuffix("up")
    if plan_rule_changes(dump, AllowedTraffic(f"mill-{tag}", uplink)):
        return [fault for fault in faults if fault.name != OUTBOUND_BLOCKED_FAULT]
    return faults


async def diagnose_firewall(dump: FirewallDump, uplink: str) -> list[MachineFault]:
    """Return a fault for each kind of traffic that the host firewall certainly drops: outbound,
    ingress or between nodes. Raises `NetworkSetupError`.
    """
    rules = dump.for_family("ip")
    device = find_default_route_device()
    outbound = evaluate_rules_for_forwarded_traffic(*rules, uplink, device) if device else None
    faults = (
        [
            MachineFault(
                OUTBOUND_BLOCKED_FAULT,
                f"{outbound.blocked_by} drops outbound traffic from containers",
                outbound.fix_command,
            )
        ]
        if outbound
        else []
    )
    if not (device := await _find_external_device(uplink)):
        return faults
    closed = [
        str(port_range[0])
        for protocol, port_range in INGRESS_PORT_RANGES
        if protocol == "tcp"
        and evaluate_rules_for_inbound_ports(*rules, device, [(protocol, port_range)])
    ]
    ingress = "to UDP port 443 (HTTP/3)"
    if closed:
        ingress = f"to port{'s' * (len(closed) > 1)} {' and '.join(closed)}"
    checks = [("-".join([INGRESS_BLOCKED_FAULT, *closed]), ingress, list(INGRESS_PORT_RANGES))]
    # Closed tunnel ports still admit the replies to a tunnel's own packets.
    if evaluate_rules_for_inbound_ports(*rules, device, PEER_PORT_RANGES[:1]):
        checks.append((PEERS_BLOCKED_FAULT, "from other cluster nodes", list(PEER_PORT_RANGES)))
    for name, traffic, ranges in checks:
        if drop := evaluate_rules_for_inbound_ports(*rules, device, ranges):
            faults.append(
                MachineFault(
                    name,
                    f"{drop.blocked_by} drops incoming traffic {traffic}",
                    f"{drop.fix_command}  # or: mill doctor --fix",
                )
            )
    return faults


def split_unused_ports(
    faults: Iterable[MachineFault], served_ports: Collection[int]
) -> tuple[list[MachineFault], list[MachineFault]]:
    """Return the faults, and separately closed ingress ports without visitors, which may be
    intended.
    """
    problems = []
    notes = []
    for fault in faults:
        check, *ports = fault.name.split("-")
        if check != INGRESS_BLOCKED_FAULT:
            problems.append(fault)
        elif used := [port for port in ports if int(port) in served_ports]:
            problems.append(replace(fault, name="-".join([check, *used])))
        else:
            notes.append(fault)
    return problems, notes


async def plan_opening_node_ports(layout: NodeNetworkLayout, is_encrypted: bool) -> PortPlan:
    """Return the firewall changes that open the ingress and cluster ports. `is_encrypted` is used
    only until the agent has run. Raises `NetworkSetupError`.
    """
    with contextlib.suppress(NetworkSetupError):
        is_encrypted = VXLAN_INTERFACE not in await list_link_mtus(layout.node_netns)
    vxlan = [] if is_encrypted else [("udp", range(VXLAN_PORT, VXLAN_PORT + 1))]
    device = await _find_external_device(layout.uplink_interface_name)
    return await plan_opening_ports(
        layout, device, (INGRESS_PORT_RANGES, (*PEER_PORT_RANGES, *vxlan))
    )


async def _find_external_device(uplink: str) -> str:
    """Return the device of the default route, or else of any route outside the cluster, or ""."""
    return find_default_route_device() or next(
        iter((await list_non_cluster_routes(uplink)).values()), ""
    )


def find_default_route_device() -> str:
    """Return the network device of the default route (see proc(5)), or ""."""
    with contextlib.suppress(OSError):
        for line in ROUTE_TABLE_PATH.read_text().splitlines()[1:]:
            device, destination, *_ = line.split()
            if destination == "00000000":
                return device
    return ""


def list_name_servers() -> list[Address]:
    """Return the host's name servers, or none if it has no default route."""
    return list(parse_resolv_conf(_read_resolv_conf())) if find_default_route_device() else []


def _read_resolv_conf() -> str:
    with contextlib.suppress(OSError):
        return RESOLV_CONF.read_text(errors="replace")
    return ""


def find_port_conflicts(
    ports_in_use: Iterable[OccupiedPort], required: Iterable[tuple[str, int]] = INGRESS_PORTS
) -> list[MachineFault]:
    """Return a fault for each required port that another program is using."""
    keys = set(required)
    return [
        MachineFault(
            f"port-{usage.protocol}-{usage.port}",
            f"{usage.by or 'another program'} is using "
            f"{usage.protocol} port {usage.port}, which this "
            "node needs: stop it, or move it to another port",
            f"ss -lnp sport = :{usage.port}",
        )
        for usage in ports_in_use
        if (usage.protocol, usage.port) in keys and not usage.by.startswith("mill-")
    ]


def list_bound_ports() -> tuple[OccupiedPort, ...]:
    """Return all ports that programs on this machine listen on."""
    sockets = list(listening_sockets())
    program_by_inode = socket_owner_names({bound_socket.inode for bound_socket in sockets})
    return tuple(
        OccupiedPort(protocol, port, by)
        for protocol, port, by in sorted(
            {
                (
                    bound_socket.protocol,
                    bound_socket.port,
                    program_by_inode.get(bound_socket.inode, ""),
                )
                for bound_socket in sockets
            }
        )
    )


class HostMonitor:
    """Runs the host checks periodically on a running node.

    `faults` holds the current problems and `corrections` the recent automatic fixes; `on_change` is
    called if either changes. `get_ports_in_use` returns the ports that other programs use.
    """

    def __init__(
        self,
        get_ports_in_use: Callable[[], Iterable[OccupiedPort]],
        clock: Clock,
        on_change: Callable[[], None],
    ) -> None:
        self._get_ports_in_use = get_ports_in_use
        self._clock = clock
        self._on_change = on_change
        self.faults: tuple[MachineFault, ...] = ()
        self.corrections: tuple[DriftCorrectionReport, ...] = ()

    async def run(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                await self.check_host()
            await asyncio.sleep(HOST_CHECK_INTERVAL_S)

    async def check_host(self) -> None:
        """Run all host checks once."""
        before = self.faults, self.corrections
        if await asyncio.to_thread(ensure_ip_forwarding):
            log.warning("forwarding_switched_on", setting="net.ipv4.ip_forward")
            self.corrections = (
                *self.corrections,
                DriftCorrectionReport(
                    at_ms=self._clock.wall_ms(),
                    container="net.ipv4.ip_forward",
                    what="it was disabled, which blocks outbound container traffic, and has been "
                    "re-enabled",
                ),
            )[-MAX_REPORTED_CORRECTIONS:]
        self.faults = tuple(
            filter(
                None,
                (
                    check_memory_controller(),
                    *find_port_conflicts(self._get_ports_in_use()),
                ),
            )
        )
        if (self.faults, self.corrections) != before:
            self._on_change()


class PortUsageMonitor:
    """Tracks the host ports that programs other than mill's edge proxy are listening on.

    `ports_in_use` holds the result. `address` is the address of the edge's raw ports, and `pids`
    returns the edge's processes. `run` calls `on_change` if the result changes.
    """

    def __init__(
        self, address: str, pids: Callable[[], Iterable[int]], on_change: Callable[[], None]
    ) -> None:
        self._on_change = on_change
        self._address = address
        self._pids = pids
        self._owner_names: dict[int, str] = {}  # by socket inode
        self._last_sockets: dict[PortKey, frozenset[int]] = {}
        self.ports_in_use: tuple[OccupiedPort, ...] = ()

    async def run(self) -> None:
        scanned = None
        while True:
            with contextlib.suppress(OSError):
                if (dump := dump_listening_sockets()) != scanned:
                    before = self.ports_in_use
                    await asyncio.to_thread(self.scan, dump)
                    scanned = dump
                    if self.ports_in_use != before:
                        self._on_change()
            await sleep_until_next_tick(PORT_SCAN_INTERVAL_S)

    def scan(self, dump: SocketDump | None = None) -> None:
        """Scan the host's listening sockets, and store the ports that other programs use in
        `ports_in_use`.

        This takes a millisecond, unless a program has bound or released a port.
        """
        inodes_by_port: dict[PortKey, set[int]] = {}
        ipv4_inodes = set()
        for bound_socket in parse_socket_dump(dump or dump_listening_sockets()):
            if bound_socket.family == socket.AF_INET:
                ipv4_inodes.add(bound_socket.inode)
            if bound_socket.port < FIRST_EPHEMERAL_PORT and bound_socket.may_occupy(self._address):
                inodes_by_port.setdefault((bound_socket.protocol, bound_socket.port), set()).add(
                    bound_socket.inode
                )
        current = {key: frozenset(inodes) for key, inodes in inodes_by_port.items()}
        if current == self._last_sockets:
            return
        self._last_sockets = current
        edge_sockets = set().union(*map(socket_inodes, self._pids()))
        others = {
            key: inodes - edge_sockets  # The edge may have the port only on IPv6.
            for key, inodes in current.items()
            if not inodes & ipv4_inodes & edge_sockets and not is_port_free(self._address, *key)
        }
        # Finding an owner reads the descriptors of all processes, so do it only for new sockets.
        other_inodes = set().union(*others.values())
        names = {inode: name for inode, name in self._owner_names.items() if inode in other_inodes}
        self._owner_names = names = names | socket_owner_names(other_inodes - names.keys())
        self.ports_in_use = tuple(
            OccupiedPort(protocol, port, next((names[i] for i in inodes if i in names), ""))
            for (protocol, port), inodes in sorted(others.items())[:MAX_REPORTED_PORTS]
        )


class NetworkOverlapMonitor:
    """Detects host networks that overlap the cluster's. `warnings` lists them, and `on_change` is
    called if the list changes.
    """

    def __init__(self, layout: NodeNetworkLayout, on_change: Callable[[], None]) -> None:
        self._layout = layout
        self._on_change = on_change
        self.warnings: tuple[str, ...] = ()

    async def run(self) -> None:
        while True:
            try:
                routes = await list_non_cluster_routes(self._layout.uplink_interface_name)
            except MillError, OSError:
                routes = {}
            warnings = tuple(
                f"host network {host_network} on {routes[host_network]} overlaps cluster network "
                f"{cluster_network}: addresses in both ranges are unreachable"
                for host_network, cluster_network in self._layout.addresses.find_overlapping_routes(
                    routes
                )
            )
            if warnings != self.warnings:
                self.warnings = warnings
                self._on_change()
            await asyncio.sleep(HOST_CHECK_INTERVAL_S)


async def run_preflight_checks(
    uplink: str, required: Iterable[tuple[str, int]]
) -> tuple[MachineFault, ...]:
    """Run the host checks on a machine that is not a node yet. `required` lists the ports that it
    will listen on.
    """
    return tuple(
        filter(
            None,
            (
                check_memory_controller(),
                *await check_firewall(uplink),
                (await check_name_servers(list_name_servers()))[0],
                *find_port_conflicts(list_bound_ports(), required),
            ),
        )
    )

"""Keep a node's network in sync with the state: private networks, and routes and tunnels to its
peers.
"""

from __future__ import annotations

import asyncio
import math
import shutil
import socket
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from functools import partial
from itertools import chain
from pathlib import Path

import structlog

from reconciler.edge.controller import EdgeController
from reconciler.edge.peer_reachability import (
    PING_INTERVAL_S,
    MonitoredPeer,
    PeerReachabilityMonitor,
    TcpConnectionCounter,
)
from reconciler.edge.private_networks import IncrementalPrivateNetworks
from reconciler.edge.routing_table import PrivateNetworks
from reconciler.errors import MillError
from reconciler.executor.rpc.messages import MachineFault, TunnelStatusReport
from reconciler.fsm.apply_nodes import hash_node_public_keys, node_public_key
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import Ledger
from reconciler.net import network_namespace_setup, wireguard
from reconciler.net.firewall import BlockingFirewall, find_firewall_blocking_inbound_ports
from reconciler.net.host_uplink_and_routes import find_route_device
from reconciler.net.netns import NodeNetworkLayout, create_socket_in_namespace
from reconciler.net.network_policy import ensure_network_policy
from reconciler.net.wireguard import TUNNEL_PORTS, VXLAN_PORT, WireGuardKeys, remove_vxlan
from reconciler.node.link_monitor import LinkMonitor
from reconciler.pki.tunnel_keys import TunnelKeyStore
from reconciler.plan.lingering import list_drained_addresses
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.asyncio_helpers import wait_for_first_completed
from reconciler.util.processes import wait_for_exit

log = structlog.get_logger()

RESYNC_INTERVAL_S = 30.0
"""How often to restore what other programs removed, such as the rules of a flushed firewall."""
RETRY_DELAY_S = 2.0
POLICY_WAIT_TIMEOUT_S = 5.0
TUNNEL_RETRY_DELAY_S = 1.0
FAST_RETRY_PERIOD_S = 60.0
"""For this long after a change, an unconnected peer is retried every TUNNEL_RETRY_DELAY_S."""
OLD_TUNNEL_GRACE_PERIOD_S = 60.0
"""How long old tunnels stay, for packets from nodes that learn of the change late."""
STALLED_PEER_POLL_INTERVAL_S = 5.0
"""The check interval while no packets arrive from a peer."""
SILENT_PEER_CHECK_INTERVAL_S = 6.0
SESSION_EXPIRY_S = 200.0
"""WireGuard renews an active session after 120 s and ends it after 180 s; keepalives keep it
active.
"""
ACTIVE_TUNNEL_TIMEOUT_S, IDLE_TUNNEL_TIMEOUT_S = 15.0, 40.0
"""How long a suspect peer may send nothing before it is reported. Without a session, WireGuard
requests one every 5 s while it has data to send, as the pings on the active tunnel are; otherwise
only with each keepalive. A peer becomes suspect after as long without an answer to pings, so the
alarm takes twice the active timeout, plus the check intervals: see docs/reference/machines.md.
"""


class NetworkPolicyController:
    """Maintains the firewall rules that isolate private networks. `error` explains why isolation
    fails, or is ""; `on_change` is called if it changes.
    """

    def __init__(self, layout: NodeNetworkLayout, on_change: Callable[[], None]) -> None:
        self._layout = layout
        self._on_change = on_change
        self._applied_state: State | None = None
        self._policy_applied = asyncio.Event()
        self._reload_requested = asyncio.Event()
        self.error = ""

    def request_reload(self) -> None:
        """Load all rules again, because another program may have removed them."""
        self._reload_requested.set()

    async def wait_for_container_firewall_rules(self, container: str) -> None:
        """Wait, up to a timeout, until the firewall rules include a container that is about to
        start.

        Its own private network would otherwise reject its traffic.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(POLICY_WAIT_TIMEOUT_S):
                while (
                    self._applied_state is None
                    or self._applied_state.find_alloc_or_run(container) is None
                ):
                    await self._policy_applied.wait()

    async def run(self, ledger: Ledger) -> None:
        """Keep the firewall rules that isolate private networks in sync with the cluster state,
        until cancelled.

        The first pass always writes them, because an earlier process may have left others.
        """
        applied: PrivateNetworks | None = None if shutil.which("nft") else {}
        state = ledger.state
        members = IncrementalPrivateNetworks()
        while True:
            desired = members.update(state)
            error = ""
            if desired != applied and state.cluster:
                try:
                    await ensure_network_policy(
                        self._layout, desired, None if self.error else applied
                    )
                    applied = desired
                except (MillError, OSError) as failed:
                    error = f"cannot isolate private networks from each other: {failed}"
            if not error:
                self._applied_state = state
                self._policy_applied.set()
                self._policy_applied = asyncio.Event()
            if error != self.error:
                if error:
                    log.warning("borders_failed", reason=error)
                self.error = error
                self._on_change()
            await wait_for_first_completed(
                ledger.wait_for_change(state),
                self._reload_requested.wait(),
                timeout_s=RETRY_DELAY_S if error else None,
            )
            if self._reload_requested.is_set():
                self._reload_requested.clear()
                applied = None
            state = ledger.state


async def sync_peer_routes(ledger: Ledger, layout: NodeNetworkLayout) -> None:
    """Keep this node's routes in sync with the nodes in the state, until cancelled."""
    while True:
        hosts = _hosts_by_node_number(ledger.state)
        should_retry = False
        if hosts:
            try:
                await network_namespace_setup.ensure_routes_to_peer_nodes(layout, hosts)
            except (MillError, ValueError) as error:
                log.warning("peers_not_reached", reason=str(error))
                should_retry = True
        # Node records also change with every placed allocation, which affects no route.
        await ledger.wait_until_or_timeout(
            RETRY_DELAY_S if should_retry else RESYNC_INTERVAL_S,
            partial(_have_hosts_changed, hosts),
        )


def _hosts_by_node_number(state: State) -> dict[int, str]:
    return {node.number: node.agent.rpartition(":")[0] for node in state.nodes.values()}


def _have_hosts_changed(hosts: dict[int, str], state: State) -> bool:
    return _hosts_by_node_number(state) != hosts


async def watch_peer_reachability(
    ledger: Ledger,
    layout: NodeNetworkLayout,
    edge: EdgeController,
    missed_pings: dict[str, int],
    links: LinkMonitor,
    full_size_device: str,
) -> None:
    """Route traffic away from unresponsive nodes and close connections to nodes that are down,
    until cancelled. `missed_pings` receives the count for each peer address, and `links` reports
    the results.
    """
    path = layout.node_netns_path
    create_socket = partial(
        create_socket_in_namespace, path, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP
    )

    addresses = layout.addresses

    cached: tuple[object, tuple[MonitoredPeer, ...]] = None, ()

    def peers() -> tuple[MonitoredPeer, ...]:
        nonlocal cached
        state = ledger.state
        nodes = state.nodes
        if cached[0] is not state:
            lost = chain(state.unknown_containers(), state.lingering_allocs())
            unknown = {container.node for container in lost}
            cached = (
                state,
                tuple(
                    MonitoredPeer(
                        addresses.overlay_address(node.number),
                        addresses.node_subnet(node.number),
                        node.status == "down",
                        node.name in unknown,
                        list_drained_addresses(state, node.name),
                    )
                    for node in nodes.values()
                    if node.number != layout.number
                ),
            )
        return cached[1]

    while True:
        try:
            with closing(await asyncio.to_thread(TcpConnectionCounter, path)) as counter:
                monitor = PeerReachabilityMonitor(
                    path,
                    create_socket,
                    edge.exclude_unreachable_networks,
                    missed_pings,
                    lambda: counter.count_established() > 0,
                    edge.wait_until_exclusions_published,
                    full_size_device=full_size_device,
                    list_upstreams=edge.list_upstreams,
                    set_spared_services=edge.set_spared_services,
                )
                links.pings = monitor
                await monitor.ping_peers_until_cancelled(peers)
        except (MillError, OSError) as error:
            log.warning("peers_not_watched", reason=str(error))
        await asyncio.sleep(RETRY_DELAY_S)


class TunnelController:
    """Maintains the tunnels from a machine's node to the other nodes.

    During a key rotation, packets are accepted with both the old and the new keys. The node sends
    with the new keys once the log says so (`reconciler/fsm/apply_nodes.py`), and removes the old
    tunnels a minute later.

    `report` is for the leader, and `warnings` and `faults` are for users; `on_change` is called if
    any of them changes. `missed_pings` comes from `watch_peer_reachability`.
    """

    def __init__(
        self,
        ledger: Ledger,
        layout: NodeNetworkLayout,
        keys_dir: Path,
        missed_pings: Mapping[str, int],
        on_change: Callable[[], None],
    ) -> None:
        self._ledger = ledger
        self._layout = layout
        self._keys = TunnelKeyStore(keys_dir)
        self._on_change = on_change
        self._missed_pings = missed_pings
        self._stalled_peers: dict[tuple[int, int], tuple[int, float]] = {}
        self._leaderless_at = float("-inf")
        self._cleanup_due: tuple[int, float] | None = None
        self.report = TunnelStatusReport()
        self.warnings: tuple[str, ...] = ()
        self.faults: tuple[MachineFault, ...] = ()
        self._resync_requested = asyncio.Event()

    def request_resync(self) -> None:
        """Restore the tunnels and the machine's nftables table now, not at the next interval."""
        self._resync_requested.set()

    async def run(self) -> None:
        desired = _tunnel_inputs(self._ledger.state)
        since = time.monotonic()
        while True:
            self._resync_requested.clear()
            state = await self._read_current_state()
            if (current := _tunnel_inputs(state)) != desired:
                desired = current
                since = time.monotonic()
            complete = not state.cluster or await self._ensure_tunnels(state)
            await self._remove_old_tunnels(state)
            retry_fast = not complete and time.monotonic() - since < FAST_RETRY_PERIOD_S
            await self._wait_for_change(
                desired,
                TUNNEL_RETRY_DELAY_S
                if retry_fast
                else STALLED_PEER_POLL_INTERVAL_S
                if self._stalled_peers
                else RESYNC_INTERVAL_S,
            )

    async def _read_current_state(self) -> State:
        """Return a cluster state that is at least as new as the tunnel keys in use, so that a
        restarting node does not undo its tunnels.

        Without a quorum, wait and change nothing.
        """
        while self._ledger.state.tunnel_key_generation < self._keys.active_generation:
            try:
                # Authoritative, even if the log was truncated.
                return await self._ledger.read_linearizable()
            except MillError:
                await asyncio.sleep(TUNNEL_RETRY_DELAY_S)
        return self._ledger.state

    async def _ensure_tunnels(self, state: State) -> bool:
        """Set up the tunnels and routes. Return True if all peers are reachable with all key
        generations.
        """
        hosts = _hosts_by_node_number(state)
        others = {
            number: host
            for number, host in hosts.items()
            if number != self._layout.number and network_namespace_setup.is_ipv4(host)
        }
        public: list[tuple[int, str]] = []
        handshakes: dict[int, dict[int, int]] = {}
        errors: dict[str, None] = {}
        for generation in sorted(
            {state.tunnel_key_generation, state.next_tunnel_key_generation} - {0}
        ):
            try:
                keys = self._keys_for_generation(state, generation)
                public.append((generation, keys.public))
                handshakes[generation] = await wireguard.ensure_encrypted_tunnels(
                    self._layout, keys, others
                )
            except (MillError, OSError, ValueError) as error:
                errors[
                    f"cannot encrypt container traffic to other nodes: {_format_error(error)}"
                ] = None
        try:
            if (
                not state.tunnel_key_generation or state.tunnel_key_generation in handshakes
            ):  # never fall back to plaintext
                await network_namespace_setup.ensure_routes_to_peer_nodes(
                    self._layout, hosts, state.tunnel_key_generation
                )
                self._keys.set_active_generation(state.tunnel_key_generation)
        except (MillError, ValueError, OSError) as error:
            log.warning("peers_not_reached", reason=str(error))
            errors[f"cannot route traffic to containers on other nodes: {_format_error(error)}"] = (
                None
            )
        expired = _find_expired_sessions(state, handshakes)
        all_connected = (
            not expired
            and state.next_tunnel_key_generation in handshakes
            and len(handshakes[state.next_tunnel_key_generation]) == len(state.nodes) - 1
        )
        report = TunnelStatusReport(
            tuple(public),
            hash_node_public_keys(state, state.next_tunnel_key_generation) if all_connected else "",
        )
        unreachable = (
            await self._find_unreachable_peers(state, hosts, expired)
            if self._layout.number in hosts
            else []
        )
        self._update_report(
            report,
            tuple(errors),
            await self._diagnose_blocked_tunnels(state, hosts, unreachable) if unreachable else (),
        )
        return not errors and not expired

    def _keys_for_generation(self, state: State, generation: int) -> WireGuardKeys:
        local_keys = self._keys.load_or_create_key(generation)
        return WireGuardKeys(
            generation,
            local_keys.private,
            local_keys.public,
            {
                node.number: key
                for node in state.nodes.values()
                if node.number != self._layout.number and (key := node_public_key(node, generation))
            },
        )

    async def _find_unreachable_peers(
        self, state: State, hosts: Mapping[int, str], expired: Iterable[tuple[int, int]]
    ) -> list[tuple[int, int]]:
        """Return the (key generation, node number) pairs from which no packets arrive.

        If only this node's packets are lost, the peer reports it, because the obstacle is on that
        side.
        """
        up = {
            node.number
            for node in state.nodes.values()
            if node.status != "down" and node.number != self._layout.number
        }
        unanswered_s = {
            number: self._missed_pings.get(self._layout.addresses.overlay_address(number), 0)
            * PING_INTERVAL_S
            for number in up
        }
        suspects = {
            (state.tunnel_key_generation, number)
            for number in up
            if unanswered_s[number] >= ACTIVE_TUNNEL_TIMEOUT_S
        } | {
            (generation, number)
            for generation, number in expired
            if number in up and generation != state.tunnel_key_generation
        }
        received = {}
        for generation in {generation for generation, _ in suspects} - {0}:
            with suppress(MillError):  # the tunnel is missing, which is already reported
                received[generation] = await wireguard.read_received_bytes(self._layout, generation)
        suspects = {key for key in suspects if key[0] in received or not key[0]}
        now = time.monotonic()
        stalled = {}
        for generation, number in suspects:
            bytes_ = received[generation].get(hosts[number], 0) if generation else 0
            before, since = self._stalled_peers.get((generation, number), (-1, now))
            stalled[generation, number] = bytes_, since if before == bytes_ else now
        self._stalled_peers = stalled
        if stalled and self._ledger.leader is None:
            self._leaderless_at = now
        if not self.faults and now - self._leaderless_at < 2 * ACTIVE_TUNNEL_TIMEOUT_S:
            return []  # The peer may be off: no leader has had the time to mark it down.
        return sorted(
            key
            for key, (_, since) in stalled.items()
            if not key[0]
            or now - since
            >= (
                ACTIVE_TUNNEL_TIMEOUT_S
                if key[0] == state.tunnel_key_generation
                else IDLE_TUNNEL_TIMEOUT_S
            )
        )

    async def _diagnose_blocked_tunnels(
        self, state: State, hosts: Mapping[int, str], unreachable: Iterable[tuple[int, int]]
    ) -> tuple[MachineFault, ...]:
        """Return a fault for each blocked tunnel port, with the affected peers and the command that
        opens it here.
        """
        names = {node.number: node.name for node in state.nodes.values()}
        faults = []
        for generation in sorted({generation for generation, _ in unreachable}):
            peer_numbers = [
                number for peer_generation, number in unreachable if peer_generation == generation
            ]
            port = wireguard.tunnel_port(generation) if generation else wireguard.VXLAN_PORT
            drop = await _find_blocking_firewall(
                hosts[peer_numbers[0]], hosts[self._layout.number], port
            )
            peer_names = ", ".join(names[number] for number in peer_numbers)
            message = f"no packets received from {peer_names} on UDP {port}"
            if generation == state.tunnel_key_generation:
                message += ", so containers on these nodes cannot reach each other"
            faults.append(
                MachineFault(
                    f"tunnel-{port}", f"{message}: {drop.blocked_by} drops them", drop.fix_command
                )
                if drop
                else MachineFault(
                    f"tunnel-{port}",
                    f"{message}: no local firewall rule was found that drops them; open "
                    f"that port to {hosts[self._layout.number]} in the network between the nodes",
                )
            )
        return tuple(faults)

    def _update_report(
        self,
        report: TunnelStatusReport,
        warnings: tuple[str, ...],
        faults: tuple[MachineFault, ...],
    ) -> None:
        if (report, warnings, faults) != (self.report, self.warnings, self.faults):
            self.report = report
            self.warnings = warnings
            self.faults = faults
            self._on_change()

    async def _remove_old_tunnels(self, state: State) -> None:
        """Remove the unused tunnels and keys, once, after the grace period."""
        now = time.monotonic()
        if not state.cluster or state.tunnel_key_generation != state.next_tunnel_key_generation:
            self._cleanup_due = None
        elif self._cleanup_due is None or self._cleanup_due[0] != state.tunnel_key_generation:
            self._cleanup_due = state.tunnel_key_generation, now + OLD_TUNNEL_GRACE_PERIOD_S
        elif now >= self._cleanup_due[1]:
            with suppress(MillError, OSError):
                if state.tunnel_key_generation:
                    await remove_vxlan(self._layout)
                else:
                    await wireguard.remove_encrypted_tunnels(self._layout, 1)
                await wireguard.remove_encrypted_tunnels(
                    self._layout, state.tunnel_key_generation + 1
                )
                self._keys.delete_all_except(state.tunnel_key_generation)
                self._cleanup_due = state.tunnel_key_generation, math.inf

    async def _wait_for_change(self, desired: object, timeout_s: float) -> None:
        """Wait until the state requires other tunnels, a tunnel's process exits, or the timeout
        passes.
        """

        async def changed() -> None:
            await self._ledger.wait_until(lambda state: _tunnel_inputs(state) != desired)

        pids = [
            wireguard.find_wireguard_go_pid(self._layout, generation)
            for generation, _ in self.report.keys
        ]
        await wait_for_first_completed(
            changed(),
            self._resync_requested.wait(),
            *(wait_for_exit(pid) for pid in pids if pid is not None),
            *(() if self._stalled_peers else (self._wait_for_silent_peer(),)),
            timeout_s=timeout_s,
        )

    async def _wait_for_silent_peer(self) -> None:
        await sleep_until_next_tick(SILENT_PEER_CHECK_INTERVAL_S)
        while (
            max(self._missed_pings.values(), default=0) * PING_INTERVAL_S < ACTIVE_TUNNEL_TIMEOUT_S
        ):
            await sleep_until_next_tick(SILENT_PEER_CHECK_INTERVAL_S)


def _find_expired_sessions(
    state: State, handshakes: Mapping[int, Mapping[int, int]]
) -> list[tuple[int, int]]:
    """Return the (key generation, node number) pairs whose sessions have expired or
    never started.
    """
    up = {node.number for node in state.nodes.values() if node.status != "down"}
    oldest = time.time() - SESSION_EXPIRY_S
    return [
        (generation, number)
        for generation, peers in handshakes.items()
        for number, at_s in peers.items()
        if at_s < oldest and (number in up or generation > state.tunnel_key_generation)
    ]


async def _find_blocking_firewall(
    source: str, destination: str, port: int
) -> BlockingFirewall | None:
    """Return the local firewall that drops a peer's tunnel packets, or None."""
    ports = range(VXLAN_PORT, VXLAN_PORT + 1) if port == VXLAN_PORT else TUNNEL_PORTS
    try:
        return await find_firewall_blocking_inbound_ports(
            await find_route_device(source), source, destination, [("udp", ports)]
        )
    except (MillError, OSError) as error:
        log.info("firewall_not_read", reason=str(error))
        return None


def _tunnel_inputs(state: State) -> object:
    """Return the parts of the cluster state that WireGuard tunnels depend on: key generations, and
    each node's address, keys and liveness.

    These change less often than the node records do.
    """
    return (
        state.tunnel_key_generation,
        state.next_tunnel_key_generation,
        sorted(
            (node.number, node.name, node.agent, node.status == "down", node.keys)
            for node in state.nodes.values()
        ),
    )


def _format_error(error: Exception) -> str:
    hint = error.hint if isinstance(error, MillError) else ""
    return f"{error.what}; {hint}" if hint and isinstance(error, MillError) else str(error)

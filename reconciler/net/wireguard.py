"""Encrypted tunnels between machines, using the kernel's WireGuard if available, otherwise
wireguard-go.

A device such as mTAGw1 is created in the machine's namespace and moved into the node's, where it
carries the routes to other nodes. Its UDP socket stays in the machine's namespace. `wg` then
configures both implementations alike. Each key generation has its own device, odd ones on port 4403
and even ones on 4404, so that new keys can be tested while the old ones are in use. wireguard-go
outlives the agent, and the next agent finds its device.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from reconciler.net.netns import (
    NetworkSetupError,
    NodeNetworkLayout,
    build_address_commands,
    delete_link,
    is_namespace,
    list_link_mtus,
    mac_from_ipv4,
    query_iproute2_json,
    run_ip_commands,
    run_iproute2_batch,
    run_network_command,
)
from reconciler.util.processes import iter_command_lines, terminate_processes

PORTS_BY_PARITY = (4404, 4403)
"""The UDP ports of even and odd key generations."""
TUNNEL_PORTS = range(min(PORTS_BY_PARITY), max(PORTS_BY_PARITY) + 1)
KEEPALIVE_INTERVAL_S = 25
"""Without keepalives, an idle session expires and the next packet waits for a new handshake."""
WIREGUARD_GO_PROCESS_NAME = "mill-wire"
START_TIMEOUT_S = 10.0
START_POLL_INTERVAL_S = 0.01
MAX_LOG_BYTES = 1 << 20
"""wireguard-go logs a line for every packet that it cannot send."""
_CONTROL_SOCKET_DIR = Path("/var/run/wireguard")  # where `wg` looks for userspace devices
_TUN_DEVICE = Path("/dev/net/tun")
_NO_KERNEL_SUPPORT_ERRORS = ("Unknown device type", "not supported")


@dataclass(frozen=True)
class WireGuardKeys:
    """A node's WireGuard key pair and its peers' public keys, for one generation (round of key
    rotation).

    The keys are X25519, in base64. `peers` is keyed by node number.
    """

    generation: int
    private: str = field(repr=False)
    public: str
    peers: Mapping[int, str]


class _WireGuardPeer(msgspec.Struct, frozen=True):
    endpoint: str
    allowed_ips: frozenset[str]
    last_handshake_s: int = 0


class _WireGuardDevice(msgspec.Struct, frozen=True):
    """A WireGuard device as `wg show` reports it, with `peers` by public key."""

    public_key: str
    port: int
    peers: Mapping[str, _WireGuardPeer]


def interface_name(layout: NodeNetworkLayout, generation: int) -> str:
    """Return the name of the WireGuard interface for a key generation (a round of key rotation)."""
    return f"m{layout.tag}w{generation & 1}"


def tunnel_port(generation: int) -> int:
    """Return the UDP port that a key generation's tunnels use on every machine."""
    return PORTS_BY_PARITY[generation & 1]


async def check_prerequisites() -> str:
    """Return the action needed before this machine can use WireGuard, or "" if it is ready."""
    return _prerequisite_hint(await _has_kernel_wireguard())


async def ensure_encrypted_tunnels(
    layout: NodeNetworkLayout, keys: WireGuardKeys, hosts: Mapping[int, str]
) -> dict[int, int]:
    """Configure tunnels to exactly the peers whose key and IPv4 address are known.

    Returns each peer's last handshake time in seconds since the epoch, or 0 for never. Only
    differences are applied, so traffic is not interrupted. Raises `NetworkSetupError`.
    """
    name = interface_name(layout, keys.generation)
    port = tunnel_port(keys.generation)
    current = await _read_device(layout, name)
    if current is not None and current.public_key not in ("", keys.public):
        await _remove_interface(layout, name)  # it has the keys of an obsolete generation
        current = None
    if current is None:
        await _create_interface(layout, name)
        current = _WireGuardDevice("", 0, {})
    if (current.public_key, current.port) != (keys.public, port):
        await _run_wg(
            layout,
            "set",
            name,
            "private-key",
            "/dev/stdin",
            "listen-port",
            str(port),
            lines=(keys.private,),
        )
    desired = {
        key: _WireGuardPeer(f"{hosts[number]}:{port}", _allowed_ips(layout, number))
        for number, key in keys.peers.items()
        if number in hosts
    }
    changes = [*_peer_update_args(current.peers, desired)]
    if changes:
        await _run_wg(layout, "set", name, *changes)
    await run_ip_commands(layout.node_netns, f"link set {name} up")
    _truncate_large_log(_log_path(layout, name))
    return {
        number: current.peers[key].last_handshake_s if key in current.peers else 0
        for number, key in keys.peers.items()
        if number in hosts
    }


async def read_received_bytes(layout: NodeNetworkLayout, generation: int) -> dict[str, int]:
    """Return the bytes received from each peer machine on the WireGuard interface of a key
    generation.

    The result is keyed by address. It includes handshake attempts from peers that never get our
    replies.
    """
    dump = await _run_wg(layout, "show", interface_name(layout, generation), "dump")
    rows = (line.split("\t") for line in dump.splitlines()[1:])
    return {row[2].rpartition(":")[0]: int(row[5]) for row in rows}


async def remove_encrypted_tunnels(layout: NodeNetworkLayout, generation: int) -> None:
    """Remove the WireGuard interface of a key generation, if it exists.

    Interface names alternate between generations, so this may remove that of another generation.
    """
    await _remove_interface(layout, interface_name(layout, generation))


async def remove_all_interfaces(layout: NodeNetworkLayout) -> None:
    """Remove both WireGuard interfaces and their processes, including any that a crash left
    incomplete.
    """
    for generation in range(len(PORTS_BY_PARITY)):
        name = interface_name(layout, generation)
        await terminate_processes(_find_pids(name))
        await delete_link(None, name)
        if is_namespace(Path(layout.node_netns_path)):
            await delete_link(layout.node_netns, name)
    with suppress(FileNotFoundError):
        shutil.rmtree(_runtime_dir(layout))
        with suppress(OSError):  # may still hold other processes' sockets
            _runtime_dir(layout).parent.rmdir()


def tunnel_routes(
    layout: NodeNetworkLayout, generation: int, peers: Mapping[int, str]
) -> dict[str, str]:
    """Return the routes that reach peer nodes through a key generation's WireGuard interface.

    They map each prefix to its next hop, for the node's namespace.
    """
    next_hop = f"dev {interface_name(layout, generation)} src {layout.overlay_address}"
    return {
        prefix.removesuffix("/32"): next_hop
        for number in peers
        for prefix in _allowed_ips(layout, number)
    }


def find_wireguard_go_pid(layout: NodeNetworkLayout, generation: int) -> int | None:
    """Return the pid of the wireguard-go process that serves a key generation's interface.

    Return None if there is none, as with kernel WireGuard.
    """
    return next(iter(_find_pids(interface_name(layout, generation))), None)


def _prerequisite_hint(in_kernel: bool) -> str:
    if not in_kernel and not _TUN_DEVICE.exists():
        return f"enable {_TUN_DEVICE} on this machine, or use a kernel with WireGuard"
    desired = {"wg": "wireguard-tools"} | ({} if in_kernel else {"wireguard-go": "wireguard-go"})
    packages = [package for program, package in desired.items() if shutil.which(program) is None]
    return f"apt-get install {' '.join(packages)}" if packages else ""


def _allowed_ips(layout: NodeNetworkLayout, number: int) -> frozenset[str]:
    """Return the source addresses that a node may use: its containers', its own, its machine's
    and that of the public clients on its raw ports.
    """
    addresses = layout.addresses
    return frozenset(
        (
            addresses.node_subnet(number),
            f"{addresses.overlay_address(number)}/32",
            f"{addresses.machine_address(number)}/32",
            f"{addresses.public_client_address(number)}/32",
        )
    )


def _peer_update_args(
    current: Mapping[str, _WireGuardPeer], desired: Mapping[str, _WireGuardPeer]
) -> Iterator[str]:
    for key in sorted(current.keys() - desired.keys()):
        yield from ("peer", key, "remove")
    for key, peer in sorted(desired.items()):
        existing = current.get(key)
        if existing is None or (existing.endpoint, existing.allowed_ips) != (
            peer.endpoint,
            peer.allowed_ips,
        ):
            yield from (
                "peer",
                key,
                "endpoint",
                peer.endpoint,
                "persistent-keepalive",
                str(KEEPALIVE_INTERVAL_S),
                "allowed-ips",
                ",".join(sorted(peer.allowed_ips)),
            )


async def _read_device(layout: NodeNetworkLayout, name: str) -> _WireGuardDevice | None:
    if name not in await list_link_mtus(layout.node_netns):
        return None
    is_userspace = (
        _CONTROL_SOCKET_DIR / f"{name}.sock"
    ).exists()  # `wg` deletes a dead process's socket
    try:
        dump = await _run_wg(layout, "show", name, "dump")
    except NetworkSetupError:
        if not is_userspace or _find_pids(name):
            raise
        await _remove_interface(layout, name)  # wireguard-go was killed; its device is going away
        return None
    first, *rest = dump.splitlines()
    _private, public, port, _mark = first.split("\t")
    peers = {}
    for line in rest:
        key, _shared, endpoint, allowed, last_handshake, *_ = line.split("\t")
        peers[key] = _WireGuardPeer(endpoint, frozenset(allowed.split(",")), int(last_handshake))
    return _WireGuardDevice("" if public == "(none)" else public, int(port), peers)


async def _run_wg(layout: NodeNetworkLayout, *args: str, lines: tuple[str, ...] = ()) -> str:
    if shutil.which("wg") is None:
        raise NetworkSetupError(
            "executable wg not found in PATH", hint="apt-get install wireguard-tools"
        )
    return await run_network_command(
        "nsenter", f"--net={layout.node_netns_path}", "wg", *args, lines=lines
    )


async def _create_interface(layout: NodeNetworkLayout, name: str) -> None:
    """Create a WireGuard interface in the node's namespace, with its UDP socket in
    the machine's.
    """
    await terminate_processes(_find_pids(name))
    await delete_link(None, name)  # a crash may have happened before it was moved
    try:
        await run_ip_commands(None, f"link add {name} type wireguard")
    except NetworkSetupError as error:
        if not any(reason in error.what for reason in _NO_KERNEL_SUPPORT_ERRORS):
            raise
        await _start_wireguard_go(layout, name)
    await run_ip_commands(None, f"link set {name} netns {layout.node_netns}")


async def _remove_interface(layout: NodeNetworkLayout, name: str) -> None:
    await terminate_processes(_find_pids(name))
    await delete_link(layout.node_netns, name)


async def _has_kernel_wireguard() -> bool:
    name = f"millwg{os.getpid() % 1_000_000}"
    try:
        await run_ip_commands(None, f"link add {name} type wireguard")
    except NetworkSetupError:
        return False
    await delete_link(None, name)
    return True


# -- wireguard-go --------------------------------------------------------------------------


async def _start_wireguard_go(layout: NodeNetworkLayout, name: str) -> None:
    """Start wireguard-go, and wait until its control socket exists."""
    program = shutil.which("wireguard-go")
    if program is None:
        raise NetworkSetupError(
            "the kernel does not support WireGuard, and wireguard-go is not installed",
            hint="apt-get install wireguard-go",
        )
    runtime_dir = _runtime_dir(layout)
    runtime_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    symlink = runtime_dir / WIREGUARD_GO_PROCESS_NAME  # sets the name that `ps` shows
    symlink.unlink(missing_ok=True)
    symlink.symlink_to(program)
    log_path = _log_path(layout, name)
    control = _CONTROL_SOCKET_DIR / f"{name}.sock"
    control.unlink(missing_ok=True)
    log_path.unlink(missing_ok=True)
    with log_path.open("ab") as log_file:
        launcher = await asyncio.create_subprocess_exec(
            "setsid",
            "--fork",
            str(symlink),
            "-f",
            name,
            cwd="/",
            env={"PATH": os.environ.get("PATH", os.defpath), "LOG_LEVEL": "error"},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
        )
        await launcher.wait()
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            while not control.exists():  # noqa: ASYNC110  # no event to wait for
                await asyncio.sleep(START_POLL_INTERVAL_S)
    except TimeoutError as error:
        await terminate_processes(_find_pids(name))
        log_lines = log_path.read_text(errors="replace").strip().splitlines()
        raise NetworkSetupError(
            f"cannot start wireguard-go: {(log_lines or ['no reason given'])[-1]}", at=str(log_path)
        ) from error


def _find_pids(name: str) -> list[int]:
    """Return the pids of the wireguard-go processes whose command line names the device."""
    return [pid for pid, args in iter_command_lines() if args[1:3] == ["-f", name]]


def _truncate_large_log(path: Path) -> None:
    """Empty the log if it is too large. This is safe, because the process writes in append mode."""
    with suppress(FileNotFoundError):
        if path.stat().st_size > MAX_LOG_BYTES:
            os.truncate(path, 0)


def _log_path(layout: NodeNetworkLayout, name: str) -> Path:
    return _runtime_dir(layout) / f"{name}.log"


def _runtime_dir(layout: NodeNetworkLayout) -> Path:
    """Return the directory for wireguard-go's files. It is next to the node's sockets, and like the
    processes it does not survive a reboot.
    """
    return Path("/run") / f"mill-{layout.tag}" / "tunnels"


# unencrypted tunnels
#
# VXLAN (RFC 7348), neither encrypted nor authenticated, for clusters whose nodes have no keys yet
# or do not use any.
#
# The device is created in the node's namespace from the machine's, where its UDP socket stays. No
# frames are flooded and no addresses are learned: MAC addresses are derived from node numbers, and
# each peer has a permanent neighbour entry and forwarding entry. The machine's nftables table drops
# packets from non-peers (see `uplink`).

VXLAN_ID = 77
VXLAN_PORT = 4789  # RFC 7348, IANA
VXLAN_INTERFACE = "eth0"


class _VxlanSettings(msgspec.Struct, frozen=True):
    id: int = 0
    local: str = ""
    port: int = 0


class _LinkInfo(msgspec.Struct, frozen=True):
    info_kind: str = ""
    info_data: _VxlanSettings = _VxlanSettings()


class _LinkInfoRow(msgspec.Struct, frozen=True):
    ifname: str = ""
    linkinfo: _LinkInfo = _LinkInfo()


class _FdbEntry(msgspec.Struct, frozen=True):
    mac: str = ""
    dst: str = ""


class _NeighbourEntry(msgspec.Struct, frozen=True):
    dst: str = ""
    lladdr: str = ""


async def ensure_vxlan(layout: NodeNetworkLayout, address: str, peers: Mapping[int, str]) -> None:
    """Set up the VXLAN device on this machine's `address`, with exactly these peers (node number →
    machine IPv4 address).

    Only differences from the kernel's state are applied, so traffic is not interrupted. Raises
    `NetworkSetupError`.
    """
    await _ensure_vxlan_device(layout, address)
    await _ensure_vxlan_peers(layout, peers)


async def remove_vxlan(layout: NodeNetworkLayout) -> None:
    """Remove the VXLAN device if it exists."""
    await delete_link(layout.node_netns, VXLAN_INTERFACE)


def vxlan_routes(layout: NodeNetworkLayout, peers: Mapping[int, str]) -> dict[str, str]:
    """Return the routes through the VXLAN tunnel for the node's namespace, as prefix → next hop."""
    addresses = layout.addresses
    return {
        prefix: f"via {addresses.overlay_address(number)}"
        for number in peers
        for prefix in (
            addresses.node_subnet(number),
            addresses.machine_address(number),
            addresses.public_client_address(number),
        )
    }


async def _ensure_vxlan_device(layout: NodeNetworkLayout, address: str) -> None:
    link_rows = await query_iproute2_json(_LinkInfoRow, "ip", layout.node_netns, "link", "show")
    current = {link.ifname: link.linkinfo for link in link_rows}
    temporary_name = f"m{layout.tag}vx"
    if temporary_name in current:  # a crash happened before it was renamed
        await delete_link(layout.node_netns, temporary_name)
    existing = current.get(VXLAN_INTERFACE)
    data = _VxlanSettings(VXLAN_ID, address, VXLAN_PORT)
    if existing is not None and (existing.info_kind, existing.info_data) != ("vxlan", data):
        await remove_vxlan(layout)
        existing = None
    if existing is None:
        await _create_vxlan_device(layout, temporary_name, address)
    overlay_network = layout.addresses.overlay_network
    await run_ip_commands(
        layout.node_netns,
        f"link set {VXLAN_INTERFACE} addrgenmode none up",
        *build_address_commands(VXLAN_INTERFACE, layout.overlay_address, overlay_network),
    )


async def _create_vxlan_device(
    layout: NodeNetworkLayout, temporary_name: str, address: str
) -> None:
    """Create the VXLAN device under a temporary name, then rename it.

    Kernels such as Debian 12's refuse to create a device for another namespace if its name exists
    in the current one, and many machines have their own eth0.
    """
    try:
        await run_ip_commands(
            None,
            f"link add {temporary_name} netns {layout.node_netns} "
            f"address {mac_from_ipv4(layout.overlay_address)} type vxlan id {VXLAN_ID} local "
            f"{address} dstport {VXLAN_PORT} nolearning",
        )
    except NetworkSetupError as error:
        if "already exists" not in error.what:
            raise
        raise NetworkSetupError(
            f"VXLAN {VXLAN_ID} on UDP port {VXLAN_PORT} is already in use on this machine",
            at=address,
            hint="remove a previous node's network with `mill leave`, or find the interface with "
            "`ip -d link`",
        ) from error
    await run_ip_commands(layout.node_netns, f"link set {temporary_name} name {VXLAN_INTERFACE}")


async def _ensure_vxlan_peers(layout: NodeNetworkLayout, peers: Mapping[int, str]) -> None:
    address_of = layout.addresses.overlay_address
    desired = {mac_from_ipv4(address_of(number)): host for number, host in peers.items()}
    mac_prefix = mac_from_ipv4(address_of(0))[:-2]  # shared by all nodes' MAC addresses
    entries, neighbours = await asyncio.gather(
        query_iproute2_json(
            _FdbEntry, "bridge", layout.node_netns, "fdb", "show", "dev", VXLAN_INTERFACE
        ),
        query_iproute2_json(
            _NeighbourEntry,
            "ip",
            layout.node_netns,
            "neigh",
            "show",
            "dev",
            VXLAN_INTERFACE,
            "nud",
            "permanent",
        ),
    )
    current = {entry.mac: entry.dst for entry in entries if entry.mac.startswith(mac_prefix)}
    existing = {neighbour.dst: neighbour.lladdr for neighbour in neighbours}
    addresses = {address_of(number): mac_from_ipv4(address_of(number)) for number in peers}
    await run_iproute2_batch(
        "bridge",
        layout.node_netns,
        *(
            f"fdb del {stale} dev {VXLAN_INTERFACE} self"
            for stale in sorted(current.keys() - desired.keys())
        ),
        *(
            f"fdb replace {address} dev {VXLAN_INTERFACE} self permanent dst {host}"
            for address, host in sorted(desired.items())
            if current.get(address) != host
        ),
    )
    await run_ip_commands(
        layout.node_netns,
        *(
            f"neigh del {stale} dev {VXLAN_INTERFACE}"
            for stale in sorted(existing.keys() - addresses.keys())
        ),
        *(
            f"neigh replace {address} lladdr {mac_address} dev {VXLAN_INTERFACE} nud permanent"
            for address, mac_address in sorted(addresses.items())
            if existing.get(address) != mac_address
        ),
    )

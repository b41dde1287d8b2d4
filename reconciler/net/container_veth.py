"""Connect a container's network namespace to its node's bridge, through rtnetlink(7).

Every function blocks, is idempotent, and raises `NetworkSetupError`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import struct
from collections.abc import Iterator

import msgspec

from reconciler.net import netlink, netns
from reconciler.net.netlink import find_attribute, pack_attribute, pack_nested, send_request
from reconciler.net.netns import NetworkSetupError, NodeNetworkLayout, mac_from_ipv4

CONTAINER_LINK = "eth0"
_SUBNET_PREFIX_LENGTH = 24

# From linux/rtnetlink.h, linux/if_link.h, linux/if_addr.h and linux/veth.h.
_NEW_LINK = 16
_DELETE_LINK = 17
_GET_LINK = 18
_SET_LINK = 19
_NEW_ADDRESS = 20
_NEW_ROUTE = 24
_LINK_ADDRESS = 1
_LINK_NAME = 3
_LINK_MTU = 4
_LINK_MASTER = 10
_LINK_INFO = 18
_LINK_FAMILY_SETTINGS = 26
_LINK_GROUP = 27
_LINK_NAMESPACE_FD = 28
_INFO_KIND = 1
_INFO_DATA = 2
_VETH_PEER = 1
_IPV6_ADDRESS_MODE = 8
_IPV6_ADDRESS_MODE_NONE = b"\x01"
_ADDRESS_PEER = 1
_ADDRESS_LOCAL = 2
_ROUTE_GATEWAY = 5
_MAIN_TABLE = 254
_BOOT_PROTOCOL = 3
_UNICAST = 1
_LINK_UP = 0x1
_LINK_HEADER = struct.Struct("=4xiII")  # ifinfomsg: index, flags, mask of the flags to change
_ADDRESS_HEADER = struct.Struct("=BB2xI")  # ifaddrmsg: family, prefix length, link index
_ROUTE_HEADER = struct.Struct("=B3xBBxB4x")  # rtmsg: family, table, protocol, type
_UNCHANGED_LINK = _LINK_HEADER.pack(0, 0, 0)
_CREATE_OR_REPLACE = netlink.CREATE | netlink.REPLACE


class _Link(msgspec.Struct, frozen=True):
    index: int
    mtu: int


def connect_container(layout: NodeNetworkLayout, alloc: str, address: str, group: int = 0) -> None:
    """Give an allocation's existing namespace a link to the bridge, `address` and a default
    route. If given, the link is in the interface `group` before it carries a packet.
    """
    path = layout.container_netns_path(alloc)
    node_end = layout.container_veth_name(alloc)
    with (
        _explain_failure(f"connect {alloc} to the network bridge {layout.bridge_name}", path),
        netlink.open_netlink_socket(layout.node_netns_path, socket.NETLINK_ROUTE) as node,
        netlink.open_netlink_socket(path, socket.NETLINK_ROUTE) as container,
    ):
        bridge = _get_link(node, layout.bridge_name)
        if not (_has_link(container, CONTAINER_LINK) and _has_link(node, node_end)):
            # One end outlives the removed namespace of the other while a process or socket keeps
            # that namespace alive.
            _delete_link(node, node_end)
            _delete_link(container, CONTAINER_LINK)
            _create_veth(node, node_end, path, address, bridge.mtu)
        if group:
            attribute = pack_attribute(_LINK_GROUP, group)
            send_request(node, _SET_LINK, 0, _select_link(node_end) + attribute)
        _disable_ipv6_address(node, node_end)
        _disable_ipv6_address(container, CONTAINER_LINK)
        _set_link_up(container, "lo")
        _set_link_up(container, CONTAINER_LINK)
        _set_address(container, _get_link(container, CONTAINER_LINK), address)
        _set_default_route(container, layout.gateway)
        _set_link_up(node, node_end, pack_attribute(_LINK_MASTER, bridge.index))


def disconnect_container(layout: NodeNetworkLayout, alloc: str) -> None:
    """Delete an allocation's veth pair, if it exists."""
    with (
        _explain_failure(f"delete the network link of {alloc}", layout.node_netns_path),
        netlink.open_netlink_socket(layout.node_netns_path, socket.NETLINK_ROUTE) as node,
    ):
        _delete_link(node, layout.container_veth_name(alloc))


def enable_loopback(netns_path: str) -> None:
    """Bring up the loopback interface of a network namespace."""
    with (
        _explain_failure("bring up the loopback interface", netns_path),
        netlink.open_netlink_socket(netns_path, socket.NETLINK_ROUTE) as kernel,
    ):
        _set_link_up(kernel, "lo")


@contextlib.contextmanager
def _explain_failure(operation: str, netns_path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise NetworkSetupError(
            f"cannot {operation}: {error.strerror or error}",
            at=netns_path,
            hint="load the kernel module: modprobe veth" if error.errno == errno.EOPNOTSUPP else "",
        ) from error


def _select_link(name: str) -> bytes:
    return _UNCHANGED_LINK + pack_attribute(_LINK_NAME, name)


def _get_link(kernel: socket.socket, name: str) -> _Link:
    (payload,) = send_request(kernel, _GET_LINK, 0, _select_link(name))
    (mtu,) = struct.unpack("=I", find_attribute(payload[_LINK_HEADER.size :], _LINK_MTU))
    return _Link(_LINK_HEADER.unpack_from(payload)[0], mtu)


def _has_link(kernel: socket.socket, name: str) -> bool:
    try:
        _get_link(kernel, name)
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise
        return False
    return True


def _delete_link(kernel: socket.socket, name: str) -> None:
    try:
        send_request(kernel, _DELETE_LINK, 0, _select_link(name))
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise


def _create_veth(node: socket.socket, name: str, netns_path: str, address: str, mtu: int) -> None:
    """Create a veth pair with one end in the node's namespace and the other at `netns_path`."""
    namespace = os.open(netns_path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        container_end = (
            _select_link(CONTAINER_LINK)
            + pack_attribute(_LINK_MTU, mtu)
            + pack_attribute(_LINK_ADDRESS, bytes.fromhex(mac_from_ipv4(address).replace(":", "")))
            + pack_attribute(_LINK_NAMESPACE_FD, namespace)
        )
        veth = pack_nested(
            _LINK_INFO,
            pack_attribute(_INFO_KIND, "veth"),
            pack_nested(_INFO_DATA, pack_attribute(_VETH_PEER, container_end)),
        )
        body = _select_link(name) + pack_attribute(_LINK_MTU, mtu) + veth
        send_request(node, _NEW_LINK, netlink.CREATE | netlink.EXCLUSIVE, body)
    finally:
        os.close(namespace)


def _disable_ipv6_address(kernel: socket.socket, name: str) -> None:
    """Keep a link from getting an IPv6 link-local address when it comes up."""
    if netns.IPV6_PROC_PATH.exists():
        mode = pack_attribute(_IPV6_ADDRESS_MODE, _IPV6_ADDRESS_MODE_NONE)
        settings = pack_nested(_LINK_FAMILY_SETTINGS, pack_nested(socket.AF_INET6, mode))
        send_request(kernel, _SET_LINK, 0, _select_link(name) + settings)


def _set_link_up(kernel: socket.socket, name: str, attributes: bytes = b"") -> None:
    header = _LINK_HEADER.pack(0, _LINK_UP, _LINK_UP)
    send_request(kernel, _SET_LINK, 0, header + pack_attribute(_LINK_NAME, name) + attributes)


def _set_address(kernel: socket.socket, link: _Link, address: str) -> None:
    header = _ADDRESS_HEADER.pack(socket.AF_INET, _SUBNET_PREFIX_LENGTH, link.index)
    packed = socket.inet_aton(address)
    body = header + pack_attribute(_ADDRESS_LOCAL, packed) + pack_attribute(_ADDRESS_PEER, packed)
    send_request(kernel, _NEW_ADDRESS, _CREATE_OR_REPLACE, body)


def _set_default_route(kernel: socket.socket, gateway: str) -> None:
    header = _ROUTE_HEADER.pack(socket.AF_INET, _MAIN_TABLE, _BOOT_PROTOCOL, _UNICAST)
    body = header + pack_attribute(_ROUTE_GATEWAY, socket.inet_aton(gateway))
    send_request(kernel, _NEW_ROUTE, _CREATE_OR_REPLACE, body)

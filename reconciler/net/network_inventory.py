"""List a node's own links, addresses, routes and routing rules, without starting a program.

Every function blocks, and raises OSError or `NetworkSetupError`.
"""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Iterator
from typing import NamedTuple

from reconciler.net import netlink
from reconciler.net.netlink import DUMP, find_attribute, pack_attribute, send_request
from reconciler.net.netns import NodeNetworkLayout

# From linux/netlink.h, linux/rtnetlink.h, linux/if_link.h and linux/fib_rules.h.
_SOL_NETLINK = 270
_FILTER_DUMPS = 12
_GET_LINK = 18
_GET_ADDRESS = 22
_GET_ROUTE = 26
_GET_RULE = 34
_LINK_NAME = 3
_LINK_MASTER = 10
_LINK_UP = 0x1
_ADDRESS_LOCAL = 2
_ROUTE_DESTINATION = 1
_ROUTE_LINK = 4
_ROUTE_GATEWAY = 5
_RULE_PRIORITY = 6
_LINK_HEADER = struct.Struct("=4xiI4x")  # ifinfomsg: index, flags
_ADDRESS_HEADER = struct.Struct("=B3xI")  # ifaddrmsg: family, link index
_ROUTE_HEADER = struct.Struct("=B6xB4x")  # rtmsg: family, type
_UNREACHABLE_ROUTE = 7
_ALL_ROUTES = _ROUTE_HEADER.pack(socket.AF_INET, 0)
"""Also selects all routing rules, whose header has the same layout."""


class _Link(NamedTuple):
    number: int
    name: str
    is_up: bool
    bridge_number: int


def list_network_parts(layout: NodeNetworkLayout) -> set[str]:
    """Describe each part of `ensure_node_network` that is in place on a machine."""
    with (
        socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as machine,
        netlink.open_netlink_socket(layout.node_netns_path, socket.NETLINK_ROUTE) as node,
    ):
        for kernel in (machine, node):
            kernel.setsockopt(_SOL_NETLINK, _FILTER_DUMPS, 1)
        return {
            *_describe_links(machine, _list_links(machine), layout.uplink_interface_name),
            *_describe_links(node, _list_links(node), "lo", "uplink", layout.bridge_name),
            *_describe_routes(node, _ROUTE_HEADER.pack(socket.AF_INET, _UNREACHABLE_ROUTE)),
            *_describe_rules(node),
        }


def list_routes(netns_path: str) -> set[str]:
    """Describe every IPv4 route of a namespace, including those to its own addresses."""
    with netlink.open_netlink_socket(netns_path, socket.NETLINK_ROUTE) as kernel:
        return set(_describe_routes(kernel, _ALL_ROUTES))


def has_container_routes(layout: NodeNetworkLayout, alloc: str, address: str) -> bool:
    """Return whether a container has its routes, which also end with its link or address."""
    return list_routes(layout.container_netns_path(alloc)) >= {
        f"route {address}/32",
        f"route {layout.subnet}",
        f"route 0.0.0.0/0 via {layout.gateway}",
    }


def list_container_links(layout: NodeNetworkLayout) -> dict[str, bool]:
    """Return the node's links to containers, and whether each is up and on the bridge."""
    with netlink.open_netlink_socket(layout.node_netns_path, socket.NETLINK_ROUTE) as node:
        links = _list_links(node)
    bridges = {link.number for link in links if link.name == layout.bridge_name}
    return {
        link.name: link.is_up and link.bridge_number in bridges
        for link in links
        if link.name.startswith(f"v{layout.tag}")
    }


def _list_links(kernel: socket.socket) -> list[_Link]:
    links = []
    for row in send_request(kernel, _GET_LINK, DUMP, _LINK_HEADER.pack(0, 0)):
        number, flags = _LINK_HEADER.unpack_from(row)
        attributes = row[_LINK_HEADER.size :]
        name = find_attribute(attributes, _LINK_NAME)[:-1].decode(errors="replace")
        bridge_number = _read_number(attributes, _LINK_MASTER)
        links.append(_Link(number, name, bool(flags & _LINK_UP), bridge_number))
    return links


def _describe_links(kernel: socket.socket, links: list[_Link], *names: str) -> Iterator[str]:
    for link in links:
        if link.name not in names or not link.is_up:
            continue
        yield f"link {link.name}"
        query = _ADDRESS_HEADER.pack(socket.AF_INET, link.number)
        for row in send_request(kernel, _GET_ADDRESS, DUMP, query):
            address = _read_address(row[_ADDRESS_HEADER.size :], _ADDRESS_LOCAL)
            yield f"address {address} on {link.name}"
        query = _ALL_ROUTES + pack_attribute(_ROUTE_LINK, link.number)
        yield from (f"{route} on {link.name}" for route in _describe_routes(kernel, query))


def _describe_routes(kernel: socket.socket, query: bytes) -> Iterator[str]:
    for row in send_request(kernel, _GET_ROUTE, DUMP, query):
        prefix_length = row[1]
        attributes = row[_ROUTE_HEADER.size :]
        route = f"route {_read_address(attributes, _ROUTE_DESTINATION)}/{prefix_length}"
        if find_attribute(attributes, _ROUTE_GATEWAY):
            route += f" via {_read_address(attributes, _ROUTE_GATEWAY)}"
        yield route


def _describe_rules(kernel: socket.socket) -> Iterator[str]:
    for row in send_request(kernel, _GET_RULE, DUMP, _ALL_ROUTES):
        yield f"routing rule {_read_number(row[_ROUTE_HEADER.size :], _RULE_PRIORITY)}"


def _read_number(attributes: bytes, kind: int) -> int:
    return int.from_bytes(find_attribute(attributes, kind), sys.byteorder)


def _read_address(attributes: bytes, kind: int) -> str:
    return socket.inet_ntoa(find_attribute(attributes, kind) or bytes(4))

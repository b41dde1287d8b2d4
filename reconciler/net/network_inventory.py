"""List a node's own links, addresses, routes and nftables tables, without starting a program.

Every function blocks, and raises OSError or `NetworkSetupError`.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple

from reconciler.net import netlink
from reconciler.net.netlink import DUMP, find_attribute, pack_attribute, send_request
from reconciler.net.netns import NodeNetworkLayout

# From linux/netlink.h, linux/rtnetlink.h, linux/if_link.h and linux/netfilter/nf_tables.h.
_SOL_NETLINK, _FILTER_DUMPS = 270, 12
_GET_LINK, _GET_ADDRESS, _GET_ROUTE, _GET_TABLE = 18, 22, 26, 0x0A01
_LINK_NAME, _LINK_MASTER, _LINK_UP = 3, 10, 0x1
_ADDRESS_LOCAL, _ROUTE_DESTINATION, _ROUTE_LINK, _ROUTE_GATEWAY, _TABLE_NAME = 2, 1, 4, 5, 1
_LINK_HEADER = struct.Struct("=4xiI4x")  # ifinfomsg: index, flags
_ADDRESS_HEADER = struct.Struct("=B3xI")  # ifaddrmsg: family, link index
_ROUTE_HEADER = struct.Struct("=B6xB4x")  # rtmsg: family, type
_UNREACHABLE_ROUTE = 7
_TABLE_HEADER = bytes(4)  # nfgenmsg


class _Link(NamedTuple):
    number: int
    name: str
    is_up: bool
    has_bridge: bool


def list_network_parts(layout: NodeNetworkLayout) -> set[str]:
    """Describe each part of `ensure_node_network` that is in place on a machine."""
    with (
        socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as machine,
        netlink.open_netlink_socket(layout.node_netns_path, socket.NETLINK_ROUTE) as node,
    ):
        for kernel in (machine, node):
            kernel.setsockopt(_SOL_NETLINK, _FILTER_DUMPS, 1)
        node_links = _list_links(node)
        parts = {
            *_describe_links(machine, _list_links(machine), layout.uplink_interface_name),
            *_describe_links(node, node_links, "lo", "uplink", layout.bridge_name),
            *_describe_routes(node, _ROUTE_HEADER.pack(socket.AF_INET, _UNREACHABLE_ROUTE)),
        }
    if not _select_detached(layout, node_links):
        parts.add("links of containers")
    return parts


def list_detached_container_links(layout: NodeNetworkLayout) -> list[str]:
    """Return the node's links to containers that are down, or not on the bridge."""
    with netlink.open_netlink_socket(layout.node_netns_path, socket.NETLINK_ROUTE) as node:
        return _select_detached(layout, _list_links(node))


def list_node_tables(layout: NodeNetworkLayout) -> set[tuple[int, bytes]]:
    """Return the family and name of each nftables table in the node's namespace."""
    with netlink.open_netlink_socket(layout.node_netns_path, netlink.NETLINK_NETFILTER) as node:
        tables = send_request(node, _GET_TABLE, DUMP, _TABLE_HEADER)
    return {(row[0], find_attribute(row[len(_TABLE_HEADER) :], _TABLE_NAME)) for row in tables}


def _select_detached(layout: NodeNetworkLayout, links: list[_Link]) -> list[str]:
    return [
        link.name
        for link in links
        if link.name.startswith(f"v{layout.tag}") and not (link.is_up and link.has_bridge)
    ]


def _list_links(kernel: socket.socket) -> list[_Link]:
    links = []
    for row in send_request(kernel, _GET_LINK, DUMP, _LINK_HEADER.pack(0, 0)):
        (number, flags), attributes = _LINK_HEADER.unpack_from(row), row[_LINK_HEADER.size :]
        name = find_attribute(attributes, _LINK_NAME)[:-1].decode(errors="replace")
        has_bridge = bool(find_attribute(attributes, _LINK_MASTER))
        links.append(_Link(number, name, bool(flags & _LINK_UP), has_bridge))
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
        query = _ROUTE_HEADER.pack(socket.AF_INET, 0) + pack_attribute(_ROUTE_LINK, link.number)
        yield from (f"{route} on {link.name}" for route in _describe_routes(kernel, query))


def _describe_routes(kernel: socket.socket, query: bytes) -> Iterator[str]:
    for row in send_request(kernel, _GET_ROUTE, DUMP, query):
        prefix_length, attributes = row[1], row[_ROUTE_HEADER.size :]
        destination = _read_address(attributes, _ROUTE_DESTINATION)
        yield f"route {destination}/{prefix_length} via {_read_address(attributes, _ROUTE_GATEWAY)}"


def _read_address(attributes: bytes, kind: int) -> str:
    return socket.inet_ntoa(find_attribute(attributes, kind) or bytes(4))

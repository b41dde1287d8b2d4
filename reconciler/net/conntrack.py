"""Delete UDP flows from the kernel's connection tracking table, through ctnetlink.

Using netlink directly avoids a dependency on the `conntrack` program, and a process for each call.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable

from reconciler.net import netlink
from reconciler.net.netlink import find_attribute, pack_attribute, pack_nested

# From linux/netfilter/nfnetlink_conntrack.h.
_CT_GET, _CT_DELETE = 0x101, 0x102
_TUPLE_ORIGINAL, _TUPLE_REPLY, _FILTER = 1, 2, 25
_TUPLE_IP, _TUPLE_PROTOCOL = 1, 2
_IP_SOURCE, _IP_DESTINATION = 1, 2
_PROTOCOL_NUMBER = 1
_FILTER_ORIGINAL_FLAGS, _FILTER_BY_PROTOCOL = 1, 1 << 3
_IPV4_HEADER = bytes([socket.AF_INET, 0, 0, 0])  # nfgenmsg
_UDP = bytes([socket.IPPROTO_UDP])


def delete_udp_flows(netns_path: str, is_stale: Callable[[str, str], bool]) -> None:
    """Delete stale UDP flows from the connection tracking table of a network namespace.

    A flow is deleted if `is_stale(destination, actual_destination)` is true. The two addresses
    differ if the flow is translated.

    Blocks. Raises OSError or `NetworkSetupError`.
    """
    # Kernels before 5.8 ignore the filter, so the protocol is checked again below.
    only_udp = pack_nested(
        _TUPLE_ORIGINAL, pack_nested(_TUPLE_PROTOCOL, pack_attribute(_PROTOCOL_NUMBER, _UDP))
    ) + pack_nested(_FILTER, pack_attribute(_FILTER_ORIGINAL_FLAGS, _FILTER_BY_PROTOCOL))
    with netlink.open_netlink_socket(netns_path, netlink.NETLINK_NETFILTER) as kernel:
        kernel.send(netlink.pack_message(_CT_GET, netlink.DUMP, _IPV4_HEADER + only_udp))
        stale = []
        for payload in netlink.read_response(kernel):
            flow = payload[len(_IPV4_HEADER) :]
            original = find_attribute(flow, _TUPLE_ORIGINAL)
            if find_attribute(original, _TUPLE_PROTOCOL, _PROTOCOL_NUMBER) == _UDP and is_stale(
                socket.inet_ntoa(find_attribute(original, _TUPLE_IP, _IP_DESTINATION)),
                socket.inet_ntoa(find_attribute(flow, _TUPLE_REPLY, _TUPLE_IP, _IP_SOURCE)),
            ):
                stale.append(original)
        for original in stale:
            selector = pack_nested(_TUPLE_ORIGINAL, original)
            with contextlib.suppress(FileNotFoundError):  # a flow may expire before it is deleted
                netlink.send_request(kernel, _CT_DELETE, 0, _IPV4_HEADER + selector)

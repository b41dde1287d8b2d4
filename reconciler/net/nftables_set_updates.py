"""Change the elements of existing nftables sets and maps in one transaction, through netlink."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator, Mapping, Sequence
from itertools import batched

from reconciler.net import netlink
from reconciler.net.netlink import pack_attribute, pack_message, pack_nested
from reconciler.net.nftables import record_own_transaction

type SetElements = Mapping[bytes, bytes | str | None]
"""The elements of a set or map by key, in the kernel's encoding. A value is data, the name of a
chain to go to, or None in a set.
"""

_MAX_ELEMENTS_PER_MESSAGE = 500
"""An attribute holds at most 64 KiB."""

# From linux/netfilter/nfnetlink.h and linux/netfilter/nf_tables.h.
_BATCH_BEGIN = 16
_BATCH_END = 17
_NFTABLES = 10
_NEW_ELEMENTS = _NFTABLES << 8 | 12
_DELETE_ELEMENTS = _NFTABLES << 8 | 14
_LIST_TABLE = 1
_LIST_SET = 2
_LIST_ELEMENTS = 3
_LIST_ITEM = 1
_ELEMENT_KEY = 1
_ELEMENT_DATA = 2
_DATA_VALUE = 1
_DATA_VERDICT = 2
_VERDICT_CODE = 1
_VERDICT_CHAIN = 2
_GOTO = struct.pack("!i", -4)
_BATCH_HEADER = struct.pack("!BBH", socket.AF_UNSPEC, 0, _NFTABLES)  # nfgenmsg
_FAMILY_HEADERS = {
    "ip": struct.pack("!BBH", socket.AF_INET, 0, 0),
    "bridge": struct.pack("!BBH", socket.AF_BRIDGE, 0, 0),
}


def update_set_elements(
    netns_path: str,
    table: str,
    current: Mapping[str, SetElements],
    desired: Mapping[str, SetElements],
    *,
    families: Sequence[str] = ("ip",),
) -> None:
    """Change the named sets and maps from `current` to `desired`, in the table of that name in each
    family. Blocks.

    Raises `NetworkSetupError`, or OSError if the kernel rejects the transaction, as it does if the
    table or a chain is missing or the change is too large for one message.
    """
    requests = []
    for name, elements in desired.items():
        existing = current[name]
        removed = [_pack_element(key, None) for key, _ in existing.items() - elements.items()]
        added = [_pack_element(*element) for element in elements.items() - existing.items()]
        requests += [(_DELETE_ELEMENTS, 0, body) for body in _pack_lists(table, name, removed)]
        requests += [(_NEW_ELEMENTS, netlink.CREATE, b) for b in _pack_lists(table, name, added)]
    if requests:
        _send_transaction(
            netns_path,
            [
                (kind, flags, _FAMILY_HEADERS[family] + body)
                for family in families
                for kind, flags, body in requests
            ],
        )


def _send_transaction(netns_path: str, requests: Sequence[tuple[int, int, bytes]]) -> None:
    """Apply nftables requests, each a type, flags and a body, atomically. Blocks."""
    batch = (
        pack_message(_BATCH_BEGIN, 0, _BATCH_HEADER),
        *(pack_message(kind, flags | netlink.ACK, body) for kind, flags, body in requests),
        pack_message(_BATCH_END, 0, _BATCH_HEADER),
    )
    with (
        record_own_transaction(netns_path),
        netlink.open_netlink_socket(netns_path, netlink.NETLINK_NETFILTER) as kernel,
    ):
        kernel.send(b"".join(batch))
        for _ in requests:  # a failed commit is reported before the acknowledgements
            list(netlink.read_response(kernel))


def _pack_element(key: bytes, value: bytes | str | None) -> bytes:
    attributes = [pack_nested(_ELEMENT_KEY, pack_attribute(_DATA_VALUE, key))]
    if isinstance(value, str):
        verdict = pack_attribute(_VERDICT_CODE, _GOTO), pack_attribute(_VERDICT_CHAIN, value)
        attributes.append(pack_nested(_ELEMENT_DATA, pack_nested(_DATA_VERDICT, *verdict)))
    elif value is not None:
        attributes.append(pack_nested(_ELEMENT_DATA, pack_attribute(_DATA_VALUE, value)))
    return pack_nested(_LIST_ITEM, *attributes)


def _pack_lists(table: str, name: str, elements: list[bytes]) -> Iterator[bytes]:
    """Yield the attributes of the messages that list `elements`. Yields none for no elements,
    because deleting an empty list would flush the set.
    """
    for batch in batched(elements, _MAX_ELEMENTS_PER_MESSAGE, strict=False):
        yield (
            pack_attribute(_LIST_TABLE, table)
            + pack_attribute(_LIST_SET, name)
            + pack_nested(_LIST_ELEMENTS, *batch)
        )

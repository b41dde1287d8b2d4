"""Mark the packets that a bridge passes to the node with the index of the port they came from.

The rule is `meta mark set iif`. It is sent through netlink, because `nft` 1.0.6 rejects it for its
data types. `nft list ruleset` shows it.
"""

from __future__ import annotations

import socket
import struct

from reconciler.net.netlink import CREATE, pack_attribute, pack_nested
from reconciler.net.nftables_set_updates import NFTABLES, send_transaction

# From linux/netfilter/nf_tables.h and linux/netfilter_bridge.h.
_NEW_TABLE, _NEW_CHAIN, _NEW_RULE, _DELETE_RULES = (NFTABLES << 8 | kind for kind in (0, 3, 6, 8))
_TABLE_NAME, _CHAIN_NAME, _CHAIN_HOOK, _RULE_CHAIN, _RULE_EXPRESSIONS = 1, 3, 4, 2, 4
_HOOK_NUMBER, _HOOK_PRIORITY, _INPUT_HOOK = 1, 2, 1
_LIST_ITEM, _EXPRESSION_NAME, _EXPRESSION_DATA = 1, 1, 2
_META_LOAD_INTO, _META_KEY, _META_SET_FROM, _MARK, _INPUT_INTERFACE, _REGISTER = 1, 2, 3, 3, 4, 1
_BRIDGE_HEADER = struct.pack("!BBH", socket.AF_BRIDGE, 0, 0)  # nfgenmsg


def ensure_interface_mark_rule(netns_path: str, table: str) -> None:
    """Create a `bridge` table with only this rule. Blocks, and raises OSError or
    `NetworkSetupError`.
    """
    in_table = _BRIDGE_HEADER + pack_attribute(_TABLE_NAME, table)
    in_chain = in_table + pack_attribute(_RULE_CHAIN, "input")
    hook = pack_nested(
        _CHAIN_HOOK, _pack_number(_HOOK_NUMBER, _INPUT_HOOK), _pack_number(_HOOK_PRIORITY, 0)
    )
    expressions = _pack_meta(_INPUT_INTERFACE, _META_LOAD_INTO), _pack_meta(_MARK, _META_SET_FROM)
    send_transaction(
        netns_path,
        (
            (_NEW_TABLE, CREATE, in_table),
            (_NEW_CHAIN, CREATE, in_table + pack_attribute(_CHAIN_NAME, "input") + hook),
            (_DELETE_RULES, 0, in_chain),
            (_NEW_RULE, CREATE, in_chain + pack_nested(_RULE_EXPRESSIONS, *expressions)),
        ),
    )


def _pack_number(kind: int, value: int) -> bytes:
    return pack_attribute(kind, value.to_bytes(4))


def _pack_meta(key: int, operation: int) -> bytes:
    data = _pack_number(_META_KEY, key), _pack_number(operation, _REGISTER)
    return pack_nested(
        _LIST_ITEM, pack_attribute(_EXPRESSION_NAME, "meta"), pack_nested(_EXPRESSION_DATA, *data)
    )

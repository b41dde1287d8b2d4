"""Read this machine's firewall rules, and wait for them to change."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import socket
from pathlib import Path
from typing import NamedTuple

from reconciler.net import netlink
from reconciler.net.netns import NetworkSetupError, run_network_command

IPTABLES_TABLES = ("filter", "mangle", "security")
"""The tables of iptables that can drop forwarded or inbound packets."""
QUIET_PERIOD_S, MAX_QUIET_PERIODS = 0.5, 10
"""A reload is a series of changes. The rules are read when it pauses, or after five seconds."""

_PROGRAMS = {"ip": "iptables", "ip6": "ip6tables"}

# From linux/netfilter/nfnetlink.h and linux/netfilter/nf_tables.h.
_NFTABLES_GROUP = 1 << 7 - 1
_NEW_TABLE = 0
_DELETE_TABLE = 2
_NEW_CHAIN = 3
_DELETE_CHAIN = 5
_NEW_RULE = 6
_DELETE_RULE = 8
_RULE_CHANGES = (_NEW_TABLE, _DELETE_TABLE, _NEW_CHAIN, _DELETE_CHAIN, _NEW_RULE, _DELETE_RULE)


class FirewallDump(NamedTuple):
    """The output of `nft -j list ruleset`, and of `PROGRAM-save` for each iptables program that has
    tables, such as `iptables-nft` or `ip6tables-legacy`.
    """

    ruleset: str
    iptables: dict[str, str]

    def for_family(self, family: str) -> tuple[str, str]:
        """Return the nftables ruleset, and the iptables rules of the family "ip" or "ip6"."""
        prefix = f"{_PROGRAMS[family]}-"
        return self.ruleset, "".join(
            rules for program, rules in self.iptables.items() if program.startswith(prefix)
        )

    def list_nft_tables(self) -> set[str]:
        """Return the nftables tables, such as "inet firewalld"."""
        rows = json.loads(self.ruleset or "{}").get("nftables", ())
        return {
            f"{row['table']['family']} {row['table']['name']}" for row in rows if "table" in row
        }


async def dump_firewall(*, with_ipv6: bool = False) -> FirewallDump:
    """Read the rules of nftables and of both iptables back ends. Raises `NetworkSetupError`."""
    dump = FirewallDump(await run_network_command("nft", "-j", "list", "ruleset"), {})
    tables = dump.list_nft_tables()
    for family in ("ip", "ip6") if with_ipv6 else ("ip",):
        for back_end, has_tables in (
            ("nft", any(f"{family} {name}" in tables for name in IPTABLES_TABLES)),
            ("legacy", has_legacy_tables(family)),
        ):
            program = f"{_PROGRAMS[family]}-{back_end}"
            if not has_tables or not shutil.which(f"{program}-save"):
                continue
            try:
                rules = await run_network_command(f"{program}-save")
            except NetworkSetupError as error:
                if "incompatible" not in error.what:
                    raise
                continue
            # A table that was written with nft is incompatible, even if iptables uses its name.
            if "is incompatible, use 'nft' tool" not in rules:
                dump.iptables[program] = rules
    return dump


def has_legacy_tables(family: str) -> bool:
    """Return True if legacy iptables has tables. Running it would load its kernel modules."""
    with contextlib.suppress(OSError):
        return bool(Path(f"/proc/thread-self/net/{family}_tables_names").read_text())
    return False


class FirewallChangeListener:
    """Receives the kernel's notifications of nftables changes, which include those of iptables-nft.

    It ignores set elements, which programs such as fail2ban change all the time. Legacy iptables
    has no notifications.
    """

    def __init__(self) -> None:
        self._changed = asyncio.Event()
        self._socket = socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, netlink.NETLINK_NETFILTER
        )
        try:
            self._socket.bind((0, _NFTABLES_GROUP))
        except OSError:
            self._socket.close()
            raise
        asyncio.get_running_loop().add_reader(self._socket, self._receive)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    async def wait_for_change(self, timeout_s: float) -> bool:
        """Wait until the rules have changed and settled. Return False on timeout."""
        if not await self._wait_for_notification(timeout_s):
            return False
        for _ in range(MAX_QUIET_PERIODS):
            await asyncio.sleep(QUIET_PERIOD_S)
            if not self._changed.is_set():
                break
            self._changed.clear()
        return True

    async def _wait_for_notification(self, timeout_s: float) -> bool:
        try:
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        except TimeoutError:
            return False
        self._changed.clear()
        return True

    def _receive(self) -> None:
        try:
            data = self._socket.recv(1 << 16)
        except BlockingIOError:
            return
        except OSError:  # the buffer overflowed, so notifications were lost
            self._changed.set()
            return
        if any(kind & 0xFF in _RULE_CHANGES for kind, _ in netlink.split_messages(data)):
            self._changed.set()

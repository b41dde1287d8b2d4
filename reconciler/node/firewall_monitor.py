"""Keep a running node's rules in the machine's firewall, and report the traffic that it drops."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

import structlog

from reconciler.errors import MillError
from reconciler.executor.rpc.messages import MachineFault
from reconciler.net.firewall_dump import (
    FirewallChangeListener,
    FirewallDump,
    dump_firewall,
    has_legacy_tables,
)
from reconciler.net.firewall_ports import load_opened_ports
from reconciler.net.firewall_rules import AllowedTraffic, ensure_firewall_rules
from reconciler.net.netns import NodeNetworkLayout, write_sysctl
from reconciler.node.diagnostics import diagnose_firewall, find_default_route_device
from reconciler.util.aligned_timers import time_to_next_tick_s

log = structlog.get_logger()

POLL_INTERVAL_S = 10.0
"""How often to look for changes without a notification: legacy iptables and the default route."""


class FirewallMonitor:
    """Restores mill's rules whenever the machine's firewall changes.

    `faults` holds the traffic that is still dropped, and `on_change` is called if it changes.
    `restore_own_table` is called after every change, which may be `nft flush ruleset`. While
    nothing changes, the monitor runs no program, unless the machine uses legacy iptables.
    """

    def __init__(
        self,
        layout: NodeNetworkLayout,
        data_dir: Path,
        on_change: Callable[[], None],
        restore_own_table: Callable[[], None],
    ) -> None:
        self._layout = layout
        self._data_dir = data_dir
        self._on_change = on_change
        self._restore_own_table = restore_own_table
        self._error = ""
        self.faults: tuple[MachineFault, ...] = ()

    async def run(self) -> None:
        with contextlib.closing(FirewallChangeListener()) as listener:
            checked_device = ""
            has_changed = True
            while True:
                if has_changed:
                    self._restore_own_table()
                device = find_default_route_device()
                if (
                    has_changed
                    or self._error
                    or device != checked_device
                    or any(map(has_legacy_tables, ("ip", "ip6")))
                ):
                    await self._check()
                    checked_device = device
                has_changed = await listener.wait_for_change(time_to_next_tick_s(POLL_INTERVAL_S))

    async def _check(self) -> None:
        errors: list[Exception] = []
        try:
            dump = await self._restore_rules(errors)
            faults = tuple(await diagnose_firewall(dump, self._layout.uplink_interface_name))
        except (MillError, OSError, ValueError) as error:  # ValueError: unparsable output
            errors.append(error)
            faults = self.faults
        reason = "; ".join(map(str, errors))
        if reason and reason != self._error:
            log.warning("firewall_not_updated", reason=reason)
        self._error = reason
        if faults != self.faults:
            self.faults = faults
            self._on_change()

    async def _restore_rules(self, errors: list[Exception]) -> FirewallDump:
        """Restore mill's rules and return the resulting firewall. Failures that do not prevent a
        diagnosis are added to `errors`.
        """
        layout = self._layout
        allowed = AllowedTraffic(layout.nftables_table_name, layout.uplink_interface_name)
        try:
            allowed = allowed._replace(ports=load_opened_ports(self._data_dir).kept_ranges)
        except MillError as error:
            errors.append(error)
        dump = await dump_firewall(with_ipv6=bool(allowed.ports))
        try:
            if await ensure_firewall_rules(dump, allowed):
                log.info("firewall_rules_updated")
                dump = await dump_firewall()
            # Docker loads br_netfilter, which enables this in every existing namespace.
            await asyncio.to_thread(
                write_sysctl, layout.node_netns, "net/bridge/bridge-nf-call-iptables", 0
            )
        except MillError as error:
            errors.append(error)
        return dump

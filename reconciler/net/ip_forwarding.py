"""Enable IPv4 forwarding for containers without making the machine a router.

Replies to containers arrive on the public link, so the kernel must forward on every link. If mill
is the one to enable that, it drops what would pass from one of the machine's networks to another.
Connections that Docker, libvirt or a VPN start on their own links pass, as do ports published by
DNAT.

The record that mill enabled forwarding is the `tag` setting of the links that existed then
(ip-sysctl.rst). Unlike a file, it ends together with the setting: at a reboot.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from reconciler.net.netns import query_iproute2_json

IP_FORWARD_PATH = Path("/proc/sys/net/ipv4/ip_forward")
SYSCTL_CONFIG_DIR = Path("/etc")
_TAG = "77"
_HARDWARE_KINDS = ("", "bond", "team", "vlan", "macvlan", "ipvlan")
_SOFTWARE_KINDS = ("bridge", "tun", "wireguard")
"""The kinds of links that Docker, libvirt and VPNs create."""
_SYSCTL_SETTING_RE = re.compile(r"^\s*-?net[./]ipv4[./]ip_forward\s*=\s*(\d)", re.MULTILINE)


class _LinkInfo(msgspec.Struct, frozen=True):
    info_kind: str = ""


class _Address(msgspec.Struct, frozen=True):
    family: str = ""
    local: str = ""


class _Link(msgspec.Struct, frozen=True):
    ifindex: int = 0
    ifname: str = ""
    master: str = ""
    linkinfo: _LinkInfo = _LinkInfo()
    addr_info: tuple[_Address, ...] = ()

    @property
    def kind(self) -> str:
        return self.linkinfo.info_kind


class _Route(msgspec.Struct, frozen=True):
    dev: str = ""


def ensure_ip_forwarding(setting: Path = IP_FORWARD_PATH) -> bool:
    """Enable IP forwarding, which containers need. Return True if it was disabled."""
    if setting.read_text().strip() != "0":
        return False
    tag_links_if_forwarding_is_disabled(setting)
    setting.write_text("1")
    return True


def tag_links_if_forwarding_is_disabled(setting: Path = IP_FORWARD_PATH) -> None:
    """Record that nothing is forwarded between today's links, unless that is already recorded."""
    if setting.read_text().strip() == "0" and not _is_tagged("lo"):
        for path in setting.parent.glob("conf/*/tag"):
            if path.parent.name not in ("all", "default"):
                with suppress(FileNotFoundError):  # the link is gone
                    path.write_text(_TAG)


async def build_forwarding_guard_rules(uplink: str, advertised_address: str) -> list[str]:
    """Return the rules of a forward chain that keep the machine's networks apart."""
    if not _is_forwarding_only_for_mill():
        return []
    links = await _query_links()
    routes = await query_iproute2_json(_Route, "ip", None, "-4", "route", "show", "default")
    routed = [link for link in _select_routed_links(links) if link.ifname != uplink]
    sources = [
        link
        for link in routed
        if _is_hardware(link, links)
        or link.ifname in (route.dev for route in routes)
        or (
            link.kind not in _SOFTWARE_KINDS
            and any(address.local == advertised_address for address in link.addr_info)
        )
    ]
    targets = {link.ifindex for link in sources} | {
        link.ifindex for link in routed if link.kind != "bridge" and _is_tagged(link.ifname)
    }
    return [
        f"iif {source.ifindex} oif {{ {', '.join(map(str, sorted(others)))} }} "
        "ct state != { established, related } ct status & dnat == 0 drop"
        for source in sources
        # With br_netfilter, frames that only cross a bridge pass this chain too.
        if (others := targets - ({source.ifindex} if source.kind == "bridge" else set()))
    ]


async def disable_forwarding_if_unused() -> None:
    """Disable forwarding if mill enabled it, and no link suggests that other software needs it."""
    if not _is_forwarding_only_for_mill():
        return
    links = await _query_links()
    if all(
        _is_hardware(link, links) or (link.kind not in _SOFTWARE_KINDS and _is_tagged(link.ifname))
        for link in _select_routed_links(links)
    ):
        _disable_forwarding()


def _disable_forwarding() -> None:
    for path in (IP_FORWARD_PATH, *IP_FORWARD_PATH.parent.glob("conf/*/tag")):
        path.write_text("0")


async def _query_links() -> Sequence[_Link]:
    return await query_iproute2_json(_Link, "ip", None, "addr", "show")


def _select_routed_links(links: Sequence[_Link]) -> list[_Link]:
    return [
        link
        for link in links
        if link.ifname != "lo" and any(address.family == "inet" for address in link.addr_info)
    ]


def _is_hardware(link: _Link, links: Sequence[_Link]) -> bool:
    """Return whether a link is a network card, or is built on one."""
    ports = [port for port in links if port.master == link.ifname]
    return any(device.kind in _HARDWARE_KINDS for device in (link, *ports))


def _is_tagged(link: str) -> bool:
    try:
        return (IP_FORWARD_PATH.parent / "conf" / link / "tag").read_text().strip() == _TAG
    except FileNotFoundError:
        return False


def _is_forwarding_only_for_mill() -> bool:
    """Return whether mill enabled forwarding, and the machine's settings do not ask for it."""
    if not _is_tagged("lo"):
        return False
    values = []
    for path in (
        *sorted(SYSCTL_CONFIG_DIR.glob("sysctl.d/*.conf")),
        SYSCTL_CONFIG_DIR / "sysctl.conf",
    ):
        with suppress(OSError):
            values += _SYSCTL_SETTING_RE.findall(path.read_text(errors="replace"))
    return values[-1:] != ["1"]

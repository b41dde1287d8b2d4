"""Detect host firewall rules that block container traffic or tunnel ports."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

from reconciler.net import netns as namespace
from reconciler.net.firewall import (
    BlockingFirewall,
    dump_rules,
    evaluate_rules_for_forwarded_traffic,
    find_firewall_blocking_inbound_ports,
)

pytestmark = [
    pytest.mark.containers,
    pytest.mark.skipif(not shutil.which("iptables-restore"), reason="needs iptables"),
]

UFW = """\
*filter
:FORWARD DROP [0:0]
:ufw-before-forward - [0:0]
:ufw-after-logging-forward - [0:0]
:ufw-user-forward - [0:0]
-A FORWARD -j ufw-before-forward
-A FORWARD -j ufw-after-logging-forward
-A ufw-after-logging-forward -m limit --limit 3/min --limit-burst 10 -j LOG
-A ufw-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-forward -p icmp -m icmp --icmp-type 8 -j ACCEPT
-A ufw-before-forward -j ufw-user-forward
COMMIT
"""
"""The forwarding rules that `ufw enable` creates in ufw 0.36.2."""
DOCKER = """\
*filter
:FORWARD DROP [0:0]
:DOCKER-USER - [0:0]
:DOCKER-FORWARD - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-FORWARD
-A DOCKER-FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A DOCKER-FORWARD -i docker0 -j ACCEPT
COMMIT
"""
FIREWALLD = """\
table inet firewalld {
  chain filter_FORWARD {
    type filter hook forward priority filter + 10; policy accept;
    ct state { established, related } accept
    ct status dnat accept
    iifname "lo" accept
    ct state invalid drop
    ip6 daddr { ::/96, 2002::/24 } reject with icmpv6 addr-unreachable
    jump filter_FORWARD_ZONES
    reject with icmpx admin-prohibited
  }
  chain filter_FORWARD_ZONES {
    ADDED
    goto filter_FWD_public
  }
  chain filter_FWD_public { meta l4proto { icmp, ipv6-icmp } accept; }
  chain filter_FWD_trusted { accept; }
}
"""
"""The forwarding rules of firewalld 1.3.3."""
CUSTOM_FORWARD = """\
table inet own {
  chain passing { type filter hook forward priority 0; policy drop; RULE; }
}
"""
UFW_INPUT = """\
*filter
:INPUT DROP [0:0]
:ufw-after-input - [0:0]
:ufw-before-input - [0:0]
:ufw-not-local - [0:0]
:ufw-skip-to-policy-input - [0:0]
:ufw-user-input - [0:0]
-A INPUT -j ufw-before-input
-A INPUT -j ufw-after-input
-A ufw-after-input -p udp -m udp --dport 137 -j ufw-skip-to-policy-input
-A ufw-after-input -m addrtype --dst-type BROADCAST -j ufw-skip-to-policy-input
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -m conntrack --ctstate INVALID -j DROP
-A ufw-before-input -p udp -m udp --sport 67 --dport 68 -j ACCEPT
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -d 224.0.0.251/32 -p udp -m udp --dport 5353 -j ACCEPT
-A ufw-before-input -j ufw-user-input
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -m limit --limit 3/min --limit-burst 10 -j LOG
-A ufw-not-local -j DROP
-A ufw-skip-to-policy-input -j DROP
-A ufw-user-input -p tcp -m tcp --dport 22 -j ACCEPT
COMMIT
"""
FIREWALLD_INPUT = """\
table inet firewalld {
  chain filter_INPUT {
    type filter hook input priority filter + 10; policy accept;
    ct state { established, related } accept
    ct status dnat accept
    iifname "lo" accept
    ct state invalid drop
    jump filter_INPUT_ZONES
    reject with icmpx admin-prohibited
  }
  chain filter_INPUT_ZONES { goto filter_IN_public; }
  chain filter_IN_public {
    jump filter_IN_public_allow
    meta l4proto { icmp, ipv6-icmp } accept
  }
  chain filter_IN_public_allow {
    tcp dport 22 accept
    ip6 daddr fe80::/64 udp dport 546 accept
    ADDED
  }
}
"""
TRUSTED_ZONE_RULE = 'iifname "mmillup" goto filter_FWD_trusted'


@pytest.fixture
def machine() -> Iterator[str]:
    name = f"mill-test-fw-{os.getpid()}"
    namespace.create_namespace(name)
    yield name
    namespace.remove_namespace(namespace.namespace_path(name))


def find_forwarding_blocker(machine: str, program: str, rules: str) -> BlockingFirewall | None:
    """Load the rules and return the firewall that drops outbound container traffic, if any."""

    async def evaluate() -> BlockingFirewall | None:
        return evaluate_rules_for_forwarded_traffic(*await dump_rules(), "mmillup", "eth0")

    return run_with_rules(machine, program, rules, evaluate)


def find_tunnel_blocker(machine: str, program: str, rules: str) -> BlockingFirewall | None:
    """Load the rules and return the firewall that blocks the tunnel ports, if any."""
    return run_with_rules(
        machine,
        program,
        rules,
        lambda: find_firewall_blocking_inbound_ports(
            "eth0", "192.0.2.1", "192.0.2.2", [("udp", range(4403, 4405))]
        ),
    )


def run_with_rules(
    machine: str,
    program: str,
    rules: str,
    check: Callable[[], Coroutine[Any, Any, BlockingFirewall | None]],
) -> BlockingFirewall | None:
    path = Path(namespace.namespace_path(machine))
    argv = ["nft", "-f", "-"] if program == "nft" else ["iptables-restore"]
    subprocess.run(["ip", "netns", "exec", machine, *argv], input=rules, text=True, check=True)
    return namespace.run_in_namespace(path, lambda: asyncio.run(check()))


@pytest.mark.parametrize(
    ("program", "rules", "firewall_name", "fix_command"),
    [
        ("iptables", UFW, "ufw", "ufw route allow in on mmillup"),
        (
            "iptables",
            DOCKER,
            "Docker's firewall",
            "iptables -I DOCKER-USER -i mmillup -j ACCEPT && "
            "iptables -I DOCKER-USER -o mmillup -j ACCEPT",
        ),
        (
            "nft",
            FIREWALLD.replace("ADDED", ""),
            "firewalld",
            "firewall-cmd --zone=trusted "
            "--add-interface=mmillup && firewall-cmd --permanent --zone=trusted "
            "--add-interface=mmillup",
        ),
        (
            "nft",
            CUSTOM_FORWARD.replace("RULE", "tcp dport 22 accept"),
            "chain passing of nftables' table inet own",
            "nft insert rule inet own passing iifname mmillup accept && "
            "nft insert rule inet own passing oifname mmillup accept",
        ),
    ],
)
def test_firewall_blocking_containers_is_reported_with_fix_command(
    machine: str, program: str, rules: str, firewall_name: str, fix_command: str
) -> None:
    assert find_forwarding_blocker(machine, program, rules) == BlockingFirewall(
        firewall_name, fix_command
    )
    if firewall_name.startswith(("Docker", "chain")):  # the suggested command runs and fixes it
        subprocess.run(["ip", "netns", "exec", machine, "sh", "-c", fix_command], check=True)
        assert find_forwarding_blocker(machine, "nft", "") is None


@pytest.mark.parametrize(
    ("program", "rules"),
    [
        ("nft", ""),
        ("iptables", UFW.replace("COMMIT", "-A ufw-user-forward -i mmillup -j ACCEPT\nCOMMIT")),
        ("nft", FIREWALLD.replace("ADDED", TRUSTED_ZONE_RULE)),
        (
            "nft",
            CUSTOM_FORWARD.replace(
                "RULE", "ip saddr 172.16.0.0/12 accept; ct state established accept"
            ),
        ),
        (
            "nft",
            CUSTOM_FORWARD.replace("RULE", "meta mark 7 accept"),
        ),  # unknown whether the mark is set
    ],
)
def test_firewall_allowing_containers_is_not_reported(
    machine: str, program: str, rules: str
) -> None:
    assert find_forwarding_blocker(machine, program, rules) is None


CUSTOM_INPUT = CUSTOM_FORWARD.replace("forward", "input").replace("passing", "coming")


@pytest.mark.parametrize(
    ("program", "rules", "firewall_name", "fix_command"),
    [
        ("iptables", UFW_INPUT, "ufw", "ufw allow 4403:4404/udp"),
        (
            "iptables",
            "*filter\n:INPUT DROP [0:0]\n-A INPUT -p udp --dport 4403 -j ACCEPT\nCOMMIT\n",
            "chain INPUT of iptables",
            "iptables -t filter -I INPUT -p udp --dport 4403:4404 -j ACCEPT",
        ),
        (
            "nft",
            FIREWALLD_INPUT.replace("ADDED", ""),
            "firewalld",
            "firewall-cmd --add-port=4403-4404/udp && firewall-cmd --permanent "
            "--add-port=4403-4404/udp",
        ),
        (
            "nft",
            CUSTOM_INPUT.replace("RULE", "udp dport 53 accept; tcp dport 4403-4404 accept"),
            "chain coming of nftables' table inet own",
            "nft insert rule inet own coming udp dport 4403-4404 accept",
        ),
    ],
)
def test_firewall_blocking_tunnel_ports_is_reported_with_fix_command(
    machine: str, program: str, rules: str, firewall_name: str, fix_command: str
) -> None:
    assert find_tunnel_blocker(machine, program, rules) == BlockingFirewall(
        firewall_name, fix_command
    )
    if firewall_name.startswith("chain"):
        subprocess.run(["ip", "netns", "exec", machine, "sh", "-c", fix_command], check=True)
        assert find_tunnel_blocker(machine, "nft", "") is None


@pytest.mark.parametrize(
    ("program", "rules"),
    [
        (
            "iptables",
            UFW_INPUT.replace(
                "COMMIT",
                "-A ufw-user-input -p udp -m multiport --dports 4403:4404 -j ACCEPT\nCOMMIT",
            ),
        ),
        ("nft", FIREWALLD_INPUT.replace("ADDED", "udp dport { 53, 4400-4404 } accept")),
        ("nft", CUSTOM_INPUT.replace("RULE", "ip saddr 192.0.2.0/24 accept")),
        ("nft", CUSTOM_FORWARD.replace("RULE", "")),
    ],
)
def test_firewall_allowing_tunnel_ports_is_not_reported(
    machine: str, program: str, rules: str
) -> None:
    assert find_tunnel_blocker(machine, program, rules) is None

"""mill's rules in other programs' firewalls, tested with packets between namespaces."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from reconciler.net import ip_forwarding, netns
from reconciler.net.firewall_dump import FirewallChangeListener, dump_firewall
from reconciler.net.firewall_ports import PortPlan, open_ports
from reconciler.net.firewall_rules import (
    AllowedTraffic,
    ensure_firewall_rules,
    remove_firewall_rules,
)
from reconciler.net.host_uplink_and_routes import clean_host_namespace, load_host_nft_table
from reconciler.net.netns import NodeNetworkLayout
from reconciler.node.diagnostics import check_firewall, plan_opening_node_ports
from reconciler.node.firewall_monitor import FirewallMonitor
from tests.support.wait import wait_until

pytestmark = [
    pytest.mark.containers,
    pytest.mark.skipif(not shutil.which("iptables-restore"), reason="needs iptables"),
]

TAG = f"f{os.getpid() % 10**7}"
LAYOUT = NodeNetworkLayout(TAG, "node", 1)
UPLINK = LAYOUT.uplink_interface_name
ADDRESSES = {"node": "172.31.78.2", "outside": "203.0.113.2", "docker": "172.17.0.2"}
DOCKER = """iptables-restore <<EOF
*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 -o docker0 -j ACCEPT
-A DOCKER-USER -j RETURN
COMMIT
EOF
"""
"""The chains of Docker 20.10, without the rule that lets its own containers out."""
NFTABLES = """nft -f - <<EOF
table inet own {
  chain in { type filter hook input priority 0; policy drop; meta l4proto ipv6-icmp accept; }
  chain passing { type filter hook forward priority 0; jump last; }
  chain last { counter reject; }
}
EOF
"""
FORWARD_FIREWALLS = {
    "docker": DOCKER,
    "docker-legacy": DOCKER.replace("iptables", "iptables-legacy"),
    "docker-allowlist": f"{DOCKER}iptables -I DOCKER-USER -i eth0 ! -s 192.0.2.2 -j DROP",
    "policy": "iptables -P FORWARD DROP",
    "final-reject": "iptables -A FORWARD -m comment --comment 'the rest' -j REJECT",
    "nftables": NFTABLES,
    "iptables-names-in-nftables": NFTABLES.replace("inet own", "ip filter").replace(
        "passing", "FORWARD"
    ),
}


class Router:
    """A machine between three namespaces: a node's, the outside, and a Docker container's."""

    def __init__(self) -> None:
        self.namespaces = {
            name: f"mill-{TAG}-{name}" for name in ("machine", "outside", "docker")
        } | {"node": LAYOUT.node_netns}

    def shell(self, script: str, name: str = "machine") -> str:
        argv = ["nsenter", f"--net={self._path(name)}", "sh", "-ec", script]
        return subprocess.run(argv, check=True, stdout=subprocess.PIPE, text=True).stdout

    def call[T](self, work: Callable[[], Awaitable[T]]) -> T:
        async def main() -> T:
            return await work()

        return netns.run_in_namespace(self._path("machine"), lambda: asyncio.run(main()))

    def ensure_rules(self) -> bool:
        async def ensure() -> bool:
            allowed = AllowedTraffic(LAYOUT.nftables_table_name, UPLINK)
            return await ensure_firewall_rules(await dump_firewall(), allowed)

        return self.call(ensure)

    def list_rules(self) -> str:
        return self.shell(
            "nft -s list ruleset 2>/dev/null; (iptables-legacy-save; ip6tables-legacy-save) | "
            r"sed '/^#/d; s/\[[0-9:]*\]//'"
        )

    def is_answered(
        self, client: str, server: str, address: str = "", port: int = 7, timeout_s: float = 0.2
    ) -> bool:
        """Return True if a datagram and its reply arrive. The kernel usually forwards them within
        `send`; pass a long timeout if an answer is expected.
        """
        address = address or ADDRESSES[server]
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with self._socket(client, family) as sender, self._socket(server, family) as receiver:
            sender.settimeout(timeout_s)
            receiver.settimeout(timeout_s)
            receiver.bind((address, port))
            sender.sendto(b"?", (address, port))
            try:
                receiver.sendto(*receiver.recvfrom(1))
                return sender.recv(1) == b"?"
            except OSError:
                return False

    def _socket(self, name: str, family: int) -> socket.socket:
        return netns.create_socket_in_namespace(str(self._path(name)), family, socket.SOCK_DGRAM, 0)

    def _path(self, name: str) -> Path:
        return netns.namespace_path(self.namespaces[name])


@pytest.fixture
def router() -> Iterator[Router]:
    router = Router()
    with contextlib.ExitStack() as stack:
        for namespace in router.namespaces.values():
            netns.create_namespace(namespace)
            stack.callback(netns.remove_namespace, netns.namespace_path(namespace))
        for name, link in (("node", UPLINK), ("outside", "eth0"), ("docker", "docker0")):
            gateway = ADDRESSES[name][:-1] + "1"
            router.shell(
                f"ip link add {link} up type veth peer name end netns {router.namespaces[name]}\n"
                f"ip address add {gateway}/24 dev {link}"
            )
            router.shell(
                f"ip address add {ADDRESSES[name]}/24 dev end; ip link set end up\n"
                f"ip route add default via {gateway}",
                name,
            )
        router.shell(
            f"ip route add default via {ADDRESSES['outside']}\n"
            "echo 1 >/proc/sys/net/ipv4/ip_forward"
        )
        yield router


def start_forwarding(router: Router) -> None:
    async def start() -> None:
        ip_forwarding.ensure_ip_forwarding()
        await load_host_nft_table(LAYOUT)

    router.call(start)


@pytest.fixture
def sysctl_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(ip_forwarding, "SYSCTL_CONFIG_DIR", tmp_path)
    return tmp_path / "sysctl.conf"


@pytest.mark.slow
def test_machine_routes_between_its_networks_only_if_it_was_meant_to(
    router: Router, sysctl_file: Path
) -> None:
    """The link to "docker" is a plain one here, like that of a private network."""
    start_forwarding(router)
    assert router.is_answered("outside", "docker", timeout_s=60)
    router.shell("echo 0 >/proc/sys/net/ipv4/ip_forward")
    for _ in range(2):  # the second time is a restart of the agent
        start_forwarding(router)
        assert not router.is_answered("outside", "docker")
    assert router.is_answered("node", "outside", timeout_s=60)
    sysctl_file.write_text("# net.ipv4.ip_forward=0\nnet.ipv4.ip_forward = 1\n")
    start_forwarding(router)
    assert router.is_answered("outside", "docker", timeout_s=60)
    sysctl_file.unlink()
    router.call(lambda: clean_host_namespace(LAYOUT))
    assert not router.is_answered("outside", "docker")


@pytest.mark.usefixtures("sysctl_file")
def test_bridge_of_other_software_keeps_its_traffic_also_after_leaving(router: Router) -> None:
    router.shell(
        "ip link add virbr0 up type bridge; ip address flush docker0\n"
        "ip link set docker0 master virbr0; ip address add 172.17.0.1/24 dev virbr0\n"
        "echo 0 >/proc/sys/net/ipv4/ip_forward"
    )
    start_forwarding(router)
    assert router.is_answered("docker", "outside", timeout_s=60)
    assert router.is_answered("outside", "docker", timeout_s=60)
    router.call(lambda: clean_host_namespace(LAYOUT))
    assert router.is_answered("docker", "outside", timeout_s=60)


@pytest.mark.parametrize("firewall", FORWARD_FIREWALLS)
def test_forwarding_is_opened_only_for_containers_and_closed_again(
    router: Router, firewall: str
) -> None:
    router.shell(FORWARD_FIREWALLS[firewall])
    before = router.list_rules()
    assert not router.is_answered("node", "outside")
    assert "firewall" not in [fault.name for fault in router.call(lambda: check_firewall(UPLINK))]
    assert router.ensure_rules()
    assert router.is_answered("node", "outside", timeout_s=60)
    assert not router.is_answered("outside", "node")
    assert not router.is_answered("docker", "outside")
    if firewall.startswith("docker"):
        assert not router.is_answered("node", "docker"), "an unpublished port"
    assert not router.ensure_rules()
    router.call(lambda: remove_firewall_rules(LAYOUT))
    assert router.list_rules() == before


@pytest.mark.parametrize("chain", ["FORWARD", "DOCKER-USER"])
def test_rule_of_the_administrator_still_blocks_containers_and_is_reported(
    router: Router, chain: str
) -> None:
    router.shell(DOCKER)
    router.ensure_rules()
    position = "-A FORWARD" if chain == "FORWARD" else "-I DOCKER-USER"
    router.shell(f"iptables {position} -d 203.0.113.0/24 -j DROP")
    router.ensure_rules()
    assert not router.is_answered("node", "outside")
    assert [fault.name for fault in router.call(lambda: check_firewall(UPLINK))] == ["firewall"]


def test_firewall_that_accepts_by_default_is_not_changed(router: Router) -> None:
    router.shell(f"{DOCKER}iptables -P FORWARD ACCEPT")
    assert not router.ensure_rules()


def test_monitor_restores_rules_after_a_reload(router: Router, tmp_path: Path) -> None:
    async def reload_twice() -> None:
        lost = asyncio.Event()
        monitor = FirewallMonitor(LAYOUT, tmp_path, lambda: None, lost.set)
        running = asyncio.create_task(monitor.run())
        try:
            for script in (DOCKER, f"nft flush ruleset\n{NFTABLES}"):
                lost.clear()
                router.shell(script)
                await wait_until(lambda: router.is_answered("node", "outside"), "forwarding")
                assert lost.is_set()
        finally:
            running.cancel()
            await asyncio.wait({running})

    router.call(reload_twice)


def test_listener_ignores_set_elements(router: Router) -> None:
    async def listen() -> None:
        router.shell("nft 'add table ip mill-x; add table ip bans'")
        router.shell("nft 'add set ip bans hosts { type ipv4_addr; }'")
        with contextlib.closing(FirewallChangeListener()) as listener:
            router.shell("nft 'add element ip bans hosts { 192.0.2.1 }'")
            assert not await listener.wait_for_change(0.1)
            router.shell("nft delete table ip mill-x")
            assert await listener.wait_for_change(60)

    router.call(listen)


def plan_ports(router: Router, *, is_encrypted: bool = True) -> PortPlan:
    return router.call(lambda: plan_opening_node_ports(LAYOUT, is_encrypted))


@pytest.mark.slow
@pytest.mark.parametrize(
    "firewall",
    [
        NFTABLES,
        "iptables -P INPUT DROP\n"
        "ip6tables -A INPUT -p icmpv6 -j ACCEPT; ip6tables -A INPUT -j DROP",
    ],
    ids=["nftables", "iptables"],
)
def test_opened_ports_accept_both_families_and_return_after_a_reload(
    router: Router, tmp_path: Path, firewall: str
) -> None:
    def is_open(port: int) -> list[bool]:
        return [
            router.is_answered("outside", "machine", address, port)
            for address in ("203.0.113.1", "2001:db8::1")
        ]

    async def restart_agent() -> None:
        running = asyncio.create_task(
            FirewallMonitor(LAYOUT, tmp_path, lambda: None, lambda: None).run()
        )
        try:
            await wait_until(lambda: all(is_open(443)), "open ports")
        finally:
            running.cancel()
            await asyncio.wait({running})

    router.shell(f"ip address add 2001:db8::1/64 dev eth0 nodad; {firewall}")
    router.shell("ip address add 2001:db8::2/64 dev end nodad", "outside")
    before = router.list_rules()
    plan = plan_ports(router)
    assert [(protocol, ports[0], ports[-1]) for protocol, ports in plan.kept] == [
        ("tcp", 80, 80),
        ("tcp", 443, 443),
        ("udp", 443, 443),
        ("tcp", 4400, 4402),
        ("udp", 4403, 4404),
    ]
    router.call(lambda: open_ports(plan, LAYOUT, tmp_path))
    assert not plan_ports(router).describe()
    router.shell(f"nft flush ruleset; {firewall}")
    assert not any(is_open(443))
    router.call(restart_agent)
    assert not any(is_open(4405))
    router.call(lambda: remove_firewall_rules(LAYOUT))
    assert router.list_rules() == before


def test_ports_that_are_limited_or_denied_on_purpose_are_not_opened(router: Router) -> None:
    router.shell(
        "iptables -P INPUT DROP; ip6tables -P INPUT DROP\n"
        "iptables -A INPUT -s 192.0.2.0/24 -p tcp --dport 4400:4402 -j ACCEPT"
    )
    plan = plan_ports(router)
    assert [ports[0] for _, ports in plan.kept] == [80, 443, 443]
    assert [skipped.is_denied for skipped in plan.skipped] == [False]
    router.shell("nft flush ruleset; iptables -A INPUT -p tcp --dport 80 -j DROP")
    plan = plan_ports(router)
    assert not plan.describe()
    assert [skipped.reason for skipped in plan.skipped] == [
        "chain INPUT of iptables has a rule that denies 80/tcp"
    ]


@pytest.mark.slow
def test_doctor_changes_the_firewall_only_after_confirmation(
    router: Router, tmp_path: Path
) -> None:
    router.shell(NFTABLES)
    output = router.shell(
        f"""unshare -m sh -c '
        mount -t tmpfs none /var/lib
        export HOME={tmp_path} PATH={Path(sys.executable).parent}:$PATH
        mill doctor --fix </dev/null; echo "exit $?: $(nft list ruleset | grep -c mill-)"
        echo y | mill doctor --fix; echo "exit $?: $(nft list ruleset | grep -c dport)"
        ' 2>&1"""
    )
    assert 'nft add rule inet own in tcp dport 80 accept comment "mill-mill: 80/tcp"' in output
    assert re.search(r"mill doctor --fix --yes\nexit [1-9]: 0\n", output), output
    assert output.endswith("mill leave closes them again\nexit 0: 5\n")

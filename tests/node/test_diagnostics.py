"""Host checks: the problems that a node detects on its machine, and those that it fixes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from reconciler.edge.listening_sockets import socket_owner_names
from reconciler.executor.rpc.messages import MachineFault, OccupiedPort
from reconciler.net.ip_forwarding import ensure_ip_forwarding
from reconciler.node.diagnostics import PortUsageMonitor, find_port_conflicts, split_unused_ports
from reconciler.node.name_server_check import NameServerMonitor
from tests.support.ports import free_port
from tests.support.wait import wait_until


def test_only_foreign_program_on_ingress_port_is_reported() -> None:
    (fault,) = find_port_conflicts(
        (
            OccupiedPort("tcp", 22, "sshd"),
            OccupiedPort("tcp", 80, "nginx"),
            OccupiedPort("udp", 80, "other"),
            OccupiedPort("tcp", 443, "mill-mill-n1"),
        )
    )
    assert fault.name == "port-tcp-80"
    assert fault.what.startswith("nginx is using tcp port 80")


def test_owner_of_a_socket_may_have_a_name_that_is_cut_within_a_character(tmp_path: Path) -> None:
    program = tmp_path / ("é" * 8)
    program.symlink_to(shutil.which("cat"))
    ours, theirs = socket.socketpair()
    inode = os.fstat(theirs.fileno()).st_ino
    with subprocess.Popen(["cat"], executable=program, stdin=theirs, stdout=theirs), ours:
        theirs.close()
        ours.send(b"x")
        ours.recv(1)
        assert socket_owner_names({inode})[inode].startswith("é" * 7)


def test_owner_of_a_port_is_looked_up_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lookup reads the descriptors of every process on the machine."""
    lookups: Counter[int] = Counter()

    def count_lookups(inodes: set[int]) -> dict[int, str]:
        lookups.update(inodes)
        return socket_owner_names(inodes)

    monkeypatch.setattr("reconciler.node.diagnostics.socket_owner_names", count_lookups)
    monitor = PortUsageMonitor("127.0.0.1", lambda: (), lambda: None)
    with socket.create_server(("127.0.0.1", free_port())) as first:
        monitor.scan()
        with socket.create_server(("127.0.0.1", free_port())) as second:
            monitor.scan()
            assert [lookups[os.fstat(sock.fileno()).st_ino] for sock in (first, second)] == [1, 1]


def test_program_on_another_address_is_not_named_as_the_owner_of_a_port() -> None:
    port = free_port()
    with contextlib.ExitStack() as stack:
        # The scan picks any of a port's sockets, so most of them are on other addresses.
        for number in range(1, 21):
            with socket.create_server((f"127.0.0.{number}", port)) as listener:
                child = subprocess.Popen(
                    "cat" if number == 7 else "tee",
                    stdin=subprocess.PIPE,
                    pass_fds=[listener.fileno()],
                )
            stack.enter_context(child)
        monitor = PortUsageMonitor("127.0.0.7", lambda: (), lambda: None)
        monitor.scan()
    assert OccupiedPort("tcp", port, "cat") in monitor.ports_in_use


async def test_port_is_reported_when_it_is_bound_and_when_it_is_released(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("reconciler.node.diagnostics.PORT_SCAN_INTERVAL_S", 0.05)
    port, reports = free_port(), [False]
    monitor = PortUsageMonitor(
        "127.0.0.1",
        lambda: (),
        lambda: reports.append(any(used.port == port for used in monitor.ports_in_use)),
    )
    scanning = asyncio.create_task(monitor.run())
    try:
        with socket.create_server(("127.0.0.1", port)):
            await wait_until(lambda: reports[-1], "a report with the port")
        await wait_until(lambda: not reports[-1], "a report without the port")
    finally:
        scanning.cancel()
        await asyncio.wait({scanning})


def test_disabled_ip_forwarding_is_enabled_again(tmp_path: Path) -> None:
    setting = tmp_path / "ip_forward"
    setting.write_text("0\n")
    assert ensure_ip_forwarding(setting)
    assert setting.read_text() == "1"
    assert not ensure_ip_forwarding(setting)


@pytest.mark.slow
@pytest.mark.containers
def test_doctor_reports_every_reason_for_which_init_would_fail(tmp_path: Path) -> None:
    """The machine cannot encrypt, and has a network that overlaps the cluster's."""
    script = """
        ! ip link add own type wireguard 2>/dev/null || exit 77
        mount -t tmpfs none /dev/net
        ip link add other type veth peer name end
        ip addr add 10.77.0.1/16 dev other
        ip link set other up
        exec "$0" doctor"""
    result = subprocess.run(
        ["unshare", "-n", "-m", "sh", "-ec", script, str(Path(sys.executable).with_name("mill"))],
        env={"HOME": str(tmp_path), "PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode == 77:
        pytest.skip("the kernel encrypts by itself")
    assert result.returncode == 1, result.stderr
    assert "cannot encrypt traffic" in result.stdout
    assert "the cluster's networks overlap this machine's" in result.stdout


@pytest.mark.slow
@pytest.mark.containers
def test_doctor_reports_firewall_that_blocks_ingress_and_peers(tmp_path: Path) -> None:
    """A rule that accepts some source addresses does not count as blocking."""
    script = """
        ip link add eth0 type veth peer name end
        ip addr add 192.0.2.1/24 dev eth0
        ip link set eth0 up
        ip link set end up
        nft "add table inet own
             add chain inet own in { type filter hook input priority 0; policy drop; }
             add rule inet own in ct state established accept; add rule inet own in $1"
        exec "$0" doctor"""

    def run_doctor(rule: str) -> str:
        return subprocess.run(
            [
                "unshare",
                "-n",
                "-m",
                "sh",
                "-ec",
                script,
                str(Path(sys.executable).with_name("mill")),
                rule,
            ],
            env={"HOME": str(tmp_path), "PATH": os.environ["PATH"]},
            capture_output=True,
            text=True,
            check=False,
        ).stdout

    output = run_doctor("tcp dport 22 accept")
    assert "inet own drops incoming traffic to ports 80 and 443" in output
    assert "nft insert rule inet own in tcp dport 80 accept && " in output
    assert "inet own drops incoming traffic from other cluster nodes" in output
    assert "tcp dport 4400-4402 accept && nft insert rule inet own in udp dport 4403-4404" in output
    assert "drops" not in run_doctor("ip saddr 192.0.2.0/24 accept")
    assert re.search("note: .* traffic to port 443\n", run_doctor("tcp dport 80 accept"))


@pytest.mark.parametrize(("served", "names"), [([], []), ([80], []), ([80, 443], ["visitors-443"])])
def test_closed_port_is_a_fault_only_if_it_had_visitors(
    served: list[int], names: list[str]
) -> None:
    closed, other = MachineFault("visitors-443", "closed"), MachineFault("peers", "")
    faults, notes = split_unused_ports([closed, other], served)
    assert [fault.name for fault in faults] == [*names, "peers"]
    assert notes == ([] if names else [closed])


@pytest.mark.parametrize("error_code", [2, 5], ids=["SERVFAIL", "REFUSED"])
async def test_failing_name_server_is_a_note_until_it_has_worked_and_then_a_fault(
    tmp_path: Path, error_code: int
) -> None:
    class NameServer(asyncio.DatagramProtocol):
        code = 0

        def datagram_received(self, query: bytes, client: tuple[str, int]) -> None:
            transport.sendto(query[:2] + bytes([0x81, 0x80 | self.code]) + query[4:], client)

    async def count_reports_of_new_agent(*codes: int) -> tuple[int, int]:
        monitor = NameServerMonitor(lambda: [transport.get_extra_info("sockname")], tmp_path / "ok")
        for code in codes:
            server.code = code
            await monitor.check()
        return len(monitor.faults), len(monitor.advisories)

    loop = asyncio.get_running_loop()
    transport, server = await loop.create_datagram_endpoint(NameServer, ("127.0.0.1", 0))
    with contextlib.closing(transport):
        assert await count_reports_of_new_agent(error_code, error_code) == (0, 1)
        assert await count_reports_of_new_agent(0, error_code) == (0, 0)
        assert await count_reports_of_new_agent(error_code, error_code) == (1, 0)
        assert await count_reports_of_new_agent(error_code, error_code, 0) == (0, 0)


@pytest.mark.slow
@pytest.mark.containers
@pytest.mark.parametrize("command", ["doctor", "init", "agent"])
def test_unmounted_data_disk_is_not_mistaken_for_new_machine(tmp_path: Path, command: str) -> None:
    """Simulates a disk that is mounted late, as with `nofail`."""
    fstab = tmp_path / "fstab"
    fstab.write_text("/dev/late /var/lib/mill ext4 nofail 0 2\n")
    result = subprocess.run(
        [
            "unshare",
            "-n",
            "-m",
            "sh",
            "-ec",
            'mount --bind "$1" /etc/fstab; exec "$0" "$2"',
            str(Path(sys.executable).with_name("mill")),
            str(fstab),
            command,
        ],
        env={"HOME": str(tmp_path), "PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode != 0
    assert "the file system for /var/lib/mill is not mounted" in result.stdout + result.stderr

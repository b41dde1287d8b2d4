"""Simulate machines as network namespaces on a bridge, with injectable network faults.

Example with three machines:
    mlab-1f2e3d4c-m1  eth0 10.200.X.1/24 ──veth m1┐
    mlab-1f2e3d4c-m2  eth0 10.200.X.2/24 ──veth m2┤ br0 10.200.X.254 in mlab-1f2e3d4c-hub,
    mlab-1f2e3d4c-m3  eth0 10.200.X.3/24 ──veth m3┘ which is also the "outside", 198.51.100.1

A machine shares the host's files and processes, but has its own network and loopback. Its default
route is the hub, which only routes back to 10.200.X.0/24, so traffic from other addresses must be
masqueraded to reach the outside. The host's network is not changed.

Usage:
    with Lab(3) as lab:
        lab.run(1, ["ping", "-c", "1", lab.machine(2).address])
        lab.partition({1, 2}, {3})

The name servers in the host's resolv.conf are simulated on each machine's loopback, and resolve
nothing.

Faults are per-port nftables rules in the hub's bridge. They apply to all frames, including those of
open connections, and accumulate until `heal`. Delays use a relay (`tests/machines/wire.py`),
because not every kernel has netem.

The next `Lab` removes the leftovers of a killed run. Each lab records its process ID and start time
in `/run/mlab/`, so that a live lab is never removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import secrets
import selectors
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType

from reconciler.edge.dns.control_messages import RESOLV_CONF, parse_resolv_conf
from reconciler.net import netns as namespace
from tests.machines.wire import DelayRelay

__all__ = ["OUTSIDE_ADDRESS", "Lab", "LabMachine", "remove_orphaned_labs"]

OUTSIDE_ADDRESS = "198.51.100.1"  # from TEST-NET-2, RFC 5737
OWNERS_DIR = Path("/run/mlab")
KILL_TIMEOUT_S = 20.0
COMMAND_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class LabMachine:
    """One simulated machine. Number 0 is the hub, which represents the outside world."""

    number: int
    name: str
    address: str

    @property
    def netns(self) -> str:
        """The path of the machine's network namespace."""
        return str(namespace.namespace_path(self.name))

    def command(self, argv: Sequence[str]) -> list[str]:
        """Wrap `argv` to run in this machine's network, with the host's files, mounts and cgroups.

        `ip netns exec` is not used, because it hides /sys/fs/cgroup behind a fresh sysfs.
        """
        return ["nsenter", f"--net={self.netns}", "--", *argv]


class Lab:
    """A simulated network of `count` machines, numbered from 1. Use it with `with` or `async with`.

    On exit, all processes in the machines' namespaces are killed and the namespaces are removed.
    """

    def __init__(self, count: int) -> None:
        if not 1 <= count <= 250:
            raise ValueError(f"{count} machines: 1 to 250, the number becomes part of an address")
        self.id = secrets.token_hex(4)
        self.subnet = f"10.200.{int(self.id, 16) % 250 + 1}"
        self._hub = LabMachine(0, f"mlab-{self.id}-hub", OUTSIDE_ADDRESS)
        self.machines = tuple(
            LabMachine(number, f"mlab-{self.id}-m{number}", f"{self.subnet}.{number}")
            for number in range(1, count + 1)
        )
        self._spawned: list[subprocess.Popen[bytes]] = []
        self._name_servers: _NameServers | None = None
        self.answer_dns: Callable[[int, bytes], bytes] = _answer_servfail
        """Returns a machine's response to a DNS query, or b"" for none."""
        self._delay_relays: dict[int, DelayRelay] = {}

    def machine(self, number: int) -> LabMachine:
        """Return the machine with this number; 0 is the hub."""
        if not 0 <= number <= len(self.machines):
            raise ValueError(f"machine {number}: this lab has 1 to {len(self.machines)}")
        return self.machines[number - 1] if number else self._hub

    def run(
        self, number: int, argv: Sequence[str], timeout_s: float = COMMAND_TIMEOUT_S
    ) -> subprocess.CompletedProcess[str]:
        """Run `argv` on a machine and wait for it, without checking the exit code."""
        return subprocess.run(
            self.machine(number).command(argv),
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            stdin=subprocess.DEVNULL,
        )

    def spawn(self, number: int, argv: Sequence[str], log: Path) -> subprocess.Popen[bytes]:
        """Start `argv` on a machine, appending its output to `log`. It is killed when the lab
        closes.

        The returned process is `argv` itself (nsenter execs it) and leads its own group. On return
        it has entered the machine's network, or exited.
        """
        with log.open("ab") as out:
            process = subprocess.Popen(
                self.machine(number).command(argv),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )
        self._spawned.append(process)
        inode = Path(self.machine(number).netns).stat().st_ino
        while process.poll() is None and inode != _netns_inode(process.pid):
            time.sleep(0.001)  # cleanup would miss it until nsenter has entered the namespace
        return process

    # ---- faults ---------------------------------------------------------------------------

    def partition(self, *groups: Collection[int]) -> None:
        """Block traffic between different groups. Machines in no group are unaffected."""
        for group in groups:
            others = [number for other in groups if other is not group for number in other]
            self._add_drop_rules(
                f"iifname {_nft_port_set(group)} oifname {_nft_port_set(others)} drop"
                if others
                else ""
            )

    def isolate(self, *numbers: int) -> None:
        """Block all traffic of these machines, in both directions and including the outside."""
        cables = _nft_port_set(numbers)
        self._add_drop_rules(f"iifname {cables} drop", f"oifname {cables} drop")

    def drop_one_way(self, from_: int, to: int, match: str = "") -> None:
        """Drop packets from `from_` to `to`, except ARP. The reverse direction stays open.

        `match` limits the fault to the packets that match this nftables expression.
        """
        # ARP needs both directions, or the open one would fail when the neighbour entry expires.
        link = f"iifname {_nft_port_set([from_])} oifname {_nft_port_set([to])}"
        packets = f"ether type ip {match}" if match else "ether type != arp"
        self._add_drop_rules(f"{link} {packets} drop")

    def delay(self, number: int, ms: int) -> None:
        """Delay everything that a machine sends or receives by `ms`; 0 removes the delay."""
        self.machine(number)
        relay = self._delay_relays.pop(number, None)
        if relay:
            relay.close()
            _run_ip_batch(self._hub.name, f"link set m{number} master br0")
        if ms:
            self._delay_relays[number] = DelayRelay(
                self._hub.name, f"m{number}", f"w{number}", "br0", ms / 1000
            )

    def heal(self) -> None:
        """Remove all injected faults."""
        self._nft("flush chain bridge faults cut; flush chain bridge faults own_in")
        self._nft("flush chain bridge faults own_out")
        for number in tuple(self._delay_relays):
            self.delay(number, 0)
        for machine in (self._hub, *self.machines):
            # A failed neighbour lookup would expire a second later and drop its queued packets.
            _run_ip_batch(machine.name, "neigh flush all nud all")

    def _add_drop_rules(self, *rules: str) -> None:
        chains = ("cut", "own_in", "own_out")  # forwarded traffic, and traffic to and from the hub
        self._nft(
            "\n".join(
                f"add rule bridge faults {chain} {rule}"
                for rule in rules
                if rule
                for chain in chains
            )
        )

    def _nft(self, text: str) -> None:
        subprocess.run(
            self._hub.command(["nft", "-f", "-"]),
            input=text,
            text=True,
            check=True,
            capture_output=True,
            timeout=COMMAND_TIMEOUT_S,
        )

    # -- setup and teardown ------------------------------------------------------------------------

    def __enter__(self) -> Lab:
        remove_orphaned_labs()
        _record_owner(self.id)
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    async def __aenter__(self) -> Lab:
        return await asyncio.to_thread(self.__enter__)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await asyncio.shield(asyncio.to_thread(self.close))

    def close(self) -> None:
        """Kill the machines' processes and remove the machines. This is idempotent."""
        for number in tuple(self._delay_relays):
            self._delay_relays.pop(number).close()
        if self._name_servers is not None:
            self._name_servers.close()
            self._name_servers = None
        for process in self._spawned:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        for process in self._spawned:
            process.wait(KILL_TIMEOUT_S)
        self._spawned.clear()
        _remove_lab(self.id)

    def _build(self) -> None:
        for machine in (self._hub, *self.machines):
            namespace.create_namespace(machine.name)
        # These default to on, which would pass bridged frames to iptables' forward chain.
        namespace.write_sysctl(self._hub.name, "net/bridge/bridge-nf-call-iptables", 0)
        namespace.write_sysctl(self._hub.name, "net/bridge/bridge-nf-call-ip6tables", 0)
        _run_ip_batch(
            self._hub.name,
            "link set lo up",
            f"addr add {OUTSIDE_ADDRESS}/32 dev lo",
            "link add br0 type bridge",
            "link set br0 addrgenmode none up",
            f"addr add {self.subnet}.254/24 dev br0",
        )
        for machine in self.machines:
            cable = f"m{machine.number}"
            _run_ip_batch(
                machine.name,
                "link set lo up",
                f"link add eth0 type veth peer name {cable} netns {self._hub.name}",
                f"addr add {machine.address}/24 dev eth0",
                "link set eth0 addrgenmode none up",
                f"route add default via {self.subnet}.254",
            )
            _run_ip_batch(self._hub.name, f"link set {cable} addrgenmode none master br0 up")
        self._name_servers = _NameServers(self)
        self._nft(
            "".join(
                f"add table bridge faults\nadd chain bridge faults {chain} "
                f"{{ type filter hook {hook} priority 0; }}\n"
                for chain, hook in (("cut", "forward"), ("own_in", "input"), ("own_out", "output"))
            )
        )


def _answer_servfail(_number: int, query: bytes) -> bytes:
    return query[:2] + b"\x81\x82" + query[4:]  # RFC 1035, 4.1.1


class _NameServers:
    """Name servers on every lab machine that use `Lab.answer_dns` until `close`."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._selector = selectors.DefaultSelector()
        self._stop_socket, stop_reader = socket.socketpair()
        self._selector.register(stop_reader, selectors.EVENT_READ)
        hosts = {host for host, _ in parse_resolv_conf(RESOLV_CONF.read_text()) if ":" not in host}
        for machine in lab.machines:
            for host in hosts:
                if not host.startswith("127."):
                    _run_ip_batch(machine.name, f"addr add {host}/32 dev lo scope host")
                server = namespace.create_socket_in_namespace(
                    machine.netns, socket.AF_INET, socket.SOCK_DGRAM
                )
                server.bind((host, 53))
                self._selector.register(server, selectors.EVENT_READ, machine.number)
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            for key, _ in self._selector.select():
                if key.data is None:
                    return
                with contextlib.suppress(OSError):
                    query, caller = key.fileobj.recvfrom(512)
                    if response := self._lab.answer_dns(key.data, query):
                        key.fileobj.sendto(response, caller)

    def close(self) -> None:
        self._stop_socket.close()
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()
        self._selector.close()


def remove_orphaned_labs() -> tuple[str, ...]:
    """Remove the labs whose owner process has exited, under a lock, and return their IDs."""
    OWNERS_DIR.mkdir(exist_ok=True)
    with (OWNERS_DIR / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        orphaned = sorted(id_ for id_ in _lab_ids() if not _has_live_owner(id_))
        for id_ in orphaned:
            _remove_lab(id_)
        return tuple(orphaned)


def _lab_ids() -> set[str]:
    names = {path.name for path in namespace.NETNS_DIR.glob("mlab-*-*")}
    ids = {match[1] for name in names if (match := re.match(r"mlab-([0-9a-f]{8})-", name))}
    return ids | {path.name for path in OWNERS_DIR.glob("[0-9a-f]*")}


def _record_owner(id_: str) -> None:
    temporary = (
        OWNERS_DIR / f".{id_}"
    )  # renamed when complete, since another run may sweep at any time
    temporary.write_text(_process_identity(os.getpid()) or "")
    temporary.rename(OWNERS_DIR / id_)


def _has_live_owner(id_: str) -> bool:
    try:
        owner = (OWNERS_DIR / id_).read_text()
    except FileNotFoundError:
        return False
    return owner == _process_identity(int(owner.split()[0]))


def _process_identity(pid: int) -> str | None:
    """Return `PID START` (in ticks since boot, see proc(5)), which is unique despite PID reuse."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return None
    return f"{pid} {stat.rpartition(')')[2].split()[19]}"


def _remove_lab(id_: str) -> None:
    names = sorted(path.name for path in namespace.NETNS_DIR.glob(f"mlab-{id_}-*"))
    paths = [namespace.namespace_path(name) for name in names]
    _kill_in_namespaces({path.stat().st_ino for path in paths if namespace.is_namespace(path)})
    for path in paths:
        if path.name.endswith("-hub") and namespace.is_namespace(path):
            _delete_links(path.name)  # now, since the kernel frees namespaces lazily
        namespace.remove_namespace(path)
    (OWNERS_DIR / id_).unlink(missing_ok=True)


def _delete_links(name: str) -> None:
    output = subprocess.run(
        ["ip", "-n", name, "-br", "link"], capture_output=True, text=True, check=True
    ).stdout
    links = [line.split("@")[0].split()[0] for line in output.splitlines()]
    _run_ip_batch(name, *(f"link del {link}" for link in links if link != "lo"), force=True)


def _kill_in_namespaces(inodes: set[int]) -> None:
    """Send SIGKILL to the processes in these network namespaces until none is left."""
    deadline = time.monotonic() + KILL_TIMEOUT_S
    while pids := list(_processes_in(inodes)):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if time.monotonic() > deadline:
            raise TimeoutError(f"processes {pids} do not end on SIGKILL")
        time.sleep(0.01)


def _processes_in(inodes: set[int]) -> Iterator[int]:
    for process in Path("/proc").glob("[0-9]*"):
        if _netns_inode(int(process.name)) in inodes:
            yield int(process.name)


def _netns_inode(pid: int) -> int | None:
    try:
        return Path(f"/proc/{pid}/ns/net").stat().st_ino
    except OSError:  # it exited, or is a zombie
        return None


def _nft_port_set(numbers: Collection[int]) -> str:
    """Return the machines' bridge ports as an nftables set: `mN`, and `wN` for a delay relay."""
    return "{ " + ", ".join(f'"m{n}", "w{n}"' for n in sorted(numbers)) + " }"


def _run_ip_batch(name: str, *lines: str, force: bool = False) -> None:
    result = subprocess.run(
        ["ip", "-n", name, *(["-force"] if force else []), "-batch", "-"],
        input="".join(f"{line}\n" for line in lines),
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    if result.returncode and not force:
        raise RuntimeError(f"ip in {name}: {result.stderr.strip()}")

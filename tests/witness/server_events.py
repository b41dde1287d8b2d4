"""The events of rented servers, as faults. Each stays within the lab's namespaces and disks."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial

from reconciler.net.netns import create_socket_in_namespace
from tests.machines.cluster import read_command_line
from tests.witness.faults import BASIC_FAULTS, Fault, Inject, Scene, crash_service
from tests.witness.outside import PORTS
from tests.witness.site import NODES, VOLUMES, wait_for

ANY_NODE = ("node-",)
_WALL = "nft 'add table inet wall; add chain inet wall c {{ type filter hook %s priority 0; %s; }}'"
_NO_WALL = "nft 'add table inet wall; delete table inet wall'"


def _hold(seconds: float) -> None:
    """Let a step of a fault last for its time."""
    threading.Event().wait(seconds)


@contextlib.contextmanager
def _run_script(
    scene: Scene, script: str, undo: str = "true", everywhere: bool = False
) -> Iterator[Inject]:
    """Run shell commands in a machine's network. `{net}` is its node's network layout."""
    site = scene.site

    def run_on_machines(text: str) -> None:
        for node in NODES if everywhere else (scene.node,):
            net = site.cluster.installation(node).load_config().network_layout
            result = site.lab.run(node, ["sh", "-ec", text.format(net=net, subnet=site.lab.subnet)])
            assert result.returncode == 0, result.stderr

    try:
        yield partial(run_on_machines, script)
    finally:
        run_on_machines(undo)


def _script(script: str, undo: str = "true", **traits: object) -> Fault:
    return Fault(partial(_run_script, script=script, undo=undo), **traits)


def _close_ports(ports: str, everywhere: bool = False, **traits: object) -> Fault:
    rule = f"nft 'add rule inet wall c tcp dport {{{{ {ports} }}}} drop'"
    script = f"{_WALL % ('input', 'policy accept')}; {rule}"
    apply = partial(_run_script, script=script, undo=_NO_WALL, everywhere=everywhere)
    return Fault(apply, names=ANY_NODE * everywhere, **traits)


def _once(event: Callable[[Scene], object], **traits: object) -> Fault:
    """Return a fault that leaves nothing to remove."""
    return Fault(lambda scene: contextlib.nullcontext(partial(event, scene)), **traits)


@contextlib.contextmanager
def _fail_name_server(scene: Scene, fault: str) -> Iterator[Inject]:
    faults = scene.site.outside.dns_faults
    try:
        yield lambda: faults.update({scene.node: fault})
    finally:
        faults.clear()


@contextlib.contextmanager
def _fail_for_all_nodes(scene: Scene, service: str) -> Iterator[Inject]:
    def set_fault(fault: str) -> None:
        for node in NODES:
            scene.site.outside.proxies[service, node].set_fault(fault)

    try:
        yield partial(set_fault, "down")
    finally:
        set_fault("")


@contextlib.contextmanager
def _fail_receiver(scene: Scene) -> Iterator[Inject]:
    try:
        yield partial(setattr, scene.site.observer, "receiver_status", 503)
    finally:
        scene.site.observer.receiver_status = 204


@contextlib.contextmanager
def _make_disk_read_only(scene: Scene) -> Iterator[Inject]:
    try:
        yield lambda: scene.site.make_disk_read_only(scene.node)
    finally:
        scene.site.cut_power(scene.node)
        scene.site.boot(scene.node)


@contextlib.contextmanager
def _take_port_80(scene: Scene) -> Iterator[Inject]:
    site = scene.site
    with contextlib.ExitStack() as stack:

        def inject() -> None:
            site.cut_power(scene.node)
            netns = site.lab.machine(scene.node).netns
            server = create_socket_in_namespace(netns, socket.AF_INET, socket.SOCK_STREAM)
            stack.enter_context(server).setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            server.bind(("0.0.0.0", 80))
            server.listen()
            site.boot(scene.node)

        yield inject


def _kill(scene: Scene, pattern: str, limit: int | None = None) -> None:
    processes = scene.site.cluster.processes(scene.node)
    victims = [pid for pid in processes if re.search(pattern, read_command_line(pid))]
    assert victims, f"no process of node-{scene.node} matches {pattern}"
    for pid in victims[:limit]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def _kill_runtime(scene: Scene) -> None:
    scene.site.cluster.kill_agent(scene.node)
    _kill(scene, r"^\S*containerd(-shim\S*)? ")
    scene.site.cluster.start_agent(scene.node)


def _clean_temp_dir(scene: Scene) -> None:
    directory = scene.site.cluster.temp_dir(scene.node)
    shutil.rmtree(directory)
    directory.mkdir(exist_ok=True)


@contextlib.contextmanager
def _flap(scene: Scene) -> Iterator[Inject]:
    """Cut the node off four times. The alarms are read during the last."""

    def inject() -> None:
        for connected_s in (0, 15, 15, 15):
            scene.site.lab.heal()
            _hold(connected_s)
            scene.site.lab.isolate(scene.node)
            _hold(25)

    try:
        yield inject
    finally:
        scene.site.lab.heal()


def _cut_all_power(scene: Scene) -> None:
    scene.site.cut_power(*NODES)
    for node in (scene.bystander, scene.peer, scene.node):
        _hold(20)
        scene.site.boot(node)


def _cut_log_port_then_power(scene: Scene) -> None:
    with BASIC_FAULTS["log-port"].apply(scene) as inject:
        inject()
        _hold(60)
        scene.site.cut_power(scene.node)
    scene.site.boot(scene.node)


@contextlib.contextmanager
def _lose_machine(scene: Scene) -> Iterator[Inject]:
    """Cut all power. One machine never returns, and a new one takes its name."""
    site, started_at = scene.site, time.monotonic()
    for volume in VOLUMES:
        site.back_up(volume)

    def inject() -> None:
        site.cut_power(*NODES)
        site.boot(scene.bystander)
        site.boot(scene.peer)

    yield inject
    for row in site.get("volumes", scene.bystander)["volumes"]:
        if row["node"] == f"node-{scene.node}":
            scene.may_lose_writes_since[row["name"]] = started_at
            site.mill(scene.bystander, "volume", "forget", "--lost", row["name"], "--restore")
    site.mill(scene.bystander, "remove", f"node-{scene.node}").check_returncode()
    site.join_new_machine(scene.node, scene.bystander)


def _shrink_and_grow(scene: Scene) -> None:
    """Go down to one machine and back, as planned work."""
    site, leaving = scene.site, (scene.node, scene.peer)
    for node in leaving:
        site.mill(scene.bystander, "drain", f"node-{node}").check_returncode()
        site.observer.unlisted_nodes.add(node)
        site.mill(scene.bystander, "remove", f"node-{node}").check_returncode()
        site.cluster.agents[node].wait(120)
        site.cluster.run_mill(
            node, "leave", "--force", "--yes", "--data", str(site.cluster.data_dir(node))
        )
    for node in leaving:
        site.join_new_machine(node, scene.bystander)

    def count_ready_voters() -> int:
        rows = site.cluster.nodes(scene.bystander).values()
        return sum(row["voter"] and row["status"] == "ready" for row in rows)

    assert wait_for(lambda: count_ready_voters() == len(NODES), 120)
    site.observer.unlisted_nodes.clear()


@contextlib.contextmanager
def _apply_in_turn(scene: Scene, first: Fault, gap_s: int, second: Fault) -> Iterator[Inject]:
    """Inject two faults, which then last together. The side service is not on the faulty node."""
    site = scene.site
    if site.find_volume_node("files") == scene.node:
        site.require("volume", "move", "files", f"node-{scene.bystander}")
    with first.apply(scene) as inject_first, second.apply(scene) as inject_second:

        def inject() -> None:
            inject_first()
            _hold(gap_s)
            site.log("injecting the second fault")
            inject_second()

        yield inject


def _pair(first: Fault, gap_s: int, second: Fault) -> Fault:
    apply = partial(_apply_in_turn, first=first, gap_s=gap_s, second=second)
    return Fault(apply, names=(*first.names, *second.names), hold_s=135, is_pair=True)


_SIDE_CRASH = Fault(partial(crash_service, service="files"), names=("files",))
_SITE_CRASH = Fault(partial(crash_service, service="web"), names=("web",))
_POWER_CUT = BASIC_FAULTS["power-cut"]
PAIRS = {
    ("side-crash-then-site-crash", "leader"): _pair(_SIDE_CRASH, 150, _SITE_CRASH),
    ("power-cut-then-side-crash", "leader"): _pair(_POWER_CUT, 70, _SIDE_CRASH),
    ("side-crash-then-power-cut", "database"): _pair(_SIDE_CRASH, 20, _POWER_CUT),
}
"""The rounds of two faults, by name and position. In the second, the leader changes in between."""
_UPLINK = "{net.uplink_interface_name}"
_HARMLESS = {"hold_s": 45, "is_quiet": True}
FAULTS = BASIC_FAULTS | {
    "flushed-firewall": _script("nft flush ruleset", **_HARMLESS),
    "docker-firewall": _script(
        "iptables -P FORWARD DROP", "iptables -P FORWARD ACCEPT", **_HARMLESS
    ),
    "forward-drop": _script(_WALL % ("forward", "policy drop"), _NO_WALL),
    "closed-ingress": _close_ports("80, 443", spares_requests=True),
    "all-ingresses-closed": _close_ports("80, 443", everywhere=True),
    "unused-port-closed": _close_ports("443", everywhere=True, spares_requests=True, **_HARMLESS),
    "forwarding-off": _script("echo 0 >/proc/sys/net/ipv4/ip_forward"),
    "uplink-restarted": _script(f"ip link set {_UPLINK} down; ip link set {_UPLINK} up"),
    "uplink-deleted": _script(f"ip link delete {_UPLINK}"),
    "bridge-deleted": _script("ip -n {net.node_netns} link delete {net.bridge_name}"),
    "tunnel-deleted": _script(
        "ip -n {net.node_netns} link delete "
        "$(ip -n {net.node_netns} -br link | grep -om1 '^m{net.tag}w[^ ]*')"
    ),
    "network-card-down": _script(
        "ip link set eth0 down; sleep 8; ip link set eth0 up; "
        "ip route replace default via {subnet}.254",
        **_HARMLESS,
    ),
    "dns-servfail": Fault(partial(_fail_name_server, fault="servfail")),
    "dns-silent": Fault(partial(_fail_name_server, fault="silent")),
    "read-only-disk": Fault(_make_disk_read_only),
    "port-80-taken": Fault(_take_port_80),
    "temp-cleaner": _once(_clean_temp_dir, spares_requests=True, **_HARMLESS),
    "killed-companions": _once(
        partial(_kill, pattern=r"^\S*envoy |dnsserver|logwriter"), hold_s=45
    ),
    "killed-shim": _once(partial(_kill, pattern=r"^\S*containerd-shim", limit=1), hold_s=45),
    "killed-runtime": _once(_kill_runtime, hold_s=45),
    "flapping-node": Fault(_flap),
    "all-power-cut": _once(_cut_all_power, names=ANY_NODE),
    "log-port-then-power-cut": _once(_cut_log_port_then_power, operations=("deploy",)),
    "lost-machine": Fault(_lose_machine, operations=("restart",)),
    "shrink-and-grow": _once(_shrink_and_grow, operations=("backup",), is_quiet=True),
    "receiver-down": Fault(
        _fail_receiver, spares_requests=True, names=("team",), operations=("rollback",)
    ),
    **{
        f"{service}-down-for-all": Fault(
            partial(_fail_for_all_nodes, service=service),
            spares_requests=True,
            names=(service, f"127.0.0.1:{PORTS[service]}"),
            operations=(operation,),
        )
        for service, operation in (("store", "backup"), ("registry", "deploy"))
    },
    **{name: fault for (name, _), fault in PAIRS.items()},
}

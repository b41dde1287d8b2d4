"""The faults. Each is a context manager that prepares, and yields the function that injects it.

Leaving the block removes the fault.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from tests.machines.cluster import read_command_line
from tests.witness.outside import PORTS
from tests.witness.site import NODES, VOLUMES, Site, run

Inject = Callable[[], object]


@dataclass
class Scene:
    """Where a fault happens. `peer` is the other end of a link, and commands run on `bystander`."""

    site: Site
    node: int
    peer: int
    bystander: int
    may_lose_writes_since: dict[str, float] = field(default_factory=dict)
    """For each volume whose data is replaced, the time of the copy that replaces it."""


class Fault(NamedTuple):
    apply: Callable[[Scene], contextlib.AbstractContextManager[Inject]]
    spares_requests: bool = False
    """It leaves the containers and the paths between them intact, so W6 applies."""
    names: tuple[str, ...] = ()
    """Besides the node's name, the words by which an alarm can name the fault."""
    operations: tuple[str, ...] = ()
    """The operations that can notice it, if not all can."""
    hold_s: int = 70
    """How long it lasts if no request fails. The slowest alarm about a link takes 45 s."""
    is_quiet: bool = False
    """It needs nobody, so W7 allows no notification."""
    is_pair: bool = False
    """It is two faults. The second lasts for `hold_s` in any case, so that W8 can judge it."""


@contextlib.contextmanager
def _drop_packets(scene: Scene, match: str = "", links: str = "all") -> Iterator[Inject]:
    """Drop the IP packets that match an nftables expression, on `all` links, `one` or `inbound`."""

    def inject() -> None:
        for other in (scene.peer, scene.bystander) if links == "all" else (scene.peer,):
            scene.site.lab.drop_one_way(other, scene.node, match)
            if links != "inbound":
                scene.site.lab.drop_one_way(scene.node, other, match)

    try:
        yield inject
    finally:
        scene.site.lab.heal()


@contextlib.contextmanager
def _block_tcp_port(scene: Scene, port: int) -> Iterator[Inject]:
    with (
        _drop_packets(scene, f"tcp dport {port}") as drop_requests,
        _drop_packets(scene, f"tcp sport {port}") as drop_responses,
    ):
        yield lambda: (drop_requests(), drop_responses())


@contextlib.contextmanager
def _cut_power(scene: Scene) -> Iterator[Inject]:
    try:
        yield lambda: scene.site.cut_power(scene.node)
    finally:
        scene.site.boot(scene.node)


@contextlib.contextmanager
def _freeze(scene: Scene, program: str) -> Iterator[Inject]:
    cluster, frozen = scene.site.cluster, []

    def inject() -> None:
        if program == "agent":
            frozen.append(cluster.agent_process_id(scene.node))
        for pid in cluster.processes(scene.node):
            if os.path.basename(read_command_line(pid).partition(" ")[0]) == program:
                frozen.append(pid)
        assert frozen, f"{program} is not running on node-{scene.node}"
        for pid in frozen:
            os.kill(pid, signal.SIGSTOP)

    try:
        yield inject
    finally:
        for pid in frozen:
            with contextlib.suppress(ProcessLookupError):  # mill may have replaced it
                os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def _restart_agent(scene: Scene) -> Iterator[Inject]:
    cluster = scene.site.cluster
    yield lambda: (cluster.kill_agent(scene.node), cluster.start_agent(scene.node))


@contextlib.contextmanager
def _change_leader(scene: Scene) -> Iterator[Inject]:
    """Take the leadership from the node if it leads, and otherwise give it to the node."""
    site = scene.site
    yield (
        site.force_election
        if site.cluster.leader() == scene.node
        else partial(site.elect, scene.node)
    )


@contextlib.contextmanager
def _replace_disk(scene: Scene) -> Iterator[Inject]:
    """Take a snapshot of the running machine's disk, and later boot from it."""
    site, cluster = scene.site, scene.site.cluster
    snapshot, leader = cluster.directory / "snapshot.img", cluster.leader()
    started_at = time.monotonic()
    for volume in VOLUMES:
        site.back_up(volume)
    run("fsfreeze", "--freeze", cluster.data_dir(scene.node))
    try:
        run("cp", "--sparse=always", site.disk_image(scene.node), snapshot)
    finally:
        run("fsfreeze", "--unfreeze", cluster.data_dir(scene.node))
    site.elect(leader)
    site.push(migration_s=0)
    site.require("git", "wait", "app", "--commit", site.commit, "--watch")

    def inject() -> None:
        for row in site.get("volumes")["volumes"]:
            if f"node-{scene.node}" in (row["node"], row["moving_to"]):
                scene.may_lose_writes_since[row["name"]] = started_at
        cluster.power_off(scene.node)
        site.unmount_disk(scene.node)
        snapshot.replace(site.disk_image(scene.node))
        site.mount_disk(scene.node)
        cluster.start_agent(scene.node)

    yield inject


@contextlib.contextmanager
def _fill_disk(scene: Scene) -> Iterator[Inject]:
    """Act as a program that takes all space, also what mill frees."""
    filler, has_ended = scene.site.cluster.data_dir(scene.node) / "filler", threading.Event()

    def keep_filling() -> None:
        with filler.open("wb") as file:
            while not has_ended.wait(0.2):
                with contextlib.suppress(OSError):
                    os.posix_fallocate(file.fileno(), 0, 1 << 40)  # keeps the blocks that it gets

    try:
        yield threading.Thread(target=keep_filling).start
    finally:
        has_ended.set()
        filler.unlink(missing_ok=True)


@contextlib.contextmanager
def _hang_requests(scene: Scene) -> Iterator[Inject]:
    """Let the applications on the node hang, or all of them if the node runs none."""
    observer = scene.site.observer
    recent = observer.record.list_requests(time.monotonic() - 5)
    is_serving = any(request.body.get("node") == f"node-{scene.node}" for request in recent)
    nodes = " ".join(f"node-{node}" for node in ([scene.node] if is_serving else NODES))
    try:
        yield lambda: setattr(observer, "hanging_nodes", nodes)
    finally:
        observer.hanging_nodes = ""


@contextlib.contextmanager
def crash_service(scene: Scene, service: str) -> Iterator[Inject]:
    crashing = scene.site.observer.crashing_services
    try:
        yield partial(crashing.add, service)
    finally:
        crashing.discard(service)


@contextlib.contextmanager
def _fail_outside_service(scene: Scene, service: str, fault: str) -> Iterator[Inject]:
    proxy = scene.site.outside.proxies[service, scene.node]
    try:
        yield partial(proxy.set_fault, fault)
    finally:
        proxy.set_fault("")


def _build_outside_faults() -> dict[str, Fault]:
    users = {"store": ("backup", "restore"), "registry": ("deploy",), "forge": ("deploy",)}
    return {
        f"{service}-{fault}": Fault(
            partial(_fail_outside_service, service=service, fault=fault),
            spares_requests=True,
            names=(service, f"127.0.0.1:{PORTS[service]}"),
            operations=operations,
            hold_s=45,
        )
        for service, operations in users.items()
        for fault in ("down", "silent", "full", "refuses")
        if fault != "full" or service == "store"  # mill only reads from the other two
    }


BASIC_FAULTS = {
    "power-cut": Fault(_cut_power),
    "cut-off": Fault(_drop_packets),
    "one-link": Fault(partial(_drop_packets, links="one")),
    "one-direction": Fault(partial(_drop_packets, links="inbound")),
    "api-port": Fault(partial(_block_tcp_port, port=4400), spares_requests=True),
    "log-port": Fault(partial(_block_tcp_port, port=4401), spares_requests=True),
    "agent-port": Fault(partial(_block_tcp_port, port=4402), spares_requests=True),
    "tunnel-ports": Fault(partial(_drop_packets, match="udp dport { 4403, 4404 }")),
    "packet-loss": Fault(partial(_drop_packets, match="numgen random mod 100 < 30")),
    "large-packets": Fault(partial(_drop_packets, match="ip length > 1450")),
    "frozen-agent": Fault(partial(_freeze, program="agent"), spares_requests=True),
    "frozen-containerd": Fault(partial(_freeze, program="containerd"), spares_requests=True),
    "frozen-envoy": Fault(partial(_freeze, program="envoy"), spares_requests=True),
    "agent-restart": Fault(_restart_agent, spares_requests=True, hold_s=30),
    "leader-change": Fault(_change_leader, spares_requests=True, hold_s=30),
    "older-disk": Fault(_replace_disk, hold_s=45),
    "full-disk": Fault(_fill_disk),
    "hanging-app": Fault(_hang_requests, names=("web", "files")),
    **_build_outside_faults(),
}

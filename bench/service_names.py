"""Measure the cost of calling a service by its name.

Round trips and downloads alternate with the kernel's plain NAT, and short connections with the
container's address. The callers are on the service's node, and on another. The nodes are those of
`mill dev`, so no tunnel hides the difference. Needs gcc.
"""

from __future__ import annotations

import gc
import socket
import statistics
import subprocess
import tempfile
import time
from functools import partial
from pathlib import Path

from bench import nat_floor
from bench.figures import COUNT, Baseline, Figure, in_turns, rounds, run_benchmark
from reconciler.api.calls.services import ShowService
from reconciler.net.netns import run_in_namespace
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import run_cluster
from tests.end_to_end.service_callers import ServiceCaller
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.registry import local_registry

SHORT_CONNECTIONS, STALL_S = 50_000, 0.9
CONNECTIONS_PER_ROUND = 5_000
CONNECTIONS_PER_TURN = 250
"""Two callers take turns, because a server can confuse only the ports of different callers."""
BY_ADDRESS, BY_PLAIN_NAT = "the container's address", "the kernel's plain NAT"
PORT = 5000
MANIFEST = """
service "echo" { image = "REG/round-trip:v1"; port = 5000 }
service "caller" { image = "REG/round-trip:v1"; replicas = 4 }
"""


def publish_images(url: str, program: Path) -> None:
    source = Path(__file__).with_name("round_trip.c")
    subprocess.run(["gcc", "-static", "-O2", "-o", program, source], check=True)
    layer = build_layer([LayerFile("round_trip", program.read_bytes(), 0o755)])
    push_image(url, "round-trip", "v1", build_image([layer], {"Cmd": ["/round_trip"]}))


def compare_transfers(program: Path, caller: ServiceCaller, plain_nat: str, place: str) -> None:
    """Compare the service's address with one that the kernel translates without mill."""
    suffix = f"by a service's name, {place}"
    round_trip = Figure(f"a round trip {suffix}", "s", (Baseline(BY_PLAIN_NAT, max_ratio=1.3),))
    download = Figure(f"a download {suffix}", "MB/s", (Baseline(BY_PLAIN_NAT, min_ratio=0.75),))
    for number in rounds(budget_s=7):
        seconds, rates = {}, {}
        for address in in_turns(number, (caller.address, plain_nat)):
            command = ["nsenter", f"--net={caller.netns}", program, address]
            output = subprocess.check_output(command, text=True, timeout=120)
            seconds[address], rates[address] = map(float, output.split())
        round_trip.record(seconds[caller.address], seconds[plain_nat])
        download.record(rates[caller.address] / 1e6, rates[plain_nat] / 1e6)


def time_short_connection(address: str) -> float:
    """Return the seconds from connecting until the server has closed, which it does first."""
    with socket.socket() as sock:
        started = time.perf_counter()
        sock.connect((address, PORT))
        sock.send(b"x")
        sock.recv(1)
        return time.perf_counter() - started


def compare_short_connections(callers: list[ServiceCaller], direct: str, place: str) -> None:
    """Open connections without a pause, alternating between both addresses."""
    stalls = Figure(f"new connections by name that stall for {STALL_S} s, {place}", COUNT, limit=0)
    percentile = Figure(
        f"the 99.9th percentile of a new connection by name, {place}",
        "s",
        (Baseline(BY_ADDRESS, max_ratio=2),),
    )
    by_name = callers[0].address

    def take_turn(seconds: dict[str, list[float]]) -> None:
        for number in range(CONNECTIONS_PER_TURN):
            for address in in_turns(number, (by_name, direct)):
                seconds[address].append(time_short_connection(address))

    gc.freeze()  # a full collection would be among the slowest samples
    for _ in rounds(at_least=SHORT_CONNECTIONS // CONNECTIONS_PER_ROUND):
        seconds: dict[str, list[float]] = {by_name: [], direct: []}
        for turn in range(CONNECTIONS_PER_ROUND // CONNECTIONS_PER_TURN):
            run_in_namespace(Path(callers[turn % len(callers)].netns), partial(take_turn, seconds))
        stalled = sum(elapsed_s >= STALL_S for elapsed_s in seconds[by_name])
        stalls.record_count(stalled, among=len(seconds[by_name]))
        percentile.record(*(statistics.quantiles(side, n=1000)[-1] for side in seconds.values()))


async def compare(directory: Path, registry: str, program: Path) -> None:
    async with run_cluster(directory / "cluster", registry, nodes=2) as cluster:
        steps = await cluster.deploy(MANIFEST)
        assert steps[-1][0] == "done", steps[-1]
        async with cluster.client() as client:
            (server,) = (await client.call(ShowService("echo"))).allocations
            callers = (await client.call(ShowService("caller"))).allocations
        layouts = {
            node: load_node_config(cluster.dev.data_dir / node / "node.json").network_layout
            for node in {alloc.node for alloc in callers}
        }
        for is_remote, place in ((False, "on one node"), (True, "across two nodes")):
            print(f"measuring {place}", flush=True)
            first, second = (
                ServiceCaller.resolve(layouts[alloc.node], alloc.id, "echo.mill", PORT)
                for alloc in callers
                if (alloc.node != server.node) == is_remote
            )
            names = Path(first.netns).name, layouts[server.node].container_netns(server.id)
            with nat_floor.connect_through_bare_nat(*names, across_nodes=is_remote) as address:
                compare_transfers(program, first, address, place)
            compare_short_connections([first, second], server.address.partition(":")[0], place)


async def main() -> None:
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "registry") as url:
        program = Path(name) / "round_trip"
        publish_images(url, program)
        await compare(Path(name), url.removeprefix("http://"), program)


if __name__ == "__main__":
    run_benchmark(main)

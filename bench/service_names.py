"""The cost of calling a service by its name: `python -m bench.service_names`.

Round trips and downloads alternate with the kernel's plain NAT. Short connections and `pgbench`
alternate with the container's address. The callers are on the service's node, and on another. The
nodes are those of `mill dev`, so no tunnel hides the difference. Needs gcc and Debian's PostgreSQL
15. Exits with 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import re
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from bench import nat_floor
from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, format_ratio, publish
from reconciler.net.netns import run_in_namespace
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import run_cluster
from tests.end_to_end.service_callers import ServiceCaller
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.registry import local_registry
from tests.proof.postgres_upgrade import DEBIAN_BIN_DIR, DEBIAN_SHARE_DIR, build_postgres_layer

T = TypeVar("T")

ROUND_TRIP_TARGET, DOWNLOAD_TARGET, PERCENTILE_TARGET = "1.1", "at least 0.9", "2"
SHORT_CONNECTIONS, STALL_S = 50_000, 0.9
CONNECTIONS_PER_TURN = 250
"""Two callers take turns, because a server can confuse only the ports of different callers."""
BY_ADDRESS, BY_PLAIN_NAT = "the container's address", "the kernel's plain NAT"
PGBENCH_ROUNDS, PGBENCH_TRANSACTIONS = 5, 3000
PORTS = {"echo": 5000, "db": 5432}
MANIFEST = """
service "echo" { image = "REG/round-trip:v1"; port = 5000 }
service "caller" { image = "REG/round-trip:v1"; replicas = 4 }
service "db" {
  image = "REG/postgres:15"; port = 5432
  entrypoint = ["su", "-p", "postgres", "-c", <<-EOT
    cd /usr/lib/postgresql/*/bin
    ./initdb --no-sync --auth=trust /tmp/data
    echo host all all all trust >> /tmp/data/pg_hba.conf
    exec ./postgres -D /tmp/data -h 0.0.0.0 -k /tmp
  EOT
  ]
}
"""


def publish_images(url: str, program: Path) -> None:
    source = Path(__file__).with_name("round_trip.c")
    subprocess.run(["gcc", "-static", "-O2", "-o", program, source], check=True)
    layer = build_layer([LayerFile("round_trip", program.read_bytes(), 0o755)])
    push_image(url, "round-trip", "v1", build_image([layer], {"Cmd": ["/round_trip"]}))
    layer = build_postgres_layer(DEBIAN_BIN_DIR, DEBIAN_SHARE_DIR, DEBIAN_BIN_DIR.with_name("lib"))
    push_image(url, "postgres", "15", build_image([layer], {"Env": ["PATH=/bin"]}))


def run_in(netns: str, *argv: str | Path) -> str:
    command = ["nsenter", f"--net={netns}", *argv]
    return subprocess.check_output(command, text=True, timeout=120)


def run_pgbench(netns: str, address: str, *options: str) -> str:
    database = f"host={address} user=postgres dbname=postgres"
    return run_in(netns, DEBIAN_BIN_DIR / "pgbench", *options, database)


def alternate(
    measure: Callable[[str], T], by_name: str, direct: str, rounds: int
) -> tuple[list[T], list[T]]:
    """Measure both addresses in each round, and swap their order between rounds."""
    samples: dict[str, list[T]] = {by_name: [], direct: []}
    for number in range(rounds):
        for address in (by_name, direct) if number % 2 else (direct, by_name):
            samples[address].append(measure(address))
    return samples[by_name], samples[direct]


def build_figure(
    what: str, unit: str, by_name: list[float], baseline: str, other: list[float], target: str = ""
) -> Figure:
    return Figure(
        what,
        f"{statistics.median(by_name):,.0f} {unit}",
        f"{baseline}: {statistics.median(other):,.0f} {unit}",
        format_ratio(by_name, other),
        target,
    )


def compare_transfers(
    program: Path, caller: ServiceCaller, plain_nat: str, place: str, rounds: int
) -> list[Figure]:
    """Compare the service's address with one that the kernel translates without mill."""

    def measure(address: str) -> list[float]:
        return [float(word) for word in run_in(caller.netns, program, address).split()]

    samples = alternate(measure, caller.address, plain_nat, rounds)
    name_us, nat_us = ([row[0] * 1e6 for row in rows] for rows in samples)
    name_rate, nat_rate = ([row[1] / 1e6 for row in rows] for rows in samples)
    suffix = f"by a service's name, {place}"
    return [
        build_figure(
            f"a round trip {suffix}", "µs", name_us, BY_PLAIN_NAT, nat_us, ROUND_TRIP_TARGET
        ),
        build_figure(
            f"a download {suffix}", "MB/s", name_rate, BY_PLAIN_NAT, nat_rate, DOWNLOAD_TARGET
        ),
    ]


def time_short_connection(address: str) -> float:
    """Return the seconds from connecting until the server has closed, which it does first."""
    with socket.socket() as sock:
        started = time.perf_counter()
        sock.connect((address, PORTS["echo"]))
        sock.send(b"x")
        sock.recv(1)
        return time.perf_counter() - started


def compare_short_connections(
    callers: list[ServiceCaller], direct: str, place: str
) -> list[Figure]:
    """Open connections without a pause, alternating between both addresses."""

    def take_turn() -> tuple[list[float], list[float]]:
        return alternate(time_short_connection, callers[0].address, direct, CONNECTIONS_PER_TURN)

    by_name: list[float] = []
    by_address: list[float] = []
    gc.freeze()  # a full collection would be among the slowest samples
    for turn in range(SHORT_CONNECTIONS // CONNECTIONS_PER_TURN):
        samples = run_in_namespace(Path(callers[turn % len(callers)].netns), take_turn)
        by_name += samples[0]
        by_address += samples[1]
    stalls = [sum(seconds >= STALL_S for seconds in side) for side in (by_name, by_address)]
    name_us, direct_us = (
        [statistics.quantiles(side, n=1000)[-1] * 1e6] for side in (by_name, by_address)
    )
    return [
        Figure(
            f"stalls of {STALL_S} s among {SHORT_CONNECTIONS:,} short connections by name, {place}",
            str(stalls[0]),
            f"{BY_ADDRESS}: {stalls[1]}",
            target="0",
        ),
        build_figure(
            f"the 99.9th percentile of a new connection by name, {place}",
            "µs",
            name_us,
            BY_ADDRESS,
            direct_us,
            PERCENTILE_TARGET,
        ),
    ]


def compare_queries(caller: ServiceCaller, direct: str, place: str) -> Figure:
    def measure(address: str) -> float:
        output = run_pgbench(caller.netns, address, "-nS", f"-t{PGBENCH_TRANSACTIONS}")
        return float(re.findall(r"tps = ([\d.]+)", output)[0])

    run_pgbench(caller.netns, caller.address, "--initialize", "--quiet")
    by_name, by_address = alternate(measure, caller.address, direct, PGBENCH_ROUNDS)
    what = f"`pgbench --select-only` by a service's name, {place}"
    return build_figure(what, "queries/s", by_name, BY_ADDRESS, by_address)


async def compare(directory: Path, registry: str, program: Path, rounds: int) -> list[Figure]:
    figures = []
    async with run_cluster(directory / "cluster", registry, nodes=2) as cluster:
        steps = await cluster.deploy(MANIFEST)
        assert steps[-1][0] == "done", steps[-1]
        async with cluster.client() as client:
            allocs = {name: (await client.service(name)).allocations for name in ("caller", *PORTS)}
        layouts = {
            node: load_node_config(cluster.dev.data_dir / node / "node.json").network_layout
            for node in {alloc.node for alloc in allocs["caller"]}
        }
        for service, port in PORTS.items():
            (server,) = allocs[service]
            direct = server.address.partition(":")[0]
            for is_remote, place in ((False, "on one node"), (True, "across two nodes")):
                print(f"measuring {service} {place}", flush=True)
                first, second = (
                    ServiceCaller.resolve(layouts[alloc.node], alloc.id, f"{service}.mill", port)
                    for alloc in allocs["caller"]
                    if (alloc.node != server.node) == is_remote
                )
                if service == "db":
                    figures.append(compare_queries(first, direct, place))
                    continue
                names = Path(first.netns).name, layouts[server.node].container_netns(server.id)
                with nat_floor.connect_through_bare_nat(*names, across_nodes=is_remote) as address:
                    figures += compare_transfers(program, first, address, place, rounds)
                figures += compare_short_connections([first, second], direct, place)
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=201)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "registry") as url:
        program = Path(name) / "round_trip"
        publish_images(url, program)
        figures = asyncio.run(compare(Path(name), url.removeprefix("http://"), program, rounds))
    for figure in figures:
        publish(figure)
        target = f" (target: {figure.target})" if figure.target else ""
        print(f"{figure.what}: {figure.measured}; {figure.baseline}; {figure.ratio}{target}")
    return 1 if any(figure.misses_target for figure in figures) else 0


if __name__ == "__main__":
    treat_termination_as_interrupt()
    raise SystemExit(main())

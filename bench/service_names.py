"""The cost of calling a service by its name instead of at its container's address:
`python -m bench.service_names`.

Round trips, downloads and `pgbench` alternate between both addresses, from a container on the
service's node and from one on another node. The nodes are those of `mill dev`, so no tunnel hides
the difference. Needs gcc and Debian's PostgreSQL 15. Exits with 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import statistics
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from bench import nat_floor
from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, format_ratio, publish
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import run_cluster
from tests.end_to_end.service_callers import ServiceCaller
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.registry import local_registry
from tests.proof.postgres_upgrade import DEBIAN_BIN_DIR, build_postgres_layer

T = TypeVar("T")

TARGETS = "1.3", "at least 0.8"
"""For the ratios of a round trip's duration and of a download's rate."""
PGBENCH_ROUNDS, PGBENCH_TRANSACTIONS = 5, 3000
PORTS = {"echo": 5000, "db": 5432}
MANIFEST = """
service "echo" { image = "REG/round-trip:v1"; port = 5000 }
service "caller" { image = "REG/round-trip:v1"; replicas = 2 }
service "db" {
  image = "REG/postgres:15"; port = 5432
  entrypoint = ["su", "-p", "postgres", "-c", <<-EOT
    cd /usr/lib/postgresql/15/bin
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
    layer = build_postgres_layer(
        DEBIAN_BIN_DIR, Path("/usr/share/postgresql/15"), DEBIAN_BIN_DIR.with_name("lib")
    )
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
    what: str, unit: str, by_name: list[float], direct: list[float], target: str = ""
) -> Figure:
    return Figure(
        what,
        f"{statistics.median(by_name):,.0f} {unit}",
        f"the container's address: {statistics.median(direct):,.0f} {unit}",
        format_ratio(by_name, direct),
        target,
    )


def compare_transfers(
    program: Path,
    netns: str,
    addresses: tuple[str, str],
    suffix: str,
    rounds: int,
    targets: tuple[str, str] = ("", ""),
) -> list[Figure]:
    """Compare a service's address with its container's, in this order in `addresses`."""

    def measure(address: str) -> list[float]:
        return [float(word) for word in run_in(netns, program, address).split()]

    samples = alternate(measure, *addresses, rounds)
    name_us, direct_us = ([row[0] * 1e6 for row in rows] for rows in samples)
    name_rate, direct_rate = ([row[1] / 1e6 for row in rows] for rows in samples)
    return [
        build_figure(f"a round trip {suffix}", "µs", name_us, direct_us, targets[0]),
        build_figure(f"a download {suffix}", "MB/s", name_rate, direct_rate, targets[1]),
    ]


def compare_queries(caller: ServiceCaller, direct: str, place: str) -> Figure:
    def measure(address: str) -> float:
        output = run_pgbench(caller.netns, address, "-nS", f"-t{PGBENCH_TRANSACTIONS}")
        return float(re.findall(r"tps = ([\d.]+)", output)[0])

    run_pgbench(caller.netns, caller.address, "--initialize", "--quiet")
    by_name, by_address = alternate(measure, caller.address, direct, PGBENCH_ROUNDS)
    what = f"`pgbench --select-only` by a service's name, {place}"
    return build_figure(what, "queries/s", by_name, by_address)


async def compare(directory: Path, registry: str, program: Path, rounds: int) -> list[Figure]:
    figures = []
    async with run_cluster(directory / "cluster", registry, nodes=2) as cluster:
        steps = await cluster.deploy(MANIFEST)
        assert steps[-1][0] == "done", steps[-1]
        async with cluster.client() as client:
            allocs = {name: (await client.service(name)).allocations for name in ("caller", *PORTS)}
        assert len({alloc.node for alloc in allocs["caller"]}) == 2
        for service, port in PORTS.items():
            (server,) = allocs[service]
            direct = server.address.partition(":")[0]
            for alloc in sorted(allocs["caller"], key=lambda alloc: alloc.node != server.node):
                config = load_node_config(cluster.dev.data_dir / alloc.node / "node.json")
                layout = config.network_layout
                caller = ServiceCaller.resolve(layout, alloc.id, f"{service}.mill", port)
                place = "on one node" if alloc.node == server.node else "across two nodes"
                print(f"measuring {service} {place}", flush=True)
                if service == "db":
                    figures.append(compare_queries(caller, direct, place))
                else:
                    addresses, suffix = (caller.address, direct), f"by a service's name, {place}"
                    figures += compare_transfers(
                        program, caller.netns, addresses, suffix, rounds, TARGETS
                    )
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=41)
    rounds = parser.parse_args().rounds
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "registry") as url:
        program = Path(name) / "round_trip"
        publish_images(url, program)
        figures = asyncio.run(compare(Path(name), url.removeprefix("http://"), program, rounds))
        print("measuring the kernel's NAT without mill", flush=True)
        with nat_floor.serve_behind_bare_nat(program) as netns:
            addresses = nat_floor.SERVICE_ADDRESS, nat_floor.SERVER_ADDRESS
            suffix = "through the kernel's NAT without mill, on one node"
            figures += compare_transfers(program, netns, addresses, suffix, rounds)
    for figure in figures:
        publish(figure)
        target = f" (target: {figure.target})" if figure.target else ""
        print(f"{figure.what}: {figure.measured}; {figure.baseline}; {figure.ratio}{target}")
    return 1 if any(figure.misses_target for figure in figures) else 0


if __name__ == "__main__":
    treat_termination_as_interrupt()
    raise SystemExit(main())

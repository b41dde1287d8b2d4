"""Prove a cluster of twenty machines under load: `python -m tests.machines.twenty_nodes`.

The machines are network namespaces, connected by WireGuard. One cluster of this version is formed,
deploys, loses three machines, drains its leader and rotates its keys. A second one starts at an old
release and is upgraded node by node. It is separate because twenty idle nodes of that release keep
two cores busy, which would distort all other figures.

No acknowledged write may be lost. No request may fail, unless it was sent to a lost machine.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

import pytest

from reconciler.executor.leader.nodes.membership import desired_voter_count
from reconciler.net.wireguard import WIREGUARD_GO_PROCESS_NAME
from reconciler.version import VERSION
from tests.end_to_end.conftest import container_skip_reason
from tests.machines.callers import secret_names
from tests.machines.cluster import (
    ROOT,
    LabCluster,
    create_demo_registry,
    lab_cluster,
    read_command_line,
)
from tests.machines.cluster_load import ClusterLoad, IngressRequest
from tests.machines.rolling import upgrade_node, upgrade_order
from tests.support.wait import raise_priority
from tests.upgrade.versions import OLDEST_PEER_COMMIT, extract_release

MANIFEST = """
service "web" {{
  image = "REG/web:v1"
  port = 3000; replicas = {replicas}; cpu = 0.1; memory = "64M"
  env {{ ROUND = "{round}" }}
  health {{ path = "/health" }}
  route "app.example.com" {{ path = "/" }}
}}
"""
WAIT_TIMEOUT_S = 300.0
MIN_REQUESTS_PER_MACHINE = 4
"""Each phase lasts until every ingress has had a request of each kind."""
UPGRADED_AGENT_NICE = -20
"""With the same share of two cores as nineteen busy nodes of the old release, an agent takes about
20 s to start. The leader then marks its node down, and replaces its replica.
"""


def report(message: str) -> None:
    """Print a line of progress."""
    print(f"{time.strftime('%H:%M:%S')} {message}", flush=True)


def machine_number(node: str) -> int:
    return int(node.removeprefix("node-"))


@dataclass
class ClusterProof:
    """The phases of the proof, on one cluster that has a replica of `web` for each machine."""

    machines: LabCluster
    load: ClusterLoad
    _round: int = 0
    _lost_allocs: frozenset[str] = frozenset()
    _checked_requests: int = 0
    _checked_writes: int = 0

    @property
    def numbers(self) -> list[int]:
        """The numbers of all machines."""
        return [machine.number for machine in self.machines.lab.machines]

    @property
    def via(self) -> int:
        """A machine whose API works."""
        return max(set(self.numbers) - self.load.lost - self.load.without_agent)

    # -- phases ------------------------------------------------------------------------------------

    def join_all(self) -> None:
        """Form the cluster, deploy the service, and check that its traffic is encrypted."""
        report(f"join {len(self.numbers)} machines")
        started_at = time.monotonic()
        self.machines.init(1)
        for number in self.numbers[1:]:
            self.machines.join(number)
            report(f"  node-{number} has joined")
        self._wait_until_all_ready()
        report(f"  all are ready after {time.monotonic() - started_at:.1f} s")
        self._prioritize_tunnels()
        self.deploy()
        assert self.machines.get_json(self.via, "status")["encryption"]["encrypted"]

    def _prioritize_tunnels(self) -> None:
        """Give wireguard-go, if it is in use, the highest CPU priority.

        Twenty agents with a raised priority would otherwise starve it. Its node would then appear
        unreachable, and the others would abort their requests to it.
        """
        for number in self.numbers:
            for pid in self.machines.processes(number):
                if WIREGUARD_GO_PROCESS_NAME in read_command_line(pid):
                    for thread in Path(f"/proc/{pid}/task").iterdir():
                        raise_priority(int(thread.name), UPGRADED_AGENT_NICE)

    def deploy(self) -> None:
        """Replace all replicas, and check that every machine runs one of the new ones."""
        before, started_at = self._healthy_allocs(), time.monotonic()
        self._round += 1
        manifest = MANIFEST.format(replicas=len(self.numbers), round=self._round)
        self.machines.deploy_successfully(self.via, manifest)
        report(f"  deployed {len(self.numbers)} replicas in {time.monotonic() - started_at:.1f} s")
        after = self._healthy_allocs()
        assert not before.keys() & after.keys(), "old replicas still run"
        assert sorted(after.values()) == self.numbers, after

    def lose_machines(self) -> None:
        """Cut the power of the leader, another voter and a learner at the same moment.

        Five voters survive the loss of two. A cluster of five has no learner to lose.
        """
        leader, rows = self.machines.leader(self.via), self.machines.nodes(self.via)
        followers = [number for number in self.numbers if number != leader]
        voters = [number for number in followers if rows[f"node-{number}"]["voter"]]
        learners = [number for number in followers if number not in voters]
        lost = [leader, voters[0], *learners[:1]]
        self._lost_allocs = frozenset(
            alloc for alloc, number in self._healthy_allocs().items() if number in lost
        )
        report(f"  losing machines {lost}, of which {leader} is the leader")
        self.load.lost.update(lost)
        started_at = time.monotonic()
        # Without this, the kernel would reset connections, which a dead machine does not do.
        self.machines.lab.isolate(*lost)
        self.machines.wait_until(lambda: self.machines.leader(self.via) not in (0, leader))
        report(f"  a new leader after {time.monotonic() - started_at:.1f} s")
        for number in lost:
            self.machines.power_off(number)
        self._wait_until_replicas_run_without(lost)
        report(f"  all replicas are healthy again after {time.monotonic() - started_at:.1f} s")

    def restart_lost_machines(self) -> None:
        """Power the lost machines on, and wait until each serves requests again."""
        self.machines.lab.heal()
        for number in self.load.lost:
            self.machines.start_agent(number)
        self._wait_until_all_ready()
        self._prioritize_tunnels()
        for number in self.load.lost:
            self.machines.wait_until(lambda n=number: bool(self.machines.responding_allocs(n, 1)))
        self.load.lost.clear()

    def drain_leader(self) -> None:
        """Drain the leader's machine, check that it is empty and a follower, and undrain it."""
        leader = self.machines.leader(self.via)
        assert leader in self._healthy_allocs().values()
        self.machines.mill(self.via, "drain", f"node-{leader}", timeout_s=WAIT_TIMEOUT_S)
        assert self.machines.leader(self.via) not in (0, leader)
        assert not self.machines.containers(leader)
        self._wait_until_replicas_run_without([leader])
        self.machines.mill(self.via, "undrain", f"node-{leader}")
        self._wait_until_all_ready()

    def rotate_keys(self) -> None:
        """Switch all tunnels to new keys."""

        def read_generation() -> int:
            return self.machines.get_json(self.via, "status")["encryption"]["generation"]

        before = read_generation()
        self.machines.mill(self.via, "encrypt", timeout_s=WAIT_TIMEOUT_S)
        self.machines.wait_until(lambda: read_generation() == before + 1, WAIT_TIMEOUT_S)
        self._prioritize_tunnels()
        report(f"  all nodes use the keys of generation {before + 1}")

    def upgrade(self, numbers: list[int]) -> None:
        """Upgrade these machines one by one, without restarting a container."""
        self._wait_until_replicas_run_without(())
        before = self._healthy_allocs()
        for number in numbers:
            started_at = time.monotonic()
            with self.load.avoiding_api_of(number):
                upgrade_node(self.machines, number, ROOT)
                self.machines.wait_until(
                    lambda n=number: self.machines.nodes(n)[f"node-{n}"]["version"] == VERSION
                )
            report(f"  node-{number} runs {VERSION} after {time.monotonic() - started_at:.1f} s")
        # An allocation is not listed as healthy while a probe on an overloaded machine is late.
        self._wait_until_replicas_run_without(())
        after = self._healthy_allocs()
        assert after == before, f"replicas were replaced: {before} became {after}"

    # -- checks ------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def phase(self, title: str, *, may_reject_writes: bool = False) -> Iterator[None]:
        """Print a phase's figures, and check all requests and writes since the previous phase."""
        report(title)
        started_at = time.monotonic()
        yield
        duration_s = time.monotonic() - started_at
        self._wait_for_more_load()
        requests = self.load.requests[self._checked_requests :]
        writes = self.load.writes[self._checked_writes :]
        self._checked_requests += len(requests)
        self._checked_writes += len(writes)
        failed_requests = [request for request in requests if request.error]
        failed_writes = [write for write in writes if not write.acknowledged]
        report(
            f"  {duration_s:.1f} s; {len(requests)} requests, {len(failed_requests)} failed, "
            f"slowest {max(request.duration_s for request in requests):.2f} s; "
            f"{len(writes)} writes, {len(failed_writes)} not acknowledged"
        )
        self._check_sent_to_lost_replicas(failed_requests)
        assert may_reject_writes or not failed_writes, failed_writes[:5]
        self._check_no_write_lost()

    def _wait_for_more_load(self) -> None:
        """Wait until every ingress has had more requests, and another write is acknowledged."""
        load, first_request, first_write = self.load, len(self.load.requests), len(self.load.writes)

        def has_more_load() -> bool:
            counts = Counter(request.machine for request in load.requests[first_request:])
            return any(write.acknowledged for write in load.writes[first_write:]) and all(
                counts[number] >= MIN_REQUESTS_PER_MACHINE
                for number in set(self.numbers) - load.lost
            )

        self.machines.wait_until(has_more_load)

    def _check_sent_to_lost_replicas(self, failed: list[IngressRequest]) -> None:
        """Check in the access log that each failed request was a POST to a replica that was lost.

        The ingress cannot repeat those, because the replica may have acted on them.
        """
        if not self.load.lost:
            assert not failed, failed[:5]
            return
        # The command fails for the lost machines, after it has printed the lines of the others.
        output = self.machines.run_mill(
            self.via, "logs", "--access", "web", "--since", "10m"
        ).stdout
        lines = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
        allocs = {line["path"]: line.get("alloc") for line in lines}
        assert self._lost_allocs & set(allocs.values()), "no request ever reached a lost replica"
        unexplained = [
            (request, allocs.get(request.path))
            for request in failed
            if request.method != "POST" or allocs.get(request.path) not in self._lost_allocs
        ]
        assert not unexplained, unexplained[:5]
        if failed:
            report("  each failed request was a POST that had been sent to a lost machine")

    def _check_no_write_lost(self) -> None:
        """Check that the cluster, and then each node's own state, has all acknowledged writes."""
        writes = list(self.load.writes)
        acknowledged = {write.name for write in writes if write.acknowledged}
        names = secret_names(self.machines, self.via)
        assert not acknowledged - names, f"lost writes: {sorted(acknowledged - names)}"
        assert not {write.name for write in writes if write.definitely_rejected} & names

        def has_all_writes(number: int) -> bool:
            rows = self.machines.get_json(number, "secrets?stale=ok")["secrets"]
            return acknowledged <= {row["name"] for row in rows}

        for number in set(self.numbers) - self.load.lost:
            self.machines.wait_until(lambda n=number: has_all_writes(n))

    def _healthy_allocs(self) -> dict[str, int]:
        """Return the machine of each healthy allocation."""
        return {
            alloc: machine_number(row["node"])
            for alloc, row in self.machines.allocations(self.via).items()
            if row["status"] == "healthy"
        }

    def _wait_until_replicas_run_without(self, excluded: Collection[int]) -> None:
        def is_complete() -> bool:
            numbers = self._healthy_allocs().values()
            return len(numbers) == len(self.numbers) and not set(numbers) & set(excluded)

        self.machines.wait_until(is_complete, WAIT_TIMEOUT_S)

    def _wait_until_all_ready(self) -> None:
        voters = desired_voter_count(len(self.numbers))
        self.machines.wait_until(
            lambda: self.machines.is_ready(set(self.numbers), voters, self.via), WAIT_TIMEOUT_S
        )


def prove_operation(proof: ClusterProof) -> None:
    """Form a cluster of this version, and operate it under load."""
    proof.join_all()
    with proof.load.running():
        with proof.phase("deploy under load"):
            proof.deploy()
        with proof.phase("lose machines", may_reject_writes=True):
            proof.lose_machines()
        with proof.phase("restart the lost machines, and deploy"):
            proof.restart_lost_machines()
            proof.deploy()
        with proof.phase("drain the leader"):
            proof.drain_leader()
        with proof.phase("rotate the tunnel keys"):
            proof.rotate_keys()
        with proof.phase("deploy with the new keys"):
            proof.deploy()


def prove_upgrade(proof: ClusterProof, release_tree: Path) -> None:
    """Form a cluster of an old release, and upgrade it under load, the leader last."""
    proof.machines.trees = dict.fromkeys(proof.numbers, release_tree)
    proof.join_all()
    proof.machines.agent_nice = UPGRADED_AGENT_NICE
    order = upgrade_order(proof.machines, len(proof.numbers))
    half = len(order) // 2
    with proof.load.running():
        with proof.phase(f"upgrade {half} machines from {release_tree.name}"):
            proof.upgrade(order[:half])
        with proof.phase("deploy with two versions"):
            proof.deploy()
        with proof.phase(f"upgrade the other {len(order) - half} machines"):
            proof.upgrade(order[half:])
        with proof.phase("deploy after the upgrade"):
            proof.deploy()


@contextlib.contextmanager
def cluster_proof(
    count: int, directory: Path, images: Path, logs: Path | None
) -> Iterator[ClusterProof]:
    """Provide machines for one cluster. On exit, copy the agents' logs to `logs` and clean up."""
    with lab_cluster(count, directory, images) as machines:
        try:
            yield ClusterProof(machines, ClusterLoad(machines))
        finally:
            _set_interrupt_handler(signal.SIG_IGN)  # an interrupt would leave machines behind
            report("removing the machines")
            if logs is not None:
                logs.mkdir(parents=True, exist_ok=True)
                for log in directory.glob("agent-*.log"):
                    shutil.copy(log, logs / f"{directory.name}-{log.name}")
    _set_interrupt_handler(_interrupt_once)


def _set_interrupt_handler(
    handler: Callable[[int, FrameType | None], None] | signal.Handlers,
) -> None:
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, handler)


def _interrupt_once(_signum: int, _frame: FrameType | None) -> None:
    """Raise KeyboardInterrupt, and ignore further signals so that the cleanup can finish."""
    _set_interrupt_handler(signal.SIG_IGN)
    raise KeyboardInterrupt


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.machines.twenty_nodes", description=main.__doc__
    )
    parser.add_argument(
        "--nodes", type=int, default=20, help="the number of machines (default: %(default)s)"
    )
    parser.add_argument("--only", choices=("operation", "upgrade"), help="the part to run")
    parser.add_argument(
        "--release",
        default=OLDEST_PEER_COMMIT,
        help="the commit or tag to upgrade from (default: %(default)s)",
    )
    parser.add_argument("--logs", type=Path, help="a directory that receives the agents' logs")
    options = parser.parse_args()
    if not 5 <= options.nodes <= 250:
        parser.error("--nodes must be from 5 to 250: a smaller cluster cannot lose two voters")
    if reason := container_skip_reason():
        parser.error(f"cannot run containers: this test {reason}")
    return options


def main() -> int:
    """Operate and upgrade a large cluster under load, and check every request and write."""
    options, started_at = _parse_arguments(), time.monotonic()
    _set_interrupt_handler(_interrupt_once)
    try:
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            release_tree = extract_release(directory, options.release)
            images = create_demo_registry(directory / "images")
            if options.only != "upgrade":
                with cluster_proof(options.nodes, directory / "new", images, options.logs) as proof:
                    prove_operation(proof)
            if options.only != "operation":
                with cluster_proof(options.nodes, directory / "old", images, options.logs) as proof:
                    prove_upgrade(proof, release_tree)
    except pytest.skip.Exception as missing:
        print(f"error: {missing}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        report("interrupted")
        return 130
    report(f"passed with {options.nodes} machines in {time.monotonic() - started_at:.0f} s")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())

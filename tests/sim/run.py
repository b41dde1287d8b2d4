"""Run the Raft simulation over a range of seeds: `python -m tests.sim.run --seeds 0..1000`.

A failing seed is printed with the command that replays it. The exit status is 1 if any seed failed.
"""

from __future__ import annotations

import argparse
import dataclasses
import logging
import random
import sys
import time
import traceback
from dataclasses import dataclass

from reconciler.raft import disk_and_quorum_recovery, pysyncobj_adapter
from reconciler.raft.disk_and_quorum_recovery import is_rejoining
from reconciler.raft.settings_and_members import Membership
from tests.sim import scenarios
from tests.sim.disk import SimDisk
from tests.sim.invariants import InvariantViolationError
from tests.sim.membership_changes import MembershipChanger
from tests.sim.world import SimNode, SimRaftCluster

FAULT_STEPS = 1500  # 10 ms each
MAX_SETTLE_STEPS = 1500  # steps allowed for convergence after the last fault


@dataclass(frozen=True)
class RaftSeedReport:
    """The statistics of one seed's run."""

    seed: int
    digest: str
    acked: int
    messages: int
    highest_term: int
    steps: int
    failed_disks: int
    reopened: int
    wiped: int = 0
    changes: int = 0


def run(
    seed: int,
    steps: int = FAULT_STEPS,
    *,
    bad_disks: bool = False,
    lost_disks: bool = False,
    membership: bool = False,
    **scenario_flags: bool,
) -> RaftSeedReport:
    """Simulate one cluster. Raises InvariantViolationError, or any error that the log raised.

    `bad_disks`: with every second fault, a disk temporarily fills up or fails. `lost_disks`: one
    disk at a time is lost, and its node rejoins. `membership`: members join and leave. Any other
    flag selects a targeted scenario from `scenarios.SCENARIOS`, which replaces all of these.
    """
    for name, enabled in scenario_flags.items():
        kind = scenarios.SCENARIOS[name]
        if enabled:
            return _run_scenario(seed, steps, kind)
    rng = random.Random(seed)
    members = rng.choice((1, 3, 3, 3, 5, 5))
    try:
        slow_s = rng.choice((0.0, 0.0, 0.5, 1.0, 3.0))
        cluster = SimRaftCluster(rng, members, unreliable=rng.random() < 0.5, slow_s=slow_s)
        changer = MembershipChanger(cluster) if membership else None
        burst = rng.choice((1, 2, 8))
        fault_every = rng.choice((5, 15, 40, 100))
        recovery_rate = rng.choice((0.2, 0.5, 1.0))
        wiped = 0
        for number in range(steps):
            cluster.step()
            _generate_load(cluster, burst)
            if changer is not None and number % changer.interval_steps == 0:
                changer.step()
            if number % fault_every == 0:
                _inject_fault(cluster, recovery_rate)
                if bad_disks and rng.random() < 0.5:
                    _inject_disk_fault(rng, rng.choice(list(cluster.nodes.values())).disk)
                if lost_disks and rng.random() < 0.3:
                    node = rng.choice(list(cluster.nodes.values()))
                    if _can_lose_disk(cluster, node):
                        cluster.wipe(node)
                        wiped += 1
        if changer is not None:
            changer.rejoin_stranded_nodes()
        return dataclasses.replace(_settle(cluster, seed, steps), wiped=wiped)
    finally:
        pysyncobj_adapter.set_time_source(time.monotonic, random.Random())


def run_seed(seed: int, **kinds: bool) -> None:
    """Call `run` and discard its report."""
    run(seed, **kinds)


def _run_scenario(seed: int, steps: int, kind: type[scenarios.FaultScenario]) -> RaftSeedReport:
    rng = random.Random(seed)
    try:
        cluster = kind.create_cluster(rng)
        scenario = kind(cluster)
        for number in range(steps):
            cluster.step()
            scenario.step(number)
        return _settle(cluster, seed, steps)
    finally:
        pysyncobj_adapter.set_time_source(time.monotonic, random.Random())


def _can_lose_disk(cluster: SimRaftCluster, node: SimNode) -> bool:
    """Return True if losing the node's disk affects only a minority in every possible
    configuration, and the node knows a current member.
    """
    if cluster.rejoining:
        return False
    memberships = [cluster.invariants.previous_membership.get(name) for name in cluster.nodes]
    if not all(each is not None and len(each.voters) > 2 for each in memberships):
        return False
    stored = disk_and_quorum_recovery.load_membership(node.disk) or Membership(node.founding)
    current = cluster.invariants.members or Membership(node.founding)
    return any(current.get(each.name) for each in stored.all_members if each.name != node.name)


def _generate_load(cluster: SimRaftCluster, burst: int) -> None:
    rng = cluster.rng
    if rng.random() < 0.5:
        node = rng.choice(list(cluster.nodes.values()))
        if node.leads and not node.paused:
            for _ in range(burst):
                cluster.propose(node)
            if rng.random() < 0.5:
                cluster.read(node)


def _inject_fault(cluster: SimRaftCluster, recovery_rate: float) -> None:
    """Inject one fault or heal some. Leaders are chosen more often than other nodes."""
    rng = cluster.rng
    nodes = list(cluster.nodes.values())
    leaders = [each for each in nodes if each.leads]
    node, other = rng.choice(leaders or nodes), rng.choice(nodes)
    if rng.random() < 0.6:
        node = rng.choice(nodes)
    match rng.randrange(12):
        case 0 | 1 if node.raft is not None or node.closed:
            cluster.crash(node)
        case 2 if node is not other:
            cluster.cut(node.name, other.name)
            cluster.cut(other.name, node.name)
        case 3 if node is not other:
            cluster.cut(node.name, other.name)
        case 4:
            for each in nodes:
                if each is not node:
                    cluster.cut(node.name, each.name)
                    cluster.cut(each.name, node.name)
        case 5:
            node.paused_until_s = cluster.now_s + rng.uniform(0.1, 3.0)
        case 6 if rng.random() < 0.3:
            _inject_disk_fault(rng, node.disk)
        case 7:
            node.skew_s += rng.uniform(0.0, 0.5)
        case 8 if rng.random() < 0.2:
            for each in cluster.live:
                cluster.crash(each)
        case 9 if node.raft is not None:
            cluster.crash(
                node
            )  # restart immediately: its votes and acknowledgements must still hold
            cluster.restart(node)
        case 10 if node.raft is not None or node.closed:
            cluster.kill(node)  # data that its last sync failed to write may still appear written
            cluster.restart(node)
        case _:
            cluster.network.cut.clear()
    for each in nodes:
        if each.disk.faulty and rng.random() < recovery_rate:
            each.disk.repair()
        if each.raft is None and not each.closed and rng.random() < recovery_rate:
            cluster.restart(each)


def _inject_disk_fault(rng: random.Random, disk: SimDisk) -> None:
    """Make the disk full, unable to sync, or intermittently failing."""
    match rng.randrange(3):
        case 0:
            disk.full = True
        case 1:
            disk.broken = True
        case _:
            disk.failure_rate = rng.choice((0.02, 0.2, 0.5))


def _settle(cluster: SimRaftCluster, seed: int, steps: int) -> RaftSeedReport:
    """Heal all faults, then check that a leader emerges, states converge and no acknowledged write
    is lost.
    """
    cluster.heal()
    settle_steps = 0
    proposed = False
    while not (proposed and _has_converged(cluster)):
        settle_steps += 1
        if settle_steps > MAX_SETTLE_STEPS:
            raise InvariantViolationError(
                f"no agreement {MAX_SETTLE_STEPS} steps after the last fault"
            )
        cluster.step()
        leader = next(
            (node for node in cluster.live if node.raft and node.raft.is_leader_with_applied_log),
            None,
        )
        if leader is not None and not proposed:
            before = len(cluster.invariants.acked)
            cluster.propose(leader)
            for _ in range(100):
                cluster.step()
            proposed = len(cluster.invariants.acked) > before
    reference = dict(cluster.members[0].machine.items)
    for index, command in cluster.invariants.acked.items():
        if reference.get(index) != command:
            raise InvariantViolationError(f"acknowledged {command!r} at {index} is lost")
    return RaftSeedReport(
        seed,
        cluster.network.digest.hexdigest()[:16],
        len(cluster.invariants.acked),
        cluster.network.delivered,
        max(node.term for node in cluster.live),
        steps + settle_steps,
        cluster.failed_disks,
        cluster.reopened,
        changes=cluster.changes,
    )


def _has_converged(cluster: SimRaftCluster) -> bool:
    """Return True if all members have applied the same commands and none is still rejoining."""
    members = cluster.members
    if not members or any(is_rejoining(node.disk) for node in members):
        return False
    return all(node.machine.items == members[0].machine.items for node in members)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="0..100", help="A..B, B not included; or one seed")
    parser.add_argument("--steps", type=int, default=FAULT_STEPS)
    parser.add_argument("--bad-disks", action="store_true", help="disks fail much more often")
    parser.add_argument("--lost-disks", action="store_true", help="disks are lost for good")
    parser.add_argument("--membership", action="store_true", help="members come and go")
    parser.add_argument("--stale-acks", action="store_true", help="answers out of older terms")
    parser.add_argument("--rivals", action="store_true", help="two candidates, voters that crash")
    parser.add_argument("--stale-reads", action="store_true", help="leaders asked in their sleep")
    parser.add_argument("--lost-names", action="store_true", help="renames that a crash undoes")
    parser.add_argument("--old-disks", action="store_true", help="restore nodes from old snapshots")
    options = parser.parse_args(arguments)
    first, _, end = options.seeds.partition("..")
    seeds = range(int(first), int(end) if end else int(first) + 1)
    logging.disable(logging.CRITICAL)
    kinds = {
        name: enabled for name, enabled in vars(options).items() if name not in ("seeds", "steps")
    }
    started_at, reports, failed = time.monotonic(), [], []
    for seed in seeds:
        try:
            reports.append(run(seed, options.steps, **kinds))
        except Exception as error:  # noqa: BLE001  # a failing seed is a result
            failed.append(seed)
            print(f"seed {seed} FAILED: {type(error).__name__}: {error}")
            flags = "".join(
                f" --{name.replace('_', '-')}" for name, enabled in kinds.items() if enabled
            )
            print(
                f"  replay: python -m tests.sim.run --seeds {seed} --steps {options.steps}{flags}"
            )
            if len(seeds) == 1:
                traceback.print_exc()
    elapsed_s = time.monotonic() - started_at
    steps = sum(report.steps for report in reports)
    messages = sum(report.messages for report in reports)
    acked = sum(report.acked for report in reports)
    failed_disks = sum(report.failed_disks for report in reports)
    reopened = sum(report.reopened for report in reports)
    wiped = sum(report.wiped for report in reports)
    changes = sum(report.changes for report in reports)
    digest = reports[-1].digest if reports else "-"
    print(
        f"{len(seeds)} seeds, {len(failed)} failed, {steps * 0.01:.0f} simulated s in"
        f" {elapsed_s:.1f} s ({steps / elapsed_s:.0f} steps/s), {messages} messages, {acked} acked,"
        f" {failed_disks} failed disks, {reopened} logs open again, {wiped} disks lost,"
        f" {changes} changes of members,"
        f" last digest {digest}"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

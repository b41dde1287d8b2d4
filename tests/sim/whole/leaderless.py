"""Simulate long outages of the leader: `python -m tests.sim.whole.leaderless --seeds 0..300`.

Each outage begins in the middle of random deploys, task runs and volume moves. Meanwhile containers
crash and machines reboot. Afterwards the cluster must converge.
"""

from __future__ import annotations

import argparse
import logging
import random
import sys
from collections.abc import Callable
from functools import partial

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.fsm import commands as c
from reconciler.language.spec import Volume
from tests.sim.whole import stories
from tests.sim.whole.machines import SimOperator
from tests.sim.whole.process import SimProcess
from tests.sim.whole.run import settle
from tests.sim.whole.users import SimUsers, UserOperation, service
from tests.sim.whole.world import SimCluster, SimClusterNode

OUTAGE_STEPS = 3_000  # 10 ms each
DB = service("db", volumes=(Volume(name="db", path="/data", size_bytes=10**9),))


def cut_off(world: SimCluster, node: SimClusterNode, *, raft: bool, agents: bool) -> None:
    """Block a node's Raft traffic, its agent sessions or both, in both directions."""
    for other in world.present:
        for direction in ((node.name, other.name), (other.name, node.name)):
            if raft and other is not node:
                world.cut(*direction)
            if agents and other is not node:
                world.streams.cut.add(direction)


def reboot(world: SimCluster, node: SimClusterNode) -> None:
    world.cluster_invariants.record_fault(node.name)
    world.crash(node)
    world.restart(node)


def _begin_outage(world: SimCluster) -> None:
    node = world.rng.choice(world.present)
    match world.rng.choice(("survivor", "split", "isolated", "agent port", "blackout")):
        case "survivor":
            for other in world.present:
                if other is not node:
                    world.crash(other)
        case "split":
            for each in world.present:
                cut_off(world, each, raft=True, agents=True)
        case "isolated":
            cut_off(world, node, raft=True, agents=True)
        case "agent port":
            cut_off(world, node, raft=False, agents=True)
        case _:
            for each in world.present:
                world.cluster_invariants.record_fault(each.name)
                world.crash(each)
            world.restart(node)


def _inject_fault(world: SimCluster) -> None:
    rng = world.rng
    node = rng.choice([node for node in world.present if node.process is not None])
    running = [a for a, item in sorted(node.containers.by_alloc.items()) if not item.exit_status]
    kind = rng.choices(("exit", "reboot", "agent"), (8, 1, 1))[0]
    if kind == "reboot":
        reboot(world, node)
    elif kind == "agent":
        world.cluster_invariants.record_fault(node.name)
        world.kill(node)
        world.restart(node)
    elif running:
        alloc = rng.choice(running)
        world.cluster_invariants.record_fault(alloc)
        node.containers.by_alloc[alloc].mark_exited(ContainerExit(rng.choice((0, 1)), oom=False))


async def _move_volume(to: str, process: SimProcess) -> str:
    await process.ledger.propose_command(c.MoveVolumes(names=("db",), to=to))
    return ""


def make_outage_story(seed: int, rounds: int = 2) -> Callable[[stories.StoryRecorder], None]:
    """Return a story with random outages. The invariants are checked at every step."""

    def story(recorder: stories.StoryRecorder) -> None:
        world, rng = recorder.world, random.Random(seed)
        web = service("web", replicas=3, depends_on=())
        recorder.deploy("the services", DB, web, service("worker"), service("clock"))
        recorder.wait_for_deploys()
        world.rng.seed(seed)
        users = SimUsers(world, interval_s=2.0, desired_specs={"db": DB, "web": web})
        operator = SimOperator(world, users, interval_s=8.0)
        for _ in range(rounds):
            if rng.random() < 0.5:
                move = partial(_move_volume, rng.choice(world.present).name)
                users.pending.append(UserOperation("move", "", move))
            for _ in range(rng.randrange(20, 600)):
                world.step()
                users.step()
            _begin_outage(world)
            for _ in range(OUTAGE_STEPS):
                world.step()
                users.step()
                if rng.random() < 0.004:
                    _inject_fault(world)
            settle(world, users, operator)
        recorder.lines = [str(world.leaderless_invariants.local_restarts)]

    return story


def run_seed(seed: int, rounds: int = 2) -> int:
    """Simulate one cluster, and return the number of restarts without a leader."""
    return int(stories.run_story(make_outage_story(seed, rounds)))


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="0..300", help="A..B, B not included; or one seed")
    first, _, end = parser.parse_args(arguments).seeds.partition("..")
    seeds = range(int(first), int(end) if end else int(first) + 1)
    logging.disable(logging.CRITICAL)
    restarts = failed = 0
    for seed in seeds:
        try:
            restarts += run_seed(seed)
        except AssertionError as error:
            failed += 1
            print(f"seed {seed} FAILED: {error}", flush=True)
    print(f"{len(seeds)} seeds, {failed} failed, {restarts} restarts without a leader")
    return 1 if failed or not restarts else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Services move between three sources in the whole-cluster simulation, while leaders die.

The real source controller runs on each leader. No service may ever be removed or redeployed, and
each must end up with the source that declares it.

    python -m tests.sim.whole.workload_moves --seeds 20
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from pathlib import Path

import msgspec

from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Source
from reconciler.git.reader.reader_messages import (
    BranchOrPathMissing,
    BranchUnchanged,
    CommitManifests,
    PollResult,
)
from reconciler.git.sources.source_controller import SourceController
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.raft import pysyncobj_adapter
from tests.sim.whole.helpers import send
from tests.sim.whole.process import SimManifestReader, SimProcess
from tests.sim.whole.run import deferred_gc, fail_on_logged_errors
from tests.sim.whole.stories import StoryRecorder
from tests.sim.whole.users import PULL_BUDGET_MS, service
from tests.sim.whole.world import SimCluster

SOURCES = ("shop", "sites", "tools")
SERVICES = ("blog", "wiki", "chat")
SETTLE_TIMEOUT_S = 120.0


class MoveScenario:
    """A repository with one directory per source, and a developer who moves files between them."""

    def __init__(self, world: SimCluster) -> None:
        self.world = world
        self.recorder = StoryRecorder(world)
        self.commits = [dict(zip(SERVICES, SOURCES, strict=True))]
        """For each commit, the source that declares each service."""
        self.leaders_killed = 0
        self.owner_changes = 0
        self._services = {}
        world.leader_loops["sources"] = self._run_source_controller

    @property
    def state(self) -> State:
        return self.world.cluster_invariants.newest

    def run(self, actions: int) -> None:
        """Push random moves and kill leaders, then wait until the cluster matches the head."""
        rng = self.world.rng
        for name in SOURCES:
            source = Source(name=name, url="file:///app", path=f"/{name}", poll_ms=1_000)
            send(
                self.recorder,
                lambda process, s=source: process.ledger.propose_command(c.PutSource(s)),
            )
        self._settle()
        self._services = dict(self.state.services)
        for _ in range(actions):
            moved = {name: rng.choice(SOURCES) for name in rng.sample(SERVICES, rng.choice((1, 2)))}
            self.commits.append(self.commits[-1] | moved)
            self._wait(rng.choice((0.05, 0.5, 1.0, 2.5)))
            if rng.random() < 0.3:
                leader = self.recorder.wait_for_leader()
                self.world.kill(leader)
                self.leaders_killed += 1
                self._wait(rng.choice((0.1, 1.5)))
                self.world.restart(leader)
        self._settle()

    def _settle(self) -> None:
        deadline_s = self.world.now_s + SETTLE_TIMEOUT_S
        while {name: s.owner for name, s in self.state.services.items()} != self.commits[-1]:
            assert self.world.now_s < deadline_s, f"the moves are stuck: {self.state.sources}"
            self._wait(0.5)

    def _wait(self, duration_s: float) -> None:
        until_s = self.world.now_s + duration_s
        while self.world.now_s < until_s:
            self.world.step()
            for name, before in self._services.items():
                now = self.state.services.get(name)
                assert now is not None, f"{name} was removed"
                assert (now.vip, now.revisions) == (before.vip, before.revisions), name
                self.owner_changes += now.owner != before.owner
                self._services[name] = now

    async def _delay(self) -> None:
        await asyncio.sleep(self.world.rng.choice((0.01, 0.1, 0.8)))

    async def _poll(self, _: object, branch: str, path: str, last: str, **__: object) -> PollResult:
        head, owners = f"{len(self.commits):04}" * 10, self.commits[-1]
        await self._delay()
        if head == last:
            return BranchUnchanged(head)
        specs = [
            service(name, depends_on=()) for name in SERVICES if path in ("/", f"/{owners[name]}")
        ]
        if not specs:
            return BranchOrPathMissing(f"{path} not found", head)
        return CommitManifests(head, {"app.mill": msgspec.msgpack.encode(specs)})

    async def _run_source_controller(self, process: SimProcess) -> None:
        reader = SimManifestReader()

        async def start_deploy(source: Source, commit: CommitManifests, _: SyncOptions) -> str:
            await self._delay()
            return await process.deploys.start(
                DeployRequest(
                    files=commit.files or {"app.mill": msgspec.msgpack.encode(())},
                    pull_budget_ms=PULL_BUDGET_MS,
                    owner=source.name,
                    prune=True,
                    origin=DeployTrigger(kind="git", source=source.name, commit=commit.sha),
                )
            )

        await SourceController(
            process.ledger,
            self._poll,
            start_deploy,
            lambda _: None,
            chance=self.world.rng.random,
            parse_manifests=reader.parse_manifest,
        ).run()


def run_move_scenario(seed: int, actions: int, directory: Path) -> MoveScenario:
    """Run one simulation. Raises AssertionError if a service is interrupted or does not arrive."""
    with fail_on_logged_errors() as worlds, deferred_gc():
        world = SimCluster(random.Random(seed), 3, directory, unreliable=False, slow_s=0.0)
        worlds.append(world)
        try:
            scenario = MoveScenario(world)
            scenario.run(actions)
            return scenario
        finally:
            world.close()
            pysyncobj_adapter.set_time_source(time.monotonic, random.Random())


def main() -> None:
    """Run many seeds, and print what each has exercised."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=20)
    for seed in range(parser.parse_args().seeds):
        with tempfile.TemporaryDirectory() as directory:
            scenario = run_move_scenario(seed, 25, Path(directory))
        print(
            f"seed {seed}: {scenario.owner_changes} moves, "
            f"{scenario.leaders_killed} leaders killed",
            flush=True,
        )


if __name__ == "__main__":
    main()

"""Release gates in the whole-cluster simulation, while leaders die.

The real source controller runs on each leader. A developer pushes commits, of which some fail their
checks and some crash on staging; a CI system reports checks; an operator approves. The invariant is
checked against what these actors did, not against the verdicts in the log. With an even seed,
staging has the default watch.

    python -m tests.sim.whole.release_gates --seeds 50
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployTrigger, ReleaseGates, Source
from reconciler.git.forges.check_matching import CheckOutcome
from reconciler.git.forges.forge_checks import CheckResults, ChecksUnavailable
from reconciler.git.reader.reader_messages import BranchUnchanged, CommitManifests, PollResult
from reconciler.git.sources.release_gate_evaluator import ReleaseGateDependencies
from reconciler.git.sources.source_controller import SourceController
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.raft import pysyncobj_adapter
from tests.sim.whole.helpers import send
from tests.sim.whole.process import SimProcess
from tests.sim.whole.run import deferred_gc, fail_on_logged_errors
from tests.sim.whole.stories import StoryRecorder
from tests.sim.whole.users import PULL_BUDGET_MS, service
from tests.sim.whole.world import SimCluster

MINUTE_MS = 60_000
WATCH_MS = 2_000
GATES = ReleaseGates(checks=("test",), after="staging", window="*/2 * * * *", approval=True)
ACTIONS = ("push", "check", "check", "approve", "approve", "skip_minute", "forge", "kill", "bypass")


@dataclass
class SimCommit:
    """A commit, and what the actors have done with it."""

    sha: str
    version: str
    is_broken: bool = False
    check: CheckOutcome = "missing"
    is_approved: bool = False
    is_bypassed: bool = False


@dataclass
class SimForge:
    """A repository with one branch, and the checks of its commits."""

    rng: random.Random
    commits: list[SimCommit] = field(default_factory=list)
    is_down: bool = False
    watch_ms: int = WATCH_MS

    def push(self, *, is_broken: bool = False, changes_staging: bool = True) -> SimCommit:
        sha = f"{len(self.commits) + 1:02}" * 20
        if changes_staging or not self.commits:
            self.commits.append(SimCommit(sha, sha[:2], is_broken))
        else:
            self.commits.append(
                SimCommit(sha, self.commits[-1].version, self.commits[-1].is_broken)
            )
        return self.commits[-1]

    def find(self, sha: str) -> SimCommit:
        return self.commits[int(sha[:2]) - 1]

    async def _delay(self) -> None:
        await asyncio.sleep(self.rng.choice((0.01, 0.1, 0.8)))

    async def poll(self, _: object, branch: str, path: str, last: str, **__: object) -> PollResult:
        head = self.commits[-1].sha
        return BranchUnchanged(head) if head == last else await self.read_commit(_, "", path, head)

    async def read_commit(
        self, _: object, branch: str, path: str, commit: str = "", **__: object
    ) -> PollResult:
        await self._delay()
        record = self.find(commit)
        image = "registry/web:exits" if record.is_broken else "registry/web:ok"
        spec = (
            service("web", image=image, user=record.version, watch_ms=self.watch_ms, depends_on=())
            if path == "/staging"
            else service("shop", user=commit[:2])
        )
        return CommitManifests(commit, {"app.mill": msgspec.msgpack.encode([spec])})

    async def is_ancestor(
        self, _: object, branch: str, ancestor: str, descendant: str, **__: object
    ) -> bool:
        await self._delay()
        return ancestor <= descendant

    async def list_earlier_commits(
        self, _: object, branch: str, commit: str, limit: int, **__: object
    ) -> tuple[str, ...]:
        await self._delay()
        return tuple(item.sha for item in reversed(self.commits) if item.sha < commit)[:limit]

    async def read_checks(
        self, source: Source, commit: str, names: Sequence[str], token: str
    ) -> CheckResults | ChecksUnavailable:
        await self._delay()
        if self.is_down:
            return ChecksUnavailable("the forge is down")
        return CheckResults({"test": self.find(commit).check})

    async def run_source_controller(self, process: SimProcess) -> None:
        """Run the source controller of a leader until it is cancelled."""

        async def start_deploy(source: Source, commit: CommitManifests, _: SyncOptions) -> str:
            await self._delay()  # a slow admission, during which gates may close
            return await process.deploys.start(
                DeployRequest(
                    files=commit.files,
                    pull_budget_ms=PULL_BUDGET_MS,
                    owner=source.name,
                    prune=True,
                    retry=True,
                    origin=DeployTrigger(kind="git", source=source.name, commit=commit.sha),
                )
            )

        await SourceController(
            process.ledger,
            self.poll,
            start_deploy,
            lambda _: "token",
            chance=self.rng.random,
            gate_readers=ReleaseGateDependencies(self, self.read_checks),
        ).run()


class GateScenario:
    """Drives the actors, and checks each deploy of production."""

    def __init__(self, world: SimCluster, watch_ms: int) -> None:
        self.world = world
        self.recorder = StoryRecorder(world)
        self.forge = SimForge(world.rng, watch_ms=watch_ms)
        self.promoted: list[str] = []
        self.leaders_killed = 0
        self._checked: set[str] = set()
        world.leader_loops["sources"] = self.forge.run_source_controller

    @property
    def state(self) -> State:
        return self.world.cluster_invariants.newest

    def run(self, actions: int) -> None:
        """Perform random actions, then release three commits, each held up by another gate."""
        self.forge.push()
        source = Source(name="staging", url="file:///app", path="/staging", poll_ms=1_000)
        prod = msgspec.structs.replace(
            source, name="prod", path="/prod", gates=GATES, forge_kind="gitea"
        )
        for record in (source, prod):
            self._propose(c.PutSource(record))
        for _ in range(actions):
            self._act(self.world.rng.choice(ACTIONS))
            self._wait(self.world.rng.choice((0.05, 0.5, 2.0)))
        self.forge.is_down = False
        for last_gate in ("checks", "approval", "window"):
            # A deploy may fail, and so be quarantined, if its node dies.
            if not any(self._release_new_commit(last_gate) for _ in range(5)):
                raise AssertionError(f"production is stuck: {self.state.sources}")

    def _release_new_commit(self, last_gate: str) -> bool:
        """Push a good commit, open `last_gate` after all others, and kill the leader at once.

        Return True if the commit reaches production.
        """
        for commit in self.forge.commits:
            # Otherwise, production would wait at this commit until the new one has passed.
            if commit.check == "passed" and not commit.is_approved:
                self._approve(commit)
        head = self.forge.push()
        if last_gate != "checks":
            head.check = "passed"
        if last_gate != "approval":
            self._approve(head)
        is_held = True
        for _ in range(100):
            leader = self.recorder.wait_for_leader().process
            assert leader is not None
            is_window_open = leader.clock.wall_ms() // MINUTE_MS % 2 == 0
            if is_window_open == (is_held and last_gate == "window"):
                self._act("skip_minute")
            self._wait(0.3)
            prod = self.state.sources["prod"]
            if prod.applied == head.sha:
                return True
            if any(head.sha in source.quarantined for source in self.state.sources.values()):
                break
            verdict = prod.gate_progress.verdict
            states = verdict.states if verdict and verdict.commit == head.sha else ()
            closed = [item.gate for item in states if not item.is_open]
            watched = self.state.deploys_in_post_deploy_watch()
            if any(d.has_default_watch and d.origin.source == "staging" for d in watched):
                self._act("skip_minute")
            if is_held and closed == [last_gate]:
                is_held, head.check = False, "passed"
                self._approve(head)
                self._act("kill")
        return False

    def _act(self, action: str) -> None:
        rng, world = self.world.rng, self.world
        commit = rng.choice(self.forge.commits[-2:])
        if action == "push":
            self.forge.push(is_broken=rng.random() < 0.3, changes_staging=rng.random() < 0.7)
        elif action == "check" and commit.check != "passed":
            commit.check = rng.choice(("pending", "failed", "passed", "passed", "passed"))
        elif action == "approve":
            self._approve(commit)
        elif action == "skip_minute":
            for node in world.all_nodes.values():
                node.wall_offset_ms += MINUTE_MS
        elif action == "forge":
            self.forge.is_down = rng.random() < 0.3
        elif action == "bypass" and rng.random() < 0.3:
            self.forge.commits[-1].is_bypassed = True
            self._propose(c.BypassReleaseGates("prod", self.forge.commits[-1].sha, "root"))
        elif action == "kill":
            leader = self.recorder.wait_for_leader()
            world.kill(leader)
            self.leaders_killed += 1
            self._wait(rng.choice((0.1, 1.5)))
            world.restart(leader)

    def _approve(self, commit: SimCommit) -> None:
        commit.is_approved = True
        self._propose(c.ApproveCommit("prod", commit.sha, "ada", outlasts_later_commits=True))

    def _propose(self, command: c.AnyCommand) -> None:
        send(self.recorder, lambda process: process.ledger.propose_command(command))

    def _wait(self, duration_s: float) -> None:
        until_s = self.world.now_s + duration_s
        while self.world.now_s < until_s:
            self.world.step()
            for deploy in self.state.deploys.values():
                if deploy.id not in self._checked and deploy.origin.source == "prod":
                    self._checked.add(deploy.id)
                    self._check_gates_were_open(deploy)

    def _check_gates_were_open(self, deploy: Deploy) -> None:
        commit = self.forge.find(deploy.origin.commit)
        if commit.sha in self.promoted[-1:] and commit.sha == self.state.sources["prod"].applied:
            return  # a new leader has repeated the running commit
        assert commit.sha >= self.state.sources["prod"].applied, f"{deploy.id} goes backwards"
        self.promoted.append(commit.sha)
        if deploy.origin.gates_bypassed_by:
            assert commit.is_bypassed, f"{deploy.id} uses a bypass that no admin gave"
            return
        assert commit.check == "passed", f"{deploy.id} starts with a check that is {commit.check}"
        assert commit.is_approved, f"{deploy.id} starts without approval"
        assert deploy.origin.approved_by == "ada"
        assert deploy.started_ms // MINUTE_MS % 2 == 0, f"{deploy.id} starts outside the window"
        assert self._has_run_on_staging(commit, deploy), f"{deploy.id} has skipped staging"

    def _has_run_on_staging(self, commit: SimCommit, promotion: Deploy) -> bool:
        """Return True if staging deployed the commit, and its version outlasted a watch.

        A default watch also ends when a later version replaces the one that it watches.
        """
        staged = [
            deploy
            for deploy in self.state.deploys.values()
            if (deploy.origin.kind, deploy.origin.source) == ("git", "staging")
            and deploy.outcome == "deployed"
            and not deploy.reverted_by
        ]
        is_replaced = not self.forge.watch_ms and any(
            self.forge.find(deploy.origin.commit).version > commit.version
            and deploy.started_ms <= promotion.started_ms
            for deploy in self.state.deploys.values()
            if (deploy.origin.kind, deploy.origin.source) == ("git", "staging")
        )
        watch_ms = 0 if is_replaced else self.forge.watch_ms or MINUTE_MS
        return any(deploy.origin.commit == commit.sha for deploy in staged) and any(
            self.forge.find(deploy.origin.commit).version == commit.version
            and any(change.action != "unchanged" for change in deploy.changes)
            and deploy.started_ms + (watch_ms if deploy.changes[0].from_revision else 0)
            <= promotion.started_ms  # a new service has no version to go back to, so no watch
            for deploy in staged
        )


def run_gate_scenario(seed: int, actions: int, directory: Path) -> GateScenario:
    """Run one simulation. Raises AssertionError if a commit deploys through a closed gate."""
    with fail_on_logged_errors() as worlds, deferred_gc():
        world = SimCluster(random.Random(seed), 3, directory, unreliable=False, slow_s=0.0)
        worlds.append(world)
        try:
            scenario = GateScenario(world, WATCH_MS if seed % 2 else 0)
            scenario.run(actions)
            return scenario
        finally:
            world.close()
            pysyncobj_adapter.set_time_source(time.monotonic, random.Random())


def main() -> None:
    """Run many seeds, and print what each has exercised."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=50)
    for seed in range(parser.parse_args().seeds):
        with tempfile.TemporaryDirectory() as directory:
            scenario = run_gate_scenario(seed, 60, Path(directory))
        print(
            f"seed {seed}: {len(scenario.forge.commits)} commits, {len(scenario.promoted)} deploys "
            f"of production, {scenario.leaders_killed} leaders killed",
            flush=True,
        )


if __name__ == "__main__":
    main()

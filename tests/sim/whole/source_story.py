from __future__ import annotations

from functools import partial
from typing import Any

import msgspec

from reconciler.executor.leader.nodes.cluster_faults import check_fault_has_ended
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Source, TaskRun
from reconciler.git.reader.reader_messages import BranchUnchanged, CommitManifests, PollResult
from reconciler.git.sources.source_controller import SourceController
from reconciler.language.spec import ServiceSpec, TaskSpec
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.sim.whole import stories
from tests.sim.whole.containers import TAG_OK
from tests.sim.whole.helpers import isolate_node, send
from tests.sim.whole.process import SimManifestReader, SimProcess
from tests.sim.whole.users import PULL_BUDGET_MS, task
from tests.sim.whole.world import SimClusterNode

MIGRATE = task("migrate", TAG_OK, run="before")  # it runs until the test ends it


class SourceStory:
    """A cluster that follows a git source, whose commits the test pushes."""

    url = "file:///app"

    def __init__(self, recorder: stories.StoryRecorder) -> None:
        self.recorder, self.world = recorder, recorder.world
        self.world.registry_failure_rate = 0.0
        self.world.leader_loops["sources"] = self._run_source_controller
        self.commits: list[CommitManifests] = []
        leader = recorder.wait_for_leader()  # only the next leader starts the new loop
        self.world.kill(leader)
        self.world.restart(leader)
        self.wait(3)

    @property
    def state(self) -> State:
        return self.world.cluster_invariants.newest

    @property
    def source(self) -> Source:
        return self.state.sources["app"]

    def push(self, *services: ServiceSpec, tasks: tuple[TaskSpec, ...] = ()) -> str:
        files = {
            "app.mill": msgspec.msgpack.encode(services),
            "tasks.mill": msgspec.msgpack.encode(tasks),
        }
        self.commits.append(CommitManifests(f"{len(self.commits) + 1:04}" * 10, files))
        if "app" not in self.state.sources:
            source = Source(name="app", url=self.url, poll_ms=1_000)
            send(self.recorder, lambda process: process.ledger.propose_command(c.PutSource(source)))
        return self.commits[-1].sha

    def wait(self, duration_s: float) -> None:
        until_s = self.world.now_s + duration_s
        self.recorder.until(lambda: self.world.now_s >= until_s)

    def cut_off_first_run(self) -> tuple[TaskRun, SimClusterNode]:
        """Isolate the node of the first run, and wait until it is down."""
        self.recorder.until(lambda: any(r.status == "running" for r in self.state.runs.values()))
        (run,) = self.state.runs.values()
        node = self.world.all_nodes[run.node]
        isolate_node(self.recorder, node)
        self.recorder.until(lambda: self.state.nodes[run.node].status == "down")
        return run, node

    async def _poll(
        self, _: object, _branch: str, _path: str, last: str, **__: object
    ) -> PollResult:
        head = self.commits[-1]
        return BranchUnchanged(last) if head.sha == last else head

    async def _poll_from(self, _process: SimProcess, *arguments: Any, **_: object) -> PollResult:
        return await self._poll(*arguments)

    async def _run_source_controller(self, process: SimProcess) -> None:
        async def start_deploy(source: Source, commit: CommitManifests, _: SyncOptions) -> str:
            assert process.leadership.agents is not None
            check_fault_has_ended(process.ledger, process.leadership.agents, "app", commit.sha)
            origin = DeployTrigger(kind="git", source=source.name, commit=commit.sha)
            return await process.deploys.start(
                DeployRequest(
                    files=commit.files, pull_budget_ms=PULL_BUDGET_MS, owner="app", origin=origin
                )
            )

        process.leadership.sources = SourceController(
            process.ledger,
            partial(self._poll_from, process),
            start_deploy,
            lambda _: None,
            chance=self.world.rng.random,
            parse_manifests=SimManifestReader().parse_manifest,
        )
        await process.leadership.sources.run()

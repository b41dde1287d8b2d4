"""A run that is due just after a node has died runs elsewhere, if its start was never sent."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from reconciler.alarms.task_rules import evaluate_task_alarms
from reconciler.executor.leader.tasks.on_demand_runs import TaskOperations
from reconciler.executor.requests import StartTaskRunRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import TaskRun
from reconciler.language.spec import TaskSpec
from tests.sim.whole import stories
from tests.sim.whole.users import task
from tests.sim.whole.world import SimClusterNode

pytestmark = pytest.mark.slow

EVERY_MINUTE = "* * * * *"


class RunStory:
    """A cluster in which placement prefers `victim`, which is not the leader."""

    def __init__(self, recorder: stories.StoryRecorder) -> None:
        self.recorder = recorder
        self.world = recorder.world
        self.world.registry_failure_rate = 0.0
        self.victim = self.world.present[0]
        while (leader := recorder.wait_for_leader()) is self.victim:
            self.replace_leader(leader)
        self.wait(3)

    @property
    def state(self) -> State:
        return self.world.cluster_invariants.newest

    def list_runs(self) -> list[TaskRun]:
        return sorted(self.state.runs.values(), key=lambda run: run.scheduled_ms)

    def wait(self, duration_s: float) -> None:
        until_s = self.world.now_s + duration_s
        self.recorder.until(lambda: self.world.now_s >= until_s)

    def replace_leader(self, leader: SimClusterNode) -> None:
        self.world.kill(leader)
        self.world.restart(leader)

    def deploy(self, spec: TaskSpec) -> None:
        self.recorder.deploy("a task is deployed", tasks=(spec,))
        self.recorder.wait_for_deploys()

    def wait_until_almost_due(self) -> None:
        self.recorder.until(lambda: self.state.tasks["report"].next_due_ms > 0)
        leader = self.recorder.wait_for_leader().process
        assert leader is not None
        due_ms = self.state.tasks["report"].next_due_ms
        self.recorder.until(lambda: leader.ledger.clock.wall_ms() > due_ms - 2_000)

    def silence_victim(self, fault: str) -> None:
        """A killed node closes its stream, and a frozen one only stops answering."""
        if fault == "kill":
            self.world.kill(self.victim)
            self.wait(1)
        else:
            self.victim.freeze(40.0, 0.0)

    def check_ran_once_elsewhere(self, fault: str) -> None:
        self.recorder.until(lambda: any(run.started_ms for run in self.list_runs()))
        assert list(evaluate_task_alarms(self.state)) == []
        self.recorder.until(lambda: any(run.has_succeeded for run in self.list_runs()))
        *given_up, succeeded = self.list_runs()
        assert succeeded.node != self.victim.name
        expected = [f"was not started: {self.victim.name} did not answer"] * (fault == "freeze")
        assert [run.reason for run in given_up] == expected
        self.recorder.until(lambda: not self.victim.frozen)
        self.wait(3)
        assert self.world.cluster_invariants.runs == 1


def run_on_schedule(story: RunStory, fault: str) -> None:
    story.deploy(task("report", schedule=EVERY_MINUTE))
    story.wait_until_almost_due()
    story.silence_victim(fault)


def run_in_deploy(story: RunStory, fault: str) -> None:
    story.silence_victim(fault)
    story.deploy(task("report", run="before"))
    assert [deploy.committed for deploy in story.state.deploys.values()] == [True]


def run_on_demand(story: RunStory, fault: str) -> None:
    story.deploy(task("report"))
    leader = story.recorder.wait_for_leader().process
    assert leader is not None
    story.silence_victim(fault)
    operations = TaskOperations(leader.ledger, leader.deploys.admission, leader.leadership.agents)
    for _ in range(2):  # a repeated request gets the same run
        request = operations.start_on_demand_run(StartTaskRunRequest(task="report"), "t", "key")
        response = leader.loop.create_task(request)
        story.recorder.until(response.done)
        assert response.result().node != story.victim.name


@pytest.mark.parametrize("fault", ["kill", "freeze"])
@pytest.mark.parametrize("start_run", [run_on_schedule, run_in_deploy, run_on_demand])
def test_run_leaves_a_node_that_does_not_answer(
    start_run: Callable[[RunStory, str], None], fault: str
) -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        story = RunStory(recorder)
        start_run(story, fault)
        story.check_ran_once_elsewhere(fault)

    stories.run_story(tell)


def test_unsent_run_that_fits_nowhere_else_does_not_stay_unknown() -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        story = RunStory(recorder)
        story.deploy(task("report", schedule=EVERY_MINUTE, nodes=(story.victim.name,)))
        story.wait_until_almost_due()
        story.silence_victim("kill")
        recorder.until(lambda: any(run.status == "failed" for run in story.list_runs()))
        (run,) = story.list_runs()
        assert run.reason == f"was not started: {story.victim.name} was down"
        assert not run.is_unknown

    stories.run_story(tell)


def test_run_of_an_earlier_leader_stays_unknown() -> None:
    """The new leader cannot know whether the start was sent."""

    def tell(recorder: stories.StoryRecorder) -> None:
        story = RunStory(recorder)
        run_on_schedule(story, "freeze")
        recorder.until(lambda: bool(story.state.runs))
        story.replace_leader(recorder.wait_for_leader())
        recorder.until(lambda: story.state.nodes[story.victim.name].status == "down")
        story.wait(5)
        assert [run.is_unknown for run in story.list_runs()] == [True]

    stories.run_story(tell)

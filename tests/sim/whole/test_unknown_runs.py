"""A run whose node is silent is never repeated, stopped or started late."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.rules import evaluate_alarms
from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.leader.tasks.on_demand_runs import TaskOperations
from reconciler.fsm import commands as c
from tests.sim.invariants import InvariantViolationError
from tests.sim.whole import mutants, stories
from tests.sim.whole.containers import TAG_OK
from tests.sim.whole.helpers import send
from tests.sim.whole.process import SimProcess
from tests.sim.whole.source_story import MIGRATE, SourceStory
from tests.sim.whole.users import service, task
from tests.sim.whole.world import SimClusterNode

pytestmark = pytest.mark.slow

WEB = service("web", depends_on=())


def operations(process: SimProcess) -> TaskOperations:
    return TaskOperations(process.ledger, process.deploys.admission)


def make_migration_story(
    exit_code: int, *, ends_while_cut_off: bool
) -> Callable[[stories.StoryRecorder], None]:
    def tell(recorder: stories.StoryRecorder) -> None:
        story = SourceStory(recorder)
        commit = story.push(WEB, tasks=(MIGRATE,))
        run, node = story.cut_off_first_run()
        story.wait(10)
        assert story.source.status == "waiting"
        assert f"mill kill {run.id}" in story.source.reason
        container = node.containers.by_alloc[run.id]
        if not ends_while_cut_off:
            story.world.heal()
            recorder.until(lambda: story.state.runs[run.id].status == "running")
            story.wait(3)
        assert container.exit_status is None
        container.mark_exited(ContainerExit(exit_code, oom=False))
        story.world.heal()
        recorder.until(lambda: story.source.status in ("synced", "failing"))
        assert story.source.applied == ("" if exit_code else commit)
        assert [(run.id, run.exit_code) for run in story.state.runs.values()] == [
            (run.id, exit_code)
        ]

    return tell


@pytest.mark.parametrize(("exit_code", "ends_while_cut_off"), [(0, False), (0, True), (3, True)])
def test_migration_on_a_cut_off_node_runs_once_and_decides_the_commit(
    exit_code: int, ends_while_cut_off: bool
) -> None:
    stories.run_story(make_migration_story(exit_code, ends_while_cut_off=ends_while_cut_off))


def test_migration_that_lost_its_database_with_the_link_runs_again() -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        story = SourceStory(recorder)
        first, second = (node.name for node in story.world.present[:2])
        database = service("db", nodes=(first,))
        migrate = task("migrate", TAG_OK, run="before", depends_on=("db",), nodes=(second,))
        story.push(database)
        recorder.until(lambda: story.source.status == "synced")
        commit = story.push(database, tasks=(migrate,))
        run, node = story.cut_off_first_run()
        node.containers.by_alloc[run.id].mark_exited(ContainerExit(1, oom=False))
        story.world.heal()
        recorder.until(lambda: story.source.status == "failing" or len(story.state.runs) == 2)
        assert story.source.status != "failing"
        (again,) = story.state.runs.keys() - {run.id}
        recorder.until(lambda: story.state.runs[again].status == "running")
        node.containers.by_alloc[again].mark_exited(ContainerExit(0, oom=False))
        recorder.until(lambda: story.source.applied == commit)

    stories.run_story(tell)


@pytest.mark.parametrize("is_disk_failing", [True, False])
def test_commit_is_not_blamed_while_its_database_is_down_on_a_failing_node(is_disk_failing) -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        story = SourceStory(recorder)
        leader = recorder.wait_for_leader()
        node = next(node for node in story.world.present if node is not leader)
        database = service("db", nodes=(node.name,))
        story.push(database)
        recorder.until(lambda: story.source.status == "synced")
        node.disk.full = is_disk_failing
        story.push(database, tasks=(task("migrate", TAG_OK, run="before", nodes=(leader.name,)),))
        recorder.until(lambda: any(r.status == "running" for r in story.state.runs.values()))
        story.wait(3)
        (alloc,), (run,) = story.state.allocations, story.state.runs
        node.containers.by_alloc[alloc].mark_exited(ContainerExit(1, oom=False))
        recorder.until(lambda: story.state.allocations[alloc].status != "healthy")
        leader.containers.by_alloc[run].mark_exited(ContainerExit(1, oom=False))
        recorder.until(lambda: story.source.status in ("failing", "waiting"))
        assert (story.source.status == "waiting") == is_disk_failing
        assert (f"db is down: {node.name} cannot write" in story.source.reason) == is_disk_failing
        node.disk.full = False

    stories.run_story(tell)


def test_command_of_the_alarm_gives_up_the_run_and_the_source_continues() -> None:
    def tell(recorder: stories.StoryRecorder) -> None:
        story = SourceStory(recorder)
        story.push(WEB, tasks=(MIGRATE,))
        run, node = story.cut_off_first_run()
        alarms = evaluate_alarms(story.state, AlarmEvaluationInputs(), story.state.time_ms)
        assert [alarm.command for alarm in alarms if alarm.kind == "task"] == [
            f"mill kill {run.id}"
        ]
        story.world.cluster_invariants.given_up_runs.add(run.id)
        recorder.until(lambda: not node.leads)
        assert send(recorder, lambda process: operations(process).stop(run.id, "ada")) is None
        recorder.until(lambda: any(r.status == "running" for r in story.state.runs.values()))
        story.world.heal()
        recorder.until(lambda: run.id not in node.containers.by_alloc)
        assert story.state.runs[run.id].reason == "was given up by ada with an unknown result"

    stories.run_story(tell)


def skip_until_the_timeout(recorder: stories.StoryRecorder) -> None:
    story = SourceStory(recorder)
    story.push(WEB, tasks=(task("report", TAG_OK, schedule="* * * * *", timeout_ms=70_000),))
    run, _ = story.cut_off_first_run()
    recorder.until(lambda: story.world.cluster_invariants.runs == 2)
    assert story.state.tasks["report"].missed == 1
    assert story.state.runs[run.id].is_unknown


def test_schedule_skips_an_unknown_run_until_its_timeout() -> None:
    stories.run_story(skip_until_the_timeout)


def has_confirmed_an_image(leader: SimClusterNode, node: str, name: str) -> bool:
    assert leader.process is not None
    assert leader.process.leadership.agents is not None
    return any(name in image for image, _ in leader.process.leadership.agents[node].images)


def order_reaches_a_frozen_agent(recorder: stories.StoryRecorder) -> None:
    story, leader = SourceStory(recorder), recorder.wait_for_leader()
    node = next(node for node in story.world.present if node is not leader)
    story.push(WEB, tasks=(task("report", nodes=(node.name,)),))
    recorder.until(lambda: "report" in story.state.tasks)

    def start_run(key: str) -> None:
        async def request(process: SimProcess) -> None:
            spec = story.state.tasks["report"]
            await process.ledger.propose_command(
                c.StartRun(
                    run=key,
                    name="report",
                    spec_hash=spec.spec_hash,
                    digest=spec.digest,
                    node=node.name,
                )
            )

        assert send(recorder, request) is None

    start_run("report-late")
    recorder.until(lambda: has_confirmed_an_image(leader, node.name, "report"))
    node.freeze(20.0, 0.0)  # the start is sent next
    recorder.until(lambda: story.state.runs["report-late"].is_unknown)
    recorder.until(lambda: not story.state.runs["report-late"].is_unknown)
    story.wait(3)
    assert story.state.runs["report-late"].reason == f"was not started: {node.name} was down"
    assert story.world.cluster_invariants.runs == 0
    assert not (node.directory / "report-late").exists()


def test_order_that_waited_for_a_frozen_agent_never_starts() -> None:
    stories.run_story(order_reaches_a_frozen_agent)


@pytest.mark.parametrize(
    ("mutant", "story", "noticed"),
    [
        (
            mutants.take_silent_runs_for_ended,
            make_migration_story(0, ends_while_cut_off=True),
            "while migrate-.* runs on",
        ),
        (mutants.start_runs_without_permit, order_reaches_a_frozen_agent, "which was given up"),
    ],
    ids=["take_silent_runs_for_ended", "start_runs_without_permit"],
)
def test_story_detects_mutant(
    mutant: mutants.Mutant, story: Callable[[stories.StoryRecorder], None], noticed: str
) -> None:
    with mutants.apply_mutant(mutant), pytest.raises(InvariantViolationError, match=noticed):
        stories.run_story(story)

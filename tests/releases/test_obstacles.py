"""Every obstacle of a commit against every command and unrelated event.

The commit has the change `v2`, or removes the blog. Only the containers show whether it got out.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.obstacle_cases import OBSTACLES, Action, blocked_stack, is_deployed, push_readme
from tests.releases.ordinary_stack import POLL_S, Stack

pytestmark = pytest.mark.slow


def kill_leader(stack: Stack) -> None:
    stack.cluster.loop.run(stack.cluster.kill_leader(0))


def fail_one_poll(stack: Stack) -> None:
    stack.cluster.forge.fault = "down"
    stack.cluster.wait(POLL_S + 1)
    stack.cluster.forge.fault = ""
    stack.run("mill git sync prod")


def suspend_and_resume(stack: Stack) -> None:
    assert stack.run("mill git suspend prod").code == 0
    assert stack.run("mill git resume prod").code == 0


def set_variable(stack: Stack) -> None:
    output = stack.run("mill git set prod --var level=debug").stdout
    earlier = len(stack.cluster.starts)
    stack.settle()
    has_applied = any(start.service == "db" for start in stack.cluster.starts[earlier:])
    assert ("applies now" if has_applied else "does not apply yet") in output


def release_in_script(stack: Stack) -> None:
    result = stack.run(f"mill git release prod --commit {stack.git('rev-parse', 'HEAD')}")
    assert (result.code == 0) == is_deployed(stack)


def release_on_terminal(stack: Stack) -> None:
    commands = [item["command"] for item in stack.show()["obstacles"] if item["command"]]
    result = stack.run("mill git release prod", lambda: "y\n")
    assert (result.code == 0) == is_deployed(stack)
    if result.code and commands:
        assert result.code == 6
        assert all(command in result.text for command in commands)


EVENTS: dict[str, Action] = {
    "sync": "git sync prod",
    "failed-poll": fail_one_poll,
    "new-leader": kill_leader,
    "resume": "git resume prod",
    "pause": suspend_and_resume,
    "approve": "git approve prod",
    "secret": "secret set key value",
    "restart": "restart db",
    "variable": set_variable,
    "script": release_in_script,
    "release": release_on_terminal,
    "now": "git sync prod --now",
    "allow-empty": "git sync prod --allow-empty",
    "allow-unsafe": "git sync prod --allow-unsafe db",
    "resolve": "hotfix resolve web",
    "discard": "hotfix discard web",
    "discard-all": "git sync prod --discard-hotfix",
    "retry": "git sync prod --retry",
    "no-cache": "git sync prod --no-cache",
    "readme": push_readme,  # last, because the other events must meet the commit itself
}


def run_event(stack: Stack, name: str) -> None:
    """Let an event happen. A command that does not apply may be refused."""
    event = EVENTS[name]
    if isinstance(event, str):
        assert stack.run(f"mill {event}").code != 2, "the command line is invalid"
    else:
        stack.note(name)
        event(stack)
    stack.settle()


@pytest.mark.parametrize("name", OBSTACLES)
def test_obstacle_outlasts_all_other_events_and_is_then_freed(tmp_path: Path, name: str) -> None:
    obstacle = OBSTACLES[name]
    freed_by = obstacle.freed_by.split()
    with blocked_stack(tmp_path, obstacle) as stack:
        for event in EVENTS:
            if event not in freed_by:
                run_event(stack, event)
                assert not is_deployed(stack), event
                assert not [s for s in stack.cluster.starts if "v2" in s.version.tag], event
                assert stack.show()["status"] == obstacle.status, event
        run_event(stack, freed_by[0])
        assert is_deployed(stack)


ADVISED_EVENTS = ("approve", "resume", "retry")


@pytest.mark.parametrize(
    ("name", "event"),
    [
        (name, event)
        for name, item in OBSTACLES.items()
        for event in item.freed_by.split()[1:]
        if event not in ADVISED_EVENTS
    ],
)
def test_obstacle_is_freed_in_each_other_way(tmp_path: Path, name: str, event: str) -> None:
    with blocked_stack(tmp_path, OBSTACLES[name]) as stack:
        run_event(stack, event)
        assert is_deployed(stack)
        assert stack.show()["status"] == "synced"

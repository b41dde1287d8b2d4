"""Every obstacle of a commit against every command and unrelated event.

The commit has the change `v2`, or removes the blog. Only the containers show whether it got out.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.releases.ordinary_stack import POLL_S, Fault, Stack, running_stack
from tests.releases.small_stack import FORGE, SMALL_STACK, commit_all, deploy_hotfix, push

pytestmark = pytest.mark.slow

Action = str | Callable[[Stack], object]
"""A command line without `mill`, or a function."""


def fail(workload: str, after_s: float = 1.0) -> Action:
    """Return an action that pushes the commit, which fails for a cause that then ends."""

    def push_and_fail(stack: Stack) -> None:
        stack.faults[workload, "v2"] = Fault("crash", after_s)
        push(stack)
        stack.settle()
        stack.faults.clear()

    return push_and_fail


def cancel(options: str = "") -> Action:
    def push_and_cancel(stack: Stack) -> None:
        push(stack)
        stack.wait_until(lambda: stack.has_container("migrate", "v2"), "v2 migrates")
        assert stack.run(f"mill cancel {stack.show()['reason']} {options}").code == 0

    return push_and_cancel


def require_secret(stack: Stack) -> None:
    path = stack.checkout / "app.mill"
    path.write_text(path.read_text().replace("port ", 'env { KEY = "${secret(key)}" }\nport '))


def add_and_drop_volume(stack: Stack) -> None:
    """Deploy a volume, and remove its block from the checkout."""
    path = stack.checkout / "db.mill"
    text = path.read_text()
    path.write_text(
        text.replace("  env", '  volume "rows" { path = "/rows"; size = "1Gi" }\n  env')
    )
    commit_all(stack)
    stack.settle()
    path.write_text(text)


def remove(pattern: str) -> Action:
    return lambda stack: stack.git("rm", "-q", pattern)


def push_readme(stack: Stack) -> None:
    (stack.checkout / "README.md").write_text("The shop\n")
    commit_all(stack)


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


class Obstacle(NamedTuple):
    """`freed_by` names the events that deploy the commit. No other event may do that."""

    causes: tuple[Action, ...]
    status: str
    freed_by: str
    gates: str = ""


OBSTACLES = {
    "suspension": Obstacle(("git suspend prod", push), "suspended", "resume pause"),
    "approval": Obstacle(("git gate prod --approval", push), "gated", "release script approve now"),
    "checks": Obstacle((*FORGE, "git gate prod --checks test", push), "gated", "now"),
    "window": Obstacle(("git gate prod --window '0 0 1 6 *'", push), "gated", "now"),
    "staging": Obstacle(("git suspend staging", push), "gated", "now", "--after staging"),
    "failed-build": Obstacle((fail("build"),), "failing", "release retry no-cache variable readme"),
    "failed-migration": Obstacle((fail("migrate"),), "failing", "release retry no-cache"),
    "failed-watch": Obstacle((fail("web", 9),), "failing", "release retry no-cache"),
    "cancel": Obstacle((cancel(),), "failing", "release retry no-cache"),
    "held-cancel": Obstacle((cancel("--hold"),), "held", "release resume"),
    "rollback": Obstacle((push, Stack.settle, "git rollback prod"), "held", "release resume"),
    "hotfix": Obstacle((deploy_hotfix, push), "held", "resolve discard discard-all"),
    "manual-change": Obstacle(
        ("scale blog=2", remove("blog.mill"), commit_all), "held", "discard-all"
    ),
    "empty": Obstacle((remove("*.mill"), commit_all), "held", "allow-empty"),
    "unsafe": Obstacle((add_and_drop_volume, push), "held", "allow-unsafe"),
    "missing-secret": Obstacle((require_secret, push), "failing", "secret"),
}


@contextlib.contextmanager
def blocked_stack(directory: Path, obstacle: Obstacle) -> Iterator[Stack]:
    with running_stack(directory, obstacle.gates, SMALL_STACK) as stack:
        for cause in obstacle.causes:
            if isinstance(cause, str):
                assert stack.run(f"mill {cause}").code == 0
            else:
                cause(stack)
        stack.settle()
        assert stack.show()["status"] == obstacle.status
        assert not is_deployed(stack)
        stack.cluster.starts.clear()
        yield stack


def run_event(stack: Stack, name: str) -> None:
    """Let an event happen. A command that does not apply may be refused."""
    event = EVENTS[name]
    if isinstance(event, str):
        assert stack.run(f"mill {event}").code != 2, "the command line is invalid"
    else:
        stack.note(name)
        event(stack)
    stack.settle()


def is_deployed(stack: Stack) -> bool:
    return stack.is_serving("web", "v2") or not stack.list_serving("blog")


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


@pytest.mark.parametrize("name", [name for name in OBSTACLES if name != "missing-secret"])
def test_advised_command_removes_its_obstacle(tmp_path: Path, name: str) -> None:
    with blocked_stack(tmp_path, OBSTACLES[name]) as stack:
        source = stack.show()
        command = source["obstacles"][0]["command"]
        assert (source.get("release_command") or command) in stack.run("mill git show prod").text
        assert stack.run(command).code == 0
        stack.settle()
        assert is_deployed(stack)
        assert "obstacles" not in stack.show()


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

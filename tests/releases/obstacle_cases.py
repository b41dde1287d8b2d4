"""The steps that cause each obstacle of a commit, which has the change `v2` or removes the blog."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from tests.releases.ordinary_stack import Fault, Stack, running_stack
from tests.releases.small_stack import FORGE, SMALL_STACK, commit_all, deploy_hotfix, push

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
    with (stack.checkout / "README.md").open("a") as file:
        file.write("The shop\n")
    commit_all(stack)


class Obstacle(NamedTuple):
    """`freed_by` names the events that deploy the commit. No other event may do that."""

    kind: str
    causes: tuple[Action, ...]
    status: str
    freed_by: str
    gates: str = ""


OBSTACLES = {
    "suspension": Obstacle("suspended", ("git suspend prod", push), "suspended", "resume pause"),
    "approval": Obstacle(
        "approval", ("git gate prod --approval", push), "gated", "release script approve now"
    ),
    "checks": Obstacle("checks", (*FORGE, "git gate prod --checks test", push), "gated", "now"),
    "window": Obstacle("window", ("git gate prod --window '0 0 1 6 *'", push), "gated", "now"),
    "staging": Obstacle("after", ("git suspend staging", push), "gated", "now", "--after staging"),
    "failed-build": Obstacle(
        "failed", (fail("build"),), "failing", "release retry no-cache variable readme"
    ),
    "failed-migration": Obstacle("failed", (fail("migrate"),), "failing", "release retry no-cache"),
    "failed-watch": Obstacle("failed", (fail("web", 9),), "failing", "release retry no-cache"),
    "repeat": Obstacle(
        "repeat", (fail("web", 9), push_readme), "failing", "release retry no-cache"
    ),
    "cancel": Obstacle("cancelled", (cancel(),), "failing", "release retry no-cache"),
    "held-cancel": Obstacle("hold", (cancel("--hold"),), "held", "release resume"),
    "rollback": Obstacle(
        "hold", (push, Stack.settle, "git rollback prod"), "held", "release resume"
    ),
    "hotfix": Obstacle("hotfix", (deploy_hotfix, push), "held", "resolve discard discard-all"),
    "manual-change": Obstacle(
        "removal", ("scale blog=2", remove("blog.mill"), commit_all), "held", "discard-all"
    ),
    "empty": Obstacle("empty", (remove("*.mill"), commit_all), "held", "allow-empty"),
    "unsafe": Obstacle("unsafe", (add_and_drop_volume, push), "held", "allow-unsafe"),
    "missing-secret": Obstacle("invalid", (require_secret, push), "failing", "secret"),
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
        assert stack.show()["obstacles"][0]["kind"] == obstacle.kind
        assert not is_deployed(stack)
        stack.cluster.starts.clear()
        yield stack


def is_deployed(stack: Stack) -> bool:
    return stack.is_serving("web", "v2") or not stack.list_serving("blog")

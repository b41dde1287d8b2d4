"""Each step that a source's page offers for an obstacle or a failed release does what it says.

The test reads the step from the page, finds its action by its words, and checks the containers.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple, get_args

import pytest

from reconciler.fsm.state_records import ObstacleKind
from reconciler.plan.releases.obstacle_effects import EFFECTS
from reconciler.ui.waiting_commit_plans import PLAN_LIFETIME_S
from tests.releases.obstacle_cases import (
    OBSTACLES,
    Obstacle,
    add_and_drop_volume,
    blocked_stack,
    is_deployed,
)
from tests.releases.ordinary_stack import Fault, Stack
from tests.releases.plain_site import Page, running_plain_site
from tests.releases.small_stack import commit_all, push

pytestmark = pytest.mark.slow

ERROR = "ERROR: template checkout.html is missing"


class Step(NamedTuple):
    text: str
    command: str


class Offer(NamedTuple):
    """The first obstacle on the source's page, and its choices."""

    text: str
    steps: list[Step]


def read_offer(stack: Stack) -> Offer:
    boxes = stack.user.open_page("/sources/prod").find_all("div")
    box = next(box for box in boxes if box.attributes.get("class") == "obstacle")
    steps = [
        Step(item.text, "".join(code.text for code in item.find_all("code")))
        for item in box.find_all("li")
    ]
    return Offer(next(box.find_all("p")).text, steps)


def list_volumes_of_db(stack: Stack) -> list[str]:
    running = (r for runtime in stack.cluster.runtimes.values() for r in runtime.list_running())
    return [
        mount.folder for request in running if request.service == "db" for mount in request.mounts
    ]


def push_fix(stack: Stack, _offer: Offer) -> None:
    stack.git("rm", "-q", "app/v2")
    stack.push("v3", "app")
    stack.settle()
    assert stack.is_serving("web", "v3")


def write_printed_line(stack: Stack, offer: Offer) -> None:
    path = stack.checkout / "db.mill"
    line = offer.text.partition("write: ")[2]
    path.write_text(path.read_text().replace("  env", f"  {line}\n  env"))
    commit_all(stack)


def push_printed_line(stack: Stack, offer: Offer) -> None:
    write_printed_line(stack, offer)
    stack.settle()
    assert stack.is_serving("web", "v2")
    assert list_volumes_of_db(stack)


def push_removed_files(stack: Stack, _offer: Offer) -> None:
    blog = stack.cluster.list_versions("blog")
    stack.git("revert", "--no-edit", "HEAD")
    stack.git("push", "-q", "origin", "main")
    stack.settle()
    assert stack.cluster.list_versions("blog") == blog != []


def wait_after(cause: Callable[[Stack], object]) -> Callable[[Stack, Offer], None]:
    def wait(stack: Stack, _offer: Offer) -> None:
        cause(stack)
        stack.wait_until(lambda: stack.is_serving("web", "v2"), "the gate opens", timeout_s=400)
        stack.settle()

    return wait


def pass_checks(stack: Stack) -> None:
    stack.cluster.forge.commits[-1].check = "success"


def open_window_soon(stack: Stack) -> None:
    minute = time.gmtime(time.time() + 120).tm_min
    assert stack.run(f"mill git gate prod --window '{minute} * * * *'").code == 0


SAFE_STEPS: dict[str, Callable[[Stack, Offer], None]] = {
    "Push a fix.": push_fix,
    "Push another commit.": push_fix,
    "Push that change.": push_printed_line,
    "Push a commit that has the manifests.": push_removed_files,
    "Push a commit that keeps blog.": push_removed_files,
    "Wait for the checks, or push a fix.": wait_after(pass_checks),
    "Wait for that stage, or push a fix.": wait_after(lambda s: s.run("mill git resume staging")),
    "Wait for the window.": wait_after(open_window_soon),
}
PROMISES: dict[str, Callable[[Stack], object]] = {
    "without that data": lambda stack: is_deployed(stack) and not list_volumes_of_db(stack),
    "remove all those services": lambda stack: not stack.list_serving("web"),
    "remove blog": lambda stack: stack.list_serving("web") and not stack.list_serving("blog"),
    "skip every gate|deploy commits again|approve it|end the hold|resolve it": is_deployed,
    "try it again|cancelled commit after all|same change again": is_deployed,
}
"""The words with which a step introduces its command, and the result that they promise."""

FAILURES = {
    "crash": ("web never became healthy", Fault("crash")),
    "home-page": ("web started, but its page failed", "/"),
    "crash-in-watch": ("Rolled back after the traffic switch", Fault("crash", 9)),
    "errors-in-watch": ("Rolled back after the traffic switch", "/pay"),
}
"""The headline of each failed release, and its fault or its failing path."""


@contextlib.contextmanager
def failed_release(directory: Path, name: str) -> Iterator[tuple[Stack, Callable[[], None]]]:
    """Yield a stack whose `v2` has failed, and the function that ends the cause outside git."""
    with running_plain_site(directory, 'health { deadline = "15s" }') as site:
        stack = site.stack
        headline, cause = FAILURES[name]
        if isinstance(cause, Fault):
            stack.faults["web", "v2"] = cause
        else:
            site.pages["v2", cause] = Page(500)
            site.visitors = 20
        stack.logs["web", "v2"] = [ERROR]
        deploy = site.find_deploy(site.release("v2")).id
        stack.settle()
        pages = [
            stack.user.open_page(path).text for path in (f"/deploys/{deploy}", "/sources/prod")
        ]
        assert pages[0].startswith(headline)
        commands = (f"mill deploy-show {deploy}", "mill alarms")
        for text in (*pages, stack.user.open_page("/").text, *map(stack.user.read, commands)):
            assert ERROR in text
        yield stack, lambda: (site.pages.clear(), stack.faults.clear())[0]


def take_step(stack: Stack, number: int) -> None:
    """Take the first or the last step that the page offers, and check its promise."""
    offer = read_offer(stack)
    step = offer.steps[number]
    assert [bool(item.command) for item in offer.steps] in ([True], [False, True])
    if not step.command:
        SAFE_STEPS[step.text](stack, offer)
    else:
        assert step.text.startswith("Or, ") == (len(offer.steps) == 2)
        assert step.command in stack.run("mill git show prod").text
        (promise,) = (kept for words, kept in PROMISES.items() if re.search(words, step.text))
        assert stack.run(step.command, lambda: "y\n").code == 0
        stack.settle()
        assert promise(stack)
    assert stack.show()["status"] == "synced"
    assert "obstacles" not in stack.show()


ONLY_COMMAND = ("suspension", "approval", "held-cancel", "rollback", "hotfix")
CASES = [
    (name, way)
    for name in (*OBSTACLES, *FAILURES)
    for way in ("command", "safe", "no watch")
    if name != "missing-secret"
    if way != "safe" or name not in ONLY_COMMAND
    if way != "no watch" or name in ("home-page", "errors-in-watch")
]


@pytest.mark.parametrize(("name", "way"), CASES)
def test_offered_step_has_the_promised_result(tmp_path: Path, name: str, way: str) -> None:
    if name in OBSTACLES:
        with blocked_stack(tmp_path, OBSTACLES[name]) as stack:
            take_step(stack, 0 if way == "safe" else -1)
        return
    with failed_release(tmp_path, name) as (stack, end_cause):
        if way == "no watch":
            (line,) = re.findall(r"set (watch = false) in web", read_offer(stack).text)
            path = stack.checkout / "app.mill"
            path.write_text(path.read_text().replace("  port ", f"  {line}\n  port ", 1))
            commit_all(stack)
            stack.settle()
            assert stack.is_serving("web", "v2")
            return
        if way == "command":
            end_cause()
        take_step(stack, 0 if way == "safe" else -1)


@pytest.mark.parametrize("way", ["safe", "command"])
def test_refused_commit_that_waits_for_approval_offers_both_steps(tmp_path: Path, way: str) -> None:
    causes = (add_and_drop_volume, "git gate prod --approval", push)
    with blocked_stack(tmp_path, Obstacle("approval", causes, "gated", "")) as stack:
        offer = read_offer(stack)
        assert "approve" not in stack.user.open_page("/sources/prod").text.partition("Obstacle")[0]
        if way == "safe":
            write_printed_line(stack, offer)
        else:
            stack.user.read(offer.steps[1].command)
        stack.cluster.wait(PLAN_LIFETIME_S)
        assert not is_deployed(stack)
        (step,) = read_offer(stack).steps
        stack.user.read(step.command)
        stack.settle()
        assert is_deployed(stack)
        assert bool(list_volumes_of_db(stack)) == (way == "safe")


def test_every_kind_of_obstacle_with_a_command_has_a_case() -> None:
    retried = {
        kind for kind, effect in EFFECTS.items() if effect.status in ("waiting", "unreachable")
    }
    kinds = {case.kind for case in OBSTACLES.values()}
    assert kinds | retried == {*get_args(ObstacleKind), "unsafe"}

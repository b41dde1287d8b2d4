"""Staging finishes a watch if three commits in a row were replaced during theirs."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import POLL_S, WATCH_S, Fault, Stack, running_stack, with_watch

pytestmark = pytest.mark.slow

LONG_WATCH_S = 120
"""Longer than a blocked source may wait without an alarm."""


def stage(stack: Stack, change: str) -> str:
    commit = stack.push(change, "app")
    assert_staged_at_once(stack, commit)
    return commit


def assert_staged_at_once(stack: Stack, commit: str) -> None:
    stack.reader.read(f"mill git wait staging --commit {commit} --timeout 45s")


@contextlib.contextmanager
def busy_stack(directory: Path) -> Iterator[Stack]:
    """Yield a stack whose staging watches the change `d`, while `e` waits."""
    files = with_watch(period_s=LONG_WATCH_S)
    with running_stack(directory, "--after staging", files) as stack:
        for change in "abcd":
            stage(stack, change)
        commit = stack.push("e", "app")
        stack.wait_until(lambda: stack.show("staging")["head"] == commit, "e is seen")
        assert "finishes first, so that prod can get it" in stack.run("mill git show staging").text
        yield stack


def test_fourth_watch_finishes_also_under_a_new_leader(tmp_path: Path) -> None:
    with busy_stack(tmp_path) as stack:
        loop = stack.cluster.loop
        since_s = loop.time()
        stack.push("f", "app")
        loop.run(stack.cluster.kill_leader(0))
        stack.cluster.wait(100)
        assert stack.show("staging")["status"] == "waiting"
        assert "source" not in {a["kind"] for a in stack.reader.get_json("/v1/alarms")["alarms"]}
        stack.wait_until(lambda: stack.builds, "f is built")
        assert loop.time() - since_s <= LONG_WATCH_S + 1
        stack.wait_until(lambda: stack.is_serving("web", "d"), "d is in production")
        assert not stack.is_serving("web", "e")
        stack.wait_until(lambda: stack.is_serving("web-staging", "f"), "f is on staging")
        stage(stack, "g")  # the count has started again


def test_revert_sync_and_release_do_not_wait(tmp_path: Path) -> None:
    with busy_stack(tmp_path) as stack:
        stack.git("revert", "--no-edit", "HEAD~1")
        assert_staged_at_once(stack, stack.push("after-revert", "app"))
        for command in ("sync", "release"):
            commit = stack.push(command, "app")
            stack.cluster.wait(2 * POLL_S)
            assert stack.show("staging")["status"] == "waiting"
            assert stack.run(f"mill git {command} staging --commit {commit}").code == 0
            assert_staged_at_once(stack, commit)


@pytest.mark.parametrize(
    "command",
    [
        "rollback web-staging --yes",
        "deploy --yes --environment staging",
        "git gate prod --no-after",
    ],
)
def test_wait_ends_once_the_watch_serves_no_gate(tmp_path: Path, command: str) -> None:
    with busy_stack(tmp_path) as stack:
        since_s = stack.cluster.loop.time()
        assert stack.run(f"mill {command}").code == 0
        stack.wait_until(lambda: stack.show("staging")["status"] != "waiting", "e is tried")
        assert stack.cluster.loop.time() - since_s < LONG_WATCH_S / 2


def test_prolonged_watch_delays_a_commit_by_one_period_only(tmp_path: Path) -> None:
    with busy_stack(tmp_path) as stack:
        since_s = stack.cluster.loop.time()
        stack.cluster.wait(60)
        stack.user.read("mill restart web-staging")
        stack.wait_until(lambda: stack.builds, "e is built")
        assert stack.cluster.loop.time() - since_s <= LONG_WATCH_S + POLL_S


def test_commit_that_fails_the_awaited_watch_stays_out_of_production(tmp_path: Path) -> None:
    with busy_stack(tmp_path) as stack:
        stack.faults["web", "d"] = Fault("crash")
        stack.crash("web-staging", "d")
        stack.settle()
        assert not stack.has_container("web", "d")


@pytest.mark.parametrize("parts", [["app"], ["app", "blog", "db"]])
def test_steady_merges_reach_production_repeatedly(tmp_path: Path, parts: list[str]) -> None:
    with running_stack(tmp_path, "--after staging") as stack:
        released = {stack.show()["applied"]}
        for number in range(24):
            stack.push(f"m{number}", parts[number % len(parts)], *parts[: number % 2])
            stack.cluster.wait(WATCH_S / 2)
            released.add(stack.show()["applied"])
        assert len(released) >= 3

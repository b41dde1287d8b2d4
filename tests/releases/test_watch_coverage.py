"""The services that a watch covers, the failures that count, and the effect of a later deploy."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import (
    DEFAULT_WATCH_S,
    WATCH_S,
    Fault,
    Stack,
    running_stack,
    with_watch,
)
from tests.releases.watched_world import interrupt_watch

pytestmark = pytest.mark.slow

FILES = with_watch()
SLOW_CHECKS = {"app.mill": FILES["app.mill"].replace('"5s"', '"30s"')}
CRASH_LOOP = Fault("crash", 4)
soak = pytest.mark.soak


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path, files=FILES) as stack:
        yield stack


def release(stack: Stack, change: str, *parts: str) -> str:
    """Push a change, and return its commit once it is live."""
    commit = stack.push(change, *parts)
    stack.wait_until(lambda: stack.show()["applied"] == commit, f"{change} is live")
    return commit


def wait_for_result(stack: Stack) -> str:
    stack.settle()
    return stack.show()["watch"]["result"]


def follow_advice(stack: Stack) -> None:
    (command,) = re.findall(r"mill restart [a-z -]+", stack.run("mill alarms").text)
    assert not stack.run(command).code


def test_worker_that_recycles_itself_does_not_delay_the_watch(stack: Stack) -> None:
    stack.faults["worker", "v2"] = Fault("exit", 4)
    release(stack, "v2", "app")
    stack.cluster.wait(DEFAULT_WATCH_S + 1)
    watch = stack.show()["watch"]
    assert (watch["result"], watch["services"]) == ("passed", ["web", "worker"])


def test_failures_of_a_worker_add_up_across_a_change_of_leader(stack: Stack) -> None:
    stack.faults["worker", "v2"] = CRASH_LOOP
    release(stack, "v2", "app")
    stack.cluster.loop.run(stack.cluster.kill_leader(8))
    stack.settle()
    assert not stack.has_container("web", "v2")
    assert "worker" in stack.show()["reason"]


@pytest.mark.parametrize("is_up", [True, pytest.param(False, marks=soak)])
def test_worker_that_was_already_failing_rolls_nothing_back(stack: Stack, is_up: bool) -> None:
    stack.faults["worker", "v1"] = Fault("crash", 12)
    stack.run("mill restart worker")
    stack.cluster.wait(30 if is_up else 45)
    stack.faults["worker", "v1"] = CRASH_LOOP
    release(stack, "v2", "app")
    assert wait_for_result(stack) == "passed"
    assert stack.is_serving("web", "v2")


@pytest.mark.parametrize("service", ["web", pytest.param("worker", marks=soak)])
def test_failure_between_two_slow_probes_is_rolled_back(tmp_path: Path, service: str) -> None:
    with running_stack(tmp_path, files=SLOW_CHECKS) as stack:
        stack.faults[service, "v2"] = Fault("sick", WATCH_S)
        release(stack, "v2", "app")
        stack.settle()
        assert not stack.has_container("web", "v2")


def test_short_outage_at_the_end_only_prolongs_the_watch(tmp_path: Path) -> None:
    with running_stack(tmp_path, files=SLOW_CHECKS) as stack:
        release(stack, "v2", "app")
        stack.cluster.wait(DEFAULT_WATCH_S - 3)
        for runtime in stack.cluster.runtimes.values():
            for container in runtime.by_alloc.values():
                container.serves_at_s = stack.cluster.loop.time() + 10
        stack.cluster.wait(9)
        assert stack.show()["watch"]["result"] == "running"
        stack.cluster.wait(4)
        assert stack.show()["watch"]["result"] == "passed"


@pytest.mark.parametrize("part", [pytest.param("app", marks=soak), "blog"])
def test_second_merge_passes_once_the_remaining_services_have(stack: Stack, part: str) -> None:
    release(stack, "v2", "app", "blog")
    commit = release(stack, "v3", part)
    stack.cluster.loop.run(stack.cluster.kill_leader(0))
    stack.cluster.wait(1)
    assert stack.show()["watch"]["result"] == "running"
    assert "interrupted" not in stack.run("mill alarms").text
    assert not stack.run(f"mill git wait prod --commit {commit} --watch").code
    assert stack.show()["watch"]["result"] == "passed"


def test_bad_worker_is_not_excused_by_a_second_merge_and_its_fix_passes(tmp_path: Path) -> None:
    files = {"app.mill": FILES["app.mill"].replace(f'"{WATCH_S}s"', '"40s"')}
    with running_stack(tmp_path, files=files) as stack:
        stack.faults["worker", "v2"] = Fault("sick", 4)
        release(stack, "v2", "app", "blog")
        stack.cluster.wait(20)
        release(stack, "v3", "app")
        stack.settle()
        assert not stack.has_container("worker", "v2")
        stack.faults.clear()
        release(stack, "v4", "app")
        assert wait_for_result(stack) == "passed"


@pytest.mark.parametrize("after_s", [1, 18])
def test_watch_is_completed_if_the_later_commit_is_rolled_back(stack: Stack, after_s: int) -> None:
    stack.faults["web", "v3"] = Fault("crash", after_s)
    commit = release(stack, "v2", "app", "blog")
    stack.push("v3", "app")
    assert wait_for_result(stack) == "passed"
    assert stack.show()["applied"] == commit


def test_commit_to_the_worker_leaves_the_watch_its_rollback(stack: Stack) -> None:
    stack.faults["web", "v2"] = Fault("crash", WATCH_S)
    release(stack, "v2", "app")
    (stack.checkout / "app.mill").write_text(FILES["app.mill"].replace('"work"', '"work", "-v"'))
    release(stack, "v3")
    stack.settle()
    assert not stack.has_container("web", "v2")


def test_committed_hotfix_strands_no_other_service(stack: Stack) -> None:
    release(stack, "v2", "app", "blog")
    stack.edit("fix", "app")
    assert not stack.run("mill deploy --yes").code
    release(stack, "fix")
    assert wait_for_result(stack) == "passed"


def test_hotfix_that_is_tried_and_undone_leaves_the_watch_its_rollback(stack: Stack) -> None:
    stack.faults["web", "v2"] = Fault("crash", WATCH_S)
    stack.edit("v2", "app", "blog")
    assert not stack.run("mill deploy --yes").code
    blog = stack.checkout / "blog.mill"
    watched = blog.read_text()
    for text in (watched.replace("v2", "v2.try"), watched):
        blog.write_text(text)
        assert not stack.run("mill deploy blog.mill --yes").code
    stack.settle()
    assert stack.list_serving("web") == {frozenset({"v1"})}
    assert stack.is_serving("blog", "v2")


def test_restart_repeats_the_watch_of_a_service_without_its_own(stack: Stack) -> None:
    """The interruption leaves the same record as a second merge did under 0.14.0."""
    release(stack, "v2", "app", "blog")
    interrupt_watch(stack.cluster)
    release(stack, "v3", "app")
    assert wait_for_result(stack) == "interrupted"
    assert stack.show()["watch"]["services"] == ["blog"]
    follow_advice(stack)
    assert wait_for_result(stack) == "passed"


def find_node(stack: Stack, image: str) -> str:
    (node,) = (
        node
        for node, runtime in stack.cluster.runtimes.items()
        for request in runtime.list_running()
        if request.image.endswith(image)
    )
    return node


def test_watch_keeps_its_rollback_after_a_drain_of_the_old_container(stack: Stack) -> None:
    stack.faults["blog", "v2"] = Fault("crash", WATCH_S)
    release(stack, "v2", "app", "blog")
    stack.run(f"mill drain {find_node(stack, 'blog:v1')} --timeout 5s")
    assert stack.show()["watch"]["result"] == "running"
    stack.settle()
    assert stack.list_serving("blog") == {frozenset({"v1"})}


@pytest.mark.parametrize("is_back", [False, pytest.param(True, marks=soak)])
def test_failure_reverts_only_if_a_node_could_run_the_old_version(
    tmp_path: Path, is_back: bool
) -> None:
    pinned = FILES["blog.mill"].replace("port  = 80", 'port = 80; nodes = ["node-2"]')
    with running_stack(tmp_path, files=FILES | {"blog.mill": pinned}) as stack:
        stack.faults["blog", "v2"] = Fault("crash", WATCH_S)
        (stack.checkout / "blog.mill").write_text(FILES["blog.mill"])
        release(stack, "v2", "app", "blog")
        assert not stack.run("mill drain node-2 --timeout 10s").code
        assert stack.show()["watch"]["result"] == "running"
        if is_back:
            stack.run("mill undrain node-2")
        stack.settle()
        assert stack.is_serving("web", "v2") != is_back
        alarms = stack.run("mill alarms").text
        assert ("no node can run the old version of blog" in alarms) != is_back


@pytest.mark.parametrize("fault", [CRASH_LOOP, Fault("sick", 4)], ids=str)
@pytest.mark.parametrize("gap_s", [8, 40, *(pytest.param(gap, marks=soak) for gap in (0, 16))])
def test_bad_worker_is_not_excused_by_further_merges(
    tmp_path: Path, fault: Fault, gap_s: int
) -> None:
    with running_stack(tmp_path, "--after staging", FILES) as stack:
        stack.faults["worker", "v2"] = fault
        for change, delay_s in (("v2", 0), ("v3", gap_s), ("v4", gap_s), ("v5", 0)):
            stack.push(change, "app")
            stack.wait_until(partial(stack.is_serving, "web-staging", change), "the watch begins")
            stack.cluster.wait(delay_s)
        stack.settle()
        assert not stack.has_container("worker", "v2")
        stack.faults.clear()
        stack.push("fix", "app")
        stack.settle()
        starts = [start for start in stack.cluster.starts if start.service == "worker"]
        assert [start.version.tag for start in starts] == ["v1", "fix.v1.v2.v3.v4.v5"]

"""Without `standby`, old containers stop at the switch, and start again before a rollback."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from tests.releases.ordinary_stack import FILES, HEALTH, Fault, Stack, running_stack, with_watch

pytestmark = pytest.mark.slow

V1 = frozenset({"v1"})
SCHEDULER = f'service "beat" {{ build {{ context = "app" }}; singleton = true; {HEALTH} }}\n'
APP = with_watch()["app.mill"]


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path, files={"app.mill": APP}) as stack:
        yield stack


def list_web_containers(stack: Stack) -> list[str]:
    return sorted(
        runtime.versions[request.alloc].tag
        for runtime in stack.cluster.runtimes.values()
        for request in runtime.list_running()
        if request.service == "web"
    )


def release_crashing_worker(stack: Stack) -> None:
    stack.faults["worker", "v2"] = Fault("crash", 4)
    stack.push("v2", "app")
    stack.wait_until(lambda: list_web_containers(stack) == ["v1.v2"], "the old web has stopped")
    assert stack.show()["watch"]["result"] == "running"


def release_and_break_all_workers(stack: Stack) -> None:
    stack.push("v2", "app")
    stack.wait_until(lambda: list_web_containers(stack) == ["v1.v2"], "only v2 runs")
    stack.faults["worker", "v1"] = Fault("crash")
    for runtime in stack.cluster.runtimes.values():
        for request in runtime.list_running():
            if request.service == "worker":
                runtime.by_alloc[request.alloc].mark_exited(ContainerExit(1, oom=False))


def wait_for_old_web(stack: Stack) -> None:
    stack.wait_until(lambda: "v1" in list_web_containers(stack), "the old web starts")
    assert stack.is_serving("web", "v2")


def begin_slow_rollback(stack: Stack) -> None:
    """Fail a watch. The first start of the old version never becomes healthy."""
    release_crashing_worker(stack)
    stack.faults["web", "v1"] = Fault("sick", 0)
    wait_for_old_web(stack)
    del stack.faults["web", "v1"]


def wait_for_switch_back(stack: Stack) -> None:
    def is_back() -> bool:
        assert stack.list_serving("web"), "web is down"
        return stack.list_serving("web") == {V1}

    stack.wait_until(is_back, "v1 serves")


def test_rollback_has_no_gap_and_waits_for_no_worker_or_scheduler(tmp_path: Path) -> None:
    app = APP.replace("port  = 80", 'port = 80; depends_on = ["worker"]') + SCHEDULER
    with running_stack(tmp_path, files={"app.mill": app}) as stack:
        release_and_break_all_workers(stack)
        crashed_s = stack.cluster.loop.time()
        wait_for_old_web(stack)
        assert "started to roll back d-" in stack.run("mill ps").text
        wait_for_switch_back(stack)
        assert stack.cluster.loop.time() - crashed_s < 16
        stack.settle()
        assert list_web_containers(stack) == ["v1"]
        assert stack.list_serving("beat") == {V1}


def test_new_version_stays_and_does_not_pass_if_the_old_one_does_not_start(stack: Stack) -> None:
    release_crashing_worker(stack)
    stack.faults["web", "v1"] = Fault("crash")
    stack.settle()
    assert list_web_containers(stack) == ["v1.v2"]
    assert stack.run("mill git wait prod --watch").code
    stack.faults["build", "v3"] = Fault("crash")  # the source's own alarm must not hide this one
    assert stack.run(f"mill git wait prod --commit {stack.push('v3', 'app')}").code
    alarms = stack.run("mill alarms").text
    assert "source prod is failing" in alarms
    for fact in ("but stays", "the old version did not start", "has not passed"):
        assert fact in alarms


@pytest.mark.parametrize(
    ("command", "version"),
    [
        ("mill deploy --yes", "fix.v1.v2"),
        pytest.param("mill git rollback prod --yes", "v1", marks=pytest.mark.soak),
    ],
)
def test_person_preempts_the_rollback(stack: Stack, command: str, version: str) -> None:
    begin_slow_rollback(stack)
    stack.faults.clear()
    stack.edit("fix", "app")
    assert not stack.run(command).code
    assert list_web_containers(stack) == [version]
    stack.settle()
    assert list_web_containers(stack) == [version]


def test_release_does_not_pass_after_a_failed_hotfix_has_ended_its_rollback(stack: Stack) -> None:
    begin_slow_rollback(stack)
    stack.faults = {("web", "fix"): Fault("crash")}
    stack.edit("fix", "app")
    assert stack.run("mill deploy --yes").code
    stack.settle()
    assert stack.run("mill git wait prod --watch").code


def test_commit_waits_for_the_rollback_and_is_then_deployed(stack: Stack) -> None:
    begin_slow_rollback(stack)
    stack.faults.clear()
    stack.push("v3", "app")
    wait_for_switch_back(stack)
    stack.wait_until(lambda: stack.is_serving("web", "v3"), "v3 serves")


def test_hotfix_of_the_failing_worker_withdraws_the_rollback(stack: Stack) -> None:
    begin_slow_rollback(stack)
    stack.faults.clear()
    (stack.checkout / "app.mill").write_text(APP.replace('["work"]', '["work", "--safe"]'))
    assert not stack.run("mill deploy --yes").code
    stack.cluster.wait(2)
    assert list_web_containers(stack) == ["v1.v2"]
    stack.settle()
    assert list_web_containers(stack) == ["v1.v2"]


def test_old_version_that_needs_a_failing_server_starts_after_the_switch(tmp_path: Path) -> None:
    app = APP.replace("port  = 80", 'port = 80; depends_on = ["worker"]')
    app = app.replace('["work"]', '["work"]; port = 81; singleton = true')
    with running_stack(tmp_path, files={"app.mill": app}) as stack:
        release_and_break_all_workers(stack)
        stack.faults["web", "v1"] = Fault("crash")
        stack.wait_until(lambda: not stack.has_container("web", "v2"), "the switch")
        stack.faults.clear()
        stack.wait_until(lambda: stack.list_serving("web") == {V1}, "v1 serves")


def break_new_web(stack: Stack) -> None:
    stack.faults["web", "v2"] = Fault("crash", 0.1)
    stack.crash("web", "v2")


def test_building_hotfix_goes_first_only_while_the_service_is_up(stack: Stack) -> None:
    begin_slow_rollback(stack)
    assert "is about to be rolled back" in stack.run("mill status").text
    stack.faults["build", "fix"] = Fault("hang")
    stack.edit("fix", "app")
    assert not stack.run("mill deploy --yes --detach").code
    stack.cluster.wait(3)
    assert stack.builds
    break_new_web(stack)
    stack.cluster.wait(3)
    assert not stack.builds
    stack.wait_until(lambda: stack.list_serving("web") == {V1}, "v1 serves")


@pytest.mark.parametrize("is_down", [True, False])
def test_only_a_service_that_is_up_waits_for_another_old_version(
    tmp_path: Path, is_down: bool
) -> None:
    blog = FILES["blog.mill"].replace("port  = 80", "port = 80; standby = false")
    with running_stack(tmp_path, files={"app.mill": APP, "blog.mill": blog}) as stack:
        stack.edit("v2", "blog")
        release_and_break_all_workers(stack)
        stack.faults["blog", "v1"] = Fault("sick", 0)
        if is_down:
            break_new_web(stack)
        stack.wait_until(lambda: "v1" in list_web_containers(stack), "the old web starts")
        assert stack.is_serving("blog", "v2")
        stack.cluster.wait(5)
        assert (stack.list_serving("web") == {V1}) == is_down


@pytest.mark.parametrize("fault_s", [5, 65])
def test_only_a_lasting_fault_of_the_only_node_costs_the_rollback(
    tmp_path: Path, fault_s: int
) -> None:
    app = APP.replace("port  = 80", 'port = 80; nodes = ["node-2"]')
    with running_stack(tmp_path, files={"app.mill": app}) as stack:
        stack.push("v2", "app")
        stack.wait_until(lambda: list_web_containers(stack) == ["v1.v2"], "only v2 runs")
        agent = stack.cluster.processes["node-2"].agent
        healthy = agent._build_heartbeat
        agent._build_heartbeat = lambda: replace(healthy(), runtime_error="hung")
        stack.cluster.wait(8)
        break_new_web(stack)
        stack.cluster.wait(fault_s)
        assert stack.is_serving("worker", "v2")
        assert stack.show()["watch"]["result"] == ("running" if fault_s < 60 else "interrupted")
        agent._build_heartbeat = healthy
        stack.settle()
        assert (stack.list_serving("web") == {V1}) == (fault_s < 60)

"""Guards of releases that only a particular order of events reaches."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.alarms.flood_guard import BURST_MESSAGES
from tests.releases.forge import FORGE_URL
from tests.releases.ordinary_stack import POLL_S, Fault, Stack, running_stack

pytestmark = pytest.mark.slow


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path) as stack:
        yield stack


def deploy_hotfix_of_blog(stack: Stack) -> None:
    stack.edit("fix", "blog")
    assert stack.run("mill deploy blog.mill --hold").code == 0


def test_discard_is_refused_if_a_commit_arrives_during_its_question(stack: Stack) -> None:
    deploy_hotfix_of_blog(stack)
    stack.git("checkout", "-q", ".")
    stack.faults["db", "v2"] = Fault("crash")
    stack.push("v2", "db")  # only a discard that cannot deploy the head asks
    stack.settle()

    def push_and_confirm() -> str:
        stack.faults.clear()
        stack.push("v3", "blog", "db")
        return "y\n"

    assert stack.run("mill hotfix discard blog", push_and_confirm).code == 6
    stack.settle()
    assert stack.list_serving("blog") == {frozenset({"v1", "fix"})}


def test_commit_before_the_resolving_one_does_not_end_the_hotfix(tmp_path: Path) -> None:
    with running_stack(tmp_path, "--after staging --approval") as stack:
        deploy_hotfix_of_blog(stack)
        earlier = stack.push("Commit the hotfix")
        stack.settle()
        assert stack.run("mill git suspend staging").code == 0
        stack.push("better", "blog")
        assert stack.run("mill hotfix resolve blog").code == 0
        assert stack.run(f"mill git approve prod --commit {earlier}").code == 0
        stack.settle()
        assert stack.show()["status"] == "held"
        assert "blog" in stack.run("mill hotfix list").stdout


def test_many_release_messages_do_not_delay_an_alarm(stack: Stack) -> None:
    messages = stack.cluster.forge.notifications
    Path("alarm.mill").write_text('alarm "team" { slack = "chat"; only = ["release", "source"] }')
    stack.reader.read(f"mill secret set chat {FORGE_URL}/chat")
    stack.reader.read("mill deploy alarm.mill")
    count = BURST_MESSAGES + 5
    for number in range(count):
        stack.push(f"post{number}", "blog")
        stack.cluster.wait(POLL_S + 1)
        stack.wait_until(lambda: stack.cluster.is_idle, "the deploy has ended")
    stack.wait_until(lambda: len(messages) == count, "all releases are announced")
    stack.faults["blog", "bug"] = Fault("crash")
    stack.push("bug", "blog")
    stack.cluster.wait(40)
    assert len(messages) > count

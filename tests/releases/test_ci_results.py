"""`mill git wait` and commit statuses report on a commit that later commits overtake."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import Fault, Stack, running_stack, with_watch
from tests.releases.user import CommandResult

pytestmark = pytest.mark.slow


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path, files=with_watch()) as stack:
        stack.reader.read("mill secret set forge token")
        stack.reader.read("mill git set prod --forge gitea --forge-token forge")
        yield stack


def wait(stack: Stack, commit: str, options: str = "--or-later --watch") -> CommandResult:
    result = stack.run(f"mill git wait prod --commit {commit} --timeout 3m {options}")
    assert "after 3m" not in result.text
    return result


def release(stack: Stack, change: str, *parts: str) -> str:
    commit = stack.push(change, *parts)
    stack.wait_until(lambda: stack.show()["applied"] == commit, f"{change} is live")
    return commit


def read_status(stack: Stack, commit: str) -> str:
    return stack.cluster.forge.statuses[commit, "mill/prod"]["state"]


def test_wait_follows_the_watches_of_later_commits(stack: Stack) -> None:
    commits = [release(stack, "v2", "app", "blog")]
    for delay_s, *edit in ((2, "v3", "app"), (18, "v4", "app"), (34, "v5", "blog")):
        stack.cluster.loop.call_later(delay_s, lambda edit=edit: commits.append(stack.push(*edit)))
    states: set[str] = set()
    for delay_s in range(2, 50):
        stack.cluster.loop.call_later(delay_s, lambda: states.add(read_status(stack, commits[0])))
    result = wait(stack, commits[0])
    assert result.code == 0
    assert f"{commits[3][:7]} is running, and includes {commits[0][:7]}" in result.stdout
    assert stack.show()["watch"]["result"] == "passed"
    stack.settle()
    assert states | {read_status(stack, commit) for commit in commits} == {"success"}


def test_commit_that_fails_in_a_later_watch_gets_no_success_from_its_fix(stack: Stack) -> None:
    stack.faults["blog", "v2"] = Fault("crash", 17)
    commit = release(stack, "v2", "app", "blog")
    stack.push("v3", "app")
    result = wait(stack, commit)
    assert result.code
    assert "blog-" in result.stderr
    stack.faults.clear()
    assert wait(stack, stack.push("fix", "app", "blog")).code == 0
    stack.settle()
    assert read_status(stack, commit) == "failure"


def test_wait_agrees_with_the_source_after_the_later_commit_is_rolled_back(stack: Stack) -> None:
    stack.faults["web", "v3"] = Fault("crash", 10)
    commit = release(stack, "v2", "app", "blog")
    later = stack.push("v3", "app")
    result = wait(stack, commit)
    stack.settle()
    assert (result.code == 0) == (stack.show()["watch"]["result"] == "passed")
    assert (result.code == 0) == (read_status(stack, commit) == "success")
    assert "rolled back" in wait(stack, later).stderr


@pytest.mark.soak
@pytest.mark.parametrize("gap_s", [0.5, 3, 6, 12])
def test_burst_of_good_merges_fails_no_job(stack: Stack, gap_s: float) -> None:
    commits = []
    for number, part in enumerate(("app", "app", "blog", "app", "db"), start=2):
        commits.append(stack.push(f"v{number}", part))
        stack.cluster.wait(gap_s)
    assert [wait(stack, commit).code for commit in commits] == [0] * 5
    stack.settle()
    assert {status["state"] for status in stack.cluster.forge.statuses.values()} == {"success"}


def test_later_option_accepts_and_names_a_kept_hotfix(stack: Stack) -> None:
    stack.settle()
    stack.edit("fix", "blog")
    assert stack.run("mill deploy").code == 0
    source = stack.show()
    assert "drift" in wait(stack, source["applied"]).stderr
    stack.git("checkout", ".")
    for change, *parts in (("readme",), ("v2", "app")):
        commit = stack.push(change, *parts)
        result = wait(stack, commit)
        assert result.code == 0
        assert f"hotfix {source['release']['id']} of blog" in result.stdout
        assert "--or-later" in wait(stack, commit, "").stderr
    assert stack.is_serving("blog", "fix")


def test_skipped_commit_succeeds_at_the_forge_once_a_descendant_is_live(stack: Stack) -> None:
    stack.reader.read("mill git gate prod --approval")
    commits = []
    for change in ("skipped", "dropped", "approved"):
        commits.append(stack.push(change, "blog"))
        stack.run("mill git sync prod")
        stack.cluster.wait(1)
        if change == "dropped":
            stack.git("reset", "--hard", "HEAD^")
            stack.git("push", "-f", "origin", "main")
    assert stack.run(f"mill git approve prod --commit {commits[2]}").code == 0
    stack.settle()
    states = [read_status(stack, commit) for commit in commits]
    assert states == ["success", "error", "success"]

"""Previews that wait for a place, or end with their branch, block no merge at the forge."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import Fault, Stack, running_stack

pytestmark = pytest.mark.slow


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path) as stack:
        stack.reader.read("mill secret set forge token")
        stack.reader.read("mill git set prod --forge gitea --forge-token forge")
        stack.reader.read(
            "mill git previews prod --host *.p.example.com --max 1 --branches f-* --volumes empty"
        )
        yield stack


def push_branch(stack: Stack, branch: str) -> str:
    stack.git("checkout", "-qB", branch)
    commit = stack.push(branch, "app")
    stack.git("push", "-q", "origin", branch)
    return commit


def read_statuses(stack: Stack, commit: str) -> dict[str, str]:
    return {
        name: f"{status['state']}: {status['description']}"
        for (sha, name), status in stack.cluster.forge.statuses.items()
        if sha == commit
    }


def test_waiting_branch_gets_one_status_which_its_preview_replaces(stack: Stack) -> None:
    push_branch(stack, "f-a")
    stack.settle()
    stack.git("push", "-q", "origin", "main:f-new")
    commit = push_branch(stack, "f-b")
    stack.settle()
    assert read_statuses(stack, commit)["mill/prod-f-b"].startswith("success: no preview yet")
    assert list(read_statuses(stack, stack.git("rev-parse", "main"))) == ["mill/prod"]
    stack.cluster.forge.statuses.clear()
    stack.settle()
    assert not read_statuses(stack, commit)
    stack.git("push", "-q", "origin", ":f-a", ":f-new")
    stack.settle()
    assert read_statuses(stack, commit)["mill/prod-f-b"].startswith("success: deployed")


@pytest.mark.parametrize("poll", ["4s", "3m"])
@pytest.mark.parametrize("is_deploying", [False, True])
def test_deleted_branch_fails_no_commit(stack: Stack, poll: str, is_deploying: bool) -> None:
    if is_deploying:
        stack.faults["migrate-f-a", "f-a"] = Fault("hang")
    commit = push_branch(stack, "f-a")
    stack.cluster.wait(20)
    stack.reader.read(f"mill git set prod --poll {poll}")
    stack.cluster.wait(5)
    assert read_statuses(stack, commit)["mill/prod-f-a"].startswith("pending") == is_deploying
    stack.git("push", "-q", "origin", "f-a:main", ":f-a")

    def is_removed() -> bool:
        assert read_statuses(stack, commit)["mill/prod-f-a"].startswith(("pending", "success"))
        cluster = stack.cluster
        return not cluster.processes[cluster.log.leader].node.ledger.state.preview_sources

    stack.wait_until(is_removed, "the preview is removed")
    stack.cluster.wait(1)
    assert read_statuses(stack, commit)["mill/prod-f-a"].startswith("success")


def test_preview_that_crashes_fails_its_commit(stack: Stack) -> None:
    stack.faults["web-f-a", "f-a"] = Fault("crash")
    commit = push_branch(stack, "f-a")
    stack.settle()
    assert read_statuses(stack, commit)["mill/prod-f-a"].startswith("failure")

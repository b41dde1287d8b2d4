"""A script removes the cause of a refusal, and runs `mill git wait` at once."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import Fault, Stack, running_stack

pytestmark = pytest.mark.slow


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path) as stack:
        for process in stack.cluster.processes.values():
            poller = process.node.poller
            poller._run_head_query = partial(answer_slowly, poller._run_head_query)
        stack.settle()
        yield stack


async def answer_slowly(query_forge, *arguments):
    await asyncio.sleep(0.5)
    return await query_forge(*arguments)


def push_over_hotfix(stack: Stack) -> None:
    stack.edit("fix", "blog")
    assert stack.run("mill deploy --yes blog.mill --hold").code == 0
    stack.git("checkout", "-q", ".")
    stack.push("v2", "blog")


def push_failing_commit(stack: Stack) -> None:
    stack.faults["blog", "v2"] = Fault("crash")
    stack.push("v2", "blog")


def push_without_secret(stack: Stack) -> None:
    path = stack.checkout / "blog.mill"
    path.write_text(path.read_text().replace("  port", '  env { KEY = "${secret(key)}" }\n  port'))
    stack.push("v2", "blog")


def wait(stack: Stack) -> int:
    result = stack.run(f"mill git wait prod --commit {stack.git('rev-parse', 'HEAD')} --timeout 5m")
    assert "after 5m" not in result.text
    return result.code


@pytest.mark.parametrize(
    ("push", "remedy"),
    [
        (push_over_hotfix, "mill hotfix resolve blog"),
        (push_over_hotfix, "mill hotfix discard blog"),
        (push_over_hotfix, "mill git sync prod --discard-hotfix"),
        (push_failing_commit, "mill git sync prod --retry"),
        (push_without_secret, "mill secret set key value"),
    ],
)
def test_wait_does_not_report_the_earlier_refusal(stack: Stack, push, remedy: str) -> None:
    push(stack)
    assert wait(stack) == 6
    stack.settle()
    stack.faults.clear()
    assert stack.run(remedy).code == 0
    assert wait(stack) == 0, stack.transcript[-3:]
    assert stack.is_serving("blog", "v2")


def test_wait_reports_a_refusal_that_a_sync_leaves_in_place(stack: Stack) -> None:
    push_over_hotfix(stack)
    stack.settle()
    assert stack.run("mill git sync prod").code == 0
    assert wait(stack) == 6

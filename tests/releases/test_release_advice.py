"""Advice for a person names `mill git release` if that works. JSON commands need no terminal."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import Fault, Stack, running_stack

pytestmark = pytest.mark.slow

RELEASE = "mill git release prod"
OLD_COMMANDS_RE = r"mill git (?:approve|resume)|--retry|and resume the source"


def read_advice(stack: Stack) -> str:
    texts = [stack.user.read(f"mill {name}") for name in ("status", "alarms", "git show prod")]
    return "\n".join([*texts, stack.user.open_page("/sources/prod").text])


def assert_only_release_is_advised(stack: Stack, first: str = "") -> None:
    assert not re.findall(OLD_COMMANDS_RE, read_advice(stack)), read_advice(stack)
    for command in ("mill alarms", "mill git show prod"):
        before, release, _ = stack.user.read(command).partition(RELEASE)
        assert release
        assert first in before


def confirm() -> str:
    return "y\n"


def test_failed_repeated_and_held_commits_name_the_fix_and_then_the_release(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.faults["blog", "bug"] = Fault("crash")
        for change, parts in (("bug", ["blog"]), ("readme", [])):
            stack.push(change, *parts)
            stack.settle()
            assert_only_release_is_advised(stack, first="fix")
            assert stack.show()["obstacles"][0]["command"] == "mill git sync prod --retry"
        assert RELEASE in stack.run("mill git wait prod", confirm).text
        assert "--retry" in stack.run("mill git wait prod").text
        stack.faults.clear()
        assert stack.run(RELEASE, confirm).code == 0
        stack.settle()

        assert RELEASE in stack.user.read("mill git rollback prod")
        stack.settle()
        assert_only_release_is_advised(stack, first="revert")
        assert "git resume" not in stack.user.read("mill events")
        assert stack.show()["obstacles"][0]["command"] == "mill git resume prod"

        stack.user.read("mill git suspend prod")
        assert RELEASE not in read_advice(stack), "a release does not end a suspension"


def test_approval_names_the_release_only_while_no_other_gate_is_closed(tmp_path: Path) -> None:
    with running_stack(tmp_path, gates="--approval") as stack:
        option = f"--commit {stack.push('v2', 'blog')[:7]}"
        stack.settle()
        assert_only_release_is_advised(stack)
        assert f"{RELEASE} {option}" in stack.user.read("mill alarms")
        assert stack.show()["obstacles"][0]["command"] == f"mill git approve prod {option}"
        assert "git approve" not in stack.user.read(f"{RELEASE} {option}")
        assert stack.is_serving("blog", "v2")

        stack.user.read("mill git gate prod --window '0 0 29 2 *'")
        option = f"--commit {stack.push('v3', 'blog')[:7]}"
        stack.settle()
        assert f"{RELEASE} {option}" not in read_advice(stack)
        assert RELEASE not in stack.user.read("mill git show prod")
        assert f"mill git approve prod {option}" in stack.user.read("mill alarms")

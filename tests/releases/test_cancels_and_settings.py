"""Neither a setting nor a misleading plan brings back what a user has cancelled."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.ordinary_stack import FILES, Stack, running_stack

pytestmark = pytest.mark.slow

VARIABLE_MIGRATION = {
    "app.mill": 'variables { mode = "a" }\n'
    + FILES["app.mill"].replace('["migrate"]', '["migrate", "${var.mode}"]')
}


def cancel_migration(stack: Stack, change: str) -> None:
    stack.wait_until(lambda: stack.has_container("migrate", change), "the migration runs")
    assert stack.run(f"mill cancel {stack.show()['reason']}").code == 0
    stack.settle()


def set_mode(stack: Stack, mode: str) -> list[str]:
    """Change the migration's variable, and return the kinds of the source's obstacles."""
    assert stack.run(f"mill git set prod --var mode={mode}").code == 0
    stack.settle()
    return [item["kind"] for item in stack.show().get("obstacles", ())]


def test_setting_corrects_a_cancelled_setting_but_no_cancelled_commit(tmp_path: Path) -> None:
    with running_stack(tmp_path, files=VARIABLE_MIGRATION) as stack:
        assert stack.run("mill git set prod --var mode=typo").code == 0
        cancel_migration(stack, "v1")
        assert set_mode(stack, "b") == []
        assert stack.show()["release"]["variables"] == {"mode": "b"}

        stack.push("v2", "app")
        cancel_migration(stack, "v2")
        assert set_mode(stack, "c") == set_mode(stack, "b") == ["cancelled"]
        stack.push("post", "blog")
        stack.settle()
        assert set_mode(stack, "d") == ["repeat"]
        assert not stack.is_serving("web", "v2")

        stack.push("fix", "app")
        stack.settle()
        assert stack.is_serving("web", "fix")


def test_plan_of_a_resume_says_that_a_revert_has_cancelled_changes(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        bad = stack.push("bad", "blog")
        stack.settle()
        stack.push("v2", "app")
        cancel_migration(stack, "v2")
        assert stack.run("mill git rollback prod").code == 0
        stack.git("revert", "--no-commit", bad)
        stack.push("Revert the blog")
        stack.settle()
        assert [item["kind"] for item in stack.show()["obstacles"]] == ["hold", "repeat"]
        assert "was cancelled in deploy" in stack.run("mill git show prod").text
        plan = stack.run("mill git resume prod --dry-run").text
        assert "this commit deploys it again" in plan
        for claim in ("does not deploy", "its deploy ends the hold", "is what was rolled back"):
            assert claim not in plan
        assert stack.run("mill git resume prod").code == 0
        stack.settle()
        assert stack.is_serving("web", "v2")


def test_setting_does_not_make_an_unrelated_commit_a_fix(tmp_path: Path) -> None:
    with running_stack(tmp_path, files=VARIABLE_MIGRATION) as stack:
        stack.push("v2", "app")
        cancel_migration(stack, "v2")
        assert set_mode(stack, "b") == ["cancelled"]
        stack.cluster.starts.clear()
        stack.push("post", "blog")
        stack.settle()
        assert not stack.cluster.starts
        assert stack.run("mill git release prod", lambda: "y\n").code == 0
        assert stack.is_serving("web", "v2")

        stack.push("v3", "app")
        cancel_migration(stack, "v3")
        assert set_mode(stack, "c") == ["cancelled"]
        stack.edit("fix", "app")
        stack.git("add", "-A")
        stack.git("commit", "-q", "--amend", "-m", "Replace the cancelled commit")
        stack.git("push", "-qf", "origin", "main")
        stack.git("-C", str(stack.cluster.directory / "app.git"), "gc", "-q", "--prune=now")
        stack.wait_until(lambda: stack.is_serving("web", "fix"), "a real fix is deployed")

"""The CI workflows in `examples/repo` and the manual use valid commands."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import yaml

from reconciler.cli.main import cli
from tests.docs.pages import ROOT, find_fenced_blocks

REPO = ROOT / "examples" / "repo"
STEPS: list[dict[str, Any]] = yaml.safe_load(
    (REPO / ".github" / "workflows" / "mill.yml").read_text()
)["jobs"]["manifests"]["steps"]


def _step_command(name: str) -> str:
    return str(next(step["run"] for step in STEPS if step.get("name") == name))


def test_validate_step_passes_on_example_repository() -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    result = subprocess.run(
        ["bash", "-e", "-c", _step_command("Validate manifests")],
        cwd=REPO,
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_plan_step_is_a_valid_command_line() -> None:
    argv = _step_command("Plan changes").split(" | ")[0].split()
    command = cli.get_command(click.Context(cli), argv[1])
    assert command is not None
    assert command.make_context("plan", argv[2:]).params["source"] == "prod"


def test_deploy_workflow_in_the_manual_ends_with_a_valid_git_wait() -> None:
    (fence,) = [fence for fence in find_fenced_blocks("yaml") if fence.page.name == "ci.md"]
    argv = yaml.safe_load(fence.text)["jobs"]["deploy"]["steps"][-1]["run"].split()
    assert argv[:3] == ["mill", "git", "wait"]
    group = cli.get_command(click.Context(cli), "git")
    assert isinstance(group, click.Group)
    wait = group.get_command(click.Context(group), "wait")
    assert wait is not None
    args = [word.replace('"$GITHUB_SHA"', "a" * 40) for word in argv[3:]]
    assert wait.make_context("wait", args).params["commit"] == "a" * 40

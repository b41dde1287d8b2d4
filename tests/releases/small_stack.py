"""A stack with a variable, and the steps that tests of obstacles share."""

from __future__ import annotations

from tests.releases.forge import Files, StoryCommit
from tests.releases.ordinary_stack import HEALTH, Stack

SMALL_STACK = {
    "db.mill": f"""\
variables {{ level = "info" }}
service "db" {{
  image = "registry.test/db:v1"
  env {{ LEVEL = "${{var.level}}" }}
  {HEALTH}
}}
""",
}
FORGE = ("secret set forge token", "git set prod --forge gitea --forge-token forge")


def push(stack: Stack) -> None:
    commit = stack.push("v2", "app")
    stack.cluster.forge.commits.append(StoryCommit(commit, "v2", Files(), check="pending"))


def deploy_hotfix(stack: Stack) -> None:
    """Ship a change of the file that the commit then changes in another way."""
    (stack.checkout / "app" / "v1").write_text("the hotfix\n")
    stack.edit("fix")
    assert stack.run("mill deploy --hold").code == 0
    (stack.checkout / "app" / "v1").write_text("the final fix\n")


def commit_all(stack: Stack) -> None:
    stack.git("add", "-A")
    stack.git("commit", "-qm", "Change some files")
    stack.git("push", "-q", "origin", "main")

"""The gate `--checks` against a real Gitea, with a stand-in for its Actions runner.

python -m tests.git.real_gitea_checks
"""

from __future__ import annotations

import asyncio
import base64
import secrets

import httpx
from msgspec.structs import replace

from reconciler.fsm.state_records import GitTag, Source
from reconciler.git.forges.commit_status_reporter import CommitStatus, send_status_once
from reconciler.git.forges.forge_checks import CheckResults, ChecksUnavailable, read_checks
from tests.support.gitea import USER, Gitea, running_gitea
from tests.support.gitea_runner import TIMEOUT_S, Runner

_STEPS = "runs-on: ubuntu-latest, steps: [{run: 'true'}]"
WORKFLOW = f"""
on: push
jobs:
  build: {{{_STEPS}}}
  test: {{needs: build, {_STEPS}}}
"""


def create_collaborator_token(gitea: Gitea) -> str:
    """Return the token of a user who may write to the repository, but does not own it."""
    login = {"username": "ci", "password": secrets.token_hex(12)}
    gitea.call("POST", "admin/users", **login, email="ci@example.com", must_change_password=False)
    response = httpx.put(
        f"{gitea.url}/api/v1/repos/{USER}/app/collaborators/ci",
        json={"permission": "write"},
        headers={"authorization": f"token {gitea.token}"},
        trust_env=False,
    )
    assert response.is_success, response.text
    response = httpx.post(
        f"{gitea.url}/api/v1/users/ci/tokens",
        json={"name": "mill", "scopes": ["write:repository"]},
        auth=(login["username"], login["password"]),
        trust_env=False,
    )
    return str(response.json()["sha1"])


async def check_gate(gitea: Gitea) -> None:
    """Fail a commit's build on main, then let the same commit pass on a branch and a tag."""
    url = gitea.create_private_repository("app")
    main = Source(name="app", url=url, forge_kind="gitea", forge_url=f"{gitea.url}/api/v1")
    runner, repository = Runner(gitea), f"repos/{USER}/app"
    content = base64.b64encode(WORKFLOW.encode()).decode()
    path = f"{repository}/contents/.gitea/workflows/ci.yml"
    commit = gitea.call("POST", path, content=content, branch="main")["commit"]["sha"]

    async def expect(source: Source, **outcomes: str) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                results = await read_checks(source, commit, list(outcomes), gitea.token)
                assert isinstance(results, CheckResults), results
                if results.outcomes == outcomes:
                    break
                for name, outcome in outcomes.items():
                    assert outcome == "passed" or results.outcomes[name] != "passed", results
                await asyncio.sleep(0.2)
        print(source.tags or source.branch, outcomes, "reported:", results.reported, flush=True)

    await expect(main, build="pending", test="pending")
    await runner.run_job("main", "FAILURE")
    await expect(main, build="failed", test="skipped")
    gitea.call("POST", f"{repository}/branches", new_branch_name="next", old_branch_name="main")
    for _ in range(2):
        await runner.run_job("next", "SUCCESS")
    await expect(replace(main, branch="next"), build="passed", test="passed")
    await expect(main, build="failed", test="skipped")
    await expect(replace(main, branch="other"), test="elsewhere")
    gitea.call("POST", f"{repository}/tags", tag_name="v1", target="main")
    for _ in range(2):
        await runner.run_job("v1", "SUCCESS")
    await expect(replace(main, tags="v*", seen_tags=(GitTag("v1", commit),)), test="passed")
    await expect(replace(main, branch="HEAD"), build="failed", test="skipped")
    refused = await read_checks(main, commit, ["test"], create_collaborator_token(gitea))
    assert isinstance(refused, ChecksUnavailable), refused
    print("collaborator:", refused.reason, flush=True)
    assert not await send_status_once(main, CommitStatus(commit, "replaced", "x"), gitea.token)
    assert gitea.read_statuses("app", commit)["mill/app"] == ("error", "x")


def main() -> None:
    """Start Gitea, and print each outcome that was confirmed."""
    with running_gitea() as gitea:
        asyncio.run(check_gate(gitea))


if __name__ == "__main__":
    main()

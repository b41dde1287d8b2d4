"""The monorepo guide's workflows gate commits at a real Gitea, which applies their path filters."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.fsm.state_records import ReleaseGates
from tests.docs.pages import find_fenced_blocks
from tests.git.git_fixtures import GitWorkTree, git
from tests.git.helpers import wait_until_gated
from tests.git.leader_harness import SECRETS, LeaderHarness
from tests.support.gitea import running_gitea
from tests.support.gitea_runner import Runner

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PASSING = "test:\n\ttrue\n"
FAILING = "test:\n\tfalse\n"


async def test_recipe_releases_tested_apps_and_keeps_a_failed_one_out(
    leader: LeaderHarness, repository: GitWorkTree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    web, always = (f.text for f in find_fenced_blocks("yaml") if f.page.name == "monorepo.md")
    workflows = {"web": web, "api": web.replace("web", "api"), "always": always}
    with running_gitea() as gitea:
        monkeypatch.setitem(SECRETS, "forge", gitea.token)
        url = gitea.create_private_repository("app")
        runner = Runner(gitea)

        async def push(files: dict[str, str | bytes | None], jobs: int) -> str:
            commit = repository.commit(files)
            git(repository.directory, "push", "-q", gitea.add_credentials(url), "main")
            for _ in range(jobs):
                await runner.execute_job(tmp_path)
            return commit

        await push(
            {"web.mill": "v1", "apps/web/Makefile": PASSING, "apps/api/Makefile": PASSING}, 0
        )
        forge = {"forge_kind": "gitea", "forge_url": f"{gitea.url}/api/v1", "forge_secret": "forge"}
        gates = ReleaseGates(checks=("test",))
        await leader.add_source(url, secret_ref="forge", poll_ms=1000, gates=gates, **forge)
        released = []

        async def release(files: dict[str, str | bytes | None], jobs: int) -> None:
            released.append(await push(files, jobs))
            await leader.wait_for_status("synced", released[-1])
            assert leader.executor.requested_commits == released

        await release({f".github/workflows/{n}.yml": text for n, text in workflows.items()}, 3)
        await release({"web.mill": "matches no filter"}, 1)
        for way_out, jobs in (
            ({"apps/api/Makefile": PASSING}, 2),
            ({".github/workflows/api.yml": None}, 1),
        ):
            bad = await push({"apps/api/Makefile": FAILING}, 2)
            head = await push({"apps/web/index.html": bad}, 2)
            await wait_until_gated(leader, head, f"api.yml of the earlier commit {bad[:7]} failed")
            await release(way_out, jobs)

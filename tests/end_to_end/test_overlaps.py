"""Five cases of tests/releases/overlaps.py, on three real nodes with a git server and BuildKit."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.sources import RemoveSource, ShowSource
from tests.end_to_end.conftest import EndToEndCluster, eventually_ignoring_errors
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.images.busybox import find_busybox
from tests.support.cli_fork_server import forked_mill_argv

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(1500)]

MANIFEST = """\
service "web" {
  build { context = "app" }
  SERVER; watch = "25s"
  route "shop.example.com" { }
}
service "worker" {
  build { context = "app" }
  SERVER
}
task "migrate" {
  build { context = "app" }
  run = "before"; cpu = 0.1; memory = "32M"
  command = ["/busybox", "sh", "/www/migrate"]
}
service "blog" {
  build { context = "blog" }
  SERVER
  route "shop.example.com" { path = "/blog" }
}
service "db" {
  build { context = "db" }
  SERVER
  volume "data" { path = "/data"; size = "10M"; backup = false }
  route "shop.example.com" { path = "/db" }
}
""".replace(
    "SERVER",
    'port = 8080; cpu = 0.1; memory = "32M"; stop_timeout = "1s"; '
    'health { tcp = true; interval = "2s"; deadline = "5m" }',
)
DOCKERFILE = 'FROM scratch\nCOPY busybox /\nCOPY www /www\nCMD ["/busybox", "sh", "/www/start"]\n'
SERVE = "exec /busybox httpd -f -p 8080 -h /www"
HANG = "exec /busybox sleep 9999"
WAIT_S = 240.0


class Team:
    """A repository and a clone. Each part of the stack serves its version at `/PART`."""

    def __init__(self, cluster: EndToEndCluster, directory: Path) -> None:
        self.cluster = cluster
        self.origin = GitWorkTree(directory / "shop")
        self.laptop = directory / "laptop"
        files = {"app.mill": MANIFEST, "app/www/migrate": "", "app/www/cart": "bug"}
        for part in ("app", "blog", "db"):
            busybox = self.origin.directory / part / "busybox"
            busybox.parent.mkdir()
            busybox.write_bytes(find_busybox().read_bytes())
            busybox.chmod(0o755)
            files[f"{part}/Dockerfile"] = DOCKERFILE
            files[f"{part}/www/start"] = SERVE
            files[f"{part}/www/{part}"] = "v1"
        self.origin.commit(files)
        git(directory, "clone", "-q", self.origin.url, "laptop")

    async def run(self, command: str, code: int = 0, *, cancels: bool = False) -> str:
        """Run a command in the clone. With `cancels`, paste the `mill cancel` that it prints."""
        address = self.cluster.dev.api_url("node-2")
        process = await asyncio.create_subprocess_exec(
            *forked_mill_argv(),
            *command.split()[1:],
            cwd=self.laptop,
            env=os.environ | {"MILL_ADDRESS": address, "MILL_TOKEN": self.cluster.bootstrap.token},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output = ""
        async for line in process.stdout:
            output += line.decode()
            if cancels and (advice := re.search(r"mill cancel d-\d+", output)):
                cancels = False
                await self.run(advice[0])
        print(f"$ {command}\n{output}")
        assert await process.wait() == code, output
        assert not cancels, output
        return output

    async def read_page(self, page: str) -> str:
        async with httpx.AsyncClient(trust_env=False, timeout=30) as browser:
            url = f"http://127.0.0.1:{self.cluster.http_port()}/{page}"
            return (await browser.get(url, headers={"host": "shop.example.com"})).text

    async def wait_for(self, commit: str, source: str = "prod") -> None:
        await self.run(f"mill git wait {source} --commit {commit} --timeout {WAIT_S:g}s")

    async def wait_for_activity(self, activity: str) -> None:
        async def is_active() -> bool:
            async with self.cluster.client() as client:
                deploy = (await client.call(ShowSource("prod"))).unswitched_deploy
            return bool(deploy) and activity in deploy.summary

        await eventually_ignoring_errors(is_active, WAIT_S)

    def edit_cart(self, commit: str, text: str) -> None:
        git(self.laptop, "fetch", "-q")
        git(self.laptop, "checkout", "-qf", commit)
        (self.laptop / "app/www/cart").write_text(text)


async def roll_back_during_a_start_in_place(team: Team) -> None:
    live = team.origin.commit({"db/www/db": "v2"})
    await team.wait_for(live)
    team.origin.commit({"db/www/db": "v3", "db/www/start": HANG})
    await team.wait_for_activity("starting db")
    assert live[:7] in await team.run("mill git rollback prod", 6, cancels=True)
    assert await team.read_page("db") == "v2"
    await team.wait_for(team.origin.commit({"db/www/start": SERVE}))
    assert await team.read_page("db") == "v3"


async def hotfix_during_a_migration_that_succeeds(team: Team) -> None:
    team.edit_cart(team.origin.head(), "fix")
    team.origin.commit({"app/www/app": "v2", "app/www/migrate": "exec /busybox sleep 15"})
    await team.wait_for_activity("task migrate")
    refusal = await team.run("mill deploy", 6)
    assert await team.read_page("app") == "v2"
    for command in refusal.rpartition(": ")[2].split("&&"):
        git(team.laptop, *command.split()[1:])
    await team.run("mill deploy")
    assert (await team.read_page("app"), await team.read_page("cart")) == ("v2", "fix")
    await team.wait_for(team.origin.commit({"app/www/cart": "fix", "app/www/migrate": ""}))


async def hotfix_during_a_migration_that_hangs(team: Team) -> None:
    team.edit_cart(team.origin.head(), "second fix")
    team.origin.commit({"app/www/app": "v3", "app/www/migrate": HANG})
    await team.wait_for_activity("task migrate")
    assert "running the task migrate" in await team.run("mill deploy --hold", cancels=True)
    assert (await team.read_page("app"), await team.read_page("cart")) == ("v2", "second fix")


async def resolve_at_a_gate(team: Team, url: str) -> None:
    await team.run("mill git gate prod --approval")
    fix = team.origin.commit({"app/www/cart": "second fix, squashed", "app/www/migrate": ""})
    await team.run("mill hotfix resolve web")
    environment = "--environment staging --environment-host staging.example.com"
    await team.run(f"mill git add staging {url} --poll 1s {environment}")
    await team.wait_for(fix, "staging")
    assert await team.read_page("cart") == "second fix"
    await team.run("mill git approve prod")
    await team.wait_for(fix)
    assert await team.read_page("cart") == "second fix, squashed"


async def commit_during_the_watch_of_staging(team: Team) -> None:
    await team.run("mill git gate prod --after staging --no-approval")
    await team.wait_for(team.origin.commit({"app/www/app": "v4", "blog/www/blog": "v4"}), "staging")
    head = team.origin.commit({"app/www/app": "v5"})
    await team.wait_for(head, "staging")
    assert await team.read_page("app") == "v3", "the first watch ended before the second commit"
    await team.wait_for(head)
    assert (await team.read_page("app"), await team.read_page("blog")) == ("v5", "v4")


async def test_overlapping_commands_do_what_their_users_meant(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    team = Team(cluster, tmp_path)
    with contextlib.closing(GitServer(tmp_path)) as server:
        url = server.url(team.origin)
        await team.run(f"mill git add prod {url} --poll 1s")
        await team.wait_for(team.origin.head())
        await roll_back_during_a_start_in_place(team)
        await hotfix_during_a_migration_that_succeeds(team)
        await hotfix_during_a_migration_that_hangs(team)
        await resolve_at_a_gate(team, url)
        await commit_during_the_watch_of_staging(team)
        async with cluster.client() as client:
            for source in ("prod", "staging"):
                await client.call(RemoveSource(source, prune=True))

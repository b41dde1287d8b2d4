"""Each row of the table for hotfixes, with a git server, BuildKit and the plain commands."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from pathlib import Path
from typing import Any

import httpx
import pytest

from reconciler.api.calls.sources import RemoveSource, ShowSource
from tests.end_to_end.conftest import EndToEndCluster, eventually, eventually_ignoring_errors
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.images.busybox import find_busybox
from tests.support.cli_fork_server import forked_mill_argv

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(800)]

WEB = """service "web" {
  build { }
  port = 8080; cpu = 0.1; memory = "32M"; bake = "100ms"; stop_timeout = "1s"
  health { path = "/"; interval = "1s" }
  route "shop.example.com" { }
}
"""
MIGRATION = """task "migrate" {
  build { }
  run = "before"; cpu = 0.1; memory = "32M"
  command = ["/bin/busybox", "cat", "/www/index.html"]
}
"""
DOCKERFILE = """FROM scratch
COPY busybox /bin/
COPY www /www
CMD ["/bin/busybox", "httpd", "-f", "-p", "8080", "-h", "/www"]
"""


class Shop:
    """A repository on a git server, a colleague's clone, and the source that follows it."""

    def __init__(self, cluster: EndToEndCluster, directory: Path) -> None:
        self.cluster = cluster
        self.origin = GitWorkTree(directory / "app")
        self.laptop = directory / "laptop"
        self.node = "node-1"
        (self.origin.directory / "busybox").write_bytes(find_busybox().read_bytes())
        (self.origin.directory / "busybox").chmod(0o755)
        self.origin.commit(
            {"app.mill": WEB + MIGRATION, "Dockerfile": DOCKERFILE, "www/index.html": "bug 1"}
        )
        git(directory, "clone", "-q", self.origin.url, "laptop")

    async def run(self, *arguments: str) -> str:
        address = self.cluster.dev.api_url(self.node)
        process = await asyncio.create_subprocess_exec(
            *forked_mill_argv(),
            *arguments,
            cwd=self.laptop,
            env=os.environ | {"MILL_ADDRESS": address, "MILL_TOKEN": self.cluster.bootstrap.token},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output = (await process.communicate())[0].decode()
        assert process.returncode == 0, output
        return output

    async def read_json(self, *arguments: str) -> Any:
        return json.loads(await self.run(*arguments, "--json"))

    async def hotfix(self, page: str, *options: str) -> None:
        """Follow the guide: fix the live commit on a branch, which the server then has too."""
        live = (await self.read_json("git", "show", "shop"))["applied"]
        git(self.laptop, "fetch", "-q")
        git(self.laptop, "switch", "-qC", "fix", live)
        (self.laptop / "www/index.html").write_text(page)
        git(self.laptop, "commit", "-qam", "Fix the page")
        output = await self.run("deploy", "--yes", *options)
        assert f"of web, migrate differs from {live[:7]} in: www/index.html\n" in output, output
        git(self.laptop, "push", "-qf", "origin", "fix")

    async def expect(self, status: str, page: str) -> str:
        """Poll the branch, wait for its status, check the served page, and return the reason."""
        await self.run("git", "sync", "shop")
        source: Any = None

        async def has_settled() -> bool:
            nonlocal source
            async with self.cluster.client(self.node) as client:
                source = await client.call(ShowSource("shop"))
            is_final = source.status in ("synced", "held", "failing")
            return is_final and source.head == self.origin.head()

        await eventually_ignoring_errors(has_settled, 180.0)
        assert source.status == status, source.reason
        async with httpx.AsyncClient(trust_env=False) as browser:
            url = f"http://127.0.0.1:{self.cluster.http_port(self.node)}/"
            assert (await browser.get(url, headers={"host": "shop.example.com"})).text == page
        return str(source.reason)

    async def count_runs(self) -> int:
        return len((await self.read_json("tasks", "migrate"))["runs"])

    async def count_hotfixed(self) -> int:
        return len((await self.read_json("hotfix", "list"))["hotfixes"])


async def test_hotfix_has_its_own_cache_mounts_and_says_so(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    shop = Shop(cluster, tmp_path)
    script = "cat /www/index.html >>/cache/all && cp /cache/all /www/index.html"
    step = f'RUN --mount=type=cache,target=/cache ["/bin/busybox", "sh", "-c", "{script}"]\n'
    shop.origin.commit({"Dockerfile": DOCKERFILE + step, "www/index.html": "1"})
    git(shop.laptop, "pull", "-q")
    await shop.run("git", "add", "shop", shop.origin.url, "--poll", "1h")
    await shop.expect("synced", "1")
    assert "cache mounts" not in await shop.run("deploy")
    (shop.laptop / "www/index.html").write_text("fix")
    assert "may install its dependencies again" in await shop.run("deploy")
    await shop.expect("synced", "fix")
    shop.origin.commit({"www/index.html": "2"})
    await shop.expect("synced", "12")
    async with cluster.client() as client:
        await client.call(RemoveSource("shop", prune=True))


async def test_commits_follow_each_row_of_the_table(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    shop = Shop(cluster, tmp_path)
    origin = shop.origin
    with contextlib.closing(GitServer(tmp_path)) as server:
        await shop.run("git", "add", "shop", server.url(origin), "--poll", "1h")
        await shop.expect("synced", "bug 1")

        # A commit from before the hotfix is held, and runs no migration.
        origin.commit({"www/older.html": "older"})
        await shop.hotfix("fix 1")
        runs = await shop.count_runs()
        assert "www/index.html" in await shop.expect("held", "fix 1")
        assert await shop.count_runs() == runs

        # A commit that follows the fix is deployed, although it changes the same file again.
        git(origin.directory, "merge", "-q", "--no-edit", "fix")
        origin.commit({"www/index.html": "bug 2"})
        await shop.expect("synced", "bug 2")
        assert not await shop.count_hotfixed()

        # With --hold, an unchanged image holds nothing. A new one is held, under any leader.
        await shop.hotfix("fix 2", "--hold")
        origin.commit({"README.md": "not in the image"})
        await shop.expect("synced", "fix 2")
        leader = await cluster.leader()
        shop.node = next(name for name in cluster.dev.node_names if name != leader)
        await cluster.dev.kill_node(leader)
        await cluster.dev.start(leader)
        origin.commit({"www/newer.html": "newer"})
        await shop.expect("held", "fix 2")

        # A removal is held, even with the fix.
        origin.commit({"www/index.html": "fix 2", "app.mill": WEB})
        assert "migrate would be removed" in await shop.expect("held", "fix 2")
        origin.commit({"app.mill": WEB + MIGRATION})
        await shop.expect("synced", "fix 2")
        assert not await shop.count_hotfixed()

        # Without --hold, a newer commit replaces the hotfix, and a receiver is told.
        messages: list[bytes] = []

        def receive(_authorization: str, body: bytes) -> tuple[int, bytes] | None:
            if b"has replaced" not in body:
                return None
            messages.append(body)
            return 200, b"ok"

        server.refuse = receive
        (tmp_path / "alarm.mill").write_text('alarm "team" { slack = "chat" }')
        await shop.run("secret", "set", "chat", server.url_for_directory("chat"))
        await shop.run("deploy", str(tmp_path / "alarm.mill"))
        await shop.hotfix("fix 3")
        origin.commit({"www/newest.html": "newest"})
        await shop.expect("synced", "fix 2")
        await eventually(lambda: messages, 120.0)
        assert b"www/index.html" in messages[0]
        await shop.run("delete", "team")
        async with cluster.client(shop.node) as client:
            await client.call(RemoveSource("shop", prune=True))

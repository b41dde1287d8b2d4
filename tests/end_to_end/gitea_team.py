"""A team that deploys from a real Gitea."""

from __future__ import annotations

import asyncio
import json
import shlex
from collections.abc import Iterator
from dataclasses import dataclass

import httpx
import pytest

from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.services import ShowService
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.end_to_end.task_helpers import run_mill
from tests.git.git_fixtures import GitWorkTree, git
from tests.images.build import push_image, server_image
from tests.support.gitea import Gitea, running_gitea

WAIT_TIMEOUT_S = 120.0


@pytest.fixture
def gitea() -> Iterator[Gitea]:
    with running_gitea() as running:
        yield running


@dataclass
class Team:
    """The users of one repository: they push to Gitea, run `mill`, and look at the results."""

    cluster: EndToEndCluster
    gitea: Gitea
    clone: GitWorkTree
    url: str

    async def mill(self, command: str) -> str:
        """Run a command that must succeed, and print its output for `pytest -s`."""
        code, stdout, stderr = await run_mill(self.cluster, *shlex.split(command))
        print(f"$ mill {command}\n{stdout}{stderr}")
        assert code == 0, stdout + stderr
        return stdout

    async def add_source(self, name: str, options: str) -> None:
        """Add a source with a webhook."""
        added = await self.mill(
            f"--json git add {name} {self.url} --secret-ref forge.token --forge gitea "
            f"--forge-token forge.token --var registry={self.cluster.registry}/shop "
            f"--var watch=2s {options}"
        )
        hook_url = f"http://127.0.0.1:{self.cluster.http_port()}/.well-known/mill/hooks/{name}"
        self.gitea.add_webhook("app", hook_url, json.loads(added)["webhook_secret"])

    def publish_image(self, name: str, tag: str, version: str) -> str:
        registry = f"http://{self.cluster.registry}"
        return push_image(registry, f"shop/{name}", tag, server_image(version, NAME=name))

    async def push(self, ref: str = "main") -> str:
        remote = self.gitea.add_credentials(self.url)
        await asyncio.to_thread(git, self.clone.directory, "push", "-q", remote, ref)
        return self.clone.head()

    async def wait_for_status(
        self,
        commit: str,
        source: str,
        state: str,
        *,
        having: str = "",
        lacking: tuple[str, ...] = (),
    ) -> None:
        """Wait until Gitea shows this status for the commit, with a matching description."""
        statuses: dict[str, tuple[str, str]] = {}

        async def is_shown() -> bool:
            statuses.update(await asyncio.to_thread(self.gitea.read_statuses, "app", commit))
            shown, text = statuses.get(f"mill/{source}", ("", ""))
            return shown == state and having in text and not any(word in text for word in lacking)

        try:
            await eventually(is_shown, WAIT_TIMEOUT_S)
        except AssertionError, TimeoutError:
            await self.mill(f"git show {source}")
            raise
        finally:
            print(f"statuses of {commit[:7]}: {statuses}")

    async def read_digests(self, suffix: str = "") -> dict[str, str]:
        async with self.cluster.client() as client:
            names = ("api", "docs", "web", "worker")
            return {name: (await client.call(ShowService(name + suffix))).digest for name in names}

    async def expect_version(self, host: str, version: str) -> None:
        url = f"http://127.0.0.1:{self.cluster.http_port('node-2')}/"
        async with httpx.AsyncClient(trust_env=False, verify=False) as client:
            response = await client.get(url, headers={"host": host})
        assert f" version={version} " in response.text

    async def count_builds(self) -> int:
        async with self.cluster.client() as client:
            events = (await client.call(ListEvents(limit=10_000))).events
        return sum(row.data.get("phase") == "building" for row in events)

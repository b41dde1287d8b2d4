"""A real uv workspace goes through a preview, staging and production, on three nodes.

uv records the time of each installation, so no two builds produce the same image.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.sources import ListSources
from reconciler.api.calls.tasks import ListTasks
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.git.git_fixtures import GitWorkTree, git
from tests.images.build import push_image
from tests.images.system_packages import run_package_tool
from tests.proof.real_programs.images import build_python_image
from tests.support.cli_fork_server import forked_mill_argv

pytestmark = [pytest.mark.soak, pytest.mark.containers, pytest.mark.timeout(1200)]

UV = "uv==0.14.1"
LIBRARY = "six==1.17.0"
DEPENDENCIES = {"web": "core", "api": "core", "blog": LIBRARY}
WORKSPACE = """\
[tool.uv]
no-index = true
find-links = ["wheels"]
workspace = { members = ["apps/*", "packages/*"] }
sources = { core = { workspace = true } }
"""
PROJECT = """\
[project]
name = "{name}"
version = "1"
requires-python = ">=3.15"
dependencies = ["{dependency}"]
[build-system]
requires = ["uv_build>=0.14,<0.15"]
build-backend = "uv_build"
"""
DOCKERFILE = """\
FROM {registry}/uv:1
ENV UV_LINK_MODE=copy UV_OFFLINE=1
WORKDIR /repo
COPY wheels/*.whl wheels/
RUN --mount=type=cache,target=/root/.cache/uv \\
    --mount=type=bind,source=uv.lock,target=uv.lock \\
    --mount=type=bind,source=pyproject.toml,target=pyproject.toml \\
    uv sync --frozen --no-install-workspace --package {name}
COPY pyproject.toml uv.lock ./
{copy_core}
COPY apps/{name} apps/{name}
RUN --mount=type=cache,target=/root/.cache/uv uv sync --frozen --package {name}
CMD [".venv/bin/python", "-m", "{name}"]
"""
SERVER = """\
from wsgiref.simple_server import make_server
import six, {modules}

def respond(_request, start):
    start("200 OK", [])
    return [six.b(" ".join(module.VERSION for module in [{modules}]))]

make_server("", 8000, respond).serve_forever()
"""
SERVICE = """\
service "{name}" {{
  build {{ dockerfile = "apps/{name}/Dockerfile" }}
  port = 8000; cpu = 0.1; memory = "64M"; stop_timeout = "1s"; watch = false
  route "shop.example.com" {{ path = "/{name}" }}
}}
"""
MIGRATION = """\
task "migrate" {
  build { dockerfile = "apps/api/Dockerfile" }
  command = [".venv/bin/python", "-c", "import api"]
  run = "before"; cpu = 0.1; memory = "64M"
}
"""
CORE = "packages/core/src/core/__init__.py"


def create_workspace(directory: Path, registry: str) -> GitWorkTree:
    """Push a base image with uv, and commit a workspace whose lockfile uv has written."""
    (directory / "requirements.txt").write_text(UV)
    push_image(f"http://{registry}", "uv", "1", build_python_image(directory))
    files = {
        "pyproject.toml": WORKSPACE,
        "packages/core/pyproject.toml": PROJECT.format(name="core", dependency=LIBRARY),
        CORE: "VERSION = '1'",
        "migrate.mill": MIGRATION,
    }
    for name, dependency in DEPENDENCIES.items():
        copy_core = "COPY packages/core packages/core" if dependency == "core" else ""
        modules = f"{name}, core" if copy_core else name
        files |= {
            f"{name}.mill": SERVICE.format(name=name),
            f"apps/{name}/pyproject.toml": PROJECT.format(name=name, dependency=dependency),
            f"apps/{name}/src/{name}/__init__.py": "VERSION = '1'",
            f"apps/{name}/src/{name}/__main__.py": SERVER.format(modules=modules),
            f"apps/{name}/Dockerfile": DOCKERFILE.format(
                registry=registry, name=name, copy_core=copy_core
            ),
        }
    repository = GitWorkTree(directory / "shop")
    repository.commit(files)
    pip = (sys.executable, "-m", "pip")
    run_package_tool(*pip, "download", "--dest", str(repository.directory / "wheels"), LIBRARY)
    run_package_tool(*pip, "install", "--target", str(directory / "uv"), UV)
    lock = (str(directory / "uv/bin/uv"), "lock", "--offline", "--no-cache")
    run_package_tool(*lock, "--python", sys.executable, directory=repository.directory)
    repository.commit_all()
    return repository


class Shop:
    """The cluster as an admin and a visitor see it."""

    def __init__(self, cluster: EndToEndCluster) -> None:
        self._cluster = cluster

    async def run(self, command: str) -> str:
        address = f"--address={self._cluster.dev.api_url('node-1')}"
        argv = (*forked_mill_argv(), address, f"--token={self._cluster.bootstrap.token}")
        return await asyncio.to_thread(run_package_tool, *argv, *command.split())

    async def wait_for(self, name: str, commit: str) -> None:
        async def is_deployed() -> bool:
            async with self._cluster.client() as client:
                sources = (await client.call(ListSources())).sources
            assert not [source.reason for source in sources if source.status == "failing"]
            return any((s.name, s.applied, s.status) == (name, commit, "synced") for s in sources)

        await eventually(is_deployed, 300.0)

    async def read_versions(self, host: str) -> list[str]:
        url = f"http://127.0.0.1:{self._cluster.http_port()}"
        async with httpx.AsyncClient(trust_env=False, headers={"host": host}, timeout=60) as http:
            return [(await http.get(f"{url}/{app}")).text for app in DEPENDENCIES]

    async def _list_work(self) -> set[tuple[str, str, object]]:
        """Return each recent build, and each container of a service or task."""
        async with self._cluster.client() as client:
            events = (await client.call(ListEvents())).events
            tasks = (await client.call(ListTasks())).tasks
        builds = [row for row in events if row.data.get("phase") == "building"]
        containers = (await self.run("ps -q")).split()
        return {
            *(("built", row.data["service"], row.index) for row in builds),
            *(("started", name.rpartition("-")[0], name) for name in containers),
            *(("started", task.name, task.last.id) for task in tasks),
        }

    @asynccontextmanager
    async def expect(self, *, built: list[str], started: list[str]) -> AsyncIterator[None]:
        before = await self._list_work()
        yield
        work = sorted(item[:2] for item in await self._list_work() - before)
        assert work == sorted([("built", n) for n in built] + [("started", n) for n in started])


def add_suffixes(names: str, *suffixes: str) -> list[str]:
    return [name + suffix for name in names.split() for suffix in suffixes]


async def test_each_commit_builds_and_restarts_exactly_what_it_touches(
    registry: str, tmp_path: Path
) -> None:
    repository = await asyncio.to_thread(create_workspace, tmp_path, registry)
    async with run_cluster(tmp_path / "dev", registry, cpu_milli=8_000) as cluster:
        shop = Shop(cluster)
        await shop.run("label node-2 builder")
        await shop.run(
            f"git add staging {repository.url} --branch main --poll 1s --environment staging "
            "--environment-host staging.example.com"
        )
        await shop.run(f"git add prod {repository.url} --branch main --poll 1s --suspended")
        await shop.run("git gate prod --after staging")
        await shop.run("git resume prod")
        await shop.wait_for("prod", repository.head())
        git(repository.directory, "switch", "-c", "idea")
        async with shop.expect(built=[], started=add_suffixes("web api blog migrate", "-idea")):
            commit = repository.commit({"README.md": "A shop"})
            await shop.run("git previews prod --host *.preview.example.com")
            await shop.wait_for("prod-idea", commit)
        await shop.run("images prune --build-cache")
        await shop.run("label node-2 builder --off")
        await shop.run("label node-3 builder")

        for path, built, started, versions in (
            ("docs/conf.py", "", "", ["1 1", "1 1", "1"]),
            ("apps/web/src/web/__init__.py", "web", "web", ["2 1", "1 1", "1"]),
            (CORE, "web api", "web api migrate", ["2 2", "1 2", "1"]),
        ):
            async with shop.expect(
                built=add_suffixes(built, "-idea"), started=add_suffixes(started, "-idea")
            ):
                commit = repository.commit({path: "VERSION = '2'"})
                await shop.wait_for("prod-idea", commit)
            # Staging adopts the preview's new images, unless the merged context differs.
            async with shop.expect(
                built=add_suffixes(built, "-staging") if path == CORE else [],
                started=add_suffixes(started, "-staging", ""),
            ):
                git(repository.directory, "switch", "--detach")
                commit = repository.commit({"NEWS": "New core"}) if path == CORE else commit
                git(repository.directory, "branch", "--force", "main", commit)
                git(repository.directory, "switch", "idea")
                await shop.wait_for("prod", commit)
            for host in ("idea.preview", "staging", "shop"):
                assert await shop.read_versions(f"{host}.example.com") == versions

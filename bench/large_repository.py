"""Measure what a one-line push costs in a repository of 20,000 files and 80 MB, and a tenth of it.

The forge is `git http-backend` on loopback. A push is timed from when the forge has it, and a sync
is requested at once, as by a webhook. To use the files of a real repository instead, pass its path.
`bench.whole_repository` measures a build of all the files.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Iterator, Mapping
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import NamedTuple

import httpx

from bench.ctr_baseline import READY_AFTER_MS
from bench.figures import MIN_ROUNDS, Baseline, Figure, rounds, run_benchmark
from bench.processes import Cost, list_children, read_total_cpu_s
from bench.push_to_response import MANIFEST, generate_files
from reconciler.api.calls.sources import (
    AddSource,
    DisablePreviews,
    ListSources,
    RemoveSource,
    SetPreviews,
    SyncSource,
)
from reconciler.api.client import Client
from reconciler.api.types.sources import AddSourceRequest, ConfigurePreviewsRequest
from reconciler.git.reader.reader_messages import SendBuildContext
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.git.git_fixtures import GitServer, GitWorkTree, git, poll_for_commit
from tests.images.compile import compile_server

FILE_COUNTS = (2_000, 20_000)
PICTURES, PICTURE_BYTES = 100, 2_000_000
POLL_INTERVAL_S, DEPLOY_TIMEOUT_S = 0.02, 600
DOCKERFILE = """\
FROM scratch
COPY . /app
ENV APP={name} VERSION={version} READY_AFTER_MS={ready}
ENTRYPOINT ["/app/server"]
"""


def commit_files(repository: GitWorkTree, branch: str, files: Mapping[str, bytes]) -> str:
    """Add a commit to a branch without a work tree, and return its id."""
    stream = [f"commit refs/heads/{branch}\ncommitter B <b@example.com> now\ndata 0\n".encode()]
    if git(repository.directory, "branch", "--list", branch):
        stream.append(f"from refs/heads/{branch}^0\n".encode())
    for path, data in files.items():
        stream.append(b"M 100755 inline %s\ndata %d\n%s\n" % (path.encode(), len(data), data))
    git(repository.directory, "fast-import", "--date-format=now", text=b"".join(stream))
    return git(repository.directory, "rev-parse", f"refs/heads/{branch}")


class App:
    """A branch with a service of the same name, which is built from the directory `prefix`."""

    def __init__(self, repository: GitWorkTree, name: str, prefix: str) -> None:
        self.repository, self.name, self.prefix, self.version = repository, name, prefix, 1000
        git(repository.directory, "branch", name, "main")
        files = {"app.mill": MANIFEST.format(name=name).encode(), "server": compile_server()}
        files[".dockerignore"] = b".git\npictures\n"
        commit_files(repository, name, {prefix + path: data for path, data in files.items()})
        self.push()

    def push(self) -> str:
        """Change one line, and return the new commit."""
        self.version += 1
        # With equal files, mill would reuse the image of another app and build nothing.
        text = DOCKERFILE.format(
            name=self.name, version=self.version, ready=READY_AFTER_MS
        ).encode()
        return commit_files(self.repository, self.name, {f"{self.prefix}Dockerfile": text})


class Benchmark(NamedTuple):
    """A node and a forge."""

    directory: Path
    forge: GitServer
    cluster: EndToEndCluster
    client: Client

    async def measure_small_directory(self, repository: GitWorkTree, count: int) -> None:
        figure = Figure(
            f"push to response, building a small directory among {count:,} files",
            "s",
            (Baseline("without the others", max_ratio=1.5),),
        )
        empty = GitWorkTree(self.directory / "git" / f"only{count}")
        empty.commit({})
        apps = [App(repository, f"part{count}", "web/"), App(empty, f"only{count}", "web/")]
        for app in apps:
            await self.add_source(app, app.name)
        for _ in _rounds_for(count):
            figure.record(*[(await self.push(app)).elapsed_s for app in apps])

    async def measure_download(self, repository: GitWorkTree, count: int) -> None:
        figure = Figure(
            f"download for one line of {count:,} files: production, staging and a preview",
            "KB",
            limit=50,
        )
        app = App(repository, f"shop{count}", "web/")
        name, staging = app.name, f"{app.name}-staging"
        await self.add_source(app, name, poll="1s")
        await self.add_source(
            app,
            staging,
            poll="1s",
            environment="staging",
            environment_host=f"{staging}.example.com",
        )
        previews = ConfigurePreviewsRequest(
            host=f"*.{name}.example.org", branches=("feature",), room=100
        )
        await self.client.call(SetPreviews(name, previews))

        async def push() -> float:
            before_bytes, commit = self.forge.sent_bytes, app.push()
            git(repository.directory, "branch", "-f", "feature", commit)
            await self._wait_until_applied(commit, 3)
            return (self.forge.sent_bytes - before_bytes) / 1000

        await push()
        for _ in _rounds_for(count):
            figure.record(await push())
        await self.client.call(DisablePreviews(name))
        for source in (name, staging):
            await self.client.call(RemoveSource(source))

    async def add_source(self, app: App, name: str, poll: str = "1h", **options: str) -> None:
        url, path = self.forge.url(app.repository), f"/{app.prefix}"
        await self.client.call(
            AddSource(
                AddSourceRequest(
                    name=name, url=url, branch=app.name, path=path, poll=poll, **options
                )
            )
        )
        await self._wait_until_applied(git(app.repository.directory, "rev-parse", app.name), 1)

    async def push(self, app: App) -> Cost:
        url, host = f"http://127.0.0.1:{self.cluster.http_port()}/", f"{app.name}.example.com"
        commit = app.push()
        async with httpx.AsyncClient(trust_env=False, headers={"host": host}) as http:
            before_cpu_s, started_at = read_total_cpu_s(), time.monotonic()
            async with asyncio.timeout(DEPLOY_TIMEOUT_S):
                await self.client.call(SyncSource(app.name))
                while f"version={app.version}" not in (await http.get(url)).text:
                    await asyncio.sleep(POLL_INTERVAL_S)
            elapsed_s = time.monotonic() - started_at
        await self._wait_until_applied(commit, 1)
        return Cost(elapsed_s, read_total_cpu_s() - before_cpu_s)

    async def _wait_until_applied(self, commit: str, source_count: int) -> None:
        async with asyncio.timeout(DEPLOY_TIMEOUT_S):
            while True:
                rows = (await self.client.call(ListSources())).sources
                assert not any(row.status in ("failing", "unreachable") for row in rows), rows
                if sum(row.applied == commit for row in rows) >= source_count:
                    return
                await asyncio.sleep(0.2)


async def measure_reader_memory(forge: GitServer, repository: GitWorkTree) -> None:
    """Read a commit and its build context into an empty cache."""
    repository.commit({})
    git(repository.directory, "config", "core.compression", "0")
    git(repository.directory, "config", "core.bigFileThreshold", "1m")
    app, url = App(repository, "web", ""), forge.url(repository)
    pictures = {f"pictures/{n}.jpg": os.urandom(PICTURE_BYTES) for n in range(PICTURES)}
    commit_files(repository, app.name, pictures)

    async def read(poller: RepositoryPoller) -> None:
        commit = await poll_for_commit(poller, url, branch=app.name)
        folder = commit.files["./"].decode()
        query = SendBuildContext(location=parse_location(url), commit=commit.sha, folder=folder)
        async for _ in poller.stream_build_context(query):
            pass

    for has_filter, what in (
        (True, "the git reader's peak memory, with 200 MB of ignored files"),
        (False, "the git reader's peak memory, if the server cannot omit ignored files"),
    ):
        git(repository.directory, "config", "uploadpack.allowFilter", str(has_filter))
        for _ in rounds(at_least=MIN_ROUNDS if has_filter else 1):
            async with RepositoryPoller() as poller:
                Figure(what, "MB", limit=150).record(await _watch_reader_peak_mb(read(poller)))


async def _watch_reader_peak_mb(work: Awaitable[None]) -> float:
    task, peak_kb = asyncio.ensure_future(work), 0
    while not task.done():
        with suppress(OSError):  # A process has just exited.
            for fork_server in list_children(os.getpid()):
                for reader in list_children(fork_server):
                    status = Path(f"/proc/{reader}/status").read_text()
                    peak_kb = max([peak_kb, *map(int, re.findall(r"VmHWM:\s*(\d+)", status))])
        await asyncio.wait([task], timeout=0.005)
    await task
    assert peak_kb, "no reader was seen"
    return peak_kb / 1024


def _rounds_for(file_count: int) -> Iterator[int]:
    """Give the smaller repository fewer rounds, because it only shows how the cost scales."""
    return rounds(at_least=2 if file_count == FILE_COUNTS[0] else MIN_ROUNDS)


def create_repository(directory: Path, origin: int | str) -> GitWorkTree:
    """Create a repository with this many files, or with those of the repository at this path."""
    repository = GitWorkTree(directory)
    if isinstance(origin, int):
        commit_files(repository, "main", generate_files(origin))
    else:
        git(directory, "fetch", "-q", "--depth=1", f"file://{Path(origin).absolute()}", "HEAD")
        repository.commit_tree("FETCH_HEAD^{tree}")
    return repository


def count_files(repository: GitWorkTree) -> int:
    return len(git(repository.directory, "ls-tree", "-r", "main").splitlines())


@asynccontextmanager
async def start_benchmark() -> AsyncIterator[Benchmark]:
    with tempfile.TemporaryDirectory() as name, closing(GitServer(Path(name, "git"))) as forge:
        async with (
            run_cluster(Path(name, "dev"), "", nodes=1, cpu_milli=8_000) as cluster,
            cluster.client() as client,
        ):
            yield Benchmark(Path(name), forge, cluster, client)


async def main() -> None:
    if not sys.argv[1:]:
        with tempfile.TemporaryDirectory() as name, closing(GitServer(Path(name))) as forge:
            await measure_reader_memory(forge, GitWorkTree(Path(name, "pictures")))
    async with start_benchmark() as benchmark:
        for number, origin in enumerate(sys.argv[1:] or FILE_COUNTS):
            repository = create_repository(benchmark.directory / f"git/large{number}", origin)
            await benchmark.measure_download(repository, count_files(repository))
            await benchmark.measure_small_directory(repository, count_files(repository))


if __name__ == "__main__":
    run_benchmark(main)

"""Measure what a one-line push costs in a repository of 20,000 files and 80 MB, and a tenth of it.

The forge is `git http-backend` on loopback. A push is timed from when the forge has it, and a sync
is requested at once, as by a webhook. To use the files of a real repository instead, pass its path.
"""

from __future__ import annotations

import asyncio
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import httpx

from bench.ctr_baseline import READY_AFTER_MS, CtrClient, Workload
from bench.figures import MIN_ROUNDS, Baseline, Figure, rounds, run_benchmark
from bench.processes import list_children
from bench.push_to_response import MANIFEST, SETTLE_S, manual_pipeline
from reconciler.api.client import Client
from reconciler.api.types.sources import AddSourceRequest, ConfigurePreviewsRequest
from reconciler.buildkitd.compiler import ensure_compiled
from reconciler.git.reader.reader_messages import SendBuildContext
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.git.git_fixtures import GitServer, GitWorkTree, git, poll_for_commit
from tests.images.compile import compile_server

FILE_COUNTS, FILE_BYTES = (2_000, 20_000), 4_000
PICTURES, PICTURE_BYTES = 100, 2_000_000
POLL_INTERVAL_S, DEPLOY_TIMEOUT_S = 0.02, 600
DOCKERFILE = """\
FROM scratch
COPY . /app
ENV APP={name} VERSION={version} READY_AFTER_MS={ready}
ENTRYPOINT ["/app/server"]
"""


class Cost(NamedTuple):
    elapsed_s: float
    cpu_s: float


def commit_files(repository: GitWorkTree, branch: str, files: Mapping[str, bytes]) -> str:
    """Add a commit to a branch without a work tree, and return its id."""
    stream = [f"commit refs/heads/{branch}\ncommitter B <b@example.com> now\ndata 0\n".encode()]
    if git(repository.directory, "branch", "--list", branch):
        stream.append(f"from refs/heads/{branch}^0\n".encode())
    for path, data in files.items():
        stream.append(b"M 100755 inline %s\ndata %d\n%s\n" % (path.encode(), len(data), data))
    git(repository.directory, "fast-import", "--date-format=now", text=b"".join(stream))
    return git(repository.directory, "rev-parse", f"refs/heads/{branch}")


def generate_files(count: int) -> dict[str, bytes]:
    """Return files that compress like source code, five to a directory."""
    rng = random.Random(count)
    words = [rng.randbytes(5).hex().encode() for _ in range(100)]
    return {
        f"src/{n // 500}/{n // 5}/{n}.txt": b" ".join(rng.choices(words, k=400))[:FILE_BYTES]
        for n in range(count)
    }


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
    """A node, a forge, and the daemons of the baseline in `directory`/hand."""

    directory: Path
    forge: GitServer
    cluster: EndToEndCluster
    client: Client
    ctr: CtrClient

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
            await self._add_source(app, app.name)
        for _ in _rounds_for(count):
            figure.record(*[(await self._push(app)).elapsed_s for app in apps])

    async def measure_whole_repository(self, repository: GitWorkTree, count: int) -> None:
        by_hand, subject = (Baseline("by hand", max_ratio=1.5),), f"building all {count:,} files"
        elapsed = Figure(f"push to response, {subject}", "s", by_hand)
        cpu = Figure(f"processor time, {subject}", "s", by_hand)
        disk = Figure(f"growth of the build disk, {subject}", "MB", by_hand)
        app = App(repository, f"whole{count}", "")
        checkout = GitWorkTree(self.directory / app.name).directory
        await self._add_source(app, app.name)
        await self._deploy_by_hand(app, checkout)
        sockets = [
            next(self.directory.glob("dev/*/builds/sandbox/socket")),
            self.directory / "hand/buildkitd.sock",
        ]
        for _ in _rounds_for(count):
            before_mb = [*map(_read_build_disk_mb, sockets)]
            cost = await self._push(app)
            manual = await self._deploy_by_hand(app, checkout)
            elapsed.record(cost.elapsed_s, manual.elapsed_s)
            cpu.record(cost.cpu_s, manual.cpu_s)
            disk.record(
                *(_read_build_disk_mb(s) - mb for s, mb in zip(sockets, before_mb, strict=True))
            )

    async def measure_download(self, repository: GitWorkTree, count: int) -> None:
        figure = Figure(
            f"download for one line of {count:,} files: production, staging and a preview",
            "KB",
            limit=50,
        )
        app = App(repository, f"shop{count}", "web/")
        name, staging = app.name, f"{app.name}-staging"
        await self._add_source(app, name, poll="1s")
        await self._add_source(
            app,
            staging,
            poll="1s",
            environment="staging",
            environment_host=f"{staging}.example.com",
        )
        previews = ConfigurePreviewsRequest(
            host=f"*.{name}.example.org", branches=("feature",), room=100
        )
        await self.client.set_previews(name, previews)

        async def push() -> float:
            before_bytes, commit = self.forge.sent_bytes, app.push()
            git(repository.directory, "branch", "-f", "feature", commit)
            await self._wait_until_applied(commit, 3)
            return (self.forge.sent_bytes - before_bytes) / 1000

        await push()
        for _ in _rounds_for(count):
            figure.record(await push())
        await self.client.end_previews(name)
        for source in (name, staging):
            await self.client.remove_source(source)

    async def _add_source(self, app: App, name: str, poll: str = "1h", **options: str) -> None:
        url, path = self.forge.url(app.repository), f"/{app.prefix}"
        await self.client.add_source(
            AddSourceRequest(name=name, url=url, branch=app.name, path=path, poll=poll, **options)
        )
        await self._wait_until_applied(git(app.repository.directory, "rev-parse", app.name), 1)

    async def _push(self, app: App) -> Cost:
        url, host = f"http://127.0.0.1:{self.cluster.http_port()}/", f"{app.name}.example.com"
        commit = app.push()
        async with httpx.AsyncClient(trust_env=False, headers={"host": host}) as http:
            before_cpu_s, started_at = _read_total_cpu_s(), time.monotonic()
            async with asyncio.timeout(DEPLOY_TIMEOUT_S):
                await self.client.sync_source(app.name)
                while f"version={app.version}" not in (await http.get(url)).text:
                    await asyncio.sleep(POLL_INTERVAL_S)
            elapsed_s = time.monotonic() - started_at
        await self._wait_until_applied(commit, 1)
        return Cost(elapsed_s, _read_total_cpu_s() - before_cpu_s)

    async def _deploy_by_hand(self, app: App, checkout: Path) -> Cost:
        image = f"{app.name}:{app.version}"
        before_cpu_s, started_at = _read_total_cpu_s(), time.monotonic()
        git(
            checkout, "fetch", "-q", "--depth=1", self.forge.url(app.repository), f"+{app.name}:new"
        )
        git(checkout, "reset", "-q", "--hard", "new")
        await asyncio.to_thread(
            _run_buildctl,
            self.directory / "hand/buildkitd.sock",
            *("build", "--frontend=dockerfile.v0"),
            *(f"--local=context={checkout}", f"--local=dockerfile={checkout}"),
            f"--output=type=image,name=by.hand/{image},unpack=true",
        )
        build_s = time.monotonic() - started_at
        workload = Workload(app.name, image, 3000, 1, 0.1, 64, "/health")
        start_s = await self.ctr.time_until_ready("by.hand", [workload])
        return Cost(build_s + start_s + SETTLE_S, _read_total_cpu_s() - before_cpu_s)

    async def _wait_until_applied(self, commit: str, source_count: int) -> None:
        async with asyncio.timeout(DEPLOY_TIMEOUT_S):
            while True:
                rows = (await self.client.sources()).sources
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
        (False, "the same if the server cannot omit them"),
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


def _read_total_cpu_s() -> float:
    """Return the processor time of everything that the benchmark has started, including daemons."""
    children, ticks = defaultdict(list), {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            children[int(fields[1])].append(pid)
            ticks[pid] = sum(map(int, fields[13 if pid == os.getpid() else 11 : 15]))
    runner = os.getppid()  # `bench.runs` adopts the daemons.
    if Path(f"/proc/{runner}/comm").read_text() == "timeout\n":
        runner = next(parent for parent, pids in children.items() if runner in pids)
    pending, total = [runner], 0
    while pending:
        pid = pending.pop()
        total += ticks[pid]
        pending += children[pid]
    return total / os.sysconf("SC_CLK_TCK")


def _run_buildctl(socket: Path, *arguments: str) -> str:
    argv = [str(ensure_compiled("buildctl")), f"--addr=unix://{socket}", *arguments]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert result.returncode == 0, (argv, result.stderr[-500:])
    return result.stdout


def _read_build_disk_mb(socket: Path) -> float:
    sizes = _run_buildctl(socket, "du", "--format={{range .}}{{.Size}} {{end}}")
    return sum(map(int, sizes.split())) / 1e6


def _create_repository(directory: Path, origin: int | str) -> GitWorkTree:
    """Create a repository with this many files, or with those of the repository at this path."""
    repository = GitWorkTree(directory)
    if isinstance(origin, int):
        commit_files(repository, "main", generate_files(origin))
    else:
        git(directory, "fetch", "-q", "--depth=1", f"file://{Path(origin).absolute()}", "HEAD")
        repository.commit_tree("FETCH_HEAD^{tree}")
    return repository


async def main() -> None:
    with tempfile.TemporaryDirectory() as name, closing(GitServer(Path(name, "git"))) as forge:
        directory = Path(name)
        if not sys.argv[1:]:
            await measure_reader_memory(forge, GitWorkTree(directory / "git/pictures"))
        async with (
            manual_pipeline(directory / "hand") as manual,
            run_cluster(directory / "dev", "", nodes=1, cpu_milli=8_000) as cluster,
            cluster.client() as client,
        ):
            benchmark = Benchmark(directory, forge, cluster, client, manual.ctr)
            for number, origin in enumerate(sys.argv[1:] or FILE_COUNTS):
                repository = _create_repository(directory / f"git/large{number}", origin)
                count = len(git(repository.directory, "ls-tree", "-r", "main").splitlines())
                await benchmark.measure_download(repository, count)
                await benchmark.measure_small_directory(repository, count)
                await benchmark.measure_whole_repository(repository, count)


if __name__ == "__main__":
    run_benchmark(main)

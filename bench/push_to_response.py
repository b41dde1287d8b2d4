"""Time `git push` of one changed line to the first response from the new version.

One app is like a real one: a base image, an unchanged layer of 100 MB, and `COPY . .` of 2,000
files. The other is tiny. The baseline alternates with mill on the same machine and runs the same
steps manually: git push, a checkout, buildctl, `ctr run`, polling until it responds, and the second
for which a new version must stay healthy (`bake`). Also measures the first push, with an empty
build cache, and ten concurrent pushes. Compiling the tools and starting containerd is not timed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import NamedTuple

import httpx

from bench.ctr_baseline import NAMESPACE, READY_AFTER_MS, CtrClient, Workload
from bench.figures import Baseline, Figure, rounds, run_benchmark
from bench.processes import Cost, read_process_tree, read_total_cpu_s
from reconciler.api.calls.sources import AddSource
from reconciler.api.types.sources import AddSourceRequest
from reconciler.buildkitd.compiler import ensure_compiled
from reconciler.executor.builds.buildkit import LAYER_COMPRESSION_LEVEL
from reconciler.executor.containerd.daemon import daemon_paths
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.executor.image_cluster import containerd_daemons
from tests.git.push_cluster import UserClone, init_clone
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.images.compile import compile_server
from tests.images.registry import local_registry

IDLE_PROCESS_MARKS = ("/build/buildkitd --", ".manifest_parser_pool ", ".reader_fork_server ")
"""Parts of the command lines of the processes that an idle node with hosted repositories ends."""
SETTLE_S = 1.0
CONCURRENT_PUSHES = 10
POLL_INTERVAL_S = 0.01
REAL_APP_FILES, FILE_BYTES = 2_000, 4_000
_BY_HAND = (Baseline("the same steps by hand", max_ratio=1.15),)
STOPPED_TIME = Figure(
    "from `git push` of one changed line in an app of 2,000 files until it is built and serves, "
    "with BuildKit stopped at first, after 1 s of passing health checks",
    "s",
    _BY_HAND,
    is_headline=True,
    short_name="a push of 2,000 files, without TLS",
)
STOPPED_CPU = Figure(
    "processor time of a push of 2,000 files, with BuildKit stopped",
    "s",
    (Baseline("the same steps by hand", max_ratio=1.30),),
)
RUNNING_TIME = Figure("a push of 2,000 files, with BuildKit running", "s", _BY_HAND)
RUNNING_CPU = Figure(
    "processor time of a push of 2,000 files, with BuildKit running", "s", _BY_HAND
)
TINY_TIME = Figure(
    "from `git push` until a tiny image is built and serves, with BuildKit running",
    "s",
    (Baseline("the same steps by hand", max_ratio=1.10),),
    limit=2,
    is_headline=True,
    short_name="from push to live, a tiny app",
)
FIRST_PUSH = Figure(
    "the first push of a tiny service, when nothing is built yet", "s", (Baseline("by hand"),)
)
CONCURRENT = Figure(f"{CONCURRENT_PUSHES} new services from as many concurrent pushes", "s")
TINY_DOCKERFILE = """\
FROM scratch
COPY server /bin/
COPY line /
ENV VERSION={version} READY_AFTER_MS={ready}
ENTRYPOINT ["/bin/server"]
"""
REAL_DOCKERFILE = """\
FROM BASE
WORKDIR /app
COPY requirements.txt .
RUN ["busybox", "sh", "-c", "busybox mkdir /deps && for n in $(busybox seq 1000); do \
  busybox head -c 100000 /dev/urandom >/deps/$n || exit 1; done"]
COPY . .
ENV VERSION={version} READY_AFTER_MS={ready}
ENTRYPOINT ["/bin/server"]
"""
MANIFEST = """\
service "{name}" {{
  build {{ }}
  port = 3000; cpu = 0.1; memory = "64M"
  health {{ path = "/health"; interval = "1s" }}
  route "{name}.example.com" {{ }}
}}
"""


def generate_files(count: int) -> dict[str, bytes]:
    """Return files that compress like source code, five to a directory."""
    rng = random.Random(count)
    words = [rng.randbytes(5).hex().encode() for _ in range(100)]
    return {
        f"src/{n // 500}/{n // 5}/{n}.txt": b" ".join(rng.choices(words, k=400))[:FILE_BYTES]
        for n in range(count)
    }


class SampleApp(NamedTuple):
    """A Dockerfile with a place for the version, and the files that never change."""

    dockerfile: str
    files: Mapping[str, bytes]

    async def create_clone(self, directory: Path) -> UserClone:
        """Create a repository that has the app's files and no commits."""
        clone = await init_clone(directory)
        for path, data in self.files.items():
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            (directory / path).write_bytes(data)
            (directory / path).chmod(0o755)
        return clone

    async def commit_version(self, clone: UserClone, version: str) -> None:
        """Commit a line that is copied into the image, and the version that the server shows."""
        (clone.directory / "line").write_text(f"{version}\n")
        (clone.directory / "Dockerfile").write_text(
            self.dockerfile.format(version=version, ready=READY_AFTER_MS)
        )
        await clone.git("add", ".")
        await clone.git("commit", "-q", "-m", version)


def create_real_app(registry_url: str) -> SampleApp:
    """Push a base image with the test server, and return an app that is built on it."""
    layer = [
        LayerFile("bin", is_directory=True, mode=0o755),
        LayerFile("bin/busybox", find_busybox().read_bytes(), mode=0o755),
        LayerFile("bin/server", compile_server(), mode=0o755),
    ]
    push_image(
        registry_url, "base", "v1", build_image([build_layer(layer)], {"Env": ["PATH=/bin"]})
    )
    base = f"{registry_url.removeprefix('http://')}/base:v1"
    files = generate_files(REAL_APP_FILES) | {"requirements.txt": b"", ".dockerignore": b".git\n"}
    return SampleApp(REAL_DOCKERFILE.replace("BASE", base), files)


class ManualPipeline:
    """The baseline: the commands that a user would run with BuildKit and containerd."""

    def __init__(self, directory: Path, containerd_socket: Path, runc_root: Path) -> None:
        self.directory = directory
        self.socket = directory / "buildkitd.sock"
        self._containerd_socket = containerd_socket
        self._ctr = CtrClient(containerd_socket, runc_root)
        self._buildkitd: asyncio.subprocess.Process | None = None

    async def start_buildkit(self) -> None:
        """Start buildkitd unless it is running, without waiting for it."""
        self._buildkitd = self._buildkitd or await asyncio.create_subprocess_exec(
            str(ensure_compiled("buildkitd")),
            f"--root={self.directory}/buildkitd",
            f"--addr=unix://{self.socket}",
            "--oci-worker=false",
            "--containerd-worker=true",
            f"--containerd-worker-addr={self._containerd_socket}",
            f"--containerd-worker-namespace={NAMESPACE}",
            "--containerd-worker-net=host",
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )

    async def stop_buildkit(self) -> None:
        if self._buildkitd is not None:
            self._buildkitd.terminate()
            await self._buildkitd.wait()
            self._buildkitd = None
            self.socket.unlink(missing_ok=True)

    async def wait_for_socket(self) -> None:
        async with asyncio.timeout(60):
            while not self.socket.exists():
                await asyncio.sleep(POLL_INTERVAL_S)

    async def build(self, checkout: Path, version: str) -> None:
        await self.wait_for_socket()
        await run_buildctl(
            self.socket,
            *("build", "--frontend=dockerfile.v0"),
            *(f"--local=context={checkout}", f"--local=dockerfile={checkout}"),
            f"--output=type=image,name=by.hand/web:{version},unpack=true,"
            f"compression-level={LAYER_COMPRESSION_LEVEL}",
        )

    async def time_until_ready(self, version: str) -> float:
        """Run a built version, and return the seconds until it responds."""
        workload = Workload("web", f"web:{version}", 3000, 1, 0.1, 64, "/health")
        return await self._ctr.time_until_ready("by.hand", [workload])


@contextlib.asynccontextmanager
async def manual_pipeline(directory: Path) -> AsyncIterator[ManualPipeline]:
    """Yield a manual pipeline with its own containerd and buildkitd."""
    directory.mkdir()
    ensure_compiled("buildctl")  # on a fresh machine, this takes minutes
    with containerd_daemons(directory, 1) as (home,):
        paths = daemon_paths(home)
        pipeline = ManualPipeline(directory, paths.socket, paths.runc_root)
        try:
            await pipeline.start_buildkit()
            await pipeline.wait_for_socket()
            await run_buildctl(pipeline.socket, "debug", "workers")
            yield pipeline
        finally:
            await pipeline.stop_buildkit()


class ManuallyDeployedApp(NamedTuple):
    """A clone, the bare repository that it pushes to, and the pipeline that builds from that."""

    pipeline: ManualPipeline
    app: SampleApp
    clone: UserClone
    bare: Path

    @classmethod
    async def create(
        cls, pipeline: ManualPipeline, app: SampleApp, name: str
    ) -> ManuallyDeployedApp:
        bare = pipeline.directory / f"{name}.git"
        await _run_command("git", "init", "-q", "--bare", "-b", "main", str(bare))
        return cls(pipeline, app, await app.create_clone(pipeline.directory / name), bare)

    async def push(self, version: str) -> Cost:
        """Push a new version. The time lasts until the container responds, plus the settle time.

        The checkout is kept, so git fetches and buildctl sends only the changed files.
        """
        await self.app.commit_version(self.clone, version)
        checkout = self.bare.with_suffix(".checkout")
        before_cpu_s, started_at = read_total_cpu_s(), time.monotonic()
        await self.pipeline.start_buildkit()
        await self.clone.git("push", "-q", str(self.bare), "main")
        if checkout.exists():
            await _run_command("git", "-C", str(checkout), "pull", "-q", "--ff-only")
        else:
            await _run_command("git", "clone", "-q", str(self.bare), str(checkout))
        await self.pipeline.build(checkout, version)
        build_s = time.monotonic() - started_at
        start_s = await self.pipeline.time_until_ready(version)
        return Cost(build_s + start_s + SETTLE_S, read_total_cpu_s() - before_cpu_s)


class PushDeployedApp(NamedTuple):
    """A repository hosted by the cluster, and the service that is deployed from it."""

    cluster: EndToEndCluster
    app: SampleApp
    clone: UserClone
    name: str

    @classmethod
    async def create(
        cls, cluster: EndToEndCluster, app: SampleApp, directory: Path
    ) -> PushDeployedApp:
        clone, name = await app.create_clone(directory), directory.name
        (directory / "app.mill").write_text(MANIFEST.format(name=name))
        async with cluster.client() as client:
            await client.call(AddSource(AddSourceRequest(name=name, url=f"mill://{name}")))
        return cls(cluster, app, clone, name)

    async def push(self, version: str) -> Cost:
        """Push a new version. The time lasts until a client receives it, and the processor time
        until the deploy has ended.
        """
        await self.app.commit_version(self.clone, version)
        remote_url = f"{self.cluster.dev.api_url('node-1')}/git/{self.name}.git"
        remote_url = remote_url.replace("://", f"://x:{self.cluster.bootstrap.token}@")
        before_cpu_s, started_at = read_total_cpu_s(), time.monotonic()
        git = await self.clone.spawn("git", "push", remote_url, "main")
        assert git.stdout is not None
        # As by hand, polling starts after the build. Until then, its hundreds of requests would
        # count as a cost of the push.
        async for line in git.stdout:
            if b": built (" in line or b": scheduled on " in line:  # an image may exist already
                break
        first_response = asyncio.create_task(self._wait_for_version(version))
        printed, _ = await git.communicate()
        assert git.returncode == 0, printed.decode()
        return Cost(await first_response - started_at, read_total_cpu_s() - before_cpu_s)

    async def _wait_for_version(self, version: str) -> float:
        url = f"http://127.0.0.1:{self.cluster.http_port()}/"
        async with httpx.AsyncClient(trust_env=False) as client, asyncio.timeout(300):
            while True:
                response = await client.get(url, headers={"host": f"{self.name}.example.com"})
                if f"version={version}" in response.text:
                    return time.monotonic()
                await asyncio.sleep(POLL_INTERVAL_S)


async def make_node_idle(cluster: EndToEndCluster) -> None:
    """Kill the node's BuildKit, parsers and git readers, as three idle minutes do."""
    for pid in read_process_tree(cluster.pid("node-1")):
        with contextlib.suppress(OSError):  # it has just exited
            argv = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ")
            if any(mark.encode() in argv for mark in IDLE_PROCESS_MARKS):
                os.kill(pid, signal.SIGKILL)
    async with asyncio.timeout(60):
        while any(cluster.dev.data_dir.glob("*/builds/sandbox")):
            await asyncio.sleep(POLL_INTERVAL_S)


async def run_buildctl(socket: Path, *arguments: str) -> str:
    return await _run_command(
        str(ensure_compiled("buildctl")), f"--addr=unix://{socket}", *arguments
    )


async def _run_command(*argv: str) -> str:
    """Run a command, assert that it succeeds, and return its output."""
    result = await asyncio.to_thread(subprocess.run, argv, capture_output=True, check=False)
    assert result.returncode == 0, (argv, result.stderr.decode()[-500:])
    return result.stdout.decode()


async def measure_real_app(manual: ManuallyDeployedApp, deployed: PushDeployedApp) -> None:
    await manual.push("real")
    await deployed.push("real")
    for number in rounds(at_least=15):
        await make_node_idle(deployed.cluster)
        await manual.pipeline.stop_buildkit()
        for state, elapsed, cpu in (
            ("stopped", STOPPED_TIME, STOPPED_CPU),
            ("running", RUNNING_TIME, RUNNING_CPU),
        ):
            manual_cost = await manual.push(f"{state}{number}")
            cost = await deployed.push(f"{state}{number}")
            elapsed.record(cost.elapsed_s, manual_cost.elapsed_s)
            cpu.record(cost.cpu_s, manual_cost.cpu_s)


async def main() -> None:
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name, "registry")) as registry:
        directory = Path(name)
        real = create_real_app(registry)
        tiny = SampleApp(TINY_DOCKERFILE, {"server": compile_server()})
        async with (
            manual_pipeline(directory / "hand") as pipeline,
            run_cluster(directory / "dev", "", nodes=1, cpu_milli=8_000) as cluster,
        ):
            manual = await ManuallyDeployedApp.create(pipeline, tiny, "web")
            deployed = await PushDeployedApp.create(cluster, tiny, directory / "web")
            manual_cost = await manual.push("first")
            cost = await deployed.push("first")
            # A first deploy has no `bake`.
            first_push_s = cost.elapsed_s, manual_cost.elapsed_s - SETTLE_S
            await measure_real_app(
                await ManuallyDeployedApp.create(pipeline, real, "shop"),
                await PushDeployedApp.create(cluster, real, directory / "shop"),
            )
            FIRST_PUSH.record(*first_push_s)  # the table has the order of the records
            for number in rounds(at_least=12):
                manual_cost = await manual.push(f"v{number}")
                cost = await deployed.push(f"v{number}")
                TINY_TIME.record(cost.elapsed_s, manual_cost.elapsed_s)
            apps = [
                await PushDeployedApp.create(cluster, tiny, directory / f"web{number}")
                for number in range(CONCURRENT_PUSHES)
            ]
            started_at = time.monotonic()
            await asyncio.gather(*(app.push("v1") for app in apps))
            CONCURRENT.record(time.monotonic() - started_at)


if __name__ == "__main__":
    run_benchmark(main)

"""Time `git push` to the first response from the new version.

One line of a tiny image changes. The baseline alternates with mill on the same machine and runs the
same steps manually: git push, buildctl, `ctr run`, polling until it responds, and the second for
which a new version must stay healthy (`bake`). Also measures the first push, with an empty build
cache, and ten concurrent pushes. Compiling the tools and starting the daemons is not timed.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

import httpx

from bench.ctr_baseline import NAMESPACE, READY_AFTER_MS, CtrClient, Workload
from bench.figures import Baseline, Figure, rounds, run_benchmark
from reconciler.api.types.sources import AddSourceRequest
from reconciler.buildkitd.compiler import ensure_compiled
from reconciler.executor.containerd.daemon import daemon_paths
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.executor.image_cluster import containerd_daemons
from tests.git.push_cluster import UserClone, init_clone
from tests.images.compile import compile_server

SETTLE_S = 1.0
CONCURRENT_PUSHES = 10
POLL_INTERVAL_S = 0.01
CHANGED_LINE = Figure(
    "from `git push` of one changed line until it is built and serves, after 1 s of passing health "
    "checks",
    "s",
    (Baseline("the same steps by hand", max_ratio=1.15),),
    limit=2,
    is_headline=True,
)
IDLE_S = 35
"""By then, the manifest parsers and the git readers have stopped."""
AFTER_IDLE = Figure(f"a push of one line after {IDLE_S} idle seconds", "s", (Baseline("by hand"),))
FIRST_PUSH = Figure(
    "the first push of a service, when nothing is built yet", "s", (Baseline("by hand"),)
)
CONCURRENT = Figure(f"{CONCURRENT_PUSHES} new services from as many concurrent pushes", "s")
DOCKERFILE = """\
FROM scratch
COPY server /bin/
COPY line /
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


async def create_app_repository(directory: Path) -> UserClone:
    """Create a repository that contains the test server and has no commits."""
    clone = await init_clone(directory)
    (directory / "server").write_bytes(compile_server())
    (directory / "server").chmod(0o755)
    return clone


async def commit_version(clone: UserClone, version: str) -> None:
    """Commit a one-line change that sets the version."""
    (clone.directory / "line").write_text(f"{version}\n")
    (clone.directory / "Dockerfile").write_text(
        DOCKERFILE.format(version=version, ready=READY_AFTER_MS)
    )
    await clone.git("add", ".")
    await clone.git("commit", "-q", "-m", version)


class ManualPipeline:
    """The baseline: the commands that a user would run with git, BuildKit and containerd."""

    def __init__(self, clone: UserClone, directory: Path, socket: Path, runc_root: Path) -> None:
        # On a fresh machine this compiles buildctl, which takes minutes.
        self._buildctl = (
            str(ensure_compiled("buildctl")),
            f"--addr=unix://{directory}/buildkitd.sock",
        )
        self._clone = clone
        self._directory = directory
        self.ctr = CtrClient(socket, runc_root)

    async def wait_until_ready(self) -> None:
        """Wait until buildkitd responds, which is some time after it has created its socket."""
        async with asyncio.timeout(60):
            while not (self._directory / "buildkitd.sock").exists():
                await asyncio.sleep(POLL_INTERVAL_S)
            await _run_command(*self._buildctl, "debug", "workers")

    async def time_push_to_response(self, version: str) -> float:
        """Return the seconds from the push until the container responds, plus the settle time."""
        await commit_version(self._clone, version)
        image, checkout = f"by.hand/web:{version}", self._directory / "checkout"
        started_at = time.monotonic()
        await self._clone.git("push", "-q", str(self._directory / "web.git"), "main")
        await _run_command("git", "clone", "-q", str(self._directory / "web.git"), str(checkout))
        await _run_command(
            *self._buildctl,
            "build",
            "--frontend=dockerfile.v0",
            f"--local=context={checkout}",
            f"--local=dockerfile={checkout}",
            f"--output=type=image,name={image},unpack=true",
        )
        shutil.rmtree(checkout)
        build_s = time.monotonic() - started_at
        item = Workload("web", f"web:{version}", 3000, 1, 0.1, 64, "/health")
        return build_s + await self.ctr.time_until_ready("by.hand", [item]) + SETTLE_S


@contextlib.asynccontextmanager
async def manual_pipeline(directory: Path) -> AsyncIterator[ManualPipeline]:
    """Yield a manual pipeline with its own containerd and buildkitd."""
    directory.mkdir()
    clone = await create_app_repository(directory / "app")
    await _run_command("git", "init", "-q", "--bare", "-b", "main", str(directory / "web.git"))
    with containerd_daemons(directory, 1) as (home,):
        paths = daemon_paths(home)
        buildkitd = await asyncio.create_subprocess_exec(
            str(ensure_compiled("buildkitd")),
            f"--root={directory}/buildkitd",
            f"--addr=unix://{directory}/buildkitd.sock",
            "--oci-worker=false",
            "--containerd-worker=true",
            f"--containerd-worker-addr={paths.socket}",
            f"--containerd-worker-namespace={NAMESPACE}",
            "--containerd-worker-net=host",
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )
        try:
            pipeline = ManualPipeline(clone, directory, paths.socket, paths.runc_root)
            await pipeline.wait_until_ready()
            yield pipeline
        finally:
            buildkitd.terminate()
            await buildkitd.wait()


class PushDeployedApp:
    """A repository hosted by the cluster, and the service that is deployed from it."""

    def __init__(self, cluster: EndToEndCluster, clone: UserClone, name: str) -> None:
        self._cluster = cluster
        self._clone = clone
        self._name = name

    @classmethod
    async def create(cls, cluster: EndToEndCluster, directory: Path, name: str) -> PushDeployedApp:
        clone = await create_app_repository(directory / name)
        (clone.directory / "app.mill").write_text(MANIFEST.format(name=name))
        async with cluster.client() as client:
            await client.add_source(AddSourceRequest(name=name, url=f"mill://{name}"))
        return cls(cluster, clone, name)

    async def time_push_to_response(self, version: str) -> float:
        """Push a new version and return the seconds until a client receives it."""
        await commit_version(self._clone, version)
        remote_url = f"{self._cluster.dev.api_url('node-1')}/git/{self._name}.git"
        started_at = time.monotonic()
        pushing = asyncio.create_task(
            self._clone.git(
                "push", remote_url.replace("://", f"://x:{self._cluster.bootstrap.token}@"), "main"
            )
        )
        first_response = asyncio.create_task(self._wait_for_version(version))
        await asyncio.wait({pushing, first_response}, return_when=asyncio.FIRST_COMPLETED)
        if not first_response.done():
            code, printed = await pushing
            assert code == 0, printed
        elapsed = await first_response - started_at
        await pushing
        return elapsed

    async def _wait_for_version(self, version: str) -> float:
        url = f"http://127.0.0.1:{self._cluster.http_port()}/"
        async with httpx.AsyncClient(trust_env=False) as client, asyncio.timeout(300):
            while True:
                response = await client.get(url, headers={"host": f"{self._name}.example.com"})
                if f"version={version}" in response.text:
                    return time.monotonic()
                await asyncio.sleep(POLL_INTERVAL_S)


async def _run_command(*argv: str) -> None:
    """Run a command and assert that it succeeds."""
    result = await asyncio.to_thread(subprocess.run, argv, capture_output=True, check=False)
    assert result.returncode == 0, (argv, result.stderr.decode()[-500:])


async def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        async with (
            manual_pipeline(directory / "hand") as manual,
            run_cluster(directory / "dev", "", nodes=1, cpu_milli=8_000) as cluster,
        ):
            app = await PushDeployedApp.create(cluster, directory, "web")
            manual_s = await manual.time_push_to_response("first")
            # A first deploy has no `bake`.
            FIRST_PUSH.record(await app.time_push_to_response("first"), manual_s - SETTLE_S)
            for number in rounds(budget_s=40, at_least=9):
                manual_s = await manual.time_push_to_response(f"v{number}")
                CHANGED_LINE.record(await app.time_push_to_response(f"v{number}"), manual_s)
            for number in rounds(at_least=3):
                await asyncio.sleep(IDLE_S)
                manual_s = await manual.time_push_to_response(f"idle{number}")
                AFTER_IDLE.record(await app.time_push_to_response(f"idle{number}"), manual_s)
            apps = [
                await PushDeployedApp.create(cluster, directory, f"web{n}")
                for n in range(CONCURRENT_PUSHES)
            ]
            started_at = time.monotonic()
            await asyncio.gather(*(item.time_push_to_response("v1") for item in apps))
            CONCURRENT.record(time.monotonic() - started_at)


if __name__ == "__main__":
    run_benchmark(main)

"""A build receives only the files that changed, and its image has the files that Docker's has."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.nodes import DrainNode, UndrainNode
from reconciler.api.calls.sources import AddSource, RemoveSource, ShowSource
from reconciler.api.calls.tasks import ShowTaskOrRun
from reconciler.api.types.sources import AddSourceRequest
from reconciler.buildkitd.compiler import ensure_compiled
from reconciler.executor.builds.sandbox import BuildSandbox
from reconciler.executor.containerd.cgroups import remove_cgroup
from reconciler.git.local_build_context import LocalBuildContext
from reconciler.net.netns import NodeNetworkLayout
from reconciler.oci.build_context import build_context_repository_name
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.git.git_fixtures import GitWorkTree, git
from tests.git.random_contexts import change_files, make_ignore_file
from tests.images.busybox import find_busybox
from tests.images.listing import ListedFile, list_archives, list_built_image
from tests.support.cli_fork_server import forked_mill_argv

pytestmark = [pytest.mark.containers, pytest.mark.timeout(1800), pytest.mark.slow]

TASK = """task "%s" {
  build { context = "app"; dockerfile = "%s" }
  command = ["/unused"]
}"""
BUILDER = "node-1"
"""Among idle nodes, the first one builds."""
COPY_ALL = "FROM scratch\nCOPY . /\n"


@asynccontextmanager
async def follow(cluster: EndToEndCluster, repository: GitWorkTree) -> AsyncIterator[None]:
    async with cluster.client() as client:
        await client.call(AddSource(AddSourceRequest(name="files", url=repository.url, poll="1s")))
        try:
            yield
        finally:
            await client.call(RemoveSource("files", prune=True))


async def list_task_image(cluster: EndToEndCluster, task: str) -> dict[str, ListedFile]:
    async with cluster.client() as client:
        digest = (await client.call(ShowTaskOrRun(task))).digest
    async with httpx.AsyncClient(
        base_url=cluster.dev.api_url("node-1"),
        auth=("test", cluster.bootstrap.token),
        trust_env=False,
        timeout=60,
    ) as registry:
        return await list_built_image(registry, digest)


async def wait_for_image(cluster: EndToEndCluster, commit: str) -> dict[str, ListedFile]:
    """Wait until the source has deployed a commit, and return the files of its image."""

    async def is_deployed() -> bool:
        async with cluster.client() as client:
            source = await client.call(ShowSource("files"))
        assert source.status != "failing", source.reason
        return source.applied == commit

    await eventually(is_deployed, 180.0)
    return await list_task_image(cluster, "pushed")


async def test_builder_on_another_node_gets_changed_files_or_else_all(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    repository = GitWorkTree(tmp_path / "files")
    large = os.urandom(2 << 20)
    files = {"large": large, "line": b"1", "later": b"x"}
    files["Dockerfile"] = b"FROM scratch\nCOPY large line /\n"

    async def push(**changes: bytes) -> tuple[set[str], bool]:
        """Return the image's paths, and whether the whole context was sent through the cluster."""
        files.update(changes)
        commit = repository.commit({f"app/{name}": data for name, data in files.items()})
        image = await wait_for_image(cluster, commit)
        assert {name: file.data for name, file in image.items()}.items() <= files.items()
        context = LocalBuildContext(repository.directory / "app", ["Dockerfile"])
        name = build_context_repository_name(context.content_hash)
        return set(image), await client.create_image_uploader(name, print).repository_exists()

    repository.commit({"app.mill": TASK % ("pushed", "Dockerfile")})
    repository.commit({f"app/{name}": data for name, data in files.items()})
    if await cluster.leader() == BUILDER:  # a drain moves the leadership
        async with cluster.client() as client:
            _ = [step async for step in client.follow_job(DrainNode(BUILDER))]
            await client.call(UndrainNode(BUILDER))
    async with cluster.client() as client, follow(cluster, repository):
        await wait_for_image(cluster, repository.head())
        assert await push(line=b"2") == ({"large", "line"}, False)
        assert await push(large=large[::-1]) == ({"large", "line"}, False)
        # BuildKit has never needed `later`, so it lacks that file.
        assert await push(Dockerfile=COPY_ALL.encode()) == (set(files), True)
        assert await push(line=b"3") == (set(files), False)
        events = (await client.call(ListEvents())).events
    builders = [row.data["node"] for row in events if row.data.get("phase") == "building"]
    assert builders[-5:] == [BUILDER] * 5
    assert await cluster.leader() != BUILDER


@asynccontextmanager
async def run_own_buildkit(directory: Path) -> AsyncIterator[str]:
    """Run a BuildKit that mill never builds with, and yield its address."""
    tag = f"o{os.urandom(3).hex()}"
    directory.mkdir()
    sandbox = BuildSandbox(
        NodeNetworkLayout(tag, "node-1", 1), directory, f"/mill-{tag}", 512 << 20
    )
    try:
        async with sandbox.acquire_for_build(()) as address:
            yield address.replace("unix:/proc/self", f"unix:///proc/{os.getpid()}")
    finally:
        await sandbox.close()
        remove_cgroup(f"/mill-{tag}")


def run(*argv: str | Path) -> bytes:
    result = subprocess.run(argv, capture_output=True, check=False)
    assert result.returncode == 0, result
    return result.stdout


@pytest.mark.soak
@pytest.mark.parametrize(("seed", "dockerfile"), [(1, "Dockerfile"), (2, "docker/Dockerfile")])
async def test_image_has_the_files_that_buildctl_copies_from_a_checkout(
    registry: str, tmp_path: Path, seed: int, dockerfile: str
) -> None:
    """Each commit changes a part of the last, so the builds also reuse kept files.

    MILL_ORACLE_COMMITS sets the number of commits.
    """
    buildctl = await asyncio.to_thread(ensure_compiled, "buildctl")
    chance = random.Random(seed)
    repository = GitWorkTree(tmp_path / "files")
    app = repository.directory / "app"
    repository.commit({"app.mill": TASK % ("pushed", dockerfile), f"app/{dockerfile}": COPY_ALL})
    async with (
        run_cluster(tmp_path / "cluster", registry, nodes=1) as cluster,
        run_own_buildkit(tmp_path / "buildkit") as address,
        follow(cluster, repository),
    ):
        for number in range(int(os.environ.get("MILL_ORACLE_COMMITS", "40"))):
            change_files(app, chance, 15 if number else 80)
            if chance.random() < 0.7:
                (app / ".dockerignore").write_text(make_ignore_file(chance))
            (app / f"{dockerfile}.dockerignore").unlink(missing_ok=True)
            if chance.random() < 0.2:
                rules = chance.choice(("", make_ignore_file(chance)))
                (app / f"{dockerfile}.dockerignore").write_text(rules)
            commit = repository.commit_all()
            checkout = tmp_path / f"checkout-{number}"
            git(tmp_path, "clone", "-q", str(repository.directory), str(checkout))
            archive = await asyncio.to_thread(
                run,
                *(buildctl, f"--addr={address}", "build", "--frontend=dockerfile.v0", "--no-cache"),
                *(f"--local=context={checkout}/app", f"--local=dockerfile={checkout}/app"),
                *(f"--opt=filename={dockerfile}", "--output=type=tar"),
            )
            expected = list_archives([archive])
            assert await wait_for_image(cluster, commit) == expected, checkout

            # Another build argument makes it another image, which is built from the upload.
            manifest = (TASK % ("uploaded", dockerfile)).replace(" }", '; args { A = "1" } }', 1)
            (checkout / "app.mill").write_text(manifest)
            await asyncio.to_thread(
                run,
                *(*forked_mill_argv(), "--address", cluster.dev.api_url("node-1")),
                *("--token", cluster.bootstrap.token, "deploy", checkout / "app.mill"),
            )
            assert await list_task_image(cluster, "uploaded") == expected, checkout


SELECTIVE_DOCKERFILES = {
    "pushed": "COPY src /out/",
    "patterns": "COPY var/keep *.md var/?.log [s]rc/*.py /out/",
    "parents": "COPY --parents */y.md var/**/z.py /out/",
    "linked": "COPY fixed/link /out/",
    "triggered": "ONBUILD COPY var /out/\nFROM first",
    "ignoring": "COPY . /out/",
    "mounted": "COPY fixed/busybox /\n"
    "RUN --mount=source=src,target=/in --mount=type=cache,target=/c "
    '["/busybox", "cp", "-a", "/in", "/out"]\nFROM scratch\nCOPY --from=first /out /out',
}


def change_workspace(app: Path, chance: random.Random, count: int) -> None:
    """Change files, modes, links and ignore rules, but keep the paths that the Dockerfiles name."""
    change_files(app / chance.choice(("", "src", "var")), chance, count)
    for link in filter(Path.is_symlink, list(app.rglob("*"))):
        if link.name != "link" and (
            link.suffix or not link.exists() or link.readlink().is_absolute()
        ):
            link.unlink()  # a pattern that matches a dangling link fails the build
    files = sorted(path for path in app.rglob("?.*") if path.is_file() and not path.is_symlink())
    for path in chance.sample(files, min(len(files), 1)):
        chance.choice((path.unlink, lambda path=path: path.chmod(path.stat().st_mode ^ 0o111)))()
    if chance.random() < 0.2:
        (app / "fixed/link").unlink()
        (app / "fixed/link").symlink_to(chance.choice(("../src", "/var")))
    if chance.random() < 0.4:
        name = chance.choice(("", "fixed/pushed", "fixed/ignoring"))
        rules = make_ignore_file(chance) + "\n!fixed/*\n!src/keep\n!var/keep\n"
        (app / f"{name}.dockerignore").write_text(rules)


@pytest.mark.soak
@pytest.mark.parametrize("seed", [1, 2])
async def test_kept_image_has_the_files_of_a_fresh_buildctl_build(
    registry: str, tmp_path: Path, seed: int
) -> None:
    """Several Dockerfiles read parts of one context. MILL_ORACLE_COMMITS is as above."""
    buildctl = await asyncio.to_thread(ensure_compiled, "buildctl")
    commits = int(os.environ.get("MILL_ORACLE_COMMITS", "20"))
    chance = random.Random(seed)
    repository = GitWorkTree(tmp_path / "files")
    app = repository.directory / "app"
    files = {"app/src/keep": "", "app/var/keep": "", "app/fixed/ignoring.dockerignore": "*\n!a*"}
    for name, steps in SELECTIVE_DOCKERFILES.items():
        files[f"{name}.mill"] = TASK % (name, f"fixed/{name}")
        files[f"app/fixed/{name}"] = f"FROM scratch AS first\nWORKDIR /made\n{steps}\n"
    repository.commit(files)
    shutil.copy(find_busybox(), app / "fixed/busybox")
    (app / "fixed/link").symlink_to("../src")
    for directory in (app, app / "src", app / "var"):
        change_files(directory, chance, 30)
    change_workspace(app, chance, 0)
    repository.commit_all()
    builds = set()
    async with (
        run_cluster(tmp_path / "cluster", registry, nodes=1) as cluster,
        run_own_buildkit(tmp_path / "buildkit") as address,
        cluster.client() as client,
        follow(cluster, repository),
    ):
        for number in range(commits):
            change_workspace(app, chance, chance.randint(0, 3))
            commit = repository.commit_all()
            checkout = tmp_path / f"checkout-{number}"
            git(tmp_path, "clone", "-q", str(repository.directory), str(checkout))
            expected = {}
            for name in SELECTIVE_DOCKERFILES:
                archive = await asyncio.to_thread(
                    run,
                    *(buildctl, f"--addr={address}", "build", "--frontend=dockerfile.v0"),
                    *(f"--local=context={checkout}/app", f"--local=dockerfile={checkout}/app"),
                    *(f"--opt=filename=fixed/{name}", "--no-cache", "--output=type=tar"),
                )
                expected[name] = list_archives([archive])
            await wait_for_image(cluster, commit)
            for name in SELECTIVE_DOCKERFILES:
                assert await list_task_image(cluster, name) == expected[name], (name, checkout)
            events = (await client.call(ListEvents())).events
            builds |= {row.index for row in events if row.data.get("phase") == "building"}
    print(f"{len(builds)} builds for {commits} commits")
    assert commits < len(builds) < 0.8 * commits * len(SELECTIVE_DOCKERFILES)

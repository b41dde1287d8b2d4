"""A node builds images with resource limits and network isolation, and cleans up afterwards."""

from __future__ import annotations

import asyncio
import io
import itertools
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec.structs import replace

from reconciler.buildkitd.compiler import announce_installation
from reconciler.executor.builds import sandbox
from reconciler.executor.builds.builder import (
    BuildImageRequest,
    BuildProgress,
    ImageBuilder,
    KeptFilesRequest,
    WatchBuildRequest,
    store_build_context,
)
from reconciler.executor.builds.buildkit import BaseImageResolver, BuildJob, describe_reads
from reconciler.executor.builds.buildkit import build_image as run_build
from reconciler.executor.builds.kept_files import KeptCopy
from reconciler.executor.builds.received_context import ReceivedContext
from reconciler.executor.builds.sandbox import (
    LINK_LOCAL,
    MAX_MEMORY_BYTES,
    MAX_PROCESSES,
    BuildCgroup,
    BuildDisk,
    apply_build_firewall,
    isolated_build_network,
)
from reconciler.executor.containerd.cgroups import remove_cgroup
from reconciler.executor.containerd.content_store import read_blob
from reconciler.executor.containerd.pull import find_pulled_image
from reconciler.executor.rpc.messages import EncryptedSecret
from reconciler.executor.storage.image_push import ImageCatalog
from reconciler.fsm.commands import SetRegistryMirrors
from reconciler.fsm.images import BaseImage, BuildInputs
from reconciler.fsm.secret_encryption import encrypt_secret_value
from reconciler.git.local_build_context import LocalBuildContext
from reconciler.language.build_block import built_image_name
from reconciler.language.spec import BuildArg, ImageBuildSpec
from reconciler.net import netns as namespace
from reconciler.net.netns import NodeNetworkLayout, run_ip_commands
from reconciler.oci.image import parse_image_config, parse_image_or_artifact_manifest
from reconciler.util.processes import pids_in_cgroup
from tests.executor.image_cluster import ImageCluster, containerd_daemons, push_as_docker
from tests.images.build import (
    HOST_ARCH,
    BuiltTestImage,
    LayerFile,
    build_image,
    build_index,
    build_layer,
    push_image,
)
from tests.images.busybox import find_busybox
from tests.images.fake_registry import serve_fake_registry
from tests.images.libraries import list_libraries
from tests.images.listing import list_archives
from tests.images.rate_limited import rate_limited_registry
from tests.images.registry import PASSWORD, USER, local_registry
from tests.support.ports import free_base_port
from tests.support.wait import wait_until

pytestmark = [pytest.mark.containers, pytest.mark.slow]
module_event_loop = pytest.mark.asyncio(loop_scope="module")
KEY = bytes(32)
ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def daemon_dirs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    with containerd_daemons(tmp_path_factory.mktemp("builds"), 1) as directories:
        yield directories


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(daemon_dirs: list[Path]) -> AsyncIterator[ImageCluster]:
    instance = ImageCluster(daemon_dirs=daemon_dirs, namespace=f"builds-{os.urandom(3).hex()}")
    await instance.start()
    (
        await push_as_docker(instance.registry_client(), "base", "v1", make_base_image())
    ).raise_for_status()
    yield instance
    await instance.stop()


def make_base_image(arch: str = HOST_ARCH) -> BuiltTestImage:
    """Return a minimal base image that has a shell and almost no metadata."""
    busybox = find_busybox().read_bytes()
    return build_image(
        [
            build_layer(
                [
                    LayerFile("bin", is_directory=True, mode=0o755),
                    LayerFile("bin/busybox", busybox, mode=0o755),
                    LayerFile("bin/sh", busybox, mode=0o755),
                    LayerFile("arch", f"for {arch}\n".encode()),
                    LayerFile("tmp", is_directory=True, mode=0o1777),
                ]
            )
        ],
        {"Env": ["PATH=/bin"]},
        arch,
    )


async def fail_on_resolve(image: str, auth: str | None) -> str:
    raise AssertionError("no registry is asked for a tag")


async def fail_on_list_tags(image: str, auth: str | None) -> list[str]:
    raise AssertionError("no registry is asked for tags")


@pytest.fixture
def tag() -> Iterator[str]:
    unique_tag = f"b{os.urandom(3).hex()}"
    yield unique_tag
    remove_cgroup(f"/mill-{unique_tag}")


@asynccontextmanager
async def open_builder(cluster: ImageCluster, directory: Path) -> AsyncIterator[ImageBuilder]:
    images, tag = cluster.image_nodes["node-1"].images, f"b{os.urandom(3).hex()}"
    instance = ImageBuilder(
        images,
        ImageCatalog(images.ledger, fail_on_resolve, fail_on_list_tags),
        NodeNetworkLayout(tag, "node-1", 1),
        directory / "builds",
        f"/mill-{tag}",
        KEY,
        disk_bytes=256 << 20,
    )
    try:
        yield instance
    finally:
        await instance.close()
        remove_cgroup(instance.cgroup_prefix)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def builder(
    cluster: ImageCluster, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[ImageBuilder]:
    """A builder shared between tests, which must have no build steps in common."""
    async with open_builder(cluster, tmp_path_factory.mktemp("shared")) as instance:
        yield instance


@pytest_asyncio.fixture(loop_scope="module")
async def fresh_builder(cluster: ImageCluster, tmp_path: Path) -> AsyncIterator[ImageBuilder]:
    """A builder that has no build disk yet."""
    async with open_builder(cluster, tmp_path) as instance:
        yield instance


async def make_build_request(
    builder: ImageBuilder,
    directory: Path,
    files: dict[str, str],
    build: ImageBuildSpec,
    secret: str = "tell nobody",
) -> BuildImageRequest:
    """Store a build context with these files in the cluster, and return a request to build it."""
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    on_disk = LocalBuildContext(directory, ["Dockerfile"])

    async def chunks() -> AsyncIterator[bytes]:
        for chunk in on_disk.stream_chunks():
            yield chunk

    await store_build_context(builder.images, on_disk.content_hash, chunks(), "test")
    spec = ImageBuildSpec(
        content=on_disk.content_hash, args=build.args, secrets=build.secrets, target=build.target
    )
    nonce = b"n" * 12
    secrets = tuple(
        EncryptedSecret(name, nonce, encrypt_secret_value(KEY, nonce, name, secret))
        for name in build.secrets
    )
    return BuildImageRequest(
        term=1,
        deploy="d-1",
        service="web",
        image=built_image_name(spec),
        build=spec,
        secrets=secrets,
        commit="c0ffee",
    )


async def build_dockerfile(
    builder: ImageBuilder,
    directory: Path,
    dockerfile: str,
    build: ImageBuildSpec | None = None,
    secret: str = "tell nobody",
    **files: str,
) -> tuple[BuildProgress, str]:
    """Build a Dockerfile, and return the final message and the complete output."""
    request = await make_build_request(
        builder, directory, {"Dockerfile": dockerfile, **files}, build or ImageBuildSpec(), secret
    )
    lines: list[str] = []
    async for step in builder.run_build(request):
        lines += step.lines
    return step, "\n".join(lines)


async def wait_until_steps_exit(builder: ImageBuilder) -> None:
    """Wait until all processes started by a Dockerfile have exited."""
    group = f"{builder.cgroup_prefix}/build-1/run".strip("/")
    cgroup_dirs = [*Path("/sys/fs/cgroup").glob(f"*/{group}"), Path("/sys/fs/cgroup") / group]
    async with asyncio.timeout(60):
        while any(
            file.read_text()
            for directory in cgroup_dirs
            for file in directory.rglob("cgroup.procs")
        ):
            await asyncio.sleep(0.05)


@pytest.fixture
def strict_umask() -> Iterator[None]:
    """Set the umask of the agent's systemd unit, which makes new files private."""
    old_umask = os.umask(0o077)
    yield
    os.umask(old_umask)


@pytest.mark.usefixtures("strict_umask")
@module_event_loop
async def test_image_is_built_on_base_image_stored_in_cluster(
    cluster: ImageCluster, fresh_builder: ImageBuilder, tmp_path: Path
) -> None:
    dockerfile = (
        "ARG BASE=none\nFROM $BASE AS first\nCOPY word /word\n"
        "RUN --mount=type=secret,id=npm cat /word /run/secrets/npm\nRUN cat /none\n"
        "COPY . /all\nRUN umask; ls -ld /all\n"
    )
    build = ImageBuildSpec(args=(BuildArg("BASE", "images.mill/base:v1"),), secrets=("npm",))
    failed, output = await build_dockerfile(
        fresh_builder, tmp_path / "app", dockerfile, build, word="hello\n"
    )
    assert "hello\n***" in output, "the secret is there, and masked"
    assert (failed.error, failed.outside) == ("RUN cat /none: exit status 1", False)

    dockerfile = dockerfile.replace("/none", "/proc/self/cgroup")
    step, output = await build_dockerfile(
        fresh_builder, tmp_path / "app", dockerfile, build, word="hello\n"
    )
    assert step.error == "", output
    assert output.count("(cached)") == 2
    assert f"{fresh_builder.cgroup_prefix}/build-1/run" in output
    assert "\n0022\ndrwxr-xr-x" in output, "as if nobody had a stricter umask"
    record = cluster.state.images[step.digest]
    assert record.names[0].repository == "mill.built"


@module_event_loop
async def test_inline_context_is_built_and_image_is_unpacked(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    (tmp_path / "Dockerfile").write_text("FROM images.mill/base:v1\nCOPY new /\n")
    (tmp_path / "new").write_text("just written\n")
    context = LocalBuildContext(tmp_path, ["Dockerfile"])
    spec = ImageBuildSpec(content=context.content_hash)
    steps = [
        step
        async for step in builder.run_build(
            BuildImageRequest(
                term=1,
                deploy="d-1",
                service="web",
                image=built_image_name(spec),
                build=spec,
                folder=b"".join(context.stream_chunks()),
                runs=True,
            )
        )
    ]
    assert steps[-1].digest, steps
    client = builder.images.store.client
    async with asyncio.timeout(60):
        while not await find_pulled_image(client, built_image_name(spec), steps[-1].digest):
            await asyncio.sleep(0.05)


@module_event_loop
async def test_modern_dockerfile_features_are_supported(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    """Each line uses a feature that some builder has lacked or implemented differently."""
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)], check=True)
    step, output = await build_dockerfile(
        builder,
        tmp_path / "app",
        r"""# syntax=docker/dockerfile:1.99-labs
FROM images.mill/base:v1 AS base
FROM base
ARG SOURCE_COMMIT
ARG STAGE
ENV STAGE=$STAGE
WORKDIR /app
VOLUME /data
RUN mkdir /data && echo kept >/data/file
RUN --mount=type=bind,source=word.txt,target=word.txt cat word.txt && cat /data/file
RUN --mount=type=secret,id=npm,env=TOKEN test -n "$TOKEN" && echo "of $SOURCE_COMMIT in $STAGE"
RUN --mount=type=ssh test -S "$SSH_AUTH_SOCK" && echo agent
RUN --mount=type=bind,from=images.mill/base:v1,target=/other ls /other/bin/busybox
COPY --link --chmod=u+x <<one <<'two' /etc/
stage $STAGE
one
$STAGE
two
RUN <<EOF
cat /etc/one /etc/two
EOF
HEALTHCHECK --start-interval=1s CMD true
""",
        ImageBuildSpec(args=(BuildArg("STAGE", "test"),), secrets=("npm",)),
        key.read_text(),
        **{"word.txt": "mounted\n"},
    )
    assert step.digest, f"{step.error}\n{output}"
    for line in (
        "mounted\nkept",
        "of c0ffee in test",
        "agent",
        "/other/bin/busybox",
        "stage test\n$STAGE",
    ):
        assert f"\n{line}\n" in f"{output}\n"


@module_event_loop
async def test_from_supports_variables_and_targetarch_stages(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    step, output = await build_dockerfile(
        builder,
        tmp_path / "app",
        r"""# This comment does not go on \
ARG NONE=1 NAME=base
FROM images.mill/${NAME}${NONE:+:v1} AS for-amd64
FROM images.mill/${NAME-x}:v1 AS for-arm64
FROM for-${TARGETARCH}
WORKDIR /srv
COPY --parents --exclude=**/*.md docs/* ./
COPY <<robots.txt ./robots
HELLO
robots.txt
RUN cat robots && \
  # which may stand here
  ls docs
""",
        **{"docs/a.txt": "", "docs/b.md": ""},
    )
    assert step.digest, f"{step.error}\n{output}"
    assert "\nHELLO\na.txt\n" in f"{output}\n"
    assert "b.md" not in output


@module_event_loop
async def test_idle_sandbox_stops_and_next_build_uses_its_cache(
    fresh_builder: ImageBuilder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandbox, "IDLE_TIMEOUT_S", 0.0)
    dockerfile = "FROM images.mill/base:v1\nRUN true\nARG STAGE\nENV STAGE=$STAGE\nCMD exec x\n"
    for stage in ("one", "two"):
        step, output = await build_dockerfile(
            fresh_builder,
            tmp_path / "app",
            dockerfile,
            ImageBuildSpec(args=(BuildArg("STAGE", stage),)),
        )
        assert step.digest, step.error
        store = fresh_builder.images.store
        manifest = await store.get_manifest(step.digest)
        assert manifest is not None
        config = await read_blob(
            store.client, parse_image_or_artifact_manifest(manifest.body).config.digest
        )
        assert f"STAGE={stage}" in parse_image_config(config).run.env
        assert "warning" not in output, "CMD exec is as it should be"
    assert "RUN true (cached)" in output
    await fresh_builder.close()
    assert _loop_devices(tmp_path / "builds" / "buildkit") == ""
    assert not namespace.is_namespace(
        namespace.namespace_path(f"{fresh_builder.layout.node_netns}-build")
    )


@module_event_loop
async def test_run_with_host_network_is_rejected(builder: ImageBuilder, tmp_path: Path) -> None:
    step, _ = await build_dockerfile(
        builder, tmp_path / "app", "FROM images.mill/base:v1\nRUN --network=host true\n"
    )
    assert step.error == "network.host is not allowed"


@module_event_loop
async def test_copy_of_gitignored_path_fails_with_hint(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    step, _ = await build_dockerfile(
        builder,
        tmp_path / "app",
        "FROM scratch\nCOPY dist /srv\n",
        **{".gitignore": "dist\n", "dist/a.js": ""},
    )
    assert step.error.startswith("COPY dist /srv: /dist not found in the build context")
    assert ".gitignore" in step.error
    step, _ = await build_dockerfile(
        builder, tmp_path / "app", "FROM scratch\nCOPY dist /srv\n", **{".dockerignore": "!dist\n"}
    )
    assert step.digest, step.error


@pytest.mark.parametrize(
    ("image", "reason", "outside"),
    [
        ("images.mill/none:v1", "image none:v1 not found", False),
        ("127.0.0.1:{port}/away:v1", "is not responding: ", True),
    ],
)
@module_event_loop
async def test_unavailable_base_image_is_reported_with_reason(
    builder: ImageBuilder, tmp_path: Path, image: str, reason: str, outside: bool
) -> None:
    image = image.format(port=free_base_port(1))
    step, _ = await build_dockerfile(builder, tmp_path / "app", f"FROM {image}\n")
    assert f"cannot pull the base image {image}" in step.error
    assert reason in step.error
    assert step.outside == outside


@module_event_loop
async def test_private_base_image_is_pulled_with_service_registry_auth(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    """The image is multi-platform, as most are, and the build uses both platforms."""
    other = "arm64" if HOST_ARCH == "amd64" else "amd64"
    with local_registry(tmp_path / "registry", password=True) as url:
        push_image(
            url,
            "private",
            "v1",
            build_index({other: make_base_image(other), HOST_ARCH: make_base_image()}),
            (USER, PASSWORD),
        )
        image = f"{url.removeprefix('http://')}/private:v1"
        request = await make_build_request(
            builder,
            tmp_path / "app",
            {
                "Dockerfile": f"FROM --platform=linux/{other} {image} AS other\nFROM {image}\n"
                "COPY --from=other /arch /other\nRUN cat /arch /other\n"
            },
            ImageBuildSpec(),
        )
        results, output = [], []
        nonce = b"n" * 12
        auth = EncryptedSecret(
            "reg", nonce, encrypt_secret_value(KEY, nonce, "reg", f"{USER}:{PASSWORD}")
        )
        host = image.partition("/")[0]
        for login, hosts in ((None, ()), (auth, ("elsewhere.test",)), (auth, (host,))):
            async for step in builder.run_build(replace(request, auth=login, registries=hosts)):
                last = step
                output += step.lines
            results.append(last)
    assert "cannot pull the base image" in results[0].error
    assert f"the secret in registry_auth is not allowed for {host}" in results[1].error
    assert f"mill secret set NAME --registry {host}" in results[1].error
    assert results[2].digest, results[2].error
    assert results[2].asked == (host,)
    assert output[-2:] == [f"for {HOST_ARCH}", f"for {other}"]


@module_event_loop
async def test_build_that_fills_disk_fails_and_next_build_succeeds(
    fresh_builder: ImageBuilder, tmp_path: Path
) -> None:
    dockerfile = "FROM images.mill/base:v1\nRUN busybox dd if=/dev/zero of=/big bs=1M count=300\n"
    step, _ = await build_dockerfile(fresh_builder, tmp_path / "app", dockerfile)
    assert "the build ran out of disk space: it had " in step.error
    step, output = await build_dockerfile(
        fresh_builder, tmp_path / "app", "FROM images.mill/base:v1\nRUN true\n"
    )
    assert step.digest, output


@module_event_loop
async def test_corrupt_build_disk_is_recreated(fresh_builder: ImageBuilder, tmp_path: Path) -> None:
    fresh_builder.directory.mkdir()
    with (fresh_builder.directory / "buildkit").open("wb") as file:
        file.truncate(64 << 20)
    step, output = await build_dockerfile(
        fresh_builder, tmp_path / "app", "FROM images.mill/base:v1\nRUN true\n"
    )
    assert "retrying without the build cache" in output
    assert step.digest, output


async def test_build_disk_in_use_at_machine_crash_is_recreated(tmp_path: Path) -> None:
    disk = BuildDisk(tmp_path, "node-1", 64 << 20)

    async def ensure_and_get_inode() -> int:
        await disk.ensure_exists()
        return disk.file.stat().st_ino

    first = await ensure_and_get_inode()
    assert await ensure_and_get_inode() == first, "a process that was killed takes nothing with it"
    await disk.sync_and_mark_clean()
    assert await ensure_and_get_inode() == first
    (tmp_path / "buildkit.boot").write_text("another run of the machine")
    (tmp_path / "kept").hardlink_to(disk.file)  # so that the inode number is not reused
    assert await ensure_and_get_inode() != first


@module_event_loop
async def test_hanging_build_times_out(
    builder: ImageBuilder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(builder, "timeout_s", 3.0)
    step, _ = await build_dockerfile(
        builder, tmp_path / "app", "FROM images.mill/base:v1\nRUN busybox sleep 100000\n"
    )
    assert "build timed out after" in step.error
    await wait_until_steps_exit(builder)


@module_event_loop
async def test_hanging_build_does_not_block_build_of_another_deploy(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    hanging = await make_build_request(
        builder,
        tmp_path / "hanging",
        {"Dockerfile": "FROM images.mill/base:v1\nRUN busybox sleep 200000\n"},
        ImageBuildSpec(),
    )
    async with aclosing(builder.run_build(replace(hanging, deploy="d-0"))) as steps:
        async for step in steps:
            if any("sleep" in line for line in step.lines):
                break
        async with asyncio.timeout(120):
            hotfix, _ = await build_dockerfile(
                builder, tmp_path / "hotfix", "FROM images.mill/base:v1\nRUN busybox echo hotfix\n"
            )
        assert hotfix.digest, hotfix.error
        async with aclosing(builder.stream_build_output(WatchBuildRequest("d-0", "web"))) as output:
            assert any("sleep" in line for line in (await anext(output)).lines)
    await wait_until_steps_exit(builder)


@module_event_loop
async def test_build_reports_that_it_waits_for_a_retry_or_for_a_free_build_slot(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    progress: dict[str, list[BuildProgress]] = {}
    tasks: dict[str, asyncio.Task[None]] = {}

    async def start(deploy: str, command: str, expected: str) -> None:
        files = {"Dockerfile": f"FROM images.mill/base:v1\nRUN echo runs {deploy}; {command}\n"}
        request = await make_build_request(builder, tmp_path / deploy, files, ImageBuildSpec())
        progress[deploy] = []

        async def follow() -> None:
            async with aclosing(builder.run_build(replace(request, deploy=deploy))) as steps:
                async for step in steps:
                    progress[deploy].append(step)

        tasks[deploy] = asyncio.create_task(follow())
        await wait_until(lambda: expected in str(progress[deploy]), timeout_s=120)

    try:
        await start("d-2", "busybox sleep 200000", "'runs d-2'")
        await start("d-3", "exit 137", "ran out of memory beside another build")
        await start("d-4", "busybox sleep 200000", "'runs d-4'")
        await start("d-5", "true", "slot")
        assert progress["d-3"][-1].wait_reason.startswith("waiting to be built again on node-1")
        assert progress["d-5"][-1].wait_reason == "waiting for a free build slot on node-1"
        tasks["d-2"].cancel()
        await asyncio.wait_for(asyncio.gather(tasks["d-3"], tasks["d-5"]), 120)
    finally:
        for task in tasks.values():
            task.cancel()
        await asyncio.wait(tasks.values())
    assert progress["d-5"][-1].digest
    assert progress["d-5"][1].wait_reason == ""
    assert [line for step in progress["d-3"] for line in step.lines].count("runs d-3") == 2
    assert progress["d-3"][-1].is_over_limit
    assert "other builds on the node used memory too" in progress["d-3"][-1].error
    await wait_until_steps_exit(builder)


@module_event_loop
async def test_abandoned_build_is_cancelled_and_cleaned_up(
    fresh_builder: ImageBuilder, tmp_path: Path
) -> None:
    request = await make_build_request(
        fresh_builder,
        tmp_path / "app",
        {"Dockerfile": "FROM images.mill/base:v1\nRUN busybox sleep 100000\n"},
        ImageBuildSpec(),
    )
    async with aclosing(fresh_builder.run_build(request)) as steps:
        async for step in steps:
            if any("sleep" in line for line in step.lines):
                break
    await wait_until_steps_exit(fresh_builder)
    await fresh_builder.close()
    assert _loop_devices(tmp_path / "builds" / "buildkit") == ""
    assert not namespace.is_namespace(
        namespace.namespace_path(f"{fresh_builder.layout.node_netns}-build")
    )


async def test_sandbox_exits_when_parent_process_is_killed(tmp_path: Path, tag: str) -> None:
    """The parent is killed without any cleanup, like a node in a power cut."""
    child = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tests.executor.builds.build_alone",
        str(tmp_path),
        tag,
        cwd=ROOT,
        stdout=asyncio.subprocess.PIPE,
    )
    assert child.stdout is not None
    try:
        async with asyncio.timeout(60):
            while b"serves" not in await child.stdout.readline():
                pass
        pids = pids_in_cgroup(f"/mill-{tag}/build-1")
        assert pids
        assert _loop_devices(tmp_path / "buildkit")
    finally:
        child.kill()
        await child.wait()
    async with asyncio.timeout(60):
        while _loop_devices(tmp_path / "buildkit") or any(
            Path(f"/proc/{pid}").exists() for pid in pids
        ):
            await asyncio.sleep(0.05)
    namespace.remove_namespace(namespace.namespace_path(f"mill-{tag}-n1-build"))


def _loop_devices(disk: Path) -> str:
    return subprocess.run(
        ["losetup", "-j", str(disk)], capture_output=True, text=True, check=True
    ).stdout


async def test_build_cannot_reach_nodes_containers_or_link_local_addresses(tag: str) -> None:
    """All addresses belong to a namespace that this test creates next to the build's."""
    neighbor_netns = f"mill-{tag}-beside"
    addresses = {
        "node": "198.51.100.7",
        "link-local": "169.254.77.7",
        "container": "10.77.9.9",
        "free": "203.0.113.7",
    }
    namespace.create_namespace(neighbor_netns)
    try:
        layout = NodeNetworkLayout(tag, "node-1", 1)
        async with isolated_build_network(layout) as path:
            await apply_build_firewall(layout, [addresses["node"]])
            await run_ip_commands(
                neighbor_netns,
                "link set lo up",
                f"link add there type veth peer name near netns {path.name}",
                "link set there up",
                *(f"addr add {address}/32 dev there" for address in addresses.values()),
                "route add 192.0.2.1/32 dev there",
            )
            await run_ip_commands(
                path.name,
                "link set near up",
                "addr add 192.0.2.1/32 dev near",
                *(
                    f"route add {address}/32 dev near src 192.0.2.1"
                    for address in addresses.values()
                ),
            )
            with namespace.create_socket_in_namespace(
                str(namespace.namespace_path(neighbor_netns)), socket.AF_INET, socket.SOCK_STREAM
            ) as server:
                server.bind(("0.0.0.0", 4400))
                server.listen()
                reached = {
                    kind for kind, address in addresses.items() if _can_connect(path, address)
                }
            assert reached == {"free"}
            assert LINK_LOCAL.startswith("169.254.")
    finally:
        namespace.remove_namespace(namespace.namespace_path(neighbor_netns))


def _can_connect(path: Path, address: str) -> bool:
    with namespace.create_socket_in_namespace(
        str(path), socket.AF_INET, socket.SOCK_STREAM
    ) as client:
        client.settimeout(5)
        try:
            client.connect((address, 4400))
        except OSError:
            return False
        return True


def test_build_cgroup_limits_memory_and_processes(tag: str) -> None:
    cgroup_dirs = {
        next(ancestor for ancestor in entry.parents if ancestor.name == "build-1")
        for entry in BuildCgroup(f"/mill-{tag}/build-1").ensure_exists()
    }
    limits = {
        name: int((directory / name).read_text())
        for directory in cgroup_dirs
        for name in ("memory.limit_in_bytes", "memory.max", "pids.max")
        if (directory / name).exists()
    }
    assert len(limits) == 2
    assert 0 < limits.pop("pids.max") <= MAX_PROCESSES
    assert 0 < limits.popitem()[1] <= MAX_MEMORY_BYTES


@module_event_loop
async def test_stage_named_after_its_base_image_is_built(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    """Only Docker Hub has names that a stage can share, so its image is served by the cluster."""
    digest = await builder.known_images.resolve_tag_to_digest("images.mill/base:v1", None)
    (tmp_path / "Dockerfile").write_text(
        "FROM nginx AS nginx\nRUN echo stage >/made\n"
        "FROM images.mill/base:v1\nCOPY --from=nginx /made /\nRUN echo from $(cat /made)\n"
    )
    context = LocalBuildContext(tmp_path, ["Dockerfile"])
    packed = io.BytesIO(b"".join(context.stream_chunks()))
    spec = ImageBuildSpec(content=context.content_hash)
    builder.directory.mkdir(exist_ok=True)
    client, output = builder.images.store.client, list[str]()

    async with (
        builder.sandbox.acquire_for_build(()) as address,
        client.hold_gc_lease("test") as lease,
        BaseImageResolver(
            client,
            lease,
            builder.known_images,
            builder.images.image_source_from_other_nodes,
            None,
            output.append,
        ) as bases,
    ):
        await bases.resolve("images.mill/base:v1")
        bases.digests_by_reference["docker.io/library/nginx:latest"] = digest
        with (tmp_path / "spool").open("w+b") as spool:
            received = ReceivedContext(packed, spool, spec, KeptCopy())
            job = BuildJob(received, spec, {}, {}, bases, client, lease)
            await run_build(address, job, output.append)
            assert await describe_reads(job, BuildInputs())
            assert not await describe_reads(job, BuildInputs(downloads=True))
    assert "from stage" in output


@module_event_loop
async def test_base_image_pinned_by_digest_is_built(builder: ImageBuilder, tmp_path: Path) -> None:
    digest = await builder.known_images.resolve_tag_to_digest("images.mill/base:v1", None)
    step, output = await build_dockerfile(
        builder,
        tmp_path / "app",
        f"FROM images.mill/base@{digest} AS a\nFROM images.mill/base:v1@{digest}\n"
        "COPY --from=a /arch /pinned\n",
    )
    assert step.digest, f"{step.error}\n{output}"


@pytest.mark.parametrize(
    ("limited_path", "headers"),
    [("/manifests/", {}), ("/manifests/", {"Retry-After": "60"}), ("/blobs/", {})],
)
@module_event_loop
async def test_rate_limited_base_image_is_pulled_with_registry_auth(
    builder: ImageBuilder, tmp_path: Path, limited_path: str, headers: dict[str, str]
) -> None:
    served = build_image([build_layer([LayerFile("unique", os.urandom(8))])], {}, HOST_ARCH)
    with rate_limited_registry(served, limited_path, headers) as host:
        request = await make_build_request(
            builder,
            tmp_path / "app",
            {"Dockerfile": f"FROM {host}/app:v1\nCOPY Dockerfile /\n"},
            ImageBuildSpec(),
        )
        nonce = b"n" * 12
        auth = EncryptedSecret(
            "reg", nonce, encrypt_secret_value(KEY, nonce, "reg", f"{USER}:{PASSWORD}")
        )
        steps = [step async for step in builder.run_build(replace(request, auth=auth))]
    assert steps[-1].digest, steps[-1].error
    assert steps[-1].asked == (host,)


@module_event_loop
async def test_brief_429_for_a_base_image_is_waited_out(builder, tmp_path):
    served = build_image([build_layer([LayerFile("unique", os.urandom(8))])], {}, HOST_ARCH)
    with serve_fake_registry() as registry:
        registry.add_image("v1", served)
        for path in ("/manifests/v1", *(f"/blobs/{digest}" for digest in served.blobs)):
            registry.statuses[path] = [429]
        dockerfile = f"FROM {registry.host}/web:v1\nCOPY Dockerfile /\n"
        step, _ = await build_dockerfile(builder, tmp_path / "app", dockerfile)
    assert step.digest, step.error
    assert not any(registry.statuses.values())


@pytest.mark.soak
@module_event_loop
async def test_unused_layer_expires_and_a_used_one_stays(fresh_builder, tmp_path, monkeypatch):
    monkeypatch.setattr(sandbox, "CACHE_EXPIRY_DAYS", 30 / 86_400)
    dependencies = "FROM images.mill/base:v1\nRUN echo dependencies >/deps\n"
    unused = f"{dependencies}RUN busybox head -c 60000000 /dev/zero >/old && busybox sync /old\n"
    await build_dockerfile(fresh_builder, tmp_path / "old", unused)
    disk = fresh_builder.sandbox.disk
    bytes_before = disk.used_bytes

    async def build_and_check_disk():
        has_shrunk = disk.used_bytes < bytes_before - 30_000_000
        step, output = await build_dockerfile(
            fresh_builder, tmp_path / "app", f"{dependencies}COPY line /", line=os.urandom(8).hex()
        )
        assert step.digest, step.error
        assert ">/deps (cached)" in output
        return has_shrunk

    await wait_until(build_and_check_disk, timeout_s=240)
    _, output = await build_dockerfile(fresh_builder, tmp_path / "old", unused)
    assert "sync /old\n" in f"{output}\n"


@pytest.mark.soak
@module_event_loop
async def test_space_that_an_older_version_freed_returns_to_the_host(fresh_builder, tmp_path):
    disk = fresh_builder.sandbox.disk
    disk.file.parent.mkdir(exist_ok=True)
    await disk.ensure_exists()
    (tmp_path / "layer").write_bytes(b"x" * 60_000_000)
    for request in (f"write {tmp_path}/layer layer", "rm layer"):
        subprocess.run(["debugfs", "-w", "-R", request, disk.file], check=True, capture_output=True)
    assert disk.used_bytes > 60_000_000
    with disk.file.open("rb") as same_disk:
        await fresh_builder.sandbox.ensure_started()
        await wait_until(lambda: os.fstat(same_disk.fileno()).st_blocks * 512 < 30_000_000)


@module_event_loop
async def test_base_images_come_from_a_mirror_or_else_from_the_registry(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    """The first mirror asks for the registry's own login, and the second has only one image."""
    public, private = (
        build_image([build_layer([LayerFile(name, name.encode())])], {})
        for name in ("public", "private")
    )
    login = f"{USER}:{PASSWORD}"
    with (
        local_registry(tmp_path / "registry", password=True) as url,
        local_registry(tmp_path / "mirror") as mirror,
        serve_fake_registry(auth="basic", login=login) as locked,
    ):
        host = url.removeprefix("http://")
        push_image(mirror, "hub/public", "v1", public)
        push_image(url, "private", "v1", private, (USER, PASSWORD))
        mirrors = (locked.url, f"{mirror}/hub")
        await builder.images.ledger.propose_command(SetRegistryMirrors(host, mirrors))
        dockerfile = (
            f"FROM {host}/public:v1 AS a\nFROM {host}/private:v1\nCOPY --from=a /public /\n"
        )
        request = await make_build_request(
            builder, tmp_path / "app", {"Dockerfile": dockerfile}, ImageBuildSpec()
        )
        nonce = b"n" * 12
        auth = EncryptedSecret("reg", nonce, encrypt_secret_value(KEY, nonce, "reg", login))
        steps = [step async for step in builder.run_build(replace(request, auth=auth))]
    assert steps[-1].digest, steps[-1].error
    assert f"the mirror {mirror}/hub failed: not found" in str([step.lines for step in steps])
    assert set(locked.authorizations) == {""}


@module_event_loop
@pytest.mark.parametrize("fault", ["none", "missing", "wrong layer", "login", "rate limit"])
async def test_image_is_pulled_from_a_mirror_or_else_from_the_registry(
    cluster: ImageCluster, fault: str
) -> None:
    images, notices = cluster.image_nodes["node-1"].images, list[str]()
    layer = build_layer([LayerFile("fault", fault.encode())])
    image = build_image([layer], {})
    with serve_fake_registry(auth="basic") as registry, serve_fake_registry() as mirror:
        registry.add_image("v1", image)
        if fault != "missing":
            mirror.add_image("v1", image)
        if fault == "wrong layer":
            mirror.tampered = {digest for digest, body in image.blobs.items() if body == layer[0]}
        mirror.auth = "basic" if fault == "login" else "none"
        mirror.retry_after = ["60"] if fault == "rate limit" else []
        await images.ledger.propose_command(SetRegistryMirrors(registry.host, (mirror.url,)))

        pulled = await images.ensure_pulled(
            f"{registry.host}/web:v1", image.digest, registry.login, lambda *_: None, notices.append
        )

    assert (pulled.digest, pulled.cached) == (image.digest, False)
    assert bool(registry.log) == bool(notices) == (fault != "none")
    assert set(mirror.authorizations) == {""}


@module_event_loop
async def test_step_uses_mills_name_server_which_knows_no_service(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    _, output = await build_dockerfile(
        builder,
        tmp_path / "app",
        "FROM images.mill/base:v1\nRUN busybox nslookup -type=soa mill.\n",
    )
    assert "hostmaster.mill" in output


@module_event_loop
async def test_step_that_cannot_connect_explains_the_proxy_on_the_node(
    builder: ImageBuilder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("https_proxy", "http://user:hunter2@127.0.0.1:3128")
    step, _ = await build_dockerfile(
        builder, tmp_path / "app", "FROM images.mill/base:v1\nRUN busybox nc 127.0.0.1 3128\n"
    )
    assert "builds cannot reach the proxy 127.0.0.1" in step.error
    assert "hunter2" not in step.error


@module_event_loop
async def test_dockerfile_outside_the_context_is_built_and_not_copied(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "only").write_text("")
    (tmp_path / "web.Dockerfile").write_text(
        "FROM images.mill/base:v1\nCOPY . /all\nRUN echo has $(ls -A /all)\n"
    )
    context = LocalBuildContext(tmp_path / "app", ["../web.Dockerfile"])
    build = ImageBuildSpec(content=context.content_hash, dockerfile="../web.Dockerfile")
    steps = [
        step
        async for step in builder.run_build(
            BuildImageRequest(
                term=1,
                deploy="d-1",
                service="web",
                image=built_image_name(build),
                build=build,
                folder=b"".join(context.stream_chunks()),
            )
        )
    ]
    assert "has only" in [line for step in steps for line in step.lines], steps


@module_event_loop
async def test_no_cache_repeats_steps_and_inputs_are_reported(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    request = await make_build_request(
        builder,
        tmp_path / "app",
        {
            "Dockerfile": "FROM images.mill/base:v1\nARG SOURCE_COMMIT\n"
            "RUN cat /proc/sys/kernel/random/uuid >/id\n"
        },
        ImageBuildSpec(),
    )
    results = [
        [step async for step in builder.run_build(replace(request, no_cache_reason=reason))][-1]
        for reason in ("", "", "a test", "")
    ]
    assert results[0].digest == results[1].digest != results[2].digest == results[3].digest
    base_digest = await builder.known_images.resolve_tag_to_digest("images.mill/base:v1", None)
    assert results[0].inputs == BuildInputs(
        bases=(BaseImage("images.mill/base:v1", base_digest),), commit="c0ffee"
    )


@module_event_loop
@pytest.mark.parametrize(
    "steps",
    [
        "RUN {random}",
        "ARG SOURCE_DATE_EPOCH=1\nRUN --network=none {random}",
        "RUN <<END\n{random}\nEND\nFROM images.mill/base:v1\nCOPY --link --from=0 /id /",
        "FROM images.mill/base:v1 AS first\nRUN --mount=type=cache,target=/cache {random}\n"
        "FROM images.mill/base:v1\nRUN --mount=from=first,target=/first cat /first/id >/id",
    ],
)
async def test_builds_share_a_cached_step_only_with_the_same_cache_cutoff_and_secrets(
    builder: ImageBuilder, tmp_path: Path, steps: str
) -> None:
    """Under the cache cutoff 0, a change of the secrets does not prevent the sharing."""
    steps = steps.format(random="cat /proc/sys/kernel/random/uuid >/id")
    dockerfile = f"FROM images.mill/base:v1\n{steps}\nCOPY line /\nRUN echo id $(cat /id)\n"
    numbers = itertools.count()

    async def push(cutoff_ms: int, **changes: object) -> str:
        """Build a new commit, and return the output of the random step that it has used."""
        directory = tmp_path / str(next(numbers))
        files = {"Dockerfile": dockerfile, "line": str(directory)}
        request = await make_build_request(builder, directory, files, ImageBuildSpec())
        request = replace(request, cache_cutoff_ms=cutoff_ms, **changes)
        progress = [step async for step in builder.run_build(request)]
        assert progress[-1].digest, progress[-1].error
        (line,) = (text for step in progress for text in step.lines if text.startswith("id "))
        return line

    old = await push(0)
    rebuilt = await push(20, no_cache_reason="a rebuild")
    assert old != rebuilt == await push(20)
    assert await push(30, no_cache_reason="a rebuild that fails") != rebuilt == await push(20)
    nonce = os.urandom(12)
    secrets = (EncryptedSecret("key", nonce, encrypt_secret_value(KEY, nonce, "key", "value")),)
    assert await push(20, secrets=secrets) not in (old, rebuilt)
    assert await push(0, secrets=secrets) == old


@module_event_loop
async def test_unused_files_take_no_build_disk_and_steps_stay_cached(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    def measure_used_bytes() -> int:
        for pid in pids_in_cgroup(builder.sandbox.cgroup):
            with suppress(OSError):
                disk = os.statvfs(f"/proc/{pid}/root/build/mnt")
                return (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        raise AssertionError("BuildKit is not running")

    dockerfile = "FROM images.mill/base:v1\nCOPY kept /\nRUN cat /kept\n"
    await build_dockerfile(builder, tmp_path, dockerfile, kept="same")
    limit = measure_used_bytes() + (4 << 20)
    for letter in "ab":
        step, output = await build_dockerfile(
            builder, tmp_path, dockerfile, unused=letter * (8 << 20)
        )
        assert (step.error, "RUN cat /kept (cached)" in output) == ("", True), output
        assert measure_used_bytes() < limit


@pytest.mark.parametrize("source", ["ä ö+/a", "*/a", "ä ö+/[a]", "link/a", "/other/../link"])
@module_event_loop
async def test_copy_of_some_paths_finds_them_through_wildcards_and_links(
    builder: ImageBuilder, tmp_path: Path, source: str
) -> None:
    """The Dockerfile is behind links as well."""
    for name in ("ä ö+", "other"):
        (tmp_path / name).mkdir()
    (tmp_path / "link").symlink_to("ä ö+")
    (tmp_path / "Dockerfile").symlink_to("docker/file")
    (tmp_path / "docker").symlink_to("other")
    dockerfile = f'FROM images.mill/base:v1\nCOPY ["{source}", "/out/"]\nRUN cat /out/a\n'
    step, output = await build_dockerfile(builder, tmp_path, dockerfile, **{"ä ö+/a": source})
    assert output.endswith(f"\n{source}"), step.error


@module_event_loop
async def test_secret_with_a_nul_is_readable_as_a_file_and_in_no_error(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    dockerfile = (
        "FROM images.mill/base:v1\nRUN --mount=type=secret,id=npm test -s /run/secrets/npm\n"
        "RUN --mount=type=secret,id=npm,env=TOKEN echo\n"
    )
    build = ImageBuildSpec(secrets=("npm",))
    failed, output = await build_dockerfile(builder, tmp_path / "a", dockerfile, build, "nobody\0x")
    assert "env=TOKEN" in failed.error
    assert "nobody" not in failed.error + output


@pytest.mark.parametrize(
    ("trigger", "step", "sources"),
    [
        ("", "ENV A=1", ()),
        ("", "COPY a* /\nRUN --mount=type=cache,target=/cache echo", ("a*",)),
        ("", "RUN --mount=source=a,target=/a echo", ("a",)),
        ("", "RUN --mount=target=/all echo", (".",)),
        ("COPY a /", "COPY b /", ("a", "b")),
        ("", "ARG SOURCE_COMMIT", None),
        ("ARG SOURCE_COMMIT", "COPY a /", None),
    ],
)
@module_event_loop
async def test_build_reports_its_sources_even_if_cached_unless_it_may_use_the_commit(
    cluster: ImageCluster,
    builder: ImageBuilder,
    tmp_path: Path,
    trigger: str,
    step: str,
    sources: tuple[str, ...] | None,
) -> None:
    layer = build_layer([LayerFile("bin/sh", find_busybox().read_bytes(), mode=0o755)])
    base = build_image([layer], {"OnBuild": [trigger] if trigger else None})
    (await push_as_docker(cluster.registry_client(), "triggers", "v1", base)).raise_for_status()
    dockerfile = f"FROM images.mill/triggers:v1\n{step}\n"
    for _ in range(2):
        result, _ = await build_dockerfile(builder, tmp_path, dockerfile, a="a", b="b")
        assert result.digest, result.error
        assert (result.reads and result.reads.sources) == sources


# -- the files that a builder keeps ----------------------------------------------------------------

COPY_ALL = "FROM scratch\nCOPY . /\n"


class Stack:
    """Builds a directory as the leader does: without the kept files, or with all on request."""

    def __init__(self, builder: ImageBuilder, directory: Path, dockerfile: str = COPY_ALL) -> None:
        self.builder = builder
        self.directory = directory
        self.marker = os.urandom(8).hex()
        directory.mkdir(exist_ok=True)
        self.write(Dockerfile=dockerfile, same=self.marker, line="0")

    def write(self, **files: str) -> None:
        for name, text in files.items():
            (self.directory / name).write_text(text)

    async def make_request(self) -> BuildImageRequest:
        known = await self.builder.list_kept_files(KeptFilesRequest(self.marker, "web"))
        context = LocalBuildContext(self.directory, ["Dockerfile"])
        spec = ImageBuildSpec(content=context.content_hash)
        return BuildImageRequest(
            term=1,
            deploy=os.urandom(4).hex(),
            service="web",
            image=built_image_name(spec),
            build=spec,
            stack=self.marker,
            folder=b"".join(context.stream_chunks(known)),
            changes="inline" if known else "",
        )

    async def build(self, request: BuildImageRequest | None = None) -> str:
        """Build and check the image. Return which files were sent: changed, all or all again."""
        request = request or await self.make_request()
        sent = "changed" if request.changes else "all"
        async for step in self.builder.run_build(request):
            if step.needs_all_files and sent != "all again":
                sent = "all again"
                await make_build_request(self.builder, self.directory, {}, ImageBuildSpec())
        assert step.digest, step.error
        store = self.builder.images.store
        manifest = await store.get_manifest(step.digest)
        layer = parse_image_or_artifact_manifest(manifest.body).layers[-1]
        image = list_archives([await read_blob(store.client, layer.digest)])
        assert {name: file.data for name, file in image.items() if file.kind == "file"} == {
            str(path.relative_to(self.directory)): path.read_bytes()
            for path in self.directory.rglob("*")
            if path.is_file()
        }
        return sent

    def find_kept_file(self) -> Path:
        """Return BuildKit's oldest copy of the file `same`, which is the one that it received."""
        for pid in pids_in_cgroup(self.builder.sandbox.cgroup):
            copies = Path(f"/proc/{pid}/root/build/mnt/buildkit").glob("*/snapshots/*/*/fs/same")
            if own := [path for path in copies if path.read_text() == self.marker]:
                return min(own, key=lambda path: int(path.parts[-3]))
        raise AssertionError("BuildKit has no copy")


@module_event_loop
async def test_only_changed_files_are_sent_also_after_buildkit_restarts(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    stack = Stack(builder, tmp_path)
    stack.write(large=os.urandom(100_000).hex(), old="x", kind="file")
    assert await stack.build() == "all"
    stack.write(line="1")
    assert len((await stack.make_request()).folder) < 1_000
    assert await stack.build() == "changed"
    await builder.sandbox.close()
    (tmp_path / "kind").unlink()
    (tmp_path / "kind").mkdir()
    (tmp_path / "old").rename(tmp_path / "kind" / "né")
    stack.write(line="0")
    assert await stack.build() == "changed"
    (tmp_path / "large").unlink()
    assert await stack.build() == "changed"


async def damage_listings(stack: Stack) -> None:
    for path in (stack.builder.directory / "listings").iterdir():
        path.write_bytes(path.read_bytes().replace(b"same", b"sane"))


async def edit_kept_file(stack: Stack) -> None:
    stack.find_kept_file().write_text("x" * len(stack.marker))


async def remove_kept_files(stack: Stack) -> None:
    stack.find_kept_file().unlink()


async def build_other_commit(stack: Stack) -> None:
    stack.write(same="other")
    await stack.build()
    stack.write(same=stack.marker)


@pytest.mark.parametrize(
    "disturb", [damage_listings, edit_kept_file, remove_kept_files, build_other_commit]
)
@module_event_loop
async def test_kept_files_that_changed_before_the_build_are_sent_again(
    builder: ImageBuilder, tmp_path: Path, disturb: Callable[[Stack], Awaitable[None]]
) -> None:
    stack = Stack(builder, tmp_path)
    await stack.build()
    stack.write(line="1")
    request = await stack.make_request()
    await disturb(stack)
    assert await stack.build(request) == "all again"
    stack.write(line="2")
    assert await stack.build() == "changed"


@pytest.mark.soak
@module_event_loop
async def test_files_are_sent_again_if_the_build_disk_is_corrupt_or_deleted(
    fresh_builder: ImageBuilder, tmp_path: Path
) -> None:
    stack = Stack(fresh_builder, tmp_path / "app")
    await stack.build()
    await fresh_builder.sandbox.close()
    with fresh_builder.sandbox.disk.file.open("r+b") as disk:
        disk.write(bytes(1 << 20))
    stack.write(line="1")
    assert await stack.build() == "all again"
    assert await fresh_builder.delete_build_cache()
    assert not list(fresh_builder.directory.glob("listings/*"))


@module_event_loop
async def test_overlapping_and_cancelled_builds_share_no_files(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    stack = Stack(builder, tmp_path)
    await stack.build()
    stack.write(line="2")
    overlapping = await stack.make_request()
    waits = "FROM images.mill/base:v1\nCOPY . /\nRUN busybox sleep 300000\n"
    stack.write(line="1", Dockerfile=waits)
    async with aclosing(builder.run_build(await stack.make_request())) as steps:
        while not any("sleep" in line for line in (await anext(steps)).lines):
            pass
        stack.write(line="2", Dockerfile=COPY_ALL)
        assert await stack.build(overlapping) == "all again"
    stack.write(line="1")
    assert await stack.build() == "changed"


@module_event_loop
async def test_kept_files_serve_no_other_stack_and_no_upload(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    """The requests name the kept files correctly, but do not have their contents."""
    stack = Stack(builder, tmp_path)
    await stack.build()
    stack.write(line="1")
    request = await stack.make_request()
    for other in (replace(request, stack="preview"), replace(request, service="api")):
        async with aclosing(builder.run_build(other)) as steps:
            assert (await anext(steps)).needs_all_files
    upload = [step async for step in builder.run_build(replace(request, changes=""))]
    assert "does not match its digest" in upload[-1].error
    assert await stack.build(request) == "changed"


@module_event_loop
async def test_files_are_sent_again_without_the_cache_but_not_after_another_stacks_cache_mount(
    builder: ImageBuilder, tmp_path: Path
) -> None:
    dockerfile = (
        "FROM images.mill/base:v1\n"
        "RUN --mount=target=/src --mount=type=cache,target=/made cat /src/line\nCOPY . /\n"
    )
    production = Stack(builder, tmp_path / "production", dockerfile)
    await production.build()
    first_ns = production.find_kept_file().stat().st_mtime_ns
    await Stack(builder, tmp_path / "preview", dockerfile).build()
    production.write(line="1")
    assert await production.build() == "changed"
    assert production.find_kept_file().stat().st_mtime_ns == first_ns
    assert not os.listxattr(production.find_kept_file())
    request = replace(await production.make_request(), no_cache_reason="a test")
    assert await production.build(request) == "all again"


# -- cache mounts ----------------------------------------------------------------------------------

MAKEFILE = "out/page: out/core.o out/web.o\n\tcat $^ > $@\nout/%.o: %\n\tcat $< > $@\n"
MAKE_DOCKERFILE = """\
# syntax=docker/dockerfile:1
FROM images.mill/make:v1
WORKDIR /app
COPY Makefile core ./
COPY web .
ARG THEN=true
RUN --mount=type=cache,target=/app/out{options} make && echo "page: $(cat out/page)" && $THEN
"""


class MakeProject:
    """Compiles two files with GNU make, which keeps its results in a cache mount."""

    def __init__(self, builder: ImageBuilder, directory: Path) -> None:
        self.builder = builder
        self.directory = directory
        self.dockerfile = MAKE_DOCKERFILE.format(options="")
        self.lines: list[str] = []

    async def build(self, stack: str, code: str, service: str = "web", **args: str) -> str:
        """Build `code`, which has one character for each file, and return the compiled page."""
        project = self.directory.name
        makefile = f"{MAKEFILE}# {project}\n"
        request = await make_build_request(
            self.builder,
            self.directory,
            {"Dockerfile": self.dockerfile, "Makefile": makefile, "core": code[0], "web": code[1]},
            ImageBuildSpec(args=tuple(BuildArg(*arg) for arg in args.items())),
        )
        request = replace(
            request,
            deploy=os.urandom(4).hex(),
            stack=stack and f"{stack} {project}",
            service=f"{service}-{project}",
            commit=stack and request.commit,
        )
        lines = self.lines = []
        async for step in self.builder.run_build(request):
            lines += step.lines
        assert step.digest, (step.error, lines)
        return "".join(line.removeprefix("page: ") for line in lines if line.startswith("page: "))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def make_image(cluster: ImageCluster) -> None:
    make = Path("/usr/bin/make")
    paths = {str(path): path for path in (make, *list_libraries(make))}
    paths |= {"/bin/sh": find_busybox()}
    files = [LayerFile(name[1:], path.read_bytes(), mode=0o755) for name, path in paths.items()]
    image = build_image([build_layer(files)], {"Env": ["PATH=/bin:/usr/bin"]})
    (await push_as_docker(cluster.registry_client(), "make", "v1", image)).raise_for_status()


@pytest.fixture
def project(builder: ImageBuilder, make_image: None, tmp_path: Path) -> MakeProject:
    return MakeProject(builder, tmp_path)


@pytest.mark.parametrize(
    "options",
    [
        ",id=../../out,sharing=locked",
        *(
            pytest.param(options, marks=pytest.mark.soak)
            for options in ("", ",id=out", ",sharing=private", "/../../../app/out")
        ),
    ],
)
@module_event_loop
async def test_production_gets_its_own_code_during_and_after_other_builds(
    project: MakeProject, options: str
) -> None:
    project.dockerfile = MAKE_DOCKERFILE.format(options=options)
    assert await project.build("prod", "a1") == "a1"
    preview = asyncio.create_task(project.build("preview", "b1", THEN="sleep 300000"))
    try:
        await wait_until(lambda: "page: b1" in project.lines, "the preview has compiled")
        assert await project.build("", "c1") == "c1"
        assert await project.build("prod", "a2") == "a2"
        assert "cat core > out/core.o" not in project.lines
    finally:
        preview.cancel()
        await asyncio.wait({preview})


@module_event_loop
async def test_production_compiles_a_change_that_staging_copied_earlier_and_its_revert(
    project: MakeProject,
) -> None:
    """Staging's cached `COPY` has a file that is older than production's last results."""
    assert await project.build("staging", "b1") == "b1"
    assert await project.build("prod", "a1") == "a1"
    assert await project.build("prod", "b2") == "b2"
    assert await project.build("prod", "a3") == "a3"


@module_event_loop
async def test_upload_gets_no_code_of_a_discarded_upload_or_of_another_service(
    project: MakeProject,
) -> None:
    assert await project.build("", "a1") == "a1"
    assert await project.build("", "b1") == "b1"
    assert await project.build("", "a2") == "a2"
    assert await project.build("", "c2", service="api") == "c2"
    await project.builder.sandbox.close()
    assert await project.build("", "a3") == "a3"
    assert any(line.endswith("COPY Makefile core ./ (cached)") for line in project.lines)
    assert "cat core > out/core.o" not in project.lines


@module_event_loop
async def test_namespace_argument_divides_a_stacks_mounts_and_selects_no_others(
    project: MakeProject,
) -> None:
    project.dockerfile = (
        "FROM images.mill/make:v1\nARG BUILDKIT_CACHE_MOUNT_NS=shared\nCOPY core .\n"
        "RUN --mount=type=cache,target=/out cat core >>/out/all && echo page: $(cat /out/all) "
        "$BUILDKIT_CACHE_MOUNT_NS\n"
    )
    _, namespace_name = (await project.build("prod", "a1")).split()
    for stack in ("preview", "prod"):
        page = await project.build(stack, "b1", BUILDKIT_CACHE_MOUNT_NS=namespace_name)
        assert page.startswith("b ")
    assert (await project.build("prod", "c1")).startswith("ac ")


@module_event_loop
async def test_only_a_build_that_outgrows_the_cache_by_itself_warns(
    fresh_builder: ImageBuilder, tmp_path: Path
) -> None:
    async def build(*sizes_mib: int) -> str:
        steps = (f"RUN busybox dd if=/dev/zero of=/{n} bs=1M count={n}\n" for n in sizes_mib)
        dockerfile = "FROM images.mill/base:v1\n" + "".join(steps)
        step, output = await build_dockerfile(fresh_builder, tmp_path / "app", dockerfile)
        assert step.digest, (step.error, output)
        return step.warning

    assert await build(95) == ""
    assert "but the build cache on node-1 keeps only " in await build(95, 94)
    await fresh_builder.delete_build_cache()
    assert await build(95) == await build(94) == ""


@module_event_loop
@pytest.mark.parametrize("succeeds", [True, False])
async def test_build_waits_while_buildkit_is_compiled(
    builder: ImageBuilder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, succeeds: bool
) -> None:
    program = sandbox.find_buildkitd() or ""
    (tmp_path / "bin").mkdir()
    (tmp_path / "app").mkdir()
    files = {"Dockerfile": "FROM scratch\nCOPY Dockerfile /\n"}
    request = await make_build_request(builder, tmp_path / "app", files, ImageBuildSpec(), "")
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    reasons = set()
    with ExitStack() as installation:
        installation.enter_context(announce_installation())
        async for step in builder.run_build(request):
            if step.wait_reason and not reasons:
                reasons.add(step.wait_reason)
                if succeeds:
                    (tmp_path / "bin/buildkitd").symlink_to(program)
                installation.close()
    assert reasons == {"waiting until BuildKit is compiled on node-1"}
    assert (bool(step.digest), "mill buildkit install" in step.error) == (succeeds, not succeeds)

"""Tests of `mill dev` as a real process: its output, its cluster and its shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from asyncio.subprocess import PIPE, STDOUT
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import pytest

from reconciler.dev.cluster import NODE_WARNING_RE, STARTUP_WARNING_RE
from reconciler.node.config import resource_name_tag_for_data_dir
from tests.cli.conftest import CliRunner
from tests.end_to_end.conftest import container_skip_reason, eventually, free_base_port, registry
from tests.images.build import push_image, shell_image

__all__ = ["registry"]

MILL_COMMAND = (sys.executable, "-P", "-m", "reconciler.cli.main")
START_TIMEOUT_S = 90.0
SERVICE_TEMPLATE = """service "{name}" {{
  image  = "{registry}/web:{tag}"
  port   = 3000
  cpu    = 0.1
  memory = "64M"
  env {{ TOLD = "${{secret(word)}}" }}
  health {{ path = "/health"; interval = "1s"; deadline = "{deadline}" }}
}}
"""


@dataclass
class DevProcess:
    """A running `mill dev` process and its output so far."""

    process: asyncio.subprocess.Process
    output_lines: list[str] = field(default_factory=list)

    async def collect_output(self) -> None:
        assert self.process.stdout is not None
        while line := await self.process.stdout.readline():
            self.output_lines.append(line.decode().rstrip("\n"))

    def has_line(self, start: str) -> bool:
        return any(line.startswith(start) for line in self.output_lines)


@contextlib.asynccontextmanager
async def running_dev(mill: CliRunner, *arguments: str) -> AsyncIterator[DevProcess]:
    process = await asyncio.create_subprocess_exec(
        *MILL_COMMAND,
        "dev",
        *arguments,
        cwd=mill.work_dir,
        stdout=PIPE,
        stderr=STDOUT,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )
    running = DevProcess(process)
    listener = asyncio.create_task(running.collect_output())
    try:
        yield running
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGINT)
            process.send_signal(signal.SIGTERM)  # the second signal kills the containers
        await process.wait()
        await listener
        await mill.run_async("dev", "--reset", "--data", "data")


def find_leftovers(data: Path) -> list[str]:
    """Return the processes, namespaces, links, mounts and files that remain of the cluster in
    `data`.
    """
    tag, leftovers = resource_name_tag_for_data_dir(data), []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):
                argv = (entry / "cmdline").read_bytes().decode(errors="replace")
                if f"{data}/" in argv or f"mill-{tag}" in argv:
                    leftovers.append(argv.replace("\0", " "))
    leftovers += [
        line
        for argv in (("netns",), ("-o", "link"))
        for line in subprocess.run(
            ("ip", *argv), check=True, capture_output=True, text=True
        ).stdout.splitlines()
        if tag in line
    ]
    mounts = Path("/proc/self/mounts").read_text().splitlines()
    leftovers += [line for line in mounts if f"{data}/" in line or tag in line]
    return leftovers + [str(path) for path in Path("/run").glob(f"mill-{tag}*")]


def commit_manifest(repo: Path, text: str, message: str) -> str:
    git = ("git", "-C", str(repo), "-c", "user.name=Ada", "-c", "user.email=ada@example.com")
    (repo / "app.mill").write_text(text)
    subprocess.run([*git, "add", "."], check=True)
    subprocess.run([*git, "commit", "-q", "-m", message], check=True)
    head = subprocess.run([*git, "rev-parse", "HEAD"], check=True, capture_output=True, text=True)
    return head.stdout[:7]


@pytest.fixture
def short_path_mill(offline: CliRunner) -> Iterator[CliRunner]:
    """Yield a CLI runner in a directory with a short path, because socket paths below it are
    limited in length.
    """
    with tempfile.TemporaryDirectory(prefix="mill-cli-") as directory:
        offline.work_dir = Path(directory)
        offline.monkeypatch.chdir(directory)
        yield offline
        offline.monkeypatch.undo()


@pytest.mark.slow
@pytest.mark.containers
async def test_single_node_dev_cluster_serves_deploys_and_leaves_nothing_behind(
    short_path_mill: CliRunner, registry: str
) -> None:
    offline = short_path_mill
    for module in ("dns", "queue"):  # a user's project may have files named like mill's libraries
        (offline.work_dir / f"{module}.py").write_text("raise SystemExit('imported by mill')\n")
    if shutil.which("git") is None:
        pytest.skip("needs git")
    repo, base = offline.work_dir / "repo", free_base_port()
    subprocess.run(["git", "init", "-q", "-b", "trunk", str(repo)], check=True)
    good = SERVICE_TEMPLATE.format(name="followed", registry=registry, tag="v1", deadline="30s")
    first = commit_manifest(repo, good.replace("secret(word)", "service.followed.address"), "one")
    data = offline.work_dir / "data"
    arguments = (
        "--nodes",
        "1",
        "--data",
        "data",
        "--base-port",
        str(base),
        "--cpu",
        "2",
        "--memory",
        "1G",
        "--repo",
        "repo",
        "--example",
    )
    async with running_dev(offline, *arguments) as dev:
        await eventually(
            lambda: dev.has_line("ready") or dev.process.returncode is not None, START_TIMEOUT_S
        )
        assert dev.has_line("ready "), dev.output_lines
        assert dev.has_line(
            f"  node-1  api http://127.0.0.1:{base}  "
            f"ingress http://127.0.0.1:{base + 4} https://127.0.0.1:{base + 5}  dns "
        )
        await eventually(
            lambda: dev.has_line(f"the example is available at http://127.0.0.1:{base + 4}/")
        )
        await _check_example_service(offline, f"http://127.0.0.1:{base + 4}/")
        await eventually(lambda: dev.has_line(f"{first} deployed"))
        await _check_common_commands(offline, registry)
        bad = commit_manifest(repo, 'service "followed" {}\n', "two")
        await eventually(lambda: dev.has_line(f"{bad} failing: app.mill:1:1: "))
        broken = commit_manifest(
            repo,
            good.replace("secret(word)", "service.followed.address")
            .replace("v1", "vbad")
            .replace("30s", "2s"),
            "three",
        )
        await eventually(lambda: dev.has_line(f"{broken} rolled back: followed-"))
        dev.process.send_signal(signal.SIGINT)
        assert await dev.process.wait() == 0
        assert dev.output_lines[-2] == "stopping the nodes and their containers..."
        assert dev.output_lines[-1].startswith("stopped; ")
        assert find_leftovers(data) == []
    assert not data.exists()
    assert (await offline.run_async("ps")).code == 3, "its context is forgotten with it"


@pytest.mark.slow
@pytest.mark.containers
async def test_ctrl_c_stops_containers_in_order_and_a_second_one_kills_them(
    short_path_mill: CliRunner, registry: str
) -> None:
    mill = short_path_mill
    push_image(f"http://{registry}", "box", "v1", shell_image())
    manifest = "".join(
        f"""service "{name}" {{
          image = "{registry}/box:v1"; user = "0"; cpu = 0.1; memory = "64M"; {settings}
          entrypoint = ["/bin/busybox", "sh", "-c"]
          command = ["trap '{handler}' TERM; while :; do busybox sleep 0.1; done"]
          stop_timeout = "1h"; disposable_paths = ["/data", "/new/one"]
          volume "stops" {{ path = "/out"; size = "1Gi"; shared = true }}
        }}\n"""
        for name, handler, settings in (
            ("web", "busybox sleep 1; echo web >> /out/order; exit", 'depends_on = ["db"]'),
            ("db", "echo db >> /out/order", ""),
        )
    )
    data = mill.work_dir / "data"

    def read_order() -> str:
        return "".join(path.read_text() for path in data.glob("node-1/volumes/**/order"))

    arguments = ("--nodes", "1", "--data", "data", "--base-port", str(free_base_port()))
    async with running_dev(mill, *arguments) as dev:
        await eventually(lambda: dev.has_line("ready"), START_TIMEOUT_S)
        result = await mill.run_async("deploy", str(mill.write("app.mill", manifest)))
        assert result.code == 0, result
        dev.process.send_signal(signal.SIGINT)
        await eventually(lambda: "db" in read_order())
        assert (read_order(), dev.process.returncode) == ("web\ndb\n", None)
        dev.process.send_signal(signal.SIGINT)
        assert await dev.process.wait() == 0
        assert find_leftovers(data) == []


async def _check_example_service(mill: CliRunner, address: str) -> None:
    """Check that the `--example` service responds and can be updated, rolled back and deleted."""

    async def fetch_page() -> str:
        async with httpx.AsyncClient(trust_env=False, verify=False) as client:
            return (await client.get(address)).text

    assert (await fetch_page()).startswith("hello from v1, example-")
    manifest = mill.work_dir / "example.mill"
    manifest.write_text(manifest.read_text().replace("example:v1", "example:v2"))
    assert (await mill.run_async("deploy", "example.mill")).code == 0
    assert (await fetch_page()).startswith("hello from v2, example-")
    assert (await mill.run_async("scale", "example=1")).code == 0
    assert (await mill.run_async("rollback", "example")).code == 0
    assert (await fetch_page()).startswith("hello from v1, example-")
    row = json.loads((await mill.run_async("services", "example", "--json")).out)
    assert row["replicas"] == {"desired": 1, "healthy": 1}
    assert (await mill.run_async("delete", "example")).lines[-2] == "  example: removed"


async def _check_common_commands(mill: CliRunner, registry: str) -> None:
    """Check the usual first commands, using the context that `mill dev` saved."""
    text = SERVICE_TEMPLATE.format(name="web", registry=registry, tag="v1", deadline="30s")
    mill.write("web.mill", text)
    rejected = await mill.run_async("deploy", "-f", "web.mill")
    assert (rejected.code, "word" in rejected.err) == (2, True)
    assert (await mill.run_async("secret", "set", "word", "-", stdin=b"hush\n")).code == 0
    deployed = await mill.run_async("deploy", "-f", "web.mill")
    assert (deployed.code, deployed.err) == (0, "")
    assert deployed.lines[:2] == ["  pulling images...", "  web: scheduled on node-1"]
    assert deployed.lines[2].startswith("  web: healthy (")
    assert deployed.lines[3].startswith("  deployed (")
    assert (await mill.run_async("deploy", "-f", "web.mill")).lines == ["  no changes"]
    rows = json.loads((await mill.run_async("ps", "--json")).out)["allocations"]
    assert {(row["service"], row["status"]) for row in rows} == {
        ("web", "healthy"),
        ("followed", "healthy"),
    }
    assert "web v1: serving on port 3000" in (await mill.run_async("logs", "web")).lines
    assert (await mill.run_async("secret", "get", "word")).out == "hush\n"
    status = await mill.run_async("status")
    assert (status.code, "led by node-1" in status.lines[0]) == (0, True)
    mill.write("broken.mill", text.replace(":v1", ":vbad").replace("30s", "2s"))
    broken = await mill.run_async("deploy", "-f", "broken.mill")
    assert broken.code == 1
    assert broken.lines[2].startswith("  web: failed: web-")
    assert "    web vbad: serving on port 3000" in broken.err.splitlines()
    assert broken.lines[-2] == "  rolling back..."
    assert broken.lines[-1].endswith("nothing changed")


@pytest.mark.containers
def test_dev_start_failure_prints_a_one_line_error(offline: CliRunner) -> None:
    if container_skip_reason():
        pytest.skip(container_skip_reason())
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        port = occupied.getsockname()[1]
        result = offline("dev", "--base-port", str(port))
        assert (result.code, result.err.splitlines()) == (
            6,
            [
                f"error: port {port} is in use: node-1 needs it as its API port",
                "hint: choose a different port range with --base-port",
            ],
        )
    assert offline("dev", "--repo", ".").err.splitlines() == [
        "error: . is not a git repository",
        "hint: create one with: git init",
    ]
    assert offline("dev", "--memory", "lots").code == 2
    offline.write("mine.txt", "precious")
    foreign = offline("dev", "--reset", "--data", ".")
    assert (foreign.code, foreign.err[:7]) == (1, "error: ")
    assert [path.name for path in Path().iterdir()] == ["mine.txt"]


def test_dev_kill_and_start_require_a_running_cluster(offline: CliRunner) -> None:
    for argv in (("dev", "kill", "node-1", "--data", "none"), ("dev", "start", "node-1")):
        result = offline(*argv)
        assert (result.code, result.err.splitlines()[1]) == (3, "hint: start it with: mill dev")


def test_dev_start_waits_only_for_warnings_that_resolve_on_their_own() -> None:
    """Otherwise a failing commit, or a service that was never healthy, would block it forever."""
    transient = [
        "node-2 is down since 2026-12-23T16:50:39Z",
        "the edge of node-1 does not take the x",
    ]
    service = "web: 1 of 2 replicas healthy"
    persistent = [
        "source app is failing since 2026-12-23T16:50:39Z: cannot be built",
        "web has drifted from source app",
        "task mails failed at 2026: exit code 1",
    ]
    assert [bool(NODE_WARNING_RE.match(text)) for text in (*transient, service, *persistent)] == [
        True,
        True,
    ] + 4 * [False]
    assert [
        bool(STARTUP_WARNING_RE.match(text)) for text in (*transient, service, *persistent)
    ] == 3 * [True] + 3 * [False]


@pytest.mark.containers
def test_dev_reset_reports_the_deletion_last(offline: CliRunner) -> None:
    Path("data/node-1/volumes/db").mkdir(parents=True)
    Path("data/node-1/volumes/db/rows").touch()
    result = offline("dev", "--reset", "--data", "data")
    assert result.lines[-1].startswith("deleted the cluster"), result


@pytest.mark.containers
def test_dev_reset_deletes_a_rescue_only_with_the_volumes(offline: CliRunner) -> None:
    upload = Path("data/node-1/rescues/web.1/data/a.pdf").absolute()
    upload.parent.mkdir(parents=True)
    upload.touch()
    assert offline("dev", "--reset", "--data", "data").lines == [
        f"kept rescue: {upload.parents[1]}",
        "to delete it too, run: mill dev --reset --volumes --data data",
        "deleted the cluster in data",
    ]
    assert upload.exists()
    assert offline("dev", "--reset", "--volumes", "--data", "data").code == 0
    assert not upload.exists()

"""Export the logs of a real cluster to the OpenTelemetry Collector's OTLP receiver and to
VictoriaLogs: `make soak PARTS=log-export`.

Both are compiled, which needs Go.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import re
import signal
import subprocess
import urllib.request
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.alarms import ListAlarms
from reconciler.api.calls.secrets import SetSecret
from reconciler.api.calls.task_runs import StartTaskRun
from reconciler.api.types.rows import SetSecretRequest
from reconciler.dev.cluster import find_node_pids
from reconciler.executor.agent.logfile import read_last_lines
from reconciler.executor.requests import StartTaskRunRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually_ignoring_errors, run_cluster
from tests.end_to_end.conftest import registry as registry  # noqa: PLC0414
from tests.end_to_end.task_helpers import run_mill
from tests.images.build import LayerFile, build_image, build_layer, push_image, shell_image
from tests.support.ports import free_port
from tests.support.wait import wait_until

pytestmark = pytest.mark.asyncio(loop_scope="session")

TIMEOUT_S = 240
MAX_BODY_BYTES = 20 << 20
"""The collector's default."""
TICKER = """
service "{name}" {{
  image = "REG/web:v1"
  port = 8080
  replicas = {replicas}
  memory = "32M"
  route "{name}.test" {{ }}
  env {{ LOG_EVERY_MS = "100" }}
}}
"""
ODD_TASK = r"""
task "odd" {
  image = "REG/shell:v1"
  memory = "32M"
  command = ["sh", "-c", "printf 'bad \\377 \"\\n' >&2; printf '%020000d\\n' 0; printf last"]
}
"""
ODD_LINES = {'bad \ufffd "', "0" * 20000, "last"}
VICTORIA_LOGS = "github.com/VictoriaMetrics/VictoriaLogs/app/victoria-logs@v1.52.2"


@pytest.fixture(scope="session")
def receiver_program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    program = tmp_path_factory.mktemp("receiver") / "receiver"
    subprocess.run(
        ["go", "build", "-buildvcs=false", "-o", program, "."],
        cwd=Path(__file__).with_name("otlp_receiver"),
        env={**os.environ, "CGO_ENABLED": "0"},
        check=True,
    )
    return program


class OtlpReceiver:
    """The receiver as a process outside the cluster, and the lines that it has decoded."""

    def __init__(self, program: Path, max_body_bytes: int = MAX_BODY_BYTES) -> None:
        self._argv = (program, f"127.0.0.1:{free_port()}", str(max_body_bytes))
        self.block = f'log_export "out" {{ url = "http://{self._argv[1]}"; access = true }}\n'
        self.lines: dict[str, dict[int, str]] = defaultdict(dict)
        """The received lines, by allocation and timestamp. A line sent twice is stored once."""
        self.resources: dict[str, dict[str, str]] = {}
        self.streams: dict[str, str] = {}

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[asyncio.subprocess.Process]:
        process = await asyncio.create_subprocess_exec(
            *self._argv, stdout=subprocess.PIPE, limit=1 << 20
        )
        assert await process.stdout.readline() == b"ready\n"
        reader = asyncio.create_task(self._collect(process.stdout))
        try:
            yield process
        finally:
            process.send_signal(signal.SIGCONT)
            process.terminate()
            await asyncio.gather(reader, process.wait())

    async def _collect(self, output: asyncio.StreamReader) -> None:
        async for line in output:
            record = json.loads(line)
            instance = record["resource"]["service.instance.id"]
            self.lines[instance][record["time_ns"]] = record["body"]
            self.resources[instance] = record["resource"]
            self.streams[record["body"][:3]] = record["attributes"]["log.iostream"]

    def has_received(self, logs: dict[str, list[str]]) -> bool:
        """Return whether each log has arrived from its first line, in order and without a gap."""
        return all(
            list(self.lines[name].values())[: len(logs[name])] == logs[name] for name in logs
        )


def read_logs(cluster: EndToEndCluster, pattern: str = "*") -> dict[str, list[str]]:
    """Return the lines that the nodes have on disk, by container."""
    return {
        path.parent.name: [line.line for line in read_last_lines(path.parent, 100_000)]
        for path in cluster.dev.data_dir.glob(f"node-*/**/logs/{pattern}/current")
        if path.parent.name != "ingress.access"
    }


async def deploy(cluster: EndToEndCluster, text: str) -> None:
    phase, step = (await cluster.deploy(text))[-1]
    assert phase == "done", step


async def list_export_alarms(cluster: EndToEndCluster) -> list[str]:
    async with cluster.client() as client:
        return [
            row.what for row in (await client.call(ListAlarms())).alarms if row.kind == "export"
        ]


async def wait_for_alarms(cluster: EndToEndCluster, *patterns: str) -> None:
    async def matches() -> bool:
        alarms = await list_export_alarms(cluster)
        return len(alarms) == len(patterns) and all(map(re.search, patterns, alarms, strict=False))

    await eventually_ignoring_errors(matches, TIMEOUT_S)


async def kill_agents(cluster: EndToEndCluster, nodes: Iterable[str]) -> None:
    for node in nodes:
        os.kill(cluster.pid(node), signal.SIGKILL)
        await wait_until(lambda n=node: any(f"{n} was killed" in x for x in cluster.output_lines))
        assert not find_node_pids(str(cluster.dev.data_dir / node / "node.json"))
    cluster.output_lines.clear()


async def test_no_line_is_missing_after_an_outage_restarts_and_a_lost_quorum(
    tmp_path: Path, registry: str, receiver_program: Path
) -> None:
    push_image(f"http://{registry}", "shell", "v1", shell_image())
    receiver = OtlpReceiver(receiver_program)
    services = TICKER.format(name="web", replicas=3) + TICKER.format(name="old", replicas=1)
    async with run_cluster(tmp_path / "dev", registry) as cluster:
        async with receiver.run():
            await deploy(cluster, services + ODD_TASK + receiver.block)
            request = urllib.request.Request(
                f"http://127.0.0.1:{cluster.http_port()}/seen", headers={"Host": "web.test"}
            )
            (await asyncio.to_thread(urllib.request.urlopen, request)).close()
            logs = read_logs(cluster)
            assert len(logs) == 4
            await wait_until(lambda: receiver.has_received(logs), timeout_s=TIMEOUT_S)
            await wait_until(lambda: "/seen" in str(receiver.lines["node-1"]))

        assert (await run_mill(cluster, "run", "--detach", "odd"))[0] == 0
        assert (await run_mill(cluster, "delete", "old"))[0] == 0
        await wait_for_alarms(cluster, "out is failing on .*: connection refused")
        print((await run_mill(cluster, "status"))[1])
        nodes = cluster.dev.node_names
        await kill_agents(cluster, nodes)
        for node in nodes:
            await cluster.dev.start(node)
        logs = read_logs(cluster, "[!o]*") | read_logs(cluster, "old-*")

        async with receiver.run():
            await wait_until(lambda: receiver.has_received(logs), timeout_s=TIMEOUT_S)
            await wait_for_alarms(cluster)
            (run,) = read_logs(cluster, "odd-*")
            await wait_until(lambda: {*receiver.lines[run].values()} == ODD_LINES)
            assert (receiver.streams["bad"], receiver.streams["las"]) == ("stderr", "stdout")
            (web,) = (
                name
                for name, resource in receiver.resources.items()
                if (resource["service.name"], resource["host.name"]) == ("web", "node-1")
            )
            assert receiver.resources[web]["service.version"] == "1"
            assert receiver.resources[web]["deployment.environment.name"] == "production"

            await kill_agents(cluster, ["node-2", "node-3"])
            count = len(read_logs(cluster)[web]) + 100
            await wait_until(lambda: len(receiver.lines[web]) > count, timeout_s=TIMEOUT_S)


async def test_stalled_receiver_blocks_no_container_and_rotated_lines_are_counted(
    tmp_path: Path, registry: str, receiver_program: Path
) -> None:
    """The receiver also has a size limit below that of a full batch."""
    receiver, count = OtlpReceiver(receiver_program, max_body_bytes=200_000), 700_000
    loud = (
        f'service "loud" {{ image = "REG/web:v1"; port = 8080; env {{ LOG_LINES = "{count}" }} }}'
    )
    async with (
        run_cluster(tmp_path / "dev", registry, nodes=1) as cluster,
        receiver.run() as process,
    ):
        process.send_signal(signal.SIGSTOP)
        await deploy(cluster, TICKER.format(name="web", replicas=1) + receiver.block)
        await deploy(cluster, loud)  # it listens only after it has written all lines
        await wait_for_alarms(cluster, "out is failing on node-1: .*: timed out", "lost")
        process.send_signal(signal.SIGCONT)
        await wait_for_alarms(cluster, r"lost [\d,]+ lines on node-1: the log of loud.* rotated")
        (alarm,) = await list_export_alarms(cluster)
        lost = int(re.search(r"lost ([\d,]+)", alarm)[1].replace(",", ""))
        (name,) = read_logs(cluster, "loud-*")
        await wait_until(lambda: len(receiver.lines[name]) + lost >= count + 2, timeout_s=TIMEOUT_S)
        assert await list_export_alarms(cluster) == [alarm]
        print(alarm, len(receiver.lines[name]))


async def test_receiver_in_a_project_gets_every_nodes_logs_except_its_own(
    tmp_path: Path, registry: str, receiver_program: Path
) -> None:
    layer = build_layer([LayerFile("receiver", receiver_program.read_bytes(), mode=0o755)])
    run = {"Entrypoint": ["/receiver", "0.0.0.0:3100", str(MAX_BODY_BYTES)]}
    push_image(f"http://{registry}", "receiver", "v1", build_image([layer], run))
    manifest = """
        project = "ops"
        service "loki" { image = "REG/receiver:v1"; port = 3100 }
        log_export "loki" { url = "http://loki.mill:3100/v1/logs" }
    """
    async with run_cluster(tmp_path / "dev", registry, nodes=2) as cluster:
        await deploy(cluster, manifest)
        await deploy(cluster, TICKER.format(name="web", replicas=2))

        def list_senders() -> set[tuple[str, str]]:
            (lines,) = read_logs(cluster, "loki-*").values()
            resources = [json.loads(line)["resource"] for line in lines[1:]]
            return {(resource["service.name"], resource["host.name"]) for resource in resources}

        async def is_reported_ok() -> bool:
            return [row.status for row in (await cluster.status()).log_exports] == ["ok"]

        await wait_until(lambda: len(list_senders()) >= 2, timeout_s=TIMEOUT_S)
        await wait_until(is_reported_ok)
        print((await run_mill(cluster, "status"))[1])
        assert list_senders() == {("web", "node-1"), ("web", "node-2")}
        assert (await run_mill(cluster, "delete", "log_export.loki-ops"))[0] == 0
        await wait_until(lambda: not list(cluster.dev.data_dir.glob("node-*/**/log-export/*.json")))


@pytest.fixture
def victoria_logs(tmp_path: Path) -> Iterator[str]:
    """The URL of a VictoriaLogs on loopback, which requires the login `mill:hunter2`."""
    env = {**os.environ, "CGO_ENABLED": "0", "GOBIN": str(tmp_path)}
    subprocess.run(["go", "install", VICTORIA_LOGS], env=env, check=True)
    address = f"127.0.0.1:{free_port()}"
    options = {
        "httpListenAddr": address,
        "storageDataPath": tmp_path / "victoria",
        "httpAuth.username": "mill",
        "httpAuth.password": "hunter2",
        "loggerLevel": "ERROR",
    }
    argv = [tmp_path / "victoria-logs", *(f"-{name}={value}" for name, value in options.items())]
    with subprocess.Popen(argv) as process:
        try:
            yield f"http://{address}"
        finally:
            process.terminate()


async def test_victoria_logs_gets_every_line_after_a_wrong_path_and_tenant(
    tmp_path: Path, registry: str, victoria_logs: str
) -> None:
    push_image(f"http://{registry}", "shell", "v1", shell_image())

    def build_manifest(path: str, tenant: str) -> str:
        return f"""{ODD_TASK}
        log_export "out" {{
          url = "{victoria_logs}{path}"
          headers {{ AccountID = "{tenant}"; Authorization = "Basic ${{secret(login)}}" }}
        }}"""

    async def has_all_lines() -> bool:
        async with httpx.AsyncClient(auth=("mill", "hunter2"), trust_env=False) as client:
            response = await client.get(
                f"{victoria_logs}/select/logsql/query",
                params={"query": '{service.name="odd"}'},
                headers={"AccountID": "7"},
            )
        return {json.loads(line)["_msg"] for line in response.text.splitlines()} == ODD_LINES

    path = "/insert/opentelemetry/v1/logs"
    async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
        async with cluster.client() as client:
            await client.call(
                SetSecret("login", SetSecretRequest(base64.b64encode(b"mill:hunter2").decode()))
            )
            await deploy(cluster, build_manifest("/v1/logs", "7"))
            await client.call(StartTaskRun(StartTaskRunRequest(task="odd")))
        await wait_for_alarms(cluster, "is failing .*HTTP 400: unsupported path")
        await deploy(cluster, build_manifest(path, "seven"))
        await wait_for_alarms(cluster, "is failing .*HTTP 400: .*seven")
        await deploy(cluster, build_manifest(path, "7"))
        await eventually_ignoring_errors(has_all_lines, TIMEOUT_S)
        await wait_for_alarms(cluster)

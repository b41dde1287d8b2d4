"""A node's exporter, with real log files and a receiver on loopback."""

from __future__ import annotations

import asyncio
import re
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec.structs import replace

from reconciler.alarms.log_export_rules import evaluate_export_reports
from reconciler.executor.agent.logfile import MAX_LINE_BYTES, LineSplitter, LogFile, read_last_lines
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.rpc.messages import INGRESS_LOG
from reconciler.executor.storage.disk_usage import is_nearly_full
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, LogExport, Secret, TaskRun
from reconciler.language.spec import LiteralTextPart, LogExportHeader, LogExportSpec, SecretRef
from reconciler.log_export.exporter import ALARM_DELAY_MS, LOSS_ALARM_DURATION_MS, LogExporter
from reconciler.log_export.otlp import format_authorization
from reconciler.log_export.receiver import ReceiverClient
from reconciler.log_export.supervisor import LogExportSupervisor
from reconciler.util.clock import FakeClock
from tests.log_export.fake_receiver import FakeReceiver, Response

pytestmark = pytest.mark.asyncio(loop_scope="session")

PROTOBUF = "application/x-protobuf"
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


async def open_socket() -> socket.socket:
    sock = socket.socket()
    sock.setblocking(False)
    return sock


class Node:
    """The logs, state and exporter of one node."""

    def __init__(self, directory: Path, receiver: FakeReceiver) -> None:
        self.directory, self.receiver = directory, receiver
        self.logs = LogStore(directory / "logs")
        self.logs.directory.mkdir(exist_ok=True)
        self.state, self.clock, self.secret = State(index=10), FakeClock(), "user:pass word"
        self.exporter: LogExporter

    def create_client(self) -> ReceiverClient:
        return ReceiverClient(open_socket, lambda _: self.secret)

    async def start(self, **fields: object) -> None:
        """Start the exporter, as after a restart of the agent."""
        if hasattr(self, "exporter"):
            await self.exporter.close()
        self.exporter = LogExporter(
            LogExportSpec(**{"name": "out", "url": self.receiver.url, **fields}),
            "node-1",
            self.logs.directory,
            self.directory / "progress/out.json",
            lambda: self.state,
            self.create_client(),
            self.clock,
        )

    def write(self, service: str, lines: list[bytes], file_bytes: int = 1 << 20) -> None:
        name = service if service == INGRESS_LOG else f"{service}-1"
        alloc = Allocation(
            **dict.fromkeys(("deploy", "image", "digest"), ""),
            **dict.fromkeys(("slot", "cpu_milli", "memory_bytes"), 0),
            id=name,
            service=service,
            revision=3,
            node="node-1",
            address="127.0.0.1",
            port=self.receiver.port,
            status="healthy",
            live=True,
        )
        self.state = replace(self.state, allocations=self.state.allocations | {name: alloc})
        (self.logs.directory / name).mkdir(exist_ok=True)
        file = LogFile(self.logs.directory / name, file_bytes)
        for line in lines:
            file.append(b"stdout", LineSplitter().feed(line + b"\n"))
        file.close()

    async def export(self) -> float:
        self.exporter.scan(self.logs.list_log_directories())
        return await self.exporter.send_pending()

    def list_alarms(self) -> list[str]:
        reports = {"node-1": self.exporter.build_report()}
        return [alarm.summary for alarm in evaluate_export_reports(self.exporter.spec, reports)]


@pytest_asyncio.fixture(loop_scope="session")
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with FakeReceiver().listen() as receiver:
        node = Node(tmp_path, receiver)
        await node.start()
        yield node
        await node.exporter.close()


def make_lines(start: int, stop: int) -> list[bytes]:
    return [b"line %d" % number for number in range(start, stop)]


def decode(lines: list[bytes]) -> list[str]:
    return [line.decode(errors="replace") for line in lines]


async def test_odd_bytes_stay_text_and_keep_their_time_and_attributes(node: Node) -> None:
    lines = [b'"}]}\\ %s', b"\xff\xe2\x82", b"\0\x1b[1m\r", b"", "é\u2028".encode()]
    lines.append(b"\x01" * MAX_LINE_BYTES)
    node.write("web", lines)
    assert await node.export() == 0
    assert node.receiver.list_lines("web") == decode(lines)
    record = node.receiver.records[0]
    assert record.attributes == {"log.iostream": "stdout"}
    assert record.resource == {
        "service.name": "web",
        "service.instance.id": "web-1",
        "service.version": "3",
        "host.name": "node-1",
    }
    written = datetime.fromisoformat(read_last_lines(node.logs.directory / "web-1", 6)[0].ts)
    assert record.time_ns == (written - EPOCH) // timedelta(microseconds=1) * 1000
    assert node.receiver.requests[0]["content-encoding"] == "gzip"
    assert node.receiver.requests[0]["content-type"] == "application/x-protobuf"


async def test_piped_output_of_a_run_is_not_exported(node: Node) -> None:
    run = TaskRun(
        **dict.fromkeys(("spec_hash", "image", "digest", "node", "address"), ""),
        **dict.fromkeys(("cpu_milli", "memory_bytes"), 0),
        id="db-run",
        name="db",
        piped=True,
    )
    node.state = replace(node.state, runs={run.id: run})
    (node.logs.directory / run.id).mkdir()
    with closing(LogFile(node.logs.directory / run.id)) as file:
        file.append(b"stdout", [b"row", b"Z stderr row"])
        file.append(b"stderr", [b"warning"])
    await node.export()
    assert node.receiver.list_lines("db") == ["warning"]


@pytest.mark.parametrize("status", [429, 500, 502, 503, 504])
async def test_outage_and_restart_lose_and_repeat_nothing(node: Node, status: int) -> None:
    node.write("web", make_lines(0, 50), file_bytes=4000)
    await node.export()
    node.receiver.response = Response(status, headers=(("Retry-After", "120"),))
    node.write("web", make_lines(50, 200), file_bytes=4000)
    assert await node.export() == 120
    assert not node.list_alarms()
    node.clock.advance(ALARM_DELAY_MS / 1000)
    assert f"failing on node-1: the receiver responded with HTTP {status}" in node.list_alarms()[0]
    node.state = replace(node.state, allocations={})  # the service was deleted meanwhile
    await node.start()
    node.receiver.response = Response(204, b"")
    assert await node.export() == 0
    assert node.receiver.list_lines("web") == decode(make_lines(0, 200))
    assert not node.list_alarms()


@pytest.mark.parametrize("delivered", [0, 7])
async def test_rotated_lines_are_counted_exactly_in_an_alarm(node: Node, delivered: int) -> None:
    if delivered:
        node.write("web", make_lines(0, delivered), file_bytes=1000)
    await node.export()
    node.write("web", make_lines(delivered, 300), file_bytes=1000)
    await node.start()
    await node.export()
    received = node.receiver.list_lines("web")
    lost = 300 - len(received)
    assert received == decode(make_lines(0, delivered) + make_lines(delivered + lost, 300))
    await node.start()
    assert node.list_alarms() == [
        f"log export out lost {lost} lines on node-1: "
        "the log of web-1 was rotated before its lines were sent"
    ]
    node.clock.advance(LOSS_ALARM_DURATION_MS / 1000)
    assert not node.list_alarms()


async def test_rotation_before_the_export_or_after_delivery_is_no_loss(node: Node) -> None:
    node.write("web", make_lines(0, 200), file_bytes=1000)
    for start in range(200, 400, 20):
        await node.export()
        node.write("web", make_lines(start, start + 20), file_bytes=1000)
    await node.export()
    assert node.receiver.list_lines("web")[-220:] == decode(make_lines(180, 400))
    assert not node.list_alarms()


async def test_unsent_log_is_kept_and_its_removal_raises_an_alarm(node: Node) -> None:
    node.write("sent", [b"a"])
    await node.export()
    node.receiver.response = Response(503)
    node.write("unsent", [b"b"])
    await node.export()
    disk = shutil.disk_usage(node.directory)
    is_full = is_nearly_full(disk.total, disk.free)
    assert node.exporter.list_logs_to_keep() == (set() if is_full else {"unsent-1"})
    shutil.rmtree(node.logs.directory / "sent-1")
    shutil.rmtree(node.logs.directory / "unsent-1")
    await node.export()
    assert node.list_alarms() == [
        "log export out lost lines on node-1: the log of unsent-1 was removed before it was sent"
    ]


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (Response(400, b'{"code":3,"message":"bad"}'), "lost 3 lines on node-1: .* 400: bad$"),
        (Response(400, b"\x12\x07too old", ()), "lost 3 lines on node-1: .* 400: too old$"),
        (
            Response(200, b'{"partialSuccess":{"rejectedLogRecords":"2","errorMessage":"old"}}'),
            "lost 2 lines on node-1: the receiver rejected them: old$",
        ),
        (
            Response(200, b"\x0a\x07\x08\x02\x12\x03old", (("Content-Type", PROTOBUF),)),
            "lost 2 lines on node-1: the receiver rejected them: old$",
        ),
    ],
)
async def test_refused_lines_are_not_repeated_and_raise_an_alarm(
    node: Node, response: Response, expected: str
) -> None:
    node.receiver.refusals["line 1"] = response
    node.write("web", make_lines(0, 3))
    assert await node.export() == 0
    node.receiver.response = Response(200, b'{"partialSuccess":{"errorMessage":"a warning"}}')
    node.receiver.records.clear()
    node.write("web", [b"next"])
    await node.export()
    assert node.receiver.list_lines("web") == ["next"]
    (alarm,) = node.list_alarms()
    assert re.search(expected, alarm)


@pytest.mark.parametrize(
    "response",
    [Response(413), Response(400, b'{"code":3,"message":"http: request body too large"}')],
)
async def test_batches_shrink_to_the_limit_and_only_an_oversized_line_is_lost(
    node: Node, response: Response
) -> None:
    node.receiver.max_body_bytes, node.receiver.too_large_response = 3000, response
    node.write("web", [*make_lines(0, 40), b"x" * 4000, *make_lines(40, 80)])
    node.write("db", make_lines(0, 40))
    await node.export()
    assert node.receiver.list_lines("web") == decode(make_lines(0, 80))
    assert node.receiver.list_lines("db") == decode(make_lines(0, 40))
    assert "lost 1 line on node-1: the receiver responded with HTTP 4" in node.list_alarms()[0]


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (Response(401, b"wrong password: pass word"), "HTTP 401: wrong password: ***"),
        (Response(404, b""), "HTTP 404"),
        (Response(307, headers=(("Location", "/elsewhere"),)), "change `url` to: /elsewhere"),
        (Response(200, b"<html>", (("Content-Type", "text/html"),)), "not an OTLP response"),
    ],
)
@pytest.mark.parametrize("url", [None, "http://loki.mill/v1/logs"])
async def test_wrong_url_or_secret_raises_an_alarm_at_once_and_keeps_the_lines(
    node: Node, response: Response, expected: str, url: str | None
) -> None:
    node.state = replace(node.state, secrets={"login": Secret("login", ())})
    await node.start(auth="login", url=url or node.receiver.url)
    node.receiver.response = response
    node.write("loki", [])
    node.write("web", [b"kept"])
    assert await node.export() > 0
    assert node.list_alarms()[0].endswith(expected)
    node.receiver.response, node.receiver.records, node.secret = Response(), [], "new-token\r\n"
    await node.export()
    assert node.receiver.list_lines("web") == ["kept"]
    assert [(r["target"], r["authorization"]) for r in node.receiver.requests] == [
        ("/v1/logs", "Basic dXNlcjpwYXNzIHdvcmQ="),
        ("/v1/logs", "Bearer new-token"),
    ]


@pytest.mark.parametrize(
    "response", [Response(400, b"unsupported path requested"), Response(422), Response(413)]
)
async def test_receiver_that_refuses_every_line_loses_none(node: Node, response: Response) -> None:
    node.receiver.response = response
    node.write("web", make_lines(0, 3))
    assert await node.export() > 0
    (alarm,) = node.list_alarms()
    assert f"is failing on node-1: the receiver responded with HTTP {response.status}" in alarm
    node.receiver.response = Response()
    await node.export()
    assert [record.body for record in node.receiver.records] == decode(make_lines(0, 3))
    assert not node.list_alarms()


@pytest.mark.parametrize("refusal", [Response(415), Response(400), Response(500), None])
async def test_receiver_that_accepts_only_json_gets_json_until_it_is_replaced(
    node: Node, refusal: Response | None
) -> None:
    node.receiver.refusals = {PROTOBUF: refusal}
    for line in (b"a", b"b"):
        node.receiver.requests.clear()
        node.write("web", [line])
        assert await node.export() == 0
    assert len(node.receiver.requests) == 1
    node.receiver.refusals = {"application/json": Response(400)}
    node.write("web", [b"c"])
    await node.export()
    assert await node.export() == 0
    assert node.receiver.list_lines("web") == ["a", "b", "c"]


@pytest.mark.slow
@pytest.mark.parametrize("max_body_bytes", [1 << 20, 30_000])
async def test_long_lines_are_joined_or_marked(node: Node, max_body_bytes: int) -> None:
    node.receiver.max_body_bytes = max_body_bytes
    lines = ["+" * MAX_LINE_BYTES, *["€" * 14_000] * 8, "x" * 300_000, "Z stdout+short"]
    node.write("web", [line.encode() for line in lines])
    await node.export()
    records = node.receiver.records
    text = "".join(r.body + ("" if "log.partial" in r.attributes else "\n") for r in records)
    assert text.splitlines() == lines
    assert (len(records) == len(lines) + 1) == (max_body_bytes > 300_000)
    stored = read_last_lines(node.logs.directory / "web-1", 100)
    assert "".join(line.line for line in stored) == "".join(lines)


@pytest.mark.parametrize("url", [None, "http://loki.mill/v1/logs"])
async def test_headers_are_sent_and_their_secrets_are_masked(node: Node, url: str | None) -> None:
    node.state = replace(node.state, secrets={"key": Secret("key", ())})
    header = LogExportHeader("api-key", (LiteralTextPart("v1 "), SecretRef("key")))
    await node.start(headers=(header,), url=url or node.receiver.url)
    node.write("loki", [])
    node.write("web", [b"a"])
    node.secret = "one\ntwo"
    await node.export()
    assert node.list_alarms()[0].endswith("secret key must be one line of ASCII for header api-key")
    node.secret, node.receiver.response = "s3cr3t\n", Response(403, b"unknown key s3cr3t")
    await node.export()
    assert node.list_alarms()[0].endswith("unknown key ***")
    assert [request["api-key"] for request in node.receiver.requests] == ["v1 s3cr3t"]


async def test_nothing_is_sent_with_a_missing_or_malformed_secret(node: Node) -> None:
    await node.start(auth="login")
    node.write("web", [b"a"])
    await node.export()
    assert node.list_alarms()[0].endswith("secret login not found")
    node.state, node.secret = replace(node.state, secrets={"login": Secret("login", ())}), "a\nb: c"
    await node.export()
    assert "must be one line" in node.list_alarms()[0]
    assert not node.receiver.requests
    assert format_authorization("\ufeffApiKey a:b==\n") == "ApiKey a:b=="


async def test_refused_connection_is_named_in_the_alarm(node: Node) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        await node.start(url=f"http://127.0.0.1:{closed.getsockname()[1]}/v1/logs")
        node.write("web", [b"a"])
        assert await node.export() > 0
    node.clock.advance(ALARM_DELAY_MS / 1000)
    assert node.list_alarms()[0].endswith(": connection refused")


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, {"web", "web-staging", "db"}),
        ({"services": ("web*", "loki")}, {"web", "web-staging"}),
        ({"services": (), "access": True}, {INGRESS_LOG}),
    ],
)
async def test_only_selected_logs_are_sent_and_never_the_receivers_own(
    node: Node, fields: dict[str, object], expected: set[str]
) -> None:
    await node.start(url=f"http://loki.mill:{node.receiver.port}/otlp/v1/logs", **fields)
    for service in ("web", "web-staging", "db", "loki", INGRESS_LOG):
        node.write(service, [b"a"])
    await node.export()
    assert {record.resource["service.name"] for record in node.receiver.records} == expected


async def test_restored_copy_exports_nothing_until_its_restore_is_finished(node: Node) -> None:
    await node.export()
    exports, progress = {"out": LogExport(node.exporter.spec)}, node.directory / "progress"
    supervisor = LogExportSupervisor(
        "node-1", node.logs, progress, lambda: node.state, node.create_client, node.clock
    )
    for finished_ms, running in ((0, 0), (1, 1)):
        restore = ClusterRestore(finished_ms=finished_ms)
        node.state = replace(node.state, index=10, log_exports=exports, restore=restore)
        await supervisor.reconcile()
        assert len(supervisor.list_reports()) == running
    await supervisor.stop()


async def test_replayed_older_state_neither_exports_nor_deletes_the_progress(node: Node) -> None:
    node.write("web", [b"a"])
    await node.export()
    node.write("web", [b"b"])
    spec, progress = node.exporter.spec, node.directory / "progress"
    supervisor = LogExportSupervisor(
        "node-1", node.logs, progress, lambda: node.state, node.create_client, node.clock
    )
    for exports in ({}, {"out": LogExport(replace(spec, url=spec.url + "/old"))}):
        node.state = replace(node.state, index=5, log_exports=exports)
        await supervisor.reconcile()
        assert not supervisor.list_reports()
    node.state = replace(node.state, index=10, log_exports={"out": LogExport(spec)})
    node.receiver.is_open.clear()
    await supervisor.reconcile()
    async with asyncio.timeout(60):
        while len(node.receiver.requests) < 2:
            await asyncio.sleep(0)
    # Removing the block does not wait for the stalled receiver.
    node.state = replace(node.state, index=11, log_exports={})
    await supervisor.reconcile()
    assert [request["target"] for request in node.receiver.requests] == ["/v1/logs"] * 2
    assert not list(progress.iterdir())

"""A node keeps the logs of replaced containers for a week, and a search finds them."""

from __future__ import annotations

import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from msgspec.structs import replace

from reconciler.api.server.replaced_allocations import find_replaced_allocations
from reconciler.api.server.time_params import format_log_timestamp
from reconciler.api.types.rows import LogRow
from reconciler.errors import Unavailable
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.replaced_logs import RETENTION_MS, ReplacedLogs
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import Token
from reconciler.plan.access.log_access import LogAccess
from tests.api.cluster import ApiTestCluster, complete_deploy, parse_events
from tests.fsm.machine import make_cluster, make_service

DAY_MS = 24 * 3600 * 1000
LOG_BYTES = 100_000


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[LogStore]:
    (tmp_path / "logs").mkdir()
    logs = LogStore(tmp_path / "logs")
    yield logs
    await logs.stop()


def create_log(store: LogStore, name: str) -> None:
    (store.directory / name).mkdir()
    (store.directory / name / "current").write_bytes(b"x" * LOG_BYTES)


async def test_search_finds_a_container_that_has_left_the_state(
    cluster: ApiTestCluster, api: httpx.AsyncClient, store: LogStore
) -> None:
    node = cluster.nodes[0]
    await complete_deploy(cluster)
    (old,) = node.state.active_allocs_of_service("web")
    create_log(store, old.id)
    written = format_log_timestamp(old.scheduled_ms) + "Z"
    node.logs.lines[old.id] = [LogRow(written, old.id, "stderr", "Friday's error")]
    for was, status in ((old.status, "stopping"), ("stopping", "stopped")):
        await node.ledger.propose_command(c.SetAllocStatus(alloc=old.id, status=status, was=was))
    ReplacedLogs(store, lambda: node.state).record_allocations()
    restarted = ReplacedLogs(store, lambda: node.state)

    async def read(query: str) -> list[str]:
        events = parse_events(await api.get(f"/v1/logs{query}"))
        return [json.loads(event.data)["line"] for event in events]

    async def unreachable(name: str, *_: object) -> None:
        raise Unavailable(f"{name} does not answer")

    cluster.exec_peers.call = lambda _node, _rpc, query, _timeout_s: restarted.find_records(query)
    assert await read("/web?since=7d") == ["Friday's error"], "once, while the state lists it too"
    cluster.clock.advance(3 * DAY_MS / 1000)
    await node.ledger.propose_command(c.Trim(cluster.clock.wall_ms() - DAY_MS))
    assert old.id not in node.state.allocations
    for query in ("/web?since=4d", "?name=web&since=7d", f"/{old.id}"):
        assert await read(query) == ["Friday's error"]
    assert await read("/web?since=2d") == await read("/web") == []
    assert (await api.get("/v1/logs/we?since=7d")).status_code == 404

    cluster.exec_peers.call = unreachable
    assert await read("/web?since=4d") == ["cannot read the logs: node-1 does not answer"]
    assert await read("/web?since=1h") == []


async def test_log_of_a_former_container_stays_with_its_project(
    cluster: ApiTestCluster, store: LogStore
) -> None:
    node = cluster.nodes[0]
    await complete_deploy(cluster)
    (live,) = node.state.active_allocs_of_service("web")
    old = replace(live, id="web-old", status="stopped", ended_ms=1, stage=("shop", "production"))
    create_log(store, old.id)
    logs = ReplacedLogs(store, lambda: replace(node.state, allocations={old.id: old}))
    logs.record_allocations()
    node.logs.lines[old.id] = [LogRow("2026-01-01T00:00:00Z", old.id, "stdout", "private")]
    cluster.exec_peers.call = lambda _node, _rpc, query, _timeout_s: logs.find_records(query)
    for project, can_read in (("shop", True), ("blog", False)):
        token = Token(id="t", sha256="", role="deploy", project=project)
        (found,), _ = await find_replaced_allocations(cluster.exec_peers, node.state, ["web"])
        assert LogAccess(node.state, token).can_read_container(found) == can_read


class Node:
    """A node whose state listed one running container and three that ended a day apart."""

    def __init__(self, store: LogStore) -> None:
        machine = make_cluster(nodes=1)
        machine.deploy(make_service())
        (self.running,) = machine.state.allocations.values()
        ended = {
            f"web-{day}": replace(
                self.running, id=f"web-{day}", status="stopped", ended_ms=day * DAY_MS
            )
            for day in (1, 2, 3)
        }
        self.state = replace(machine.state, allocations=machine.state.allocations | ended)
        for name in (*self.state.allocations, "run-1"):
            create_log(store, name)
        self.logs = ReplacedLogs(store, lambda: self.state)
        self.logs.record_allocations()

    def list_only(self, *names: str) -> None:
        allocs = {name: self.state.allocations[name] for name in names}
        self.state = replace(self.state, allocations=allocs)


async def test_log_expires_seven_days_after_its_container_ended(store: LogStore) -> None:
    node = Node(store)
    node.list_only(node.running.id)
    await node.logs.remove_expired(2 * DAY_MS + RETENTION_MS)
    assert node.logs.list_recorded() == {node.running.id, "web-2", "web-3"}
    assert set(store.list_allocs()) == {node.running.id, "web-2", "web-3", "run-1"}


async def test_log_whose_end_the_node_has_missed_stays_for_seven_more_days(store: LogStore) -> None:
    node = Node(store)
    node.list_only()
    for now_ms in (20 * DAY_MS, 20 * DAY_MS, 20 * DAY_MS + RETENTION_MS):
        await node.logs.remove_expired(now_ms)
        assert node.logs.list_recorded() == {node.running.id}
    await node.logs.remove_expired(21 * DAY_MS + RETENTION_MS)
    assert store.list_allocs() == ["run-1"]


async def test_size_limit_removes_the_oldest_logs_but_none_that_the_state_lists(
    store: LogStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(store)
    node.list_only(node.running.id, "web-3")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=30 * LOG_BYTES))
    await node.logs.remove_expired(3 * DAY_MS)
    assert set(store.list_allocs()) == {node.running.id, "web-2", "web-3", "run-1"}

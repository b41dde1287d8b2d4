"""Tests for `?at=INDEX`, which reads past cluster state as far back as the log is retained."""

from __future__ import annotations

import httpx
import pytest

from reconciler.fsm.codec import LogEntry, encode_log_entry
from reconciler.fsm.commands import SetSecret, Trim
from tests.api.cluster import ApiTestCluster, complete_deploy


async def test_status_at_past_index_matches_the_original_response(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    status_by_index = {}
    for line in ("service web", "service api", "service web\nservice api"):
        await complete_deploy(cluster, line)
        response = (await api.get("/v1/status")).json()
        status_by_index[response["index"]] = response
    assert len(status_by_index) == 3
    for index, original in status_by_index.items():
        past = (await api.get(f"/v1/status?at={index}")).json()
        assert past["index"] == index
        assert past["services"] == original["services"]
        assert [n["allocations"] for n in past["nodes"]] == [
            n["allocations"] for n in original["nodes"]
        ]
        assert past["leader"] is None
        assert past["at"] == "2023-11-14T22:13:20.000Z"
        assert "at" not in original
    assert [s["name"] for s in (await api.get("/v1/status?at=1")).json()["services"]] == []


async def test_status_at_past_index_shows_the_deploy_running_then(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    deploy = await complete_deploy(cluster, "service web")
    start_index = int(deploy.removeprefix("d-"))
    past = (await api.get(f"/v1/status?at={start_index}")).json()
    assert past["deploy"]["id"] == deploy
    assert past["deploy"]["outcome"] == "running"


async def test_compacted_index_is_404_and_names_the_oldest_available(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster, "service web")
    cluster.log.compact()
    oldest = len(cluster.log.entries)
    response = await api.get(f"/v1/status?at={oldest - 1}")
    assert response.status_code == 404
    assert str(oldest) in response.json()["detail"]
    assert (await api.get(f"/v1/status?at={oldest}")).json()["index"] == oldest


async def test_future_or_invalid_index_is_422(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    for text in (len(cluster.log.entries) + 1, 10**17, 0, -1, "x", 10**30):
        response = await api.get("/v1/status", params={"at": str(text)})
        assert response.status_code == 422, text


async def test_follower_forwards_historical_read_unless_stale_is_allowed(
    two_nodes: ApiTestCluster,
) -> None:
    await complete_deploy(two_nodes, "service web")
    index = two_nodes.nodes[0].state.index
    follower = two_nodes.client(node=1)
    assert (await follower.get(f"/v1/status?at={index}")).json()["node"] == "node-1"
    stale = (await follower.get(f"/v1/status?at={index}&stale=ok")).json()
    assert (stale["node"], stale["stale"], stale["index"]) == ("node-2", True, index)


@pytest.mark.slow
async def test_events_trimmed_from_the_state_are_read_from_the_log(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    log, ledger = cluster.log, cluster.nodes[0].ledger
    first = len(log.entries)
    for number in range(10_500):  # append directly, which is much faster than HTTP
        command = SetSecret(f"s{number % 7}", b"n" * 12, b"%d" % number)
        log.append(encode_log_entry(LogEntry(1, command)))
    cluster.clock.advance(48 * 3600)
    await ledger.propose_command(Trim(cluster.clock.wall_ms()))
    state = cluster.nodes[0].state
    oldest = state.events[0][0].index
    assert oldest > first + 100
    rows = (await api.get(f"/v1/events?after={first}&limit=10000")).json()["events"]
    assert [row["index"] for row in rows] == list(range(first + 1, first + 10_001))
    rest = (await api.get(f"/v1/events?after={rows[-1]['index']}&limit=10000")).json()["events"]
    assert [row["index"] for row in rest] == list(range(first + 10_001, first + 10_501))
    log.compact()
    retained = (await api.get(f"/v1/events?after={first + 1}&limit=5")).json()["events"]
    assert retained[0]["index"] == oldest

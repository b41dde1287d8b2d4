"""The leader records when production had outages, and the home page charts them."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from reconciler.alarms.history_recorder import POLL_INTERVAL_S, AlarmHistoryRecorder
from reconciler.api.server.views.alarms import compute_active_alarms
from reconciler.fsm import commands as c
from reconciler.fsm.alarm_episodes import AlarmEpisode
from reconciler.fsm.apply_alarms import MAX_ALARM_EPISODES
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import ApiTestCluster, complete_deploy, running_cluster
from tests.ui.conftest import sign_in


@pytest.fixture
async def cluster() -> AsyncIterator[ApiTestCluster]:
    async with running_cluster(format=FORMAT) as test_cluster:
        await complete_deploy(test_cluster)
        yield test_cluster


def elect_leader(cluster: ApiTestCluster) -> Callable[[float], Awaitable[None]]:
    """Return a function that runs a new leader's recorder for some seconds."""
    backend = cluster.nodes[0].server.api.server_context.backend
    recorder = AlarmHistoryRecorder(backend.ledger, lambda s: compute_active_alarms(s, backend))

    async def run_for(duration_s: float) -> None:
        for _ in range(round(duration_s / POLL_INTERVAL_S)):
            await recorder.record_changes()
            cluster.clock.advance(POLL_INTERVAL_S)

    return run_for


async def set_health(cluster: ApiTestCluster, *, is_healthy: bool) -> None:
    (alloc,) = cluster.nodes[0].state.allocations.values()
    status = "healthy" if is_healthy else "running"
    await cluster.nodes[0].ledger.propose_command(
        c.SetAllocStatus(alloc=alloc.id, status=status, was=alloc.status, reason="503")
    )


async def test_outage_is_charted_for_a_day_after_it_ended_under_another_leader(
    cluster: ApiTestCluster,
) -> None:
    async def read_summary() -> str:
        page = (await (await sign_in(cluster)).get("/")).text
        return " ".join(re.search("<dt>Alarms</dt><dd>(.*?)</dd>", page)[1].split())

    await set_health(cluster, is_healthy=False)
    assert (await read_summary()).startswith("1 outage")
    await elect_leader(cluster)(300)
    run_for = elect_leader(cluster)
    await run_for(300)
    assert await read_summary() == "1 outage (10 min)"
    await set_health(cluster, is_healthy=True)
    await run_for(60)
    cluster.clock.advance(23 * 3600)
    assert await read_summary() == "1 outage (10 min)"
    cluster.clock.advance(3600)
    assert await read_summary() == "no failures"


async def test_healthy_or_flapping_cluster_writes_nothing(cluster: ApiTestCluster) -> None:
    run_for, entries = elect_leader(cluster), len(cluster.log.entries)
    await run_for(120)
    for is_healthy in (False, True) * 3:
        await set_health(cluster, is_healthy=is_healthy)
        await run_for(POLL_INTERVAL_S)
    assert len(cluster.log.entries) == entries + 6


async def test_full_history_drops_ended_episodes_before_open_ones(cluster: ApiTestCluster) -> None:
    episodes = tuple(
        AlarmEpisode(alarm=f"a:{n}", is_outage=False, headline="", since_ms=n + 1, ended_ms=2 * n)
        for n in range(MAX_ALARM_EPISODES + 1)
    )
    for _ in range(2):  # A command may be applied twice.
        await cluster.nodes[0].ledger.propose_command(c.RecordAlarmEpisodes(episodes))
    assert cluster.nodes[0].state.alarm_history == (episodes[0], *episodes[2:])

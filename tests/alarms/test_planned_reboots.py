"""The alarms of a planned reboot name it, and blame no release."""

from __future__ import annotations

from typing import Any, cast

import pytest

from reconciler.alarms.last_change_before_alarm import find_last_change_before_each_alarm
from reconciler.executor.leader.lifecycle.http_error_recorder import HttpErrorRecorder
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import MISSING_CONTAINER_REASON
from reconciler.plan.missing_containers import SHUTDOWN_REASON
from tests.alarms.active_alarms import active_alarms
from tests.alarms.http_error_site import Site


async def test_errors_count_only_once_a_rebooted_container_is_back() -> None:
    site = Site()
    shut_down = set(site.cluster.live_alloc_nodes("web"))
    site.recorder = HttpErrorRecorder(
        cast(Any, site), site._query, list_shut_down_allocs=lambda: set(shut_down)
    )
    await site.serve(bad=50, polls=5)
    shut_down.clear()
    await site.serve(bad=50, polls=3)
    assert site.alarm is None
    await site.serve(bad=50)
    assert site.alarm is not None


@pytest.mark.parametrize("reason", [SHUTDOWN_REASON, MISSING_CONTAINER_REASON])
def test_service_that_is_not_back_names_the_reboot_instead_of_the_last_change(reason: str) -> None:
    cluster = Site().cluster
    (alloc,) = cluster.live_alloc_nodes("web")
    cluster.submit(c.SetAllocStatus(alloc=alloc, status="running", was="healthy", reason=reason))
    alarm = active_alarms(cluster)["service:web"]
    assert reason in alarm.summary
    changes = find_last_change_before_each_alarm(cluster.state, [alarm])
    assert bool(changes) == (reason != SHUTDOWN_REASON)


@pytest.mark.parametrize("volumes", [(), None])
def test_node_that_stays_down_names_a_reboot_but_not_an_ordinary_drain(
    volumes: tuple[str, ...] | None,
) -> None:
    cluster = Site().cluster
    cluster.submit(c.DrainNode("node-3", shutdown_volumes=volumes))
    cluster.submit(c.SetNodeStatus("node-3", "down"))
    assert ("planned reboot" in active_alarms(cluster)["node:node-3"].summary) == (volumes == ())

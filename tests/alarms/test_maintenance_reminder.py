"""An alarm reminds of maintenance mode after an hour."""

from __future__ import annotations

from reconciler.fsm.commands import SetMaintenanceMode
from tests.alarms.active_alarms import active_alarms
from tests.plan.cluster import make_routes, make_service, make_three_node_cluster

MINUTE_MS = 60_000


def test_alarm_begins_after_an_hour_and_ends_with_the_mode() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", routes=make_routes("shop.example.com")))
    cluster.submit(SetMaintenanceMode("web", True, "ada"))
    assert not active_alarms(cluster, later_ms=59 * MINUTE_MS)

    (alarm,) = active_alarms(cluster, later_ms=60 * MINUTE_MS).values()

    assert (alarm.id, alarm.command) == ("maintenance:web", "mill maintenance off web")
    assert "ada turned on" in alarm.summary
    assert alarm.kind.traits.notifies
    cluster.submit(SetMaintenanceMode("web", False, "ben"))
    assert not active_alarms(cluster, later_ms=60 * MINUTE_MS)

"""Truth tables for "Updates without spare capacity" in `release-rules.md`."""

import pytest
from msgspec.structs import replace

from reconciler.alarms.deploy_outages import _describe_last_probe
from reconciler.alarms.service_rules import evaluate_service_alarms
from reconciler.api.server.views.nodes import _awaits_its_turn
from reconciler.executor.leader.deploy.next_stop import choose_next_stop, find_empty_slot
from reconciler.executor.leader.lifecycle import leftover_replicas
from reconciler.fsm.apply_allocations import _check_healthy_replica_remains, _route_replacement
from reconciler.fsm.apply_helpers import CommandRejectedError
from reconciler.fsm.commands import StopOldReplicas
from reconciler.fsm.state_records import TaskRun
from reconciler.git.sources.cancel_outdated_builds import find_deploy_that_may_make_way
from reconciler.plan import placement
from reconciler.plan.releases.migrations import (
    describe_impact_of_failed_deploys,
    describe_killed_version,
)
from reconciler.plan.resource_reservations import reservations_by_node
from tests.plan.reporting_agents import HEALTHY, make_agents
from tests.plan.watched_release import ALLOCS, DEPLOY, RUNNING, edit_release

TWO_REPLICAS = {
    "web.spec.max_unavailable": 1,
    "standby.status": "healthy",
    "standby.standby": False,
    "standby.is_routed_early": True,
    "standby.slot": 1,
}
"""The live replica has slot 0, and a leftover of another version serves in slot 1."""


@pytest.mark.parametrize(
    ("edits", "report", "expected"),
    [
        ({}, HEALTHY, True),
        ({}, None, False),
        ({}, replace(HEALTHY, phase="exited"), False),
        ({}, replace(HEALTHY, healthy=False), False),
        ({}, replace(HEALTHY, healthy=False, is_busy=True), True),
        ({"web.status": "running"}, None, True),
        ({"web.status": "running", "web.unhealthy_routing": "busy"}, None, True),
    ],
)
def test_node_must_confirm_each_healthy_replica(edits, report, expected):
    state = edit_release(edits)
    agents = make_agents(report)
    assert leftover_replicas.is_recorded_health_confirmed(state, agents, "web") is expected


@pytest.mark.parametrize(
    ("edits", "report", "is_stopped"),
    [
        ({}, HEALTHY, True),
        ({}, None, False),
        ({"standby.deploy": "pruned"}, HEALTHY, True),
        (RUNNING, HEALTHY, False),
        (RUNNING | {"deploy.committed": True}, HEALTHY, True),
        (RUNNING | {"deploy.outcome": "rolling_back"}, HEALTHY, True),
        ({"web.status": "starting"}, HEALTHY, False),
        ({"standby.revision": 2, "web.service.live": 0}, HEALTHY, False),
        ({"web.spec.memory_bytes": 2**50}, HEALTHY, False),
    ],
)
def test_leftover_stops_only_if_that_safely_makes_room(edits, report, is_stopped):
    state = edit_release(TWO_REPLICAS | edits)
    leftover = leftover_replicas.find_leftover_in_the_way(state, make_agents(report), "web")
    assert leftover == (state.allocations[ALLOCS["standby"]] if is_stopped else None)


@pytest.mark.parametrize(
    ("edits", "slots", "is_allowed"),
    [
        ({}, (0,), True),
        ({}, (1,), True),
        ({}, (0, 1), False),
        ({"standby.status": "running"}, (0,), False),
        ({"standby.is_routed_early": False}, (0,), False),
        ({"standby.status": "running", "web.status": "running"}, (0,), True),
    ],
)
def test_last_healthy_replica_never_stops(edits, slots, is_allowed):
    state = edit_release(TWO_REPLICAS | edits)
    command = StopOldReplicas(DEPLOY, "web", slots, precedes_replacement=True)
    if is_allowed:
        _check_healthy_replica_remains(state, command)
    else:
        with pytest.raises(CommandRejectedError, match="no other replica is healthy"):
            _check_healthy_replica_remains(state, command)


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({}, None),
        ({"standby.status": "stopping"}, 1),
        ({"deploy.vacated": (("web", 1),)}, 1),
        ({"deploy.vacated": (("worker", 1),)}, None),
        ({"standby.deploy": DEPLOY}, 1),
    ],
)
def test_slot_is_empty_once_its_old_replica_is_stopping(edits, expected):
    state = edit_release(TWO_REPLICAS | edits)
    assert find_empty_slot(state, state.deploys[DEPLOY], "web", [1]) == expected


@pytest.mark.parametrize(
    ("replica", "fields", "is_awaited"),
    [
        ("web", {"has_failed_probe": True}, True),
        ("web", {"healthy": False, "is_busy": True}, True),
        ("standby", {"has_failed_probe": True}, False),
        ("standby", {"phase": "exited"}, True),
    ],
)
def test_update_waits_if_a_new_replica_fails_probes_or_an_old_replica_has_exited(
    replica, fields, is_awaited
):
    state = edit_release(TWO_REPLICAS)
    agents = make_agents(HEALTHY)
    agents["node-1"].allocs[ALLOCS[replica]] = replace(HEALTHY, **fields)
    stop = choose_next_stop(state, agents, state.deploys[DEPLOY], "web", [1])
    assert (stop.slot, ALLOCS[replica] in stop.awaited) == (None if is_awaited else 1, is_awaited)


@pytest.mark.parametrize("edits", [{"web.status": "running"}, {"web.slot": 1}])
def test_only_the_healthy_replacement_of_a_slot_gets_its_traffic(edits):
    state = edit_release(edits)
    with pytest.raises(CommandRejectedError, match="no healthy replacement"):
        _route_replacement(state, state.deploys[DEPLOY], "web", 0)


@pytest.mark.parametrize(
    ("old", "allowed_nodes", "expected"),
    [
        ([(0, "node-3")], None, "node-3"),
        ([(0, "node-3"), (0, "node-2")], None, "node-3"),
        ([(0, "node-3")], frozenset({"node-3", "node-2"}), "node-3"),
        ([(0, "node-3")], frozenset({"node-2"}), "node-2"),
        ([(1, "node-1")], None, "node-1"),
    ],
)
def test_replacement_takes_the_place_of_the_old_replica_of_its_slot(old, allowed_nodes, expected):
    request = placement.PlacementRequest(
        service="web", cpu_milli=1, memory_bytes=1, replicas=1, allowed_nodes=allowed_nodes
    )
    replicas = tuple(
        placement.ReplicaBeingReplaced(slot=slot, node=node, usage=request.replica_usage)
        for slot, node in old
    )
    pool = placement.NodePool(edit_release({}).nodes.values(), {})
    assert placement._reserve_capacity_in_place(
        pool, replace(request, old=replicas), frozenset()
    ) == [expected]


VACATED = {"deploy.vacated": (("web", 0),)}
RESTARTED = {"web.healthy_ms": 2**60}
DOWN = {"web.status": "running"}


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        (RESTARTED, "none: "),
        (VACATED | {"web.healthy_ms": 0}, "none: "),
        (VACATED | RESTARTED, "web may have been down"),
        (VACATED | RESTARTED | {"web.change.strategy": "recreate"}, "web was down"),
        (DOWN, "web has no healthy replica"),
        (DOWN | {"web.change.action": "unchanged"}, "none: "),
        (DOWN | {"web.live": False}, "none: "),
        ({"deploy.reverted_by": "pruned"}, "the previous version is running again"),
        ({"deploy.killed_services": ("web",)}, describe_killed_version("web")),
    ],
)
def test_impact_of_a_failed_deploy_is_none_only_without_an_outage(edits, expected):
    state = edit_release(edits)
    assert describe_impact_of_failed_deploys(state, [state.deploys[DEPLOY]]).startswith(expected)


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({}, True),
        ({"web.change.stops_first": False}, False),
        ({"deploy.committed": True}, False),
        ({"deploy.outcome": "rolling_back"}, False),
        ({"state.active_deploy": "", "deploy.outcome": "deployed"}, False),
    ],
)
def test_built_deploy_may_be_superseded_only_during_a_stop_first_update(edits, expected):
    state = edit_release(RUNNING | {"web.change.stops_first": True} | edits)
    source = state.deploys[DEPLOY].origin.source
    assert bool(find_deploy_that_may_make_way(state, source)) is expected


@pytest.mark.parametrize(
    ("status", "batch", "expected"),
    [("pending", 1, True), ("pending", 0, False), ("starting", 1, False)],
)
def test_node_usage_omits_only_a_pending_replica_of_a_batched_update(status, batch, expected):
    state = edit_release(RUNNING | {"web.status": status, "web.change.batch": batch})
    assert _awaits_its_turn(state, state.allocations[ALLOCS["web"]]) is expected


@pytest.mark.parametrize(
    ("edits", "is_replaced"),
    [
        ({"web.change.strategy": "recreate"}, True),
        ({"web.change.strategy": "rolling", "web.change.stops_first": True}, True),
        ({"web.change.strategy": "recreate", "standby.is_routed_early": False}, False),
    ],
)
def test_rollout_reserves_no_extra_capacity_for_a_leftover_replica_that_stops_first(
    edits, is_replaced
):
    node = edit_release({}).allocations[ALLOCS["web"]].node
    rollout = {"web.change.batch": 1, "web.status": "pending", "web.started_ms": 0}
    leftover = {"standby.slot": 0, "standby.node": node, "standby.revision": 99}
    edits = TWO_REPLICAS | RUNNING | rollout | leftover | edits
    without = reservations_by_node(edit_release(edits | {"standby.status": "stopped"}))
    assert (reservations_by_node(edit_release(edits))[node] == without[node]) is is_replaced


@pytest.mark.parametrize("edits", [{"origin.kind": "rollback"}, {"standby.status": "running"}])
def test_failing_new_replica_delays_no_rollback_and_no_stop_of_an_unhealthy_replica(edits):
    state = edit_release(TWO_REPLICAS | edits)
    agents = make_agents(HEALTHY)
    agents["node-1"].allocs[ALLOCS["web"]] = replace(HEALTHY, has_failed_probe=True)
    assert choose_next_stop(state, agents, state.deploys[DEPLOY], "web", [1]).slot == 1


def test_node_usage_includes_a_pending_replica_that_belongs_to_no_deploy():
    state = edit_release({"web.status": "pending", "web.deploy": ""})
    assert not _awaits_its_turn(state, state.allocations[ALLOCS["web"]])


def test_outage_alarm_omits_the_probe_result_if_the_node_has_sent_no_report():
    assert _describe_last_probe(edit_release({}).allocations.values(), {}) == ""


def test_node_usage_includes_a_pending_task_with_the_name_of_a_removed_service():
    state = edit_release(RUNNING | {"web.change.action": "remove", "web.change.batch": 1})
    texts = dict.fromkeys(("id", "spec_hash", "image", "digest", "node", "address"), "")
    run = TaskRun(name="web", deploy=DEPLOY, cpu_milli=100, memory_bytes=1, **texts)
    assert not _awaits_its_turn(state, run)


@pytest.mark.parametrize("replicas", [0, 1])
def test_slow_deploy_raises_an_outage_alarm_unless_the_service_is_scaled_to_zero(replicas):
    edits = {"deploy.vacated": (("web", 0),), "web.status": "starting"}
    state = edit_release(RUNNING | edits | {"web.spec.replicas": replicas})
    alarms = evaluate_service_alarms(state, state.time_ms + 120_000)
    assert any("web is down: deploy" in alarm.summary for alarm in alarms) is bool(replicas)

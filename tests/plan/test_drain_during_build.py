"""How a drain of node-1 changes the plan of a deploy that is still building."""

from __future__ import annotations

import pytest

from reconciler.fsm.apply_nodes import find_deploy_needing_node
from reconciler.fsm.commands import RollBackDeploy
from reconciler.fsm.state_records import ReplicaSlot, TaskChange
from reconciler.language.spec import TaskSpec, Volume
from reconciler.plan.drain import services_being_deployed
from reconciler.plan.drain_during_build import iter_commands_for_drains, revise_placement
from tests.plan.watched_release import ALLOCS, BUILDING, DEPLOY, RUNNING, WEB, edit_release

DRAINING = BUILDING | {
    "node-1.draining": True,
    "node-1.status": "draining",
    "web.spec.nodes": ("node-1", "node-2"),
}
ROOM_FOR_ONE = {"node-2.memory_bytes": 3 * WEB.memory_bytes, "web.spec.replicas": 4}
KEPT = {"web.change.slots": (ReplicaSlot("node-1", ALLOCS["web"]),)}
MOVING = {"standby.standby": False, "standby.live": True, "standby.node": "node-2"}
VOLUME = {"web.spec.volumes": (Volume(name="data", path="/data", size_bytes=1),)}


def task_on(node, *allowed):
    return {
        "state.task_specs": {"hash": TaskSpec(name="migrate", image="app:2", nodes=allowed)},
        "deploy.tasks": (TaskChange(task="migrate", action="update", spec_hash="hash", node=node),),
    }


def list_new_nodes(command):
    if isinstance(command, RollBackDeploy):
        return ["postponed"]
    slots = [slot for change in command.changes for slot in change.slots]
    return [item.node for item in (*slots, *command.tasks)]


@pytest.mark.parametrize(
    ("edits", "nodes"),
    [
        ({}, ["node-2"]),
        ({"web.spec.nodes": ("node-1",)}, []),
        (VOLUME | {"origin.kind": "manual"}, []),
        (ROOM_FOR_ONE, ["postponed"]),
        (ROOM_FOR_ONE | {"origin.kind": "manual"}, []),
        (ROOM_FOR_ONE | {"web.change.digest": "built"}, []),
        (ROOM_FOR_ONE | {"deploy.outcome": "rolling_back"}, []),
        (ROOM_FOR_ONE | {"web.live": False}, []),
        (KEPT, []),
        (KEPT | MOVING, ["node-2"]),
        (KEPT | MOVING | {"standby.status": "starting"}, []),
        (KEPT | task_on("node-1", "node-1", "node-3"), ["node-3"]),
        (KEPT | task_on("node-1", "node-1"), []),
        (KEPT | task_on("node-2"), []),
    ],
)
def test_deploy_is_placed_again_or_gives_way_only_if_that_helps(edits, nodes):
    state = edit_release(DRAINING | edits)
    commands = iter_commands_for_drains(state, state.deploys[DEPLOY], ())
    assert [node for command in commands for node in list_new_nodes(command)] == nodes


@pytest.mark.parametrize(
    ("edits", "services"),
    [
        (RUNNING, {"web", "worker"}),
        (BUILDING, set()),
        (RUNNING | {"web.change.action": "unchanged"}, {"worker"}),
        (DRAINING, {"web"}),
    ],
)
def test_build_blocks_a_move_only_until_it_has_another_node(edits, services):
    assert services_being_deployed(edit_release(edits)) == services


@pytest.mark.parametrize(
    ("edits", "node", "deploy"),
    [({}, "node-1", DEPLOY), ({}, "node-4", ""), ({"deploy.committed": True}, "node-1", "")],
)
def test_deploy_needs_its_nodes_until_its_switch(edits, node, deploy):
    assert find_deploy_needing_node(edit_release(RUNNING | edits), node) == deploy


@pytest.mark.parametrize(
    "edits",
    [
        {"web.change.action": "remove", "web.change.spec_hash": "", "web.change.slots": ()},
        {"web.spec.per_node": True, "web.spec.nodes": ("node-1",)},
        {"web.spec.replicas": 0},
    ],
)
def test_service_that_would_have_no_replica_is_not_placed_again(edits):
    state = edit_release(DRAINING | edits)
    deploy = state.deploys[DEPLOY]
    assert revise_placement(state, deploy, deploy.find_service_change("web"), ()) is None


@pytest.mark.parametrize(
    ("edits", "is_dropped"),
    [
        ({}, True),
        ({"web.live": True}, False),
        ({"web.live": True, "web.status": "stopping"}, True),
        ({"web.spec.per_node": False}, False),
        ({"node-1.draining": False, "node-1.status": "down"}, False),
    ],
)
def test_plan_drops_only_a_per_node_replica_that_a_drain_has_stopped(edits, is_dropped):
    stopped = {"web.spec.per_node": True, "web.spec.nodes": ("node-1",), "web.live": False}
    state = edit_release(DRAINING | KEPT | stopped | edits)
    deploy = state.deploys[DEPLOY]
    command = revise_placement(state, deploy, deploy.find_service_change("web"), ())
    assert (command and list_new_nodes(command)) == ([] if is_dropped else None)


def test_replica_that_the_plan_already_keeps_does_not_fill_a_second_slot():
    slots = (ReplicaSlot("node-1", ALLOCS["web"]), ReplicaSlot("node-2", ALLOCS["standby"]))
    state = edit_release(DRAINING | MOVING | {"web.change.slots": slots})
    assert list(iter_commands_for_drains(state, state.deploys[DEPLOY], ())) == []


@pytest.mark.parametrize(("room", "nodes"), [(4, ["node-2"] * 3), (3, [])])
def test_new_placement_may_use_its_own_reserved_room_but_not_the_workers(room, nodes):
    edits = {
        "state.allocations": {},
        "web.spec.replicas": 3,
        "web.change.slots": (ReplicaSlot("node-1"), ReplicaSlot("node-2"), ReplicaSlot("node-2")),
        "node-2.memory_bytes": room * WEB.memory_bytes,
    }
    state = edit_release(DRAINING | edits)
    commands = iter_commands_for_drains(state, state.deploys[DEPLOY], ())
    assert [node for command in commands for node in list_new_nodes(command)] == nodes


def test_placement_that_is_still_right_is_not_revised():
    state = edit_release(BUILDING)
    deploy = state.deploys[DEPLOY]
    assert revise_placement(state, deploy, deploy.find_service_change("web"), ()) is None

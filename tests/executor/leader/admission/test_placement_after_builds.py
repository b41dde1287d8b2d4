"""A deploy is placed again only if the cluster has changed during its builds."""

from __future__ import annotations

import pytest

from reconciler.executor.leader.builds import BuildCoordinator
from reconciler.executor.leader.deploy.stage_context import DeployContext
from reconciler.fsm.events import BuildFinishedEvent, Event
from reconciler.fsm.state_records import ReplicaSlot
from tests.executor.leader.reported_release import ReportedRelease
from tests.plan.watched_release import DEPLOY, RUNNING, edit_release

PLANNED_FOR_ONE_NODE = RUNNING | {
    "deploy.started_ms": 50_000,
    "deploy.changes": tuple(
        change for change in edit_release({}).deploys[DEPLOY].changes if change.service == "web"
    ),
    "state.deploy_events": {DEPLOY: (Event(1, 60_000, DEPLOY, BuildFinishedEvent("web", 10)),)},
    "web.change.from_revision": 2,
    "web.spec.nodes": (),
    "web.spec.replicas": 2,
    "web.change.slots": (ReplicaSlot("node-1"),) * 2,
}
JOINED = {"node-2.since_ms": 55_000}


@pytest.mark.parametrize(
    ("edits", "is_spread"),
    [
        pytest.param({}, False, id="no-change"),
        pytest.param(JOINED, True, id="node-joined"),
        pytest.param({"web.scheduled_ms": 55_000}, True, id="replica-moved"),
        pytest.param(JOINED | {"state.deploy_events": {}}, False, id="no-build"),
        pytest.param(JOINED | {"deploy.pulls_begun": True}, False, id="already-pulling"),
    ],
)
def test_replicas_are_spread_again_after_a_change_during_the_build(edits, is_spread):
    release = ReportedRelease(PLANNED_FOR_ONE_NODE | edits)
    context = DeployContext(release.ledger, release.agents, DEPLOY, None, None, None)
    release.run(BuildCoordinator(None, None).run(context, 1))
    (change,) = context.current_deploy_record.changes
    assert len({slot.node for slot in change.slots}) == (2 if is_spread else 1)
    assert (release.ledger.state.index > release.state.index) == is_spread

"""A truth table of retention: in each row, a single rule keeps a record, or none does."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, DeployTrigger, ReleaseGates, Source
from reconciler.plan.releases.retention import list_deploys_to_keep
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.release_shop import YEAR_MS, Shop, report

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def play(shop: Shop, story: str) -> str:
    """Take the steps of a story, and return the deploy of the step with a `*`.

    `web`, `worker`, `both`, `task` and `route` commit such a change, and `web:3` makes three
    commits. `stage` adds a later stage that runs the live commit, and needs approvals.
    """
    cluster = shop.harness.cluster
    versions = {"web": 0, "worker": 0, "route": 0, "task": 0}
    steps = []
    for word in story.split():
        name, _, count = word.partition(":")
        steps += [name] * int(count or 1)
    marked = ""
    for number, word in enumerate(steps, 1):
        step = word.removeprefix("*")
        for name in ("web", "worker") if step in ("both", "fail", "outage", "hotfix") else (step,):
            versions[name] = number
        route = f'route "h{versions["route"]}.test" {{ }}'
        text = service_manifest("web", extra=f'user = "{versions["web"]}"\n{route}')
        if "remove" not in versions:
            text += service_manifest("worker", extra=f'user = "{versions["worker"]}"')
        if versions["task"]:
            text += report(versions["task"])
        match step:
            case "stage":
                gates = ReleaseGates(after="shop", approval=True)
                live = shop.state.sources["shop"].applied
                cluster.submit(c.PutSource(Source(name="prod", url="file:///shop", gates=gates)))
                cluster.submit(c.RecordSourcePoll(name="prod", status="synced", applied=live))
            case "fail" | "outage":
                deploy = await shop.start(text)
                failure = DeployFailure(reason=step, has_external_cause=step == "outage")
                cluster.submit(c.RollBackDeploy(deploy, failure))
                cluster.submit(c.EndRollback(deploy, "rolled_back"))
            case "hotfix" | "manual" | "unwatched":
                watch = "\nwatch = false" if step == "unwatched" else ""
                text = text.replace('user = "0"', f'user = "{number}"{watch}')
                await shop.harness.deploy(text)
            case "restart":
                origin = DeployTrigger(kind="restart")
                shop.harness.execute(await shop.harness.restart("web", origin=origin))
            case "rollback":
                await shop.roll_back()
                cluster.submit(c.ReleaseSourceHold("shop"))
            case _:
                await shop.push(text)
        if word != step:
            marked = list(shop.state.deploys)[-1]
    return marked


ROWS = {
    # The story; whether the deploy is kept; whether its revision of web is kept.
    "fifth release": ("*both route:4", True, True),
    "sixth release": ("*both both:5", False, True),
    "seventh release": ("*both both:6", False, False),
    "newest release of other containers": ("both *route both route:7", True, True),
    "older release of those containers": ("both *route route both route:7", False, False),
    "older release of the live containers": ("both *route route:7", False, False),
    "fifth containers": ("*both both:4 route:7", True, True),
    "sixth containers": ("*both both:5 route:7", False, False),
    "containers of a neighbour": ("both *route worker route:7", True, True),
    "containers of a task": ("task *route task route:7", True, True),
    "containers behind a busy neighbour": ("*both web worker:7 route:7", False, True),
    "rolled-back containers take no place": ("*both both:3 both rollback both route:7", True, True),
    "origin of a running version": ("*both web:7", True, False),
    "commit of a live hotfix": ("*both hotfix:7", True, True),
    "failure": ("both *fail both:7", True, False),
    "failure with an external cause": ("both *outage both:7", False, False),
    "version that a failure replaced": ("*both fail both:7", True, False),
    "rollback": ("both:2 *rollback both:7", True, False),
    "target of a rollback": ("*both both rollback both:7", True, False),
    "removal after a kept deploy": ("both fail both *remove web:7", True, False),
    "removal before all kept deploys": ("both *remove web:7", False, False),
    "restart": ("both *restart both:7", False, False),
    "release that awaits approval": ("both stage *both both:7", True, True),
    "deploy after an awaited release": ("both stage both *outage both:7", True, False),
    "origin of an awaited version": ("*both web stage web both:7", True, False),
    "origin of no awaited version": ("*both web stage both:8", False, False),
    "release that too many have followed": ("both stage *both both:13", False, False),
    "fifth manual version": ("*manual manual:4 restart:6", False, True),
    "sixth manual version": ("*manual manual:4 unwatched", False, False),
    "sixth manual version while a watch may revert one": ("*manual manual:5", False, True),
    "seventh manual version": ("*manual manual:6", False, False),
}


@pytest.mark.parametrize(("story", "has_deploy", "has_revision"), ROWS.values(), ids=ROWS)
async def test_record_is_kept_only_while_a_rule_needs_it(
    harness: AdmissionHarness, story: str, has_deploy: bool, has_revision: bool
) -> None:
    shop = Shop(harness)
    marked = await play(shop, story)
    state = shop.state
    deploys = list_deploys_to_keep(state, state.time_ms + YEAR_MS)
    revisions = [revision.deploy for revision in state.services["web"].revisions]
    assert (marked in deploys, marked in revisions) == (has_deploy, has_revision)
    assert list_deploys_to_keep(state, 0) == ()

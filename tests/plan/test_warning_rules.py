"""Truth tables for the warnings of a deploy or a rollback.

The expected values are those of "Set the Host header of the check" in `health-checks.md`, and of
"Rollbacks of a service" and "Warnings of a source" in `release-rules.md`.
"""

import pytest
from msgspec.structs import replace

from reconciler.executor.leader import deploy_warnings, memory_warnings
from reconciler.executor.leader.admission.rollback_route_advice import advise_on_kept_routes
from reconciler.executor.leader.deploy import memory_failures
from reconciler.executor.leader.volumes.rescue_advice import _find_replacing_deploy
from reconciler.executor.rpc.resource_usage import ContainerMemoryUsage, ResourceUser
from reconciler.fsm.state_records import DeployFailure, Preview, ReleaseGates, Source
from reconciler.plan.probe_hosts import warn_about_probe_host
from reconciler.plan.releases.commit_progress import list_deploys_with_current_warnings
from tests.plan.cluster import make_routes
from tests.plan.reporting_agents import HEALTHY, make_agents
from tests.plan.revision_history import make_history, step
from tests.plan.watched_release import ALLOCS, DEPLOY, RUNNING, WEB, edit_release

STATE = edit_release({})
OLD = STATE.services["web"].revisions[0]
HTTP = replace(WEB.health, kind="http")
(ROUTE_A,) = make_routes("a.test")
(ROUTE_B,) = make_routes("b.test")
PROBED = replace(WEB, health=HTTP, routes=(ROUTE_B,))
EXTENDED = replace(PROBED, routes=(ROUTE_A, ROUTE_B))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (PROBED, EXTENDED, True),
        (None, EXTENDED, False),
        (PROBED, None, False),
        (EXTENDED, PROBED, False),
        (PROBED, replace(EXTENDED, health=replace(HTTP, kind="tcp")), False),
        (PROBED, replace(EXTENDED, health=replace(HTTP, host="c.test")), False),
        (PROBED, replace(PROBED, routes=(replace(ROUTE_A, redirect="b.test"), ROUTE_B)), False),
    ],
)
def test_plan_warns_if_a_new_route_supplies_the_probe_host(old, new, expected):
    assert bool(warn_about_probe_host(old, new)) is expected


REMOVES_HOST = "removes its routes for a.test"


@pytest.mark.parametrize(
    ("digests", "route", "target", "hold", "expected"),
    [
        ("v1 v2 v3", ROUTE_A, 2, False, None),
        ("v1 v2 v3", ROUTE_B, 2, False, (REMOVES_HOST, "--keep-routes")),
        ("v1 v2 v3", ROUTE_B, 1, True, (REMOVES_HOST, "--keep-routes --to 1 --hold")),
        ("v1 v2 v2", ROUTE_A, 2, False, ("changes no container", "--keep-routes")),
        ("v2 v2 v2", ROUTE_A, 2, False, ("changes no container", "--keep-routes would need")),
    ],
)
def test_rollback_warns_if_it_changes_no_container_or_removes_a_host(
    digests, route, target, hold, expected
):
    state = make_history(map(step, digests.split()))
    *earlier, live = state.services["web"].revisions
    revisions = (*(replace(item, spec_hash="earlier") for item in earlier), live)
    web = replace(state.services["web"], revisions=revisions)
    specs = state.specs | {"earlier": replace(state.spec_of_revision(OLD), routes=(route,))}
    state = replace(state, specs=specs, services={"web": web})
    targets = {"web": web.find_revision(target)}
    warning = "".join(advise_on_kept_routes(state, targets, {}, hold=hold))
    if expected is None:
        assert not warning
    else:
        effect, advice = expected
        assert warning.startswith(f"this rollback of web {effect};")
        assert warning.partition("; if the plain rollback")[0].endswith(advice)


V1, V2 = map(step, ("v1", "v2"))
FAILED = step("bad", committed=False, outcome="rolled_back")
REVERTED = [step("v2", reverted_by="d-3"), step("v1", "watch", reverts="d-2")]


@pytest.mark.parametrize(
    ("steps", "commit", "expected"),
    [
        ([V1, V2], "", "d-2"),
        ([V1, V2], "1" * 40, "d-1"),
        ([V1, V2], "9" * 40, ""),
        ([V1, V2, V2, V2], "", "d-4 d-2"),
        ([V1, FAILED], "", "d-1 d-2"),
        ([V1, FAILED, V2], "", "d-3"),
        ([V1, step("v1", "restart")], "", "d-1"),
        ([V1, *REVERTED], "", "d-1 d-3"),
        ([V1, *REVERTED, V1], "", "d-4 d-1"),
        ([step("v1", "manual"), FAILED], "", "d-2"),
    ],
)
def test_source_shows_warnings_of_its_live_versions_and_later_failures(steps, commit, expected):
    deploys = list_deploys_with_current_warnings(make_history(steps), "prod", commit)
    assert [deploy.id for deploy in deploys] == expected.split()


@pytest.mark.parametrize(
    ("alloc", "edits", "expected"),
    [
        ("standby", {}, DEPLOY),
        ("standby", {"web.service.live": 0}, None),
        ("web", {}, None),
        ("web", RUNNING, DEPLOY),
    ],
)
def test_rescue_is_reported_by_the_deploy_that_replaced_the_container(alloc, edits, expected):
    state = edit_release(edits)
    deploy = _find_replacing_deploy(state, state.allocations[ALLOCS[alloc]])
    assert (deploy and deploy.id) == expected


@pytest.mark.parametrize(("no_cache", "expected"), [(False, ["d-2", "d-1"]), (True, ["d-2"])])
def test_rebuild_replaces_the_warnings_of_the_earlier_build(no_cache, expected):
    state = make_history([V1, V1])
    last = state.deploys["d-2"]
    last = replace(last, origin=replace(last.origin, no_cache=no_cache))
    state = replace(state, deploys=state.deploys | {last.id: last})
    assert [item.id for item in list_deploys_with_current_warnings(state, "prod", "")] == expected


MORE = f"there are more warnings; see all of them with: mill deploy-show {DEPLOY} -f"


@pytest.mark.parametrize(
    ("edits", "count"),
    [
        ({"deploy.warnings": ("other",) * 29}, 1),
        ({"deploy.warnings": ("other",) * 30}, 2),
        ({"deploy.warnings": ("other",) * 30 + (MORE,)}, 1),
        ({"deploy.warnings": ("new",)}, 0),
        ({"state.deploys": {}}, 0),
    ],
)
def test_deploy_with_30_warnings_refers_once_to_the_others(edits, count):
    assert len(deploy_warnings._make_commands(edit_release(edits), DEPLOY, "new")) == count


FULL = replace(HEALTHY, was_node_full=True)
PREVIEW = {"state.preview_sources": {"prod": Preview(parent_source="app", ref="", slug="")}}
LATER_STAGE = Source(name="later", url="", gates=ReleaseGates(after="prod"))
STAGE = {"state.sources": {**STATE.sources, "later": LATER_STAGE}}


@pytest.mark.parametrize(
    ("edits", "report", "ending"),
    [
        ({}, FULL, "manifests: mill deploy --strategy recreate"),
        (PREVIEW, FULL, 'commit strategy = "recreate" in web'),
        (STAGE, FULL, 'commit strategy = "recreate" in web'),
        ({"origin.kind": "manual"}, FULL, "same arguments: mill deploy --strategy recreate"),
        ({"origin.kind": "rollback"}, FULL, "repeat the command with --strategy recreate"),
        ({}, HEALTHY, "killed"),
        ({}, None, "killed"),
        ({"web.live": False}, FULL, "killed"),
        ({"web.change.strategy": "recreate"}, FULL, "killed"),
    ],
)
def test_recreate_is_advised_if_two_versions_filled_the_node(edits, report, ending):
    state = edit_release(edits)
    failure = DeployFailure(reason="killed", alloc=ALLOCS["web"])
    advised = memory_failures.add_advice_on_full_node(
        state, make_agents(report), state.deploys[DEPLOY], failure
    )
    assert advised.reason.endswith(ending)


KILLED = {"standby.oom_killed_ms": STATE.time_ms}


@pytest.mark.parametrize(
    ("edits", "report", "expected"),
    [
        ({}, HEALTHY, False),
        ({}, replace(HEALTHY, oom=True), True),
        (KILLED, None, True),
        ({"web.oom_killed_ms": STATE.time_ms}, None, False),
        (KILLED | {"web.change.strategy": "recreate"}, None, False),
        (KILLED | {"deploy.killed_services": ("web",)}, None, False),
    ],
)
def test_deploy_warns_once_if_the_old_version_was_killed(edits, report, expected):
    state = edit_release(edits)
    warnings = memory_failures.make_killed_version_warnings(
        state, make_agents(report), state.deploys[DEPLOY]
    )
    assert any(item.killed_service == "web" for item in warnings) is expected


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({}, True),
        ({"web.spec.replicas": 2}, True),
        (RUNNING, False),
        ({"web.service.live": 0}, False),
        ({"web.live": False}, False),
    ],
)
def test_status_warns_of_a_second_copy_only_between_deploys(edits, expected):
    usage = ContainerMemoryUsage(0, (ResourceUser("container", ALLOCS["web"], 10**9),))
    warning = "".join(
        memory_warnings.warn_about_future_copies(edit_release(edits), {"node-1": usage})
    )
    assert bool(warning) is expected
    assert ("max_unavailable" in warning) is ("web.spec.replicas" in edits)

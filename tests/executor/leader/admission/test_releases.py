"""Releases: what runs, where a rollback goes, what was rolled back before, and what to do next."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.service_rules import evaluate_service_alarms
from reconciler.alarms.source_rules import evaluate_git_source_alarms
from reconciler.api.server.commit_plans import is_commit_on_source_branch
from reconciler.errors import Conflict, NotFound, Unprocessable
from reconciler.executor.leader.admission.change_requests import (
    RestartRequest,
    RollbackRequest,
    ScaleRequest,
    SourceRollbackRequest,
)
from reconciler.executor.leader.admission.rollbacks import check_request_not_overtaken
from reconciler.executor.leader.control_loops import trim_history_command
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    DeployFailure,
    DeployTrigger,
    Preview,
    SourceResume,
    WorkloadMoveBetweenSources,
)
from reconciler.git.forges.commit_status_reporter import find_commit_status
from reconciler.plan.plan_json import SecretPlan
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.next_commit import (
    find_pending_resume,
    list_next_commits,
    list_source_corrections,
)
from reconciler.plan.releases.next_step import (
    find_next_step_for_source,
    would_resume_deploy_rolled_back_head,
)
from reconciler.plan.releases.obstacle_effects import (
    HotfixWouldBeLostError,
    VersionAlreadyRolledBackError,
)
from reconciler.plan.releases.retention import list_task_versions_to_keep
from reconciler.plan.releases.rollback_targets import (
    find_previous_revision,
    list_earlier_good_releases,
    list_good_revisions,
)
from reconciler.plan.releases.rolled_back import images_of_rolled_back_versions
from reconciler.plan.releases.running import list_workloads_running_release
from tests.executor.admission_harness import PINNED, AdmissionHarness, service_manifest
from tests.executor.leader.release_shop import ADA, WATCHED, YEAR_MS, Shop, app, report, shop
from tests.executor.leader.source_with_secrets import (
    FILES,
    FIRST,
    FROM_FILE,
    SECOND,
    THIRD,
    USES_KEY,
    SourceUnderTest,
    live_value,
)

__all__ = ["shop"]

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_reverted_secret_stays_out_until_it_is_retried(shop: Shop):
    good = await shop.release(1)
    await shop.release(1, SECOND)
    shop.revert()
    assert shop.label() == shop.state.sources["shop"].applied == good
    watch = list(shop.state.deploys.values())[-1].origin
    assert (watch.kind, watch.commit, watch.author) == ("watch", good, "")
    await shop.forget_old_history()
    with pytest.raises(VersionAlreadyRolledBackError, match=r"value of secret api\.key"):
        await shop.release(2, SECOND)
    request = shop.request(app(2), FILES[SECOND], is_untrusted=True, may_decrypt=True)
    plan = await shop.harness.admission.plan(request)
    assert plan.secrets == (SecretPlan("api.key", "update", ("web",)),)
    assert [(part.name, part.needs_retry) for part in plan.rolled_back] == [("api.key", True)]
    assert "unless a user retries it" in plan.warnings[0]
    assert SECOND not in repr(plan)
    await shop.release(2, SECOND, retry=True)
    await shop.release(3, SECOND)
    assert live_value(shop.harness) == SECOND


async def test_unrelated_secret_is_no_fix_for_a_failed_version(shop: Shop):
    await shop.release(1)
    deploy = await shop.start(app(1, worker=2), FILES[FIRST])
    shop.harness.cluster.submit(
        c.RollBackDeploy(deploy, DeployFailure(reason="x", service="worker"))
    )
    shop.harness.cluster.submit(c.EndRollback(deploy, "rolled_back"))
    with pytest.raises(VersionAlreadyRolledBackError, match="version of worker"):
        await shop.release(1, SECOND, worker=2)


async def test_commit_during_a_watch_is_rolled_back_with_it(shop: Shop):
    good = await shop.release(1)
    await shop.release(2)
    await shop.release(2)
    shop.revert()
    history = find_release_history(shop.state, "shop")
    assert [r.state for r in history.releases.values()] == ["live", "rolled_back", "rolled_back"]
    assert shop.state.sources["shop"].applied == good
    assert find_previous_revision(shop.state, shop.state.services["web"]) is None


@pytest.mark.parametrize(("user", "value"), [(2, FIRST), (1, SECOND)])
async def test_resume_deploys_a_rollback_again_at_its_own_commit(shop: Shop, user: int, value: str):
    good, bad = await shop.release(1), await shop.release(user, value)
    await shop.roll_back()
    source = shop.state.sources["shop"]
    assert shop.label() == good
    assert find_commit_status(shop.state, source).status == "failing"
    assert would_resume_deploy_rolled_back_head(shop.state, source)
    alarms = [*evaluate_service_alarms(shop.state, 0), *evaluate_git_source_alarms(shop.state, 0)]
    assert [alarm.command for alarm in alarms] == ["mill git show shop"]
    newer = replace(source, head="f" * 40)
    assert find_next_step_for_source(shop.state, newer).command == "mill plan --source shop"
    assert find_commit_status(shop.state, newer).status == "held"
    shop.harness.cluster.submit(c.ReleaseSourceHold("shop"))
    if value == SECOND:  # only the resumed commit itself retries a secret's value
        with pytest.raises(VersionAlreadyRolledBackError):
            await shop.release(user, value, worker=2, discards=("web",))
    again = shop.same_commit(bad, app(user), value, discards=("web",))
    shop.harness.execute(await shop.harness.admission.admit(shop.state, again))
    assert shop.label() == bad


async def test_advice_after_a_force_push_to_the_live_commit_names_no_settings(shop: Shop):
    good, _ = await shop.release(1), await shop.release(2)
    await shop.roll_back()
    step = find_next_step_for_source(shop.state, replace(shop.state.sources["shop"], head=good))
    assert step.advice.startswith(f"the branch is back at {good[:7]}")


async def test_marks_of_skipped_releases_outlive_the_history(shop: Shop):
    good = await shop.release(1)
    for user in (2, 3):
        await shop.release(user)
    await shop.roll_back(good)
    shop.harness.cluster.submit(c.ReleaseSourceHold("shop"))
    await shop.release(4, discards=("web",))
    await shop.forget_old_history()
    earlier = list_earlier_good_releases(find_release_history(shop.state, "shop"))
    assert [release.commit for release in earlier] == [good]
    revisions = list_good_revisions(shop.state, shop.state.services["web"])
    assert [shop.state.spec_of_revision(item).user for item in revisions] == ["4", "1"]


async def test_secret_that_one_service_left_returns_with_no_restart_or_commit(shop: Shop):
    admission = shop.harness.admission
    good = await shop.release(1)
    await shop.release(1, SECOND)
    shop.harness.execute(await admission.admit(shop.state, RollbackRequest("web", None, ADA)))
    restart = await admission.admit(
        shop.state, RestartRequest(["web"], DeployTrigger(kind="restart"))
    )
    shop.harness.execute(restart)
    assert (live_value(shop.harness), shop.label()) == (FIRST, good)
    assert shop.differences() == {"web": "rolled back by ada"}
    assert [alarm.command for alarm in evaluate_service_alarms(shop.state, 0)] == [
        "mill git show shop"
    ]
    hotfix = await shop.harness.admit(service_manifest("web", extra=USES_KEY))
    assert hotfix.start.changes[0].secrets == shop.state.live_revision("web").secrets
    with pytest.raises(Conflict, match="were rolled back"):
        await admission.admit(shop.state, RollbackRequest("web", None, ADA))
    with pytest.raises(VersionAlreadyRolledBackError):
        await shop.release(2, SECOND)
    await shop.release(2, THIRD)


async def test_change_of_variables_is_a_release_that_can_be_rolled_back(shop: Shop):
    text, admission = 'variables { user = "0" }\n' + app("${var.user}"), shop.harness.admission
    for user in ("1", "2"):
        source = replace(shop.state.sources["shop"], variables=(("user", user),))
        shop.harness.cluster.submit(c.UpdateSource(source, ("variables",), "", ""))
        request = shop.same_commit("a" * 40, text, FIRST, variables={"user": user})
        shop.harness.execute(await admission.admit(shop.state, request))
        shop.harness.cluster.submit(
            c.RecordSourcePoll(name="shop", status="synced", head="a" * 40, applied="a" * 40)
        )
    first, second = find_release_history(shop.state, "shop").releases
    with pytest.raises(Conflict, match=f"no longer runs release {first}"):
        await admission.admit(shop.state, SourceRollbackRequest("shop", first, ADA, "", "", first))
    shop.harness.execute(
        await admission.admit(shop.state, SourceRollbackRequest("shop", "", ADA, "", "", second))
    )
    assert shop.state.live_spec("web").user == "1"
    assert find_release_history(shop.state, "shop").live.variables == {"user": "1"}
    step = find_next_step_for_source(shop.state, shop.state.sources["shop"])
    assert step.command == "mill git set shop --var user=1"
    request = shop.same_commit("a" * 40, text, FIRST, variables={"user": "1"})
    shop.harness.execute(await admission.admit(shop.state, request))
    assert (shop.state.sources["shop"].hold, shop.differences()) == (None, {})


async def test_advice_after_reverted_variables_is_to_change_them_back(shop: Shop):
    text = 'variables { user = "0" }\n' + app("${var.user}")
    for variables in ({}, {"user": "2"}):
        source = replace(shop.state.sources["shop"], variables=tuple(variables.items()))
        shop.harness.cluster.submit(c.UpdateSource(source, ("variables",), "", ""))
        request = shop.same_commit("a" * 40, text, FIRST, variables=variables)
        shop.harness.execute(await shop.harness.admission.admit(shop.state, request))
    shop.revert()
    [alarm] = evaluate_git_source_alarms(shop.state, shop.state.time_ms)
    assert alarm.command == "mill git set shop --unset-var user"


@pytest.mark.slow
async def test_five_good_releases_outlive_failures_and_the_history(shop: Shop):
    commits = [await shop.release(user) for user in range(1, 8)]
    for user in range(10, 17):
        await shop.release(user)
        shop.revert()
    await shop.forget_old_history()
    assert len(shop.state.services["web"].revisions) <= 11
    for user in (6, 5, 4, 3):
        await shop.roll_back()
        assert (shop.state.live_spec("web").user, shop.label()) == (str(user), commits[user - 1])


async def test_differences_name_the_user_who_acted(shop: Shop):
    harness = shop.harness
    good = await shop.release(1)
    by_bob = DeployTrigger(kind="scale", author="bob")
    harness.execute(await harness.admission.admit(shop.state, ScaleRequest("web", 2, by_bob)))
    await shop.release(2)
    shop.revert()
    assert (shop.differences(), shop.label()) == ({"web": "scaled by bob"}, good)
    hotfix = service_manifest("worker", extra='user = "9"')
    await harness.deploy(hotfix, origin=DeployTrigger(author="eve"))
    harness.execute(await harness.admission.admit(shop.state, ScaleRequest("worker", 2, by_bob)))
    assert (shop.differences()["worker"], shop.label("worker")) == ("hotfix by eve", "")
    assert list_workloads_running_release(shop.state, shop.state.sources["shop"]) == ["web"]
    harness.execute(await harness.admission.admit(shop.state, ScaleRequest("worker", 1, by_bob)))
    merged = await shop.release(1, worker=9)
    assert shop.label("worker") == merged


async def test_rollback_of_a_service_is_rejected_if_its_target_has_changed(shop: Shop):
    for user in (1, 2, 3):
        await shop.release(user)
    with pytest.raises(Conflict, match="now goes to revision 2"):
        await shop.harness.admission.admit(
            shop.state, RollbackRequest("web", None, ADA, expected_to=1)
        )


async def test_only_the_head_of_a_source_may_be_decrypted_for_a_plan(shop: Shop):
    head, source = await shop.release(1), shop.state.sources["shop"]
    assert is_commit_on_source_branch(shop.state, source, head)
    assert not is_commit_on_source_branch(shop.state, source, "b" * 40)
    assert not is_commit_on_source_branch(shop.state, replace(source, require_signed="k"), head)


async def test_version_that_failed_its_deploy_stays_out_after_a_trim(shop: Shop):
    await shop.release(1)
    shop.fail(await shop.start(app(2), FILES[FIRST]))
    await shop.forget_old_history()
    with pytest.raises(VersionAlreadyRolledBackError):
        await shop.release(2)


async def test_failed_secret_stays_out_if_its_commit_also_adopted_a_hotfix(shop: Shop):
    await shop.release(1)
    await shop.harness.deploy(service_manifest("worker", extra='user = "2"'))
    shop.fail(await shop.start(app(1, worker=2), FILES[SECOND]))
    with pytest.raises(VersionAlreadyRolledBackError, match="value of secret"):
        await shop.release(2, SECOND, worker=2)


@pytest.mark.parametrize(("is_recorded", "user"), [(False, 1), (True, 2)])
async def test_rollback_skips_a_discarded_hotfix(shop: Shop, is_recorded: bool, user: int):
    """Only the record can tell a discard from a commit that also changes the service."""
    await shop.release(1, worker=9)
    await shop.release(1)
    await shop.harness.deploy(service_manifest("worker", extra='user = "7"'))
    await shop.push(app(1, worker=user), FILES[FIRST], discards=("worker",))
    if not is_recorded:  # as before 0.13.0
        deploys = {
            key: replace(item, inputs=item.inputs and replace(item.inputs, discarded=()))
            for key, item in shop.state.deploys.items()
        }
        shop.harness.cluster.state = replace(shop.state, deploys=deploys)
    await shop.roll_back()
    assert shop.state.live_spec("worker").user == ("9" if user == 1 else "1")


async def test_hold_of_an_earlier_version_that_dropped_a_kept_hotfix_keeps_its_state(shop: Shop):
    """0.12.0 returned to a commit without the hotfix that the commit had kept."""
    first = await shop.release(1)
    await shop.harness.deploy(service_manifest("worker", extra='user = "7"'))
    second = await shop.release(2)
    await shop.release(3)
    commits = {key: item for key, item in shop.state.deploys.items() if item.origin.kind == "git"}
    state, shop.harness.cluster.state = shop.state, replace(shop.state, deploys=commits)
    await shop.roll_back()
    shop.harness.cluster.state = replace(shop.state, deploys=state.deploys | shop.state.deploys)
    history = find_release_history(shop.state, "shop")
    assert (history.live.commit, history.live.hotfixed) == (second, [])
    assert shop.state.sources["shop"].hold.commit == second
    await shop.roll_back()
    assert (shop.label(), shop.state.live_spec("worker").user) == (first, "1")


async def test_trim_keeps_of_the_old_deploys_only_a_failure_and_its_predecessors(shop: Shop):
    async def abandon(text: str, **cause: bool) -> None:
        deploy = await shop.start(text, FILES[FIRST])
        shop.harness.cluster.submit(c.RollBackDeploy(deploy, DeployFailure(reason="x", **cause)))
        shop.harness.cluster.submit(c.EndRollback(deploy, "rolled_back"))

    await shop.push(service_manifest("blog"))
    await shop.push(service_manifest("worker", extra='user = "1"'))  # an earlier removal
    await shop.push(app(1) + report(1), FILES[FIRST])
    needed = {find_release_history(shop.state, "shop").live.id}
    await shop.harness.deploy(app(7).removeprefix(FROM_FILE) + report(7))
    shop.revert()
    needed.add(list(shop.state.deploys)[-1])  # the revert precedes the failure for `web`
    await abandon(app(2) + report(1), has_external_cause=True)
    needed.add(failure := await shop.start(app(1) + report(2), FILES[SECOND]))
    shop.fail(failure)
    await abandon(app(2), cancelled=True)  # would remove the task
    shop.harness.execute(await shop.harness.scale("web", 2, DeployTrigger(kind="scale")))
    # This discards no hotfix, so no release depends on it.
    await shop.push(app(2) + report(1), FILES[FIRST], discards=("web",))
    old = set(shop.state.deploys)
    for user in range(3, 9):
        await shop.push(app(user, worker=user) + report(user), FILES[FIRST])
    assert trim_history_command(shop.state, shop.state.time_ms).keep == ()
    assert old & {*trim_history_command(shop.state, shop.state.time_ms + YEAR_MS).keep} == needed


async def test_rollback_of_a_service_marks_only_the_versions_that_it_goes_back_past(shop: Shop):
    await shop.push(service_manifest("worker"))
    commits = [await shop.release(user, worker=user) for user in (1, 2, 3, 4)]
    await shop.roll_back(commits[1])
    shop.harness.execute(await shop.harness.rollback("web", 1, ADA))
    for commit in commits[:3]:
        admitted = await shop.harness.admission.admit(
            shop.state, SourceRollbackRequest("shop", commit, ADA)
        )
        is_marked = "this version of web was rolled back before" in admitted.start.warnings
        assert is_marked == (commit == commits[1])
        assert "earlier settings" not in admitted.start.origin.subject


async def test_rollback_without_a_clear_target_or_with_a_hold_of_a_preview_is_refused(shop: Shop):
    admit = shop.harness.admission.admit
    with pytest.raises(NotFound, match="source other not found"):
        await admit(shop.state, SourceRollbackRequest("other", "", ADA))
    with pytest.raises(Conflict, match=r"no longer runs release d-1$"):
        await admit(shop.state, SourceRollbackRequest("shop", "", ADA, expected_release="d-1"))
    for user in (1, 2):
        await shop.release(user)
    with pytest.raises(Unprocessable, match="commit 0000 is ambiguous"):
        await shop.roll_back("0000")
    previews = {"shop": Preview(parent_source="app", ref="refs/heads/a", slug="a")}
    with pytest.raises(Unprocessable, match="it is a preview"):
        await admit(
            replace(shop.state, preview_sources=previews),
            RollbackRequest("web", None, ADA, hold=True),
        )


async def test_rollback_is_overtaken_only_by_a_later_one_of_the_same_workloads(shop: Shop):
    good = await shop.release(1)
    arrival, request = shop.state, RollbackRequest("web", None, ADA)
    await shop.release(2)
    check_request_not_overtaken(request, arrival, shop.state)
    shop.revert()
    for overtaken in (request, SourceRollbackRequest("shop", "", ADA)):
        with pytest.raises(Conflict, match="already rolled back by mill"):
            check_request_not_overtaken(overtaken, arrival, shop.state)
    for other in (
        RollbackRequest("worker", None, ADA),
        RollbackRequest("web", 1, ADA),
        SourceRollbackRequest("shop", good, ADA),
    ):
        check_request_not_overtaken(other, arrival, shop.state)


async def test_service_can_be_rolled_back_without_the_records_of_its_deploys(shop: Shop):
    for user in (1, 2):
        await shop.release(user)
    shop.harness.cluster.state = replace(shop.state, deploys={})
    shop.harness.execute(await shop.harness.rollback("web", None, ADA))
    assert shop.state.live_spec("web").user == "1"


async def test_service_returns_to_a_version_that_is_in_no_recorded_release(shop: Shop):
    await shop.push(service_manifest(extra='user = "1"'))
    shop.harness.cluster.state = replace(shop.state, deploys={})
    for user in (2, 3):
        await shop.release(user)
    for user in "21":
        shop.harness.execute(await shop.harness.rollback("web", None, ADA))
        assert shop.state.live_spec("web").user == user


async def test_revert_of_the_first_recorded_commit_names_no_earlier_one(shop: Shop):
    await shop.push(service_manifest())
    shop.harness.cluster.state = replace(shop.state, deploys={})
    await shop.release(2)
    shop.revert()
    assert find_release_history(shop.state, "shop").live is None
    assert images_of_rolled_back_versions(shop.state, "shop") == [("web", PINNED)]
    assert images_of_rolled_back_versions(replace(shop.state, specs={}), "shop") == []


async def test_commit_removes_a_task_with_a_hotfix_only_if_that_is_discarded(shop: Shop):
    await shop.push(service_manifest() + report(1))
    await shop.harness.deploy(report(2))
    with pytest.raises(HotfixWouldBeLostError, match="report would be removed"):
        await shop.push(service_manifest(), discards=("web",))
    await shop.push(service_manifest(), discards=("report",))
    assert (list(shop.state.services), shop.state.tasks) == (["web"], {})


async def test_hold_ends_only_with_a_commit_that_declares_its_workloads_as_they_run(shop: Shop):
    web = service_manifest()
    await shop.push(web + report(1))
    await shop.push(service_manifest(extra='user = "2"') + report(2))
    await shop.roll_back()
    source = replace(
        shop.state.sources["shop"], moves=(WorkloadMoveBetweenSources("web", "other"),)
    )
    moving = replace(shop.state, sources={"shop": source, "other": replace(source, name="other")})
    for state, text in (
        (shop.state, web + report(3)),
        (shop.state, report(1)),
        (moving, report(1)),
    ):
        request = shop.request(text)
        request = replace(request, origin=replace(request.origin, subject="Revert"))
        with pytest.raises(Unprocessable, match="held after a rollback"):
            await shop.harness.admission.admit(state, request)
    await shop.push(web + report(1))
    assert shop.state.sources["shop"].hold is None


async def test_workload_that_a_rollback_removed_is_reported_when_it_returns(shop: Shop):
    await shop.push(service_manifest())
    await shop.push(service_manifest() + report(1))
    await shop.roll_back()
    shop.harness.cluster.submit(c.ReleaseSourceHold("shop"))
    plan = await shop.harness.admission.plan(shop.request(service_manifest() + report(1)))
    assert [(part.name, part.needs_retry) for part in plan.rolled_back] == [("report", False)]


async def test_resume_is_pending_until_a_later_deploy_replaces_the_rollback(shop: Shop):
    live = await shop.release(1)
    for resume, is_pending in (
        (SourceResume(commit="fix", running="old"), False),
        (SourceResume(commit=live, running=live), False),
        (SourceResume(commit="fix", running=live), True),
        (SourceResume(commit=live, running="old", at_ms=shop.state.time_ms), True),
    ):
        source = replace(shop.state.sources["shop"], resume=resume)
        assert (find_pending_resume(shop.state, source) == resume) == is_pending


@pytest.mark.parametrize(
    "rollback", [RollbackRequest("web", None, ADA), SourceRollbackRequest("shop", "", ADA)]
)
async def test_undone_rollback_leaves_an_unrelated_applied_commit(shop: Shop, rollback):
    for user in (1, 2):
        await shop.release(user)
    shop.harness.execute(await shop.harness.admission.admit(shop.state, rollback))
    shop.revert()
    source = replace(shop.state.sources["shop"], applied="f" * 40, hold=None)
    assert list_source_corrections(shop.state, source) == []


async def test_revert_leaves_the_hotfix_of_a_workload_that_its_deploy_did_not_change(shop: Shop):
    for user in (1, 2):
        await shop.push(app(user) + report(user), FILES[FIRST])
    [watched] = shop.state.deploys_in_post_deploy_watch()
    await shop.harness.deploy(service_manifest("worker", extra='user = "7"') + report(7))
    shop.harness.cluster.state = replace(  # before 0.14.0, a task's hotfix did not end the watch
        shop.state,
        deploys=shop.state.deploys | {watched.id: watched},
        oldest_watched_deploy_id=watched.id,
    )
    shop.revert()
    live = find_release_history(shop.state, "shop").live
    assert live.hotfixed == ["worker"]
    assert live.tasks["report"].spec_hash == shop.state.tasks["report"].spec_hash


async def test_hotfix_keeps_the_rollback_of_a_service_that_earlier_releases_lack(shop: Shop):
    await shop.push(service_manifest("worker"))
    await shop.release(1)
    scaled = await shop.harness.scale("web", 2, DeployTrigger(kind="scale"))
    shop.harness.execute(scaled)
    await shop.release(2, discards=("web",))
    shop.harness.execute(
        await shop.harness.rollback("web", scaled.start.changes[0].to_revision, ADA)
    )
    await shop.harness.deploy(service_manifest("worker", extra='user = "7"'))
    assert find_release_history(shop.state, "shop").live.hotfixed == ["worker"]
    await shop.roll_back()
    assert [shop.state.live_spec(name).user for name in ("web", "worker")] == ["1", "1"]


async def test_hotfix_that_was_rolled_back_is_a_target_again_once_it_is_redeployed(shop: Shop):
    await shop.release(1)
    hotfix = service_manifest("worker", extra='user = "7"')
    await shop.harness.deploy(hotfix)
    await shop.roll_back()
    await shop.harness.deploy(hotfix)
    await shop.harness.deploy(service_manifest("worker", extra='user = "8"'))
    await shop.roll_back()
    assert shop.state.live_spec("worker").user == "7"


async def test_rollback_skips_the_running_version_of_a_service_that_a_revert_left(shop: Shop):
    for user, worker, strategy in ((1, 1, "auto"), (1, 2, "auto"), (2, 2, "rolling")):
        await shop.harness.deploy(
            service_manifest("web", extra=f'user = "{user}"{WATCHED}')
            + service_manifest("worker", extra=f'user = "{worker}"\n strategy = "{strategy}"')
        )
    shop.revert()
    assert shop.state.services["worker"].live == 3
    shop.harness.execute(await shop.harness.rollback("worker", None, ADA))
    assert shop.state.live_spec("worker").user == "1"


async def test_new_secret_does_not_turn_a_scaled_service_into_a_hotfix(shop: Shop):
    await shop.release(1)
    shop.harness.execute(await shop.harness.scale("web", 2, DeployTrigger(kind="scale")))
    await shop.release(1, SECOND)
    assert (live_value(shop.harness), shop.state.live_spec("web").replicas) == (SECOND, 2)
    assert find_release_history(shop.state, "shop").live.hotfixed == []


async def test_rollback_does_not_warn_about_an_unchanged_secret(shop: Shop):
    for user in (1, 2):
        await shop.release(user)
    rollback = await shop.harness.rollback("web", None, ADA)
    assert not [warning for warning in rollback.start.warnings if "secret" in warning]


@pytest.mark.parametrize("kept", ["21", "54321"])
async def test_revert_keeps_the_earlier_versions_of_a_service_without_a_source(shop: Shop, kept):
    for user in range(1, len(kept) + 2):
        await shop.harness.deploy(service_manifest(extra=f'user = "{user}"{WATCHED}'))
    shop.revert()
    revisions = list_good_revisions(shop.state, shop.state.services["web"])
    assert [shop.state.spec_of_revision(item).user for item in revisions] == list(kept)


@pytest.mark.parametrize("hold", [False, True])
async def test_rollback_of_a_service_says_whether_its_source_is_held(shop: Shop, hold: bool):
    for user in (1, 2):
        await shop.release(user)
    request = RollbackRequest("web", None, ADA, hold=hold)
    [warning] = (await shop.harness.admission.admit(shop.state, request)).start.warnings
    assert ("source shop is held" if hold else "use --hold to prevent that") in warning


@pytest.mark.parametrize(
    ("to", "options", "message"),
    [(1, {"also": ("blog",)}, "one service only"), (None, {"hold": True}, "belong to no source")],
)
async def test_rollback_options_that_do_not_fit_the_services_are_refused(
    harness: AdmissionHarness, to: int | None, options: dict, message: str
) -> None:
    for user in (1, 2):
        await harness.deploy(service_manifest(extra=f'user = "{user}"') + service_manifest("blog"))
    with pytest.raises(Unprocessable, match=message):
        await harness.admission.admit(
            harness.cluster.state, RollbackRequest("web", to, ADA, **options)
        )


async def test_rollback_to_a_version_whose_dependency_is_gone_is_refused(shop: Shop):
    await shop.push(service_manifest(extra='depends_on = ["db"]') + service_manifest("db"))
    await shop.push(service_manifest(extra='user = "2"'))
    with pytest.raises(Unprocessable, match=r"web .*db"):
        await shop.harness.rollback("web", None, ADA)


async def test_held_source_returns_to_its_head_only_by_a_resume(shop: Shop):
    first, head = await shop.release(1), await shop.release(2)
    shop.harness.cluster.submit(
        c.RecordSourcePoll(name="shop", status="synced", head=head, applied=head)
    )
    await shop.roll_back(first)
    with pytest.raises(Conflict, match="is the head of") as caught:
        await shop.roll_back(head)
    assert "mill git release shop" in caught.value.hint


async def test_revert_of_a_manual_deploy_is_attributed_to_its_watch(shop: Shop):
    for user in (1, 2):
        text = service_manifest(extra=f'user = "{user}"{WATCHED}')
        await shop.harness.deploy(text, origin=DeployTrigger(author="ada"))
    shop.revert()
    assert list(shop.state.deploys.values())[-1].origin == DeployTrigger(kind="watch")


async def test_commit_that_only_a_branch_reset_replaced_may_be_deployed_again(shop: Shop):
    first, second, head = await shop.release(1), await shop.release(2), "f" * 40
    reset = shop.same_commit(first, app(1), FIRST)
    shop.harness.execute(await shop.harness.admission.admit(shop.state, reset))
    source = replace(shop.state.sources["shop"], applied=first)
    assert list_next_commits(shop.state, source, head, [head, second, first]) == [head, second]


async def test_rollback_to_a_hotfix_restores_the_secret_of_its_commit(shop: Shop):
    commit = await shop.release(1)
    await shop.harness.deploy(service_manifest("worker", extra='user = "7"'))
    hotfix = find_release_history(shop.state, "shop").live.id
    await shop.release(1, SECOND)
    rollback = await shop.roll_back()
    assert rollback.start.origin.subject.startswith(f"shop back to hotfix {hotfix} on {commit[:7]}")
    assert live_value(shop.harness) == FIRST


async def test_hotfix_of_a_source_without_recorded_commits_is_no_release(shop: Shop):
    await shop.release(1)
    shop.harness.cluster.state = replace(shop.state, deploys={})
    await shop.harness.deploy(service_manifest("worker", extra='user = "7"'))
    assert find_release_history(shop.state, "shop").releases == {}


async def test_commit_with_nothing_to_switch_is_a_release_but_a_prune_is_not(shop: Shop):
    await shop.push(service_manifest())
    deploy = await shop.start(service_manifest())
    shop.harness.cluster.submit(c.FinishDeploy(deploy))
    prune = DeployRequest(
        files={}, prune=True, owner="shop", origin=DeployTrigger(kind="git", source="shop")
    )
    shop.harness.execute(await shop.harness.admission.admit(shop.state, prune))
    assert find_release_history(shop.state, "shop").live.id == deploy


async def test_hotfix_of_two_sources_is_a_release_of_each_with_its_own_services(shop: Shop):
    await shop.push(service_manifest())
    await SourceUnderTest(shop.harness, "blog").push(service_manifest("blog"))
    names = {"shop": "web", "blog": "blog"}
    await shop.harness.deploy(
        "".join(service_manifest(name, extra='user = "7"') for name in names.values())
    )
    for source, name in names.items():
        assert find_release_history(shop.state, source).live.hotfixed == [name]


async def test_failed_version_stays_out_after_a_hotfix_with_it_is_reverted(shop: Shop):
    await shop.release(1)
    shop.fail(await shop.start(app(2), FILES[FIRST]))
    await shop.harness.deploy(app(2).removeprefix(FROM_FILE))
    shop.revert()
    with pytest.raises(VersionAlreadyRolledBackError):
        await shop.release(2)


async def test_rollback_that_names_no_release_returns_to_its_commit_and_no_hotfix(shop: Shop):
    await shop.push(service_manifest())
    first = find_release_history(shop.state, "shop").live
    await shop.harness.deploy(service_manifest(extra='user = "7"'))
    await shop.push(service_manifest(extra='user = "2"'))
    request = SourceRollbackRequest("shop", first.commit, ADA)
    start = (await shop.harness.admission.admit(shop.state, request)).start
    shop.harness.cluster.run_deploy(replace(start, hold=replace(start.hold, release="")))
    assert find_release_history(shop.state, "shop").live.id == first.id


@pytest.mark.parametrize(
    ("setting", "kept"),
    [(WATCHED, "7654321"), ("", "765432"), ("; watch = false", "76543")],
    ids=["unproven", "watched", "unwatched"],
)
async def test_service_keeps_five_good_versions_beside_a_watched_one(
    shop: Shop, setting: str, kept: str
):
    for user in range(1, 8):
        await shop.harness.deploy(service_manifest(extra=f'user = "{user}"{setting}'))
    revisions = list_good_revisions(shop.state, shop.state.services["web"])
    assert [shop.state.spec_of_revision(item).user for item in revisions] == list(kept)


async def test_preview_keeps_no_earlier_versions_of_its_tasks(shop: Shop):
    await shop.push(report(1))
    previews = {"shop": Preview(parent_source="app", ref="refs/heads/a", slug="a")}
    assert list_task_versions_to_keep(shop.state, "shop")
    assert not list_task_versions_to_keep(replace(shop.state, preview_sources=previews), "shop")


async def test_rollback_skips_a_release_that_differs_only_in_a_migration(shop: Shop):
    for web, migration in ((1, 1), (2, 1), (2, 2)):
        task = report(migration).replace("cpu", 'run = "before"\n cpu')
        admitted = await shop.admit(service_manifest(extra=f'user = "{web}"') + task)
        tasks = tuple(replace(change, run="") for change in admitted.start.tasks)  # starts no run
        shop.harness.execute(replace(admitted, start=replace(admitted.start, tasks=tasks)))
    earlier = list_earlier_good_releases(find_release_history(shop.state, "shop"))
    assert [release.services["web"].spec.user for release in earlier] == ["1"]


async def test_revision_of_a_release_outlives_later_scalings(shop: Shop):
    await shop.push(service_manifest(extra='user = "1"'))
    for replicas in (2, 3) * 3:
        shop.harness.execute(await shop.harness.scale("web", replicas, DeployTrigger(kind="scale")))
    await shop.push(service_manifest(extra='user = "2"'))
    await shop.roll_back()
    spec = shop.state.live_spec("web")
    assert (spec.user, spec.replicas) == ("1", 1)


async def test_trim_keeps_a_skipped_release_only_if_it_has_a_new_version(shop: Shop):
    for user in range(1, 5):
        await shop.push(service_manifest(extra=f'user = "{user}"'))
    for _ in range(2):
        await shop.push(service_manifest(extra='user = "4"'))
    await shop.harness.deploy(service_manifest(extra='user = "7"'))
    await shop.push(service_manifest(extra='user = "5"'), discards=("web",))
    *_, unchanged, _last_unchanged, _hotfix, _discard = shop.state.deploys
    kept = trim_history_command(shop.state, shop.state.time_ms + YEAR_MS).keep
    assert set(shop.state.deploys) - set(kept) == {unchanged}


async def test_rollback_to_a_release_whose_revision_is_gone_is_refused(shop: Shop):
    # The first release stays, because no later one has passed its watch.
    _, second, *_ = [await shop.release(user) for user in range(1, 10)]
    with pytest.raises(Conflict, match="the revision of web from that commit is no longer kept"):
        await shop.roll_back(second)

"""What a source may deploy after a rollback, and how its stored record is corrected."""

# ruff: noqa: F811
from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.admission.change_requests import SourceRollbackRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    DeployTrigger,
    ReleaseGates,
    SourceDeployHold,
    SourceSuspension,
)
from reconciler.plan.releases.next_commit import (
    list_next_commits,
    list_source_corrections,
    make_command_to_keep_suspension,
)
from reconciler.plan.releases.obstacle_effects import VersionAlreadyRolledBackError
from reconciler.plan.releases.sync_requests import find_sync_options
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.promotion_sources import add_sources, commit, digest, stage
from tests.executor.leader.release_shop import ADA, Shop, app, shop  # noqa: F401
from tests.executor.leader.source_with_secrets import FILES, FIRST, FROM_FILE, SECOND, USES_KEY

pytestmark = pytest.mark.asyncio(loop_scope="session")


def list_corrections(shop: Shop, **fields: object) -> list[c.AnyCommand]:
    return list_source_corrections(shop.state, replace(shop.state.sources["shop"], **fields))


async def test_retry_deploys_a_reverted_commit_that_is_no_longer_the_head(shop: Shop):
    good, bad, head = await shop.release(1), await shop.release(2), "f" * 40
    shop.revert()
    source, commits = shop.state.sources["shop"], [head, bad, good]
    assert list_next_commits(shop.state, source, head, commits) == [head]
    assert list_next_commits(shop.state, source, head, commits, retry=True) == [head, bad]


async def test_resume_retries_only_its_own_commit_and_only_once(shop: Shop):
    _, bad = await shop.release(1), await shop.release(2)
    await shop.roll_back()
    held_ms = shop.state.sources["shop"].hold.at_ms
    source = shop.harness.cluster.submit(c.ResumeHeldSource("shop", bad, held_ms)).sources["shop"]
    assert find_sync_options(source, bad).forced
    assert not find_sync_options(source, "f" * 40).forced
    request = shop.same_commit(bad, app(2), FIRST, discards=("web",))
    shop.harness.execute(await shop.harness.admission.admit(shop.state, request))
    assert not find_sync_options(shop.state.sources["shop"], bad).forced


async def test_rollback_withdraws_only_the_earlier_approval_of_the_commit_that_it_undid(shop: Shop):
    submit, waiting = shop.harness.cluster.submit, "f" * 40
    _, bad = await shop.release(1), await shop.release(2)
    submit(c.SetReleaseGates("shop", ReleaseGates(approval=True)))
    for approved in (bad, waiting):
        submit(c.ApproveCommit("shop", approved, "ada"))
    await shop.roll_back()
    assert list_corrections(shop) == [c.WithdrawApproval("shop", bad)]
    submit(c.WithdrawApproval("shop", bad))
    submit(c.ApproveCommit("shop", bad, "ada"))
    assert list_corrections(shop) == []


async def test_rollback_of_new_settings_keeps_the_approval_of_the_live_commit(shop: Shop):
    live = await shop.release(1)
    request = shop.same_commit(live, app(2), FIRST)
    shop.harness.execute(await shop.harness.admission.admit(shop.state, request))
    shop.harness.cluster.submit(c.SetReleaseGates("shop", ReleaseGates(approval=True)))
    shop.harness.cluster.submit(c.ApproveCommit("shop", live, "ada"))
    await shop.roll_back()
    assert list_corrections(shop) == []
    shop.revert()
    assert list_corrections(shop, hold=None) == []


async def test_suspension_in_the_status_is_made_permanent_unless_a_restore_set_it(shop: Shop):
    assert list_corrections(shop) == []
    assert make_command_to_keep_suspension(shop.state.sources["shop"]) is None
    assert list_corrections(shop, status="suspended") == [c.SuspendSource("shop")]
    shop.harness.cluster.state = replace(shop.state, drill=True)
    assert list_corrections(shop, status="suspended") == []


async def test_applied_commit_that_was_reverted_is_corrected_unless_deploys_are_paused(shop: Shop):
    old, good, _, bad = [await shop.release(user) for user in (1, 2, 3, 3)]
    shop.revert()
    [correction] = list_corrections(shop, applied=bad)
    assert (correction.status, correction.applied, correction.quarantine) == ("failing", good, bad)
    assert list_corrections(shop, applied=old) == []
    hold = SourceDeployHold(source="shop")
    assert list_corrections(shop, applied=bad, hold=hold) == []
    assert list_corrections(shop, applied=bad, suspension=SourceSuspension()) == []


async def test_reverted_settings_of_the_live_commit_cause_no_command_that_is_rejected(shop: Shop):
    good = await shop.release(1)
    request = shop.same_commit(good, app(2), FIRST)
    shop.harness.execute(await shop.harness.admission.admit(shop.state, request))
    later = await shop.release(2)
    shop.revert()
    assert list_corrections(shop, applied=later) == []


async def test_corrected_secret_is_a_fix_for_a_failed_version_that_reads_it(shop: Shop):
    await shop.release(1)
    shop.fail(await shop.start(app(2), FILES[FIRST]))
    with pytest.raises(VersionAlreadyRolledBackError, match=r"by deploy d-\d+: web exited"):
        await shop.release(2)
    await shop.release(2, SECOND)
    assert shop.state.live_spec("web").user == "2"


async def test_failed_service_that_never_ran_stays_out(shop: Shop):
    shop.fail(await shop.start(service_manifest()))
    with pytest.raises(VersionAlreadyRolledBackError):
        await shop.push(service_manifest())


async def test_plan_names_only_the_workloads_that_return_to_a_rolled_back_version(shop: Shop):
    for user in (1, 2):
        await shop.release(user, worker=user)
    await shop.roll_back()
    shop.harness.cluster.submit(c.ReleaseSourceHold("shop"))
    request = shop.request(app(2, worker=3), FILES[FIRST], discards=("web", "worker"))
    plan = await shop.harness.admission.plan(request)
    assert [part.name for part in plan.rolled_back] == ["web"]


async def test_hold_survives_polls_and_other_deploys_but_does_not_hide_an_outage(shop: Shop):
    for user in (1, 2):
        await shop.release(user)
    await shop.roll_back()
    submit, hold = shop.harness.cluster.submit, shop.state.sources["shop"].hold
    for origin in (
        DeployTrigger(kind="git", source="shop"),  # as `mill git remove --prune` has
        DeployTrigger(kind="manual", source="shop", commit="f" * 40),
    ):
        shop.harness.cluster.run_deploy(c.StartDeploy(changes=(), budget_ms=1, origin=origin))
    for status in ("unreachable", "suspended"):
        source = submit(c.RecordSourcePoll(name="shop", status=status)).sources["shop"]
        assert (source.status, source.hold) == (status, hold)


async def test_rollback_and_end_of_its_hold_keep_a_suspension_in_the_status(shop: Shop):
    for user in (1, 2):
        await shop.release(user)
    shop.harness.cluster.submit(c.RecordSourcePoll(name="shop", status="suspended"))
    await shop.roll_back()
    assert shop.harness.cluster.submit(c.ReleaseSourceHold("shop")).sources["shop"].is_suspended


async def test_plan_before_a_build_reports_only_the_rolled_back_inputs(harness: AdmissionHarness):
    add_sources(harness)
    for number in (1, 2):
        await stage(harness, commit("staging", number), digest(number))
    request = SourceRollbackRequest("staging", "", ADA)
    harness.execute(await harness.admission.admit(harness.cluster.state, request))
    harness.cluster.state = replace(harness.cluster.state, images={})
    harness.cluster.submit(c.ReleaseSourceHold("staging"))
    for number, names in ((2, ["web-staging", "report-staging"]), (3, [])):
        plan = await harness.admission.plan(replace(commit("staging", number), discard_hotfix=True))
        assert [part.name for part in plan.rolled_back or ()] == names


async def test_moved_tag_is_not_the_version_that_was_rolled_back(shop: Shop):
    text = service_manifest(image=f"{shop.harness.host}/fixed:v1", extra='pull = "always"')
    await shop.push(service_manifest())
    shop.harness.push("fixed", "broken")
    await shop.push(text)
    await shop.roll_back()
    shop.harness.cluster.submit(c.ReleaseSourceHold("shop"))
    shop.harness.push("fixed", "repaired")
    plan = await shop.harness.admission.plan(shop.request(text, discards=("web",)))
    assert (plan.services[0].action, bool(plan.rolled_back)) == ("update", False)


async def test_secret_is_no_fix_for_a_service_whose_host_has_the_same_name(shop: Shop):
    text = FROM_FILE + service_manifest("worker", extra=USES_KEY)
    await shop.push(text, FILES[FIRST])
    text += service_manifest(extra='route "api.key" { }')
    shop.fail(await shop.start(text, FILES[FIRST]))
    with pytest.raises(VersionAlreadyRolledBackError, match="version of web"):
        await shop.push(text, FILES[SECOND])

"""Truth tables for "Rebuilds" in `release-rules.md`."""

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.admission import image_promotion, image_selection, rebuild_decisions
from reconciler.executor.leader.admission.kept_changes import (
    spare_changes_under_rebuilds,
    with_rolled_back_secrets,
)
from reconciler.executor.leader.admission.resolve_stage import _list_undone_rebuilds
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import state_records as r
from reconciler.fsm.apply_images import store_rebuilds
from reconciler.fsm.commands import CommitDeploy
from reconciler.fsm.images import (
    CLUSTER_REGISTRY_HOST,
    BuildInputs,
    ImageName,
    PushedImage,
    WorkloadRebuild,
)
from reconciler.language.spec import ImageBuildSpec
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import DesiredService, _diff_keeping_scale, name_manual_change
from reconciler.plan.releases import image_rebuilds, same_code
from reconciler.plan.releases.image_choice import ImageChoice
from reconciler.plan.releases.versions import WorkloadVersion, have_same_files
from tests.plan.cluster import make_secret_env
from tests.plan.revision_history import make_history, step
from tests.plan.watched_release import DEPLOY, WEB, edit_release

STATE = edit_release({})
OLD, NEW = STATE.services["web"].revisions
BUILT = replace(WEB, build=ImageBuildSpec())
REBUILD = WorkloadRebuild("web", 20)
OLDER = PushedImage(digest="older", size_bytes=1, names=(), nodes=(), at_ms=10)
IMAGE = replace(OLDER, digest=NEW.digest, at_ms=30, rebuilds=(REBUILD,))
REBUILT = {
    "web.spec.build": BUILT.build,
    "state.images": {"older": OLDER, NEW.digest: IMAGE},
    "source.gates": r.ReleaseGates(after="staging"),
}
GOOD = (r.PinnedSecretVersion("key", 1),)
BAD = (r.PinnedSecretVersion("key", 2),)
ROTATION_ROLLED_BACK = [
    step("v1", change={"secrets": GOOD}, secret_versions=GOOD),
    step("v1", change={"secrets": BAD}, secret_versions=BAD),
    step("v1", "rollback", {"secrets": GOOD}),
]


@pytest.mark.parametrize(
    ("steps", "options", "diverged", "takes_new_image", "is_kept"),
    [
        (3, {}, False, False, True),
        (2, {}, False, False, False),
        (3, {"origin": r.DeployTrigger(kind="git", source="prod")}, False, False, False),
        (3, {"discard_hotfix": True}, False, False, False),
        (3, {"rollbacks": ("web",)}, False, False, False),
        (3, {}, True, False, True),
        (3, {}, True, True, True),
    ],
)
def test_rebuild_keeps_the_rollback_of_a_secret(steps, options, diverged, takes_new_image, is_kept):
    state = make_history(ROTATION_ROLLED_BACK[:steps])
    version = r.SecretVersion(version=2, nonce=b"", sealed=b"", at_ms=0)
    state = replace(
        state,
        secrets={"key": r.Secret(name="key", versions=(version,))},
        services={"web": replace(state.services["web"], diverged=diverged)},
    )
    spec = replace(BUILT, env=(make_secret_env("KEY", "key"),))
    desired = DesiredService(spec, "", takes_new_image=takes_new_image)
    origin = r.DeployTrigger(kind="git", source="prod", no_cache=True)
    request = DeployRequest(files={}, **{"origin": origin} | options)
    expected = replace(desired, secrets=GOOD) if is_kept else desired
    assert with_rolled_back_secrets(desired, state, request) == expected


@pytest.mark.parametrize(
    ("edits", "digest", "expected"),
    [
        ({}, "older", True),
        ({}, "unknown", False),
        ({"web.service.live": 0}, "older", True),
        ({"web.service.live": 0}, NEW.digest, False),
        ({"web.service.live": OLD.number}, "older", False),
        ({"web.service.live": OLD.number}, NEW.digest, False),
    ],
)
def test_rebuild_counts_after_a_removal_but_not_after_a_rollback(edits, digest, expected):
    state = edit_release(REBUILT | edits)
    assert image_rebuilds.predates_rebuild(state, "web", digest) is expected
    assert bool(image_rebuilds.describe_image_regression(state, BUILT, digest)) is expected
    assert bool(_list_undone_rebuilds([DesiredService(BUILT, digest)], state)) is expected


@pytest.mark.parametrize(
    ("edits", "expected_ms"),
    [
        ({}, 20),
        ({"source.gates": None}, 0),
        ({"web.service.owner": "other"}, 0),
        ({"web.service.live": 0}, 0),
        ({"web.spec.build": ImageBuildSpec(target="other")}, 20),
    ],
)
def test_staging_uses_no_cache_from_before_a_rebuild_in_production(edits, expected_ms):
    state = edit_release(REBUILT | edits)
    staged = replace(BUILT, name="web-staging")
    assert image_rebuilds.find_cache_cutoff_ms(state, staged, "staging") == expected_ms


def test_source_with_only_an_approval_gate_shares_no_cache_cutoff_with_manual_workloads():
    gates = r.ReleaseGates(approval=True)
    state = edit_release(REBUILT | {"source.gates": gates, "web.service.owner": ""})
    assert image_rebuilds.find_cache_cutoff_ms(state, replace(BUILT, name="api"), "prod") == 0


@pytest.mark.parametrize(("source", "expected_ms"), [("", 20), ("other", 0)])
def test_workload_that_moves_to_another_source_uses_the_cache_cutoff_of_the_new_source(
    source, expected_ms
):
    state = edit_release(REBUILT)
    api = replace(state.services["web"], name="api", live=OLD.number)
    state = replace(state, services=state.services | {"api": api})
    spec = replace(BUILT, name="api")
    assert image_rebuilds.find_cache_cutoff_ms(state, spec, source) == expected_ms


@pytest.mark.parametrize(
    ("edits", "expected_ms"),
    [
        ({}, 20),
        ({"source.gates": None}, 0),
        ({"web.service.owner": "other"}, 0),
        ({"state.services": {}}, 0),
    ],
)
def test_only_a_rebuild_of_the_earlier_stage_is_promoted(edits, expected_ms):
    state = edit_release(REBUILT | {"web.service.owner": "staging"} | edits)
    assert image_rebuilds._find_staged_ms(state, IMAGE, "prod") == expected_ms


@pytest.mark.parametrize(
    ("edits", "expected"),
    [({}, ["web"]), ({"web.spec.build": None}, []), ({"web.change.spec_hash": "pruned"}, [])],
)
def test_rebuild_is_recorded_only_for_built_workloads(edits, expected):
    state = edit_release(REBUILT | {"origin.no_cache": True} | edits)
    stored = image_rebuilds.iter_rebuilds_to_store(state, state.deploys[DEPLOY])
    assert [rebuild.workload for _, rebuild in stored] == expected


@pytest.mark.parametrize(("workload", "kept"), [("web", ()), ("worker", (REBUILD,))])
def test_image_has_the_last_rebuild_of_each_workload(workload, kept):
    later = WorkloadRebuild(workload, 40)
    command = CommitDeploy(DEPLOY, rebuilds=((NEW.digest, later), ("gone", later)))
    state = store_rebuilds(edit_release(REBUILT), command)
    assert state.images[NEW.digest].rebuilds == (*kept, later)


@pytest.mark.parametrize(
    ("steps", "failed_deploy", "is_new_version"),
    [
        ([step("v1"), step(NEW.digest), step("v3")], "d-1", True),
        ([step("v1"), step(NEW.digest), step("v3")], "d-3", False),
        (
            [step("v1"), step(NEW.digest, reverted_by="d-3"), step("v1", "watch", reverts="d-2")],
            "d-1",
            False,
        ),
    ],
)
def test_rebuild_of_a_failed_version_is_new_only_if_it_has_run_since(
    steps, failed_deploy, is_new_version
):
    state = replace(make_history(steps), images=REBUILT["state.images"])
    version = WorkloadVersion(OLD.spec_hash, NEW.digest)
    failed = replace(version, digest="older")
    result = same_code.as_before_rebuild(
        state, "web", version, failed, state.deploys[failed_deploy]
    )
    assert result == (version if is_new_version else failed)


@pytest.mark.parametrize(("spec", "expected"), [(BUILT, True), (WEB, False), (None, False)])
def test_only_the_name_of_a_built_image_identifies_its_files(spec, expected):
    version = WorkloadVersion("spec", "v1", spec)
    assert have_same_files(STATE, version, replace(version, digest="v2")) is expected


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ({}, "scale"),
        ({"origin.kind": "manual", "web.change.diverged": True}, "code"),
        ({"web.service.source_spec_hash": "pruned"}, "code"),
        ({"web.service.live": 0}, "none"),
        ({"state.services": {}}, "none"),
    ],
)
def test_service_was_only_scaled_if_no_hotfix_set_its_replicas(edits, expected):
    scaled = {
        "state.specs": STATE.specs
        | {OLD.spec_hash: BUILT, NEW.spec_hash: replace(BUILT, replicas=5)},
        "web.service.diverged": True,
        "web.service.source_spec_hash": OLD.spec_hash,
    }
    assert same_code.classify_manual_difference(edit_release(scaled | edits), "web") == expected


TAGGED = replace(BUILT, image=f"{CLUSTER_REGISTRY_HOST}/built:files")
BUILD = ImageName("built", "files", 10, BuildInputs())


@pytest.mark.parametrize(
    ("names", "count"),
    [
        ((BUILD,), 0),
        ((), 0),
        ((replace(BUILD, inputs=None),), 1),
        ((replace(BUILD, inputs=BuildInputs(downloads=True)),), 1),
    ],
)
def test_downloads_and_unrecorded_base_images_may_have_changed(names, count):
    state = edit_release({"state.images": {"older": replace(OLDER, names=names)}})
    assert len(list(rebuild_decisions._iter_unchecked_inputs(TAGGED, "older", state))) == count


@pytest.mark.parametrize(
    ("names", "expected"),
    [((BUILD,), False), ((replace(BUILD, tag="earlier"),), False), ((), True)],
)
def test_image_has_a_newer_build_if_it_has_lost_its_tag(names, expected):
    state = edit_release({"state.images": {"older": replace(OLDER, names=names)}})
    assert rebuild_decisions._has_newer_build(TAGGED, "older", state) is expected


HOTFIXED = {
    "state.specs": STATE.specs
    | {OLD.spec_hash: replace(BUILT, image="other"), NEW.spec_hash: BUILT},
    "origin.kind": "manual",
    "web.change.diverged": True,
    "web.service.diverged": True,
    "web.service.source_spec_hash": OLD.spec_hash,
}


@pytest.mark.parametrize(
    ("edits", "discards", "is_named"),
    [
        ({}, False, True),
        ({}, True, False),
        ({"state.specs": STATE.specs}, False, False),
        ({"web.spec.image": "other"}, False, False),
    ],
)
def test_sync_names_the_hotfix_that_it_leaves_unpatched(edits, discards, is_named):
    state = edit_release(HOTFIXED | edits)
    assert any(same_code.describe_rebuild(state, "prod", discards_hotfixes=discards)) is is_named


@pytest.mark.parametrize(
    ("edits", "expected"),
    [({}, "hotfix"), ({"origin.kind": "rollback"}, "rollback"), ({"state.deploys": {}}, "hotfix")],
)
def test_unpatched_change_is_called_a_rollback_or_a_hotfix(edits, expected):
    assert name_manual_change(edit_release(HOTFIXED | edits), "web") == expected


@pytest.mark.parametrize(("replicas", "diverged"), [(WEB.replicas, False), (5, True)])
def test_rebuilt_service_keeps_its_replicas(replicas, diverged):
    state = edit_release({"web.spec.replicas": replicas})
    diff = _diff_keeping_scale(DesiredService(WEB, "rebuilt"), NEW, state, "prod")
    assert (diff.spec.replicas, diff.diverged) == (replicas, diverged)


@pytest.mark.parametrize(
    ("fields", "running", "staged", "is_refused"),
    [
        ({}, "", "older", True),
        ({}, "", NEW.digest, False),
        ({"image": "other"}, "", "older", False),
        ({}, "oldest", "older", False),
    ],
)
def test_new_workload_refuses_a_staging_image_older_than_a_rebuild_of_the_same_image(
    fields, running, staged, is_refused
):
    """The rebuild is that of another workload, which has the same image as the new workload."""
    state = edit_release(REBUILT)
    images = state.images | {"oldest": replace(OLDER, digest="oldest", at_ms=5)}
    web = state.services["web"]
    api = replace(web, name="api", revisions=(replace(NEW, digest=running),))
    state = replace(state, images=images, services={"web": web} | ({"api": api} if running else {}))
    added = replace(BUILT, name="api", **fields)
    reason = image_promotion._describe_rebuild_of_sibling(added, [added, BUILT], staged, state)
    assert bool(reason) is is_refused


@pytest.mark.parametrize(
    ("choice", "staged", "obstacle", "expected"),
    [
        (ImageChoice("running", "revert"), "staged", "", "keeps the image of its rollback"),
        (ImageChoice("staged", "revert"), "staged", "", ""),
        (ImageChoice("built", "built"), "staged", "", ""),
        (ImageChoice("committed", "manual_change"), "", "it was pruned", ""),
        (ImageChoice(None, "missing"), "", "it was pruned", "it was pruned"),
    ],
)
def test_warning_explains_why_an_image_was_not_promoted_unless_a_manual_change_is_kept(
    choice, staged, obstacle, expected
):
    promoted = image_promotion.PromotedImages(
        {"web": staged} if staged else {}, {"web": obstacle} if obstacle else {}, "staging"
    )
    warning = "".join(image_selection._describe_missed_promotions({"web": choice}, promoted))
    assert warning.endswith(expected)
    assert bool(warning) is bool(expected)


@pytest.mark.parametrize(
    ("no_cache", "staged", "is_named"),
    [(True, "committed", True), (False, "rebuilt", True), (False, "committed", False)],
)
def test_warning_about_a_kept_hotfix_appears_only_if_the_deploy_has_rebuilt_images(
    no_cache, staged, is_named
):
    warnings = image_selection._describe_skipped_rebuilds(
        {"web": ImageChoice("committed", "manual_change")},
        image_promotion.PromotedImages({"web": staged}, {}, "staging"),
        r.DeployTrigger(kind="git", no_cache=no_cache),
        edit_release(HOTFIXED),
    )
    assert any(warnings) is is_named


@pytest.mark.parametrize(
    ("spec", "nodes", "is_reused"),
    [
        (BUILT, ("node-1",), True),
        (BUILT, (), False),
        (WEB, ("node-1",), False),
        (replace(BUILT, pull="always"), ("node-1",), False),
    ],
)
def test_running_image_is_reused_if_it_is_built_and_still_stored(spec, nodes, is_reused):
    state = edit_release({"state.images": {NEW.digest: replace(IMAGE, nodes=nodes)}})
    digest = rebuild_decisions.find_reusable_running_digest(spec, state)
    assert digest == (NEW.digest if is_reused else "")


USES_KEY = replace(BUILT, env=(make_secret_env("KEY", "key"),))


def roll_back_rotation():
    """Return a state in which `web` runs USES_KEY, after the rollback of its key."""
    state = make_history(ROTATION_ROLLED_BACK)
    version = r.SecretVersion(version=2, nonce=b"", sealed=b"", at_ms=0)
    return replace(
        state,
        specs={OLD.spec_hash: USES_KEY},
        secrets={"key": r.Secret(name="key", versions=(version,))},
    )


@pytest.mark.parametrize(
    ("fields", "digest", "no_cache", "is_kept"),
    [
        ({}, "rebuilt", False, True),
        ({"image": "other files"}, "other", False, False),
        ({"user": "7"}, "v1", False, False),
        ({"user": "7"}, "v1", True, True),
        ({}, "v1", True, False),
    ],
)
def test_rolled_back_secret_is_chosen_only_for_a_rebuild_that_replaces_containers(
    fields, digest, no_cache, is_kept
):
    desired = DesiredService(replace(USES_KEY, **fields), digest)
    request = DeployRequest(files={}, origin=r.DeployTrigger(kind="git", no_cache=no_cache))
    result = with_rolled_back_secrets(desired, roll_back_rotation(), request)
    assert result.secrets == (GOOD if is_kept else None)


@pytest.mark.parametrize(("build", "secrets"), [(None, None), (BUILT.build, GOOD)])
def test_rebuild_keeps_a_rolled_back_secret_only_if_mill_builds_the_image_of_the_service(
    build, secrets
):
    spec = replace(USES_KEY, build=build)
    state = roll_back_rotation()
    web = replace(state.services["web"], diverged=True, source_spec_hash=OLD.spec_hash)
    state = replace(state, specs={OLD.spec_hash: spec}, services={"web": web})
    request = DeployRequest(files={}, origin=r.DeployTrigger(kind="git", no_cache=True))
    desired = DesiredService(spec, "other")
    assert with_rolled_back_secrets(desired, state, request).secrets == secrets


def test_resume_redeploys_a_service_unless_its_rebuild_was_rolled_back():
    request = DeployRequest(files={}, rollbacks=("web", "removed"))
    assert spare_changes_under_rebuilds(request, roll_back_rotation()) == request


@pytest.mark.parametrize(("replicas", "is_diverged"), [(WEB.replicas, False), (5, True)])
@pytest.mark.parametrize("digest", [OLD.digest, NEW.digest])
def test_commit_that_uses_the_running_image_keeps_a_manually_scaled_replica_count(
    replicas, is_diverged, digest
):
    specs = {OLD.spec_hash: BUILT, NEW.spec_hash: replace(BUILT, replicas=replicas)}
    state = edit_release(
        {
            "state.specs": STATE.specs | specs,
            "origin.kind": "scale",
            "web.change.diverged": True,
            "web.service.diverged": True,
            "web.service.source_spec_hash": OLD.spec_hash,
        }
    )
    desired = DesiredService(BUILT, digest, takes_new_image=True)
    (diff,) = make_deploy_plan([desired], state, owner="prod").diffs
    assert (diff.spec.replicas, diff.digest) == (replicas, NEW.digest)
    if digest == NEW.digest:
        assert diff.diverged is is_diverged
        assert (diff.action == "update") is is_diverged


@pytest.mark.parametrize(("digest", "is_unpatched"), [("older", True), ("later", False)])
def test_plan_warns_if_a_kept_hotfix_runs_an_image_from_before_the_rebuild(digest, is_unpatched):
    images = {
        OLD.digest: replace(IMAGE, digest=OLD.digest),
        "older": OLDER,
        "later": replace(OLDER, digest="later", at_ms=40),
    }
    revisions = (OLD, replace(NEW, digest=digest))
    state = edit_release(HOTFIXED | {"state.images": images, "web.service.revisions": revisions})
    desired = DesiredService(state.specs[OLD.spec_hash], OLD.digest)
    (diff,) = make_deploy_plan([desired], state, owner="prod").diffs
    assert (f"web runs {image_rebuilds.UNPATCHED_IMAGE}" in diff.warnings) is is_unpatched


@pytest.mark.parametrize(
    ("reason", "expected"), [("manual_change", NEW.digest), ("unchanged_files", "chosen")]
)
def test_image_to_run_is_the_running_image_only_if_a_manual_change_is_kept(reason, expected):
    choice = ImageChoice("chosen", reason)
    assert rebuild_decisions._find_digest_to_run("web", choice, STATE) == expected


def test_resuming_a_source_redeploys_a_service_whose_only_manual_change_is_its_replica_count():
    specs = {OLD.spec_hash: BUILT, NEW.spec_hash: replace(BUILT, replicas=5)}
    state = edit_release(
        {
            "state.specs": STATE.specs | specs,
            "web.service.diverged": True,
            "web.service.source_spec_hash": OLD.spec_hash,
        }
    )
    request = DeployRequest(files={}, rollbacks=("web",))
    assert spare_changes_under_rebuilds(request, state) == request

"""Truth tables for the revisions and secrets to which a service may return.

The expected values are those of "Rollbacks of a service" and "Rollbacks of a commit" in
`release-rules.md`, "Protect production from manual deploys" in `gates.md`, and `secrets.md`.
"""

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.admission import source_protection
from reconciler.fsm import state_records as r
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.releases import container_versions, retention, rollback_targets
from reconciler.plan.releases.failures import RolledBackSecret, _overrules
from reconciler.plan.releases.history import Release, find_release_history
from reconciler.plan.releases.running import is_revision_of_release
from reconciler.plan.releases.versions import get_version
from tests.plan.cluster import make_routes
from tests.plan.revision_history import make_history, step
from tests.plan.watched_release import DEPLOY, WEB, edit_release

STATE = edit_release({})
OLD, NEW = STATE.services["web"].revisions
OLD_WEB = STATE.spec_of_revision(OLD)
SETTINGS = container_versions.hash_container_settings(OLD_WEB)
REJECTED = r.RejectedContainers(OLD.digest, SETTINGS)
OTHER = r.RejectedContainers("other", SETTINGS)
NEW_DOMAIN = replace(OLD_WEB, routes=make_routes("b.test"))
PIN = r.PinnedSecretVersion("key", 2)


@pytest.mark.parametrize(
    ("recorded", "added", "kind", "spec", "expected"),
    [
        (None, (), "git", OLD_WEB, None),
        (None, (OTHER,), "rollback", OLD_WEB, (OTHER,)),
        ((), (), "git", OLD_WEB, ()),
        ((REJECTED, OTHER), (), "git", OLD_WEB, (OTHER,)),
        ((REJECTED,), (), "git", NEW_DOMAIN, (REJECTED,)),
        ((REJECTED,), (), "rollback", NEW_DOMAIN, ()),
        ((REJECTED,), (), "git", None, None),
        ((REJECTED,), (), "git", replace(OLD_WEB, name="added"), None),
    ],
)
def test_bad_containers_stay_rejected_until_chosen(recorded, added, kind, spec, expected):
    state = edit_release({"web.change.rejected_containers": recorded})
    change = r.ServiceChange(service=(spec or WEB).name, action="update", digest=OLD.digest)
    origin = r.DeployTrigger(kind=kind)
    change = container_versions.with_rejected_containers(state, change, spec, origin, added)
    assert change.rejected_containers == expected


@pytest.mark.parametrize(
    ("edits", "is_avoided", "has_kept_routes"),
    [
        ({}, True, True),
        ({"origin.kind": "git"}, True, False),
        ({"origin.kind": "git", "deploy.reverted_by": "d-99"}, False, False),
        ({"web.change.rejected_containers": ()}, False, False),
        ({"deploy.changes": ()}, False, False),
        ({"state.deploys": {}}, False, False),
        ({"web.service.live": OLD.number}, False, True),
        ({"web.service.live": 0}, False, True),
    ],
)
def test_rollback_that_keeps_routes_is_known_by_its_record(edits, is_avoided, has_kept_routes):
    kept = {"origin.kind": "rollback", "web.change.rejected_containers": (REJECTED,)}
    state = edit_release(kept | edits)
    web = state.services["web"]
    assert bool(container_versions.list_containers_to_avoid(state, web)) is is_avoided
    is_past = source_protection._is_rollback_past_rejected_containers(state, web, NEW)
    assert is_past is has_kept_routes


V1, V2, V3 = map(step, ("v1", "v2", "v3"))
BACK = step("v1", "rollback")
FIX = step("fix", "manual")
REVERT = step("v1", "watch", reverts="d-2")
REJECTS_V2 = {"rejected_containers": (r.RejectedContainers("v2", SETTINGS),)}


def roll_source_back(number, **fields):
    hold = r.SourceDeployHold(source="prod", commit=str(number) * 40, release=f"d-{number}")
    return step(f"v{number}", "rollback", hold=hold, **fields)


def undo_rollback(digest, number):
    """Return the steps of a rollback to v1, which is deploy `number`, and of its failed watch."""
    rollback = roll_source_back(1, reverted_by=f"d-{number + 1}")
    return [rollback, step(digest, "watch", reverts=f"d-{number}")]


@pytest.mark.parametrize(
    ("steps", "owner", "expected"),
    [
        ([V1, V2, V3], "prod", [3, 2, 1]),
        ([V1, V2, V1], "prod", [3, 2]),
        ([V1, V2, BACK], "prod", [3]),
        ([V1, FIX, BACK], "manual", [3, 2]),
        ([V1, V2, step("v1", "rollback", REJECTS_V2)], "manual", [3]),
        ([V1, step("v2", reverted_by="d-3"), REVERT], "prod", [3]),
        ([V1, step("v2", reverted_by="d-9"), V3], "prod", [3, 1]),
        ([V1, step("v2", reverted_by="d-4"), step("v2", "scale"), REVERT], "prod", [4]),
        ([V1, step("v1", "restart", reverted_by="d-9"), V3], "prod", [3, 1]),
        ([V1, V2, V3, roll_source_back(1)], "prod", [4]),
        ([V1, V2, V3, roll_source_back(2)], "prod", [4, 1]),
        ([V1, V2, V3, BACK], "prod", [4]),
        ([V1, V2, roll_source_back(1), V2, V3], "prod", [5, 4, 3]),
        ([V1, V2, *undo_rollback("v2", 3)], "prod", [4]),
        ([V1, step("v2", "restart"), step("v1", "rollback")], "prod", [3]),
        ([V1, V2, roll_source_back(1), step("v2", "restart")], "prod", [4, 3]),
        ([V1, FIX, step("fix2", "manual"), FIX, V1], "prod", [5]),
        ([V1, FIX, step("fix"), V3, FIX, V3], "prod", [6, 1]),
        ([V1, FIX, V1], "prod", [3]),
        ([V1, FIX, V3, FIX, V3], "prod", [5, 1]),
        ([V1, FIX, V3, roll_source_back(1)], "prod", [4]),
        ([V1, FIX, roll_source_back(1), FIX, V3], "prod", [5, 4, 3]),
        ([step("v0", "scale"), V2, V3, roll_source_back(2)], "prod", [4, 1]),
    ],
)
def test_good_revisions_leave_out_those_that_were_rolled_back(steps, owner, expected):
    state = make_history(steps, owner)
    good = rollback_targets.list_good_revisions(state, state.services["web"])
    assert [revision.number for revision in good] == expected


def test_revision_stays_good_after_its_deploy_is_pruned():
    state = edit_release({"state.deploys": {}})
    assert list(rollback_targets.list_good_revisions(state, state.services["web"])) == [NEW, OLD]


@pytest.mark.parametrize(("digest", "expected"), [("v0", True), ("v1", False), ("v2", False)])
def test_keeping_the_routes_needs_other_containers_that_have_not_failed(digest, expected):
    state = make_history([V1, V2, V3, BACK])
    web = state.services["web"]
    live = state.live_revision("web")
    target = replace(live, digest=digest)
    assert rollback_targets._can_replace_containers(state, web, live, target) is expected


@pytest.mark.parametrize(
    ("keeps_routes", "live", "expected"), [(False, 3, 2), (True, 3, 1), (False, 1, None)]
)
def test_rollback_that_keeps_routes_goes_past_a_new_domain(keeps_routes, live, expected):
    revisions = (
        replace(OLD, digest="v0"),
        replace(OLD, number=2),
        replace(OLD, number=3, spec_hash="domain"),
    )
    state = replace(STATE, specs=STATE.specs | {"domain": NEW_DOMAIN})
    web = replace(STATE.services["web"], revisions=revisions, live=live)
    target = rollback_targets.find_previous_revision(state, web, keeps_routes=keeps_routes)
    assert (target and target.number) == expected


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        (V1, []),
        (V2, [r.RejectedContainers("v2", SETTINGS)]),
        (step("v1", change={"secrets": (PIN,)}), [r.RejectedContainers("v1", SETTINGS, (PIN,))]),
    ],
)
def test_rollback_rejects_only_later_containers_that_differ(later, expected):
    state = make_history([step("v0"), V1, later])
    web = state.services["web"]
    assert container_versions.list_containers_after(state, web, web.find_revision(2)) == expected


def test_rejection_outlasts_a_deploy_that_records_none():
    state = make_history([V1, V2, step("v1", "rollback", REJECTS_V2), V3])
    avoided = container_versions.list_containers_to_avoid(state, state.services["web"])
    assert [item.digest for item in avoided] == ["v2"]


def test_each_version_of_the_containers_counts_once():
    revisions = [OLD, replace(OLD, number=3), NEW]
    assert list(container_versions.iter_container_versions(STATE, revisions)) == [OLD, NEW]


@pytest.mark.parametrize(
    ("steps", "live", "expected"),
    [
        ([V1, V2, V3], "d-3", ["d-2", "d-1"]),
        ([V1, V2, V3], "d-2", ["d-1"]),
        ([V1, V1, V2, V2], "d-4", ["d-2"]),
        ([V1, V2, BACK, V3], "d-4", ["d-1"]),
        ([V1, step("v2", reverted_by="d-3"), REVERT, V3], "d-4", ["d-1"]),
    ],
)
def test_newest_good_release_of_earlier_containers_is_retained(steps, live, expected):
    history = find_release_history(make_history(steps), "prod")
    retained = retention.iter_releases_with_other_containers(history, history.releases[live])
    assert [release.id for release in retained] == expected


def test_release_whose_spec_was_pruned_is_not_retained():
    history = find_release_history(
        replace(STATE, specs={k: v for k, v in STATE.specs.items() if k != OLD.spec_hash}), "prod"
    )
    assert not list(retention.iter_releases_with_other_containers(history, history.live))


COMMITTED = get_version(STATE, OLD)
HOTFIX = replace(get_version(STATE, NEW), release=DEPLOY, hotfixes=(DEPLOY,), overrides=COMMITTED)


def make_release(version):
    deploy = replace(STATE.deploys[DEPLOY], secret_versions=(PIN,))
    return Release(deploy=deploy, services={"web": version}, tasks={})


@pytest.mark.parametrize(
    ("name", "revision", "with_hotfixes", "expected"),
    [
        ("web", OLD, False, True),
        ("web", NEW, False, False),
        ("web", NEW, True, True),
        ("db", OLD, False, False),
        ("web", replace(OLD, spec_hash=NEW.spec_hash), False, False),
        ("web", replace(OLD, secrets=(PIN,)), False, True),
        ("web", replace(OLD, secrets=(replace(PIN, version=1),)), False, False),
    ],
)
def test_revision_of_a_release_has_its_version_and_secrets(name, revision, with_hotfixes, expected):
    release = make_release(HOTFIX)
    result = is_revision_of_release(STATE, name, revision, release, with_hotfixes=with_hotfixes)
    assert result is expected


@pytest.mark.parametrize(
    ("edits", "token", "version", "expected"),
    [
        ({}, "user", HOTFIX, False),
        ({}, "admin", HOTFIX, True),
        ({}, "user", replace(HOTFIX, hotfixes=()), True),
        ({"source.gates": None}, "user", HOTFIX, True),
        ({"origin.token": "admin"}, "user", HOTFIX, True),
        ({"web.service.live": NEW.number}, "user", HOTFIX, True),
        ({"web.service.live": 0}, "user", HOTFIX, False),
    ],
)
def test_protected_source_starts_a_hotfix_only_through_an_admin(edits, token, version, expected):
    protected = {
        "source.gates": r.ReleaseGates(protected=True),
        "state.tokens": {"admin": r.Token(id="admin", sha256="", role="admin")},
        "origin.token": "user",
        "web.service.live": OLD.number,
    }
    state = edit_release(protected | edits)
    origin = r.DeployTrigger(kind="rollback", token=token)
    release = make_release(version)
    assert source_protection.can_restore_hotfixes(state, origin, "prod", release) is expected


USES_VALUE = {"web.change.secrets": (PIN,)}
DROPS_VALUE = {"deploy.secret_versions": ()}


@pytest.mark.parametrize(
    ("edits", "commit", "expected"),
    [
        ({}, "bad", False),
        (USES_VALUE, "bad", True),
        (USES_VALUE | {"origin.kind": "restart"}, "bad", False),
        (USES_VALUE | {"origin.kind": "watch", "deploy.reverts": "d-1"}, "bad", False),
        ({"worker.change.secrets": (PIN,)}, "bad", False),
        (
            {"deploy.secrets": (r.SecretChange(name="key", version=2, previous_version=1),)},
            "",
            True,
        ),
        (DROPS_VALUE, "bad", True),
        (DROPS_VALUE, "", False),
        (DROPS_VALUE | {"origin.kind": "rollback"}, "bad", False),
    ],
)
def test_rollback_of_a_secret_ends_only_with_a_later_decision(edits, commit, expected):
    deploy = edit_release({"deploy.secret_versions": (PIN,)} | edits).deploys[DEPLOY]
    item = RolledBackSecret(STATE.deploys[OLD.deploy], commit, frozenset({"web"}))
    assert _overrules(deploy, PIN, item) is expected
    assert not _overrules(deploy, PIN, replace(item, deploy=deploy))


@pytest.mark.parametrize(
    ("steps", "spec", "digest", "keeps_routes", "problem"),
    [
        ([V1, V2], OLD_WEB, "v1", False, ""),
        ([V1, V2], NEW_DOMAIN, "v1", True, ""),
        ([V1, V2], NEW_DOMAIN, "v1", False, "was rolled back"),
        ([V1, V2], replace(OLD_WEB, bake_ms=123), "v1", False, "is not from a good release"),
        ([V1, V2, BACK], OLD_WEB, "v2", False, "was rolled back"),
        ([V1, FIX, step("fix2", "manual")], OLD_WEB, "fix", False, "is not from a good release"),
    ],
)
def test_protected_service_returns_only_to_a_good_release(
    steps, spec, digest, keeps_routes, problem
):
    state = make_history(steps)
    diff = ServiceDiff(service="web", action="update", spec=spec, old=OLD_WEB, digest=digest)
    found = source_protection._find_rollback_problem(
        state, state.services["web"], diff, keeps_routes=keeps_routes
    )
    assert found.removeprefix("a version that ") == problem


@pytest.mark.parametrize(("live_pins", "is_refused"), [((), True), ((PIN,), False)])
def test_protected_service_does_not_return_to_a_rolled_back_secret(live_pins, is_refused):
    good = (replace(PIN, version=1),)
    steps = [step("v1", change={"secrets": pins}, secret_versions=pins) for pins in (good, (PIN,))]
    steps += [
        step("v1", "rollback", {"secrets": good}),
        step("v1", "restart", {"secrets": live_pins}),
    ]
    state = make_history(steps)
    diff = ServiceDiff(
        service="web", action="update", spec=OLD_WEB, old=OLD_WEB, digest="v1", secrets=(PIN,)
    )
    problem = source_protection._find_rollback_problem(
        state, state.services["web"], diff, keeps_routes=False
    )
    assert ("secret" in problem) is is_refused


@pytest.mark.parametrize(("record", "is_allowed"), [(REJECTS_V2, True), ({}, False)])
def test_protected_service_may_return_to_a_rollback_that_kept_the_routes(record, is_allowed):
    domain = {"spec_hash": "domain"}
    steps = [V1, step("v2", change=domain), step("v1", "rollback", domain | record), V3]
    state = replace(make_history(steps), specs=STATE.specs | {"domain": NEW_DOMAIN})
    diff = ServiceDiff(service="web", action="update", spec=NEW_DOMAIN, old=OLD_WEB, digest="v1")
    problem = source_protection._find_rollback_problem(
        state, state.services["web"], diff, keeps_routes=False
    )
    assert (not problem) is is_allowed


def test_rollback_of_two_services_skips_only_the_own_revision_of_each():
    state = make_history([V1, V2, V3, step("v2", "rollback")])
    worker = r.ServiceChange(service="worker", action="update", from_revision=1)
    both = replace(state.deploys["d-4"], changes=(*state.deploys["d-4"].changes, worker))
    state = replace(state, deploys=state.deploys | {both.id: both})
    good = rollback_targets.list_good_revisions(state, state.services["web"])
    assert [revision.number for revision in good] == [4, 1]

"""Secrets that a manifest declares: admission, and when each user of a secret gets a new value."""

from __future__ import annotations

import re
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict, Unavailable, Unprocessable
from reconciler.executor.leader.admission.authorization import ManifestForbiddenError
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.container_start_request import image_pull_request_for
from reconciler.executor.leader.previews import preview_namespace
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.apply_restore import restore_conflict_reason
from reconciler.fsm.backup_contents import extract_backup_contents
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.declared_secrets import state_with_deploys_secret_versions
from reconciler.fsm.secret_encryption import age_key_secret_name, decrypt_secret_value
from reconciler.fsm.state_records import (
    Allocation,
    DeployTrigger,
    Preview,
    PreviewSettings,
    ReleaseGates,
    Source,
    WorkloadMoveBetweenSources,
)
from reconciler.language.preview_rewriting import PreviewNamespace
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.node.hosted_git_access import GitPushManifestValidator
from reconciler.pki.age_keys import age_public_key
from reconciler.plan.diff import outdated_secret_warnings
from reconciler.plan.plan_json import SecretPlan
from reconciler.plan.releases.obstacle_effects import VersionAlreadyRolledBackError
from tests.executor.admission_harness import KEY, AdmissionHarness, decrypt_secret, service_manifest
from tests.executor.leader.built_images import SAME, build_in_deploy, install
from tests.executor.leader.source_with_secrets import (
    FILES,
    FIRST,
    FROM_FILE,
    GENERATED,
    OTHER,
    ROLLBACK,
    SECOND,
    THIRD,
    USES_KEY,
    WEB,
    SourceUnderTest,
    live_value,
    value_at_start,
)
from tests.support.sops_files import (
    ROTATION_VALUES,
    encrypt_for_fixture_key,
    encrypt_with_sops,
    fixture_private_key,
)

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.fixture
def shop(harness: AdmissionHarness) -> SourceUnderTest:
    return SourceUnderTest(harness)


def current_value(harness: AdmissionHarness, name: str = "api.key") -> str:
    return decrypt_secret(harness.cluster.state.secrets[name])


def actions(admitted: AdmittedDeploy) -> dict[str, str]:
    return {change.service: change.action for change in admitted.start.changes}


def rejection_of(harness: AdmissionHarness, command: c.AnyCommand) -> str:
    state = harness.cluster.state
    return str(apply(state, state.index + 1, LogEntry(state.time_ms, command))[1] or "")


def schedule_new_alloc(harness: AdmissionHarness, deploy: str) -> Allocation:
    command = c.ScheduleAlloc(alloc="web-new", service="web", node="node-1", slot=0, deploy=deploy)
    return harness.cluster.submit(command).allocations["web-new"]


async def test_generated_value_survives_failure_removal_of_its_block_and_new_length(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    shop.fail(await shop.start(GENERATED + WEB))
    value = current_value(harness)
    assert re.fullmatch("[A-Za-z0-9]{40}", value)
    await shop.push(GENERATED + WEB, retry=True)
    assert "manages it in app.mill" in rejection_of(harness, c.SetSecret("api.key", b"", b""))
    await shop.push(WEB)
    assert rejection_of(harness, c.SetSecret("api.key", b"", b"")) == ""
    assert actions(await shop.push(GENERATED.replace("40", "16") + WEB)) == {}
    assert (current_value(harness), live_value(harness)) == (value, value)


async def test_only_an_admin_generates_in_a_manual_deploy(harness: AdmissionHarness):
    with pytest.raises(ManifestForbiddenError, match="only an admin may generate"):
        await harness.admit(GENERATED + WEB)
    await harness.deploy(GENERATED + WEB, privileged=True)
    assert not (await harness.admit(GENERATED + WEB)).start.secrets
    harness.set_secret("api.key", "by hand")


async def test_changed_value_restarts_only_its_users_and_is_current_after_the_switch(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    await shop.push(FROM_FILE + WEB + OTHER, FILES[FIRST])
    admitted = await shop.push(FROM_FILE + WEB + OTHER, FILES[SECOND])
    assert actions(admitted) == {"web": "update"}
    assert admitted.view.secrets == (SecretPlan("api.key", "update", ("web",)),)
    assert (current_value(harness), live_value(harness)) == (SECOND, SECOND)
    assert not [*outdated_secret_warnings(harness.cluster.state)]
    encoded = msgspec.msgpack.encode([harness.cluster.state, admitted.start, admitted.view])
    assert not [value for value in ROTATION_VALUES if value.encode() in encoded]


@pytest.mark.slow
async def test_encrypting_the_same_value_again_changes_nothing(shop: SourceUnderTest):
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    admitted = await shop.admit(FROM_FILE + WEB, encrypt_for_fixture_key(f"api.key: {FIRST}"))
    assert (admitted.start.changes, admitted.start.secrets) == ((), ())


async def test_only_new_containers_see_the_value_before_the_switch(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    text = FROM_FILE + service_manifest("web", extra=f'{USES_KEY}\nregistry_auth = "api.key"')
    await shop.push(text, FILES[FIRST])
    (old,) = harness.cluster.state.active_allocs_of_service("web")
    deploy = await shop.start(text, FILES[SECOND])
    new = schedule_new_alloc(harness, deploy)
    for alloc, value in ((old, FIRST), (new, SECOND)):
        assert value_at_start(harness, alloc) == value
        login = image_pull_request_for(harness.cluster.state, alloc, 1).auth
        assert decrypt_secret_value(KEY, "api.key", login) == value
    assert current_value(harness) == FIRST
    shop.fail(deploy)
    assert (current_value(harness), live_value(harness)) == (FIRST, FIRST)
    assert value_at_start(harness, new) == SECOND
    assert not [*outdated_secret_warnings(harness.cluster.state)]


async def test_failed_first_deploy_leaves_no_secret_and_blocks_manual_set_meanwhile(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    deploy = await shop.start(FROM_FILE + WEB, FILES[FIRST])
    assert value_at_start(harness, schedule_new_alloc(harness, deploy)) == FIRST
    assert f"{deploy} is changing it" in rejection_of(harness, c.SetSecret("api.key", b"", b""))
    shop.fail(deploy)
    assert "api.key" not in harness.cluster.state.secrets


async def test_failed_value_is_not_deployed_again_but_a_corrected_one_is(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    shop.fail(await shop.start(FROM_FILE + WEB, FILES[SECOND]))
    with pytest.raises(VersionAlreadyRolledBackError):
        await shop.admit(FROM_FILE + WEB + OTHER, FILES[SECOND])
    await shop.push(FROM_FILE + WEB, FILES[THIRD])
    assert live_value(harness) == THIRD


@pytest.mark.parametrize("changed", ["web", "other"])
async def test_value_is_not_blamed_for_a_failed_commit_with_other_changes(
    harness: AdmissionHarness, shop: SourceUnderTest, changed: str
):
    good = FROM_FILE + WEB + OTHER
    bad = good.replace(f'service "{changed}" {{', f'service "{changed}" {{\nuser = "7"\n')
    await shop.push(good, FILES[FIRST])
    shop.fail(await shop.start(bad, FILES[SECOND]))
    with pytest.raises(VersionAlreadyRolledBackError, match=f"this version of {changed}"):
        await shop.admit(bad, FILES[SECOND])
    await shop.admit(bad, FILES[THIRD])  # the value may have been the cause after all
    await shop.push(good, FILES[SECOND])
    assert current_value(harness) == SECOND


@pytest.mark.parametrize("keep_secrets", [False, True])
async def test_rollback_past_a_rotation_can_keep_the_value_and_never_blames_it(
    harness: AdmissionHarness, shop: SourceUnderTest, keep_secrets: bool
):
    def make_manifest(user: int) -> str:
        return FROM_FILE + service_manifest("web", extra=f'user = "{user}"\n{USES_KEY}')

    good = await shop.push(make_manifest(1), FILES[FIRST])
    await shop.push(make_manifest(2), FILES[FIRST])
    await shop.push(make_manifest(2), FILES[SECOND])
    to = "" if keep_secrets else good.start.origin.commit
    rollback = await shop.roll_back(to, keep_secrets=keep_secrets)
    state = harness.cluster.state
    assert state.live_spec("web").user == "1"
    assert current_value(harness) == (SECOND if keep_secrets else FIRST)
    assert state.live_revision("web").secrets[0].version == (2 if keep_secrets else 1)
    assert ("--keep-secrets" in " ".join(rollback.view.warnings)) != keep_secrets
    harness.cluster.submit(c.ReleaseSourceHold("shop"))
    await shop.push(make_manifest(3), FILES[SECOND])
    assert current_value(harness) == SECOND


async def test_git_rollback_restores_the_value_of_its_commit(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    first = await shop.push(FROM_FILE + WEB, FILES[FIRST])
    await shop.push(FROM_FILE + WEB, FILES[SECOND])
    await shop.push(FROM_FILE + WEB, FILES[THIRD])
    await shop.roll_back()
    assert (current_value(harness), live_value(harness)) == (SECOND, SECOND)
    await shop.roll_back(first.start.origin.commit)
    assert (current_value(harness), live_value(harness)) == (FIRST, FIRST)
    assert not [*outdated_secret_warnings(harness.cluster.state)]
    assert actions(await shop.push(FROM_FILE + WEB, FILES[FIRST])) == {}  # git revert ends the hold
    await shop.push(FROM_FILE + WEB, FILES[THIRD])
    assert [v.version for v in harness.cluster.state.secrets["api.key"].versions] == [3, 2, 1, 4]


@pytest.mark.slow
async def test_route_password_changes_and_rolls_back_without_a_restart(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    text = FROM_FILE + service_manifest("web", extra='route "a.test" { auth = "api.key" }')
    old, new = (encrypt_for_fixture_key(f"api.key: joe:{word}") for word in ("old", "new"))
    await shop.push(text, old)
    with pytest.raises(InvalidManifestError, match=r"the route a\.test/: secret api\.key"):
        await shop.admit(text, FILES[FIRST])
    assert actions(await shop.push(text, new)) == {}
    assert current_value(harness) == "joe:new"
    with pytest.raises(Conflict, match="would only remove or change access rules"):
        await shop.roll_back()
    await shop.roll_back(restore_access=True)
    assert current_value(harness) == "joe:old"
    with pytest.raises(Unprocessable, match="is held"):
        await shop.admit(text, new)


async def test_service_rollback_takes_the_value_of_its_revision(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    await shop.push(FROM_FILE + WEB.replace("80", "81"), FILES[SECOND])
    harness.execute(await harness.rollback("web", None, ROLLBACK))
    assert (current_value(harness), live_value(harness)) == (SECOND, FIRST)


async def test_service_with_hotfix_keeps_it_and_gets_the_new_value(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    harness.execute(await harness.scale("web", 2, DeployTrigger(kind="scale")))
    await harness.deploy(service_manifest("manual", extra=USES_KEY))
    admitted = await shop.push(FROM_FILE + WEB, FILES[SECOND])
    state = harness.cluster.state
    assert (state.live_spec("web").replicas, state.services["web"].diverged) == (2, True)
    assert (live_value(harness), live_value(harness, "manual")) == (SECOND, FIRST)
    assert admitted.view.warnings[-1].endswith("mill restart manual")


async def test_task_of_the_deploy_gets_the_new_value(shop: SourceUnderTest):
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    task = service_manifest("migrate", extra=f'{USES_KEY}\nrun = "before"')
    task = task.replace("service", "task").replace("port = 80", "")
    start = (await shop.admit(FROM_FILE + WEB + task, FILES[SECOND])).start
    assert start.tasks[0].secrets == start.secret_versions == start.changes[0].secrets
    assert start.secret_versions[0].version == 2


async def test_source_writes_only_new_names_and_its_own(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    harness.set_secret("api.key", "by hand")
    with pytest.raises(InvalidManifestError, match="it was set manually"):
        await shop.admit(FROM_FILE + WEB, FILES[FIRST])
    assert not (await shop.admit(GENERATED + WEB)).start.secrets
    harness.cluster.submit(c.AssignSecretToSource("api.key", "shop"))
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    for command in (c.SetSecret("api.key", b"", b""), c.DeleteSecret("api.key")):
        assert "source shop manages it in secrets.yaml" in rejection_of(harness, command)
    blog = SourceUnderTest(harness, "blog")
    with pytest.raises(InvalidManifestError, match="belongs to source shop"):
        await blog.admit(FROM_FILE + service_manifest("blog", extra=USES_KEY), FILES[SECOND])
    with pytest.raises(InvalidManifestError, match="reserved"):
        await blog.admit(GENERATED.replace("api.key", "git.later.webhook"))


@pytest.mark.parametrize("first", ["shop", "blog"])
@pytest.mark.parametrize("block", [FROM_FILE, GENERATED], ids=["from", "generate"])
async def test_secret_follows_its_service_to_another_source_with_its_value(
    harness: AdmissionHarness, shop: SourceUnderTest, block: str, first: str
):
    file = FILES[FIRST] if block == FROM_FILE else None
    await shop.push(block + WEB + OTHER, file)
    before = harness.cluster.state.secrets["api.key"]
    blog = SourceUnderTest(harness, "blog")
    harness.cluster.submit(
        c.RecordWorkloadMoves("shop", (WorkloadMoveBetweenSources("web", "blog"),))
    )
    if first == "shop":
        await shop.push(OTHER)
    assert actions(await blog.push(block + WEB, file)) == {"web": "unchanged"}
    await shop.push(OTHER)
    assert harness.cluster.state.secrets["api.key"] == replace(before, source="blog")


async def test_environment_has_its_own_secrets_and_never_writes_shared_ones(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    staging = SourceUnderTest(harness, "staging", environment="staging")
    await staging.push(FROM_FILE + WEB, FILES[SECOND])
    qa = SourceUnderTest(harness, "qa", environment="qa", shared_secrets=("api.*",))
    await qa.push(FROM_FILE + WEB, FILES[THIRD])
    values = [live_value(harness, name) for name in ("web", "web-staging", "web-qa")]
    assert values == [FIRST, SECOND, FIRST]
    assert (current_value(harness), current_value(harness, "api.key-staging")) == (FIRST, SECOND)


async def test_plan_of_a_branch_and_manual_deploy_reveal_nothing_about_values(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    text = FROM_FILE + WEB
    new = await harness.admission.plan(shop.request(text, FILES[FIRST], is_untrusted=True))
    assert new.secrets == (SecretPlan("api.key", "create"),)
    manual = DeployRequest(files=shop.request(text, FILES[SECOND]).files, privileged=True)
    with pytest.raises(InvalidManifestError, match="a manual deploy does not decrypt"):
        await harness.admission.plan(manual)
    await shop.push(text, FILES[FIRST])
    same, damaged, *guesses = [
        await harness.admission.plan(shop.request(text, file, is_untrusted=True))
        for file in (
            FILES[FIRST],
            FILES[FIRST].replace(b"YWdl", b"AAAA"),
            FILES[SECOND],
            encrypt_for_fixture_key(f"api.key: {FIRST}"),
        )
    ]
    assert same == damaged
    assert (same.warnings, same.secrets) == ((), msgspec.UNSET)
    assert guesses[0] == guesses[1], "a right guess looks like a wrong one"
    assert guesses[0].secrets == (SecretPlan("api.key", "update", ("web",), unconfirmed=True),)
    assert "api.key may have changed" in guesses[0].warnings[0]
    admitted = await harness.admission.admit(harness.cluster.state, manual)
    assert (admitted.start.changes, admitted.start.secrets) == ((), ())


async def test_preview_generates_its_own_value_unless_the_secret_is_allowed(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    for slug, allowed in (("own", ()), ("allowed", ("api.*",))):
        namespace = PreviewNamespace(
            name=f"shop-{slug}",
            parent_source="shop",
            slug=slug,
            ref=slug,
            domain="preview.test",
            secrets=allowed,
        )
        preview = SourceUnderTest(harness, namespace.name)
        await preview.push(FROM_FILE + WEB, FILES[SECOND], preview=namespace)
    assert re.fullmatch("[A-Za-z0-9]{32}", live_value(harness, "web-own"))
    assert live_value(harness, "web-allowed") == current_value(harness) == FIRST


async def test_secret_of_a_preview_is_not_backed_up_and_ends_with_it(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    cluster, earlier_source = harness.cluster, SourceUnderTest(harness, "shop-pay")
    await earlier_source.push(GENERATED)
    cluster.submit(c.RemoveSource("shop-pay"))
    cluster.submit(c.SetPreviews("shop", PreviewSettings(host="preview.test")))
    source = Source(name="shop-pay", url="file:///shop", branch="pay")
    cluster.submit(
        c.BeginPreview(source, Preview(parent_source="shop", ref="refs/heads/pay", slug="pay"))
    )
    namespace = preview_namespace(cluster.state, "shop-pay")
    await earlier_source.push(GENERATED + WEB, preview=namespace)
    kept = cluster.state.secrets.keys() - {"api.key-shop-pay"}
    assert "api.key" in kept < cluster.state.secrets.keys()
    assert extract_backup_contents(cluster.state).secrets.keys() == kept
    await earlier_source.push("", allow_empty=True)
    assert cluster.submit(c.EndPreview("shop-pay")).secrets.keys() == kept


async def test_certificate_of_an_environment_is_stored_under_its_own_name(
    harness: AdmissionHarness,
):
    staging = SourceUnderTest(harness, "staging", environment="qa", environment_host="qa.test")
    text = 'secret "shop.crt" { from = "secrets.yaml" }\n' + service_manifest(
        "web", extra='route "a.test" { tls_secret = "shop" }'
    )
    with pytest.raises(InvalidManifestError, match=r"the route qa\.test/: secret shop-qa\.crt"):
        await staging.admit(text, encrypt_for_fixture_key("shop.crt: not a certificate"))


async def test_age_key_is_kept_in_backups_and_when_the_source_is_added_again(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    harness.cluster.submit(c.RemoveSource("shop", release=True))
    assert age_key_secret_name("shop") in extract_backup_contents(harness.cluster.state).secrets
    harness.cluster.submit(c.PutSource(Source(name="shop", url="file:///shop")))
    harness.cluster.submit(c.CreateSourceAgeKey("shop", b"n" * 12, b"a second request's key"))
    await shop.push(FROM_FILE + WEB, FILES[SECOND])
    assert live_value(harness) == SECOND


@pytest.mark.parametrize("user", ["build", "env"])
async def test_same_image_after_a_build_does_not_skip_the_new_value(
    harness: AdmissionHarness, shop: SourceUnderTest, user: str
):
    build = 'build { secrets = ["api.key"] }' if user == "build" else "build { }"
    text = FROM_FILE + f'service "web" {{\n{build}\nport = 80\ncpu = 0.1\n{USES_KEY}\n}}'

    def commit(value: str, context: bytes) -> DeployRequest:
        request = shop.request(text, FILES[value])
        return replace(request, files=request.files | {"./": context})

    await install(harness, commit(FIRST, b"f1"))
    deploy = await build_in_deploy(
        harness, commit(SECOND, b"f1" if user == "build" else b"f2"), SAME
    )
    (change,) = deploy.changes
    assert (change.action, change.secrets[0].version, change.slots[0].keep) == ("update", 2, "")
    seen_by_build = state_with_deploys_secret_versions(harness.cluster.state, deploy.id)
    assert decrypt_secret(seen_by_build.secrets["api.key"]) == SECOND


async def test_age_key_of_a_removed_source_does_not_block_a_restore(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    assert restore_conflict_reason(harness.cluster.submit(c.RemoveSource(shop.name))) == ""


@pytest.mark.parametrize("is_source_removed", [False, True])
async def test_other_source_cannot_overwrite_an_undeclared_secret_that_is_still_in_use(
    harness: AdmissionHarness, shop: SourceUnderTest, is_source_removed: bool
):
    await shop.push(GENERATED + WEB)
    if is_source_removed:
        harness.cluster.submit(c.RemoveSource(shop.name))
    else:
        await shop.push(WEB)
    blog = SourceUnderTest(harness, "blog")
    with pytest.raises(InvalidManifestError, match=r"mill secret assign api\.key blog"):
        await blog.admit(FROM_FILE + service_manifest("blog", extra=USES_KEY), FILES[SECOND])


@pytest.mark.parametrize("gates", [None, ReleaseGates(approval=True)], ids=["ungated", "gated"])
async def test_push_is_decrypted_only_if_no_gate_holds_its_commit(
    harness: AdmissionHarness, gates: ReleaseGates | None
):
    shop = SourceUnderTest(harness, gates=gates)
    leader = SimpleNamespace(is_leader=True, state=harness.cluster.state)
    validate_push = GitPushManifestValidator(
        SimpleNamespace(ledger=leader, plan=harness.admission.plan)
    )
    damaged = FILES[FIRST].replace(b"YWdl", b"AAAA")
    result = await validate_push(shop.name, shop.request(FROM_FILE + WEB, damaged).files)
    assert ("cannot decrypt" in repr(result)) == (gates is None)
    invalid = await validate_push(shop.name, shop.request(FROM_FILE + WEB).files)
    assert "secrets.yaml" in repr(invalid)
    leader.is_leader = False
    with pytest.raises(Unavailable, match="this node is not the leader"):
        await validate_push(shop.name, {})


async def test_alarm_address_changes_and_rolls_back_with_its_commit(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    text = FROM_FILE + 'alarm "team" { slack = "api.key" }\n' + OTHER
    await shop.push(text, FILES[FIRST])
    assert actions(await shop.push(text, FILES[SECOND])) == {}
    assert current_value(harness) == SECOND
    await shop.roll_back()
    assert current_value(harness) == FIRST


async def test_password_list_that_would_lock_a_route_of_another_manifest_is_rejected(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    await shop.push(FROM_FILE + OTHER, encrypt_for_fixture_key("api.key: joe:old"))
    await harness.deploy(service_manifest("web", extra='route "a.test" { auth = "api.key" }'))
    with pytest.raises(InvalidManifestError, match=r"route a\.test/: secret.*app\.mill:1:1"):
        await shop.admit(FROM_FILE + OTHER, FILES[FIRST])
    await shop.push(FROM_FILE + OTHER, encrypt_for_fixture_key("api.key: joe:new"))


@pytest.mark.parametrize(
    ("format", "pattern"),
    [("hex", "[0-9a-f]{64}"), ("base64", "[A-Za-z0-9+/]{43}="), ("base64url", r"[\w-]{43}=")],
)
async def test_generated_value_has_its_format_and_survives_another_one(
    harness: AdmissionHarness, shop: SourceUnderTest, format: str, pattern: str
):
    block = f'secret "api.key" {{ generate = 32; format = "{format}" }}\n'
    await shop.push(block + WEB)
    value = current_value(harness)
    assert re.fullmatch(pattern, value)
    assert (await shop.push(block + WEB)).view.warnings == ()

    other = block.replace(format, "base64" if format == "hex" else "hex")
    (warning,) = (await shop.push(other + WEB)).view.warnings
    assert warning.startswith("secret api.key keeps its value, which is not 32 bytes in")
    assert current_value(harness) == value


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [("a.yaml", "api: {key: 012345}", "is a number"), ("a.env", 'api.key="x"', "is in quotes")],
)
async def test_entry_that_sops_may_have_misread_gets_a_warning(
    shop: SourceUnderTest, name: str, text: str, message: str
):
    file = encrypt_with_sops(text, age_public_key(fixture_private_key()), name=name)
    (warning,) = (await shop.push(FROM_FILE + WEB, file)).view.warnings
    assert warning.startswith(f"entry `api.key` of secrets.yaml {message}")


async def test_binary_file_is_one_secret_unless_the_block_names_a_key_in_it(
    harness: AdmissionHarness, shop: SourceUnderTest
):
    recipient = age_public_key(fixture_private_key())
    await shop.push(FROM_FILE + WEB, encrypt_with_sops("one\ntwo\n", recipient, name="a.key"))
    assert live_value(harness) == "one\ntwo\n"
    file = encrypt_with_sops("api:\n  key: hunter2\n", recipient, name="a.yaml.enc")
    with pytest.raises(InvalidManifestError, match="SOPS encrypted it as one value"):
        await shop.push(FROM_FILE + WEB, file)

"""Admission, DNS and seeding keep an environment apart from production."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.edge.routing_table import private_network_members
from reconciler.errors import MillError, NotFound, Unprocessable
from reconciler.executor.leader.admission.change_requests import SourceRollbackRequest
from reconciler.executor.leader.admission.environments import find_environment_source
from reconciler.executor.leader.admission.production_host_warnings import (
    running_production_host_warnings,
)
from reconciler.executor.leader.volumes.backup_job_requests import build_backup_job_request
from reconciler.executor.leader.volumes.restore_from_other_volume import (
    check_can_restore_from_other_volume,
    restore_from_other_volume_warnings,
)
from reconciler.executor.requests import DeployRequest
from reconciler.executor.rpc.messages import VolumeRestoreRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    BackupSnapshot,
    BackupStore,
    DeployTrigger,
    EncryptedText,
    PreviewSettings,
    Source,
    VolumeBackups,
)
from reconciler.git.sources.preview_decisions import RefWithHeadCommit, plan_previews
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.plan.backups.restore_warnings import warn_about_restored_data
from reconciler.plan.resource_reservations import is_preview_workload
from reconciler.plan.warning_labels import list_warning_labels
from tests.edge.dns.lookups import resolve_in_state
from tests.executor.admission_harness import (
    PINNED,
    AdmissionHarness,
    decrypt_secret,
    service_manifest,
)
from tests.executor.leader.staging_source import DB, STAGING, WEB, deploy_commit

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def deploy_both(harness: AdmissionHarness, text: str = WEB + DB) -> None:
    """Deploy a manifest as production and as staging."""
    for source, secret in (
        (Source(name="shop", url="/srv/shop"), "password"),
        (STAGING, "password-staging"),
    ):
        harness.cluster.submit(c.PutSource(source))
        harness.set_secret(secret, secret)
        await deploy_commit(harness, source.name, text)


async def test_missing_secret_is_reported_with_the_command_that_sets_it(
    harness: AdmissionHarness,
) -> None:
    harness.cluster.submit(c.PutSource(STAGING))
    harness.set_secret("password", "production's")
    with pytest.raises(InvalidManifestError) as caught:
        await deploy_commit(harness, STAGING.name, DB)
    assert [(problem.line, problem.hint) for problem in caught.value.problems] == [
        (5, "set it with: mill secret set password-staging")
    ]


async def test_declared_secrets_are_stored_under_names_of_the_environment(
    harness: AdmissionHarness,
) -> None:
    text = DB + 'secret "password" { generate = 32 }\nsecret "smtp" { generate = 32 }\n'
    harness.cluster.submit(c.PutSource(Source(name="shop", url="/srv/shop")))
    harness.cluster.submit(c.PutSource(replace(STAGING, shared_secrets=("smtp",))))
    await deploy_commit(harness, STAGING.name, text)
    assert list(harness.cluster.state.secrets) == ["password-staging"], "it only reads `smtp`"
    await deploy_commit(harness, "shop", text)
    state = harness.cluster.state
    assert {name: secret.source for name, secret in state.secrets.items()} == {
        "password-staging": STAGING.name,
        "password": "shop",
        "smtp": "shop",
    }
    assert len(set(map(decrypt_secret, state.secrets.values()))) == 3
    assert [pin.name for pin in state.live_revision("db-staging").secrets] == ["password-staging"]


async def test_environment_has_own_network_and_names_even_after_its_source_is_removed(
    harness: AdmissionHarness,
) -> None:
    await deploy_both(harness)
    state = harness.cluster.submit(c.RemoveSource(STAGING.name))
    addresses = {alloc.service: alloc.address for alloc in state.allocations.values()}
    (members,) = private_network_members(state).values()
    assert set(members) == {
        address
        for name in ("web-staging", "db-staging")
        for address in (addresses[name], state.services[name].vip)
    }
    for suffix in ("", "-staging"):
        vip = state.services[f"db{suffix}"].vip
        assert resolve_in_state(state, "db.mill", addresses[f"web{suffix}"]) == [vip]
    assert not is_preview_workload(state.live_spec("db-staging"))
    assert not state.volumes["db-staging"].preview


@pytest.mark.parametrize(
    ("name", "extra", "message"),
    [
        ("web-staging", "", "web-staging already exists in environment staging"),
        ("other", 'route "staging.test" { path = "/x" }', "host staging.test of other is already"),
        (
            "other",
            'volume "db-staging" { path = "/d"; size = "1G"; shared = true }',
            "volume db-staging of other is already used by db-staging in environment staging",
        ),
    ],
    ids=["name", "host", "volume"],
)
async def test_name_host_or_volume_is_not_shared_in_either_direction(
    harness: AdmissionHarness, name: str, extra: str, message: str
) -> None:
    outsider, empty_state = service_manifest(name, extra=extra), harness.cluster.state
    await deploy_both(harness)
    ((*_, problem),) = await harness.expect_problems(outsider)
    assert problem.startswith(message)

    harness.cluster.state = empty_state
    await harness.deploy(outsider)
    with pytest.raises(InvalidManifestError, match="outside environments"):
        await deploy_both(harness)


async def test_hotfix_changes_only_the_environment_and_needs_all_routes(
    harness: AdmissionHarness,
) -> None:
    await deploy_both(harness)
    changed = (WEB + DB).replace("cpu = 0.1", "cpu = 0.2")
    with pytest.raises(Unprocessable, match="do not contain web"):
        await harness.admit(DB, environment_source=STAGING.name)
    with pytest.raises(NotFound, match="was removed"):
        await harness.admit(changed, environment_source="gone")
    await harness.deploy(changed, environment_source=STAGING.name)
    services = harness.cluster.state.services.values()
    assert {(service.name, service.owner) for service in services if service.diverged} == {
        ("db-staging", STAGING.name),
        ("web-staging", STAGING.name),
    }


async def test_source_rollback_changes_only_the_environment(harness: AdmissionHarness) -> None:
    await deploy_both(harness)
    await deploy_commit(harness, STAGING.name, WEB.replace("0.1", "0.2") + DB, "2" * 40)
    rollback = await harness.admission.admit(
        harness.cluster.state,
        SourceRollbackRequest(STAGING.name, "1111", DeployTrigger(kind="rollback")),
    )
    assert [change.service for change in rollback.start.changes] == ["web-staging"]


async def test_second_source_of_environment_reaches_its_services(harness: AdmissionHarness) -> None:
    await deploy_both(harness)

    harness.cluster.submit(c.PutSource(replace(STAGING, name="reports")))
    report = service_manifest("report", extra='env { DB = "${service.db.address}" }')
    await deploy_commit(harness, "reports", report)
    state = harness.cluster.state
    assert state.live_spec("report-staging").network == state.live_spec("db-staging").network
    with pytest.raises(Unprocessable, match="several sources"):
        find_environment_source(state, "staging")
    assert find_environment_source(state, "reports").name == "reports"


async def test_limited_source_is_checked_by_new_names_and_may_use_shared_secret(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("password", "production's")
    await harness.deploy(WEB + DB)
    limits = {"services": ("*-staging",), "hosts": ("staging.test",)}
    harness.cluster.submit(c.PutSource(replace(STAGING, shared_secrets=("pass*",), **limits)))
    await deploy_commit(harness, STAGING.name)
    assert [pin.name for pin in harness.cluster.state.live_revision("db-staging").secrets] == [
        "password"
    ]


async def test_staging_omits_raw_port_and_alarm_without_a_warning(
    harness: AdmissionHarness,
) -> None:
    harness.cluster.submit(c.PutSource(STAGING))
    text = service_manifest(extra='listen "tcp" { port = 2222 }') + 'alarm "team" { slack = "s" }'
    assert (await deploy_commit(harness, STAGING.name, text)).view.warnings == ()
    state = harness.cluster.state
    assert (state.live_spec("web-staging").listens, state.alarms) == ((), {})


async def test_branch_named_like_environment_gets_another_suffix(harness: AdmissionHarness) -> None:
    production = Source(name="app", url="/srv/shop")
    harness.cluster.submit(c.PutSource(production))
    harness.cluster.submit(c.PutSource(STAGING))
    state = harness.cluster.submit(c.SetPreviews("app", PreviewSettings(host="preview.test")))
    changes = plan_previews(
        production,
        state.previews["app"],
        [RefWithHeadCommit("refs/heads/staging", "1" * 40, 1)],
        state,
        1,
    )
    ((_, preview),) = changes.to_create
    assert preview.slug.startswith("staging-")


def record_backup(harness: AdmissionHarness, volume: str, location: str = "") -> None:
    store = BackupStore(location="/mnt/store", password=EncryptedText(b"", b""))
    harness.cluster.submit(c.SetBackupStore(store))
    harness.cluster.submit(
        c.BeginBackupJob(job="b", kind="backup", volume=volume, node="node-1", location=location)
    )
    snapshot = BackupSnapshot(id="ab12", at_ms=1, dump=True)
    harness.cluster.submit(c.EndBackupJob(volume=volume, job="b", snapshots=(snapshot,)))


async def test_seeding_reads_production_backup_into_instance_with_own_secrets(
    harness: AdmissionHarness,
) -> None:
    dump = 'shared = true; backup { command = ["pg_dump", "-Fc", "app"] }'
    await deploy_both(harness, DB.replace("shared = true", dump))
    record_backup(harness, "db", "/mnt/production")
    check_can_restore_from_other_volume(harness.cluster.state, "db-staging", "db", "")
    node = harness.cluster.state.volumes["db-staging"].node
    state = harness.cluster.submit(
        c.BeginBackupJob(job="r", kind="restore", volume="db-staging", node=node, like="db")
    )
    request = build_backup_job_request(state, "db-staging", state.backups["db-staging"].job, 1)
    assert isinstance(request, VolumeRestoreRequest)
    assert (request.place.store, request.place.name) == ("/mnt/production", "volumes/db")
    assert request.trial.service == "db-staging"
    assert request.is_other_environment
    assert "password-staging" in repr(request.trial.env)
    (warning,) = restore_from_other_volume_warnings(state, "db-staging", "db")
    assert "secret password-staging" in warning
    kept = (state.secrets["password-staging"].versions[-1].nonce,)
    state = harness.cluster.submit(c.ActivateRestoredVolume("db-staging", "r", kept_secrets=kept))
    assert restore_from_other_volume_warnings(state, "db-staging", "db") == ()


async def test_seeding_files_warns_about_production_password(harness: AdmissionHarness) -> None:
    await deploy_both(harness)
    (warning,) = restore_from_other_volume_warnings(harness.cluster.state, "db-staging", "db")
    assert "secret password-staging" in warning


async def test_restore_names_the_migrations_that_the_data_may_lack(
    harness: AdmissionHarness,
) -> None:
    tasks = f'task "migrate" {{ image = "{PINNED}" }}\n'
    tasks += f'task "report" {{ image = "{PINNED}" }}\n'
    await deploy_both(harness, DB + tasks)
    specs = {  # the harness cannot run a task during a deploy
        key: replace(spec, run="before") if spec.name.startswith("migrate") else spec
        for key, spec in harness.cluster.state.task_specs.items()
    }
    state = replace(harness.cluster.state, task_specs=specs)
    (warning,) = warn_about_restored_data(state, "db-staging", is_seeded=True)
    assert warning.endswith("mill run migrate-staging")
    deployed_ms = state.tasks["migrate"].at_ms
    for taken_ms, count in ((deployed_ms - 1, 1), (deployed_ms + 1, 0)):
        backups = {"db": VolumeBackups(snapshots=(BackupSnapshot(id="ab", at_ms=taken_ms),))}
        warnings = warn_about_restored_data(replace(state, backups=backups), "db")
        assert [text.rpartition(": ")[2] for text in warnings] == ["mill run migrate"] * count


@pytest.mark.parametrize(
    ("volume", "from_volume", "hint"),
    [
        ("db-staging", "db", "mill volume backup db"),
        ("db-staging", "bd", "mill volume list"),
        ("db-staging", "", "mill volume list"),
        ("db", "db-staging", "mill volume restore db-staging --from db"),
    ],
)
async def test_seeding_from_wrong_volume_is_rejected_with_a_hint(
    harness: AdmissionHarness, volume: str, from_volume: str, hint: str
) -> None:
    await deploy_both(harness)
    record_backup(harness, "db-staging")
    record_backup(harness, "")  # the cluster's own backup
    with pytest.raises(MillError) as caught:
        check_can_restore_from_other_volume(harness.cluster.state, volume, from_volume, "")
    assert caught.value.hint.endswith(hint)


@pytest.mark.parametrize("user", ["production", "other environment", "git source"])
async def test_environment_cannot_reach_a_foreign_secret_whose_name_has_its_suffix(
    harness: AdmissionHarness, user: str
) -> None:
    stored_name = "password-live-staging"
    harness.set_secret(stored_name, "not staging's")
    if user == "production":
        await harness.deploy(DB.replace("(password)", f"({stored_name})"))
    elif user == "other environment":
        harness.cluster.submit(c.PutSource(Source(name="a", url="/a", environment="live-staging")))
        await deploy_commit(harness, "a", DB)
    else:
        harness.cluster.submit(c.PutSource(Source(name="a", url="/a", secret_ref=stored_name)))
    text = service_manifest("job", extra='env { A = "${secret(password-live)}" }')
    harness.cluster.submit(c.PutSource(STAGING))
    with pytest.raises(InvalidManifestError, match=f"may not use secret {stored_name}"):
        await deploy_commit(harness, STAGING.name, text)

    allowed = replace(STAGING, name="allowed", shared_secrets=(stored_name,))
    harness.cluster.submit(c.PutSource(allowed))
    await deploy_commit(harness, allowed.name, text)


async def test_environment_keeps_its_secret_if_production_starts_to_use_it(
    harness: AdmissionHarness,
) -> None:
    await deploy_both(harness)
    await harness.deploy(service_manifest("job", extra='env { A = "${secret(password-staging)}" }'))
    await deploy_commit(harness, STAGING.name, WEB + DB.replace("0.1", "0.2"), "2" * 40)


async def test_hosts_of_other_manifests_and_in_secrets_are_named_without_values(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(service_manifest("billing", extra='route "pay.other.test" { }'))
    harness.cluster.submit(c.PutSource(STAGING))
    harness.set_secret("password-staging", "https://u:hunter2@shop.test")
    text = DB + WEB.replace("env {", 'env { PAY = "https://u:hunter2@pay.other.test";')
    _, value, secret = (await deploy_commit(harness, STAGING.name, text)).view.warnings
    assert value.startswith(
        "env PAY of web-staging may lead to production: it names pay.other.test"
    )
    assert secret.startswith("secret password-staging may lead to production")
    assert "hunter2" not in value + secret

    state = harness.cluster.state
    labels = [label for deploy in state.deploys.values() for label in deploy.warning_labels]
    assert [label.subject for label in labels] == [
        "env PAY of web-staging",
        "secret password-staging",
    ]
    assert running_production_host_warnings(state, replace(STAGING, applied="1" * 40)) == (
        value,
        secret,
    )
    assert running_production_host_warnings(replace(state, deploys={}), STAGING) == (value,)
    request = DeployRequest(files={"a.mill": text.encode()}, environment_source=STAGING.name)
    assert value in (warnings := (await harness.admission.plan(request)).warnings)
    assert secret not in warnings, "a plan must not help to guess a secret"


def with_volume(name: str, volume: str) -> str:
    return service_manifest(name, extra=f'volume "{volume}" {{ path = "/data"; size = "1G" }}')


async def test_only_an_admin_hands_an_unused_volume_of_production_to_an_environment(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(with_volume("old", "db-staging"))
    await harness.deploy(service_manifest("other"), prune=True, allow_unsafe=("other",))
    harness.cluster.submit(c.PutSource(STAGING))
    with pytest.raises(InvalidManifestError, match="may not take over the existing volume db-sta"):
        await deploy_commit(harness, STAGING.name, with_volume("db", "db"))
    with pytest.raises(InvalidManifestError, match="may not take over"):
        await harness.deploy(with_volume("db", "db"), environment_source=STAGING.name)

    taken = await harness.deploy(
        with_volume("db", "db"), environment_source=STAGING.name, privileged=True
    )
    assert any("starts to use the existing volume" in text for text in taken.view.warnings)
    await harness.deploy(service_manifest("other"), prune=True)
    assert not any(spec.volumes for spec in harness.cluster.state.specs.values())
    await deploy_commit(harness, STAGING.name, with_volume("db", "db"))


async def test_secret_of_an_earlier_production_revision_is_not_taken_over(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("password-staging", "not staging's")
    await harness.deploy(service_manifest("job", extra='env { A = "${secret(password-staging)}" }'))
    await harness.deploy(service_manifest("job"))
    harness.cluster.submit(c.PutSource(STAGING))
    with pytest.raises(InvalidManifestError, match="secret password-staging: it was used by job"):
        await deploy_commit(harness, STAGING.name, DB)


async def test_first_use_of_a_manually_set_secret_is_named(harness: AdmissionHarness) -> None:
    harness.set_secret("password-staging", "word")
    harness.cluster.submit(c.PutSource(STAGING))
    (warning,) = (await deploy_commit(harness, STAGING.name, DB)).view.warnings
    assert "starts to use the existing secret password-staging" in warning
    assert (await deploy_commit(harness, STAGING.name, DB, "2" * 40)).view.warnings == ()


async def test_merged_warning_about_hosts_keeps_its_kind(harness: AdmissionHarness) -> None:
    await harness.deploy(service_manifest("billing", extra='route "pay.other.test" { }'))
    harness.cluster.submit(c.PutSource(STAGING))
    extra = 'env { PAY = "https://pay.other.test" }'
    text = service_manifest("web", extra=extra) + service_manifest("api", extra=extra)
    await deploy_commit(harness, STAGING.name, text)
    deploys = harness.cluster.state.deploys.values()
    (label,) = (label for deploy in deploys for label in list_warning_labels(deploy))
    assert (label.kind, label.subject.endswith(" and others")) == ("production_host", True)
    assert "web-staging" in label.text
    assert "api-staging" in label.text
    assert sum(len(deploy.warning_labels) for deploy in deploys) == 1

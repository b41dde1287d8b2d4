"""A source with `--services` needs an admin's grant to use another owner's volume or secret."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.executor.leader.admission.change_requests import RemovalRequest
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.admission.source_resources import can_seed_preview_from
from reconciler.executor.leader.previews import preview_namespace
from reconciler.fsm import commands as c
from reconciler.fsm.project_membership import ProjectSecretOwnership
from reconciler.fsm.source_patterns import SourcePatterns
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    DeployTrigger,
    Preview,
    PreviewSettings,
    SignInProvider,
    Source,
    StackRecord,
    Token,
    UiSettings,
    VolumeRecord,
    WorkloadMoveBetweenSources,
)
from reconciler.git.sources.preview_decisions import make_commit_preview_command
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.language.spec import referenced_resources
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.helpers import record_push
from tests.executor.leader.source_with_secrets import FILES, FIRST, FROM_FILE, SourceUnderTest

pytestmark = pytest.mark.asyncio(loop_scope="session")

GRANT = (
    "ask an admin to deploy this manifest once with `mill deploy`, and then to run: "
    "mill git sync shop --retry"
)
with_and_without_project = pytest.mark.parametrize("project", ["shop", ""])


def reads(secret: str) -> str:
    return f'env {{ KEY = "${{secret({secret})}}" }}\n'


def mounts(volume: str) -> str:
    return f'volume "{volume}" {{ path = "/data"; size = "1G" }}\n'


def make_site(project: str, extra: str = "", top: str = "") -> str:
    return f'project = "{project}"\n{top}\n' + service_manifest("web", extra=extra)


def make_shop(project: str, secret: str = "", volume: str = "", extra: str = "") -> str:
    """Return a manifest for `web-shop` that uses a secret or volume by its cluster-wide name."""
    extra += (reads(secret) if secret else "") + (mounts(volume) if volume else "")
    if not project:
        return service_manifest("web-shop", extra=extra)
    top = f'global_secrets = ["{secret or "x"}"]\nglobal_volumes = ["{volume or "x"}"]'
    return make_site(project, extra, top)


def add_source(harness: AdmissionHarness, name: str = "shop", **fields: object) -> SourceUnderTest:
    return SourceUnderTest(harness, name, **{"services": (f"*-{name}",), **fields})


async def deploy_as_admin(harness: AdmissionHarness, text: str) -> AdmittedDeploy:
    return await harness.deploy(text, privileged=True)


async def remove_site(source: SourceUnderTest) -> None:
    """Replace the site with a service outside its project, as a commit must keep one service."""
    (pattern,) = source.harness.cluster.state.sources[source.name].services
    name = pattern.replace("*", "idle")
    await source.push(service_manifest(name), allow_unsafe=(name,))


async def remove_source(source: SourceUnderTest) -> None:
    await remove_site(source)
    source.harness.cluster.submit(c.RemoveSource(source.name))


async def refusal(source: SourceUnderTest, text: str, file: bytes | None = None) -> str:
    with pytest.raises(InvalidManifestError) as caught:
        await source.admit(text, file)
    (problem,) = caught.value.problems
    return f"{problem.message}; {problem.hint}"


@with_and_without_project
async def test_secrets_with_an_owner_are_refused_even_if_no_container_uses_them(
    harness: AdmissionHarness, project: str
) -> None:
    owners = {
        "forge": "source bike-shop",
        "status": "source bike-shop",
        "key-shop": "source shop",
        "team": "source staging",
        "hook": "alarm ops",
        "login": "log export out",
        "openid": "the sign-in of the web UI",
        "declared": "source infra",
        "unused-bike-shop": "project bike-shop",
        "tls-bike-shop.key": "project bike-shop",
        "stripe-bike-shop": "web-bike-shop",
        "build-token": "web-bike-shop",
    }
    for name in (*owners.keys() - {"declared"}, "free"):
        harness.set_secret(name, "https://hook.test")
    bikes = add_source(harness, "bike-shop", secret_ref="forge", forge_secret="status")
    uses = 'env { A = "${secret(stripe)}"; B = "${secret(build-token)}" }'
    await bikes.push(make_site("bike-shop", uses, 'global_secrets = ["build-token"]'))
    await SourceUnderTest(harness, "infra").push('secret "declared" { generate = 32 }')
    SourceUnderTest(harness, "staging", environment="staging", auth="team")
    await deploy_as_admin(
        harness,
        'alarm "ops" { slack = "hook" }\n'
        'log_export "out" { url = "https://logs.test/v1/logs"; auth = "login" }\n',
    )
    sign_in = SignInProvider(issuer="https://id.test", client="mill", secret="openid")
    harness.cluster.state = replace(harness.cluster.state, ui_settings=UiSettings(sign_in=sign_in))
    shop = add_source(harness, secret_ref="key-shop")
    for name, owner in owners.items():
        assert await refusal(shop, make_shop(project, name)) == (
            f"source shop is not allowed to use the secret {name}, which belongs to {owner}; "
            f"use another name, or {GRANT}"
        )
    await shop.push(make_shop(project, "free"))
    await SourceUnderTest(harness, "unlimited").admit(service_manifest(extra=reads("forge")))


@with_and_without_project
async def test_source_cannot_use_the_volume_or_secret_of_a_removed_project(
    harness: AdmissionHarness, project: str
) -> None:
    harness.set_secret("stripe-bike-shop", "value")
    bikes = add_source(harness, "bike-shop")
    await bikes.push(make_site("bike-shop", mounts("data") + reads("stripe")))
    await remove_source(bikes)
    shop = add_source(harness)
    for text in (
        make_shop(project, secret="stripe-bike-shop"),
        make_shop(project, volume="data-bike-shop"),
    ):
        assert "which belongs to project bike-shop;" in await refusal(shop, text)


async def test_new_source_cannot_use_the_volume_of_a_removed_source_with_the_same_name(
    harness: AdmissionHarness,
) -> None:
    clinic = add_source(harness, services=("*-clinic",))
    await clinic.push(make_site("clinic", mounts("data")))
    await remove_source(clinic)
    text = make_shop("shop", volume="data-clinic")
    assert "belongs to project clinic" in await refusal(add_source(harness), text)


@pytest.mark.parametrize(
    "records",
    [
        {"volumes": {"v": VolumeRecord(name="v", project="bike-shop", environment="staging")}},
        {"stacks": (StackRecord(project="bike-shop", environment="staging"),)},
        {
            "tokens": {"t": Token(id="t", sha256="", project="bike-shop")},
            "sources": {"s": Source(name="s", url="/s", environment="staging")},
        },
    ],
    ids=min,
)
async def test_project_with_a_volume_stack_or_token_owns_the_secrets_named_after_it(
    records: dict[str, object],
) -> None:
    ownership = ProjectSecretOwnership(replace(State(), **records), "shop")
    assert ownership.find_project("key-bike-shop-staging") == "bike-shop"
    assert not ownership.is_own("key-bike-shop")
    assert ownership.is_own("key-car-shop")
    assert ownership.find_project("tls-bike-shop.key") == "bike-shop"


async def test_project_does_not_own_the_password_of_its_environment(
    harness: AdmissionHarness,
) -> None:
    """Otherwise the project's token could replace the logins."""
    add_source(harness, environment="staging", auth="team-shop")
    assert not ProjectSecretOwnership(harness.cluster.state, "shop").is_own("team-shop")


async def test_source_may_use_data_of_its_own_project_and_an_unused_volume_without_an_owner(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("stripe-shop", "value")
    await deploy_as_admin(harness, make_site("shop", mounts("data")))
    await deploy_as_admin(harness, service_manifest("old", extra=mounts("v")))
    removal = RemovalRequest(["web-shop", "old"], DeployTrigger())
    harness.execute(await harness.admission.admit(harness.cluster.state, removal))
    shop = add_source(harness)
    await shop.admit(make_site("shop", mounts("data") + reads("stripe")))
    await shop.admit(make_shop("shop", volume="v"))


@with_and_without_project
@pytest.mark.parametrize("is_new", [True, False])
async def test_admin_deploy_grants_a_secret_and_volume_even_after_a_commit_stops_using_them(
    harness: AdmissionHarness, project: str, *, is_new: bool
) -> None:
    harness.set_secret("forge", "value")
    clinic = add_source(harness, "clinic", secret_ref="forge")
    await clinic.push(make_site("clinic", mounts("data")))
    await remove_site(clinic)
    shop = add_source(harness)
    if not is_new:
        await shop.push(make_shop(project))
    text = make_shop(project, "forge", "data-clinic")
    with pytest.raises(InvalidManifestError, match="2 problems"):
        await shop.admit(text)
    await deploy_as_admin(harness, text)
    await shop.push(text)
    assert harness.cluster.state.services["web-shop"].owner == "shop"
    await shop.push(make_shop(project), allow_unsafe=("web-shop",))
    await shop.push(text)
    await remove_site(shop)
    await shop.admit(text)


async def test_secret_granted_for_registry_auth_cannot_be_read_into_an_environment_variable(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("forge", "user:password")
    shop = add_source(harness, secret_ref="forge")
    login = service_manifest("web-shop", extra='registry_auth = "forge"')
    await deploy_as_admin(harness, login)
    await shop.push(login)
    assert "belongs to source shop" in await refusal(shop, make_shop("", "forge"))


async def test_source_may_use_the_secrets_of_its_service_in_other_settings(
    harness: AdmissionHarness,
) -> None:
    """One secret moves from `env` to `backup`, and an unowned one from `registry_auth` to `env`."""
    for name in ("forge", "login"):
        harness.set_secret(name, "user:password")
    shop = add_source(harness, secret_ref="forge")
    top = 'global_secrets = ["forge", "login"]'
    await deploy_as_admin(
        harness, make_site("shop", reads("forge") + 'registry_auth = "login"', top)
    )
    backup = 'backup { to = "s3:https://s3.test/b"; secret = "forge" }'
    await shop.admit(
        make_site("shop", reads("login") + mounts("v").replace("}", f"; {backup} }}"), top)
    )


async def test_missing_secret_is_reported_as_not_found_and_the_source_may_declare_it(
    harness: AdmissionHarness,
) -> None:
    shop = add_source(harness)
    assert "secret `key` not found" in await refusal(shop, make_shop("", "key"))
    await shop.push('secret "key" { generate = 32 }\n' + make_shop("", "key"))


async def test_source_may_use_a_shared_network_only_after_an_admin_has_granted_it(
    harness: AdmissionHarness,
) -> None:
    shop = add_source(harness)
    text = make_shop("", extra='network = "inner"')
    await deploy_as_admin(harness, service_manifest("db", extra='network = "inner"'))
    assert "network inner, which belongs to db" in await refusal(shop, text)
    await deploy_as_admin(harness, text)
    await shop.push(text)


async def test_source_may_use_its_old_volume_as_a_global_volume_after_renaming_its_project(
    harness: AdmissionHarness,
) -> None:
    shop = add_source(harness, services=("*-old",))
    await shop.push(make_site("old", mounts("data")))
    state = harness.cluster.state
    renamed = replace(state.sources["shop"], services=("*-shop",))
    harness.cluster.state = replace(state, sources={"shop": renamed})
    advice = await refusal(shop, make_site("shop", mounts("data")))
    assert 'write `global_volumes = ["data-old"]`' in advice
    await shop.push(make_shop("shop", volume="data-old"))


async def test_source_may_use_the_secret_of_a_service_that_matches_its_service_patterns(
    harness: AdmissionHarness,
) -> None:
    """The service has no project, and an admin has deployed it."""
    harness.set_secret("smtp", "value")
    await deploy_as_admin(harness, service_manifest("mail-shop", extra=reads("smtp")))
    await add_source(harness).admit(make_shop("shop", "smtp"))


async def test_commit_cannot_move_a_route_to_a_source_without_its_password(
    harness: AdmissionHarness,
) -> None:
    staging = {"environment": "staging", "environment_host": "staging.test"}
    text = service_manifest(extra='route "shop.test" { }')
    await SourceUnderTest(harness, auth="team", **staging).push(text)
    public = SourceUnderTest(harness, "public", **staging)
    private = SourceUnderTest(harness, "private", auth="other", **staging)
    moves = [WorkloadMoveBetweenSources("web-staging", name) for name in ("public", "private")]
    harness.cluster.submit(c.RecordWorkloadMoves("shop", tuple(moves)))
    with pytest.raises(Unprocessable, match="would lose the password of source shop"):
        await public.admit(text)
    await private.admit(text)


async def test_public_source_may_take_over_a_service_that_was_deployed_by_hand(
    harness: AdmissionHarness,
) -> None:
    staging = {"environment": "staging", "environment_host": "staging.test"}
    SourceUnderTest(harness, auth="team", **staging)
    public = SourceUnderTest(harness, "public", **staging)
    text = service_manifest(extra='route "shop.test" { }')
    await harness.deploy(text, environment_source="public", privileged=True)
    await public.push(text)
    assert harness.cluster.state.services["web-staging"].owner == "public"


async def test_previews_of_a_source_with_service_patterns_may_copy_only_that_sources_volumes(
    harness: AdmissionHarness,
) -> None:
    for name in ("shop", "bike-shop"):
        await add_source(harness, name).push(make_site(name, mounts("data")))
    state = harness.cluster.state
    assert can_seed_preview_from(state, state.sources["shop"], "data-shop")
    assert not can_seed_preview_from(state, state.sources["shop"], "data-bike-shop")


async def test_secret_used_by_a_preview_is_allowed_for_its_parent_source_but_not_for_others(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("smtp", "value")
    shop = add_source(harness)
    other = add_source(harness, "other")
    harness.cluster.submit(c.SetPreviews("shop", PreviewSettings(host="p.test", secrets=("smtp",))))
    source = Source(name="shop-fix", url="file:///shop")
    preview = Preview(parent_source="shop", ref="refs/heads/fix", slug="fix")
    harness.cluster.submit(c.BeginPreview(source, preview))
    text = make_shop("shop", "smtp")
    await harness.deploy(
        text,
        owner="shop-fix",
        origin=DeployTrigger(kind="git", source="shop-fix", commit="1" * 40),
        preview=preview_namespace(harness.cluster.state, "shop-fix"),
    )
    await shop.admit(text)
    assert "belongs to web-shop-fix" in await refusal(other, make_shop("other", "smtp"))


def add_staging(harness: AdmissionHarness, url: str, *shared: str) -> SourceUnderTest:
    staging = SourceUnderTest(harness, "staging", environment="staging", shared_secrets=shared)
    state = harness.cluster.state
    sources = {**state.sources, "staging": replace(state.sources["staging"], url=url)}
    harness.cluster.state = replace(state, sources=sources)
    return staging


@pytest.mark.parametrize(("project", "url"), [("shop", "file:///mirror"), ("", "file:///shop")])
async def test_production_may_use_a_shared_secret_that_its_staging_deployed_first(
    harness: AdmissionHarness, project: str, url: str
) -> None:
    for name in ("sentry", "key-staging"):
        harness.set_secret(name, "value")
    shop = add_source(harness)
    staging = add_staging(harness, url, "sent*")
    await staging.push(make_shop(project, "sentry"))
    await shop.admit(make_shop(project, "sentry"))
    blog = add_source(harness, "blog")
    text = make_shop(project, "sentry").replace("shop", "blog")
    assert "belongs to web-shop-staging" in await refusal(blog, text)
    qa = add_source(harness, "qa", services=("*-shop-qa",), environment="qa")
    harness.set_secret("smtp-qa", "value")
    changed = Source(name="staging", url="", shared_secrets=("*-qa",))
    harness.cluster.submit(c.UpdateSource(changed, ("shared_secrets",), "", ""))
    await staging.push(make_shop(project, "smtp-qa"))
    with pytest.raises(InvalidManifestError) as caught:
        await qa.admit(make_shop(project, "smtp"))
    assert any("source qa is not allowed" in item.message for item in caught.value.problems)

    await staging.push(make_shop(project, "key"))
    assert "belongs to web-shop-staging" in await refusal(shop, make_shop(project, "key-staging"))


async def test_production_cannot_mount_stagings_volume_even_if_all_secrets_are_shared(
    harness: AdmissionHarness,
) -> None:
    shop = add_source(harness)
    await add_staging(harness, "file:///shop", "*").push(make_site("shop", mounts("data")))
    (volume,) = harness.cluster.state.volumes
    with pytest.raises(InvalidManifestError) as caught:
        await shop.admit(make_shop("shop", volume=volume))
    assert any("belongs to web-shop-staging" in item.message for item in caught.value.problems)


async def test_preview_and_manual_service_of_staging_do_not_take_a_shared_secret_either(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("sentry", "value")
    shop = add_source(harness)
    add_staging(harness, "file:///shop", "sentry")
    text = make_shop("shop", "sentry")
    await harness.deploy(text, environment_source="staging", privileged=True)
    await shop.admit(text)
    previews = PreviewSettings(host="p.test", secrets=("sentry",))
    harness.cluster.submit(c.SetPreviews("staging", previews))
    begin = make_commit_preview_command(harness.cluster.state.sources["staging"], "1" * 40)
    harness.cluster.submit(begin)
    await harness.deploy(
        text,
        owner=begin.source.name,
        origin=DeployTrigger(kind="git", source=begin.source.name, commit="1" * 40),
        preview=preview_namespace(harness.cluster.state, begin.source.name),
    )
    await shop.admit(text)


async def test_manual_service_in_the_staging_of_another_repository_keeps_its_secret(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("sentry", "value")
    shop = add_source(harness)
    add_staging(harness, "file:///clinic", "sentry")
    qa = Source(name="qa", url="file:///shop", environment="qa", shared_secrets=("sentry",))
    harness.cluster.submit(c.PutSource(qa))
    text = make_shop("", "sentry")
    await harness.deploy(text, environment_source="staging", privileged=True)
    assert "belongs to web-shop-staging" in await refusal(shop, text)


async def test_secret_that_staging_shares_is_still_refused_if_it_has_another_owner(
    harness: AdmissionHarness,
) -> None:
    for name in ("sentry", "key-clinic"):
        harness.set_secret(name, "value")
    await deploy_as_admin(
        harness, make_site("clinic", reads("sentry"), 'global_secrets = ["sentry"]')
    )
    shop = add_source(harness)
    staging = add_staging(harness, "file:///shop", "sentry", "key-clinic")
    for name, owner in (("sentry", "web-clinic"), ("key-clinic", "project clinic")):
        await staging.push(make_shop("shop", name))
        assert f"belongs to {owner};" in await refusal(shop, make_shop("shop", name))


async def test_environment_gets_only_the_secrets_that_are_shared_with_it(
    harness: AdmissionHarness,
) -> None:
    for name in ("smtp-clinic", "key-clinic-staging"):
        harness.set_secret(name, "value")
    await deploy_as_admin(harness, make_site("clinic"))
    staging = add_source(
        harness, services=("*-shop-staging",), environment="staging", shared_secrets=("smtp-*",)
    )
    await staging.admit(make_shop("shop", "smtp-clinic"))
    advice = await refusal(staging, make_shop("shop", "key-clinic"))
    assert "project clinic" in advice
    assert "mill git set shop --secrets 'smtp-*,key-clinic-staging'`" in advice


@pytest.mark.parametrize("url", ["mill://shop", "file:///shop"])
async def test_only_a_hosted_source_is_advised_to_push_again(
    harness: AdmissionHarness, url: str
) -> None:
    """A hosted repository does not store a refused push, so a retry would find nothing new."""
    harness.set_secret("key-clinic", "value")
    await deploy_as_admin(harness, make_site("clinic"))
    shop = add_source(harness)
    state = harness.cluster.state
    sources = {"shop": replace(state.sources["shop"], url=url)}
    harness.cluster.state = replace(state, sources=sources)
    with pytest.raises(InvalidManifestError) as caught:
        await shop.admit(make_shop("", "key-clinic"))
    (problem,) = caught.value.problems
    assert GRANT in problem.hint
    assert ("push again" in problem.hint) == (url == "mill://shop")


@with_and_without_project
@pytest.mark.parametrize("is_used", [True, False])
async def test_environment_may_use_another_stacks_secret_once_it_is_shared_as_the_hint_says(
    harness: AdmissionHarness, project: str, *, is_used: bool
) -> None:
    secret = "key-clinic-staging"
    harness.set_secret(secret, "value")
    await deploy_as_admin(harness, make_site("clinic"))
    staging = add_source(harness, services=("*-shop-staging",), environment="staging")
    if is_used:
        await deploy_as_admin(harness, service_manifest("other", extra=reads(secret)))
    text = make_shop(project, "key-clinic")
    with pytest.raises(InvalidManifestError) as caught:
        await staging.admit(text)
    for problem in caught.value.problems:
        assert f"mill git set shop --secrets {secret}" in problem.hint
    state = harness.cluster.state
    allowed = replace(state.sources["shop"], shared_secrets=(secret,))
    harness.cluster.state = replace(state, sources={"shop": allowed})
    await staging.push(text)
    spec = harness.cluster.state.live_spec("web-shop-staging")
    assert [resource.name for resource in referenced_resources(spec)].count(secret) == 1


async def test_hint_for_an_environment_suggests_mill_deploy_only_if_the_volume_is_unused(
    harness: AdmissionHarness,
) -> None:
    clinic = add_source(harness, "clinic", services=("*-clinic-staging",), environment="staging")
    await clinic.push(make_site("clinic", mounts("data")))
    staging = add_source(harness, services=("*-shop-staging",), environment="staging")
    text = make_shop("shop", volume="data-clinic")
    await clinic.push(service_manifest("idle-clinic"), allow_unsafe=("idle-clinic",))
    assert "`mill deploy --environment shop`" in await refusal(staging, text)
    await deploy_as_admin(harness, service_manifest("other", extra=mounts("data-clinic-staging")))
    with pytest.raises(InvalidManifestError) as caught:
        await staging.admit(text)
    assert not any("mill deploy" in problem.hint for problem in caught.value.problems)


@pytest.mark.parametrize("services", [("*-shop",), ()])
async def test_only_a_source_without_service_patterns_is_advised_to_use_a_removed_projects_data(
    harness: AdmissionHarness, services: tuple[str, ...]
) -> None:
    def make_client(name: str, setting: str) -> str:
        extra = f'env {{ A = "${{secret(key)}}"; B = "{setting}" }}\nroute "{name}.test" {{ }}\n'
        return make_site(name, extra + mounts("data"), 'secret "key" { generate = 32 }')

    clinic = add_source(harness, "clinic")
    await clinic.push(make_client("clinic", "same"))
    await remove_source(clinic)
    shop = add_source(harness, services=services)
    warnings = " ".join((await shop.admit(make_client("shop", "other"))).view.warnings)
    assert ("data-clinic" in warnings, "key-clinic" in warnings) == (not services, not services)

    # An evident copy of the former stack is still kept from starting without its data.
    with pytest.raises(InvalidManifestError) as caught:
        await shop.admit(make_client("shop", "same"))
    secret, volume = (problem.hint for problem in caught.value.problems)
    assert ("global_volumes" in volume, "global_secrets" in secret) == (not services, not services)
    assert ("ask an admin to deploy this manifest once" in volume) == bool(services)


async def test_refusal_to_write_another_sources_secret_suggests_only_using_another_name(
    harness: AdmissionHarness,
) -> None:
    await SourceUnderTest(harness, "infra").push(FROM_FILE, FILES[FIRST])
    assert await refusal(add_source(harness), FROM_FILE, FILES[FIRST]) == (
        "source shop cannot write secret api.key: it belongs to source infra; use another name"
    )


async def test_volume_refusal_suggests_an_admin_deploy_even_if_an_unrelated_environment_exists(
    harness: AdmissionHarness,
) -> None:
    clinic = add_source(harness, "clinic")
    await clinic.push(make_site("clinic", mounts("data")))
    await remove_site(clinic)
    await SourceUnderTest(harness, "staging", environment="staging").push(service_manifest("blog"))
    text = make_shop("shop", volume="data-clinic")
    assert (await refusal(add_source(harness), text)).endswith(GRANT)


@pytest.mark.parametrize(
    ("pattern", "name", "project", "is_covered"),
    [
        ("*-shop", "web-shop", "shop", True),
        ("*-shop", "my-web-shop", "shop", True),
        ("*-shop", "web-bike-shop", "", True),
        ("*-shop", "web-bike-shop", "bike", True),  # in the environment `shop`
        ("*-shop", "web-bike-shop", "bike-shop", False),
        ("*-shop*", "web-bike-shop", "bike-shop", False),
        ("*-shop-staging", "web-bike-shop-staging", "bike-shop", False),
        ("*-staging", "web-bike-shop-staging", "bike-shop", True),
        ("*-bike-shop", "web-bike-shop", "bike-shop", True),
        ("*-bike-*", "web-bike-shop", "bike-shop", True),
        ("web-*", "web-bike-shop", "bike-shop", True),
        ("web-bike-shop", "web-bike-shop", "bike-shop", True),
        ("*", "web-bike-shop", "bike-shop", True),
    ],
)
async def test_pattern_does_not_cover_a_project_by_the_end_of_its_name(
    pattern: str, name: str, project: str, is_covered: bool
) -> None:
    source = Source(name="shop", url="/shop", services=(pattern,))
    assert SourcePatterns(State(), source).covers_name(name, project) == is_covered


async def test_source_gets_neither_a_project_with_a_longer_name_nor_its_services_or_images(
    harness: AdmissionHarness,
) -> None:
    shop = add_source(harness)
    assert await refusal(shop, make_site("bike-shop")) == (
        "source shop is not allowed to deploy service web-bike-shop; its patterns do not cover the "
        "project bike-shop; an admin can add it with: mill git set shop --services "
        "'*-shop,*-bike-shop'"
    )
    await add_source(harness, "bike-shop").push(make_site("bike-shop"))
    text = service_manifest("web-shop", extra='route "a.test" { split { web-bike-shop = 50 } }')
    with pytest.raises(InvalidManifestError, match="which belongs to web-bike-shop"):
        await shop.admit(text)
    for number, repository in enumerate(("web-bike-shop", "bike-shop")):
        record_push(harness, repository, "v1", f"sha256:{number:064}")
        text = service_manifest("web-shop", f"images.mill/{repository}:v1")
        assert "is not allowed to use the image" in await refusal(shop, text)


async def test_source_keeps_a_project_with_a_longer_name_that_it_already_deploys(
    harness: AdmissionHarness,
) -> None:
    shop = add_source(harness, services=())
    await shop.push(make_site("bike-shop"))
    state = harness.cluster.state
    limited = replace(state.sources["shop"], services=("*-shop",))
    harness.cluster.state = replace(state, sources={"shop": limited})
    await shop.push(make_site("bike-shop") + service_manifest("worker"))

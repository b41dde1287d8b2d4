"""Nothing takes a protected source's requests, data or names without an admin."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.admission.change_requests import SourceRollbackRequest
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.admission.source_protection import SourceProtectedError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    ROOT_TOKEN_ID,
    DeployTrigger,
    Preview,
    PreviewSettings,
    ReleaseGates,
    Source,
    WorkloadMoveBetweenSources,
)
from reconciler.git.sources.commit_deployer import sync_result_from_error
from reconciler.git.sources.sync_decisions import CommitInvalid
from reconciler.language.preview_rewriting import PreviewNamespace
from reconciler.plan.tasks import NameConflictError
from tests.executor.admission_harness import AdmissionHarness, service_manifest

pytestmark = pytest.mark.asyncio(loop_scope="session")

ADMIN = DeployTrigger(token=ROOT_TOKEN_ID)
ROLLBACK = DeployTrigger(kind="rollback")
VOLUME = 'volume "uploads" { path = "/data"; size = "10M"; shared = true }'
PORT = 'listen "tcp" { port = 2222 }'
LOGIN = 'route "shop.example.com" { path = "/login" }'
PROD = service_manifest(
    extra=f'route "shop.example.com" {{ }}\nroute "*.apps.example.com" {{ }}\n{VOLUME}\n{PORT}'
)
SIDE_DOORS = [
    LOGIN,
    'route "SHOP.example.com" { path = "/a" }',
    'route "a.apps.example.com" { }',
    'route "x.a.apps.example.com" { }',
    'route "*.a.apps.example.com" { }',
    'route "*.apps.example.com" { path = "/a" }',
    PORT,
    VOLUME,
]


def set_source(harness: AdmissionHarness, name: str, **fields: object) -> None:
    state = harness.cluster.state
    source = replace(state.sources.get(name, Source(name=name, url=f"/srv/{name}")), **fields)
    harness.cluster.state = replace(state, sources=state.sources | {name: source})


def protect(harness: AdmissionHarness) -> None:
    set_source(harness, "prod", gates=ReleaseGates(protected=True))


async def commit(harness: AdmissionHarness, source: str, text: str, **fields) -> AdmittedDeploy:
    set_source(harness, source)
    origin = DeployTrigger(kind="git", source=source, commit=f"{harness.cluster.state.index:040}")
    return await harness.deploy(text, owner=source, prune=True, origin=origin, **fields)


@pytest.mark.parametrize("line", SIDE_DOORS)
async def test_protected_resource_is_refused_by_hand_and_in_another_source(
    harness: AdmissionHarness, line: str
) -> None:
    await commit(harness, "prod", PROD)
    protect(harness)
    text = service_manifest("blog", extra=line)
    with pytest.raises(SourceProtectedError, match="source prod is protected"):
        await harness.admit(text)
    set_source(harness, "blog", hosts=("*",), privileged=True)
    with pytest.raises(SourceProtectedError, match="source prod is protected") as caught:
        await commit(harness, "blog", text)
    assert isinstance(sync_result_from_error(caught.value), CommitInvalid)
    if line != PORT:
        plan = await harness.admission.plan(DeployRequest(files={"a.mill": text.encode()}))
        assert "only an admin may give blog" in str(plan.warnings)
        await harness.admit(text, origin=ADMIN)


async def test_hosts_that_take_no_request_of_a_protected_source_are_allowed(
    harness: AdmissionHarness,
) -> None:
    await commit(harness, "prod", PROD)
    await harness.deploy(service_manifest("docs", extra='route "docs.apps.example.com" { }'))
    protect(harness)
    for host in ("apps.example.com", "*.example.com", "*", "a.shop.example.com"):
        admitted = await harness.admit(service_manifest("blog", extra=f'route "{host}" {{ }}'))
        assert not admitted.start.warnings
    await harness.admit(
        service_manifest("a", extra='route "docs.apps.example.com" { path = "/a" }')
    )


async def test_catch_all_route_and_volume_of_a_removed_service_are_protected(
    harness: AdmissionHarness,
) -> None:
    await commit(harness, "prod", PROD)
    await commit(harness, "prod", service_manifest(extra='route "*" { }'))
    protect(harness)
    for line in ('route "a.test" { }', VOLUME):
        with pytest.raises(SourceProtectedError):
            await commit(harness, "blog", service_manifest("blog", extra=line))


@pytest.mark.parametrize("line", [LOGIN, VOLUME])
async def test_existing_use_keeps_deploying_with_a_warning_but_cannot_return_by_rollback(
    harness: AdmissionHarness, line: str
) -> None:
    await commit(harness, "prod", PROD)
    await commit(harness, "blog", service_manifest("blog", extra=line))
    protect(harness)
    admitted = await commit(harness, "blog", service_manifest("news", extra=line))
    assert "with the protected source prod" in str(admitted.start.warnings)
    await harness.restart("news", origin=DeployTrigger(kind="restart"))
    with pytest.raises(SourceProtectedError):
        await commit(harness, "blog", service_manifest("news", extra=f"{line}\n{SIDE_DOORS[1]}"))
    await commit(harness, "blog", service_manifest("news"))
    with pytest.raises(SourceProtectedError):
        await harness.rollback("news", None, ROLLBACK)


async def test_hint_allows_a_host_for_another_source(harness: AdmissionHarness) -> None:
    await commit(harness, "prod", PROD)
    await commit(harness, "blog", service_manifest("blog", extra='route "blog.test" { }'))
    protect(harness)
    text = service_manifest("blog", extra=f'route "blog.test" {{ }}\n{LOGIN}')
    with pytest.raises(SourceProtectedError) as caught:
        await commit(harness, "blog", text)
    set_source(harness, "blog", hosts=tuple(caught.value.hint.split("'")[1].split(",")))
    assert not (await commit(harness, "blog", text)).start.warnings


@pytest.mark.parametrize(
    ("domain", "is_allowed"),
    [("example.com", False), ("apps.example.com", False), ("pr.apps.example.com", True)],
)
async def test_preview_needs_a_domain_of_its_own(
    harness: AdmissionHarness, domain: str, is_allowed: bool
) -> None:
    await commit(harness, "prod", PROD)
    protect(harness)
    harness.cluster.state = replace(
        harness.cluster.state,
        previews={"prod": PreviewSettings(host=domain)},
        preview_sources={"prod-shop": Preview(parent_source="prod", ref="shop", slug="shop")},
    )
    preview = PreviewNamespace(
        name="prod-shop", parent_source="prod", slug="shop", ref="shop", domain=domain
    )
    deploy = commit(harness, "prod-shop", service_manifest(extra=LOGIN), preview=preview)
    if is_allowed:
        await deploy
    else:
        with pytest.raises(SourceProtectedError, match=f"host shop.{domain}"):
            await deploy


async def test_released_service_does_not_move_to_another_source(harness: AdmissionHarness) -> None:
    await commit(harness, "prod", PROD)
    protect(harness)
    set_source(harness, "prod", moves=(WorkloadMoveBetweenSources("web", "blog"),))
    with pytest.raises(SourceProtectedError, match="move web to source blog"):
        await commit(harness, "blog", PROD)
    set_source(harness, "prod", gates=None)
    await commit(harness, "blog", PROD)
    assert harness.cluster.state.services["web"].owner == "blog"


@pytest.mark.parametrize("is_removed", [False, True])
async def test_rollback_by_a_non_admin_keeps_the_secret_values_that_run(
    harness: AdmissionHarness, is_removed: bool
) -> None:
    def make_manifest(user: int) -> str:
        return service_manifest(extra=f'user = "{user}"\nenv {{ K = "${{secret(key)}}" }}')

    def list_secret_versions(admitted: AdmittedDeploy) -> list[int]:
        return [pin.version for change in admitted.start.changes for pin in change.secrets]

    async def roll_back_source(origin: DeployTrigger) -> AdmittedDeploy:
        request = SourceRollbackRequest("prod", "", origin)
        return await harness.admission.admit(harness.cluster.state, request)

    harness.cluster.submit(c.PutSource(Source(name="prod", url="/srv/prod")))
    harness.set_secret("key", "first")
    await commit(harness, "prod", make_manifest(1))
    await commit(harness, "prod", service_manifest("other") if is_removed else make_manifest(2))
    protect(harness)
    await roll_back_source(ROLLBACK)
    harness.set_secret("key", "second")
    admitted = await roll_back_source(ROLLBACK)
    assert list_secret_versions(admitted) == [1]
    assert is_removed or "outdated version of secret key" in " ".join(admitted.view.warnings)
    assert list_secret_versions(await roll_back_source(replace(ROLLBACK, token=ROOT_TOKEN_ID))) == [
        2
    ]
    if not is_removed:
        assert list_secret_versions(await harness.rollback("web", None, ROLLBACK)) == [1]
        harness.execute(await harness.restart("web", origin=replace(ADMIN, kind="restart")))
        harness.set_secret("key", "third")
        assert list_secret_versions(await roll_back_source(ROLLBACK)) == [2]


SHOP = 'project = "shop"\n'


def with_alias(name: str, alias: str) -> str:
    return service_manifest(name, extra=f'aliases = ["{alias}"]')


@pytest.mark.parametrize(
    "text",
    [*(with_alias("trial", name) for name in ("db", "db-shop", "pg")), service_manifest("pg")],
)
async def test_two_services_of_a_project_never_get_the_same_name(
    harness: AdmissionHarness, text: str
) -> None:
    await commit(harness, "prod", SHOP + with_alias("db", "pg"))
    with pytest.raises(NameConflictError, match="already stands for db-shop"):
        await harness.admit(SHOP + text, origin=ADMIN)
    with pytest.raises(NameConflictError):
        await commit(harness, "blog", SHOP + text)
    await commit(harness, "blog", 'project = "blog"\n' + text)
    await commit(harness, "prod", SHOP + text)  # the name moves within one deploy


async def test_concurrent_deploys_of_one_alias_conflict(harness: AdmissionHarness) -> None:
    first, second = [await harness.admit(SHOP + with_alias(name, "pg")) for name in "ab"]
    assert "the name pg" in second.claims.first_conflict(first.claims)


async def test_name_that_two_services_share_already_only_warns(harness: AdmissionHarness) -> None:
    await commit(harness, "prod", SHOP + service_manifest("db"))
    await harness.deploy(SHOP + with_alias("trial", "pg"))
    state = harness.cluster.state  # as an earlier version would have accepted it
    key = state.live_revision("trial-shop").spec_hash
    specs = state.specs | {key: replace(state.specs[key], aliases=("db",))}
    harness.cluster.state = replace(state, specs=specs)
    for admitted in (
        await commit(harness, "prod", SHOP + service_manifest("db", extra='user = "2"')),
        await harness.deploy(SHOP + with_alias("trial", "db")),
    ):
        assert "only trial-shop answers to it" in admitted.start.warnings[-1]

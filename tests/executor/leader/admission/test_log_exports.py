"""Admission: who may send the cluster's logs where, and how a log export is stored."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.executor.leader.admission.authorization import ManifestForbiddenError
from reconciler.executor.leader.admission.change_requests import RemovalRequest
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.admission.log_exports import LogExportForbiddenError
from reconciler.executor.leader.admission.source_protection import SourceProtectedError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_secrets import map_non_container_secret_users
from reconciler.fsm.project_membership import ProjectSecretOwnership
from reconciler.fsm.state_records import DeployTrigger, FieldChange, ReleaseGates, Source
from reconciler.fsm.token_scopes import limit_to_project, limit_to_services
from reconciler.language.preview_rewriting import PreviewNamespace
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.log_export.selection import LogSelector, describe_log
from reconciler.plan.diff import OwnershipConflictError
from tests.executor.admission_harness import AdmissionHarness, service_manifest

pytestmark = pytest.mark.asyncio(loop_scope="session")

EXPORT = 'log_export "loki" { url = "http://loki.mill:3100/otlp/v1/logs" }\n'
WITH_SECRET = 'log_export "out" { url = "https://logs.test/v1/logs"; auth = "login" }\n'
WITH_HEADER = WITH_SECRET.replace('auth = "login"', 'headers { Api-Key = "${secret(login)}" }')
LOKI = service_manifest("loki")


async def deploy_commit(harness: AdmissionHarness, source: Source, text: str) -> AdmittedDeploy:
    harness.cluster.submit(c.PutSource(source))
    origin = DeployTrigger(kind="git", source=source.name, commit="1" * 40)
    return await harness.deploy(text, owner=source.name, origin=origin, prune=True)


async def delete(harness: AdmissionHarness, name: str) -> None:
    origin = DeployTrigger()
    harness.execute(
        await harness.admission.admit(harness.cluster.state, RemovalRequest([name], origin))
    )


async def test_export_may_share_its_name_with_its_receiver(harness: AdmissionHarness) -> None:
    await harness.deploy(LOKI + EXPORT)
    assert not (await harness.admit(LOKI + EXPORT)).start.log_exports
    await delete(harness, "log_export.loki")
    assert "loki" in harness.cluster.state.services
    assert not harness.cluster.state.log_exports
    await harness.deploy(EXPORT)
    await delete(harness, "loki")
    assert "loki" in harness.cluster.state.log_exports
    await delete(harness, "loki")
    assert not harness.cluster.state.log_exports


async def test_plan_shows_the_receiver_and_warns_of_unknown_names(
    harness: AdmissionHarness,
) -> None:
    text = EXPORT.replace(" }", '; services = ["wbe"] }')
    plan = await harness.admission.plan(DeployRequest(files={"a.mill": text.encode()}))
    (export,) = plan.log_exports
    assert (export.action, export.changes[0].new) == (
        "create",
        "http://loki.mill:3100/otlp/v1/logs",
    )
    assert plan.warnings == (
        "log export loki sends to service loki, which does not exist",
        "log export loki selects wbe, which matches no service or task",
    )


async def test_limited_tokens_and_sources_cannot_define_or_remove_an_export(
    harness: AdmissionHarness,
) -> None:
    project = 'project = "shop"\n'
    for text, limits in (
        (EXPORT, {"scopes": limit_to_services("loki")}),
        (project + EXPORT, {"scopes": limit_to_project("shop")}),
    ):
        with pytest.raises(InvalidManifestError, match="outside the scope"):
            await harness.admit(text, **limits)
    with pytest.raises(InvalidManifestError, match="outside the scope"):
        await deploy_commit(harness, Source(name="s", url="/s", services=("*",)), EXPORT)
    await harness.deploy(project + EXPORT)
    with pytest.raises(LogExportForbiddenError):
        await harness.admit(project, scopes=limit_to_project("shop"), prune=True)
    removal = RemovalRequest(["loki-shop"], DeployTrigger(), scopes=limit_to_services("loki-shop"))
    with pytest.raises(LogExportForbiddenError):
        await harness.admission.admit(harness.cluster.state, removal)
    assert not (await harness.admit("", prune=True)).start.log_exports
    await harness.deploy(project, prune=True)
    assert not harness.cluster.state.log_exports


@pytest.mark.parametrize("text", [WITH_SECRET, WITH_HEADER])
async def test_only_an_admin_or_a_source_sends_a_secret_to_a_new_url(
    harness: AdmissionHarness, text: str
) -> None:
    with pytest.raises(InvalidManifestError, match="secret login not found"):
        await harness.admit(text, privileged=True)
    harness.set_secret("login", "a:b")
    with pytest.raises(ManifestForbiddenError, match="admin role"):
        await harness.admit(text)
    await harness.deploy(text, privileged=True)
    with pytest.raises(ManifestForbiddenError, match="admin role"):
        await harness.admit(WITH_HEADER.replace("Api-Key", "Referer"))
    assert map_non_container_secret_users(harness.cluster.state)["login"] == {"log export out"}
    await harness.deploy(text.replace("url", "access = true; url"))
    moved = text.replace("logs.test", "other.test")
    with pytest.raises(ManifestForbiddenError, match="admin role"):
        await harness.admit(moved)
    await deploy_commit(harness, Source(name="ops", url="/ops"), moved)
    assert harness.cluster.state.log_exports["out"].spec.url == "https://other.test/v1/logs"


async def test_export_of_a_source_changes_only_through_it_until_it_is_removed(
    harness: AdmissionHarness,
) -> None:
    source = Source(name="ops", url="/ops")
    await deploy_commit(harness, source, EXPORT)
    with pytest.raises(OwnershipConflictError):
        await harness.admit(EXPORT.replace("3100", "3101"), privileged=True)
    with pytest.raises(Conflict, match="managed by source ops"):
        await delete(harness, "loki")
    await deploy_commit(harness, Source(name="other", url="/other"), EXPORT)
    await harness.deploy("", prune=True)
    assert harness.cluster.state.log_exports["loki"].owner == "ops"
    state = harness.cluster.state
    protected = {"ops": replace(source, gates=ReleaseGates(protected=True))}
    harness.cluster.state = replace(state, sources=protected)
    with pytest.raises(SourceProtectedError, match="log export loki"):
        await harness.admit("", owner="ops", prune=True)
    harness.cluster.state = state
    harness.cluster.submit(c.RemoveSource("ops", release=True))
    assert harness.cluster.state.log_exports["loki"].owner == "manual"


async def test_environment_and_preview_deploy_no_export(harness: AdmissionHarness) -> None:
    staging = Source(name="stage", url="/s", environment="staging", environment_host="s.test")
    admitted = await deploy_commit(harness, staging, LOKI + WITH_SECRET)
    assert not any("log export" in text for text in admitted.start.warnings)
    state = harness.cluster.state
    assert not state.log_exports
    attributes = describe_log(state, "node-1", min(state.allocations))
    assert attributes["service.name"] == "loki-staging"
    assert attributes["deployment.environment.name"] == "staging"
    preview = PreviewNamespace(
        name="s-fix", parent_source="s", slug="fix", ref="fix", domain="p.test", capacity_percent=50
    )
    assert not (await harness.admit(LOKI + WITH_SECRET, preview=preview)).start.log_exports


async def test_project_renames_the_export_its_secret_and_its_own_services(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("login-shop", "a:b")
    export = EXPORT.replace(" }", '; auth = "login"; services = ["web", "db", "*-x"] }')
    text = 'project = "shop"\n' + LOKI + service_manifest("web") + export
    await harness.deploy(text, privileged=True)
    spec = harness.cluster.state.log_exports["loki-shop"].spec
    assert (spec.url, spec.auth, spec.services) == (
        "http://loki-shop.mill:3100/otlp/v1/logs",
        "login-shop",
        ("*-x", "db", "web-shop"),
    )
    await harness.deploy(WITH_SECRET.replace("login", "login-shop"), privileged=True)
    assert not ProjectSecretOwnership(harness.cluster.state, "shop").is_own("login-shop")


async def test_project_renames_a_declared_secret_of_a_header_and_plans_show_its_name(
    harness: AdmissionHarness,
) -> None:
    project = 'project = "shop"\nsecret "login" { generate = 32 }\n'
    await harness.deploy(project + WITH_HEADER, privileged=True)
    assert harness.cluster.state.log_exports["out-shop"].spec.secret_names == ["login-shop"]
    text = project + WITH_SECRET.replace('; auth = "login"', "")
    plan = await harness.admission.plan(DeployRequest(files={"a.mill": text.encode()}))
    assert plan.log_exports[0].changes == (
        FieldChange("headers.api-key", '"${secret(login-shop)}"', ""),
    )


async def test_receiver_behind_the_ingress_is_left_out_with_its_requests(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(
        service_manifest("loki", extra='route "logs.test" { }')
        + 'log_export "out" { url = "https://logs.test"; access = true }'
    )
    state = harness.cluster.state
    selector = LogSelector(state.log_exports["out"].spec, state)
    assert (selector.is_selected("loki"), selector.is_selected("web")) == (False, True)
    query = b'T stdout {"path":"/query","service":"loki/1"}\n'
    assert selector.remove_own_requests(query.replace(b"/query", b"/v1/logs") + query) == query


@pytest.mark.parametrize("host", ["*", "*.example.test"])
async def test_service_with_a_wildcard_route_is_not_taken_for_an_outside_receiver(
    harness: AdmissionHarness, host: str
) -> None:
    await harness.deploy(
        service_manifest("web", extra=f'route "{host}" {{ }}')
        + 'log_export "out" { url = "https://logs.example.test"; access = true }'
    )
    state = harness.cluster.state
    selector = LogSelector(state.log_exports["out"].spec, state)
    assert selector.is_selected("web")
    visit = b'T stdout {"path":"/cart","service":"web/1"}\n'
    assert selector.remove_own_requests(visit.replace(b"/cart", b"/v1/logs") + visit) == visit

"""One grant must cover everything that a deploy uses, changes or takes back."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from starlette.requests import Request

from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.piped_output import list_runs_with_hidden_output
from reconciler.executor.leader.admission.image_rights import find_rights_of_build
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, Grant, Source
from tests.api.admission_cluster import MODULE_EVENT_LOOP, admission_cluster, parser_pool
from tests.api.granted_projects import (
    BLOG_STAGING,
    SHOP_PRODUCTION,
    GrantedProjects,
    make_manifest,
    projects,
)
from tests.api.preview_shop import IMAGE

__all__ = ["admission_cluster", "parser_pool", "projects"]
pytestmark = MODULE_EVENT_LOOP

BOTH_PROJECTS = Grant(projects=("blog", "shop"))
STAGING = Grant(environments=("staging",))
EVERYTHING = Grant(no_exec=True)
NEW_SERVICE = f'service "new" {{ {IMAGE} }}\n'


def use_secret(stack: str, name: str, *, is_global: bool = True) -> str:
    top = f'global_secrets = ["{name}"]' if is_global and stack != "plain" else ""
    return make_manifest(stack, f'env {{ KEY = "${{secret({name})}}" }}', top=top)


@pytest.mark.parametrize("grant", [BOTH_PROJECTS, EVERYTHING])
async def test_manifest_cannot_use_a_secret_of_its_senders_other_stages(
    projects: GrantedProjects, grant: Grant
) -> None:
    for name in ("key-shop", "key-blog", "key-blog-staging", "unused-blog-staging"):
        await projects.cluster.set_secret(name)
    await projects.deploy("shop", use_secret("shop", "key", is_global=False))
    api = await projects.connect(grant)
    for name in ("key-shop", "unused-blog-staging"):
        refused = await projects.send(api, use_secret("blog", name))
        assert refused.status_code == 403, refused.text
        assert "does not belong to project blog in production" in refused.text
    for source in ("", "blog-staging"):
        accepted = await projects.send(api, use_secret("blog", "key", is_global=False), source)
        assert accepted.status_code == 202, accepted.text


async def test_staging_grant_gets_no_production_secret_through_another_projects_source(
    projects: GrantedProjects,
) -> None:
    await projects.cluster.set_secret("key-blog")
    generous = Source(name="docs", url="/srv/docs", environment="staging", shared_secrets=("*",))
    await projects.ledger.propose_command(c.PutSource(generous))
    text = f'project = "blog"\nservice "new" {{ {IMAGE}; env {{ KEY = "${{secret(key)}}" }} }}'
    refused = await projects.send(await projects.connect(BLOG_STAGING), text, "docs")
    assert (refused.status_code, "the secret key-blog" in refused.text) == (403, True)


@pytest.mark.parametrize("source", ["shop-staging", "shop-v2"])
async def test_production_grant_cannot_mount_the_volume_of_another_stage(
    projects: GrantedProjects, source: str
) -> None:
    volume = 'volume "NAME" { path = "/d"; size = "1G" }'
    await projects.deploy(source, make_manifest("shop", volume.replace("NAME", "data")))
    await projects.deploy(source, make_manifest("shop"), allow_unsafe=("web",))
    (name,) = projects.ledger.state.volumes
    text = make_manifest("shop", volume.replace("NAME", name), top=f'global_volumes = ["{name}"]')
    refused = await projects.send(await projects.connect(SHOP_PRODUCTION), text)
    assert (refused.status_code, f"the volume {name}" in refused.text) == (403, True), refused.text


async def test_environment_grant_adds_services_only_to_projects(projects: GrantedProjects) -> None:
    await projects.cluster.set_secret("key-shop-staging")
    await projects.deploy("shop-staging", use_secret("shop", "key", is_global=False))
    api = await projects.connect(STAGING)
    for text, source, status in (
        (make_manifest("blog") + NEW_SERVICE, "blog-staging", 202),
        (make_manifest("plain", 'command = ["new"]'), "plain-staging", 202),
        (make_manifest("plain") + NEW_SERVICE, "plain-staging", 403),
        (use_secret("plain", "key-shop"), "plain-staging", 403),
        (make_manifest("plain"), "", 403),
    ):
        response = await projects.send(api, text, source)
        assert response.status_code == status, (text, response.text)


@pytest.mark.parametrize(("project", "source"), [("wiki", ""), ("shop", "shop-staging")])
async def test_grant_starts_no_service_in_another_project_or_environment(
    projects: GrantedProjects, project: str, source: str
) -> None:
    services = set(projects.ledger.state.services)
    api = await projects.connect(SHOP_PRODUCTION)
    refused = await projects.send(api, make_manifest(project) + NEW_SERVICE, source)
    assert refused.status_code == 403, refused.text
    assert f"project {project}" in refused.text
    assert set(projects.ledger.state.services) == services


async def test_only_a_grant_for_everything_adds_or_prunes_services_without_a_project(
    projects: GrantedProjects,
) -> None:
    production = await projects.connect(Grant(environments=("production",)))
    assert (await projects.send(production, NEW_SERVICE)).status_code == 403
    api = await projects.connect(BLOG_STAGING, EVERYTHING)
    assert (await projects.send(api, NEW_SERVICE)).status_code == 202
    refused = await projects.send(production, NEW_SERVICE, query="&prune=true")
    assert (refused.status_code, "may not prune" in refused.text) == (403, True)
    pruned = await projects.send(api, NEW_SERVICE.replace("new", "newer"), query="&prune=true")
    assert (pruned.status_code, "new" in projects.ledger.state.services) == (202, False)


async def test_production_grant_prunes_nothing_in_staging(projects: GrantedProjects) -> None:
    text = make_manifest("shop")
    assert (await projects.send(projects.api, text + NEW_SERVICE, "shop-staging")).is_success
    await projects.send(await projects.connect(SHOP_PRODUCTION), text, query="&prune=true")
    assert "new-shop-staging" in projects.ledger.state.services


async def test_one_grant_cannot_evict_while_another_prunes(projects: GrantedProjects) -> None:
    text = make_manifest("shop")
    assert (await projects.send(projects.api, text + NEW_SERVICE, "shop-staging")).is_success
    api = await projects.connect(
        *(Grant(environments=("production", other)) for other in ("previews", "staging"))
    )
    text = make_manifest("shop", 'route "v2.p.test" { }')
    refused = await projects.send(api, text, query="&prune=true")
    assert (refused.status_code, "no access to new-shop-staging" in refused.text) == (403, True)


async def test_no_grant_defines_or_removes_an_alarm_or_a_log_export(
    projects: GrantedProjects,
) -> None:
    await projects.cluster.set_secret("hook", "https://chat.test/hook")
    blocks = 'alarm "ops" { slack = "hook" }', 'log_export "all" { url = "https://logs.test" }'
    api = await projects.connect(EVERYTHING)
    for block, name in zip(blocks, ("ops", "all"), strict=True):
        assert f"{name} covers services outside" in (await projects.send(api, block)).text
        accepted = await projects.send(projects.api, block)
        assert accepted.status_code == 202, accepted.text
        assert (await api.delete(f"/v1/services/{name}?detach=true")).status_code == 403


async def test_two_grants_do_not_add_up_in_one_request(projects: GrantedProjects) -> None:
    path = "/v1/services/web-shop/restart?detach=true&also=web-blog-staging"
    refused = await (await projects.connect(SHOP_PRODUCTION, BLOG_STAGING)).post(path)
    assert refused.status_code == 403
    assert refused.json()["detail"] == ("this token has no access to web-blog-staging")
    assert refused.json()["hint"] == (
        "ask an admin for access; this token has only: shop: --project shop --environment "
        "production --no-exec --approve; blog: --project blog --environment staging"
    )
    assert (await (await projects.connect(BOTH_PROJECTS)).post(path)).status_code == 202


async def test_rollback_takes_no_secret_back_from_the_grants_other_project(
    projects: GrantedProjects,
) -> None:
    await projects.cluster.set_secret("key")
    for text in (use_secret("shop", "key"), make_manifest("shop"), use_secret("blog", "key")):
        assert (await projects.send(projects.api, text)).status_code == 202
    api = await projects.connect(BOTH_PROJECTS)
    refused = await api.post("/v1/services/web-shop/rollback?detach=true")
    assert (refused.status_code, "now belongs to web-blog" in refused.text) == (403, True)


async def test_preview_is_evicted_only_by_a_grant_that_covers_previews(
    projects: GrantedProjects,
) -> None:
    text = make_manifest("shop", 'route "v2.p.test" { }')
    previews = replace(SHOP_PRODUCTION, environments=("previews",))
    refused = await projects.send(await projects.connect(SHOP_PRODUCTION, previews), text)
    assert (refused.status_code, "may not remove preview" in refused.text) == (403, True)
    api = await projects.connect(SHOP_PRODUCTION, Grant(projects=("shop",)))
    assert (await projects.send(api, text)).status_code == 202


async def test_environment_that_is_later_named_production_is_not_production(
    projects: GrantedProjects,
) -> None:
    source = Source(
        name="eu", url="/srv/shop", environment="production", environment_host="eu.test"
    )
    await projects.ledger.propose_command(c.PutSource(source))
    await projects.deploy("eu", make_manifest("shop"))
    api = await projects.connect(SHOP_PRODUCTION)
    assert (await api.post("/v1/services/web-shop-production/restart")).status_code == 403
    assert (await projects.send(api, make_manifest("shop"), "eu")).status_code == 403


async def test_build_takes_base_images_only_from_its_own_stage(projects: GrantedProjects) -> None:
    await projects.create_token(SHOP_PRODUCTION, BLOG_STAGING)
    state = projects.ledger.state
    (token,) = (token for token in state.tokens.values() if token.grants)
    spec = state.live_spec("web-blog-staging")
    assert spec is not None
    rights = find_rights_of_build(state, DeployTrigger(token=token.id), spec)
    assert rights is not None
    assert {"blog", "web-blog-staging"} <= rights.names
    assert rights.names.isdisjoint({"shop", "web-shop", "web-blog"})


async def test_stage_neither_widens_the_builds_of_a_service_token_nor_limits_a_full_grant(
    projects: GrantedProjects,
) -> None:
    await projects.cluster.client_with_token(name="ci", role="deploy", services=["web-shop"])
    state = projects.ledger.state
    (token,) = (token for token in state.tokens.values() if token.name == "ci")
    spec = state.live_spec("web-shop")
    rights = find_rights_of_build(state, DeployTrigger(token=token.id), spec)
    assert ("web-shop" in rights.names, "job-shop" in rights.names) == (True, False)
    await projects.create_token(EVERYTHING)
    state = projects.ledger.state
    (token,) = (token for token in state.tokens.values() if token.grants)
    assert find_rights_of_build(state, DeployTrigger(token=token.id), spec) is None


async def test_grant_without_approve_ends_a_hold_but_releases_nothing_else(
    projects: GrantedProjects,
) -> None:
    api = await projects.connect(Grant(projects=("shop",)), replace(BLOG_STAGING, approves=True))
    for query in ("", "hold=1"):  # either would sync the source
        refused = await api.post(f"/v1/sources/shop/release?{query}")
        assert (refused.status_code, "it lacks --approve" in refused.text) == (403, True)
    await projects.deploy("shop", make_manifest("shop", 'command = ["new"]'))
    rollback = await api.post("/v1/sources/shop/rollback?detach=true", json={})
    assert rollback.status_code == 202, rollback.text
    await projects.ledger.wait_until(lambda state: not state.running_deploys())
    for query, is_refused in (("", False), ("&approve=true", True), ("&retry=d-1", True)):
        response = await api.post(f"/v1/sources/shop/release?hold=1{query}")
        assert (response.status_code == 403) == is_refused, response.text


async def test_approving_grant_must_cover_what_a_source_has_or_could_restore(
    projects: GrantedProjects,
) -> None:
    await projects.ledger.propose_command(c.PutSource(Source(name="wiki", url="/srv/wiki")))
    api = await projects.connect(Grant(projects=("wiki",), approves=True))
    refused = await api.post("/v1/sources/wiki/sync")
    assert (refused.status_code, "which has no services" in refused.text) == (403, True)
    await projects.deploy("wiki", NEW_SERVICE)
    await projects.deploy("wiki", make_manifest("wiki"))
    assert (await api.post("/v1/hotfixes/none/discard")).status_code == 403
    for path in ("sources/wiki/sync", "hotfixes/web-wiki/discard"):
        refused = await api.post(f"/v1/{path}")
        assert (refused.status_code, "which can affect" in refused.text) == (403, True)


async def test_grant_still_covers_a_source_after_a_commit_has_removed_a_service(
    projects: GrantedProjects,
) -> None:
    await projects.deploy("shop", make_manifest("shop") + NEW_SERVICE)
    await projects.deploy("shop", make_manifest("shop"))
    api = await projects.connect(SHOP_PRODUCTION)
    rollback = await api.post("/v1/sources/shop/rollback?detach=true", json={})
    assert rollback.status_code == 202, rollback.text
    await projects.ledger.wait_until(lambda state: not state.running_deploys())
    assert "new-shop" in projects.ledger.state.services


async def test_gates_still_bind_a_grant_that_approves(projects: GrantedProjects) -> None:
    limits = {"role": "deploy", "projects": ["shop"], "approve": True}
    ada = await projects.cluster.client_with_token(name="ada", **limits)
    bob = await projects.cluster.client_with_token(name="bob", **limits)
    await projects.cluster.client_with_token(name="ci", role="deploy", projects=["shop", "blog"])
    gates = {"approvers": ["ada", "ci"], "protected": True}
    warnings = (await projects.api.put("/v1/sources/shop/gates", json=gates)).text
    assert ("is named ada" in warnings, "is named ci" in warnings) == (False, True)
    assert "not one of its approvers" in (await bob.post("/v1/sources/shop/approve")).text
    assert "none is waiting" in (await ada.post("/v1/sources/shop/approve")).text
    assert "needs an admin" in (await ada.post("/v1/sources/shop/sync?retry=true")).text
    hotfix = await projects.send(ada, make_manifest("shop", 'command = ["new"]'))
    assert "needs an admin" in hotfix.text


async def test_piped_output_needs_one_grant_with_both_the_service_and_shells(
    projects: GrantedProjects,
) -> None:
    state = projects.ledger.state
    await projects.create_token(SHOP_PRODUCTION, BLOG_STAGING)
    (token,) = (token for token in projects.ledger.state.tokens.values() if token.grants)
    for name in ("job-shop", "job-blog", "job-blog-staging"):
        task = state.tasks[name]
        await projects.ledger.propose_command(
            c.StartRun(
                run=f"run-{name}",
                name=name,
                spec_hash=task.spec_hash,
                digest=task.digest,
                node="node-1",
                piped=True,
            )
        )
    server = projects.cluster.cluster.nodes[0].server.api.server_context
    ctx = RequestContext(server, Request({"type": "http"}), token, {}, b"")
    state = projects.ledger.state
    hidden = list_runs_with_hidden_output(ctx, state, state.runs.values())
    assert hidden == {"run-job-shop", "run-job-blog"}


async def test_grant_cannot_cancel_a_deploy_without_services(projects: GrantedProjects) -> None:
    api = await projects.connect(SHOP_PRODUCTION)
    index = await projects.ledger.propose_command(
        c.StartDeploy(changes=(), origin=DeployTrigger(), budget_ms=1000)
    )
    refused = await api.post(f"/v1/deploys/d-{index}/cancel")
    assert (refused.status_code, "changes none of its services" in refused.text) == (403, True)


async def test_rule_reserves_the_secrets_of_a_project_without_services(
    projects: GrantedProjects,
) -> None:
    await projects.cluster.set_secret("key-my-shop")
    rule = {"groups": ["team"], "projects": ["my-shop"]}
    assert (await projects.api.put("/v1/access-rules/mine", json=rule)).is_success
    api = await projects.connect(SHOP_PRODUCTION)
    refused = await projects.send(api, use_secret("shop", "key-my", is_global=False))
    assert (refused.status_code, "the secret key-my-shop" in refused.text) == (403, True)


async def test_removed_source_names_the_tokens_and_rules_of_its_project(
    projects: GrantedProjects,
) -> None:
    await projects.cluster.client_with_token(name="ci", role="deploy", projects=["shop", "blog"])
    await projects.api.put("/v1/access-rules/news", json={"groups": ["a"], "projects": ["blog"]})
    response = await projects.api.delete("/v1/sources/blog")
    assert "of ci for project blog is still valid" in response.text
    assert "access rule news still covers project blog" in response.text

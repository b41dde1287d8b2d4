"""Tokens that are limited to a project, and lists of one project."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.api.calls.exec_sessions import OpenExecSession
from reconciler.api.client import Client, RequestRejectedError
from reconciler.api.server.project_filter import make_leftover_filter
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.project_membership import list_image_repositories
from reconciler.fsm.state_records import DeployTrigger, Source, Token
from reconciler.fsm.token_scopes import list_scopes
from reconciler.plan.access.remaining_tokens import describe_project_tokens
from tests.api.admission_cluster import (
    MODULE_EVENT_LOOP,
    TEXT_HEADERS,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)

__all__ = ["admission_cluster", "parser_pool"]
pytestmark = [MODULE_EVENT_LOOP, pytest.mark.slow]


def make_manifest(project: str, extra: str = "", name: str = "web") -> str:
    return f"""project = "{project}"
service "{name}" {{
  image = "r.test/{project}:1"; port = 80; cpu = 0.1
  env {{ KEY = "${{secret(key)}}" }}
  route "{name}.{project}.test" {{ }}
  volume "{name}" {{ path = "/data"; size = "1G" }}
  {extra}
}}
task "job" {{ image = "r.test/job:1" }}
"""


async def deploy_two_projects(cluster: AdmissionCluster) -> None:
    for project in ("photos", "my-photos"):
        await cluster.set_secret(f"key-{project}")
        response = await cluster.deploy(make_manifest(project))
        assert response.status_code == 202, response.text


async def test_project_token_changes_only_its_project(admission_cluster: AdmissionCluster) -> None:
    await deploy_two_projects(admission_cluster)
    await admission_cluster.set_secret("root")
    api = await admission_cluster.client_with_token(role="deploy", project="photos")
    own, state = make_manifest("photos"), admission_cluster.cluster.nodes[0].state
    (alloc,) = (a.id for a in state.allocations.values() if a.service == "web-my-photos")
    for text in (
        make_manifest("my-photos"),
        own.replace('project = "photos"', ""),
        'global_secrets = ["root"]\n' + own.replace("secret(key)", "secret(root)"),
        'global_volumes = ["new"]\n' + own.replace('volume "web"', 'volume "new"'),
        make_manifest("photos", 'route "web.my-photos.test" { path = "/x" }'),
        own.replace("{ }", '{ forward_auth = "http://web-my-photos" }'),
    ):
        response = await admission_cluster.deploy(text, api)
        assert response.status_code == 403, (text, response.text)
    borrowed = own.replace("secret(key)", "secret(key-my)")
    assert "may not use secret" in (await admission_cluster.deploy(borrowed, api)).text
    for method, path, body in (
        ("POST", "/v1/services/web-my-photos/scale", {"replicas": 0}),
        ("POST", "/v1/services/web-my-photos/restart", None),
        ("POST", "/v1/services/web-my-photos/rollback", {}),
        ("DELETE", "/v1/services/job-my-photos", None),
        ("POST", "/v1/tasks/spawn", {"task": "job-my-photos"}),
        ("POST", "/v1/tasks/spawn", {"image": "r.test/a:1"}),
        ("GET", "/v1/secrets/key-photos", None),
        ("PUT", "/v1/secrets/key-photos", {"value": "a"}),
        ("POST", "/v1/tokens", {"role": "admin"}),
        ("POST", "/v1/sources/any/sync", None),
    ):
        response = await api.request(method, path, json=body)
        assert response.status_code == 403, (path, response.text)
    secret = api.headers["authorization"].removeprefix("Bearer ")
    async with Client([admission_cluster.cluster.nodes[0].url], secret) as client:
        with pytest.raises(RequestRejectedError, match="no access to web-my-photos"):
            async with client.open_session(OpenExecSession(alloc)):
                pass
    empty = await api.post("/v1/deploy?prune=true", content="# empty", headers=TEXT_HEADERS)
    assert empty.status_code == 403

    added = await admission_cluster.deploy(make_manifest("photos", name="api"), api)
    assert added.status_code == 202, added.text
    pruned = await api.post("/v1/deploy?prune=true&detach=true", content=own, headers=TEXT_HEADERS)
    await admission_cluster.finish_deploy(pruned.json()["id"])
    state = admission_cluster.cluster.nodes[0].state
    assert sorted(state.services) == ["web-my-photos", "web-photos"]
    scaled = await api.post("/v1/services/web-photos/scale?detach=true", json={"replicas": 0})
    assert scaled.status_code == 202
    assert (await api.post(f"/v1/deploys/{scaled.json()['id']}/cancel")).status_code == 202
    (token,) = (token for token in state.tokens.values() if token.project)
    repositories = list_image_repositories(state, list_scopes(token))
    assert {"photos", "web-photos"} <= {*repositories}
    assert "web-my-photos" not in repositories


async def test_project_token_sets_only_its_secrets(admission_cluster: AdmissionCluster) -> None:
    await deploy_two_projects(admission_cluster)
    api = await admission_cluster.client_with_token(
        role="deploy", project="photos", set_secrets=True
    )
    expected = {
        "key-photos": 200,
        "tls-photos.crt": 200,
        "key-my-photos": 403,
        "new-my-photos": 403,
    }
    for name, status in (expected | {"key": 403}).items():
        response = await api.put(f"/v1/secrets/{name}", json={"value": "a"})
        assert response.status_code == status, name


async def test_lists_show_one_project(admission_cluster: AdmissionCluster) -> None:
    await deploy_two_projects(admission_cluster)
    for kind in ("services", "tasks", "secrets", "volumes", "routes", "deploys"):
        rows = (await admission_cluster.api.get(f"/v1/{kind}?project=photos")).json()[kind]
        assert len(rows) == 1, kind
        assert "my-photos" not in str(rows)


async def test_removing_a_source_warns_about_its_projects_valid_tokens(
    admission_cluster: AdmissionCluster,
) -> None:
    await deploy_two_projects(admission_cluster)
    api = admission_cluster.api
    node = admission_cluster.cluster.nodes[0]
    for name in ("photos", "idle"):
        await node.ledger.propose_command(c.PutSource(Source(name=name, url="/repo")))
    request = DeployRequest(
        files={"a.mill": make_manifest("photos").encode()},
        owner="photos",
        origin=DeployTrigger(kind="git", source="photos", commit="a" * 40),
    )
    deploys = node.server.api.server_context.backend.deploys
    await admission_cluster.finish_deploy(await deploys.start(request))
    ids = {}
    for name, limit in (
        ("ci", {"project": "photos"}),
        ("ada", {"services": ["web-photos"]}),
        ("other", {"project": "my-photos"}),
        ("all", {}),
    ):
        created = await api.post("/v1/tokens", json={"role": "deploy", "name": name, **limit})
        ids[name] = created.json()["id"]
    assert "warnings" not in (await api.delete("/v1/sources/idle")).json()
    assert sorted((await api.delete("/v1/sources/photos")).json()["warnings"]) == sorted(
        f"the deploy token {ids[name]} of {name} for project photos is still valid; if nobody "
        f"needs it any more, run: mill token revoke {ids[name]}"
        for name in ("ci", "ada")
    )
    expired = Token(id="t", sha256="", project="photos", expires_ms=5)
    state = replace(node.state, tokens={"t": expired})
    assert [len(describe_project_tokens(state, {"photos"}, now_ms)) for now_ms in (4, 5)] == [1, 0]


async def test_removed_service_is_listed_in_the_project_that_its_name_ends_with(
    admission_cluster: AdmissionCluster,
) -> None:
    await deploy_two_projects(admission_cluster)
    await admission_cluster.deploy('service "blog-photos" { image = "r.test/blog:1" }')
    is_listed = make_leftover_filter(admission_cluster.cluster.nodes[0].state, "photos")
    names = ("web-photos", "gone-photos", "gone-my-photos", "blog-photos", "gone")
    assert list(filter(is_listed, names)) == ["web-photos", "gone-photos"]

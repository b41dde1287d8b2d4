"""Check every API entry point with every kind of credential against the permission table,
`PERMISSIONS`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from msgspec.structs import force_setattr, replace

from reconciler.api.calls import sources
from reconciler.api.calls.exec_sessions import OpenExecSession
from reconciler.api.calls.secrets import DeleteSecret
from reconciler.api.calls.task_runs import StartTaskRun
from reconciler.api.client import Client
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.server.app import CALLS
from reconciler.api.server.audit_log import AuditLog
from reconciler.api.server.auth import PERMISSIONS, required_permission
from reconciler.api.server.call_permissions import LocalCaller, check_call_permissions
from reconciler.api.server.endpoint_definitions import Endpoint
from reconciler.errors import MillError
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.requests import StartTaskRunRequest
from reconciler.executor.storage import git_repository_store as of_git
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.executor.storage.hosted_git_repositories import HostedRepositories
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.executor.storage.image_store import PushedImageStore
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    DeployTrigger,
    ReleaseGates,
    ServiceChange,
    SignInProvider,
    Source,
    SourceDeployHold,
    Token,
    UiSettings,
)
from reconciler.language.spec import encode_canonical_spec, spec_hash
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy, running_cluster
from tests.executor.world import task
from tests.support.fault_points import sample_points

TOKEN_BODIES: dict[str, dict[str, object]] = {
    "read": {"role": "read"},
    "bound": {"role": "deploy", "services": ["mine"]},
    "deploy": {"role": "deploy"},
    "admin": {"role": "admin"},
}
INVALID_CREDENTIALS = ("nothing", "join", "revoked", "expired")
UNUSED_DEPENDENCY: Any = None
BODIES: dict[str, Any] = {  # for endpoints whose path does not name the affected service
    "/v1/deploy": "service {}",
    "/v1/tasks/spawn": {"service": "{}", "command": ["true"]},
}


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ApiTestCluster]:
    """Yield a cluster with the services `mine` and `yours`, each with one container and one run."""
    async with running_cluster(format=FORMAT) as running:
        await running.bootstrap_ca()
        await complete_deploy(running, "service mine\nservice yours")
        node, storage_space = running.nodes[0], DiskSpaceGuard("node-1", tmp_path)
        backend = node.server.api.server_context.backend
        force_setattr(backend, "audit", AuditLog(tmp_path / "audit", running.clock))
        store = PushedImageStore(
            ContainerdClient(tmp_path / "none", "mill", runc_root=tmp_path), storage_space
        )
        force_setattr(
            backend, "images", ClusterImageRegistry("node-1", store, node.ledger, UNUSED_DEPENDENCY)
        )
        force_setattr(
            backend,
            "repositories",
            HostedRepositories(
                "node-1",
                of_git.RepositoryStore(tmp_path, storage_space),
                node.ledger,
                UNUSED_DEPENDENCY,
            ),
        )
        spec = task("run")
        await node.ledger.propose_command(
            c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec), kind="task")
        )
        for name in ("mine", "yours"):
            await node.ledger.propose_command(
                c.StartRun(
                    run=f"{name}-run",
                    name=name,
                    spec_hash=spec_hash(spec),
                    digest="sha256:1",
                    node="node-1",
                )
            )
        yield running


async def create_tokens(cluster: ApiTestCluster) -> dict[str, str]:
    """Create one token of each kind and return them by kind. The kinds in `INVALID_CREDENTIALS`
    grant no access.
    """
    api, token_texts = cluster.client(), {}
    bodies = {
        **TOKEN_BODIES,
        "join": {"join": True},
        "revoked": {"role": "admin"},
        "expired": {"role": "admin", "expires": "1s"},
    }
    for credential, body in bodies.items():
        created = (await api.post("/v1/tokens", json=body)).json()
        token_texts[credential] = created["token"]
        if credential == "revoked":
            await api.delete(f"/v1/tokens/{created['id']}")
    cluster.clock.advance(2)
    return token_texts


async def probe_access(
    client: httpx.AsyncClient, endpoint: Endpoint, service: str, ids: dict[str, str]
) -> str:
    """Call an endpoint for the given service, and return "no key" (401), "closed" (403) or "in"
    (any other response).
    """
    path = (
        endpoint.path.replace("{alloc}", ids.get("alloc", service))
        .replace("{id}", ids.get(endpoint.path, service))
        .replace("{name}", service)
    )
    body = BODIES.get(endpoint.path)
    query = {"detach": "true"} if any(item.name == "detach" for item in endpoint.query) else {}
    response = await client.request(
        endpoint.method,
        path,
        params=query,
        headers={
            "sec-websocket-key": "x",
            **({"content-type": "text/plain"} if endpoint.accepts_manifest else {}),
        },
        content=body.format(service) if isinstance(body, str) else None,
        json={**body, "service": service} if isinstance(body, dict) else None,
    )
    if response.status_code == httpx.codes.UNAUTHORIZED and "token" in response.json()["detail"]:
        return "no key"  # an unsigned webhook also gets 401
    return "closed" if response.status_code == httpx.codes.FORBIDDEN else "in"


@pytest.mark.slow
async def test_every_endpoint_enforces_the_permission_table(cluster: ApiTestCluster) -> None:
    tokens_by_kind = await create_tokens(cluster)
    clients = {
        credential: cluster.client(token=tokens_by_kind.get(credential))
        for credential in (*INVALID_CREDENTIALS, *TOKEN_BODIES)
    }
    actual, expected = {}, {}
    for number, endpoint in enumerate(CALLS):
        is_log = endpoint.streams == "LogRow"  # `test_grant_table.py` has limited tokens' logs
        permission = PERMISSIONS["clone" if is_log else required_permission(endpoint)]
        # Invalid tokens are rejected before routing, so each endpoint only tries a sample of them.
        for credential in (
            "nothing",
            *sample_points(INVALID_CREDENTIALS[1:], 3, number),
            *TOKEN_BODIES,
        ):
            if credential == "bound" and permission.own_services_only:
                continue  # service-scoped tokens have their own test below
            case = endpoint.method, endpoint.path, credential
            expected[case] = (
                "in"
                if credential in permission.granted_to or "nothing" in permission.granted_to
                else "no key"
                if credential in INVALID_CREDENTIALS
                else "closed"
            )
            actual[case] = await probe_access(clients[credential], endpoint, "nobody", {})
            cluster.clock.advance(2)  # stay below the rate limit for invalid tokens
    assert actual == expected


UNAUDITED_ENDPOINTS = {
    "POST /v1/plan",
    "POST /v1/plan/base",
    "POST /v1/cluster-file/plan",
    "POST /v1/rehearse",
    "POST /v1/services/{name}/rehearse",
    "POST /v1/sources/{name}/plan",
    "POST /v1/hotfixes/{service}/discard/plan",
    "POST /v1/hotfixes/{service}/resolve/plan",
    "POST /v1/session",
    "GET /v1/tokens",
    "GET /v1/revocation",
    "GET /v1/audit",
    "GET /v1/rebuild",
}
"""Endpoints that change nothing and reveal no secret, although they are not GETs open to every
role.
"""


@pytest.mark.slow
async def test_every_write_or_sensitive_read_is_audited(cluster: ApiTestCluster) -> None:
    client = cluster.client()
    protected = [
        endpoint for endpoint in CALLS if not endpoint.public
    ]  # open endpoints: see test_audit.py
    for endpoint in protected:
        await probe_access(client, endpoint, "nobody", {})
    records = (await client.get("/v1/audit")).json()["calls"]
    assert [f"{item['method']} {item['path']}" for item in records] == [
        route
        for endpoint in protected
        if (route := f"{endpoint.method} {endpoint.path}") not in UNAUDITED_ENDPOINTS
        and (endpoint.method != "GET" or endpoint.role != "read")
    ]


async def add_owning_source(cluster: ApiTestCluster, service: str, source: str) -> None:
    """Add a source that owns a running service."""
    ledger = cluster.nodes[0].ledger
    if source not in ledger.state.sources:
        await ledger.propose_command(c.PutSource(Source(name=source, url=f"file:///{source}")))
    live = ledger.state.live_revision(service)
    assert live is not None
    change = ServiceChange(
        service=service,
        action="unchanged",
        spec_hash=live.spec_hash,
        owner=source,
        digest=live.digest,
        from_revision=live.number,
        to_revision=live.number,
    )
    index = await ledger.propose_command(
        c.StartDeploy(
            changes=(change,), origin=DeployTrigger(kind="git", source=source), budget_ms=1000
        )
    )
    for command in (c.CommitDeploy, c.FinishDeploy):
        await ledger.propose_command(command(f"d-{index}"))


async def test_service_scoped_token_is_403_for_a_missing_or_empty_source(
    cluster: ApiTestCluster,
) -> None:
    client = cluster.client(token=(await create_tokens(cluster))["bound"])
    await cluster.nodes[0].ledger.propose_command(
        c.PutSource(Source(name="empty", url="file:///empty"))
    )
    for path in ("missing/rollback", "empty/rollback", "missing/resume", "empty/resume"):
        assert (await client.post(f"/v1/sources/{path}")).status_code == 403


async def test_only_an_admin_resumes_a_suspended_source(cluster: ApiTestCluster) -> None:
    tokens_by_kind = await create_tokens(cluster)
    await add_owning_source(cluster, "mine", source="shop")
    await cluster.nodes[0].ledger.propose_command(
        c.RecordSourcePoll(name="shop", status="suspended")
    )
    for role, status in (("bound", 403), ("deploy", 403), ("admin", 200), ("bound", 200)):
        response = await cluster.client(token=tokens_by_kind[role]).post("/v1/sources/shop/resume")
        assert response.status_code == status, role
    for step in ("approve=true", "retry=d-1"):
        client = cluster.client(token=tokens_by_kind["bound"])
        assert (await client.post(f"/v1/sources/shop/release?{step}")).status_code == 403


async def test_service_scoped_token_can_only_access_its_own_service(
    cluster: ApiTestCluster, subtests: pytest.Subtests
) -> None:
    client = cluster.client(token=(await create_tokens(cluster))["bound"])
    node = cluster.nodes[0]
    ids = {}
    for name in ("mine", "yours"):
        alloc = next(item.id for item in node.state.allocations.values() if item.service == name)
        ids[name] = {"alloc": alloc, "/v1/tasks/{id}": f"{name}-run"}
        ids[name]["/v1/deploys/{id}/cancel"] = await complete_deploy(cluster, f"service {name}")
        await add_owning_source(cluster, name, source=name)
    scoped_endpoints = [
        endpoint
        for endpoint in CALLS
        if PERMISSIONS[required_permission(endpoint)].own_services_only
    ]
    assert len(scoped_endpoints) >= 10
    for endpoint in scoped_endpoints:
        assert {"{name}", "{id}", "{alloc}"} & {
            *endpoint.path.split("/")
        } or endpoint.path in BODIES
        for owner in ("yours", "mine"):
            with subtests.test(call=f"{endpoint.method} {endpoint.path}", whose=owner):
                if owner == "mine" and endpoint.path == "/v1/tasks/spawn":
                    continue  # needs the real executor; see tests/api/test_idempotency.py
                assert await probe_access(client, endpoint, owner, ids[owner]) == (
                    "in" if owner == "mine" else "closed"
                )


MOUNTED_APP_REQUESTS = {
    "images": [("images", "/v2/", 200)],
    "repositories": [
        ("clone", "/git/x.git/info/refs?service=git-upload-pack", 404),
        ("push", "/git/x.git/info/refs?service=git-receive-pack", 404),
    ],
    "pages": [],  # pages call the API with the user's own token; see tests/ui
}


async def test_registry_and_git_endpoints_enforce_the_permission_table(
    cluster: ApiTestCluster, subtests: pytest.Subtests
) -> None:
    tokens_by_kind = await create_tokens(cluster)
    mounted_apps = cluster.nodes[0].server.api.mounts
    assert mounted_apps.keys() == MOUNTED_APP_REQUESTS.keys(), "a new way in needs its rule"
    for app_name, requests in MOUNTED_APP_REQUESTS.items():
        for permission, path, allowed_status in requests:
            assert mounted_apps[app_name][0](path)
            for credential in (*TOKEN_BODIES, *INVALID_CREDENTIALS):
                with subtests.test(door=permission, holds=credential):
                    client = cluster.client(token=tokens_by_kind.get(credential))
                    status = (await client.get(path)).status_code
                    assert status == (
                        allowed_status
                        if credential in PERMISSIONS[permission].granted_to
                        else 401
                        if credential in INVALID_CREDENTIALS
                        else 403
                    )


async def test_registry_git_and_web_ui_writes_are_audited(cluster: ApiTestCluster) -> None:
    client, api = cluster.client(), cluster.nodes[0].server.api
    done = {
        "images": ("PUT", "/v2/x/manifests/v1", "x:v1"),
        "repositories": ("POST", "/git/x.git/git-receive-pack", "x"),
        "pages": ("DELETE", "/v1/secrets/{name}", "none"),
    }
    assert done.keys() == api.mounts.keys(), "a new way in needs its place in the audit"
    for app_name, (method, path, _) in done.items():
        if app_name == "pages":
            with pytest.raises(ApiResponseError):
                await InProcessApiClient(
                    api.handle_asgi_connection, TOKENS["admin"], ("10.1.2.3", 1)
                ).call(DeleteSecret("none"))
        else:
            await client.request(method, path)
            await client.get(path)
    calls = (await client.get("/v1/audit")).json()["calls"]
    assert [(item["method"], item["path"], item["name"]) for item in calls] == list(done.values())
    assert [item["address"] for item in calls] == ["127.0.0.1", "127.0.0.1", "10.1.2.3"]
    assert {item["token"] for item in calls} == {"t-admin"}


async def test_exec_websocket_enforces_the_endpoint_permission(cluster: ApiTestCluster) -> None:
    alloc = next(
        item.id for item in cluster.nodes[0].state.allocations.values() if item.service == "yours"
    )
    for credential, text in (await create_tokens(cluster)).items():
        if credential in ("deploy", "admin"):
            continue
        async with Client([cluster.nodes[0].url], text) as client:
            with pytest.raises(RequestRejectedError) as rejected:
                async with client.open_session(OpenExecSession(alloc)):
                    pass
        assert rejected.value.status == (401 if credential in INVALID_CREDENTIALS else 403)


async def test_source_calls_depend_on_gates_and_refuse_an_unknown_user(
    cluster: ApiTestCluster,
) -> None:
    backend, machine = (
        cluster.nodes[0].server.api.server_context.backend,
        cluster.log.nodes["node-1"][0],
    )
    token = Token(id="t-1", sha256="", role="deploy", name="release")
    users = {
        "admin": replace(token, role="admin", name="ops"),
        "approver": token,
        "namesake": replace(token, issuer="sso"),
        "other": replace(token, name="ci"),
    }
    named, protected = ReleaseGates(approvers=("release",)), ReleaseGates(protected=True)
    both, held = replace(named, protected=True), SourceDeployHold(source="prod")
    approve, resume = sources.ApproveCommit("prod"), sources.ResumeSource("prod")
    retry = sources.SyncSource("prod", retry=True)
    for call, gates, hold, allowed in (
        (approve, None, None, users),
        (approve, protected, None, users),
        (approve, named, None, ["approver"]),
        (sources.WithdrawApproval("prod"), named, None, ["admin", "approver"]),
        (sources.SyncSource("prod"), both, None, users),
        (retry, named, None, users),
        (retry, both, None, ["admin"]),
        (resume, both, None, users),
        (resume, named, held, users),
        (resume, protected, held, ["admin"]),
        (resume, both, held, ["admin", "approver"]),
    ):
        source = Source(name="prod", url="/srv/prod", gates=gates, hold=hold)
        machine.state = replace(machine.state, sources={"prod": source})
        granted = [
            name for name, user in users.items() if LocalCaller(backend, user).may_make(call)
        ]
        assert granted == list(allowed), (call, gates, hold)
        assert not LocalCaller(backend, None).may_make(call)
        with pytest.raises(MillError, match="source prod, which has no services"):
            check_call_permissions(LocalCaller(backend, None), type(call), call)
        if allowed != users:
            with pytest.raises(MillError, match=r"not one of its approvers|needs an admin"):
                check_call_permissions(LocalCaller(backend, users["other"]), type(call), call)
    source = replace(source, gates=ReleaseGates(approvers=("release", "this user")))
    machine.state = replace(machine.state, sources={"prod": source})
    for user, reason in (
        (users["namesake"], "release is from single sign-on"),
        (users["other"], "ci is not one of its approvers"),
        (None, "source prod, which has no services"),
    ):
        with pytest.raises(MillError, match=reason):
            check_call_permissions(LocalCaller(backend, user), type(approve), approve)


async def test_each_approver_who_cannot_approve_gets_a_warning(cluster: ApiTestCluster) -> None:
    api, ledger = cluster.client(), cluster.nodes[0].ledger
    await ledger.propose_command(c.PutSource(Source(name="prod", url="/srv/prod")))
    for name, body in TOKEN_BODIES.items():
        await api.post("/v1/tokens", json={"name": name, **body})
    approvers = [*TOKEN_BODIES, "ops@example.com"]
    for sign_in, unknown in (
        (None, {"read", "bound", "ops@example.com"}),
        (SignInProvider(issuer="sso", client="mill"), {"read", "bound"}),
    ):
        await ledger.propose_command(c.ConfigureWebUi(UiSettings(sign_in=sign_in)))
        response = await api.put("/v1/sources/prod/gates", json={"approvers": approvers})
        assert {name for name in approvers if f"is named {name};" in response.text} == unknown


async def test_limited_token_holds_only_a_source_whose_services_it_all_covers(
    cluster: ApiTestCluster,
) -> None:
    client = cluster.client(token=(await create_tokens(cluster))["bound"])
    for service, hold, status in (("mine", True, 202), ("yours", True, 403), ("yours", False, 202)):
        await add_owning_source(cluster, service, source="shop")
        response = await client.post(
            "/v1/services/mine/rollback?detach=true", json={"to": 1, "hold": hold}
        )
        assert response.status_code == status, response.text


async def test_project_token_cannot_cancel_a_deploy_without_services(
    cluster: ApiTestCluster,
) -> None:
    created = await cluster.client().post("/v1/tokens", json={"role": "deploy", "project": "a"})
    deploy = await cluster.nodes[0].deploys.propose_deploy((), DeployTrigger())
    client = cluster.client(token=created.json()["token"])
    response = await client.post(f"/v1/deploys/{deploy}/cancel")
    assert (response.status_code, "changes none of its services" in response.text) == (403, True)


async def test_only_a_run_that_changes_its_program_needs_exec_and_host_access(
    cluster: ApiTestCluster,
) -> None:
    cluster.nodes[0].deploys.privileged.add("yours")
    await complete_deploy(cluster, "service yours")
    backend = cluster.nodes[0].server.api.server_context.backend
    token = Token(id="t-1", sha256="", role="deploy")
    for user, name in ((token, "yours"), (replace(token, without=("exec",)), "mine")):
        for command in ((), ("sh",)):
            call = StartTaskRun(StartTaskRunRequest(task=name, command=command))
            assert LocalCaller(backend, user).may_make(call) == (not command)


async def test_refusal_names_the_limit_that_stops_the_token(cluster: ApiTestCluster) -> None:
    for body, method, path, hint in (
        (TOKEN_BODIES["bound"], "GET", "tokens", "use another token; this one is limited to mine"),
        (TOKEN_BODIES["read"], "GET", "tokens", "use a token of role admin"),
        (
            {"role": "deploy", "without": ["secrets"]},
            "GET",
            "secrets/db",
            "use a token of role admin",
        ),
        (
            TOKEN_BODIES["deploy"],
            "PUT",
            "secrets/db",
            "use a token of role admin, or one created with --set-secrets",
        ),
    ):
        token = (await cluster.client().post("/v1/tokens", json=body)).json()["token"]
        response = await cluster.client(token=token).request(method, f"/v1/{path}")
        assert (response.status_code, response.json()["hint"]) == (403, hint)

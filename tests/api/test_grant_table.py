"""Try every endpoint of the API and the web UI with each kind of limited token.

The tables are written out, so that a new endpoint, page or form fails here until it has a row.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import AsyncIterator
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest
import pytest_asyncio
from msgspec.structs import force_setattr

from reconciler.api.server.app import CALLS
from reconciler.api.server.web_ui_interface import SHELL_PATH_PREFIX
from reconciler.api.types.rows import LogRow
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.executor.storage.git_repository_store import RepositoryStore
from reconciler.executor.storage.hosted_git_repositories import HostedRepositories
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.executor.storage.image_store import PushedImageStore
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, Grant, ReleaseGates
from reconciler.ui import form_actions, pages
from reconciler.ui.app import UI_PATH_PREFIXES
from reconciler.ui.assets import ASSET_CONTENT_TYPES
from tests.api.admission_cluster import MODULE_EVENT_LOOP, admission_cluster, parser_pool
from tests.api.granted_projects import (
    BLOG_STAGING,
    SHOP_PRODUCTION,
    GrantedProjects,
    make_manifest,
    projects,
)
from tests.ui.conftest import same_origin_headers, sign_in

__all__ = ["admission_cluster", "parser_pool", "projects"]
pytestmark = [MODULE_EVENT_LOOP, pytest.mark.slow]

PRODUCTION = "shop blog plain"
STAGING = "shop-staging blog-staging plain-staging"
PREVIEW = "shop-v2"
SOURCES = f"{PRODUCTION} {STAGING} {PREVIEW}"
UNUSED_DEPENDENCY: Any = None


class Kind(NamedTuple):
    """A token's grants, and the sources for which it has each right.

    `repositories` are the projects whose image repository it may use. `limits` are the fields of a
    token without grants. `plan` adds to `change`.
    """

    grants: tuple[Grant, ...]
    change: str = ""
    shell: str = ""
    approve: str = ""
    repositories: str = ""
    limits: dict[str, object] | None = None
    plan: str = ""

    def has(self, right: str, source: str) -> bool:
        if right == "plan" and self.has("change", source):
            return True
        return right != "never" and source in getattr(self, right).split()


WHOLE_SHOP = "shop shop-staging shop-v2"
KINDS = {
    "two grants": Kind(
        (SHOP_PRODUCTION, BLOG_STAGING), "shop blog-staging", "blog-staging", "shop", "shop"
    ),
    "project": Kind((Grant(projects=("shop",)),), WHOLE_SHOP, WHOLE_SHOP, "", "shop"),
    "two projects": Kind(
        (Grant(projects=("blog", "shop"), no_exec=True, approves=True),),
        change=f"{WHOLE_SHOP} blog blog-staging",
        approve=f"{WHOLE_SHOP} blog blog-staging",
        repositories="shop blog",
    ),
    "staging": Kind((Grant(environments=("staging",), approves=True),), STAGING, STAGING, STAGING),
    "production": Kind(
        (Grant(environments=("production",)),), PRODUCTION, PRODUCTION, "", "shop blog"
    ),
    "previews": Kind((Grant(environments=("previews",)),), PREVIEW, PREVIEW),
    "only no-exec": Kind((Grant(no_exec=True),), SOURCES, repositories="shop blog"),
    "no-exec beside a shell": Kind(
        (Grant(no_exec=True, approves=True), BLOG_STAGING),
        *(SOURCES, "blog-staging", SOURCES, "shop blog"),
    ),
    "no services": Kind((Grant(projects=("wiki",), approves=True),)),
    "project token": Kind((), WHOLE_SHOP, WHOLE_SHOP, "", "shop", {"project": "shop"}),
    "service token": Kind(
        (), "shop", "shop", limits={"services": ["web-shop", "job-shop"]}, plan=SOURCES
    ),
}

READS = """
    CheckLiveness CheckReadiness CreateLoginLink DownloadClusterCa DownloadDeployReceipts
    DownloadOpenApi EndBrowserSession
    ExportClusterFile ExportMetrics FindHotfixBase FollowDeploy ListAlarmHistory ListNodeForecasts
    ListAlarms ListChanges ListDeploys ListEvents ListHostFolders ListHotfixes ListImages ListNodes
    ListPipelines ListRegistries ListReleases ListReportedChecks ListRoutes ListSecrets ListServices
    ListSources ListTasks ListVolumes PlanClusterFile PlanRollbackWithData
    PlanServiceRollback PlanSourceCommit PlanSourceResume PlanSourceRollback
    RehearseService ShowBackupStore ShowCallerToken ShowCertificates ShowCommitProgress
    ShowDeploy ShowDeployReceipt ShowManifest ShowResourceUsage ShowService ShowSettingHistory
    ShowSource ShowSourceAgeKey ShowStatus ShowTaskOrRun ShowTimeSeries ShowUiSettings ShowVolume
"""
"""The calls that every limited token may make, for every project."""
OWN_CREDENTIALS = "JoinNode ReceiveWebhook RedeemLoginCode"
"""The public calls that ignore a token."""
REFUSED = """
    AddSource AllowPreview ApplyClusterFile AssignSecretToSource BackUpVolume CancelVolumeWork
    ChangeSource ConfigureAcme ConfigureEncryption CreateToken DeleteSecret DeleteVolume
    DeleteRepository DeployCommitPreview DisableAcme DisablePreviews DownloadClusterBackup DrainNode
    ExportManifests FinishRestore
    KeepOrphanedData LabelNode ListAuditRecords ListTokens MoveVolume PlanUserRevocation PruneImages
    RebuildCluster RegisterHostFolder RemoveAccessRule RemoveGates RemoveNode RemoveRegistryMirrors
    RemoveSource RenewCertificate RestoreAllVolumes RestoreClusterFromFile RestoreClusterFromStore
    RestoreLostVolume RestoreVolume RevokeToken RevokeUser RollbackServiceWithData
    RotateWebhookSecret SendTestNotification SetAccessRule SetBackupStore SetGates SetPreviews
    SetRegistryMirrors SetSecret SetUiSettings ShowBackupStorePassword ShowRebuild ShowSecret
    ShowPreviewCandidate SilenceAlarm SuspendSource UndrainNode UnlabelNode UnregisterHostFolder
    UnsetBackupStore VerifyVolumeBackup
"""
"""The calls that no grant may make."""


class Probe(NamedTuple):
    """A request that needs `right` for a source. Its fields are filled in by `fill_in`."""

    right: str
    request: str
    body: str = ""


SCOPED: dict[str, list[Probe]] = {
    "StreamLogs": [
        Probe("change", f"/v1/logs/{{{name}}}") for name in ("web", "job", "alloc", "run")
    ],
    "SearchLogs": [Probe("change", "/v1/logs?name={web}&name={job}&since=1h")],
    "StreamAccessLog": [Probe("change", "/v1/access?service={web}")],
    "StartDeploy": [Probe("change", "/v1/deploy?detach=true{environment}", "{manifest}")],
    "PlanDeploy": [Probe("plan", "/v1/plan?prune=false{environment}", "{manifest}")],
    "RehearseDeploy": [Probe("plan", "/v1/rehearse?prune=false{environment}", "{manifest}")],
    "RestartServices": [Probe("change", "/v1/services/{web}/restart?detach=true")],
    "RestartServicesAlias": [Probe("change", "/v1/restart/{web}?detach=true")],
    "RollbackServices": [
        Probe("change", "/v1/services/{web}/rollback", '{"to": 99}'),
        Probe("change", "/v1/services/{web}/rollback", '{"to": 99, "hold": true}'),
    ],
    "RollbackSource": [Probe("change", "/v1/sources/{source}/rollback", '{"to": "ffff"}')],
    "ScaleService": [Probe("change", "/v1/services/{web}/scale?detach=true", '{"replicas": 1}')],
    "RemoveServices": [
        Probe("change", "/v1/services/{web}"),
        Probe("change", "/v1/services/{job}"),
    ],
    "CancelDeploy": [Probe("change", "/v1/deploys/{deploy}/cancel")],
    "StartMaintenance": [Probe("change", "/v1/services/{web}/maintenance", "{}")],
    "EndMaintenance": [Probe("change", "/v1/services/{web}/maintenance")],
    "ResumeSource": [Probe("change", "/v1/sources/{source}/resume")],
    "PauseTaskSchedule": [Probe("change", "/v1/tasks/{job}/pause")],
    "ResumeTaskSchedule": [Probe("change", "/v1/tasks/{job}/resume")],
    "StopTaskRun": [Probe("change", "/v1/tasks/{run}")],
    "StartTaskRun": [
        Probe("change", "/v1/tasks/spawn", '{"task": "{job}"}'),
        Probe("shell", "/v1/tasks/spawn", '{"task": "{job}", "env": {"A": "1"}}'),
        Probe("shell", "/v1/tasks/spawn", '{"service": "{web}", "command": ["sh"]}'),
        Probe("never", "/v1/tasks/spawn", '{"image": "r.test/a:1"}'),
    ],
    "OpenExecSession": [
        Probe("shell", "/v1/exec/{alloc}"),
        Probe("shell", "/v1/exec/{alloc}?port=80"),
        Probe("shell", "/v1/exec/{alloc}?copy=out&path=/etc"),
        Probe("shell", "/v1/exec/{run}"),
    ],
    "SyncSource": [
        Probe("approve", "/v1/sources/{source}/sync"),
        Probe("never", "/v1/sources/{source}/sync?now=true"),
    ],
    "ApproveCommit": [Probe("approve", "/v1/sources/{source}/approve")],
    "WithdrawApproval": [Probe("approve", "/v1/sources/{source}/approve")],
    "ReleaseCommit": [
        Probe("approve", "/v1/sources/{source}/release?approve=true"),
        Probe("approve", "/v1/sources/{source}/release?retry=d-1"),
    ],
    "DiscardHotfix": [Probe("approve", "/v1/hotfixes/{web}/discard?hotfix=d-0")],
    "PlanHotfixDiscard": [Probe("approve", "/v1/hotfixes/{job}/discard/plan")],
    "ResolveHotfix": [Probe("approve", "/v1/hotfixes/{web}/resolve?hotfix=d-0")],
    "PlanHotfixResolution": [Probe("approve", "/v1/hotfixes/{job}/resolve/plan")],
}
"""The calls that a token's limit must cover."""
PROTECTED_CALLS = """
    ScaleService StartMaintenance EndMaintenance DiscardHotfix PlanHotfixDiscard ResolveHotfix
    PlanHotfixResolution
"""
"""The calls of `SCOPED` that need an admin if the source is protected."""

FORMS = {
    "/services/{web}/restart": "change",
    "/services/{web}/rollback": "change",
    "/services/{web}/scale": "change",
    "/deploys/{deploy}/cancel": "change",
    "/sources/{source}/rollback/ffff/d-0": "change",
    "/sources/{source}/resume": "change",
    "/tasks/{job}/spawn": "change",
    "/tasks/{run}/stop": "change",
    "/tasks/{job}/pause": "change",
    "/tasks/{job}/unpause": "change",
    "/sources/{source}/sync": "approve",
    "/sources/{source}/approve/fffffff": "approve",
    "/sources/{source}/withdraw/fffffff": "approve",
    "/sources/{source}/release/fffffff": "approve",
    "/sources/{source}/resolve/{web}/d-0/fffffff": "approve",
    "/sources/{source}/discard/{web}/fffffff": "change",
    "/sources/{source}/suspend": "never",
    "/nodes/node-1/drain": "never",
    "/nodes/node-1/undrain": "never",
    "/volumes/data/backup": "never",
    "/volumes/data/verify": "never",
    "/volumes/data/restore": "never",
    "/volumes/data/forget": "never",
    "/settings/tokens/data/revoke": "never",
    "/alarms/disk/silence": "never",
    "/alarms/disk/unsilence": "never",
}
PAGES = """
    / /services /services/{web} /services/{web}/manifest /deploys /deploys/{deploy} /sources
    /sources/{source} /nodes /nodes/node-1 /volumes /tasks /tasks/{job} /routes /logs /events /audit
    /alarms /settings /settings/secrets /settings/tokens /settings/notifications
"""
"""Every page looks to a grant as it does to a project's token, apart from its buttons."""
SESSION_PATHS = "login logout you in sign-in signed-in stream follow"
"""The paths that start or end a session, or repeat what a page shows."""

ENDPOINTS = {endpoint.binding.call.__name__: endpoint for endpoint in CALLS}


def list_path_patterns(function: Any) -> list[str]:
    """Return a regular expression for each path in a function's `match` statement."""

    def describe(segment: ast.pattern) -> str:
        if isinstance(segment, ast.MatchValue):
            return f"/{ast.literal_eval(segment.value)}"
        return "(/.*)?" if isinstance(segment, ast.MatchStar) else "/[^/]+"

    nodes = ast.walk(ast.parse(inspect.getsource(function)))
    paths = [node.patterns for node in nodes if isinstance(node, ast.MatchSequence)]
    assert paths
    return ["".join(map(describe, path)) for path in paths]


async def test_tables_have_every_endpoint_page_and_form(projects: GrantedProjects) -> None:
    listed = [*f"{READS} {OWN_CREDENTIALS} {REFUSED}".split(), *SCOPED]
    assert sorted(listed) == sorted(ENDPOINTS)
    assert all(ENDPOINTS[name].public for name in OWN_CREDENTIALS.split())
    for name, probes in SCOPED.items():
        pattern = re.sub(r"{\w+}", "[^/]+", ENDPOINTS[name].path)
        assert all(re.fullmatch(pattern, probe.request.partition("?")[0]) for probe in probes)
    for function, paths in ((form_actions._build_call, FORMS), (pages.load_page, PAGES.split())):
        patterns = list_path_patterns(function)
        assert [p for p in patterns if not any(re.fullmatch(p, path) for path in paths)] == []
    sections = {path.split("/")[1] for path in PAGES.split()}
    assert {*sections, *SESSION_PATHS.split(), *ASSET_CONTENT_TYPES} == UI_PATH_PREFIXES
    mounts = projects.cluster.cluster.nodes[0].server.api.mounts
    assert mounts.keys() == {"images", "repositories", "pages"}


@pytest_asyncio.fixture(loop_scope="module")
async def tokens(projects: GrantedProjects, tmp_path: Path) -> AsyncIterator[dict[str, str]]:
    """Give each source a run and the node its registries, and yield a token of each kind."""
    ledger = projects.ledger
    backend = projects.cluster.cluster.nodes[0].server.api.server_context.backend
    space = DiskSpaceGuard("node-1", tmp_path)
    images = PushedImageStore(
        ContainerdClient(tmp_path / "none", "mill", runc_root=tmp_path), space
    )
    force_setattr(
        backend, "images", ClusterImageRegistry("node-1", images, ledger, UNUSED_DEPENDENCY)
    )
    store = RepositoryStore(tmp_path, space)
    force_setattr(
        backend, "repositories", HostedRepositories("node-1", store, ledger, UNUSED_DEPENDENCY)
    )
    for source in SOURCES.split():
        task = ledger.state.tasks[f"job-{source}"]
        await ledger.propose_command(
            c.StartRun(
                run=f"run-{source}",
                name=task.name,
                spec_hash=task.spec_hash,
                digest=task.digest,
                node="node-1",
            )
        )
    values = {}
    for name, kind in KINDS.items():
        if kind.limits:
            created = await projects.api.post("/v1/tokens", json={"role": "deploy", **kind.limits})
            values[name] = created.json()["token"]
        else:
            values[name] = await projects.create_token(*kind.grants)
    yield values


def fill_in(text: str, projects: GrantedProjects, source: str) -> str:
    """Replace each `{name}` with that resource of a source."""
    state = projects.ledger.state
    web = f"web-{source}"
    names = {
        "source": source,
        "web": web,
        "job": f"job-{source}",
        "run": f"run-{source}",
        "alloc": next(
            a.id for a in state.allocations.values() if a.service == web and a.status == "healthy"
        ),
        "deploy": state.services[web].revisions[-1].deploy,
        "environment": f"&environment={source}" if source in STAGING.split() else "",
        "manifest": make_manifest(source.partition("-")[0]),
    }
    return re.sub(r"{(\w+)}", lambda match: names[match[1]], text)


async def is_admitted(
    projects: GrantedProjects, client: httpx.AsyncClient, request: httpx.Request
) -> bool:
    """Send a request, and return False if it is refused. A refused request must write nothing."""
    before = projects.ledger.state
    response = await client.send(request, stream=True)
    if "event-stream" not in response.headers.get("content-type", ""):
        await response.aread()
    await response.aclose()
    assert response.status_code not in (401, 500), (request.url, response.text)
    if response.status_code == httpx.codes.FORBIDDEN:
        assert projects.ledger.state is before, request.url
    await projects.ledger.wait_until(lambda state: not state.running_deploys())
    return response.status_code != httpx.codes.FORBIDDEN


def build_request(client: httpx.AsyncClient, call: str, path: str, body: str = "") -> httpx.Request:
    endpoint = ENDPOINTS[call]
    media_type = "text/plain" if endpoint.accepts_manifest else "application/json"
    headers = {"sec-websocket-key": "x", "content-type": media_type}
    return client.build_request(endpoint.method, path, content=body, headers=headers)


@pytest.mark.parametrize("name", KINDS)
async def test_api_admits_only_what_one_grant_covers(
    projects: GrantedProjects, tokens: dict[str, str], name: str
) -> None:
    client = projects.cluster.cluster.client(token=tokens[name])
    wrong = []
    for call in f"{READS} {REFUSED}".split():
        path = re.sub(r"{\w+}", "shop", ENDPOINTS[call].path)
        if await is_admitted(projects, client, build_request(client, call, path)) != (
            call in READS.split()
        ):
            wrong.append(call)
    for call, probes in SCOPED.items():
        for source in SOURCES.split():
            if ENDPOINTS[call].accepts_manifest and source == PREVIEW:
                continue  # only a commit deploys a preview
            for right, *texts in probes:
                path, body = (fill_in(text, projects, source) for text in texts)
                admitted = await is_admitted(
                    projects, client, build_request(client, call, path, body)
                )
                if admitted != KINDS[name].has(right, source):
                    wrong.append(f"{call} {path} {body[:60]}")
    assert wrong == []


async def test_protected_source_refuses_every_limited_token_what_needs_an_admin(
    projects: GrantedProjects, tokens: dict[str, str]
) -> None:
    await projects.ledger.propose_command(c.SetReleaseGates("shop", ReleaseGates(protected=True)))
    changed = make_manifest("shop", 'env { A = "1" }')
    with_task = make_manifest("shop", top='task "fix" { image = "r.test/a:1" }')
    wrong = []
    for name, kind in KINDS.items():
        client = projects.cluster.cluster.client(token=tokens[name])
        for call, probes in SCOPED.items():
            for right, *texts in probes:
                path, body = (fill_in(text, projects, "shop") for text in texts)
                needs_admin = call in PROTECTED_CALLS.split() or "retry=" in path
                request = build_request(client, call, path, body)
                if await is_admitted(projects, client, request) != (
                    kind.has(right, "shop") and not needs_admin
                ):
                    wrong.append(f"{name}: {call} {path}")
        for text in (changed, with_task):
            assert (await projects.send(client, text)).status_code == 403, name
    assert wrong == []
    staging = projects.cluster.cluster.client(token=tokens["project token"])
    assert (await projects.send(staging, with_task, "shop-staging")).status_code == 202
    assert (await projects.send(projects.api, with_task)).status_code == 202


async def record_output(projects: GrantedProjects, source: str) -> str:
    """Let each kind of log have a line of a source, and return the id of its failed deploy."""
    web = f"web-{source}"
    time = "2026-01-01T00:00:00.000000Z"
    lines = projects.cluster.cluster.nodes[0].logs.lines
    for container in (fill_in(name, projects, source) for name in ("{alloc}", "{run}")):
        lines[container] = [LogRow(time, container, "stdout", f"[log of {source}]")]
    visit = f'{{"service":"{web}/http","path":"[visit of {source}]"}}'
    lines.setdefault("node-1", []).append(LogRow(time, "", "stdout", visit))
    await projects.ledger.propose_command(
        c.SetRunStatus(
            run=f"run-{source}", status="failed", was="pending", logs=(f"[run of {source}]",)
        )
    )
    projects.failure = DeployFailure(reason="exited", service=web, logs=(f"[deploy of {source}]",))
    await projects.deploy(source, make_manifest(source.partition("-")[0], 'env { A = "1" }'))
    return next(
        deploy.id
        for deploy in projects.ledger.state.deploys.values()
        if deploy.failure and deploy.failure.service == web
    )


async def test_every_reading_endpoint_and_page_shows_only_the_lines_that_a_token_covers(
    projects: GrantedProjects, tokens: dict[str, str]
) -> None:
    paths = {"/v1/access", "/v1/logs?project=shop", "/v1/logs?project=blog"}
    pages = {"/", "/logs", "/tasks", "/deploys", "/events"}
    for source in SOURCES.split():
        deploy = await record_output(projects, source)
        web = f"web-{source}"
        for endpoint in ENDPOINTS.values():
            if endpoint.method == "GET" and endpoint.role == "read":
                names = {"deploys": [deploy], "tasks": [f"job-{source}", f"run-{source}"]}
                names |= {"sources": [source], "logs": [web, f"run-{source}"]}
                section = endpoint.path.removeprefix("/v1/").partition("/")[0]
                paths |= {re.sub(r"{\w+}", n, endpoint.path) for n in names.get(section, [web])}
        paths.add(f"/v1/events?deploy={deploy}")
        if source in ("shop", "blog-staging"):
            pages |= {f"/services/{web}", f"/deploys/{deploy}", f"/tasks/run-{source}"}
    for name, kind in KINDS.items():
        client = projects.cluster.cluster.client(token=tokens[name])
        browser = await sign_in(projects.cluster.cluster, token=tokens[name])
        text = "".join([(await client.get(path)).text for path in sorted(paths)])
        responses = [await browser.get(page) for page in sorted(pages)]
        assert all(response.is_success for response in responses), name
        html = "".join(response.text for response in responses)
        expected = set(product(("log", "visit", "run", "deploy"), kind.change.split()))
        assert set(re.findall(r"\[(\w+) of ([\w-]+)\]", text)) == expected, name
        shown = set(re.findall(r"\[(\w+) of ([\w-]+)\]", html))
        assert {source for _, source in shown} == set(kind.change.split()), name


async def test_registry_and_git_admit_only_what_one_grant_covers(
    projects: GrantedProjects, tokens: dict[str, str]
) -> None:
    for name, kind in KINDS.items():
        client = projects.cluster.cluster.client(token=tokens[name])
        expected = {
            **{f"web-{source}": kind.has("change", source) for source in SOURCES.split()},
            **{project: kind.has("repositories", project) for project in ("shop", "blog")},
            "new-service": kind.change == SOURCES,
        }
        for method, path in (("GET", "tags/list"), ("PUT", "manifests/v1")):
            admitted = {}
            for repository in expected:
                response = await client.request(method, f"/v2/{repository}/{path}")
                admitted[repository] = "has no access to the images" not in response.text
            assert admitted == expected, name
        for service, status in (("upload", 404), ("receive", 403)):
            response = await client.get(f"/git/x.git/info/refs?service=git-{service}-pack")
            assert response.status_code == status, name


@pytest.mark.parametrize("name", KINDS)
async def test_web_ui_offers_and_admits_only_what_one_grant_covers(
    projects: GrantedProjects, tokens: dict[str, str], name: str
) -> None:
    kind = KINDS[name]
    browser = await sign_in(projects.cluster.cluster, token=tokens[name])
    for page in PAGES.split():
        response = await browser.get(fill_in(page, projects, "blog"))
        assert response.status_code == 200, page
    wrong = []
    for source in SOURCES.split():
        html = (await browser.get(f"/services/web-{source}")).text
        html += (await browser.get(f"/sources/{source}")).text
        for right, button in (
            ("change", f'action="/services/web-{source}/restart"'),
            ("shell", "data-shell="),
            ("approve", f'action="/sources/{source}/sync"'),
        ):
            if (button in html) != kind.has(right, source):
                wrong.append(f"{source}: {button}")
        if await can_open_web_shell(projects, browser, source) != kind.has("shell", source):
            wrong.append(f"{source}: shell")
        for form, right in FORMS.items():
            if right == "never" and source != "shop":
                continue
            path = fill_in(form, projects, source)
            expected = "approve=true" if "/release/" in path else "99"
            fields = {"expected": expected, "replicas": "1", "typed": "data", "page": "/login"}
            fields["duration"] = "1h"
            request = browser.build_request(
                "POST", path, data=fields, headers=same_origin_headers(browser)
            )
            before = projects.ledger.state
            admitted = await is_admitted(projects, browser, request)
            # A stale page is refused first.
            if form.endswith(("/resume", "/forget")) or "/discard/" in form:
                assert projects.ledger.state is before
            elif admitted != kind.has(right, source):
                wrong.append(path)
    assert wrong == []


async def can_open_web_shell(
    projects: GrantedProjects, browser: httpx.AsyncClient, source: str
) -> bool:
    headers = same_origin_headers(browser) | {
        "connection": "upgrade",
        "upgrade": "websocket",
        "sec-websocket-version": "13",
        "sec-websocket-key": "dGhlIHNhbXBsZSBub25jZQ==",
    }
    path = fill_in(SHELL_PATH_PREFIX + "{alloc}", projects, source)
    async with browser.stream("GET", path, headers=headers) as response:
        assert response.status_code in (101, 403)
        return response.status_code == httpx.codes.SWITCHING_PROTOCOLS

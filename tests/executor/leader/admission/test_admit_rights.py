"""Admission: the rights that a deploy needs for host access, images, routes and secrets."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from reconciler.errors import MillError, Unprocessable
from reconciler.executor.leader.admission.authorization import ManifestForbiddenError
from reconciler.executor.leader.admission.change_requests import (
    RestartRequest,
    RollbackRequest,
    SourceRollbackRequest,
)
from reconciler.executor.leader.admission.image_rights import find_rights_of_build
from reconciler.executor.leader.admission.token_scope import OutsideTokenScopeError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.node_versions import OLDEST_PEER_FORMAT, OutdatedNodeError
from reconciler.fsm.state_records import (
    ROOT_TOKEN_ID,
    DeployTrigger,
    Preview,
    Source,
    WorkloadMoveBetweenSources,
)
from reconciler.fsm.token_scopes import limit_to_project, limit_to_services, list_scopes
from reconciler.language.preview_rewriting import PreviewNamespace
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.plan.capacity import PreviewQuotaExceededError
from tests.executor.admission_harness import PINNED, AdmissionHarness, service_manifest
from tests.executor.leader.helpers import record_push
from tests.executor.leader.source_with_secrets import (
    FILES,
    FIRST,
    FROM_FILE,
    ROLLBACK,
    SECOND,
    USES_KEY,
    WEB,
    SourceUnderTest,
)

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize(
    ("setting", "field"),
    [
        ("privileged = true", "privileged"),
        ('devices = ["/dev/sda"]', "devices"),
        ('capabilities = ["NET_ADMIN", "SYS_ADMIN"]', "capabilities"),
    ],
)
async def test_host_access_requires_admin_and_error_gives_position(
    harness: AdmissionHarness, setting: str, field: str
) -> None:
    harness.push("tool", "tool")
    text = f'service "tool" {{\n  image = "{harness.host}/tool:v1"\n  {setting}\n}}\n'
    with pytest.raises(ManifestForbiddenError) as caught:
        await harness.admit(text)
    (problem,) = caught.value.problems
    assert (problem.line, problem.column) == (3, 3)
    assert f"`{field}`" in problem.message
    assert "admin role" in problem.message
    assert (await harness.admit(text, privileged=True)).start.changes


async def test_unchanged_privileged_service_does_not_block_non_admin_deploy(
    harness: AdmissionHarness,
) -> None:
    harness.push("agent", "agent")
    harness.push("web", "web")
    agent = f'service "agent" {{ image = "{harness.host}/agent:v1"; privileged = true }}\n'
    await harness.deploy(agent, privileged=True)
    web = f'service "web" {{ image = "{harness.host}/web:v1" }}\n'
    changed = await harness.admit(agent + web)
    assert [change.service for change in changed.start.changes] == ["web"]
    with pytest.raises(ManifestForbiddenError):
        await harness.admit(agent.replace("privileged", 'command = ["other"]; privileged') + web)


async def test_privileged_service_of_source_requires_privileged_source(
    harness: AdmissionHarness,
) -> None:
    harness.push("tool", "tool")
    harness.cluster.submit(c.PutSource(Source(name="shop", url="/repo")))
    request = DeployRequest(
        files={
            "a.mill": f'service "t" {{ image = "{harness.host}/tool:v1"; privileged = '
            "true }".encode()
        },
        owner="shop",
        origin=DeployTrigger(kind="git", source="shop", commit="a" * 40),
    )
    with pytest.raises(ManifestForbiddenError, match="source shop is not privileged"):
        await harness.admission.admit(harness.cluster.state, request)
    assert await harness.admission.admit(harness.cluster.state, replace(request, privileged=True))


async def test_unprivileged_source_keeps_its_privileged_service_but_takes_over_none(
    harness: AdmissionHarness,
) -> None:
    shop = SourceUnderTest(harness)
    tools = SourceUnderTest(harness, "tools")
    agent = service_manifest("agent", extra="privileged = true")
    await shop.push(agent, privileged=True)
    await shop.push(agent + service_manifest("web"))

    state = harness.cluster.state
    giver = replace(state.sources["shop"], moves=(WorkloadMoveBetweenSources("agent", "tools"),))
    harness.cluster.state = replace(state, sources=state.sources | {"shop": giver})
    with pytest.raises(Unprocessable, match="cannot move agent to source tools"):
        await tools.admit(agent)
    await tools.push(agent, privileged=True)
    assert harness.cluster.state.services["agent"].owner == "tools"


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ('stop_signal = "SIGINT"', "stop_signal of a"),
        ("replicas = 3\nmax_unavailable = 1", "max_unavailable of a"),
    ],
)
async def test_feature_unsupported_by_older_node_is_reported_by_manifest_name(
    harness: AdmissionHarness, setting: str, expected: str
) -> None:
    text = f'service "a" {{\n image = "{harness.host}/a:v1"\n {setting}\n}}\n'
    state = harness.cluster.state
    old = {name: replace(node, format=OLDEST_PEER_FORMAT) for name, node in state.nodes.items()}
    request = DeployRequest(files={"a.mill": text.encode()})
    with pytest.raises(OutdatedNodeError, match=f"{expected} requires a newer version"):
        await harness.admission.admit(replace(state, nodes=old), request)


async def test_alarm_deploys_by_itself_and_is_denied_to_service_scoped_token(
    harness: AdmissionHarness,
) -> None:
    text = 'alarm "team" { slack = "team.slack" }'
    with pytest.raises(InvalidManifestError, match=r"secret team\.slack not found"):
        await harness.admit(text)
    harness.set_secret("team.slack", "https://hooks.slack.com/x")
    admitted = await harness.admit(text)
    assert [(change.alarm, change.action) for change in admitted.start.alarms] == [
        ("team", "create")
    ]
    with pytest.raises(InvalidManifestError, match="outside the scope of this token or source"):
        await harness.admit(text, scopes=limit_to_services("web"))
    harness.cluster.run_deploy(admitted.start)
    assert not (await harness.admit(text)).start.alarms
    (removed,) = (await harness.admit("", prune=True)).start.alarms
    assert (removed.alarm, removed.action) == ("team", "remove")


LOGIN = 'registry_auth = "login"'
OTHER_IMAGE = PINNED.replace("1" * 64, "2" * 64)


def make_volume(backup: str) -> str:
    return f'volume "data" {{ path = "/data"; size = "1G"; backup {{ {backup} }} }}'


async def read_problems(harness: AdmissionHarness, text: str, **fields: object) -> str:
    """Return the problems of a manifest, or "" if it is admitted."""
    request = DeployRequest(files={"app.mill": text.encode(), "./": b"f1"}, **fields)
    try:
        await harness.admission.admit(harness.cluster.state, request)
    except InvalidManifestError as error:
        return "\n".join(f"{problem.message}: {problem.hint}" for problem in error.problems)
    return ""


async def test_only_an_unlimited_source_sends_a_login_to_a_new_registry(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("login", "user:password")
    for name, services in (("shop", ()), ("shop-fix", ()), ("team", ("web",))):
        harness.cluster.submit(c.PutSource(Source(name=name, url=f"/{name}", services=services)))
    preview = PreviewNamespace(
        name="shop-fix",
        parent_source="shop",
        slug="fix",
        ref="fix",
        domain="p.test",
        secrets=("login",),
    )
    text = service_manifest(extra=LOGIN)
    assert not await read_problems(harness, text, owner="shop")
    for fields in ({"owner": "team"}, {"owner": "shop-fix", "preview": preview}):
        assert "an admin must approve it" in await read_problems(harness, text, **fields)


async def test_login_needs_approval_for_a_build_but_not_for_a_cluster_image(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("login", "user:password")
    digest = PINNED.partition("@")[2]
    record_push(harness, "web", "v1", digest)
    record_push(harness, "mill.folder/f1", "", OTHER_IMAGE.partition("@")[2])
    await harness.deploy(service_manifest("web", f"images.mill/web@{digest}", LOGIN))
    assert harness.cluster.state.secrets["login"].registries == ()
    harness.set_secret("base", "user:password")
    build = 'service "app" { build { }; registry_auth = "base" }'
    assert "to the registries of base images" in await read_problems(harness, build)
    harness.cluster.submit(c.BindSecretToRegistries("base", ("r.test",)))
    assert not await read_problems(harness, build)


async def test_limited_token_uses_an_unreadable_secret_only_as_before(
    harness: AdmissionHarness,
) -> None:
    for name in ("login", "store", "data"):
        harness.set_secret(name, "user:password")
    volume = make_volume('to = "s3:https://s.test/a"; secret = "store"')
    text = service_manifest(extra=f"{LOGIN}\n{volume}")
    await harness.deploy(text, privileged=True)
    await harness.admit(text.replace(PINNED, OTHER_IMAGE), scopes=limit_to_services("web"))
    for old, new, secret in (
        ("/x@", "/y@", "login"),
        ("s.test/a", "s.test/b", "store"),
        (LOGIN, 'env { A = "${secret(login)}" }', "login"),
        (LOGIN, 'env { A = "${secret(data)}" }', "data"),
    ):
        problems = await read_problems(
            harness, text.replace(old, new), scopes=limit_to_services("web")
        )
        assert f"not allowed to use the secret {secret}" in problems


async def test_limited_token_adds_only_routes_that_its_services_serve(
    harness: AdmissionHarness,
) -> None:
    def routes(*addresses: str) -> str:
        parts = (address.partition("/") for address in addresses)
        return "\n".join(f'route "{host}" {{ path = "/{path}" }}' for host, _, path in parts)

    own = routes("a.test", "*.b.test/app", "*.test/long")
    others = routes("*.test/api", "c.test", "unrelated.test")
    await harness.deploy(service_manifest(extra=own) + service_manifest("bank", extra=others))
    for address, is_allowed in (
        ("a.test/api/v1", True),
        ("x.b.test/app", True),
        ("x.b.test/apple", False),
        ("c.test/long/er", False),
        ("xa.test", False),
    ):
        text = service_manifest(extra=f"{own}\n{routes(address)}")
        problems = await read_problems(harness, text, scopes=limit_to_services("web"))
        assert (not problems) if is_allowed else (f"the host {address}" in problems), address


async def test_limited_source_shares_hosts_and_listed_secrets_but_nothing_else(
    harness: AdmissionHarness,
) -> None:
    for name in ("login", "api.key"):
        harness.set_secret(name, "user:password")
    digest = "sha256:" + "3" * 64
    record_push(harness, "bank/api", "v1", digest)
    private = OTHER_IMAGE.replace("/x@", "/bank@")
    bank = service_manifest("bank", private, f'{LOGIN}\n{USES_KEY}\nroute "a.test" {{ }}')
    await harness.deploy(bank, privileged=True)
    staging = SourceUnderTest(
        harness, "staging", environment="staging", services=("web*",), shared_secrets=("*",)
    )
    await staging.admit(WEB)
    shop = SourceUnderTest(harness, services=("web",))
    await shop.admit(service_manifest(extra='route "a.test" { path = "/web" }'))
    for image in (
        private,
        "images.mill/bank:v2",
        f"images.mill/bank@{digest}",
        f"images.mill/web@{digest}",
        f"{harness.host}/any@{digest}",
    ):
        with pytest.raises(InvalidManifestError, match="which belongs to bank"):
            await staging.admit(service_manifest(image=image))
    record_push(harness, "web", "v1", digest)
    await harness.deploy(service_manifest("borrower", f"images.mill/web@{digest}"))
    await shop.admit(service_manifest(image=f"images.mill/web@{digest}"))
    with pytest.raises(InvalidManifestError, match="outside the scope of this token or source"):
        await shop.admit('alarm "ops" { slack = "api.key" }')


@pytest.mark.parametrize(
    ("text", "user"),
    [
        ('alarm "ops" { slack = "NAME" }', "alarm ops"),
        ('log_export "out" { url = "https://logs.test"; auth = "NAME" }', "log export out"),
        (service_manifest("bank", extra='env { A = "${secret(NAME)}" }'), "bank"),
    ],
    ids=["alarm", "log export", "service"],
)
async def test_limited_token_rolls_back_only_a_secret_without_outside_users(
    harness: AdmissionHarness, text: str, user: str
) -> None:
    shop = SourceUnderTest(harness)
    for value in (FIRST, SECOND):
        await shop.push(FROM_FILE + WEB, FILES[value])
    harness.set_secret("other", "value")
    await harness.deploy(text.replace("NAME", "other"), privileged=True)
    await SourceUnderTest(harness, "shop-fix").push(service_manifest("web-fix", extra=USES_KEY))
    previews = {"shop-fix": Preview(parent_source="shop", ref="fix", slug="fix")}
    harness.cluster.state = replace(harness.cluster.state, preview_sources=previews)
    request = SourceRollbackRequest("shop", "", ROLLBACK, scopes=limit_to_services("web"))
    assert (await harness.admission.admit(harness.cluster.state, request)).start.secrets
    await harness.deploy(text.replace("NAME", "api.key"), privileged=True)
    with pytest.raises(OutsideTokenScopeError, match=f"which {user} uses too"):
        await harness.admission.admit(harness.cluster.state, request)


async def test_limited_token_needs_an_admin_only_for_a_private_image_of_others(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("login", "user:password")
    scope, renamed = ("web",), PINNED.replace("/x@", "/y@")
    await harness.deploy(service_manifest("bank"))
    await harness.deploy(service_manifest(), scopes=limit_to_services(*scope))
    await harness.deploy(service_manifest(image=OTHER_IMAGE.replace("/x@", "/web@")))
    await harness.deploy(service_manifest("bank", extra=LOGIN), privileged=True)
    for image in (OTHER_IMAGE, renamed):
        with pytest.raises(ManifestForbiddenError, match="not allowed to use the image"):
            await harness.admit(service_manifest(image=image), scopes=limit_to_services(*scope))
    rollback = RollbackRequest("web", None, ROLLBACK, scopes=limit_to_services(*scope))
    assert (await harness.admission.admit(harness.cluster.state, rollback)).start.changes


async def test_refusal_names_its_object_and_the_fix(harness: AdmissionHarness) -> None:
    SourceUnderTest(harness, services=("web",), hosts=("a.test",))
    for name in ("git.shop.webhook", "api.key", "other"):
        harness.set_secret(name, "value")
    shop, project = {"owner": "shop"}, {"scopes": limit_to_project("a")}
    for text, fields, pattern in (
        (service_manifest("api"), shop, "deploy service api"),
        (f'task "job" {{ image = "{PINNED}" }}', shop, "deploy task job"),
        (service_manifest(extra='route "b.test" { }'), shop, "allowed hosts: a.test$"),
        (service_manifest(extra='listen "tcp" { port = 2222 }'), shop, "or add tcp:2222"),
        ('alarm "ops" { slack = "new" }', {}, "not found: set it first"),
        ('alarm "ops" { slack = "git.shop.webhook" }', {}, "alarm: create a secret"),
        (service_manifest(), project, "has no project"),
        ('project = "b"\n' + service_manifest(), project, "is in project b"),
    ):
        assert re.search(pattern, await read_problems(harness, text, **fields)), pattern
    text = service_manifest(extra=f'{USES_KEY}\nfile "/a" {{ content = "${{secret(other)}}" }}')
    with pytest.raises(ManifestForbiddenError) as caught:
        await harness.admit(text, scopes=limit_to_services("web"))
    lines = {
        re.search(r"secret (\S+):", item.message)[1]: item.line for item in caught.value.problems
    }
    assert lines == {"api.key": 5, "other": 6}
    for names, ending in (("abc", "a, b, c"), ("abcd", "a, b, c and 1 more")):
        with pytest.raises(OutsideTokenScopeError) as refused:
            await harness.admit(
                "".join(map(service_manifest, names)), scopes=limit_to_services("web")
            )
        assert refused.value.what.endswith(ending)


async def test_limited_token_evicts_no_preview_that_has_only_data_left(
    harness: AdmissionHarness,
) -> None:
    text = 'project = "fix"\n' + service_manifest(
        extra='volume "data" { path = "/d"; size = "1G" }'
    )
    await harness.deploy(text)
    await harness.deploy('project = "fix"\n' + service_manifest(), allow_unsafe=("web",))
    for name in ("shop", "shop-fix"):
        SourceUnderTest(harness, name)
    state = harness.cluster.state
    harness.cluster.state = replace(
        state,
        volumes={"data-fix": replace(state.volumes["data-fix"], preview="shop-fix")},
        preview_sources={"shop-fix": Preview(parent_source="shop", ref="fix", slug="fix")},
    )
    with pytest.raises(OutsideTokenScopeError, match="may not remove preview shop-fix"):
        await harness.admit(text, scopes=limit_to_project("fix"))


async def test_limited_caller_may_build_a_new_image(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(service_manifest())
    record_push(harness, "mill.folder/f1", "", OTHER_IMAGE.partition("@")[2])
    SourceUnderTest(harness, "staging", environment="staging", services=("*-staging",))
    text = 'service "web" { build { } }'
    assert not await read_problems(harness, text, owner="staging")
    assert not await read_problems(harness, text, scopes=limit_to_services("web"))
    assert not await read_problems(harness, f'project = "a"\n{text}', scopes=limit_to_project("a"))


async def test_preview_beyond_its_share_of_the_cluster_is_refused(
    harness: AdmissionHarness,
) -> None:
    branch = SourceUnderTest(harness, "shop-fix")
    preview = PreviewNamespace(
        name="shop-fix", parent_source="shop", slug="fix", ref="fix", domain="p.test"
    )
    text = service_manifest().replace("0.1", "1")
    await branch.admit(text, preview=preview)
    with pytest.raises(PreviewQuotaExceededError, match="previews are limited to 1 %"):
        await branch.admit(text, preview=replace(preview, capacity_percent=1))


async def test_request_without_a_token_has_no_rights(harness: AdmissionHarness) -> None:
    await harness.deploy(service_manifest())
    scopes = list_scopes(None)
    requests = (
        DeployRequest(files={"app.mill": service_manifest("new").encode()}, scopes=scopes),
        DeployRequest(files={"app.mill": b""}, prune=True, scopes=scopes),
        RestartRequest(["web"], DeployTrigger(kind="restart"), scopes=scopes),
    )
    for request in requests:
        with pytest.raises(MillError) as caught:
            await harness.admission.admit(harness.cluster.state, request)
        assert caught.value.status == 403


async def test_build_whose_token_has_ended_keeps_only_the_rights_of_its_workload(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(service_manifest() + service_manifest("other", OTHER_IMAGE))
    state = harness.cluster.state
    spec = state.live_spec("web")
    rights = find_rights_of_build(state, DeployTrigger(token="t-revoked"), spec)
    assert rights.names == {"web"}
    assert PINNED in rights.references
    assert OTHER_IMAGE not in rights.references
    assert find_rights_of_build(state, DeployTrigger(token=ROOT_TOKEN_ID), spec) is None

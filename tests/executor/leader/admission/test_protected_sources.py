"""Nothing takes a protected source's requests, data or names without an admin."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.admission.change_requests import (
    RollbackRequest,
    SourceRollbackRequest,
)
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
    SourceDeployHold,
    WarningLabel,
    WorkloadMoveBetweenSources,
)
from reconciler.language.preview_rewriting import PreviewNamespace
from reconciler.plan.diff import OwnershipConflictError
from reconciler.plan.releases.obstacle_effects import list_obstacles_of_error
from reconciler.plan.tasks import NameConflictError
from tests.executor.admission_harness import PINNED, AdmissionHarness, service_manifest
from tests.executor.leader.source_with_secrets import (
    FILES,
    FIRST,
    FROM_FILE,
    GENERATED,
    OTHER,
    SECOND,
    USES_KEY,
    WEB,
    SourceUnderTest,
    live_value,
)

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
    assert list_obstacles_of_error(caught.value)[0].kind == "invalid"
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
    await commit(harness, "prod", service_manifest(extra='route "*" { }'), allow_unsafe=("web",))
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
    own = 'route "blog.test" { }\n' + VOLUME.replace("uploads", "posts")
    await commit(harness, "prod", PROD)
    await commit(harness, "blog", service_manifest("blog", extra=own))
    protect(harness)
    text = service_manifest("blog", extra=f"{own}\n{LOGIN}")
    with pytest.raises(SourceProtectedError) as caught:
        await commit(harness, "blog", text)
    hosts = tuple(caught.value.hint.split("'")[1].split(","))
    assert hosts == ("blog.test", "shop.example.com")
    set_source(harness, "blog", hosts=hosts)
    assert not (await commit(harness, "blog", text)).start.warnings


async def test_protected_source_shares_its_host_among_its_own_services(
    harness: AdmissionHarness,
) -> None:
    await commit(harness, "prod", PROD)
    protect(harness)
    text, origin = (
        PROD + service_manifest("login", extra=LOGIN),
        DeployTrigger(kind="git", source="prod"),
    )
    assert not (await harness.admit(text, owner="prod", origin=origin)).start.warnings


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
        with pytest.raises(SourceProtectedError, match=f"host shop.{domain}") as caught:
            await deploy
        assert "mill git previews prod --host DOMAIN" in caught.value.hint


async def test_released_service_does_not_move_to_another_source(harness: AdmissionHarness) -> None:
    await commit(harness, "prod", PROD)
    protect(harness)
    set_source(harness, "prod", moves=(WorkloadMoveBetweenSources("web", "blog"),))
    for text in (PROD, service_manifest(extra=LOGIN)):
        with pytest.raises(SourceProtectedError, match="move web to source blog"):
            await commit(harness, "blog", text)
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


async def test_host_is_protected_while_its_first_deploy_runs(harness: AdmissionHarness) -> None:
    prod = SourceUnderTest(harness, "prod")
    await prod.push(OTHER)
    await prod.start(PROD)  # also removes a service
    protect(harness)
    with pytest.raises(SourceProtectedError, match="give blog the host"):
        await harness.admit(service_manifest("blog", extra=LOGIN))


async def test_resources_and_rollbacks_of_an_unprotected_source_need_no_admin(
    harness: AdmissionHarness,
) -> None:
    protect(harness)
    shop = SourceUnderTest(harness)
    await shop.push(PROD)
    await harness.admit(service_manifest("blog", extra=f"{LOGIN}\n{VOLUME}"))
    bad = await shop.push(PROD.replace("0.1", "0.2"))
    await shop.roll_back()
    harness.cluster.submit(c.RecordSourcePoll(name="shop", status="synced", head="f" * 40))
    await shop.roll_back(bad.start.origin.commit)


async def test_environment_domain_allows_no_other_host_even_in_a_plan(
    harness: AdmissionHarness,
) -> None:
    await commit(harness, "prod", PROD)
    protect(harness)
    blog = SourceUnderTest(harness, "blog")
    set_source(harness, "blog", environment_host="s.test", hosts=("*", "uploads", "other.test"))
    for line, hint in (
        (LOGIN, "mill git set blog --hosts"),
        (VOLUME, "mill git sync blog"),
        (PORT, "add blog to the repository of prod"),
    ):
        text = service_manifest("blog", f"{harness.host}/blog:v1", line)
        with pytest.raises(SourceProtectedError) as caught:
            await harness.admission.plan(blog.request(text))
        assert hint in caught.value.hint


async def test_manual_service_does_not_pass_a_protected_host_to_another(
    harness: AdmissionHarness,
) -> None:
    await commit(harness, "prod", PROD)
    await harness.deploy(service_manifest("blog", extra=LOGIN))
    protect(harness)
    await harness.admit(service_manifest("blog", extra=LOGIN))
    with pytest.raises(SourceProtectedError, match="give news the host"):
        await harness.admit(service_manifest("news", extra=LOGIN), prune=True)


async def test_user_changes_no_alarm_or_task_of_a_protected_source(
    harness: AdmissionHarness,
) -> None:
    blocks = {
        "alarm ops": 'alarm "ops" { slack = "old" }\n',
        "task job": f'task "job" {{ image = "{PINNED}"; command = ["old"] }}\n',
    }
    for name in ("old", "new"):
        harness.set_secret(name, "https://hook.test")
    await commit(harness, "prod", "".join(blocks.values()))
    protect(harness)
    for name, text in blocks.items():
        with pytest.raises((SourceProtectedError, OwnershipConflictError), match=f"{name} .* prod"):
            await harness.admit(text.replace("old", "new"))
    own = GENERATED + "".join(blocks.values()).replace("ops", "team").replace("job", "report")
    assert (await harness.admit(own, privileged=True)).start.secrets


async def test_released_secret_does_not_move_to_another_source(harness: AdmissionHarness) -> None:
    prod, blog = SourceUnderTest(harness, "prod"), SourceUnderTest(harness, "blog")
    await prod.push(FROM_FILE + WEB + OTHER, FILES[FIRST])
    set_source(harness, "prod", moves=(WorkloadMoveBetweenSources("web", "blog"),))
    await prod.push(OTHER)
    await blog.push(WEB)
    protect(harness)
    await blog.admit(GENERATED.replace("api.key", "own") + WEB)
    with pytest.raises(SourceProtectedError, match=r"move secret api\.key to source blog"):
        await blog.admit(FROM_FILE + WEB, FILES[SECOND])


async def test_only_an_admin_returns_to_a_secret_that_was_rolled_back(
    harness: AdmissionHarness,
) -> None:
    prod = SourceUnderTest(harness, "prod")
    text = FROM_FILE + WEB + service_manifest("api", extra=USES_KEY)
    for value in (FIRST, SECOND):
        await prod.push(text, FILES[value])
    await prod.push(text.replace(USES_KEY, "", 1), FILES[SECOND])
    harness.execute(await harness.rollback("api", None, ROLLBACK))
    protect(harness)
    assert (await harness.rollback("web", 2, replace(ADMIN, kind="rollback"))).start.changes
    with pytest.raises(SourceProtectedError, match="a secret's value that was rolled back"):
        await harness.rollback("web", 2, ROLLBACK)


async def test_rollback_with_a_hold_keeps_each_running_secret_and_adds_none(
    harness: AdmissionHarness,
) -> None:
    prod = SourceUnderTest(harness, "prod")
    for name in "ab":
        harness.set_secret(name, "first")
    text = service_manifest(extra='env { A = "${secret(a)}"; B = "${secret(b)}" }')
    await prod.push(text)
    await prod.push(text.replace("0.1", "0.2"))
    protect(harness)
    harness.set_secret("b", "second")
    request = RollbackRequest("web", None, ROLLBACK, hold=True)
    (change,) = (await harness.admission.admit(harness.cluster.state, request)).start.changes
    assert [(pin.name, pin.version) for pin in change.secrets] == [("a", 1), ("b", 1)]


async def test_bypass_is_recorded_only_for_a_change(
    harness: AdmissionHarness,
) -> None:
    text = service_manifest() + f'task "job" {{ image = "{PINNED}" }}'
    await commit(harness, "prod", text)
    set_source(harness, "prod", hold=SourceDeployHold(source="prod"))
    changed = text.replace("0.1", "0.2")
    for manifest, user in ((text, ""), (changed, ROOT_TOKEN_ID)):
        start = (await harness.admit(manifest, origin=ADMIN)).start
        assert start.origin.gates_bypassed_by == user
        assert ("bypasses the hold" in str(start.warnings)) == (manifest == changed)
        assert "release gates" not in str(start.warnings)
        routine = [
            text
            for text in start.warnings
            if WarningLabel(text, "routine").to_stored() in start.warning_labels
        ]
        assert "bypasses the hold" not in str(routine)


async def test_user_returns_to_no_rolled_back_version_or_hotfix_of_a_user(
    harness: AdmissionHarness,
) -> None:
    prod = SourceUnderTest(harness, "prod")
    texts = [service_manifest(extra=f'user = "{user}"') for user in range(5)]
    await prod.push(texts[0])
    await harness.deploy(texts[1])
    await harness.deploy(texts[2], origin=ADMIN)
    for text in texts[3:]:
        await prod.push(text)
    protect(harness)
    harness.execute(await harness.rollback("web", None, ROLLBACK))
    for revision in (1, 3):
        assert (await harness.rollback("web", revision, ROLLBACK)).start.changes
    for revision, problem in ((2, "is not from a good release"), (5, "was rolled back")):
        with pytest.raises(SourceProtectedError, match=f"a version that {problem}"):
            await harness.rollback("web", revision, ROLLBACK)


async def test_removed_service_does_not_return_with_a_secret_value_that_it_never_had(
    harness: AdmissionHarness,
) -> None:
    prod, other = SourceUnderTest(harness, "prod"), service_manifest("other")
    harness.set_secret("api.key", "first")
    await prod.push(service_manifest())
    target = (await prod.push(service_manifest(extra=USES_KEY) + other)).start.origin.commit
    harness.execute(await harness.rollback("web", None, ROLLBACK))
    await prod.push(other, discard_hotfix=True)
    protect(harness)
    harness.set_secret("api.key", "second")
    request = SourceRollbackRequest("prod", target, ROLLBACK)
    with pytest.raises(SourceProtectedError, match="with a newer value of secret"):
        await harness.admission.admit(harness.cluster.state, request)
    request = SourceRollbackRequest("prod", target, replace(ROLLBACK, token=ROOT_TOKEN_ID))
    assert (await harness.admission.admit(harness.cluster.state, request)).start.changes


async def test_only_a_manual_deploy_warns_about_the_gates_of_its_source(
    harness: AdmissionHarness,
) -> None:
    await commit(harness, "prod", service_manifest())
    request = DeployRequest(files={"app.mill": service_manifest(extra='user = "2"').encode()})
    bypass = "this manual deploy bypasses the release gates of source prod"
    for is_protected, origin, warning in (
        (False, request.origin, bypass),
        (True, ADMIN, bypass),
        (True, request.origin, "source prod is protected: only an admin may deploy this manually"),
    ):
        set_source(harness, "prod", gates=ReleaseGates(approval=True, protected=is_protected))
        plan = await harness.admission.plan(replace(request, origin=origin))
        assert [text for text in plan.warnings if "manual" in text] == [warning]
    start = (await harness.restart("web", origin=DeployTrigger(kind="restart", token="t-1"))).start
    assert (start.warnings, start.origin.gates_bypassed_by) == ((), "")


async def test_only_a_rollback_warns_that_its_source_was_already_rolled_back(
    harness: AdmissionHarness,
) -> None:
    prod = SourceUnderTest(harness, "prod")
    for user in range(3):
        await prod.push(service_manifest(extra=f'user = "{user}"'))
    assert (await prod.roll_back()).start.warnings[0].startswith("rolling prod back")
    assert "prod was already rolled back" in (await prod.roll_back()).start.warnings[0]
    restart = await harness.restart("web", origin=DeployTrigger(kind="restart"))
    assert "already rolled back" not in str(restart.start.warnings)


async def test_user_returns_to_a_hotfix_in_a_protected_source_only_if_it_still_runs(
    harness: AdmissionHarness,
) -> None:
    async def list_changes(origin: DeployTrigger, target: str = "") -> list[str]:
        request = SourceRollbackRequest("prod", target, origin)
        admitted = await harness.admission.admit(harness.cluster.state, request)
        return sorted(change.service for change in admitted.start.changes)

    prod, other = SourceUnderTest(harness, "prod"), OTHER.replace("0.1", "0.2")
    await prod.push(service_manifest() + OTHER)
    hotfix = harness.execute(await harness.admit(service_manifest(extra='user = "1"')))
    await prod.push(service_manifest() + other)
    protect(harness)
    assert await list_changes(ROLLBACK) == ["other"]
    set_source(harness, "prod", gates=None)
    await prod.push(service_manifest(extra='user = "2"') + other)
    assert await list_changes(ROLLBACK) == ["web"]
    protect(harness)
    assert await list_changes(replace(ADMIN, kind="rollback")) == ["web"]
    with pytest.raises(SourceProtectedError, match="a hotfix that no current admin has deployed"):
        await list_changes(ROLLBACK, hotfix)


async def test_rollback_by_a_user_restores_the_secret_that_was_committed_with_the_release(
    harness: AdmissionHarness,
) -> None:
    prod = SourceUnderTest(harness, "prod")
    for value in (FIRST, SECOND):
        await prod.push(FROM_FILE + WEB, FILES[value])
    protect(harness)
    await prod.roll_back()
    assert live_value(harness) == FIRST


ON_NETWORK = 'network = "shop"'
SECRET_USES = {
    "variable": USES_KEY,
    "file": 'file "/key" { content = "${secret(api.key)}" }',
    "build": 'build { secrets = ["api.key"] }',
}


@pytest.mark.parametrize(
    ("production", "added"),
    [
        (SHOP + service_manifest(), service_manifest("worker")),
        (SHOP + service_manifest(), f'task "fix" {{ image = "{PINNED}"; run = "before" }}'),
        (service_manifest(extra=ON_NETWORK), service_manifest("other", extra=ON_NETWORK)),
    ],
    ids=["service", "task", "named network"],
)
async def test_first_use_of_a_protected_network_needs_an_admin(
    harness: AdmissionHarness, production: str, added: str
) -> None:
    await commit(harness, "prod", production)
    text = production + added
    protect(harness)
    with pytest.raises(SourceProtectedError, match=r"the private network of web\S*: source prod"):
        await harness.admit(text)
    plan = await harness.admission.plan(DeployRequest(files={"a.mill": text.encode()}))
    assert "only an admin may give" in str(plan.warnings)
    await harness.admit(text, origin=ADMIN)
    await harness.admit(text.replace('"shop"', '"blog"').replace('"web"', '"site"'))


@pytest.mark.parametrize("use", SECRET_USES)
async def test_first_use_of_a_protected_secret_needs_an_admin(
    harness: AdmissionHarness, use: str
) -> None:
    harness.set_secret("api.key", "value")
    await commit(harness, "prod", WEB)
    await harness.deploy(OTHER)
    protect(harness)
    text = service_manifest("other", extra=SECRET_USES[use])
    if use == "build":
        text = text.replace(f'image = "{PINNED}"', "")
    request = DeployRequest(files={"app.mill": text.encode(), "./": b"f1"})
    with pytest.raises(SourceProtectedError, match=r"give other the secret api\.key: source prod"):
        await harness.admission.admit(harness.cluster.state, request)


async def test_workload_keeps_the_protected_network_and_secret_that_it_has(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("api.key-shop", "value")
    top = 'project = "shop"\n'
    await commit(harness, "prod", top + WEB)
    protect(harness)
    await harness.deploy(top + service_manifest("worker", extra=USES_KEY), origin=ADMIN)
    await harness.deploy(top + service_manifest("worker", extra=f"{USES_KEY}\nreplicas = 2"))
    text = top + WEB + service_manifest("api", extra=USES_KEY)
    await harness.admit(text, owner="prod", origin=DeployTrigger(kind="git", source="prod"))


async def test_protected_password_may_guard_another_route_but_not_be_read(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("api.key", "team:correct horse")
    guard = 'route "%s.test" { auth = "api.key" }'
    await commit(harness, "prod", service_manifest(extra=guard % "a"))
    protect(harness)
    await harness.deploy(service_manifest("other", extra=guard % "b"))
    with pytest.raises(SourceProtectedError):
        await harness.admit(service_manifest("other", extra=f"{guard % 'b'}\n{USES_KEY}"))


async def test_environment_keeps_the_shared_secrets_unless_it_is_protected_itself(
    harness: AdmissionHarness,
) -> None:
    harness.set_secret("api.key", "value")
    await commit(harness, "prod", WEB)
    protect(harness)
    set_source(harness, "staging", environment="staging", shared_secrets=("api.*",))
    await commit(harness, "staging", WEB)
    text = WEB + service_manifest("worker", extra=USES_KEY)
    await harness.admit(text, environment_source="staging")
    set_source(harness, "staging", gates=ReleaseGates(protected=True))
    with pytest.raises(SourceProtectedError, match="network of web-staging: source staging"):
        await harness.admit(text, environment_source="staging")

"""Projects keep stacks apart, and a change of project never loses a stack's data."""

from __future__ import annotations

import re
from itertools import product

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.executor.leader.admission.change_requests import RemovalRequest
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.admission.unsafe_deploys import UnsafeDeployError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_volumes import VOLUME_ENVIRONMENT_FORMAT
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Source
from reconciler.language.preview_rewriting import PreviewNamespace, rewrite_for_preview
from reconciler.language.project_rewriting import rewrite_for_project
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.plan.releases.obstacle_effects import CommitBlockedError
from tests.edge.dns.lookups import resolve_in_state
from tests.executor.admission_harness import PINNED, AdmissionHarness, service_manifest
from tests.executor.leader.built_images import set_format
from tests.executor.leader.source_with_secrets import FILES, FIRST, FROM_FILE, WEB, SourceUnderTest
from tests.language.manifests import read_texts

pytestmark = pytest.mark.asyncio(loop_scope="session")

DB = 'secret "password" { generate = 32 }\n' + service_manifest(
    "db",
    extra='env { PASSWORD = "${secret(password)}" }\nvolume "data" { path = "/data"; size = "1G" }',
)
PHOTOS, WIKI = 'project = "photos"\n', 'project = "wiki"\n'
STAGING = Source(name="staging", url="/srv/a", environment="staging", environment_host="s.test")


def make_stack(name: str = "photos") -> str:
    extra = f'route "{name}.test" {{ }}\nenv {{ DB = "${{service.db.address}}" }}'
    return DB + service_manifest("web", extra=extra)


async def deploy(
    harness: AdmissionHarness,
    text: str,
    path: str = "photos/app.mill",
    source: str = "",
    **fields: object,
) -> AdmittedDeploy:
    if source:
        origin = DeployTrigger(kind="git", source=source, commit="1" * 40)
        fields |= {"owner": source, "origin": origin, "prune": True}
    request = DeployRequest(files={path: text.encode()}, privileged=not source, **fields)
    admitted = await harness.admission.admit(harness.cluster.state, request)
    harness.execute(admitted)
    return admitted


async def refusal(harness: AdmissionHarness, text: str, **fields: object) -> str:
    with pytest.raises(InvalidManifestError) as caught:
        await deploy(harness, text, **fields)
    return "\n".join(f"{problem.message}: {problem.hint}" for problem in caught.value.problems)


async def delete(harness: AdmissionHarness, *names: str) -> None:
    state = harness.cluster.state
    harness.execute(await harness.admission.admit(state, RemovalRequest(names, DeployTrigger())))


def resolve(state: State, client: str, name: str) -> str:
    """Return the service that a container of `client` reaches under a name, or ""."""
    address = next(a.address for a in state.allocations.values() if a.service == client and a.live)
    addresses = resolve_in_state(state, f"{name}.mill", address)
    return next((item.name for item in state.services.values() if [item.vip] == addresses), "")


async def test_projects_have_own_services_volumes_secrets_and_aliases(
    harness: AdmissionHarness,
) -> None:
    cache = service_manifest("cache", extra='aliases = ["My_Cache"]')
    await deploy(harness, PHOTOS + make_stack() + cache)
    admitted = await deploy(harness, WIKI + make_stack("wiki"), "wiki/app.mill")
    state = harness.cluster.state
    assert not admitted.view.takeovers
    assert sorted(state.volumes) == ["data-photos", "data-wiki"]
    assert sorted(state.secrets) == ["password-photos", "password-wiki"]
    assert [route.host for route in state.live_spec("web-wiki").routes] == ["wiki.test"]
    assert [resolve(state, f"web-{name}", "db") for name in ("photos", "wiki")] == [
        "db-photos",
        "db-wiki",
    ]
    assert resolve(state, "web-photos", "my_cache") == "cache-photos"
    assert resolve(state, "web-wiki", "my_cache") == ""


async def test_staging_and_preview_of_a_project_apply_both_suffixes(
    harness: AdmissionHarness,
) -> None:
    harness.cluster.submit(c.PutSource(STAGING))
    await deploy(harness, PHOTOS + make_stack())
    await deploy(harness, PHOTOS + make_stack(), source="staging")
    state = harness.cluster.state
    assert sorted(state.volumes) == ["data-photos", "data-photos-staging"]
    assert sorted(state.secrets) == ["password-photos", "password-photos-staging"]
    for name in ("db", "db-photos"):
        assert resolve(state, "web-photos-staging", name) == "db-photos-staging"
    namespace = PreviewNamespace(name="a-fix", parent_source="a", slug="fix", ref="fix", domain="p")
    preview = rewrite_for_preview(rewrite_for_project(read_texts(PHOTOS + make_stack())), namespace)
    assert preview.problems == ()
    assert preview.volumes == {"data-photos-fix": "data-photos"}
    assert [(spec.name, spec.name_in_manifest) for spec in preview.reading.manifest.services] == [
        ("db-photos-fix", "db"),
        ("web-photos-fix", "web"),
    ]


async def test_manual_prune_stays_inside_its_project(harness: AdmissionHarness) -> None:
    def extras(name: str) -> str:
        harness.set_secret(f"hook-{name}", "https://hook.test")
        task = service_manifest("job").replace("service", "task").replace("port = 80", "")
        return task + 'alarm "ops" { slack = "hook" }\n'

    await deploy(harness, PHOTOS + make_stack() + extras("photos"))
    await deploy(harness, WIKI + make_stack("wiki") + extras("wiki"), "wiki/app.mill")
    await deploy(harness, service_manifest("blog"), "blog.mill", prune=True)
    await deploy(harness, WIKI + DB, "wiki/app.mill", prune=True)
    state = harness.cluster.state
    assert sorted(state.services) == ["blog", "db-photos", "db-wiki", "web-photos"]
    assert (list(state.tasks), list(state.alarms)) == (["job-photos"], ["ops-photos"])


@pytest.mark.parametrize("source", ["", "photos", "staging"])
@pytest.mark.parametrize(("before", "after"), [("", PHOTOS), (PHOTOS, WIKI), (PHOTOS, "")])
async def test_change_of_project_is_refused_with_steps_that_keep_the_data(
    harness: AdmissionHarness, source: str, before: str, after: str
) -> None:
    harness.cluster.submit(c.PutSource(STAGING))
    harness.cluster.submit(c.PutSource(Source(name="photos", url="/srv/a")))
    await deploy(harness, before + make_stack(), source=source)
    old = harness.cluster.state
    steps = await refusal(harness, after + make_stack(), source=source)

    text = after + "\n".join(re.findall(r"write `(global_.*?)`", steps)) + "\n" + make_stack()
    for kind, name in re.findall(r'rename the (volume|secret) to "(.*?)"', steps):
        text = re.sub(rf'(?<={kind}[ (])("?)\w+', rf"\g<1>{name}", text)
    if command := re.search(r"mill delete (.*?)`", steps):
        assert "is still used by" in await refusal(harness, text)
        await delete(harness, *command[1].split())
        assert "without the data" in await refusal(harness, after + make_stack())
    await deploy(harness, text, source=source)
    again = await deploy(harness, text, source=source)

    state = harness.cluster.state
    assert not again.start.changes
    assert not again.view.takeovers
    assert len(state.services) == 2
    assert state.services.keys().isdisjoint(old.services)
    assert [v.folder for v in state.volumes.values()] == [v.folder for v in old.volumes.values()]
    assert state.secrets == old.secrets


def make_named_stack(project: str, service: str, host: str, prefix: str = "") -> str:
    text = DB.replace('"db"', f'"{service}"').replace('"data"', f'"{prefix}data"')
    text = text.replace("password", f"{prefix}password")
    return project + text.replace("  port = 80\n", f"  port = 80\n{host}\n")


@pytest.mark.parametrize(
    ("how", "host"),
    [
        *((how, "") for how in ("by hand", "after a delete", "by commit", "by a new source")),
        ("after a delete", 'route "photos.test" { }'),
    ],
)
@pytest.mark.parametrize(
    ("before", "after"), [("", ""), (PHOTOS, PHOTOS), ("", WIKI), (PHOTOS, WIKI), (PHOTOS, "")]
)
async def test_no_combination_of_new_names_loses_data_or_password_unannounced(
    harness: AdmissionHarness, how: str, host: str, before: str, after: str
) -> None:
    source = "" if how in ("by hand", "after a delete") else "a"
    for name in "ab":
        harness.cluster.submit(c.PutSource(Source(name=name, url=f"/srv/{name}")))
    await deploy(harness, make_named_stack(before, "db", host), source=source)
    if how == "after a delete":
        await delete(harness, *harness.cluster.state.services)
    if how == "by a new source":
        harness.cluster.submit(c.RemoveSource("a", release=True))
        source = "b"
    old = harness.cluster.state
    (volume,), (secret,) = old.volumes, old.secrets
    # A source's record has no path. `prefix` renames the volume and the secret too.
    paths = list(product(("photos", "gallery"), ("app", "stack")))[: 1 if source else 4]
    cases = [
        *product(paths, ("db", "store"), [""], (False, True)),
        (paths[0], "store", "new-", True),
        (paths[-1], "db", "new-", False),
    ]
    for (directory, file), service, prefix, keeps_volume in cases:
        text = make_named_stack(after, service, host, prefix)
        if keeps_volume:
            text = text.replace(f'"{prefix}data"', f'"{volume}"')
            text = (f'global_volumes = ["{volume}"]\n' if after else "") + text
        harness.cluster.state = old
        try:
            output = str(
                (await deploy(harness, text, f"{directory}/{file}.mill", source)).start.warnings
            )
        except InvalidManifestError, Conflict, UnsafeDeployError, CommitBlockedError:
            continue
        case = directory, file, service, prefix, keeps_volume, output
        new = harness.cluster.state
        assert len(new.volumes) == 1 or f"stays in volume {volume}" in output, case
        assert len(new.secrets) == 1 or f"that of secret {secret}," in output, case


@pytest.mark.parametrize("source", ["", "photos"])
async def test_refusal_names_volume_and_secret_of_a_stack_with_only_new_names(
    harness: AdmissionHarness, source: str
) -> None:
    harness.cluster.submit(c.PutSource(Source(name="photos", url="/srv/a")))
    route = 'route "photos.test" { }'
    await deploy(harness, make_named_stack(PHOTOS, "db", route), source=source)
    text = make_named_stack(WIKI, "store", route)
    steps = await refusal(harness, text, path="wiki/stack.mill", source=source)
    assert "without the data in volume data-photos" in steps
    assert "without the value of secret password-photos" in steps
    assert source or "mill delete db-photos" in steps


async def test_same_images_start_under_another_path_of_a_host(harness: AdmissionHarness) -> None:
    await deploy(harness, make_named_stack(PHOTOS, "db", 'route "a.test" { path = "/photos" }'))
    text = make_named_stack(WIKI, "db", 'route "a.test" { path = "/wiki" }')
    await deploy(harness, text, "wiki/app.mill")
    assert not (await deploy(harness, text, "wiki/app.mill")).start.warnings


async def test_project_line_is_refused_from_another_checkout_and_without_a_record(
    harness: AdmissionHarness,
) -> None:
    await deploy(harness, make_stack())
    assert "without the data" in await refusal(harness, PHOTOS + make_stack(), path="ci/app.mill")
    harness.cluster.state = replace(harness.cluster.state, stacks=())
    assert "without the data" in await refusal(harness, PHOTOS + make_stack())


async def test_project_starts_beside_an_unrelated_stack_without_one(
    harness: AdmissionHarness,
) -> None:
    await deploy(harness, make_stack())
    admitted = await deploy(harness, WIKI + make_stack("wiki"), "wiki/app.mill")
    assert not admitted.view.warnings
    assert sorted(harness.cluster.state.volumes) == ["data", "data-wiki"]


async def test_suffixed_names_of_other_stacks_are_not_taken_over(harness: AdmissionHarness) -> None:
    harness.cluster.submit(c.PutSource(Source(name="env", url="/srv/a", environment="photos")))
    await deploy(harness, DB, source="env")
    problems = await refusal(harness, PHOTOS + DB)
    assert "db-photos already exists outside projects (managed by source env)" in problems
    assert "may not take over the existing volume data-photos" in problems
    assert "may not use secret password-photos" in problems
    assert "remove that db-photos, or use another name" in problems
    await deploy(harness, WIKI + service_manifest("db"), "wiki/app.mill")
    problems = await refusal(harness, service_manifest("db-wiki"), path="other.mill")
    assert "db-wiki already exists in project wiki" in problems
    assert 'with project = "wiki" that names it db' in problems


async def test_project_keeps_ports_and_may_use_an_outside_auth_service(
    harness: AdmissionHarness,
) -> None:
    await deploy(harness, service_manifest("sso"), "sso/sso.mill")
    extra = 'route "a.test" { forward_auth = "http://sso" }\nlisten "tcp" { port = 2222 }'
    await deploy(harness, PHOTOS + service_manifest("web", extra=extra))
    spec = harness.cluster.state.live_spec("web-photos")
    assert (spec.forward_auth_services, spec.listens[0].port) == ({"sso"}, 2222)


async def test_takeover_of_another_stack_is_refused_but_an_update_is_not(
    harness: AdmissionHarness,
) -> None:
    await deploy(harness, make_stack())
    for path, text in (("ci-7/app.mill", make_stack()), ("ci-7/fix.mill", DB)):
        assert not (await deploy(harness, text, path)).view.takeovers
    await deploy(harness, make_stack())
    wiki = DB + service_manifest("wiki")
    with pytest.raises(UnsafeDeployError, match='add a line to this manifest: project = "NAME"'):
        await deploy(harness, wiki, "wiki/app.mill")
    with pytest.raises(CommitBlockedError, match="takes over db"):
        await deploy(harness, wiki + service_manifest("jobs"), source="wiki")
    admitted = await deploy(harness, wiki, "wiki/app.mill", allow_unsafe=("db",))
    (warning,) = admitted.view.takeovers
    assert "takes over db and the data in volume data" in warning
    assert "photos/app.mill (db, web)" in warning
    assert warning.startswith(admitted.start.warnings[0])
    assert not (await deploy(harness, wiki, "wiki/app.mill")).view.takeovers


async def test_moved_stack_that_keeps_its_host_is_only_warned(harness: AdmissionHarness) -> None:
    await deploy(harness, make_stack())
    changed = make_stack().replace("cpu = 0.1", "cpu = 0.2")
    admitted = await deploy(harness, changed, "gallery/stack.mill")
    assert admitted.view.takeovers[0] in admitted.start.warnings


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('project = "My_Photos"\n', "a name such as"),
        (PHOTOS + WIKI, "project"),
        ('global_secrets = ["a"]\n', "requires a project"),
        (service_manifest(extra='aliases = ["a"]'), "requires a project"),
        (PHOTOS + service_manifest(extra='aliases = ["a.b"]'), "invalid host name"),
        (PHOTOS + DB + service_manifest(extra='aliases = ["db"]'), "already stands for `db`"),
        (PHOTOS + DB + service_manifest("db-photos"), "already stands for `db`"),
    ],
)
async def test_invalid_project_settings_are_reported(text: str, message: str) -> None:
    assert message in read_texts(text).problems[0].message


async def test_longest_names_are_shortened_and_stay_distinct(harness: AdmissionHarness) -> None:
    services = [service_manifest("s" * 39 + last) for last in "ab"]
    await deploy(harness, f'project = "{"p" * 40}"\n' + "".join(services))
    assert [len(name) for name in harness.cluster.state.services] == [40, 40]


async def test_one_file_runs_as_several_projects_if_a_variable_names_them(
    harness: AdmissionHarness,
) -> None:
    text = 'variables { name = "a" }\nproject = "${var.name}"\n' + DB
    for name in ("photos", "wiki"):
        await deploy(harness, text, variables={"name": name})
    assert sorted(harness.cluster.state.volumes) == ["data-photos", "data-wiki"]


async def test_only_other_images_on_the_host_of_a_deleted_stack_start_empty(
    harness: AdmissionHarness,
) -> None:
    await deploy(harness, PHOTOS + make_stack())
    await delete(harness, "db-photos", "web-photos")
    steps = await refusal(harness, WIKI + make_stack(), path="wiki/stack.mill")
    assert "without the data in volume data-photos" in steps
    assert "mill delete" not in steps
    await deploy(harness, WIKI + make_stack().replace("/x@", "/y@"), "wiki/app.mill")
    assert sorted(harness.cluster.state.volumes) == ["data-photos", "data-wiki"]


async def test_data_without_a_record_counts_only_outside_projects(
    harness: AdmissionHarness,
) -> None:
    for project in (WIKI, ""):
        await deploy(harness, project + DB)
        await delete(harness, *harness.cluster.state.services)
        harness.cluster.state = replace(harness.cluster.state, stacks=())
    assert "without the data in volume data:" in await refusal(harness, PHOTOS + DB)


async def test_source_moves_its_own_suffixed_names_into_a_project(
    harness: AdmissionHarness,
) -> None:
    harness.cluster.submit(c.PutSource(Source(name="a", url="/srv/a")))
    harness.set_secret("key-photos", "value")
    text = service_manifest(
        "web-photos", extra='env { A = "${secret(key-photos)}" }\nroute "a.test" { }'
    )
    await deploy(harness, text, source="a")
    in_project = PHOTOS + text.replace("-photos", "")
    await harness.admit(in_project, owner="a")  # the service is updated, so it needs no pruning
    await deploy(harness, in_project, source="a")
    assert harness.cluster.state.live_spec("web-photos").project_name == "photos"


async def test_project_keeps_a_volume_and_a_secret_that_it_already_uses(
    harness: AdmissionHarness,
) -> None:
    await deploy(harness, PHOTOS + DB)
    borrower = service_manifest("report", extra='env { A = "${secret(password-photos)}" }')
    await deploy(harness, borrower, "report/report.mill")
    state = harness.cluster.state  # as after the project took the volume over
    volumes = {name: replace(volume, project="") for name, volume in state.volumes.items()}
    harness.cluster.state = replace(state, volumes=volumes)
    assert not (await deploy(harness, PHOTOS + DB)).start.changes


async def test_earlier_secret_is_reported_once_and_only_while_it_exists(
    harness: AdmissionHarness,
) -> None:
    uses = 'env { A = "${secret(key)}" }'
    text = 'secret "key" { generate = 32 }\n' + "".join(
        service_manifest(name, extra=uses) for name in "ab"
    )
    await deploy(harness, text)
    assert (await refusal(harness, PHOTOS + text)).count("without the value of secret key") == 1
    harness.cluster.state = replace(harness.cluster.state, secrets={})
    first, second = [await deploy(harness, PHOTOS + text) for _ in range(2)]
    assert "seems to run already outside projects" in str(first.start.warnings)
    assert "mill delete a b" in str(first.start.warnings)
    assert "seems to run already" not in str(second.start.warnings)


async def test_empty_or_preview_volume_does_not_block_a_project(harness: AdmissionHarness) -> None:
    text = service_manifest("db", extra='volume "data" { path = "/data"; size = "1G" }')
    await deploy(harness, text)
    await delete(harness, "db")
    state = harness.cluster.state
    used = state.volumes["data"]
    empty = replace(used, has_data=False)
    for volume in (empty, replace(empty, name="data-photos"), replace(used, preview="a-fix")):
        harness.cluster.state = replace(state, volumes={volume.name: volume})
        assert (await harness.admit(PHOTOS + text)).start.changes


async def test_shared_volume_does_not_make_two_stacks_one(harness: AdmissionHarness) -> None:
    shared = service_manifest(
        "files", extra='volume "media" { path = "/m"; size = "1G"; shared = true }'
    )
    for project, name in ((PHOTOS, "photos"), (WIKI, "wiki")):
        text = f'{project}global_volumes = ["media"]\n{make_stack(name)}{shared}'
        await deploy(harness, text, f"{name}/app.mill")
    assert sorted(harness.cluster.state.volumes) == ["data-photos", "data-wiki", "media"]


async def test_only_a_commit_brings_a_secret_from_its_file_into_a_project(
    harness: AdmissionHarness,
) -> None:
    shop = SourceUnderTest(harness)
    await shop.push(FROM_FILE + WEB, FILES[FIRST])
    request = DeployRequest(files=shop.request(PHOTOS + FROM_FILE + WEB, FILES[FIRST]).files)
    with pytest.raises(InvalidManifestError, match="without the value of secret"):
        await harness.admission.admit(harness.cluster.state, request)
    manual = await harness.admit(PHOTOS + service_manifest())
    assert "commit the change to source shop instead" in str(manual.start.warnings)
    assert (await shop.admit(PHOTOS + FROM_FILE + WEB, FILES[FIRST])).start.secrets


async def test_volume_starts_empty_if_the_stack_still_mounts_its_earlier_data(
    harness: AdmissionHarness,
) -> None:
    new = 'volume "data" { path = "/data"; size = "1G" }'
    old = 'volume "data-photos" { path = "/old"; size = "1G" }'
    await deploy(harness, PHOTOS + service_manifest("db", extra=new))
    await delete(harness, "db-photos")
    await deploy(harness, service_manifest("db", extra=f"{new}\n{old}"))
    assert sorted(harness.cluster.state.volumes) == ["data", "data-photos"]


@pytest.mark.parametrize(
    ("format_", "environment"),
    [(VOLUME_ENVIRONMENT_FORMAT - 1, ""), (VOLUME_ENVIRONMENT_FORMAT, "staging")],
)
async def test_volume_records_its_environment_only_if_all_nodes_do(
    harness: AdmissionHarness, format_: int, environment: str
) -> None:
    set_format(harness, format_)
    harness.cluster.submit(c.PutSource(STAGING))
    text = service_manifest("db", extra='volume "data" { path = "/data"; size = "1G" }')
    await deploy(harness, text, source="staging")
    assert harness.cluster.state.volumes["data-staging"].environment == environment


async def test_deleted_project_keeps_its_data_after_its_specs_are_gone(
    harness: AdmissionHarness,
) -> None:
    await deploy(harness, PHOTOS + DB)
    await delete(harness, "db-photos")
    harness.cluster.state = replace(harness.cluster.state, specs={}, deploys={})
    assert "without the data in volume data-photos" in await refusal(harness, DB)
    await deploy(harness, PHOTOS + DB, "moved/stack.mill")
    assert list(harness.cluster.state.volumes) == ["data-photos"]


async def test_data_without_a_record_blocks_no_preview_and_no_project_with_its_own_data(
    harness: AdmissionHarness,
) -> None:
    text = service_manifest("db", extra='volume "data" { path = "/data"; size = "1G" }')
    await deploy(harness, PHOTOS + text)
    await deploy(harness, text.replace('"db"', '"old"'), "old/old.mill")
    await delete(harness, "old")
    harness.cluster.state = replace(harness.cluster.state, stacks=harness.cluster.state.stacks[:1])
    assert not (await deploy(harness, PHOTOS + text)).start.changes
    harness.cluster.submit(c.PutSource(Source(name="a-fix", url="/srv/a")))
    preview = PreviewNamespace(name="a-fix", parent_source="a", slug="fix", ref="fix", domain="p")
    assert (await harness.admit(WIKI + text, owner="a-fix", preview=preview)).start.changes


async def test_project_adds_services_volumes_and_secrets_beside_unrelated_namesakes(
    harness: AdmissionHarness,
) -> None:
    for name in ("password", "data-photos"):
        harness.set_secret(name, "value")
    extra = 'env { A = "${secret(data-photos)}" }\n'
    extra += 'volume "password-photos" { path = "/d"; size = "1G" }'
    await deploy(harness, service_manifest("blog", extra=extra), "blog/blog.mill")
    await deploy(harness, PHOTOS + service_manifest())
    admitted = await deploy(harness, PHOTOS + DB)
    assert [change.name for change in admitted.start.secrets] == ["password-photos"]
    assert "seems to run already" not in str(admitted.start.warnings)


async def test_idle_task_does_not_keep_its_volume_from_a_project(harness: AdmissionHarness) -> None:
    text = f'task "job" {{ image = "{PINNED}"; volume "data" {{ path = "/d"; size = "1G" }} }}'
    await deploy(harness, text)
    admitted = await deploy(harness, f'{PHOTOS}global_volumes = ["data"]\n{text}')
    assert "mill delete job" in str(admitted.start.warnings)


async def test_staging_tries_a_project_while_production_has_none(harness: AdmissionHarness) -> None:
    harness.cluster.submit(c.PutSource(STAGING))
    await deploy(harness, DB)
    admitted = await deploy(harness, PHOTOS + DB, source="staging")
    assert "seems to run already" not in str(admitted.start.warnings)


async def test_renamed_stack_that_keeps_its_volume_must_keep_its_password(
    harness: AdmissionHarness,
) -> None:
    await deploy(harness, DB)
    await delete(harness, "db")
    text = make_named_stack(WIKI + 'global_volumes = ["data"]\n', "store", "")
    steps = await refusal(harness, text, path="wiki/stack.mill")
    assert "without the value of secret password" in steps


async def test_refusal_of_a_copy_leads_with_the_way_to_clone_and_that_way_works(
    harness: AdmissionHarness,
) -> None:
    harness.cluster.submit(c.PutSource(Source(name="photos", url="/srv/a")))
    await deploy(harness, PHOTOS + make_stack(), source="photos")
    assert "clone" not in await refusal(harness, WIKI + make_stack(), source="photos")

    problems = await refusal(harness, WIKI + make_stack("wiki"), path="second/app.mill")
    for problem in problems.splitlines():
        assert problem.index("projects.md#clone-an-app") < problem.index("global_")

    text = 'variables { name = "photos" }\nproject = var.name\n' + make_stack("wiki")
    await deploy(harness, text, "second/app.mill", variables={"name": "wiki"})
    assert sorted(harness.cluster.state.volumes) == ["data-photos", "data-wiki"]

"""Admission refuses a deploy that separates a service from its data, and no other."""

from __future__ import annotations

import hashlib
import re

import pytest

from reconciler.executor.leader.admission.unsafe_deploys import UnsafeDeployError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, HostFolder
from tests.executor.admission_harness import PINNED, AdmissionHarness, service_manifest

pytestmark = pytest.mark.asyncio(loop_scope="session")

OTHER_IMAGE = PINNED.replace("/x@", "/other@")
ROUTE = 'route "shop.example.com" { }\n'


def volume(name: str, path: str = "/data", extra: str = "") -> str:
    return f'volume "{name}" {{ path = "{path}"; size = "1Gi"{extra} }}\n'


async def expect_refusal(harness: AdmissionHarness, text: str, **fields: object) -> str:
    """Return the refusal of a manifest with its hint, which its plan must show too."""
    with pytest.raises(UnsafeDeployError) as caught:
        await harness.admit(text, **fields)
    plan = await harness.admission.plan(DeployRequest(files={"app.mill": text.encode()}, **fields))
    (obstacle,) = plan.obstacles
    assert obstacle.kind == "unsafe"
    assert obstacle.text in caught.value.what
    assert obstacle.text in plan.warnings[0]
    return f"{caught.value.what}\n{caught.value.hint}"


def find_volume_line(refusal: str) -> str:
    match = re.search(r'volume "[^"]+" \{[^{}]*\}', refusal)
    assert match, refusal
    return match[0]


@pytest.mark.parametrize("project", ["", 'project = "shop"\n'])
@pytest.mark.parametrize(
    "block", [volume("uploads"), "", 'volume "data" { path = "/data"; ephemeral = true }']
)
async def test_service_that_leaves_its_volume_is_refused_with_the_line_that_keeps_it(
    harness: AdmissionHarness, project: str, block: str
) -> None:
    await harness.deploy(project + service_manifest(extra=volume("data")))
    changed = project + service_manifest(extra=block)
    refusal = await expect_refusal(harness, changed, allow_unsafe=("db",))
    assert "--allow-unsafe db --allow-unsafe web" in refusal
    fixed = await harness.admit(project + service_manifest(extra=find_volume_line(refusal)))
    assert [service.action for service in fixed.view.services] == ["unchanged"]

    allowed = await harness.deploy(changed, allow_unsafe=("web",))
    assert "stays in volume data" in allowed.start.warnings[0]


@pytest.mark.parametrize(
    ("route", "renamed"),
    [
        (ROUTE, service_manifest("app", extra=volume("fresh"))),
        (ROUTE, service_manifest("app", OTHER_IMAGE, ROUTE)),
        ("", service_manifest("app")),
        ("", service_manifest("app", OTHER_IMAGE, volume("fresh"))),
    ],
)
async def test_renamed_service_that_leaves_its_volume_is_refused(
    harness: AdmissionHarness, route: str, renamed: str
) -> None:
    await harness.deploy(service_manifest(extra=route + volume("data")))
    assert "--allow-unsafe app" in await expect_refusal(harness, renamed, prune=True)


@pytest.mark.parametrize(
    "text",
    [
        service_manifest("app", extra=volume("data")),
        service_manifest(extra=volume("data", "/elsewhere")),
        service_manifest() + service_manifest("files", extra=volume("data")),
        service_manifest("blog", extra='route "blog.example.com" { }'),
        service_manifest("cache", OTHER_IMAGE, volume("cache")).replace("80", "6379"),
    ],
)
async def test_volume_that_stays_in_use_or_goes_with_its_service_is_not_refused(
    harness: AdmissionHarness, text: str
) -> None:
    await harness.deploy(service_manifest(extra=ROUTE + volume("data")))
    assert not (await harness.deploy(text, prune=True)).start.warnings


@pytest.mark.parametrize("path", ["/data", "/data/18"])
async def test_return_to_a_volume_with_data_and_a_rollback_need_no_option(
    harness: AdmissionHarness, path: str
) -> None:
    first = service_manifest(extra=volume("data"))
    await harness.deploy(service_manifest())
    await harness.deploy(first)
    await harness.deploy(service_manifest(extra=volume("fresh", path)), allow_unsafe=("web",))
    await harness.deploy(first)
    harness.execute(await harness.rollback("web", 1, DeployTrigger(kind="rollback")))
    assert not harness.cluster.state.live_spec("web").volumes


async def test_another_filled_volume_does_not_excuse_leaving_one(harness: AdmissionHarness) -> None:
    files = volume("files", "/files", "; shared = true")
    logs = volume("logs", "/logs", "; shared = true")
    other = service_manifest("thumbs", extra=files + logs)
    await harness.deploy(other + service_manifest(extra=volume("data") + logs))
    assert "volume data" in await expect_refusal(harness, service_manifest(extra=files + logs))


PG_DATA = volume("data", "/var/lib/postgresql/data")


def database(image: str, extra: str = PG_DATA, name: str = "db") -> str:
    digest = hashlib.sha256(image.encode()).hexdigest()
    return service_manifest(name, f"registry.example.com/{image}@sha256:{digest}", extra)


async def test_new_major_version_of_postgres_on_its_old_files_is_refused(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(database("postgres:15"))
    assert "PostgreSQL 15 to PostgreSQL 18" in await expect_refusal(
        harness, database("postgres:18", name="sql"), prune=True
    )
    refusal = await expect_refusal(harness, database("postgis:18-3.6"))
    assert 'write: image = "registry.example.com/postgres:15@' in refusal

    (warning,) = (
        await harness.deploy(database("postgres:18"), allow_unsafe=("db",))
    ).start.warnings
    assert "PostgreSQL 15 to PostgreSQL 18" in warning
    rollback = await harness.rollback("db", None, DeployTrigger(kind="rollback"))
    for way_back in (rollback, await harness.admit(database("postgres:15"))):
        assert "PostgreSQL 18 to PostgreSQL 15" in str(way_back.start.warnings)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("postgres:15-alpine", "pgvector/pgvector:pg15"),
        ("postgres:15.3", "postgres:15.4-alpine"),
        ("postgres:15", "timescale/timescaledb:2.17.2-pg15"),
        ("postgres:alpine", "postgres:latest"),
    ],
)
async def test_change_of_postgres_between_alpine_and_debian_is_refused_once(
    harness: AdmissionHarness, old: str, new: str
) -> None:
    await harness.deploy(database(old))
    assert "sort text differently" in await expect_refusal(harness, database(new))
    await harness.deploy(database(new), allow_unsafe=("db",))
    assert not (await harness.admit(database(new, PG_DATA + 'env { A = "1" }'))).start.warnings


async def test_new_major_version_of_postgres_on_its_old_folder_is_refused(
    harness: AdmissionHarness,
) -> None:
    harness.cluster.submit(
        c.RegisterHostFolder(
            HostFolder(name="pg", path="/srv/pg", nodes=("node-1",), workloads=("db",))
        )
    )
    folder = 'folder "pg" { path = "/var/lib/postgresql/data" }'
    await harness.deploy(database("postgres:15", folder), privileged=True)
    refusal = await expect_refusal(harness, database("postgres:16", folder), privileged=True)
    assert "the existing folder pg" in refusal


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (database("postgres:15.3"), database("pgvector/pgvector:0.8.0-pg15-bookworm")),
        (database("postgres:15.3-alpine"), database("postgis/postgis:15-3.5-alpine")),
        (database("postgres:15-alpine3.20"), database("timescale/timescaledb:2.17.2-pg15")),
        (database("postgres:15-alpine"), database("postgres")),
        (database("redis:7-alpine", volume("data")), database("redis:7", volume("data"))),
        (database("postgres:15"), database("postgres:latest")),
        (database("mysql:8.4"), database("mysql:9.0")),
        (database("postgres:15", ""), database("postgres:18", "")),
        tuple(
            database(image, volume("dumps") + 'command = ["dump"]').replace("port = 80", "")
            for image in ("postgres:15", "postgres:18")
        ),
    ],
)
async def test_other_changes_of_a_database_image_are_not_refused(
    harness: AdmissionHarness, old: str, new: str
) -> None:
    await harness.deploy(old)
    assert [service.action for service in (await harness.admit(new)).view.services] == ["update"]


def push_image(harness: AdmissionHarness, name: str, *directories: str) -> str:
    harness.push(name, name, Volumes={path: {} for path in directories})
    return f"{harness.host}/{name}:v1"


@pytest.mark.parametrize("project", ["", 'project = "shop"\n'])
async def test_new_service_with_an_uncovered_volume_is_refused_and_both_lines_fix_it(
    harness: AdmissionHarness, project: str
) -> None:
    image = push_image(harness, "stores", "/var/lib/db", "/tmp/work", "/var/log/db", "/run")
    refusal = await expect_refusal(harness, project + service_manifest("db", image))
    assert refusal.count("the image stores data") == 1
    disposal = re.search(r"disposable_paths = \[.*?\]", refusal)[0]
    for line in (find_volume_line(refusal), disposal, 'tmpfs = ["/var/lib"]'):
        assert not (
            await harness.admit(project + service_manifest("db", image, line))
        ).start.warnings


async def test_service_that_runs_with_an_uncovered_volume_is_refused_only_for_another(
    harness: AdmissionHarness,
) -> None:
    old, same, more = (
        push_image(harness, "cache-old", "/data"),
        push_image(harness, "cache-same", "/data"),
        push_image(harness, "cache-more", "/data", "/queue"),
    )
    await harness.deploy(service_manifest(image=old), allow_unsafe=("web",))
    assert not (await harness.deploy(service_manifest(image=same))).start.warnings
    assert not (await harness.restart("web", origin=DeployTrigger(kind="restart"))).start.warnings
    refusal = await expect_refusal(harness, service_manifest(image=more))
    assert ("/queue" in refusal, "/data" in refusal) == (True, False)


async def test_volume_that_leaves_the_images_directory_is_refused_with_one_advice(
    harness: AdmissionHarness,
) -> None:
    image = push_image(harness, "moved", "/data")
    await harness.deploy(service_manifest(image=image, extra=volume("data")))
    moved = service_manifest(image=image, extra=volume("data", "/date"))
    assert "stores data in /data" in await expect_refusal(harness, moved)
    assert (await expect_refusal(harness, service_manifest(image=image))).count('volume "') == 1


@pytest.mark.parametrize(
    ("name", "extra", "directory"),
    [
        ("redis", "", "/data"),
        ("valkey/valkey", 'command = ["valkey-server", "--appendonly", "yes"]', "/data"),
        ("redis", volume("dumps", "/dumps"), "/data"),
        ("getmeili/meilisearch", "", "/meili_data"),
        ("louislam/uptime-kuma", "", "/app/data"),
        ("metabase/metabase", "", "/metabase.db"),
        ("redis", 'disposable_paths = ["/data"]', ""),
        ("redis", volume("queue", "/queue") + 'command = ["--dir", "/queue"]', ""),
        ("redis", volume("queue", "/queue") + 'file "/r.conf" { content = "dir /queue/" }', ""),
        ("getmeili/meilisearch", volume("index", "/meili_data/data.ms"), ""),
        ("metabase/metabase", 'env { MB_DB_HOST = "db" }', ""),
        ("acme/redis", "", ""),
        ("grafana", "", ""),
        ("caddy", "", ""),
    ],
)
async def test_known_image_without_a_declared_volume_is_refused_if_it_would_lose_data(
    harness: AdmissionHarness, name: str, extra: str, directory: str
) -> None:
    text = service_manifest("db", push_image(harness, name), extra)
    if directory:
        refusal = await expect_refusal(harness, text)
        assert f"stores data in {directory}," in refusal
        text = text.replace("port =", f"{find_volume_line(refusal)}\nport =")
    assert not (await harness.admit(text)).view.obstacles


async def test_client_and_running_service_of_a_known_image_are_not_refused(
    harness: AdmissionHarness,
) -> None:
    image = push_image(harness, "redis")
    client = service_manifest("tail", image, 'command = ["redis-cli", "monitor"]')
    await harness.deploy(client.replace("port = 80", ""))
    await harness.deploy(service_manifest(image=image), allow_unsafe=("web",))
    await harness.deploy(service_manifest(image=push_image(harness, "valkey/valkey")))


async def test_postgres_18_on_the_old_path_is_told_to_change_it_unless_pgdata_is_there(
    harness: AdmissionHarness,
) -> None:
    image = push_image(harness, "postgres-18", "/var/lib/postgresql")
    text = service_manifest("db", image, PG_DATA)
    refusal = await expect_refusal(harness, text)
    assert 'volume "' not in refusal
    assert "disposable" not in refusal
    await harness.admit(re.sub('path = ".*?"', re.search('path = ".*?"', refusal)[0], text))
    pgdata = 'env { PGDATA = "/var/lib/postgresql/data/pgdata" }'
    await harness.admit(service_manifest("db", image, PG_DATA + pgdata))

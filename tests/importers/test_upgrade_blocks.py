"""Imports write `upgrade { }` only for the third-party apps and databases that mill knows."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.importers.helpers import (
    generate,
    import_service,
    import_specs,
    import_todos,
    read_generated_manifest,
    run_import,
    stack,
)

DATABASE = "db: {image: 'postgres:17'}"
ADVICE = "add `upgrade { }`"


@pytest.mark.parametrize(
    "image",
    [
        "redis:7",
        "registry.example.org/redis:7",
        "docker.io/drupal:11",
        "docker.io/library/mysql:8.0",
        "gitea/gitea:1.25@sha256:" + "0" * 64,
        "docker.gitea.com/gitea:1",
        "mirror.example.org:5000/hub/grafana/grafana",
        "lscr.io/linuxserver/nextcloud",
        "vaultwarden/server",
        "ghcr.io/miniflux/miniflux",
    ],
)
def test_known_image_gets_the_block_and_no_watch(image: str) -> None:
    web = import_service(stack(f"web: {{image: '{image}', ports: ['80:80']}}"))
    assert web.upgrade is not None
    assert (web.watch_ms, web.watch_errors, web.standby) == (0, 0, True)
    assert web.upgrade_volume_names == tuple(volume.name for volume in web.volumes)


@pytest.mark.parametrize(
    "source",
    [
        "image: acme/shop",
        "image: ghcr.io/acme/redmine",
        "image: registry.example.org/server",
        "image: registry.example.org/wiki",
        "image: registry.example.org/drupal",
        "image: nginx",
        "build: ., image: grafana/grafana",
    ],
)
def test_other_image_keeps_its_watch_and_gets_no_block(source: str) -> None:
    text = stack(f"web: {{{source}, ports: ['80:80']}}")
    web = import_service(text)
    assert (web.upgrade, web.volumes, web.skips_watch) == (None, (), False)
    assert ADVICE not in run_import(text).text
    text = stack(f"web: {{{source}, volumes: ['data:/data']}}")
    assert import_service(text).upgrade is None
    assert ADVICE not in run_import(text).text


@pytest.mark.parametrize(
    ("settings", "others", "names"),
    [
        ("depends_on: [db, cache]", ["cache: {image: redis}"], ("db-data", "web-data")),
        ("environment: {DB_HOST: db}", ["other: {image: mysql}"], ("db-data", "web-data")),
        (
            "depends_on: [pool]",
            ["pool: {image: edoburu/pgbouncer, depends_on: [db]}"],
            ("db-data", "web-data"),
        ),
        ("restart: always", ["ui: {image: adminer, depends_on: [db]}"], ("db-data", "web-data")),
        ("restart: always", ["shop: {image: acme/shop}"], ("web-data",)),
        ("depends_on: [db], volumes: ['tmp:/cache']", [], ("db-data", "web-data")),
    ],
)
def test_app_lists_its_own_data_and_only_its_database(
    settings: str, others: list[str], names: tuple[str, ...]
) -> None:
    text = stack(f"web: {{image: drupal, {settings}}}", DATABASE, *others)
    assert import_service(text).upgrade_volume_names == names
    assert import_service(text, "db").upgrade_volume_names == ("db-data",)


@pytest.mark.parametrize(
    ("settings", "names"),
    [
        ("image: vaultwarden/server", ("web-data",)),
        ("image: grafana/grafana, depends_on: [db]", ("web-data",)),
        ("image: keycloak/keycloak, command: start-dev", ()),
        (
            "image: grafana/grafana, depends_on: [db, own], environment: {GF_DATABASE_HOST: own}",
            ("own-data",),
        ),
    ],
)
def test_app_does_not_list_the_database_of_the_team(settings: str, names: tuple[str, ...]) -> None:
    text = stack(f"web: {{{settings}}}", DATABASE, "own: {image: mysql}")
    assert import_service(text).upgrade_volume_names == names


def test_client_and_job_with_the_image_of_a_database_get_no_block() -> None:
    dump = "dump: {image: 'postgres:17', command: crond -f, volumes: ['dumps:/dumps']}"
    job = "migrate: {image: 'postgres:17', command: psql -f a.sql, restart: 'no'}"
    assert run_import(stack(DATABASE, dump, job)).text.count("upgrade {") == 1


@pytest.mark.parametrize(
    ("image", "mounts", "paths"),
    [
        ("redmine", [], ["/usr/src/redmine/files", "/usr/src/redmine/sqlite"]),
        (
            "redmine",
            ["files:/usr/src/redmine/files"],
            ["/usr/src/redmine/files", "/usr/src/redmine/sqlite"],
        ),
        ("drupal", [], ["/var/www/html/sites"]),
        (
            "drupal",
            ["/var/www/html/sites", "/var/www/html/themes"],
            ["/var/www/html/sites", "/var/www/html/themes"],
        ),
        ("drupal", ["sites:/opt/drupal/web/sites"], ["/opt/drupal/web/sites"]),
        ("drupal", ["all:/opt/drupal"], ["/opt/drupal"]),
        ("wordpress", ["./php.ini:/var/www/html/php.ini"], ["/var/www/html"]),
        ("wordpress", ["content:/var/www/html/wp-content"], ["/var/www/html/wp-content"]),
        ("gitea/gitea:1-rootless", [], ["/etc/gitea", "/var/lib/gitea"]),
        ("docker.gitea.com/gitea:1-rootless", ["/etc/gitea"], ["/etc/gitea", "/var/lib/gitea"]),
        ("gitlab/gitlab-ce", [], ["/etc/gitlab", "/var/opt/gitlab"]),
        ("mediawiki", [], ["/var/www/data", "/var/www/html/images"]),
    ],
)
def test_known_app_keeps_its_files_on_persistent_volumes(
    image: str, mounts: list[str], paths: list[str]
) -> None:
    text = stack(f"web: {{image: '{image}', volumes: {mounts}}}")
    volumes = import_service(text, files={"php.ini": "a = 1\n"}).volumes
    assert sorted(volume.path for volume in volumes) == paths
    assert all(volume.backup for volume in volumes)


def test_known_app_without_a_place_for_its_data_gets_a_todo() -> None:
    assert "neither a volume nor" in import_todos(stack("web: {image: miniflux/miniflux}"))
    for text in (
        stack("web: {image: metabase/metabase, environment: {MB_DB_HOST: db}}", DATABASE),
        stack("web: {image: metabase/metabase, environment: {MB_DB_HOST: db.example.org}}"),
    ):
        assert "neither a volume nor" not in import_todos(text)


def test_kamal_marks_accessories_but_not_the_app() -> None:
    specs = import_specs(
        "service: shop\nimage: ghost\nservers: [a]\naccessories: {db: {image: 'mysql:8.4'}}\n"
    )
    assert {name: spec.upgrade is not None for name, spec in specs.items()} == {
        "shop": False,
        "shop-db": True,
    }


def test_mill_new_marks_its_databases_but_not_the_app(tmp_path: Path) -> None:
    generate(tmp_path / "a", {"requirements.txt": "psycopg\nrq\n"}, "--databases")
    services = read_generated_manifest(tmp_path / "a").services
    assert {spec.name: spec.upgrade_volume_names for spec in services if spec.upgrade} == {
        "a-postgres": ("a-postgres",),
        "a-redis": ("a-redis",),
    }

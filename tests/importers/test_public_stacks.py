"""Patterns of self-hosted applications that an import must preserve, or name in a TODO."""

from __future__ import annotations

import pytest

from tests.importers.helpers import (
    env_as_text,
    import_service,
    import_specs,
    import_todos,
    run_import,
)
from tests.importers.test_meaning import stack


@pytest.mark.parametrize(
    ("setting", "is_reported"),
    [
        ("URL_ADDPORT=true", True),
        ("APPEND_PORT_TO_LINKS=1", True),
        ("SHOP_PORT=8080", True),
        ("PUBLIC_PORT=3000", True),
        ("SITE_URL=http://shop.lan:8080/", True),
        ("URL_ADDPORT=false", False),
        ("USE_TRANSPORT=true", False),
        ("PORT=3000", False),
        ("SEARCH_URL=http://search:8080", False),
    ],
)
def test_setting_that_puts_a_port_into_public_urls_gets_todo(
    setting: str, is_reported: bool
) -> None:
    todos = import_todos(
        stack(
            f"web: {{image: shop, ports: ['8080:3000'], environment: ['{setting}']}}",
            "search: {image: search}",
        )
    )
    assert (f"{setting.partition('=')[0]} may put a port into public URLs" in todos) == is_reported


@pytest.mark.parametrize("host", ["db.shop_default", "db.backend", "shop-db-1", "shop_db_1"])
def test_host_name_that_docker_derives_is_rewritten(host: str) -> None:
    text = "name: shop\nnetworks: {back: {name: backend}}\n" + stack(
        "db: {image: 'postgres:17', networks: [default, back]}",
        f"web: {{image: shop, environment: {{DB_HOST: {host}, URL: 'pg://{host}/a'}}}}",
    )
    web = next(spec for name, spec in import_specs(text).items() if name.startswith("web"))
    assert env_as_text(web) == {"DB_HOST": "db", "URL": "pg://db/a"}


def test_anonymous_volume_is_persistent_or_has_todo_unless_it_is_scratch_space() -> None:
    text = stack("web: {image: shop, volumes: [/srv/Data, /srv/files, /app/node_modules]}")
    volumes = import_service(text).volumes
    assert [volume.path for volume in volumes if not volume.ephemeral] == ["/srv/Data"]
    assert "Compose kept /srv/files" in import_todos(text)
    assert "node_modules" not in import_todos(text)


def test_password_in_url_of_build_argument_is_not_written() -> None:
    text = stack("web: {build: {context: ., args: {DB: 'pg://app:hunter22@db/app'}}}")
    assert "hunter22" not in run_import(text).text
    assert "build argument DB could not be imported" in import_todos(text)


def test_missing_directory_of_init_scripts_gets_todo_and_no_volume() -> None:
    text = stack("db: {image: 'postgres:17', volumes: ['./init:/docker-entrypoint-initdb.d']}")
    assert all("initdb" not in volume.path for volume in import_service(text, "db").volumes)
    assert "could not read init" in import_todos(text)

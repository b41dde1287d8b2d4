"""`mill new` writes the rows of its table without a TODO, and anything else with one."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.importers.helpers import env_as_text, generate, read_generated_manifest, stack
from tests.proof.drivers.projects import CASES, generate_project

READS_PARTS = "process.env.DB_HOST, process.env.DB_PASSWORD"
SCHEMA = 'datasource db {\n  provider = "postgresql"\n}\n'


def npm(names: str, version: str = "1") -> dict[str, str]:
    return {"package.json": json.dumps({"dependencies": dict.fromkeys(names.split(), version)})}


def pip(names: str) -> dict[str, str]:
    return {"requirements.txt": names.replace(" ", "\n")}


@pytest.mark.parametrize("case", CASES)
def test_soak_has_an_app_that_gets_each_row_without_a_todo(case: str, tmp_path: Path) -> None:
    assert "a" in generate_project(*CASES[case], tmp_path / "a")


@pytest.mark.parametrize(
    ("files", "todo"),
    [
        (npm("mysql"), "Replace it with mysql2"),
        (npm("mysql mysql2"), "Replace it with mysql2"),
        (npm("typeorm mysql2"), "extra: { allowPublicKeyRetrieval: true }"),
        (npm("knex mariadb"), "not tested for knex with mariadb"),
        (npm("prisma") | {"schema.prisma": 'provider = "mysql"'}, "not tested for prisma"),
        (npm("prisma") | {"schema.prisma": 'provider = "mongodb"'}, "replica set"),
        (npm("mysql2") | {"index.js": READS_PARTS}, "option allowPublicKeyRetrieval=true"),
        (npm("mongodb") | {"index.js": READS_PARTS}, "option authSource=admin"),
        (npm("@mikro-orm/mysql"), "not tested for @mikro-orm/mysql"),
        (npm("@sequelize/postgres"), "@sequelize/postgres suggests a database"),
        (pip("tortoise-orm[asyncpg]"), "not tested for tortoise-orm with asyncpg"),
        (pip("beanie"), "not tested for beanie"),
        (pip("pymysql"), "Add cryptography"),
        (pip("sqlalchemy aiomysql"), "Add cryptography"),
        (pip("mariadb"), "not tested for mariadb"),
        (pip("django mysql-connector-python"), "for django with mysql-connector-python"),
    ],
)
def test_driver_that_may_not_log_in_gets_a_todo(
    files: dict[str, str], todo: str, tmp_path: Path
) -> None:
    assert todo in generate(tmp_path, files, "--databases")


def test_offered_service_names_the_obstacle_too(tmp_path: Path) -> None:
    generate(tmp_path, npm("mysql"))
    assert "With that service, the package mysql" in (tmp_path / "app.mill").read_text()


@pytest.mark.parametrize(
    "files",
    [
        pip("pymysql[rsa]"),
        pip("pymysql") | {"uv.lock": 'name = "cryptography"'},
        npm("mysql2") | {"index.js": f"{READS_PARTS}, allowPublicKeyRetrieval: true"},
        npm("mysql")
        | {
            "compose.yml": stack(
                "db: {image: mariadb, environment: [MARIADB_DATABASE=a, MARIADB_ROOT_PASSWORD=b]}"
            )
        },
    ],
)
def test_driver_that_can_log_in_gets_no_todo(files: dict[str, str], tmp_path: Path) -> None:
    output = generate(tmp_path, files, "--databases")
    assert not any(text in output for text in ("log in", "its driver", "not tested")), output


@pytest.mark.parametrize(
    ("files", "start", "end"),
    [
        ({"Gemfile": 'gem "sinatra"\ngem "mysql2"'}, "mysql://", ":3306/app"),
        ({"Gemfile": 'gem "rails"\ngem "mysql2"'} | npm("vite"), "mysql2://", ":3306/app"),
        ({"go.mod": "require github.com/go-sql-driver/mysql v1.8.0"}, "root:", ":3306)/app"),
    ],
)
def test_urls_of_ruby_and_go_get_no_option_of_node(
    files: dict[str, str], start: str, end: str, tmp_path: Path
) -> None:
    assert "not tested" not in generate(tmp_path / "a", files, "--databases")
    url = env_as_text(read_generated_manifest(tmp_path / "a").services[0])["DATABASE_URL"]
    assert url.startswith(start)
    assert url.endswith(end)


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        (npm("pg drizzle-kit"), "drizzle.config.ts is missing"),
        (npm("pg prisma"), "prisma/schema.prisma is missing"),
        (npm("prisma") | {"prisma/schema.prisma": SCHEMA}, "neither the schema nor"),
        (npm("pg prisma", "^8.0.1") | {"prisma.config.ts": ""}, "its command is known only"),
        (pip("psycopg") | {"alembic.ini": "script_location = db\n"}, "db has no env.py"),
        (pip("psycopg flask-migrate"), "migrations/env.py is missing"),
        (
            pip("psycopg alembic") | {"db/env.py": "from alembic import context"},
            "the project's root has no alembic.ini",
        ),
    ],
)
def test_migration_without_its_configuration_is_a_todo_and_no_task(
    files: dict[str, str], reason: str, tmp_path: Path
) -> None:
    output = generate(tmp_path, files, "--databases")
    assert f"TODO: no task migrates the database, because {reason}" in output
    assert not read_generated_manifest(tmp_path).tasks


@pytest.mark.parametrize(
    "files",
    [
        pip("asyncpg tortoise-orm aerich") | {"migrations/models/0_init.py": ""},
        npm("@mikro-orm/postgresql") | {"src/migrations/Migration1.ts": ""},
    ],
)
def test_migrations_of_an_unknown_tool_get_a_todo_unless_a_command_applies_them(
    files: dict[str, str], tmp_path: Path
) -> None:
    todo = "TODO: no command applies the migrations in"
    assert todo in generate(tmp_path / "without", files, "--databases")
    files = files | {"Procfile": "release: ./upgrade-schema"}
    assert todo not in generate(tmp_path / "with", files, "--databases")


def test_migration_on_an_untested_server_gets_a_todo(tmp_path: Path) -> None:
    files = npm("prisma @prisma/adapter-mariadb") | {
        "prisma.config.ts": "",
        "prisma/schema.prisma": SCHEMA.replace("postgresql", "mysql"),
        "prisma/migrations/1/migration.sql": "",
    }
    assert "migrate deploy` is not tested with MySQL" in generate(tmp_path, files, "--databases")
    assert read_generated_manifest(tmp_path).tasks

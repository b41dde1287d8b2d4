"""`mill new --databases --tls` connects every process to its databases, or says why it does not."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from reconciler.language.spec import Workload
from tests.importers.helpers import env_as_text, generate, read_generated_manifest, stack

READS_URL = 'URL = os.environ["DATABASE_URL"]\n'
LOGIN = "app:<a-postgres.password>@a-postgres:5432/app"


def python(requirements: str, code: str = READS_URL) -> dict[str, str]:
    return {"requirements.txt": requirements.replace(" ", "\n"), "app.py": code}


def generate_specs(tmp_path: Path, files: dict[str, str]) -> tuple[str, dict[str, Workload]]:
    output = generate(tmp_path / "a", files, "--databases", "--tls", "--force")
    manifest = read_generated_manifest(tmp_path / "a")
    return output, {spec.name: spec for spec in (*manifest.services, *manifest.tasks)}


@pytest.mark.parametrize("is_second_run", [False, True])
def test_every_process_is_connected_and_the_queue_has_no_backup(
    is_second_run: bool, tmp_path: Path
) -> None:
    files = python(
        "psycopg celery[redis]", READS_URL + "jobs = Celery()\njobs.conf.beat_schedule = {}"
    )
    files["alembic.ini"] = ""
    if is_second_run:
        assert re.search("--databases.*--tls", generate(tmp_path / "a", files))
        assert all(spec.build for spec in read_generated_manifest(tmp_path / "a").services)
    output, specs = generate_specs(tmp_path, files)
    for name in ("a", "a-worker", "a-beat", "a-release"):
        env = env_as_text(specs[name])
        assert env["DATABASE_URL"] == f"postgresql://{LOGIN}"
        assert env["CELERY_BROKER_URL"] == "redis://:<a-redis.password>@a-redis:6379/0"
        assert specs[name].depends_on == ("a-postgres", "a-redis")
    assert specs["a"].routes[0].tls
    assert specs["a-postgres"].volumes[0].backup
    assert specs["a-redis"].volumes[0].needs_backup
    assert "start empty" in output
    assert "mill certificates set" in output
    assert not re.search("TODO|secret set", output)


@pytest.mark.parametrize(
    ("files", "variable", "value", "text"),
    [
        (python("psycopg", ""), "DATABASE_URL", f"postgresql://{LOGIN}", "guessed: the app reads"),
        (python("psycopg", "getenv('SHOP', 'postgres:///a')"), "SHOP", f"postgresql://{LOGIN}", ""),
        (python("asyncpg sqlalchemy"), "DATABASE_URL", f"postgresql+asyncpg://{LOGIN}", ""),
        (python("rq"), "RQ_REDIS_URL", "redis://:<a-redis.password>@a-redis:6379/0", ""),
        (
            python("psycopg", "getenv('DB_HOST'), envsecret('DB_PASSWORD'), 'backends.sqlite3'"),
            "DB_PASSWORD",
            "<a-postgres.password>",
            "TODO: the app can also use SQLite",
        ),
        (python("redis", "os.getenv('REDIS_HOST')"), "REDIS_HOST", "a-redis", "reads no password"),
        (
            python("psycopg") | {".env": "DATABASE_URL=postgres://j.doe:a.b@127.0.0.1/x"},
            "DATABASE_URL",
            f"postgresql://{LOGIN}",
            "",
        ),
        (
            python("psycopg", "") | {"manage.py": "", "settings.py": "A = 'db.backends.sqlite3'"},
            "DATABASE_URL",
            f"postgresql://{LOGIN}",
            "Django does not read DATABASE_URL",
        ),
        (
            {
                "Gemfile": 'gem "rails"\ngem "pg"\ngem "solid_queue"\n',
                "config/database.yml": "production:\n  queue:\n    migrations_paths: q\n",
            },
            "QUEUE_DATABASE_URL",
            f"postgresql://{LOGIN}_queue",
            "",
        ),
    ],
)
def test_app_gets_the_variables_that_it_reads(
    files: dict[str, str], variable: str, value: str, text: str, tmp_path: Path
) -> None:
    output, specs = generate_specs(tmp_path, files)
    assert env_as_text(specs["a"])[variable] == value
    assert text in output


@pytest.mark.parametrize(
    "files",
    [
        python("psycopg pymysql"),
        python("psycopg aiosqlite"),
        python("psycopg supabase"),
        python("psycopg") | {"Dockerfile": "FROM python\nENV DB_HOST=db.example.net"},
        python("psycopg") | {".env": "DATABASE_URL=postgres://a:hunter2@db.example.net/a"},
        python("psycopg") | {".env.example": "DB_HOST=10.0.0.5"},
    ],
)
def test_external_or_competing_database_keeps_its_todo_and_is_not_migrated(
    files: dict[str, str], tmp_path: Path
) -> None:
    output, specs = generate_specs(tmp_path, files | {"alembic.ini": ""})
    assert list(specs) == ["a"]
    assert "TODO: --databases skipped PostgreSQL" in output
    assert "hunter2" not in output + (tmp_path / "a/app.mill").read_text()


def test_databases_of_a_compose_file_are_reused(tmp_path: Path) -> None:
    compose = stack(
        "db: {image: 'postgres:17', environment: {POSTGRES_USER: u, POSTGRES_PASSWORD: hunter2}}",
        "queue: {image: redis}",
        "admin: {image: wordpress, ports: ['8080:8080']}",
    )
    specs = generate_specs(tmp_path, python("psycopg rq") | {"compose.yml": compose})[1]
    assert specs.keys() == {"a", "admin", "db", "queue"}
    assert env_as_text(specs["a"]) == {
        "DATABASE_URL": "postgresql://u:<db.postgres-password>@db:5432/u",
        "REDIS_URL": "redis://queue:6379/0",
        "RQ_REDIS_URL": "redis://queue:6379/0",
    }
    assert specs["queue"].volumes[0].needs_backup
    assert not specs["admin"].routes


def test_app_needs_no_password_for_a_compose_database_that_has_none(tmp_path: Path) -> None:
    files = python("redis", "os.getenv('REDIS_HOST')")
    output, specs = generate_specs(
        tmp_path, files | {"compose.yml": stack("queue: {image: redis}")}
    )
    assert env_as_text(specs["a"])["REDIS_HOST"] == "queue"
    assert "reads no password" not in output


@pytest.mark.parametrize("options", [[], ["--tls"]])
def test_tls_option_changes_only_the_route_of_a_compose_service(
    options: list[str], tmp_path: Path
) -> None:
    compose = stack("web: {image: shop, ports: ['80:80'], environment: {MODE: live}}")
    generate(tmp_path, {"compose.yml": compose}, *options)
    (web,) = read_generated_manifest(tmp_path).services
    assert bool(web.routes[0].tls) == bool(options)
    assert env_as_text(web) == {"MODE": "live"}
    assert len(re.findall("tls += true", (tmp_path / "app.mill").read_text())) == len(options)


@pytest.mark.parametrize(
    ("tool", "scripts", "command"),
    [
        ("drizzle-kit", {"db:push": "x push", "db:migrate": "x migrate"}, "npm run db:migrate"),
        ("drizzle-kit", {"db:migrate": "drizzle-kit push"}, "drizzle-kit migrate"),
        ("prisma", {"migrate": "prisma migrate dev"}, "prisma migrate deploy"),
        ("knex", {"migrate:down": "x", "migrate:latest": "x"}, "npm run migrate:latest"),
    ],
)
def test_migration_needs_no_terminal(
    tool: str, scripts: dict[str, str], command: str, tmp_path: Path
) -> None:
    package = {"scripts": scripts, "dependencies": {"pg": "8", tool: "1"}}
    files = {"package.json": json.dumps(package), f"{tool.removesuffix('-kit')}.config.ts": "a"}
    specs = generate_specs(tmp_path, files)[1]
    assert specs["a-release"].command[-1].endswith(command)


@pytest.mark.parametrize(
    ("files", "todo"),
    [
        (python("rq", "import rq"), "worker: rq worker"),
        ({"Gemfile": 'gem "rails"\ngem "sidekiq"'}, "jobs: bundle exec sidekiq"),
        ({"Gemfile": 'gem "rails"\ngem "solid_queue"'}, "solid_queue:install"),
        ({"Gemfile": 'gem "rails"\ngem "solid_queue"', "bin/jobs": ""}, "no worker was found"),
        (
            {
                "Gemfile": 'gem "rails"\ngem "good_job"',
                "config/application.rb": "config.active_job.queue_adapter = :async",
            },
            "no worker was found",
        ),
    ],
)
def test_worker_that_could_not_start_is_a_todo(
    files: dict[str, str], todo: str, tmp_path: Path
) -> None:
    generate(tmp_path, files)
    assert len(read_generated_manifest(tmp_path).services) == 1
    assert todo in (tmp_path / "app.mill").read_text()


def test_migration_tool_that_the_own_image_omits_is_named(tmp_path: Path) -> None:
    package = {"dependencies": {"pg": "8"}, "devDependencies": {"drizzle-kit": "1"}}
    files = {"package.json": json.dumps(package), "Dockerfile": "FROM node\nRUN npm ci --omit=dev"}
    assert "Move drizzle-kit" in generate_specs(tmp_path, files | {"drizzle/1.sql": ""})[0]


def test_static_site_gets_no_advice_on_drivers(tmp_path: Path) -> None:
    assert "driver" not in generate_specs(tmp_path, {"index.html": ""})[0].partition("next:")[0]

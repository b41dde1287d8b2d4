"""The rules of `mill new` for all languages, each with the projects that it must leave alone."""

from __future__ import annotations

import pytest

from tests.importers.scaffold_rules import (
    DATABASES,
    FLASK,
    check_rule,
    dockerfile,
    gems,
    make_django_project,
    npm,
    pip,
    rule,
    web,
)

READS_URL = "os.getenv('DATABASE_URL')\n"
READS_OWN_URL = "os.getenv('DB_URL')\n"
SQLITE = "import sqlite3\nsqlite3.connect('a.db')\n"
POSTGRES = pip("psycopg") | DATABASES
REDIS = pip("redis") | DATABASES
DJANGO = make_django_project() | pip("psycopg")
QUEUE_DATABASE = {"config/database.yml": "production:\n  queue:\n    migrations_paths: q\n"}
COPIES_ALL = dockerfile("COPY . .")

CONNECTIONS = [
    rule(
        "reads the address of PostgreSQL",
        POSTGRES,
        pip("psycopg dj-database-url"),
        {"app.py": "env.db()"},
        {"app.py": "load('DB_URL')"},
    ),
    rule("reads the address of Redis", gems("redis") | DATABASES, gems("sidekiq")),
    rule(
        "DB_DSN =",
        POSTGRES | {"app.py": "class A(BaseSettings):\n    db_dsn: str"},
        {"app.py": "class A:\n    db_dsn: str"},
    ),
    rule(
        "CELERY_BROKER_URL",
        REDIS | pip("celery redis"),
        pip("redis"),
        pip("celery psycopg"),
        {"app.py": "'amqp://queue'"},
    ),
    rule(
        "\n RQ_REDIS_URL",
        REDIS | pip("rq"),
        pip("rq psycopg") | {".env": "REDIS_HOST=redis.example.net"},
        pip("redis"),
    ),
    rule(
        'SHOP = "postgres',
        POSTGRES | {"app.py": "getenv('SHOP', 'postgres:///a')"},
        {"app.py": "getenv('TEST_SHOP', 'postgres:///a')"},
        {"app.py": "getenv('SHOP', 'a')"},
    ),
    rule(
        "DB_USER =",
        POSTGRES | {"app.py": "getenv('DB_USER'), getenv('DB_HOST')"},
        {"app.py": "getenv('DB_USER'), load('DB_USER')"},
    ),
    rule(
        'DB_URL = "postgres',
        POSTGRES | {"app.py": "config['DB_URL'] = getenv('DB_URL')"},
        {"app.py": "config['DB_URL'] = a"},
    ),
    rule(
        'DB_URL = "postgres',
        POSTGRES | {"app.py": "config['DB_URL'] = a", ".env.example": "DB_URL="},
    ),
    rule(
        "DATABASE_URL =",
        POSTGRES | pip("psycopg alembic", READS_OWN_URL),
        pip("psycopg", READS_OWN_URL),
    ),
    rule("REDIS_URL =", REDIS | {"app.py": "getenv('REDIS_URI')"}),
    rule("trilogy://", gems("rails trilogy"), gems("rails mysql2")),
    rule(
        "postgresql+psycopg://",
        pip("psycopg asyncpg sqlalchemy"),
        {"app.py": "psycopg.connect()"},
        {"app.py": "create_async_engine()"},
    ),
    rule("redis://", pip("psycopg redis sqlalchemy")),
    rule("reads no password", POSTGRES | {"app.py": "getenv('DB_HOST')"}, {"app.py": READS_URL}),
    rule(
        "can also use SQLite",
        POSTGRES | {"app.py": SQLITE + "getenv('DB_HOST')"},
        {"app.py": SQLITE + READS_URL},
        {"app.py": ""},
        pip("redis", SQLITE),
    ),
    rule(
        "Django does not read",
        DJANGO | DATABASES,
        pip("redis"),
        make_django_project(f"URL = {READS_URL}"),
    ),
    rule(
        "DB_URI =",
        POSTGRES | {"db.py": "getenv('DB_URI')"},
        {"db.py": '"""\nExample: getenv("DB_URI")\n"""'},
        *(
            {"db.py": None, path: "getenv('DB_URI')"}
            for path in ("notes.md", "tests/db.py", "node_modules/a/db.js")
        ),
    ),
]
OFFERS = [
    rule("requirepass", REDIS, pip("psycopg")),
    rule(
        "QUEUE_DATABASE_URL",
        gems("rails pg") | QUEUE_DATABASE,
        gems("rails redis"),
        {"config/database.yml": "production:\n  queue:\n    replica: true\n"},
    ),
    rule("--databases skipped", POSTGRES | {"app.py": SQLITE}, {"--databases": None}),
    rule(
        "names an external",
        POSTGRES | {"app.py": "{'HOST': 'db.example.net'}"},
        {"requirements.txt": "redis"},
        {"app.py": "", "README.md": "postgres://db.example.net"},
    ),
    rule('\nservice "shop-redis"', REDIS | pip("psycopg pymysql redis")),
    rule("driver for MySQL", pip("pymysql"), pip("psycopg pymysql")),
    rule(
        "PostgreSQL",
        gems("rails pg"),
        gems("rails pg sqlite3") | {"config/database.yml": "production:\n  adapter: sqlite3\n"},
    ),
    rule("variable was not found", pip("psycopg", "getenv('DB_HOST')"), {"app.py": READS_URL}),
    rule("`env`, as REDIS_URL", pip("redis", "getenv('REDIS_URL')")),
    rule(
        "has more databases",
        gems("rails pg") | QUEUE_DATABASE,
        {"config/database.yml": None},
        {"config/database.yml": "production:\n  primary:\n    migrations_paths: p\n"},
    ),
    rule("Backups require", POSTGRES, {"--databases": None}),
    rule("Backups require", pip("", SQLITE), pip("")),
    rule('\n volume "', pip("psycopg", SQLITE), pip("psycopg", SQLITE + READS_URL)),
    rule('\n depends_on = ["shop-postgres"]', POSTGRES, {"--databases": None}),
    rule('# }\n# service "shop-postgres"', pip("psycopg")),
]
PROCESSES = [
    rule('\ntask "shop-release"', DJANGO),
    rule('task "shop-migrate"', DJANGO | dockerfile()),
    rule("singleton", FLASK | {"Procfile": "a: celery beat"}, {"Procfile": "release: celery beat"}),
    rule("may get no stop", dockerfile("CMD a | b"), dockerfile()),
    rule(
        "manage.py migrate --noinput",
        DJANGO,
        pip(""),
        {"Procfile": "release: ./prepare"},
        {"Procfile": "worker: ./migrate && a"},
        web("bin/web") | {"bin/web": "./migrate"},
    ),
    rule(
        '\ntask "shop-release"',
        DJANGO | {"Dockerfile": "# Generated by mill new.\nFROM a"},
        dockerfile(),
    ),
    rule(
        "nothing migrates",
        DJANGO | dockerfile() | {"bin/docker-entrypoint": "./migrate"},
        dockerfile('ENTRYPOINT ["start"]'),
        DATABASES,
    ),
    rule("nothing migrates", pip("psycopg", "import migrate") | {"alembic.ini": ""}),
    rule(
        "migrates the database when it starts",
        FLASK | {"Procfile": "web: ./migrate && a\nworker: b"},
        {"Procfile": "web: a\nworker: b"},
        {"Procfile": "web: ./migrate && a\nworker: b\nrelease: c"},
    ),
    rule(
        "the job queue needs",
        gems("rails good_job"),
        web("good_job & puma"),
        {"Procfile": "worker: a"},
    ),
    rule("broker is not connected", gems("rails sidekiq"), DATABASES, gems("sidekiq")),
    rule("shop-jobs may get no stop", FLASK | {"Procfile": "jobs: a | b"}, {"Procfile": "jobs: a"}),
    rule(
        "may get no stop",
        FLASK | web("a | b"),
        {"Procfile": "release: a | b"},
        {"Dockerfile": "FROM nginx\nCMD a | b"},
    ),
    rule(
        "may lose the stop signal",
        dockerfile("CMD serve"),
        dockerfile('CMD ["bash", "-c", "serve"]'),
        dockerfile('CMD ["serve", "-c", "a"]'),
        dockerfile('CMD ["sh", "start", "a"]'),
        dockerfile(),
    ),
    rule(
        "# A copy of the script",
        npm(jobs="node a") | dockerfile() | {"Procfile": "jobs: npm run jobs"},
        {"Dockerfile": None},
    ),
    rule("# A copy of the script", npm(start="node a > log"), npm(start="node a")),
    rule(
        '"exec serve"]',
        dockerfile() | web("serve"),
        dockerfile("CMD exec a"),
        FLASK | {"Dockerfile": None},
        {"Dockerfile": None, "index.html": ""},
    ),
    rule(
        "has no `sh`",
        {"Dockerfile": "FROM scratch\n", "Procfile": "jobs: a"},
        web("a"),
        dockerfile(),
    ),
    rule("watch =", pip("torch"), pip("torch", SQLITE)),
    rule("tls = true", FLASK | {"--tls": ""}, {"--tls": None}),
    rule(
        "`alembic upgrade head` migrates",
        pip("", SQLITE) | {"alembic.ini": ""} | DATABASES,
        {"--databases": None},
    ),
]
IMAGES = [
    rule(
        "admits secrets",
        COPIES_ALL | {".env": "A=b"},
        dockerfile("COPY a ."),
        {".env": "# empty"},
        {".gitignore": ".env"},
        {".env": None, ".env.sample": "A=b"},
        {"Dockerfile.dockerignore": ".env"},
    ),
    rule("admits secrets", COPIES_ALL | {".env.production": "A=b", ".gitignore": ".env*"}),
    rule(
        "overrides it",
        FLASK | {".env": "A=b", ".dockerignore": ""},
        COPIES_ALL,
        {"Dockerfile.dockerignore": ""},
    ),
    rule("Pass a token", COPIES_ALL | {".env": "A=b", ".npmrc": "_authToken=a"}, {".npmrc": None}),
    rule("Set KEY in `env`", FLASK | {".env.production": "KEY=a\nsecret=="}),
    rule(
        "CMD exec serve",
        {"Dockerfile": "FROM --platform=linux/amd64 debian AS base\nCMD serve\nFROM base"},
        {"Dockerfile": "FROM debian AS base\nCMD serve\nFROM debian"},
    ),
    rule("has no EXPOSE", dockerfile(), dockerfile("EXPOSE 80"), {"Dockerfile": "FROM nginx"}),
]


@pytest.mark.parametrize(
    ("text", "project", "exceptions"), CONNECTIONS + OFFERS + PROCESSES + IMAGES
)
def test_rule_applies_only_to_the_projects_that_need_it(text, project, exceptions):
    check_rule(text, project, exceptions)

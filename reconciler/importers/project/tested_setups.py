"""The connection URLs, workers and migrations that `mill new` writes without a TODO.

The soak's part `drivers` runs every row against each of its real servers, also after a restart of
the server. Commands that a project states itself, and the URLs for Ruby and Go, have no row.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

POSTGRES_URL = "postgresql://{user}:{password}@{host}:5432/{database}"
MYSQL_URL = "mysql://{user}:{password}@{host}:3306/{database}"
MONGODB_URL = "mongodb://{user}:{password}@{host}:27017/{database}?authSource=admin"
REDIS_URL = "redis://{user}:{password}@{host}:6379/{database}"
NODE_MYSQL_URL = f"{MYSQL_URL}?allowPublicKeyRetrieval=true"
"""After each start, MySQL's first login needs the server's public key. Fetching it trusts the
cluster's network.
"""
_SQL = ("PostgreSQL", "MySQL")


class Setup(NamedTuple):
    """A row of the table. `template` is a URL or a command, for an app with all of `packages`."""

    kind: Literal["connection", "worker", "migration"]
    language: str
    packages: tuple[str, ...]
    servers: tuple[str, ...]
    template: str


def _connect(language: str, server: str, url: str, *clients: str) -> list[Setup]:
    return [Setup("connection", language, tuple(c.split()), (server,), url) for c in clients]


def _connect_sqlalchemy(server: str, url: str, driver: str, dialect: str = "") -> list[Setup]:
    url = url.replace("://", f"+{dialect or driver}://")
    return _connect("python", server, url, f"sqlalchemy {driver}")


TESTED_SETUPS = (
    # The first connection that fits an app gives the URL. Asynchronous drivers are the last.
    *_connect_sqlalchemy("PostgreSQL", POSTGRES_URL, "psycopg"),
    *_connect_sqlalchemy("PostgreSQL", POSTGRES_URL, "psycopg2"),
    *_connect_sqlalchemy("PostgreSQL", POSTGRES_URL, "pg8000"),
    *_connect_sqlalchemy("PostgreSQL", POSTGRES_URL, "asyncpg"),
    *_connect("python", "PostgreSQL", POSTGRES_URL, "django psycopg", "django psycopg2"),
    *_connect("python", "PostgreSQL", POSTGRES_URL, "psycopg", "psycopg2", "pg8000", "asyncpg"),
    *_connect("node", "PostgreSQL", POSTGRES_URL, "pg", "pg-promise", "pg-boss", "postgres"),
    *_connect("node", "PostgreSQL", POSTGRES_URL, "sequelize pg", "knex pg", "typeorm pg"),
    *_connect("node", "PostgreSQL", POSTGRES_URL, "drizzle-orm pg", "drizzle-orm postgres"),
    *_connect("node", "PostgreSQL", POSTGRES_URL, "prisma"),
    *_connect_sqlalchemy("MySQL", MYSQL_URL, "pymysql"),
    *_connect("python", "MySQL", MYSQL_URL, "sqlalchemy mysqlclient"),
    *_connect_sqlalchemy("MySQL", MYSQL_URL, "mysql-connector-python", "mysqlconnector"),
    *_connect_sqlalchemy("MySQL", MYSQL_URL, "aiomysql"),
    *_connect("python", "MySQL", MYSQL_URL, "django mysqlclient", "django pymysql"),
    *_connect("python", "MySQL", MYSQL_URL, "mysqlclient", "pymysql", "aiomysql"),
    *_connect("python", "MySQL", MYSQL_URL, "mysql-connector-python"),
    *_connect("node", "MySQL", NODE_MYSQL_URL, "prisma @prisma/adapter-mariadb"),
    *_connect("node", "MySQL", NODE_MYSQL_URL, "mysql2", "sequelize mysql2", "knex mysql2"),
    *_connect("node", "MySQL", NODE_MYSQL_URL, "typeorm mysql2", "drizzle-orm mysql2"),
    *_connect(
        "node", "MySQL", NODE_MYSQL_URL.replace("mysql", "mariadb"), "mariadb", "sequelize mariadb"
    ),
    *_connect("python", "MongoDB", MONGODB_URL, "pymongo", "flask-pymongo", "motor", "mongoengine"),
    *_connect("node", "MongoDB", MONGODB_URL, "mongodb", "mongoose"),
    *_connect("python", "Redis", REDIS_URL, "redis", "django-redis", "rq", "django-rq"),
    *_connect("node", "Redis", REDIS_URL, "redis", "ioredis", "bull", "bullmq"),
    Setup("worker", "python", ("celery",), ("Redis",), "celery -A {app} worker"),
    Setup("worker", "python", ("celery", "beat"), ("Redis",), "celery -A {app} beat"),
    Setup(
        "worker",
        "python",
        ("rq",),
        ("Redis",),
        # The scheduler dies when Redis restarts, and does not start while an old worker has its
        # lock. Only the maintenance starts it again, which by default takes up to 14 minutes.
        'rq worker --url "$REDIS_URL" --maintenance-interval 40 --worker-ttl 60 '
        "--with-scheduler {queues}",
    ),
    Setup(
        "worker", "python", ("django-rq",), ("Redis",), "python manage.py rqworker --with-scheduler"
    ),
    Setup(
        "worker",
        "python",
        ("django-tasks-db",),
        _SQL,
        "python manage.py db_worker --queue-name '*'",
    ),
    Setup("worker", "ruby", ("sidekiq",), ("Redis",), "bundle exec sidekiq"),
    Setup("worker", "ruby", ("delayed_job_active_record",), _SQL, "bundle exec rake jobs:work"),
    Setup("migration", "python", ("django",), _SQL, "python manage.py migrate --noinput"),
    Setup("migration", "python", ("alembic",), _SQL, "alembic upgrade head"),
    Setup("migration", "python", ("flask-migrate",), _SQL, "flask db upgrade"),
    Setup(
        "migration", "node", ("prisma",), ("PostgreSQL",), "node_modules/.bin/prisma migrate deploy"
    ),
    Setup("migration", "node", ("drizzle-kit",), _SQL, "node_modules/.bin/drizzle-kit migrate"),
    Setup("migration", "ruby", ("rails",), _SQL, "bundle exec rails db:prepare"),
)


def find_setup(kind: str, *packages: str) -> Setup:
    """Return the row of a worker or a migration."""
    return next(row for row in TESTED_SETUPS if (row.kind, row.packages) == (kind, packages))

"""Find the database servers that a project connects to, and describe a service for each."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from reconciler.importers.compose.backups import BACKUP_RETENTION_COUNT, NIGHTLY_BACKUP_SCHEDULE
from reconciler.importers.manifest_writer import (
    ManifestOutputBlock,
    OutputValue,
    generated_secret_block,
    secret_placeholder,
)

_SQL_VARIABLE_PATTERN = r"(SQLALCHEMY_)?(DATABASE|DB|{})_(URL|URI|DSN|CONNECTION_STRING)"
_PLACEHOLDER = "PASSWORD"
"""Stands for the generated password in a server's `env` and `url`."""


class DatabaseServer(NamedTuple):
    """A kind of database server.

    `drivers` matches the client packages, and `variable` the names of variables for its URL.
    """

    name: str
    image: str
    port: int
    drivers: str
    variable: str
    url: str
    data_dir: str
    env: Mapping[str, str] = {}
    dump: str = ""
    driver_urls: Mapping[str, str] = {}
    """Replacements for `url` that some drivers need, by the end of the driver's name."""
    is_primary: bool = True
    """False if apps often run without it, so that its URL is not a required secret."""


DATABASE_SERVERS = (
    DatabaseServer(
        "PostgreSQL",
        "postgres:17",
        5432,
        r"pg|pg-promise|postgres(ql)?|psycopg2?(-binary)?|asyncpg|pg8000|@vercel/postgres"
        r"|.*/(lib/pq|jackc/pgx|driver/postgres)",
        _SQL_VARIABLE_PATTERN.format("POSTGRES|POSTGRESQL|PG"),
        "postgresql://app:PASSWORD@HOST:5432/app",
        "/var/lib/postgresql/data",
        {"POSTGRES_USER": "app", "POSTGRES_PASSWORD": _PLACEHOLDER},
        "postgres",
        # lib/pq requires TLS by default.
        {"/lib/pq": "postgresql://app:PASSWORD@HOST:5432/app?sslmode=disable"},
    ),
    DatabaseServer(
        "MySQL",
        "mysql:8.4",
        3306,
        r"mysql2?|mariadb|trilogy|mysqlclient|pymysql|aiomysql|mysql-connector-python|.*driver/mysql",
        _SQL_VARIABLE_PATTERN.format("MYSQL"),
        "mysql://root:PASSWORD@HOST:3306/app",
        "/var/lib/mysql",
        {"MYSQL_DATABASE": "app", "MYSQL_ROOT_PASSWORD": _PLACEHOLDER},
        "mysql",
        driver_urls={"driver/mysql": "root:PASSWORD@tcp(HOST:3306)/app"},
    ),
    DatabaseServer(
        "MongoDB",
        "mongo:8",
        27017,
        r"mongodb|mongoose|mongoid|(flask-)?pymongo|motor|mongoengine|.*/mongo-driver",
        _SQL_VARIABLE_PATTERN.format("MONGO|MONGODB"),
        "mongodb://app:PASSWORD@HOST:27017/app?authSource=admin",
        "/data/db",
        {"MONGO_INITDB_ROOT_USERNAME": "app", "MONGO_INITDB_ROOT_PASSWORD": _PLACEHOLDER},
        "mongodb",
    ),
    DatabaseServer(
        "Redis",
        "redis:8",
        6379,
        r"(io|django-)?redis|rq|bull(mq)?|sidekiq|resque|.*/(go-redis|redis|redigo)",
        r"(REDIS|CELERY_BROKER)_(URL|URI)",
        "redis://HOST:6379/0",
        "/data",
        is_primary=False,
    ),
)


def find_database_servers(dependencies: set[str]) -> list[DatabaseServer]:
    """Return the servers whose drivers are among a project's dependencies."""
    return [
        server._replace(url=_choose_url(server, dependencies))
        for server in DATABASE_SERVERS
        if any(re.fullmatch(server.drivers, name) for name in dependencies)
    ]


def _choose_url(server: DatabaseServer, dependencies: set[str]) -> str:
    for driver, url in server.driver_urls.items():
        if any(name.endswith(driver) for name in dependencies):
            return url
    return server.url


def describe_service(server: DatabaseServer, name: str) -> tuple[list[ManifestOutputBlock], str]:
    """Return the blocks that run a server as the service `name`, and the URL that reaches it."""
    password = secret_placeholder(f"{name}.password")
    backup = create_backup_block()
    if server.dump:
        backup.attributes["dump"] = server.dump
    volume = ManifestOutputBlock(
        "volume", name, {"path": server.data_dir, "size": "10Gi"}, [backup]
    )
    service = ManifestOutputBlock(
        "service", name, {"image": server.image, "port": server.port, "memory_max": "2G"}, [volume]
    )
    url = server.url.replace(_PLACEHOLDER, password).replace("HOST", name)
    if not server.env:
        return [service], url
    env: dict[str, OutputValue] = {
        key: value.replace(_PLACEHOLDER, password) for key, value in server.env.items()
    }
    service.blocks.insert(0, ManifestOutputBlock("env", attributes=env))
    return [generated_secret_block(f"{name}.password", 32), service], url


def create_backup_block() -> ManifestOutputBlock:
    return ManifestOutputBlock(
        "backup", attributes={"schedule": NIGHTLY_BACKUP_SCHEDULE, "keep": BACKUP_RETENTION_COUNT}
    )

"""Find the database servers that a project connects to, and describe a service for each."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from reconciler.importers.compose.upgrades import create_upgrade_block
from reconciler.importers.known_ports import DATABASE_STOP_TIMEOUT
from reconciler.importers.manifest_writer import (
    ManifestOutputBlock,
    OutputValue,
    generated_secret_block,
    secret_placeholder,
)
from reconciler.importers.project.tested_setups import (
    MONGODB_URL,
    MYSQL_URL,
    POSTGRES_URL,
    REDIS_URL,
)
from reconciler.language.known_images import KnownImage, lookup_image_defaults
from reconciler.language.spec import SecretRef, ServiceSpec

REDIS_QUEUES = frozenset(
    {"celery", "rq", "django-rq", "dramatiq", "huey", "arq", "sidekiq", "resque"}
    | {"bull", "bullmq", "bee-queue", "github.com/hibiken/asynq"}
)
DATABASE_QUEUES = frozenset(
    {"solid_queue", "good_job", "delayed_job_active_record", "que", "procrastinate", "django-q2"}
    | {"django-tasks", "django-tasks-db", "pg-boss", "graphile-worker", "agenda"}
    | {"github.com/riverqueue/river"}
)
"""Packages that keep jobs in the app's main database."""


class DatabaseLogin(NamedTuple):
    """The parts of a database's URL."""

    host: str
    user: str
    password: str
    database: str


class DatabaseServer(NamedTuple):
    """A kind of database server.

    `drivers` matches its client packages, `hosted` those of providers that host it, and `prefixes`
    the start of the variables that describe it. `url` and `env` are templates for a DatabaseLogin.
    """

    name: str
    image: str
    drivers: str
    hosted: str
    prefixes: str
    url: str
    env: Mapping[str, str]
    user: str = "app"
    database: str = "app"
    conventional_variable: str = "DATABASE_URL"
    driver_urls: Mapping[str, str] = {}
    """Replacements for `url` that some drivers need, by the end of the driver's name."""
    is_primary: bool = True
    """False if apps often run without it, so that its URL is not a required secret."""
    readiness_command: str = ""
    """A shell command that passes once the server accepts logins, even if a stored password has
    changed. It is empty if the server opens its port only then.
    """

    @property
    def known(self) -> KnownImage:
        return lookup_image_defaults(self.image)

    @property
    def short_name(self) -> str:
        """The name of the server's image, which is also the start of its URL schemes."""
        return self.image.partition(":")[0]


DATABASE_SERVERS = (
    DatabaseServer(
        "PostgreSQL",
        "postgres:17",
        r"pg|pg-promise|pg-boss|postgres(ql)?|psycopg2?(-binary)?|asyncpg|pg8000|@vercel/postgres"
        r"|.*/(lib/pq|jackc/pgx|driver/postgres)|@mikro-orm/postgresql",
        r"@vercel/postgres|@neondatabase/.*|@?supabase.*|.*cloud-sql.*",
        "DATABASE|DB|POSTGRES|POSTGRESQL|PG",
        POSTGRES_URL,
        {"POSTGRES_USER": "{user}", "POSTGRES_PASSWORD": "{password}"},
        # lib/pq requires TLS by default.
        driver_urls={"/lib/pq": f"{POSTGRES_URL}?sslmode=disable"},
        readiness_command="pg_isready -h 127.0.0.1 --username=$POSTGRES_USER",
    ),
    DatabaseServer(
        "MySQL",
        "mysql:8.4",
        r"mysql2?|mariadb|trilogy|mysqlclient|pymysql|aiomysql|mysql-connector-python|.*driver/mysql"
        r"|asyncmy|@mikro-orm/(mysql|mariadb)",
        r"@?planetscale.*|.*cloud-sql.*",
        "DATABASE|DB|MYSQL",
        MYSQL_URL,
        {"MYSQL_DATABASE": "{database}", "MYSQL_ROOT_PASSWORD": "{password}"},
        user="root",
        driver_urls={"driver/mysql": "{user}:{password}@tcp({host}:3306)/{database}"},
        readiness_command="mysqladmin ping -h 127.0.0.1 --connect-timeout=5",
    ),
    DatabaseServer(
        "MongoDB",
        "mongo:8",
        r"mongodb|mongoose|mongoid|(flask-)?pymongo|motor|mongoengine|.*/mongo-driver"
        r"|beanie|@mikro-orm/mongodb",
        r"mongodb-atlas.*",
        "DATABASE|DB|MONGO|MONGODB",
        MONGODB_URL,
        {"MONGO_INITDB_ROOT_USERNAME": "{user}", "MONGO_INITDB_ROOT_PASSWORD": "{password}"},
        conventional_variable="MONGODB_URI",
    ),
    DatabaseServer(
        "Redis",
        "redis:8",
        r"(io|django-)?redis|(django-|a)?rq|bull(mq)?|sidekiq|resque"
        r"|(?!@upstash/).*/(go-redis|redis|redigo)",  # Upstash's client speaks only HTTP
        r"@?upstash.redis|@vercel/kv",
        "REDIS",
        REDIS_URL,
        {"REDIS_PASSWORD": "{password}"},
        user="",
        database="0",
        conventional_variable="REDIS_URL",
        is_primary=False,
        readiness_command="REDISCLI_AUTH=$REDIS_PASSWORD redis-cli -e ping",
    ),
)
_REDIS_COMMAND = (
    "exec $(command -v docker-entrypoint.sh) redis-server --maxmemory 1200mb --appendonly yes "
    '--requirepass "$REDIS_PASSWORD"'
)
"""The image's entrypoint drops root. The append-only file keeps recent jobs through a crash.
Without `--maxmemory`, the kernel would kill a full Redis, again after each load of its data.
"""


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


def describe_service(
    server: DatabaseServer, name: str
) -> tuple[list[ManifestOutputBlock], DatabaseLogin]:
    """Return the blocks that run a server as the service `name`, and the login for it."""
    login = DatabaseLogin(
        name, server.user, secret_placeholder(f"{name}.password"), server.database
    )
    known = server.known
    backup = ManifestOutputBlock("backup", attributes={"dump": known.dump} if known.dump else {})
    env: dict[str, OutputValue] = {
        key: value.format_map(login._asdict()) for key, value in server.env.items()
    }
    service = ManifestOutputBlock(
        "service",
        name,
        {
            "image": server.image,
            "port": known.port,
            "memory_max": "2G",
            "stop_timeout": DATABASE_STOP_TIMEOUT,
        },
        [
            ManifestOutputBlock("env", attributes=env),
            _create_health_block(server),
            ManifestOutputBlock("volume", name, {"path": known.data_dir, "size": "10Gi"}, [backup]),
            create_upgrade_block(),
        ],
    )
    if server.name == "Redis":
        service.attributes["command"] = ("sh", "-c", _REDIS_COMMAND)
        service.add_comment("Keep --maxmemory at about 60 % of memory_max.", "command")
    elif server.name == "PostgreSQL":
        service.attributes["shm_size"] = "1Gi"  # a parallel VACUUM fails with the default
        service.attributes["command"] = ("postgres", "-c", "client_connection_check_interval=2s")
        service.add_comment(
            "End the statement of a client that is gone, so that a cancelled migration frees "
            "its locks.",
            "command",
        )
    elif server.name == "MongoDB":
        service.attributes["tmpfs"] = ("/data/configdb",)
        service.add_comment("Only a sharded cluster stores data here.", "tmpfs")
    return [generated_secret_block(f"{name}.password", 32), service], login


def _create_health_block(server: DatabaseServer) -> ManifestOutputBlock:
    """Return a check that waits for readiness once for each start, and then only needs the port.

    A lasting readiness check would unroute a busy server, and restart one that recovers from a
    crashed session. The timeout is long because even a shell starts slowly on a stalled disk.
    """
    health = ManifestOutputBlock("health")
    if server.readiness_command:
        health.attributes = {"startup": ("sh", "-c", server.readiness_command), "timeout": "5m"}
        health.add_comment(
            "Wait until it is ready. Then check only the port, so that a busy or recovering\n"
            "server is not restarted."
        )
    else:
        health.attributes["tcp"] = True
        health.add_comment(f"{server.name} opens its port only after its recovery.")
    health.attributes["deadline"] = "1h"
    return health


def read_login(server: DatabaseServer, service: ServiceSpec) -> DatabaseLogin | None:
    """Return the login of an imported server, or None if its variables do not show it."""
    env = {
        variable.key.replace("MARIADB_", "MYSQL_"): "".join(
            secret_placeholder(part.name)
            if isinstance(part, SecretRef)
            else getattr(part, "text", "")
            for part in variable.value
        )
        for variable in service.env
    }
    if any(key.endswith("_FILE") for key in env):
        return None
    match server.name:
        case "PostgreSQL":
            user = env.get("POSTGRES_USER", "postgres")
            password = env.get("POSTGRES_PASSWORD", "")
            database = env.get("POSTGRES_DB", user)
            is_known = bool(user and (password or "POSTGRES_HOST_AUTH_METHOD" in env))
        case "MySQL":
            user = env.get("MYSQL_USER", "root")
            password = env.get("MYSQL_ROOT_PASSWORD" if user == "root" else "MYSQL_PASSWORD", "")
            database = env.get("MYSQL_DATABASE", "")
            is_known = bool(user and password)
        case "MongoDB":
            user = env.get("MONGO_INITDB_ROOT_USERNAME", "")
            password = env.get("MONGO_INITDB_ROOT_PASSWORD", "")
            database = env.get("MONGO_INITDB_DATABASE", server.database)
            is_known = not any(key.startswith("MONGODB_") for key in env)
        case _:
            option = re.search(r"requirepass\W+(\w+)", " ".join(service.command or ()))
            user = ""
            password = env.get(option[1] if option else "REDIS_PASSWORD", "")
            database = server.database
            is_known = bool(password or not option) and not service.files
    return DatabaseLogin(service.name, user, password, database) if is_known and database else None

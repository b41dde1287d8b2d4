"""Choose the URL that an app's database driver accepts, and say if no test has run it."""

from __future__ import annotations

import re
from typing import NamedTuple

from reconciler.importers.project.databases import DatabaseServer
from reconciler.importers.project.directory import (
    list_gems,
    list_npm_dependencies,
    read_json_object,
)
from reconciler.importers.project.languages.python import read_requirements
from reconciler.importers.project.storage import StorageProject
from reconciler.importers.project.tested_setups import NODE_MYSQL_URL, TESTED_SETUPS, Setup

_PACKAGE_ALIASES = {
    "psycopg-binary": "psycopg",
    "psycopg2-binary": "psycopg2",
    "flask-sqlalchemy": "sqlalchemy",
    "sqlmodel": "sqlalchemy",
    "@prisma/client": "prisma",
}
_URL_PARSERS = {
    *("django", "sqlalchemy", "tortoise-orm"),
    *("prisma", "sequelize", "knex", "typeorm", "drizzle-orm"),
}
"""Libraries that stand between the URL and a SQL driver, so that only the pair counts as tested."""
_DIRECT_CONNECTION_RE = re.compile(r"\b(psycopg2?|asyncpg)\.(connect|create_pool)\(|django\.core")


class Connection(NamedTuple):
    """The template of a server's URL for an app, and the TODO that it needs, or ""."""

    url: str
    todo: str = ""


def choose_connection(project: StorageProject, server: DatabaseServer) -> Connection:
    """Return the URL of the first tested setup that fits the app, or a usual URL and a TODO."""
    drivers = {name for name in project.dependencies if re.fullmatch(server.drivers, name)}
    if "rails" in project.dependencies:
        scheme = "trilogy:" if "trilogy" in drivers else "mysql2:"
        return Connection(server.url.replace("mysql:", scheme))
    npm = list_npm_dependencies(read_json_object(project.directory, "package.json"))
    if drivers & {*list_gems(project.directory)} or any("/" in name for name in drivers - npm):
        return Connection(server.url)  # Ruby or Go
    code = "\n".join(project.sources.values())
    has_prisma = any(path.endswith(".prisma") for path in project.sources)
    language = "node" if drivers & npm or (has_prisma and server.is_primary and npm) else "python"
    names = npm if language == "node" else project.dependencies - npm
    packages = {_PACKAGE_ALIASES.get(name, name) for name in names}
    if has_prisma:
        packages.add("prisma")
    if _DIRECT_CONNECTION_RE.search(code):
        packages.discard("sqlalchemy")
    rows = [
        row
        for row in TESTED_SETUPS
        if (row.kind, row.language, row.servers) == ("connection", language, (server.name,))
        and packages.issuperset(row.packages)
    ]
    if "create_async_engine" in code:
        rows = [row for row in reversed(rows) if "sqlalchemy" in row.packages] + rows
    url = NODE_MYSQL_URL if (language, server.name) == ("node", "MySQL") else server.url
    todo = _describe_login_obstacle(project, server, language, packages)
    todo = todo or _describe_untested_client(server, packages, drivers, rows)
    return Connection(rows[0].template if rows else url, todo)


def _describe_login_obstacle(
    project: StorageProject, server: DatabaseServer, language: str, packages: set[str]
) -> str:
    """Return the TODO for a client that is known to fail with the generated server, or ""."""
    if server.name == "MongoDB" and "prisma" in packages:
        return "Prisma needs MongoDB to run as a replica set. Set one up, or use a hosted database."
    if server.name != "MySQL":
        return ""
    if language == "node" and "mysql" in packages:
        return "the package mysql cannot log in to MySQL 8. Replace it with mysql2."
    code = "\n".join(project.sources.values())
    if packages >= {"typeorm", "mysql2"} and "allowPublicKeyRetrieval" not in code:
        return (
            "TypeORM drops the URL's options, and so cannot log in after a start of MySQL. Add to "
            "its own: extra: { allowPublicKeyRetrieval: true }"
        )
    drivers = packages & {"pymysql", "aiomysql"}
    if drivers and not re.search(r"cryptography|\[rsa\]", read_requirements(project.directory)):
        return (
            f"{min(drivers)} may fail to log in after each start of MySQL. Add cryptography to the "
            "dependencies."
        )
    return ""


def _describe_untested_client(
    server: DatabaseServer, packages: set[str], drivers: set[str], rows: list[Setup]
) -> str:
    parsers = packages & _URL_PARSERS if server.name in ("PostgreSQL", "MySQL") else set()
    untested = parsers - {name for row in rows for name in row.packages}
    if rows and not untested:
        return ""
    names = " with ".join(dict.fromkeys((*sorted(untested), *sorted(drivers & packages))))
    return (
        f"the URL of {server.name} is not tested for {names or 'this driver'}. Check that "
        "the app connects, also after a restart of the database."
    )


def describe_lost_option(project: StorageProject, server: DatabaseServer) -> str:
    """Return the TODO for an app that reads a host and a password, but not the URL's option."""
    option = choose_connection(project, server).url.partition("?")[2]
    name = option.partition("=")[0]
    if not option or any(name in code for code in project.sources.values()):
        return ""
    return f"the app reads no URL of {server.name}. Give its driver the option {option}."

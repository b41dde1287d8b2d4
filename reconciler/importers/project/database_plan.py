"""Give an app a service for each of its database servers, or a TODO that offers one."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

import msgspec

from reconciler.importers.manifest_writer import ManifestOutputBlock, format_literal
from reconciler.importers.project.checklist import format_offer, format_step
from reconciler.importers.project.database_connections import (
    fill_variables,
    find_connection_variables,
    find_reason_against_service,
)
from reconciler.importers.project.database_drivers import (
    Connection,
    choose_connection,
    describe_lost_option,
)
from reconciler.importers.project.databases import (
    DatabaseLogin,
    DatabaseServer,
    describe_service,
    find_database_servers,
    read_login,
)
from reconciler.importers.project.languages.django import describe_unread_database
from reconciler.importers.project.sqlite_fallback import find_sqlite_fallback
from reconciler.importers.project.storage import (
    StorageProject,
    list_further_rails_databases,
    uses_sqlite,
)
from reconciler.language.spec import ServiceSpec

_UNKNOWN_CLIENT_RE = re.compile(r"(?!@types/|.*(test|memory)).*(postgres|mysql|mariadb|mongo).*")


class DatabasePlan(msgspec.Struct):
    """The database servers of an app, which `add_servers` fills in.

    `neighbours` are the manifest's other services. `may_connect` is the option `--databases`.
    `reserve_name` returns an unused name with a suffix, and `require_secret` the name of the secret
    that it gives to a variable.
    """

    project: StorageProject
    neighbours: list[ServiceSpec]
    may_connect: bool
    reserve_name: Callable[[str], str]
    require_secret: Callable[[str], str]
    blocks: list[ManifestOutputBlock] = []
    services: list[str] = []
    """The services that the app depends on."""
    ports: set[int] = set()
    """The port of each kind of server that got a service or a TODO."""
    env: dict[str, str] = {}
    assumptions: list[str] = []
    todos: list[str] = []
    has_server: bool = False
    """Whether the app's main database is on a server, and not in SQLite."""
    may_be_external: bool = False
    """Whether the user must supply the address of the main database."""

    def add_servers(self) -> None:
        """Connect the app to each server that it has a driver for, or add a TODO."""
        has_sqlite = uses_sqlite(self.project)
        is_rails_on_sqlite = has_sqlite and "rails" in self.project.dependencies
        servers = find_database_servers(self.project.dependencies)
        clients = sorted(filter(_UNKNOWN_CLIENT_RE.fullmatch, self.project.dependencies))
        if clients and not has_sqlite and not any(server.is_primary for server in servers):
            self.todos.append(
                f"{clients[0]} suggests a database, but is not a known driver. If the app needs "
                "one, add its service, and its address in `env`."
            )
        for server in servers:
            if not server.is_primary:
                self._add_server(server)
            elif not self.has_server and not is_rails_on_sqlite:
                self.has_server = self._add_server(server) or not has_sqlite

    def _add_server(self, server: DatabaseServer) -> bool:
        """Add a server or its TODO. Return True if the app has a variable for its address."""
        project = self.project
        self.ports.add(server.known.port)
        known = find_connection_variables(project, server)
        variable = next((key for key, template in known.items() if "@" in template), "")
        templates = dict(known)
        connection = choose_connection(project, server)
        if not server.is_primary or not variable or "alembic" in project.dependencies:
            # Generated workers and the lines of TODOs read this variable.
            templates[server.conventional_variable] = connection.url
        if server.name == "Redis" and "rq" in project.dependencies:
            templates["RQ_REDIS_URL"] = server.url  # `rq worker` reads only this variable
        name, blocks, login = self._find_service(server)
        env = fill_variables(project, server, templates, login) if login else {}
        reason = find_reason_against_service(project, server)
        if login is None:
            reason = f"the login of {name} is unknown"
        is_connected = self.may_connect and not reason
        if is_connected or not blocks:
            self.services.append(name)
        if is_connected:
            self.blocks += blocks
            self.env |= env
            self._check_connection(server, known)
            self._check_driver(server, connection, reads_only_parts=bool(known) and not variable)
            return True
        self.may_be_external |= server.is_primary
        need = self._require_url(server, variable)
        if self.may_connect:
            need = (
                f"--databases skipped {server.name}, because {reason}. {need[0].upper()}{need[1:]}"
            )
        if blocks:
            settings = format_step(
                f'Then add depends_on = ["{name}"] to the app\'s processes, and in their `env`',
                *(f"{key} = {format_literal(value)}" for key, value in env.items()),
            )
            offer = f"{format_offer(blocks)}\n{settings}"
            offer += f"\nWith that service, {connection.todo}" if connection.todo else ""
            self.todos.append(f"{need}, or add the service that app.mill shows.\n{offer}")
        else:
            self.todos.append(
                f"{need}. The service of this manifest is at {name}:{server.known.port}."
            )
        if variable:
            self._check_sqlite_fallback(server, known)
        return bool(variable)

    def _find_service(
        self, server: DatabaseServer
    ) -> tuple[str, list[ManifestOutputBlock], DatabaseLogin | None]:
        """Return the name of a server's service, its blocks unless it exists, and its login."""
        existing = [spec for spec in self.neighbours if spec.port == server.known.port]
        if existing:
            service = min(existing, key=lambda spec: "test" in spec.name)
            return service.name, [], read_login(server, service)
        name = self.reserve_name(server.short_name)
        blocks, login = describe_service(server, name)
        return name, blocks, login

    def _require_url(self, server: DatabaseServer, variable: str) -> str:
        """Return the start of the TODO for a server.

        A main database's URL becomes a required secret, so that the app cannot fall back to a
        SQLite file that a deploy would lose.
        """
        if not variable or not server.is_primary:
            return (
                f"the app has a driver for {server.name}. Give it the server's address in `env`"
                + (f", as {variable}" if variable else " (the name of the variable was not found)")
            )
        if names := list_further_rails_databases(self.project):
            variables = ", ".join(f"{name.upper()}_DATABASE_URL" for name in names)
            self.todos.append(f"config/database.yml has more databases. Set {variables} in `env`.")
        return (
            f"the app needs {server.name}{' in place of SQLite' * uses_sqlite(self.project)}. "
            f"Set the secret {self.require_secret(variable)} for {variable}"
        )

    def _check_driver(
        self, server: DatabaseServer, connection: Connection, *, reads_only_parts: bool
    ) -> None:
        """Say why the app's driver may fail to log in."""
        images = [spec.image for spec in self.neighbours if spec.port == server.known.port]
        if any(re.search(r"mariadb|mysql:5", image) for image in images):
            return  # their login method needs nothing of a driver
        if connection.todo:
            self.todos.append(connection.todo)
        elif reads_only_parts and (todo := describe_lost_option(self.project, server)):
            self.todos.append(todo)

    def _check_connection(self, server: DatabaseServer, known: Mapping[str, str]) -> None:
        """Say what is uncertain about a connection. The app reads the variables in `known`."""
        variable = server.conventional_variable
        if not known:
            self.assumptions.append(f"the app reads the address of {server.name} from {variable}")
        elif "@" in self.env.get(variable, "") and "{password}" not in "".join(known.values()):
            self.todos.append(f"the app reads no password for {server.name}. Use {variable}.")
        if variable == "DATABASE_URL" and (todo := describe_unread_database(self.project, known)):
            self.todos.append(todo)
        elif server.is_primary and uses_sqlite(self.project) and "@" not in "".join(known.values()):
            self.todos.append(
                f"the app can also use SQLite. If a variable selects {server.name}, set it in "
                "`env`, or each deploy loses the data."
            )
        else:
            self._check_sqlite_fallback(server, known)

    def _check_sqlite_fallback(self, server: DatabaseServer, known: Mapping[str, str]) -> None:
        if server.is_primary and (path := find_sqlite_fallback(self.project, known)):
            self.todos.append(
                f"{path} can still fall back to SQLite. Make it choose {server.name} with the "
                "variables in `env`, or each deploy loses the data."
            )

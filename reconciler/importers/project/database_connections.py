"""Find out how an app reaches its database, and whether that database is already elsewhere."""

from __future__ import annotations

import re
from collections.abc import Mapping

from reconciler.importers.project.database_drivers import choose_connection
from reconciler.importers.project.databases import (
    DatabaseLogin,
    DatabaseServer,
    find_database_servers,
)
from reconciler.importers.project.directory import list_project_root, read_code
from reconciler.importers.project.settings import (
    VARIABLE_READ_PATTERN,
    is_django_project,
    list_quoted_variables,
)
from reconciler.importers.project.storage import (
    SQLITE_DRIVER_RE,
    StorageProject,
    list_further_rails_databases,
    uses_sqlite,
)

_URL_SUFFIXES = "URL|URI|DSN|CONNECTION_STRING"
_LOGIN_PART_BY_SUFFIX = {
    "HOST|HOSTNAME|SERVER": "{host}",
    "PORT": "{port}",
    "USER|USERNAME": "{user}",
    "PASS|PASSWORD": "{password}",
    "NAME|DB|DATABASE": "{database}",
}
_REMOTE_HOST_PATTERN = r"(?!127\.|0\.0\.0\.0|host\.docker\.|[\w-]+\.localhost)[\w-]+\.[\w.-]+"


def find_connection_variables(project: StorageProject, server: DatabaseServer) -> dict[str, str]:
    """Return the variables that the app reads for a server, each with the template of its value."""
    code = "\n".join(
        (*project.sources.values(), read_code(project.directory, "config/database.yml"))
    )
    names = [
        *project.variables,
        *re.findall(VARIABLE_READ_PATTERN, code),
        *re.findall(r"\$\{?(\w+)", read_code(project.directory, "Procfile")),
    ]
    if project.dependencies & {"rails", "dj-database-url"} or re.search(
        r"\benv\.db(_url)?\(|dj_database_url", code
    ):
        names.append("DATABASE_URL")
    if "BaseSettings" in code:  # Pydantic reads a variable for each field
        names += map(str.upper, re.findall(r"(?m)^    (\w+): ", code))
    if "sidekiq" in project.dependencies:
        names.append("REDIS_URL")
    url_pattern = rf"(SQLALCHEMY_)?({server.prefixes})_({_URL_SUFFIXES})"
    examples = " ".join(row.example for row in project.variables.values())
    if server.name == "Redis" and not re.search(r"(amqps?|sqs)://", code + examples):
        url_pattern += "|(CELERY_)?BROKER_UR[LI]|CELERY_RESULT_BACKEND"
        if "celery" in project.dependencies:
            names.append("CELERY_BROKER_URL")  # Celery reads it without the app's help
    url = choose_connection(project, server).url
    variables = {name: url for name in names if re.fullmatch(url_pattern, name)}
    # A variable with any other name counts if its example or default is such a URL.
    defaults = re.findall(
        rf"""{VARIABLE_READ_PATTERN}["'\])]* *(?:,|\|\||\?\?|or) *["'](\S+)""", code
    )
    for name, value in (
        *((name, row.example) for name, row in project.variables.items()),
        *defaults,
    ):
        if re.match(rf"{server.short_name}[\w+]*://", value) and not re.search("TEST|SHADOW", name):
            variables[name] = url
    parts = {
        name: template
        for suffixes, template in _LOGIN_PART_BY_SUFFIX.items()
        for name in names
        if re.fullmatch(f"({server.prefixes})_?({suffixes})", name)
    }
    if "{host}" in parts.values():
        variables |= parts
    # A key that the code assigns to, as in Flask's `config`, is no variable.
    quoted = [
        name for name in list_quoted_variables(project.sources) if re.fullmatch(url_pattern, name)
    ]
    variables = variables or dict.fromkeys(quoted, url)
    return {
        name: template
        for name, template in variables.items()
        if name in project.variables
        or code.count(name) != 1
        or not re.search(rf"{name}.\] *=[^=]", code)
    }


def fill_variables(
    project: StorageProject,
    server: DatabaseServer,
    templates: Mapping[str, str],
    login: DatabaseLogin,
) -> dict[str, str]:
    """Return the variables that connect the app to a server."""
    parts = login._asdict() | {"port": server.known.port}
    env = {name: text.format_map(parts).replace("//:@", "//") for name, text in templates.items()}
    for name in list_further_rails_databases(project) if server.is_primary else ():
        database = {"database": f"{login.database}_{name}"}  # `db:prepare` creates it
        env[f"{name.upper()}_DATABASE_URL"] = choose_connection(project, server).url.format_map(
            parts | database
        )
    return env


def find_reason_against_service(project: StorageProject, server: DatabaseServer) -> str:
    """Return why a server in the manifest may be the wrong database for the app, or ""."""
    rivals = [
        other.name for other in find_database_servers(project.dependencies) if other.is_primary
    ]
    if uses_sqlite(project) and (
        any(map(SQLITE_DRIVER_RE.fullmatch, project.dependencies))
        or not (is_django_project(project.sources) or find_connection_variables(project, server))
    ):
        rivals.append("SQLite")
    if server.is_primary and len(rivals) > 1:
        return f"the app has drivers for {' and '.join(rivals)}"
    for name in sorted(project.dependencies):
        if re.fullmatch(server.hosted, name):
            return f"{name} suggests an external database"
    directory = project.directory
    paths = [name for name in list_project_root(directory) if re.search(r"\benv\b", name)]
    texts = {
        path: read_code(directory, path)
        for path in (*paths, "config/database.yml", "app.json", "Dockerfile")
    }
    scheme = server.short_name
    places = [
        rf"""\b{scheme}[\w+]*://([^\s"']*@|(?![^\s"']*@))""",
        rf"""(?m:^)(ENV )?({server.prefixes})_?HOST=["']?""",
    ]
    if server.is_primary:  # Django's settings and Rails' database.yml
        places += [r"""["']HOST["']: *["']""", r"(?m:^) +host: (?=[\w-]+\.[a-z0-9.-]+\n)"]
    for path, text in (texts | dict(project.sources)).items():
        if re.search(f"({'|'.join(places)}){_REMOTE_HOST_PATTERN}", text):
            return f"{path} names an external database"
    return ""

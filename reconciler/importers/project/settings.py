"""Find what a project needs from its environment: variables, its host name and a health check."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from reconciler.importers.project.directory import (
    ProjectDirectory,
    get_section,
    list_project_root,
    read_code,
    read_json_object,
)
from reconciler.language.env_lines import split_env_lines

_ENV_EXAMPLE_RE = re.compile(
    r"\.?env(\.\w+)?[.-](example|sample|template|dist)|(example|sample)\.env"
)
VARIABLE_READ_PATTERN = (
    r"(?:\b(?:(?:environ|ENV|env)(?:\.\w+)?|[gG]et[eE]nv|LookupEnv|config)"
    r"""[\[(]\s*["']|\benv\.)([A-Z][A-Z0-9_]+)\b"""
)
"""A read of an environment variable in Python, Ruby, JavaScript or Go. The group is its name."""
_REQUIRED_READ_RE = re.compile(
    r"""(?:\benviron\[|\bENV\.fetch\(|(?<![.\w])(?:env|config)\()["']([A-Z][A-Z0-9_]+)["'][\])]"""
    r"(?!\s*(?:\{|do\b|=[^=]))"
)
"""A read without a default, which raises an error if the variable is unset."""
_PROVIDED_VARIABLES = ("PORT", "NODE_ENV", "RAILS_ENV", "PATH", "HOME")
_ROOT_ROUTE_RE = re.compile(
    r"""(?m)(?:\bapp\.(?:get|route)\(|\bHandle(?:Func)?\(|^get[ (])\s*"""
    r"""["'](?:GET )?/(?:\{\$\})?["']"""
    r"|^\s*root\s+(?:to:|['\"])"
)
_PAGE_FRAMEWORKS = frozenset({"next", "nuxt", "astro", "@sveltejs/kit", "streamlit"})
_FIXED_PORT_RE = re.compile(
    r"""(?:ListenAndServe\(|\.(?:Run|Start|Listen)\(|\bAddr:\s*)"[\w.]*:(\d{2,5})"|"""
    r"""(?:\.listen\(\s*|\b(?:const|let|var) (?:port|PORT) = |\.run\(.*\bport=)(\d{2,5})\b"""
)
_LOOPBACK_RE = re.compile(
    r"""(?:\bListenAndServe\(|\.Run\(|\.listen\([\w.]+,\s*)["'](?:localhost|127\.0\.0\.1)\b"""
)


class DeclaredVariable(NamedTuple):
    """An environment variable that a project asks for, the file that does, and an example value."""

    file: str
    example: str = ""


def find_declared_variables(
    directory: ProjectDirectory, sources: Mapping[str, str]
) -> dict[str, DeclaredVariable]:
    """Return the variables in example files, app.json and `.env`, and those that code requires.

    Values from `.env` are left out, because they are real.
    """
    variables: dict[str, DeclaredVariable] = {}
    for file in (*filter(_ENV_EXAMPLE_RE.fullmatch, list_project_root(directory)), ".env"):
        for line in split_env_lines(read_code(directory, file)):
            if line.separator == "=" and re.fullmatch(r"[A-Za-z_]\w*", line.name):
                example = "" if file == ".env" else line.value
                variables.setdefault(line.name, DeclaredVariable(file, example))
    for name in get_section(read_json_object(directory, "app.json"), "env"):
        if re.fullmatch(r"[A-Za-z_]\w*", name):
            variables.setdefault(name, DeclaredVariable("app.json"))
    for path, code in sources.items():
        for name in _REQUIRED_READ_RE.findall(code):
            variables.setdefault(name, DeclaredVariable(path))
    return {name: row for name, row in variables.items() if name not in _PROVIDED_VARIABLES}


def list_read_variables(sources: Mapping[str, str]) -> list[str]:
    """Return the environment variables that the code reads, in order of appearance."""
    code = "\n".join(sources.values())
    return list(dict.fromkeys(re.findall(VARIABLE_READ_PATTERN, code)))


def list_quoted_variables(sources: Mapping[str, str]) -> list[str]:
    """Return the strings that look like names of variables, as in a table of options."""
    code = "\n".join(sources.values())
    return list(dict.fromkeys(re.findall(r"""["']([A-Z][A-Z0-9_]+)["',]""", code)))


def find_fixed_port(sources: Mapping[str, str]) -> int:
    """Return the port that the code listens on if it ignores $PORT, or else 0."""
    if "PORT" in list_read_variables(sources):
        return 0
    ports = {
        int(match[1] or match[2])
        for code in sources.values()
        for match in _FIXED_PORT_RE.finditer(code)
    }
    return ports.pop() if len(ports) == 1 and max(ports) < 65536 else 0


def find_loopback_listener(sources: Mapping[str, str]) -> str:
    """Return the file that listens only on localhost, which a route cannot reach, or ""."""
    return next((path for path, code in sources.items() if _LOOPBACK_RE.search(code)), "")


def has_root_route(sources: Mapping[str, str], dependencies: set[str]) -> bool:
    """Return True if the app evidently serves `/`. Many APIs respond to it with 404."""
    return bool(dependencies & _PAGE_FRAMEWORKS) or any(
        _ROOT_ROUTE_RE.search(code) for code in sources.values()
    )


class DjangoSettings(NamedTuple):
    """What Django's settings need in order to serve a host.

    `env` holds values to set, and `secret_key` names the variable for SECRET_KEY, if there is one.
    """

    env: dict[str, str]
    secret_key: str
    todos: list[str]


def find_django_settings(sources: Mapping[str, str]) -> dict[str, str]:
    """Return the code of Django's settings files by path."""
    if "manage.py" not in sources:
        return {}
    return {
        path: code
        for path, code in sources.items()
        if "settings" in path and path.endswith(".py") and re.search(r"(?m)^[A-Z_]+ *=", code)
    }


def _find_assignments(code: str, setting: str) -> list[tuple[str, str]]:
    """Return the indentation and the value of each assignment to a setting."""
    return re.findall(rf"(?m)^([ \t]*){setting}\s*=\s*((?:[^\n\[(]|\[[^\]]*\]|\([^)]*\))*)", code)


def _is_host_always_allowed(files: Mapping[str, str], host: str) -> bool:
    """Return True if every ALLOWED_HOSTS that may apply in production accepts a host."""
    values: list[str] = []
    for path in sorted(files, key=lambda path: "prod" in path):
        if re.search(r"(dev\w*|local|test\w*)\.py$", path) and len(files) > 1:
            continue
        for indent, value in _find_assignments(files[path], "ALLOWED_HOSTS"):
            values = [*values, value] if indent else [value]
    return bool(values) and all(
        re.search(VARIABLE_READ_PATTERN, value)
        or any(
            pattern in ("*", host, f".{host}") or (pattern[0] == "." and host.endswith(pattern))
            for pattern in re.findall(r"""["']([\w.*-]+)["']""", value)
        )
        for value in values
    )


def inspect_django_settings(sources: Mapping[str, str], host: str) -> DjangoSettings:
    """Work out how to give a Django app its host and secret key, and what is left to the user."""
    if "manage.py" not in sources:
        return DjangoSettings({}, "", [])
    files = find_django_settings(sources)
    code, location = "\n".join(files.values()), " or ".join(files) or "the settings"
    env: dict[str, str] = {}
    todos = []

    def read_assignments(setting: str) -> str:
        return "\n".join(value for _, value in _find_assignments(code, setting))

    def find_variable(setting: str) -> str:
        return next(iter(re.findall(VARIABLE_READ_PATTERN, read_assignments(setting))), "")

    if variable := find_variable("ALLOWED_HOSTS"):
        env[variable] = host
    if not _is_host_always_allowed(files, host):
        todos.append(f'add "{host}" to ALLOWED_HOSTS in {location}, or Django responds with 400.')
    if variable := find_variable("CSRF_TRUSTED_ORIGINS"):
        env[variable] = f"https://{host}"
    if re.search(r"""True|["']1["']""", read_assignments("DEBUG").partition("==")[0]):
        todos.append(f"DEBUG is on in {location}, so error pages show the code. Turn it off.")
    module = re.search(
        r"""SETTINGS_MODULE["'],\s*["']([\w.]+\.(?:dev\w*|local))["']""", sources["manage.py"]
    )
    if module:
        todos.append(f"manage.py uses {module[1]}. Set DJANGO_SETTINGS_MODULE for production.")
    return DjangoSettings(env, find_variable("SECRET_KEY"), todos)

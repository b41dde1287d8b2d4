"""Find what a project needs from its environment: variables, its host name and a health check."""

from __future__ import annotations

import posixpath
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

ENV_EXAMPLE_RE = re.compile(
    r"\.?env(\.\w+)?[.-](example|sample|template|dist)|(example|sample)\.env"
)
VARIABLE_READ_PATTERN = (
    r"(?:\b(?:(?:ENV|(?:get_)?env\w*)(?:\.\w+)?|[gG]et[eE]nv|LookupEnv|config)"
    r"""[\[(]\s*["']|\benv\.)([A-Z][A-Z0-9_]+)\b"""
)
"""A read of an environment variable in Python, Ruby, JavaScript or Go. The group is its name."""
_REQUIRED_READ_RE = re.compile(
    r"""(?:\benviron\[|\bENV\.fetch\(|(?<![.\w])(?:env|config)\()["']([A-Z][A-Z0-9_]+)["'][\])]"""
    r"(?!\s*(?:\{|do\b|=[^=]))"
)
"""A read without a default, which raises an error if the variable is unset."""
PROVIDED_VARIABLES = ("PORT", "NODE_ENV", "RAILS_ENV", "PATH", "HOME")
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
    for file in (*filter(ENV_EXAMPLE_RE.fullmatch, list_project_root(directory)), ".env"):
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
    return {name: row for name, row in variables.items() if name not in PROVIDED_VARIABLES}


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


def find_django_settings(sources: Mapping[str, str]) -> dict[str, str]:
    """Return the code of Django's settings files by path."""
    if "manage.py" not in sources:
        return {}
    default_path = f"{find_django_settings_module(sources).replace('.', '/')}.py"
    parent = posixpath.dirname(default_path) if "settings" not in default_path else None
    return {
        path: code
        for path, code in sources.items()
        if ("settings" in path or posixpath.dirname(path) == parent != "")
        and path.endswith(".py")
        and re.search(r"(?m)^[A-Z_]+ *=", code)
    }


def find_django_settings_module(sources: Mapping[str, str]) -> str:
    """Return the settings module that manage.py uses by default, or ""."""
    module = re.search(r"""SETTINGS_MODULE["'],\s*["']([\w.]+)""", sources["manage.py"])
    return module[1] if module else ""

"""List the Python packages that a generated image installs, without those for development."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

from reconciler.importers.project.directory import (
    ProjectDirectory,
    get_section,
    read_json_object,
    read_requirements_file,
)

_REQUIREMENT_RE = re.compile(r"\s*([\w.-]*)\s*(?:\[([^\]]*)\])?")
_FROM_GIT = "git+"
"""Stands for any package that is installed from a git repository."""


def list_installed_packages(directory: ProjectDirectory, dependency_file: str) -> set[str]:
    """Return the packages that the image installs from a file, also each as `NAME[EXTRA]`.

    The result contains `git+` if any package comes from git.
    """
    try:
        lines = list(_list_requirements(directory, dependency_file))
    except AttributeError, KeyError, TypeError:  # the installer will reject the file too
        return set()
    packages = set()
    for line in lines:
        name, extras = _parse_requirement(line)
        packages |= {name, *(f"{name}[{extra}]" for extra in extras)}
        if _FROM_GIT in line:
            packages.add(_FROM_GIT)
    return packages


def _parse_requirement(line: str) -> tuple[str, list[str]]:
    match = _REQUIREMENT_RE.match(line.lower().replace("_", "-"))
    assert match is not None
    return match[1], re.findall(r"[\w-]+", match[2] or "")


def _list_requirements(directory: ProjectDirectory, dependency_file: str) -> Iterator[str]:
    if dependency_file.endswith(".txt"):
        lines = read_requirements_file(directory, dependency_file).splitlines()
        yield from (line.partition(" #")[0] for line in lines)
        if any(re.fullmatch(r"\s*(-e\s*)?\.\S*\s*", line) for line in lines):
            yield from _list_requirements(directory, "pyproject.toml")
    elif dependency_file.startswith("Pipfile"):
        yield from _describe_table(_read_toml(directory, "Pipfile").get("packages", {}))
        lock = read_json_object(directory, "Pipfile.lock")
        yield from _describe_table(get_section(lock, "default"))
    elif dependency_file:
        pyproject = _read_toml(directory, "pyproject.toml")
        project = pyproject.get("project", {})
        tools = pyproject.get("tool", {})
        direct = [
            *project.get("dependencies", ()),
            *_describe_table(tools.get("poetry", {}).get("dependencies", {})),
        ]
        sources = tools.get("uv", {}).get("sources", {})
        for line in direct:
            yield line + f" {_FROM_GIT}" * ("git" in sources.get(_parse_requirement(line)[0], ()))
        locked = _read_toml(directory, dependency_file).get("package", ())
        yield from _list_locked([*direct, project.get("name", "")], locked)


def _list_locked(direct: list[str], locked: list[dict[str, Any]]) -> Iterator[str]:
    """Yield the packages in the lock file of uv or Poetry that the `direct` ones lead to."""
    by_name = {_parse_requirement(package["name"])[0]: package for package in locked}
    pending = list(direct)
    seen = set()
    while pending:
        line = pending.pop()
        name, extras = _parse_requirement(line)
        if line in seen or name not in by_name:
            continue
        seen.add(line)
        package = by_name[name]
        source = package.get("source", {})
        yield line + f" {_FROM_GIT}" * ("git" in source or source.get("type") == "git")
        pending += _describe_table(package.get("dependencies", {}))
        for extra in extras:
            pending += _describe_table(package.get("optional-dependencies", {}).get(extra, ()))
            pending += package.get("extras", {}).get(extra, ())


def _describe_table(table: Mapping[str, Any] | list[dict[str, Any]]) -> Iterator[str]:
    """Yield a requirement line for each package of a table or list that is not optional."""
    rows = table.items() if isinstance(table, Mapping) else ((row["name"], row) for row in table)
    for name, row in rows:
        options = row if isinstance(row, dict) else {}
        if not options.get("optional"):
            extras = ",".join(options.get("extras") or options.get("extra") or ())
            yield f"{name}[{extras}]" + f" {_FROM_GIT}" * ("git" in options)


def _read_toml(directory: ProjectDirectory, path: str) -> dict[str, Any]:
    try:
        return tomllib.loads(directory.read_text(path) or "")
    except tomllib.TOMLDecodeError, RecursionError:
        return {}

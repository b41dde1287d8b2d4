"""Read the source files and the declared dependencies of the project that `mill new` inspects."""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Iterator
from typing import Protocol

_MAX_SOURCE_FILES, _MAX_DIRECTORIES, _MAX_SOURCE_CHARS = 1_000, 2_000, 200_000
"""These keep `mill new` quick in a large repository. It reads the top levels first."""
SOURCE_SUFFIXES = (".py", ".rb", ".go", ".js", ".mjs", ".cjs", ".ts", ".mts", ".prisma")
_NON_APP_NAME_RE = re.compile(
    r"\..*|node_modules|vendor|venv|site-packages|dist|build|static|public|assets|docs?|examples?"
    r"|scripts?|e2e|_*tests?_*|specs?|tests?\.py|conftest\.py|test_.*|.*[._](test|spec|min)\.\w+"
)
_COMMENT_LINE_RE = re.compile(r"(?m)^[ \t]*(#|//).*$")
_TRIPLE_QUOTED_RE = re.compile(r'(?ms)(^[ \t]*)?"{3}.*?"{3}')


class ProjectDirectory(Protocol):
    """Read access to a project's files, by relative path."""

    def read_text(self, path: str) -> str | None:
        """Return a text file's content, or None."""
        ...

    def list_directory(self, path: str) -> tuple[str, ...] | None:
        """Return the names directly in a subdirectory ("" for the root), or None if it does not
        exist.
        """
        ...


def list_project_root(directory: ProjectDirectory) -> tuple[str, ...]:
    """Return the names at the top level of a project directory."""
    return directory.list_directory("") or ()


def read_code(directory: ProjectDirectory, path: str) -> str:
    """Return a file's text with comment lines and docstrings left blank, or "" if it is missing."""
    text = (directory.read_text(path) or "").replace("\r\n", "\n")
    if path.endswith(".py"):
        text = _TRIPLE_QUOTED_RE.sub(
            lambda match: match[0] if match[1] is None else "\n" * match[0].count("\n"), text
        )
    return _COMMENT_LINE_RE.sub("", text)


def walk_app_directories(directory: ProjectDirectory) -> Iterator[tuple[str, list[str]]]:
    """Yield each directory of the application and its paths, without tests and third-party code."""
    pending = deque([""])
    for _ in range(_MAX_DIRECTORIES):
        if not pending:
            break
        parent = pending.popleft()
        names = directory.list_directory(parent) or ()
        if "pyvenv.cfg" not in names:
            paths = [
                f"{parent}/{n}".lstrip("/") for n in names if not _NON_APP_NAME_RE.fullmatch(n)
            ]
            pending.extend(path for path in paths if "." not in path)
            yield parent, paths


def read_sources(
    directory: ProjectDirectory, suffixes: tuple[str, ...] = SOURCE_SUFFIXES
) -> dict[str, str]:
    """Return the code of the application by path, without tests and third-party code."""
    sources: dict[str, str] = {}
    for _, paths in walk_app_directories(directory):
        for path in paths:
            if path.endswith(suffixes) and len(sources) < _MAX_SOURCE_FILES:
                sources[path] = read_code(directory, path)[:_MAX_SOURCE_CHARS]
    return sources


def read_json_object(directory: ProjectDirectory, path: str) -> dict[str, object]:
    """Return the object in a JSON file, or {} if there is none."""
    try:
        value = json.loads(directory.read_text(path) or "")
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def get_section(document: dict[str, object], name: str) -> dict[str, object]:
    """Return a member of a JSON object if that is an object too, or else {}."""
    section = document.get(name)
    return section if isinstance(section, dict) else {}


def list_npm_dependencies(package: dict[str, object]) -> set[str]:
    return {*get_section(package, "dependencies"), *get_section(package, "devDependencies")}


def list_gems(directory: ProjectDirectory) -> list[str]:
    return re.findall(r"""(?m)^\s*gem[\s(]+['"]([\w-]+)""", read_code(directory, "Gemfile"))


def list_dependencies(directory: ProjectDirectory) -> set[str]:
    """Return the names of the packages that the project asks for directly, in any language."""
    python_files = (
        "requirements.txt",
        "pyproject.toml",
        "Pipfile",
        *(f"requirements/{name}" for name in directory.list_directory("requirements") or ()),
    )
    python = "\n".join(read_code(directory, path) for path in python_files).lower()
    go_modules = re.findall(
        r"(?m)^(?:require)?\s+(\S+?)(?:/v\d+)?\s+v\S+\s*$", read_code(directory, "go.mod")
    )
    return {
        *(name.replace("_", "-") for name in re.findall(r"""(?m)(?:^|["'])([\w-]+)""", python)),
        *re.findall(r"\w\[[\w, ]*\b(redis)\b", python),  # an extra, as in celery[redis]
        *list_npm_dependencies(read_json_object(directory, "package.json")),
        *list_gems(directory),
        *go_modules,
    }

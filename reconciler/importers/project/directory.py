"""Read the source files and the declared dependencies of the project that `mill new` inspects."""

from __future__ import annotations

import json
import posixpath
import re
from collections import deque
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Protocol

_MAX_SOURCE_FILES, _MAX_DIRECTORIES, _MAX_SOURCE_CHARS = 1_000, 2_000, 200_000
"""These keep `mill new` quick in a large repository. It reads the settings first, and then the
top levels.
"""
_SETTINGS_PATH_RE = re.compile(
    r"(?i)settings|(^|/)(conf\w*|manage\.py|[aw]sgi\.py|celery\.py)(\b|$)"
)
_MAX_REQUIREMENTS_FILES = 20
_INCLUDE_RE = re.compile(r"""(?:-r|--requirement)[ =]*["']?([^"'#]*[^\s"'#])""")
ODD_SPACE_RE = re.compile(r"[^\S \t\n]|[\u200b-\u200d\u2060\ufeff]")
"""Spaces that come with text from a web page or a word processor."""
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

    def explain_unreadable_file(self, path: str) -> str:
        """Return the reason why `read_text` gives None for a listed name, as a clause."""
        ...


class NormalizedDirectory:
    """A project whose lines all end with LF, and that lacks the files named in `hidden`.

    Names with control characters are not listed, because no Dockerfile can hold them.
    """

    def __init__(self, directory: ProjectDirectory, hidden: Collection[str] = ()) -> None:
        self._directory = directory
        self._hidden = hidden

    def read_text(self, path: str) -> str | None:
        text = None if path in self._hidden else self._directory.read_text(path)
        return text and re.sub(r"\r\n?|[\x85\u2028\u2029]", "\n", text)

    def list_directory(self, path: str) -> tuple[str, ...] | None:
        names = self._directory.list_directory(path)
        return names and tuple(
            name
            for name in names
            if ODD_SPACE_RE.sub(" ", name).isprintable()
            and name.splitlines() == [name]
            and posixpath.join(path, name) not in self._hidden
        )

    def explain_unreadable_file(self, path: str) -> str:
        return self._directory.explain_unreadable_file(path)


class Subdirectory:
    """A directory of a project, as a project of its own."""

    def __init__(self, directory: ProjectDirectory, path: str) -> None:
        self._directory = directory
        self._path = path

    def read_text(self, path: str) -> str | None:
        return self._directory.read_text(posixpath.join(self._path, path))

    def list_directory(self, path: str) -> tuple[str, ...] | None:
        return self._directory.list_directory(posixpath.join(self._path, path).rstrip("/"))

    def explain_unreadable_file(self, path: str) -> str:
        return self._directory.explain_unreadable_file(posixpath.join(self._path, path))


def list_project_root(directory: ProjectDirectory) -> tuple[str, ...]:
    """Return the names at the top level of a project directory."""
    return directory.list_directory("") or ()


def read_code(directory: ProjectDirectory, path: str) -> str:
    """Return a file's text with comment lines and docstrings left blank, or "" if it is missing."""
    text = re.sub(r"\r\n?", "\n", directory.read_text(path) or "")
    if path.endswith(".py"):
        text = _TRIPLE_QUOTED_RE.sub(
            lambda match: match[0] if match[1] is None else "\n" * match[0].count("\n"), text
        )
    return _COMMENT_LINE_RE.sub("", text)


def remove_comments(path: str, code: str) -> str:
    """Remove the comments that `read_code` leaves: those after a statement, and in blocks."""
    comment = r"#.*" if path.endswith((".py", ".rb")) else r"(?<!\S)(?://.*|/\*(?s:.*?)(?:\*/|\Z))"
    return re.sub(rf"""((["'`])(?:\\.|[^\\\n])*?\2)|{comment}""", r"\1", code)


def walk_app_directories(directory: ProjectDirectory) -> Iterator[tuple[str, list[str]]]:
    """Yield each directory of the application and its paths, without tests and third-party code."""
    return islice(_walk(directory), _MAX_DIRECTORIES)


def _walk(directory: ProjectDirectory) -> Iterator[tuple[str, list[str]]]:
    pending = deque([""])
    while pending:
        parent = pending.popleft()
        names = directory.list_directory(parent)
        if names is None or "pyvenv.cfg" in names:
            continue
        paths = [f"{parent}/{n}".lstrip("/") for n in names if not _NON_APP_NAME_RE.fullmatch(n)]
        for path in paths:
            if "." in path:
                continue
            if _SETTINGS_PATH_RE.search(posixpath.basename(path)):
                pending.appendleft(path)
            else:
                pending.append(path)
        yield parent, paths


def _list_sources(directory: ProjectDirectory, suffixes: tuple[str, ...]) -> list[str]:
    paths = [path for _, paths in walk_app_directories(directory) for path in paths]
    # Express's generator puts the server in bin/www.
    return sorted(
        (path for path in paths if path.endswith(suffixes) or path == "bin/www"), key=_count_depth
    )


def _count_depth(path: str) -> int:
    return path.count("/")


def read_sources(
    directory: ProjectDirectory, suffixes: tuple[str, ...] = SOURCE_SUFFIXES
) -> dict[str, str]:
    """Return the code of the application by path, without tests and third-party code."""
    paths = _list_sources(directory, suffixes)
    by_priority = sorted(paths, key=lambda path: not _SETTINGS_PATH_RE.search(path))
    chosen = set(by_priority[:_MAX_SOURCE_FILES])
    return {
        path: read_code(directory, path)[:_MAX_SOURCE_CHARS] for path in paths if path in chosen
    }


def is_read_completely(directory: ProjectDirectory) -> bool:
    """Return False if the project has more files or directories than `read_sources` reads."""
    has_more_directories = any(islice(_walk(directory), _MAX_DIRECTORIES, None))
    source_count = len(_list_sources(directory, SOURCE_SUFFIXES))
    return not has_more_directories and source_count <= _MAX_SOURCE_FILES


def read_requirements_file(directory: ProjectDirectory, path: str) -> str:
    """Return the stripped lines of a requirements file, and of those that it includes."""
    paths = [path, *_list_includes(directory, path)][:_MAX_REQUIREMENTS_FILES]
    return "\n".join(line for name in paths for line in _read_stripped_lines(directory, name))


def list_unread_includes(directory: ProjectDirectory, path: str) -> list[str]:
    """Return the included files that `read_requirements_file` does not or cannot read."""
    return [
        name
        for number, name in enumerate(_list_includes(directory, path), 1)
        if number >= _MAX_REQUIREMENTS_FILES or directory.read_text(name) is None
    ]


def _list_includes(directory: ProjectDirectory, path: str) -> list[str]:
    """Return the paths and URLs that a requirements file includes, directly or not."""
    paths = [path]
    for current in islice(paths, _MAX_REQUIREMENTS_FILES):  # `paths` grows meanwhile
        for match in filter(None, map(_INCLUDE_RE.match, _read_stripped_lines(directory, current))):
            name = match[1]
            if "://" in name:
                name = re.sub(r"(?<=//)[^/]*@|\?.*", "", name)  # without credentials
            else:
                name = posixpath.normpath(posixpath.join(current, "..", name))
            if name not in paths:
                paths.append(name)
    return paths[1:]


def _read_stripped_lines(directory: ProjectDirectory, path: str) -> list[str]:
    return [ODD_SPACE_RE.sub(" ", line).strip() for line in read_code(directory, path).splitlines()]


def to_strict_json(path: str, text: str) -> str:
    """Blank out the comments and trailing commas that Dokku allows in app.json."""
    if path != "app.json":
        return text
    for pattern in (r"//.*|/\*(?s:.*?)(?:\*/|\Z)", r",(?=\s*[\]}])"):
        text = re.sub(
            rf'("(?:\\.|[^"\\\n])*"?)|{pattern}',
            lambda match: match[1] or re.sub(r".", " ", match[0]),
            text,
        )
    return text


def read_json_object(directory: ProjectDirectory, path: str) -> dict[str, object]:
    """Return the object in a JSON file, or {} if there is none."""
    try:
        value = json.loads(to_strict_json(path, directory.read_text(path) or ""))
    except ValueError, RecursionError:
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
    python = "\n".join(read_requirements_file(directory, path) for path in python_files).lower()
    go_modules = re.findall(
        r"(?m)^(?:require)?\s+(\S+?)(?:/v\d+)?\s+v\S+\s*$", read_code(directory, "go.mod")
    )
    return {
        *(name.replace("_", "-") for name in re.findall(r"""(?m)(?:^|["'])([\w-]+)""", python)),
        *re.findall(r"\w\[[\w, ]*\b(redis)\b", python),  # an extra, as in celery[redis]
        *re.findall(r"\w\[[\w, ]*(?:\b|_)(asyncpg|psycopg|aiomysql|asyncmy|pymysql)\b", python),
        *list_npm_dependencies(read_json_object(directory, "package.json")),
        *list_gems(directory),
        *go_modules,
    }

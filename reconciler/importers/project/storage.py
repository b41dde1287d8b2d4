"""Find the files that a project must keep, such as SQLite databases, and put them on volumes."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import msgspec

from reconciler.importers.project.directory import SOURCE_SUFFIXES, ProjectDirectory, read_code
from reconciler.importers.project.settings import (
    VARIABLE_READ_PATTERN,
    DeclaredVariable,
    find_django_settings,
)

DATA_DIR = "/data"
SQLITE_DRIVER_RE = re.compile(
    r"(.*[/@])?((adapter|better|db|go|node|sqlalchemy)-)*(aio)?(sqlite3?|libsql)(/client|-wasm)?"
)
_SQLITE_PACKAGE_RE = re.compile(r"(.*[/@-])?(?<!-to-)(aio)?(sqlite3?|libsql)(/client|-wasm)?")
"""Also the packages that are no driver, but may keep data in SQLite, such as a session store."""
_SQLITE_USE_RE = re.compile(
    r"""(?m)^\s*(import (\w+, *)*|from )sqlite3\b|["'](node|bun):sqlite["']|backends\.sqlite3"""
    r"""|["']sqlite(\+\w+)?:/"""
    r"""|provider\s*=\s*"sqlite"|/dialects/sqlite|Open\("sqlite|SqliteDatabase\("""
)
_SQLITE_URL_PATTERN = (
    r"(?P<scheme>sqlite3?(?:\+\w+)?:(?:///)?|file:)?"
    r"(?P<path>[\w./-]*\w\.(?:db|sqlite3?))(?P<query>\?[\w=&()%.-]*)?"
)
_SQLITE_LITERAL_RE = re.compile(rf"""["'`]{_SQLITE_URL_PATTERN}["'`]""")
_NOT_A_DATABASE_RE = re.compile(r"(?i)(\b|_)tests?(\b|_)|^django\.|\.(backends|dialects)\.")
_IMPORT_RE = re.compile(r"\b(import|from|require)\b")
_COMPUTED_PATH_RE = re.compile(r"(?i)(join|resolve|url|sprintf)\(|[/+%]\s*$")
_JOINED_PARTS_PATTERN = r"""((?:\s*[,/]\s*["'][\w./-]+["'])*)"""
_UPLOAD_PACKAGES = frozenset({"multer", "carrierwave", "shrine", "paperclip", "flask-uploads"})


class StorageProject(NamedTuple):
    """What is known about a project when its storage is planned.

    `workdir` is where the image has the project, or "" if that is unknown. `dockerfile` is the
    project's own, or "" if it is generated and can therefore take more steps. `production_code`
    is the part of `sources` that can be evidence against a TODO.
    """

    directory: ProjectDirectory
    sources: Mapping[str, str]
    dependencies: set[str]
    variables: Mapping[str, DeclaredVariable]
    workdir: str
    dockerfile: str
    production_code: Mapping[str, str]


class StoragePlan(msgspec.Struct):
    """The directories to mount as volumes, and how the app's files get there.

    `env` holds variables to set, and `steps` Dockerfile lines that link files into a volume.
    """

    mounts: list[str] = msgspec.field(default_factory=list)
    has_only_uploads: bool = False
    env: dict[str, str] = msgspec.field(default_factory=dict)
    steps: list[str] = msgspec.field(default_factory=list)
    assumptions: list[str] = msgspec.field(default_factory=list)
    todos: list[str] = msgspec.field(default_factory=list)

    def add_mount(self, path: str) -> None:
        if not is_in_any(path, self.mounts):
            self.mounts.append(path)


def is_in_any(path: str, directories: list[str]) -> bool:
    return any(f"{path}/".startswith(f"{directory}/") for directory in directories)


def is_sqlite_kept(project: StorageProject, env: Mapping[str, str], mounts: list[str]) -> bool:
    """Return True if the app's variables, or else its code, put its SQLite files in `mounts`."""
    urls = (re.fullmatch(_SQLITE_URL_PATTERN, value) for value in env.values())
    paths = [url["path"] for url in urls if url]
    if not paths and "rails" in project.dependencies:
        production = _production_section(_read_rails_database_settings(project))
        paths = [url["path"] for url in re.finditer(_SQLITE_URL_PATTERN, production)]
    paths = paths or [path for _, path in _find_sqlite_files(project)]
    files = [posixpath.normpath(posixpath.join(project.workdir, path)) for path in paths]
    return bool(files) and all(is_in_any(file, mounts) for file in files)


def uses_sqlite(project: StorageProject) -> bool:
    """Return True if the app can use SQLite in production."""
    if "rails" in project.dependencies and (settings := _read_rails_database_settings(project)):
        adapters = re.findall(r"adapter:\s*(\w+)", _production_section(settings) or settings)
        return "sqlite3" in (adapters or re.findall(r"adapter:\s*(\w+)", settings))
    return (
        any(_SQLITE_PACKAGE_RE.fullmatch(name) for name in project.dependencies)
        or any(_SQLITE_USE_RE.search(code) for code in project.sources.values())
        or any(row.example.startswith("sqlite") for row in project.variables.values())
    )


def plan_storage(project: StorageProject, *, keep_sqlite: bool) -> StoragePlan:
    """Put the app's uploads on volumes, and its SQLite databases if `keep_sqlite` is set."""
    plan = StoragePlan()
    if keep_sqlite and not _keep_sqlite(project, plan):
        plan.add_mount(DATA_DIR)
        plan.todos.append(
            "the app uses SQLite, but the place of its file is unknown, or cannot be a volume. "
            f"Make the app open it in {DATA_DIR}, or each deploy loses the database."
        )
    has_sqlite = bool(plan.mounts)
    uploads = []
    for path in _find_upload_directories(project):
        if mount := _find_mount(project, path):
            plan.add_mount(mount)
            uploads.append(mount)
        else:
            plan.todos.append("add a volume for the app's uploads, or each deploy loses them.")
    if packages := sorted(project.dependencies & _UPLOAD_PACKAGES):
        plan.todos.append(
            f"if {packages[0]} stores uploads on disk, add a volume, or each deploy loses them."
        )
    for line in re.findall(r"(?mi)^\s*VOLUME\s+(.+)", project.dockerfile):
        for path in re.findall(r"(?<![\w$}])/[\w./-]*\w", line):
            if path != project.workdir:
                plan.add_mount(path)
    if uploads and not has_sqlite and {*plan.mounts} <= {*uploads}:
        plan.has_only_uploads = not _may_keep_sqlite_in(project, uploads)
    return plan


def _may_keep_sqlite_in(project: StorageProject, mounts: list[str]) -> bool:
    """Return True if an app with a database server may have an SQLite file in `mounts` too, as
    Rails has for its queue and its cache.
    """
    if "rails" in project.dependencies:
        production = _production_section(_read_rails_database_settings(project))
        return uses_sqlite(project) or "sqlite" in production
    paths = [path for _, path in _find_sqlite_files(project)]
    paths += [url["path"] for _, url in _find_sqlite_variables(project)]
    return any(is_in_any(posixpath.join(project.workdir, path), mounts) for path in paths)


def _keep_sqlite(project: StorageProject, plan: StoragePlan) -> bool:
    """Plan a volume for each SQLite file. Return False if the place of any is unknown."""
    if "rails" in project.dependencies:
        return _keep_rails_sqlite(project, plan)
    redirected = set()
    for variable, url in _find_sqlite_variables(project):
        file = f"{DATA_DIR}/{posixpath.basename(url['path'])}"
        plan.env.setdefault(variable, f"{url['scheme'] or ''}{file}{url['query'] or ''}")
        plan.add_mount(DATA_DIR)
        redirected.add(posixpath.basename(file))
    files = {
        path: None
        for name, path in _find_sqlite_files(project)
        if name not in redirected and (path or not redirected)
    }
    kept = [bool(path) and _keep_file(project, plan, path) for path in files]
    return bool(kept or redirected) and all(kept)


def _keep_rails_sqlite(project: StorageProject, plan: StoragePlan) -> bool:
    production = _production_section(_read_rails_database_settings(project))
    files = re.findall(r"[\w./-]*\w\.(?:sqlite3?|db)\b", production)
    needs_link = not all(_find_mount(project, posixpath.dirname(file)) for file in files)
    if len(files) > 1 or (files and not needs_link):
        kept = [_keep_file(project, plan, file) for file in files]
        return all(kept)
    plan.env["DATABASE_URL"] = f"sqlite3:{DATA_DIR}/production.sqlite3"
    plan.add_mount(DATA_DIR)
    return "migrations_paths" not in production  # the variable sets only the primary database


def list_further_rails_databases(project: StorageProject) -> list[str]:
    """Return the names of a Rails app's databases other than `primary`, such as `queue`."""
    production = _production_section(_read_rails_database_settings(project))
    sections = re.findall(r"(?m)^  (\w+):.*((?:\n   .*)+)", production)
    return [name for name, body in sections if name != "primary" and "migrations_paths" in body]


def _read_rails_database_settings(project: StorageProject) -> str:
    """Return database.yml, or the file for SQLite that it includes."""
    settings = read_code(project.directory, "config/database.yml")
    return (
        settings
        if "production:" in settings
        else read_code(project.directory, "config/database.sqlite.yml") or settings
    )


def _production_section(settings: str) -> str:
    match = re.search(r"(?ms)^production:(.*?)(?=^\w|\Z)", settings)
    return match[1] if match else ""


def _find_sqlite_variables(project: StorageProject) -> Iterator[tuple[str, re.Match[str]]]:
    """Yield the variables whose example or default is a SQLite file, each with that value."""
    for name, variable in project.variables.items():
        url = re.fullmatch(_SQLITE_URL_PATTERN, variable.example)
        if url and not _NOT_A_DATABASE_RE.search(name):
            yield name, url
    with_default = re.compile(
        rf"""{VARIABLE_READ_PATTERN}["']?[\])]?\s*(?:,|\|\||\?\?|or)\s*(?:default=)?"""
        rf"""["']{_SQLITE_URL_PATTERN}["']"""
    )
    for code in project.sources.values():
        for url in with_default.finditer(code):
            if not _COMPUTED_PATH_RE.search(_line_before(code, url.start())):
                yield url[1], url


def _line_before(code: str, offset: int) -> str:
    """Return the text before `offset` on its line, or from the line above if there is none."""
    return code[max(0, offset - 200) : offset].rstrip().rpartition("\n")[2]


def _find_sqlite_files(project: StorageProject) -> Iterator[tuple[str, str]]:
    """Yield the name of each SQLite file in the code, and its path from the project's root.

    The path is "" if the code computes it in an unknown way.
    """
    for source, code in project.sources.items():
        for match in _SQLITE_LITERAL_RE.finditer(code):
            before = _line_before(code, match.start())
            path = match["path"]
            is_unused = path not in ("test.db", "./test.db") and _NOT_A_DATABASE_RE.search(path)
            if is_unused or _IMPORT_RE.match(before.strip()) or before.endswith("require("):
                continue
            if source.endswith(".prisma"):
                path = posixpath.join(posixpath.dirname(source), path)
            elif _COMPUTED_PATH_RE.search(before):
                path = _resolve_joined_path(source, code, before + match[0])
            elif match["scheme"] and "flask-sqlalchemy" in project.dependencies:
                requirements = read_code(project.directory, "requirements.txt")
                is_old = re.search(r"(?i)flask.sqlalchemy\s*(==\s*2|<\s*3)", requirements)
                path = "" if is_old else posixpath.join("instance", path)
            yield posixpath.basename(match["path"]), path and posixpath.normpath(path)


def _resolve_joined_path(source: str, code: str, expression: str) -> str:
    """Resolve a path such as `BASE_DIR / "db.sqlite3"` in the file `source`, or return ""."""
    match = re.search(rf"(\w+|process\.cwd\(\)){_JOINED_PARTS_PATTERN}[\s),]*$", expression)
    if not match or not match[2]:
        return ""
    levels = _count_levels_above_file(code, match[1])
    if match[1] == "process.cwd()":
        base = "."
    elif match[1] == "__dirname" and source.endswith("js"):
        base = posixpath.dirname(source)
    elif levels is not None:
        base = source + "/.." * levels
    else:
        return ""
    return posixpath.normpath(posixpath.join(base, *re.findall(r"""["'](.+?)["']""", match[2])))


def _count_levels_above_file(code: str, name: str) -> int | None:
    """Return how far above `__file__` a variable points, or None if that is unknown.

    It may be defined through others, as in Wagtail's `BASE_DIR = PROJECT_DIR.parent`.
    """
    definition = re.search(rf"(?m)^{re.escape(name)} *=(.*)", code)
    if definition is None or re.search(r"""["'\[]""", definition[1]):
        return None
    levels = len(re.findall(r"\.parent\b|dirname\(", definition[1]))
    if "__file__" in definition[1]:
        return levels
    other = re.search(r"\b[A-Z][A-Z_]+\b", definition[1])
    below = _count_levels_above_file(code[: definition.start()], other[0]) if other else None
    return None if below is None else below + levels


def _keep_file(project: StorageProject, plan: StoragePlan, path: str) -> bool:
    """Mount a file's directory, or else link the file into a volume. Return False if neither works.

    SQLite follows the link, and keeps its journal beside the real file.
    """
    file = posixpath.normpath(posixpath.join(project.workdir, path))
    target = f"{DATA_DIR}/{posixpath.basename(file)}"
    link = f"ln -s {target} {file}"
    if mount := _find_mount(project, posixpath.dirname(path)):
        plan.add_mount(mount)
    elif link in project.dockerfile:
        plan.add_mount(DATA_DIR)
    elif (
        project.dockerfile
        or shlex.quote(file) != file
        or any(f"ln -s {target} " in step for step in plan.steps)
    ):
        return False
    else:
        plan.add_mount(DATA_DIR)
        plan.steps += [
            "# Keep the database on the volume, which starts with what the image has there.",
            f"RUN mkdir -p {DATA_DIR} && if [ -f {file} ]; then mv {file} {target}; fi && {link}",
        ]
    plan.assumptions.append(f"the app keeps a SQLite database in {file}")
    return True


def _find_mount(project: StorageProject, path: str) -> str:
    """Return a directory's path in the image, or "" if a volume there would hide code.

    A volume gets the image's files only once, so later versions of them would never be deployed.
    """
    mount = posixpath.normpath(posixpath.join(project.workdir, path))
    if not mount.startswith("/") or f"{project.workdir}/".startswith(f"{mount.rstrip('/')}/"):
        return ""
    if not mount.startswith(f"{project.workdir}/"):
        return mount
    relative = posixpath.relpath(mount, project.workdir or "/")
    has_code = (
        (relative == "db" and "rails" in project.dependencies)  # later migrations go there
        or any(source.startswith(f"{relative}/") for source in project.sources)
        or any(
            name.endswith((*SOURCE_SUFFIXES, ".sql", ".html", ".json")) or name.startswith("migrat")
            for name in project.directory.list_directory(relative) or ()
        )
    )
    return "" if has_code else mount


def _find_upload_directories(project: StorageProject) -> Iterator[str]:
    """Yield where Django or Active Storage stores uploads, or "" for an unknown place."""
    for source, code in find_django_settings(project.sources).items():
        for value in re.findall(r"(?m)^MEDIA_ROOT *= *(.+)", code):
            literal = re.fullmatch(r"""["']([\w./-]+)["']\s*""", value)
            path = literal[1] if literal else _resolve_joined_path(source, code, value)
            if source in project.production_code or _find_mount(project, path):
                yield path
    production = read_code(project.directory, "config/environments/production.rb")
    has_attachments = any(
        re.search(r"\bhas_((one|many)_attached|rich_text)\b", code)
        for code in project.sources.values()
    )
    if has_attachments and re.search(r"active_storage\.service\s*=\s*:local\b", production):
        storage = read_code(project.directory, "config/storage.yml")
        root = re.search(r"""(?ms)^local:.*?root\.join\(["']([\w/-]+)["']\)""", storage)
        yield root[1] if root else "storage"

"""Choose the language that a project is built with. `languages/` has the facts of each."""

from __future__ import annotations

import re
from collections.abc import Iterator

import msgspec

from reconciler.errors import NotFound
from reconciler.importers.manifest_writer import TODO_PREFIX
from reconciler.importers.project.blind_spots import (
    detect_unsupported_language,
    find_dockerfiles,
    format_paths,
    list_blind_spots,
)
from reconciler.importers.project.checklist import Checklist
from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.directory import (
    SOURCE_SUFFIXES,
    ProjectDirectory,
    get_section,
    list_project_root,
    read_code,
    read_json_object,
    read_sources,
)
from reconciler.importers.project.existing_dockerfile import detect_app_from_dockerfile
from reconciler.importers.project.languages.django import check_django
from reconciler.importers.project.languages.go import check_go, detect_go
from reconciler.importers.project.languages.javascript import detect_nodejs
from reconciler.importers.project.languages.javascript_frameworks import check_javascript
from reconciler.importers.project.languages.python import detect_python
from reconciler.importers.project.languages.python_data_apps import check_data_app
from reconciler.importers.project.languages.python_frameworks import check_python
from reconciler.importers.project.languages.ruby import check_ruby, detect_ruby
from reconciler.importers.project.languages.static_sites import detect_static_site
from reconciler.importers.project.procfiles import read_procfile
from reconciler.importers.project.settings import find_loopback_listener
from reconciler.importers.project.storage import StorageProject

_LOOPBACK_SERVER_RE = re.compile(r"(?<![\w.])(uvicorn|hypercorn|daphne|runserver|flask run)(\s|$)")
"""Servers that listen only on 127.0.0.1 by default."""
_NODE_COMMAND_RE = re.compile(r"(exec )?(node|npm|npx|pnpm|yarn|bun) ")
_TASK_RUNNER_RE = re.compile(r"(?m)(?:^|[;&]|\bexec |-c |=\S* ) *((?:make|just|task) [^;&|\n]+)")


def detect_app(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect the application in a project directory, or return None.

    Raises NotFound if the app cannot run in a container as it is configured.
    """
    detectors = (
        (detect_app_from_dockerfile,)
        if detect_unsupported_language(directory)
        else (
            detect_app_from_dockerfile,
            detect_ruby,
            detect_go,
            detect_python,
            detect_nodejs,
            detect_static_site,
        )
    )
    candidates = filter(None, (detect(directory) for detect in detectors))
    app = next(candidates, None)
    if app is None:
        return None
    if app.dockerfile and (app.lacks_entry_point or _NODE_COMMAND_RE.match(app.command)):
        app = _prefer_app_with_entry_point(directory, app, candidates)
    notes = [*app.notes, *(TODO_PREFIX + todo for todo in list_blind_spots(directory, app))]
    if app.dockerfile and not app.is_static:
        notes += _list_start_todos(directory, app)
    return msgspec.structs.replace(app, notes=tuple(notes))


def _prefer_app_with_entry_point(
    directory: ProjectDirectory, app: DetectedApp, others: Iterator[DetectedApp]
) -> DetectedApp:
    """Return the app of another language, if the first language may only be there for a tool.

    Beside code in the first language, a static site is probably only that code's front end.
    """
    language = re.split(r"\W", app.description)[0]
    suffix = {"Python": ".py", "Ruby": ".rb"}.get(language)
    if suffix is None:
        return app
    try:
        other = next((other for other in others if not other.lacks_entry_point), None)
    except NotFound:
        return app
    has_code = bool(read_sources(directory, (suffix,)))
    if other is None or (has_code and other.is_static):
        return app
    note = f"the app needs no {language}"
    if has_code:
        note = f"{TODO_PREFIX}the image has no {language}. If the app needs it, add it."
    return msgspec.structs.replace(other, notes=(*other.notes, note))


def fill_checklist(
    project: StorageProject, app: DetectedApp, host: str, *, has_tls: bool
) -> Checklist:
    """Return what an app's frameworks need in production."""
    directory = project.directory
    scripts = get_section(read_json_object(directory, "package.json"), "scripts")
    start = [app.command or read_procfile(directory).get("web", "")]
    for word in re.findall(r"[\w.:/-]+", start[0]):
        path = word.removeprefix(app.workdir).lstrip("/")
        start.append(str(scripts.get(word, "")))
        if not path.endswith(SOURCE_SUFFIXES):
            start.append(read_code(directory, path))
    checklist = Checklist(project, "\n".join(start), host, has_tls)
    if not app.is_static:
        if runner := _TASK_RUNNER_RE.search(checklist.start):
            checklist.add_todo(
                f"`{runner[1].strip()}` was not read, and may start a development server. Start "
                "the server for production directly."
            )
        for check in (check_django, check_ruby, check_python, check_javascript, check_go):
            check(checklist)
        check_data_app(checklist, app.port)
        if source := find_loopback_listener(project.sources):
            checklist.add_todo(f"{source} listens only on localhost. Make it listen on 0.0.0.0.")
    if app.needs_init and project.dockerfile and "package.json" in list_project_root(directory):
        checklist.set_default("NODE_ENV", "production", "Otherwise, error pages show the code.")
    return checklist


def _list_start_todos(directory: ProjectDirectory, app: DetectedApp) -> Iterator[str]:
    """Yield the reasons why a generated Dockerfile may not give a server that can be reached."""
    processes = read_procfile(directory)
    if processes.keys() - {"release"} and "web" not in processes:
        yield (
            f"{TODO_PREFIX}the Procfile has no web process. If the app serves no HTTP, remove the "
            "service with the route."
        )
    web = processes.get("web", "")
    if _LOOPBACK_SERVER_RE.search(web) and not re.search(r"0\.0\.0\.0|::|\$\{?HOST", web):
        yield f"{TODO_PREFIX}make the web process in the Dockerfile listen on 0.0.0.0:$PORT."
    scripts = get_section(read_json_object(directory, "package.json"), "scripts")
    if "build" in scripts and not app.description.startswith("JavaScript"):
        yield (
            f"{TODO_PREFIX}the Dockerfile does not run the build script of package.json. If the "
            "app needs its output, add Node.js and that step."
        )


def describe_undetected_project(directory: ProjectDirectory) -> tuple[str, bool]:
    """Return why no app is detected in a directory, and whether it evidently holds one."""
    reason = "project type not recognized"
    if unsupported := detect_unsupported_language(directory):
        reason = f"{unsupported[0]} projects are not supported (found {unsupported[1]})"
    if dockerfiles := list(find_dockerfiles(directory)):
        reason += f"; only ./Dockerfile is read, and not {format_paths(dockerfiles)}"
    return reason, bool(unsupported)

"""Name each step that Heroku or Dokku takes from a repository, and `mill new` does not convert."""

from __future__ import annotations

import json
import posixpath
import re
import shlex
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from reconciler.importers.manifest_writer import format_literal
from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.directory import (
    ProjectDirectory,
    get_section,
    read_code,
    read_json_object,
    read_sources,
    to_strict_json,
)
from reconciler.importers.project.process_kinds import read_formation, read_quantities
from reconciler.importers.project.procfiles import (
    choose_shell,
    entrypoint_runs_arguments,
    read_procfile,
)

_LANGUAGE_BUILDPACK_RE = re.compile(
    r"(.*[/:])?heroku/(heroku-buildpack-)?(python|ruby|nodejs|go|php|java|gradle|scala|clojure"
    r"|dotnet)(\.git|\.tgz)?/?([#@].*)?"
)
_PORT_BY_DATABASE_ADDON = {"heroku-postgresql": 5432, "heroku-redis": 6379}
"""mill finds these databases by the app's drivers."""
_PLATFORM_VARIABLE_RE = re.compile(
    r"\$\{?(DYNO|DYNO_RAM|MEMORY_AVAILABLE|WEB_CONCURRENCY|WEB_MEMORY)\b(?!:?[-=]\w*\})"
)
"""A use, without a default, of a variable that a dyno or a buildpack sets."""
_BUILDPACK_PROGRAM_RE = re.compile(
    r"(?<![\w-])(jemalloc\.sh|heroku-php-\w+|bin/(start-(nginx|pgbouncer|stunnel)[\w-]*|boot"
    r"|qgtunnel))(?![\w.-])"
)

_TODO_BY_CODE_PATTERN = {
    r"""["']DYNO["']|\benv\.DYNO\b""": (
        "reads DYNO, which only Heroku and Dokku set. Without it, the app may use its settings for "
        'development, such as SQLite. Change that condition, or set DYNO = "1" in `env`.'
    ),
    r"\bssl_require *= *True\b|\bsslmode\W{1,4}require\b": (
        "demands SSL from PostgreSQL, as Heroku does. Remove that for a database in the cluster, "
        "whose traffic between nodes is encrypted already."
    ),
}

_FindDetails = Callable[[ProjectDirectory], list[str] | None]
"""Returns None if a project lacks a step, and otherwise the lines that its TODO shows."""


class _PlatformStep(NamedTuple):
    """A step, and mill's equivalent.

    `key` is its path in a JSON `file`, or "" for the whole file. `find` replaces the usual lookup.
    """

    file: str
    key: str
    advice: str
    find: _FindDetails | None = None


def _read_value(directory: ProjectDirectory, file: str, key: str) -> object:
    document = read_json_object(directory, file)
    *parents, last = key.split(".")
    for parent in parents:
        document = get_section(document, parent)
    return document.get(last)


def _list_names(directory: ProjectDirectory, key: str, member: str) -> list[str]:
    """Return the items of a list in app.json, each a string or an object with that `member`."""
    value = _read_value(directory, "app.json", key) or []
    items = value if isinstance(value, list) else [value]
    return [str(item.get(member) if isinstance(item, dict) else item) for item in items]


def _select_extra_buildpacks(names: list[str]) -> list[str] | None:
    """Return the buildpacks, unless there is only that of a language, which the image replaces."""
    if len(names) <= 1 and all(map(_LANGUAGE_BUILDPACK_RE.fullmatch, names)):
        return None
    return [re.sub(r"(?<=//)[^/]*@", "", name) for name in names]  # without credentials


def _find_listed_buildpacks(directory: ProjectDirectory) -> list[str] | None:
    return _select_extra_buildpacks(_list_names(directory, "buildpacks", "url"))


def _find_buildpacks_in_file(directory: ProjectDirectory) -> list[str] | None:
    return _select_extra_buildpacks(read_code(directory, ".buildpacks").split())


def _find_project_buildpacks(directory: ProjectDirectory) -> list[str] | None:
    has_table = re.search(
        r"(?m)^\s*\[\[(io\.buildpacks|build)\.", read_code(directory, "project.toml")
    )
    return [] if has_table else None


def _find_addons(directory: ProjectDirectory) -> list[str] | None:
    names = _list_names(directory, "addons", "plan")
    return [name for name in names if _find_addon_port(name) is None] or None


def _find_addon_port(plan: str) -> int | None:
    return _PORT_BY_DATABASE_ADDON.get(plan.partition(":")[0])


def list_database_addon_todos(directory: ProjectDirectory, ports: Collection[int]) -> list[str]:
    """Return a TODO for each database in app.json, unless `ports` has the port of its kind."""
    return [
        f"the add-on {plan} in app.json was not converted, because no use of that database was "
        "found. If the app needs it, add its service, and its address in `env`."
        for plan in _list_names(directory, "addons", "plan")
        if _find_addon_port(plan) not in (None, *ports)
    ]


def _find_scaled_processes(directory: ProjectDirectory) -> list[str] | None:
    quantities = read_quantities(directory)
    return [
        f"{name}: {json.dumps(row)}"
        for name, row in read_formation(directory).items()
        if quantities.get(name, 0) > 1 or row.keys() & {"autoscaling", "service"}
    ] or None


def _find_cron_jobs(directory: ProjectDirectory) -> list[str] | None:
    value = _read_value(directory, "app.json", "cron")
    if not value:
        return None
    return [
        _format_cron_job(job)
        for job in (value if isinstance(value, list) else ())
        if isinstance(job, dict)
    ]


def _format_cron_job(job: dict[str, object]) -> str:
    script = str(job.get("command"))
    command = f"command = {format_literal((choose_shell(script), '-c', script))}"
    schedule = f"schedule = {format_literal(str(job.get('schedule')))}"
    if job.get("maintenance") is True:
        return f"{command}  # paused on Dokku; to resume it, add {schedule}"
    return f"{schedule}; {command}"


def _find_buildpack_programs(directory: ProjectDirectory) -> list[str] | None:
    return [
        f"{name}: {match[0]}"
        for name, command in read_procfile(directory).items()
        for match in _BUILDPACK_PROGRAM_RE.finditer(command)
        if not any(_has_content(directory, path) for path in (match[0], f"bin/{match[0]}"))
    ] or None


def _find_go_directives(directory: ProjectDirectory) -> list[str] | None:
    return re.findall(r"(?m)^// *\+heroku install .*", directory.read_text("go.mod") or "") or None


_BEFORE_INSTALL = "Run it with RUN in the Dockerfile, before the dependencies are installed"
_AFTER_BUILD = "Run it with RUN at the end of the Dockerfile's build"
_INSTALL_PACKAGES = "Install its packages with `RUN apt-get update && apt-get install -y NAMES`"
_ADD_BUILDPACKS = "Install the programs and steps of these buildpacks in the Dockerfile"
_AT_START = "Set its variables in `env`, and put its other commands before each service's command"
_BUILD_SETTINGS = "Put its packages and commands into the Dockerfile"
_HEALTH = "Put its check into the service's `health` block"
_TASK = "a `task` with the app's `build` and `env`"

_STEPS = (
    _PlatformStep("package.json", "scripts.heroku-prebuild", _BEFORE_INSTALL),
    _PlatformStep("package.json", "scripts.heroku-build", _AFTER_BUILD),
    _PlatformStep("package.json", "scripts.heroku-postbuild", _AFTER_BUILD),
    _PlatformStep("package.json", "scripts.heroku-cleanup", _AFTER_BUILD),
    _PlatformStep("composer.json", "scripts.compile", _AFTER_BUILD),
    _PlatformStep("bin/pre_compile", "", _BEFORE_INSTALL),
    _PlatformStep("bin/post_compile", "", _AFTER_BUILD),
    _PlatformStep("bin/go-pre-compile", "", "Run it with RUN in the Dockerfile, before `go build`"),
    _PlatformStep("bin/go-post-compile", "", _AFTER_BUILD),
    _PlatformStep(
        "go.mod", "+heroku install", "Build these in the Dockerfile", _find_go_directives
    ),
    _PlatformStep("nltk.txt", "", "Download its data with `RUN python -m nltk.downloader NAMES`"),
    _PlatformStep("Aptfile", "", _INSTALL_PACKAGES),
    _PlatformStep("apt-packages", "", _INSTALL_PACKAGES),
    _PlatformStep("apt-repositories", "", "Add these repositories in the Dockerfile"),
    _PlatformStep("dpkg-packages", "", "Install its packages in the Dockerfile"),
    _PlatformStep(".slugignore", "", "List its paths in .dockerignore"),
    _PlatformStep(".buildpacks", "", _ADD_BUILDPACKS, _find_buildpacks_in_file),
    _PlatformStep("app.json", "buildpacks", _ADD_BUILDPACKS, _find_listed_buildpacks),
    _PlatformStep("project.toml", "", _BUILD_SETTINGS, _find_project_buildpacks),
    _PlatformStep("nixpacks.toml", "", _BUILD_SETTINGS),
    _PlatformStep("railpack.json", "", _BUILD_SETTINGS),
    _PlatformStep(
        "Procfile",
        "a buildpack's program",
        "Install it in the Dockerfile, or remove it from the command",
        _find_buildpack_programs,
    ),
    _PlatformStep(
        "heroku.yml",
        "",
        "Put `build.config` into `build { args { } }`, `release` into a `task` with "
        'run = "before", and each process of `run` into a service\'s `command`',
    ),
    _PlatformStep(".profile", "", _AT_START),
    _PlatformStep(".profile.d", "", _AT_START),
    _PlatformStep(
        "app.json",
        "scripts.dokku.predeploy",
        f'Run it in {_TASK}, and run = "before". If it writes files of the image, use RUN in the '
        "Dockerfile instead",
    ),
    _PlatformStep("app.json", "scripts.dokku.postdeploy", f'Run it in {_TASK}, and run = "after"'),
    _PlatformStep(
        "app.json",
        "scripts.postdeploy",
        "It ran only once, for a new app. Unless you bring the app's data along, use `mill run` "
        "after the first deploy",
    ),
    _PlatformStep(
        "app.json",
        "scripts.pr-predestroy",
        "The removal of a preview has no hook. Use `mill run` on the preview's service before that",
    ),
    _PlatformStep(
        "app.json", "environments.review", "Previews use the same manifest as production"
    ),
    _PlatformStep("app.json", "cron", f"Give each job {_TASK}", _find_cron_jobs),
    _PlatformStep("app.json", "healthchecks", _HEALTH),
    _PlatformStep("CHECKS", "", _HEALTH),
    _PlatformStep(
        "app.json",
        "formation",
        "It decides only whether a process starts. Set `replicas` and any `port` yourself",
        _find_scaled_processes,
    ),
    _PlatformStep("DOKKU_SCALE", "", "Set `replicas` in each service"),
    _PlatformStep(
        "app.json",
        "addons",
        "Replace each add-on with a service, an outside provider, or a `task` with a `schedule`",
        _find_addons,
    ),
    _PlatformStep("nginx.conf.sigil", "", "Put its headers, redirects and limits into the `route`"),
    _PlatformStep("static.json", "", "Put its settings into the web server's configuration"),
)


def list_platform_todos(
    directory: ProjectDirectory, app: DetectedApp, service_name: str
) -> Iterator[str]:
    """Yield a TODO for each step of the old platform that the app's Dockerfile does not name.

    `service_name` is the name of the web service in the cluster.
    """
    yield from _list_unreadable_files(directory)
    sources = read_sources(directory)
    for pattern, todo in _TODO_BY_CODE_PATTERN.items():
        if path := next((path for path in sources if re.search(pattern, sources[path])), ""):
            yield f"{path} {todo}"
    for name, command in read_procfile(directory).items():
        for variable in _PLATFORM_VARIABLE_RE.findall(command):
            yield (
                f"the process {name} reads ${variable}, which only the old platform sets. "
                "Set it in `env`, or remove it from the command."
            )
    has_wrapper = not entrypoint_runs_arguments(directory, app.entrypoint)
    dockerfile = app.dockerfile or read_code(directory, app.dockerfile_name)
    run_lines = "\n".join(re.findall(r"(?mi)^\s*(?:RUN|CMD|ENTRYPOINT)\s(?:.*\\\n)*.*", dockerfile))
    for step in _STEPS:
        details = _find_details(directory, step)
        if details is None or _is_run_by(step, run_lines):
            continue
        if step.key == "scripts.postdeploy":
            words = ["mill", "run", *("--entrypoint", "") * has_wrapper, service_name]
            script = "\n".join(details)
            details = [shlex.join([*words, "--", choose_shell(script), "-c", script])]
        subject = f"{step.key} in {step.file}" if step.key else step.file
        if step.key and step.file.endswith(".json"):
            subject = f"the key {subject}"
        todo = f"{subject} was not converted. {step.advice}."
        if has_wrapper and "`task`" in step.advice:
            todo += " Give a task `entrypoint = []`, or the ENTRYPOINT may ignore its command."
        lines = "\n".join(details).splitlines()
        yield "\n  ".join((todo, *lines))


def _find_details(directory: ProjectDirectory, step: _PlatformStep) -> list[str] | None:
    if step.find:
        return step.find(directory)
    if not step.key:
        return [] if _has_content(directory, step.file) else None
    value = _read_value(directory, step.file, step.key)
    if isinstance(value, dict) and "command" in value:  # a script with the size of its dyno
        value = value["command"]
    if not value:
        return None
    return [value] if isinstance(value, str) else []


def _is_run_by(step: _PlatformStep, commands: str) -> bool:
    """Return True if commands name a step's own file, or its script in package.json."""
    if step.key and step.file != "package.json":
        return False
    name = step.key.removeprefix("scripts.") or posixpath.basename(step.file)
    return bool(re.search(rf"(?<![\w.-])(?<!~/){re.escape(name)}(?![\w.-])", commands))


def _has_content(directory: ProjectDirectory, path: str) -> bool:
    """Return True if a path exists, unless it is a text file with nothing but comments."""
    parent, name = posixpath.split(path)
    if name not in (directory.list_directory(parent) or ()):
        return False
    return directory.read_text(path) is None or bool(read_code(directory, path).strip())


def _list_unreadable_files(directory: ProjectDirectory) -> Iterator[str]:
    for name, content in (("Procfile", "processes"), ("app.json", "scripts, jobs and formation")):
        if not _has_content(directory, name):
            continue
        text = directory.read_text(name)
        if text is None:
            cause = directory.explain_unreadable_file(name)
        else:
            cause = _find_json_error(to_strict_json(name, text)) if name.endswith(".json") else ""
        if cause:
            yield (
                f"{name} cannot be read, because {cause}. Its {content} are missing here. "
                "Correct it, and run `mill new --force`."
            )


def _find_json_error(text: str) -> str:
    """Return the reason why a text is not a JSON object, or ""."""
    try:
        value = json.loads(text)
    except json.JSONDecodeError as error:
        return f"it is not valid JSON: {error.msg} (line {error.lineno}, column {error.colno})"
    except ValueError, RecursionError:
        return "its JSON is nested too deeply, or has a number that is too long"
    return "" if isinstance(value, dict) else "it is not a JSON object"

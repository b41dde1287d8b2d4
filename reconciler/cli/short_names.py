"""Let commands take a service, task or volume by its name in a project's manifest.

The cluster knows `web` of project `shop` as `web-shop`. The decorators here go below
`pass_settings`, and name the command's parameters that hold such names.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal

from reconciler.cli.api_requests import send_call
from reconciler.cli.output import print_hint, print_notice
from reconciler.cli.settings import CliSettings
from reconciler.errors import MillError, NotFound
lazy from reconciler.api.calls.nodes import ListNodes
lazy from reconciler.api.calls.secrets import ListSecrets
lazy from reconciler.api.calls.services import ListServices
lazy from reconciler.api.calls.tasks import ListTasks
lazy from reconciler.api.calls.volumes import ListVolumes
lazy from reconciler.cli.manifest_files import read_manifest_files
lazy from reconciler.language.project_settings import ProjectSettings
lazy from reconciler.language.read import read_manifest
lazy from reconciler.language.suffixed_names import suffixed_name

NameKind = Literal["workload", "volume", "any"]
"""Services and tasks share one set of names, and volumes have another. `any` adds secrets and
nodes to both."""
Effect = Literal["reads", "changes", "destroys"]
"""A command that changes something prints the full name that it uses. A destructive command only
suggests the full name.
"""
_Callback = Callable[..., object]
MAX_SUGGESTIONS = 5
_PROJECT_LINE_RE = re.compile(rb"\bproject\s*=")


def accept_short_names(
    kind: NameKind, effect: Effect, *parameters: str, pattern: str = "(.+)", unless: str = ""
) -> Callable[[_Callback], _Callback]:
    """Return a decorator that resolves short names, and suggests full names after a failure.

    The group in `pattern` finds the name at the start of a value, such as `web=3`. If the option
    `unless` is given, the parameters hold no names.
    """
    name_re = re.compile(pattern)

    def decorate(command: _Callback) -> _Callback:
        @functools.wraps(command)
        def run(settings: CliSettings, **values: Any) -> object:
            def list_names() -> list[str]:
                words = (word for key in parameters for word in _as_tuple(values[key]))
                return [match[1] for match in map(name_re.match, words) if match]

            if values.get(unless):
                return command(settings, **values)
            if effect != "destroys":
                full_names = _resolve_names(settings, kind, list_names(), values.get("project"))
                for key in parameters:
                    values[key] = _replace_names(values[key], name_re, full_names)
                for name, full_name in full_names.items() if effect == "changes" else ():
                    print_notice(settings, f"using {full_name} for {name}", err=True)
            try:
                code = command(settings, **values)
            except MillError as error:
                # Other 404 errors, such as "web has no allocation", concern a name that exists.
                if error.status == NotFound.status and "has no" not in error.what:
                    hints = (suggest_full_names(settings, kind, list_names()), error.hint)
                    error.hint = "; otherwise, ".join(filter(None, hints))
                raise
            # A job, such as a restore, reports an unknown name in its progress.
            has_failed_job = code == 1 and effect == "destroys" and not settings.json
            if has_failed_job and (hint := suggest_full_names(settings, kind, list_names())):
                print_hint(hint, settings)
            return code

        return run

    return decorate


def _as_tuple(value: str | tuple[str, ...] | None) -> tuple[str, ...]:
    return (value,) if isinstance(value, str) else value or ()


def _replace_names(
    value: str | tuple[str, ...] | None, name_re: re.Pattern[str], full_names: Mapping[str, str]
) -> str | tuple[str, ...] | None:
    def replace(word: str) -> str:
        match = name_re.match(word)
        return full_names.get(match[1], match[1]) + word[match.end(1) :] if match else word

    return replace(value) if isinstance(value, str) else value and tuple(map(replace, value))


def _resolve_names(
    settings: CliSettings, kind: NameKind, names: Sequence[str], project_option: str | None
) -> dict[str, str]:
    """Return the full name for each name that the cluster lacks and exactly one project has.

    The project is that of --project, or else of the current directory's manifests.
    """
    if not names:
        return {}
    if project_option:
        projects = [ProjectSettings(project_option)]
    elif not (projects := _read_projects_here(names)):
        return {}
    matches: dict[str, set[str]] = {}
    try:
        for project in projects:
            members = _fetch_names(settings, kind, project.name)
            for name in names:
                full_name = (
                    project.volume_name(name) if kind == "volume" else project.workload_name(name)
                )
                if full_name in members:
                    matches.setdefault(name, set()).add(full_name)
        existing = _fetch_names(settings, kind) if matches else set()
    except MillError:
        return {}  # the command's own request reports the failure, or reads stale state
    return {
        name: found.pop()
        for name, found in matches.items()
        if len(found) == 1 and name not in existing
    }


def _read_projects_here(names: Iterable[str]) -> list[ProjectSettings]:
    """Return the projects of the manifests that `mill deploy` would read, even if they have errors.

    The parser is slow to import, so it runs only if a manifest contains one of `names`.
    """
    try:
        files = read_manifest_files(())
    except MillError:
        return []
    project_files = [file for file, data in files.items() if _PROJECT_LINE_RE.search(data)]
    words = set(re.findall(r"[\w-]+", b"\n".join(files.values()).decode(errors="replace")))
    if not project_files or words.isdisjoint(names):
        return []
    # Each file may have its own project, or take the name from a variable in another file.
    others = {file: data for file, data in files.items() if file not in project_files}
    projects = {read_manifest(others | {file: files[file]}).project for file in project_files}
    return [project for project in projects if project.name]


def _fetch_names(settings: CliSettings, kind: NameKind, project: str = "") -> set[str]:
    """Return the names of one kind in a project, or in the whole cluster."""
    names: set[str] = set()
    if kind != "volume":
        names |= {row.name for row in send_call(settings, ListServices(project)).value.services}
        names |= {row.name for row in send_call(settings, ListTasks(project)).value.tasks}
    if kind != "workload":
        names |= {row.name for row in send_call(settings, ListVolumes(project)).value.volumes}
    if kind == "any":
        names |= {row.name for row in send_call(settings, ListSecrets(project)).value.secrets}
        if not project:
            names |= {row.name for row in send_call(settings, ListNodes()).value.nodes}
    return names


def suggest_full_names(settings: CliSettings, kind: NameKind, names: Sequence[str]) -> str:
    """Return a hint with the cluster's names that add a suffix to an unknown name, or ""."""

    def adds_suffix(full_name: str, name: str) -> bool:
        suffixes = (full_name[dash.end() :] for dash in re.finditer("-", full_name))
        return any(suffixed_name(name, suffix) == full_name for suffix in suffixes)

    try:
        known = _fetch_names(settings, kind) if names else set()
    except MillError:
        return ""
    unknown = [name for name in names if name not in known]
    local = {
        project.workload_name(name) for project in _read_projects_here(unknown) for name in unknown
    }
    candidates = sorted(
        (known & local) or (full for full in known if any(adds_suffix(full, n) for n in unknown)),
        key=lambda full_name: (len(full_name), full_name),
    )
    if not candidates:
        return ""
    return f"use the full name if you mean {' or '.join(candidates[:MAX_SUGGESTIONS])}"

"""Write what was deployed by hand as manifests, with one directory for each project. Pure."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import count

import msgspec
from msgspec.structs import replace

from reconciler.fsm.resource_uses import iter_running_workloads
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Service, Task
from reconciler.language.project_rewriting import restore_names_in_manifest
from reconciler.language.project_settings import ProjectSettings
from reconciler.language.source_text_and_errors import MAX_FILE_BYTES, quote_string
from reconciler.language.spec import (
    AlarmSpec,
    LogExportSpec,
    Manifest,
    ServiceSpec,
    TaskSpec,
    Workload,
)
from reconciler.language.spec_writer import (
    SpecWriter,
    TopLevelSpec,
    format_attributes,
    format_strings,
)
from reconciler.plan.diff import MANUAL_OWNER
from reconciler.plan.same_version import has_settings_of

DEFAULT_FILE = "app.mill"
MAX_FILE_CHARS = MAX_FILE_BYTES // 4
"""A file of this length is within the limits of bytes and of syntax tokens."""
_PORTABLE_FILE_RE = re.compile(r"[a-z0-9][a-z0-9._-]{0,99}\.mill")


class ExportedProject(msgspec.Struct, frozen=True):
    """The running specs of a project, and the files that declare them. `name` is "" for the specs
    outside projects.
    """

    name: str
    running: Manifest
    files: dict[str, bytes]


def list_manual_workloads(state: State) -> list[Workload]:
    """Return the running services and tasks that no source manages, sorted by name."""
    specs = (item.spec for item in iter_running_workloads(state) if item.owner == MANUAL_OWNER)
    return sorted(specs, key=lambda spec: spec.name)


def is_copy(spec: Workload) -> bool:
    """Return True for a workload of an environment or a preview, which no manifest can declare."""
    return bool(spec.environment or spec.preview_alias)


def export_projects(state: State) -> list[ExportedProject]:
    """Write the services, tasks, alarms and log exports that were deployed by hand."""
    specs: dict[str, list[object]] = defaultdict(list)
    for workload in list_manual_workloads(state):
        if not is_copy(workload):
            specs[workload.project_name].append(workload)
    for records in (state.alarms, state.log_exports):
        for name in sorted(records):
            if records[name].owner == MANUAL_OWNER:
                specs[records[name].spec.project].append(records[name].spec)
    # A deploy recognizes a stack by the names of its files, among other things.
    file_names = {
        name: file
        for stack in state.stacks
        for file in stack.files[:1]
        if _PORTABLE_FILE_RE.fullmatch(file)
        for name in stack.workloads
    }
    running = [item.spec for item in iter_running_workloads(state)]
    projects = []
    for name, items in sorted(specs.items()):
        manifest = Manifest(
            tuple(spec for spec in items if isinstance(spec, ServiceSpec)),
            tuple(spec for spec in items if isinstance(spec, TaskSpec)),
            tuple(spec for spec in items if isinstance(spec, AlarmSpec)),
            tuple(spec for spec in items if isinstance(spec, LogExportSpec)),
        )
        settings, declared = restore_names_in_manifest(manifest, name, running)
        files = [file_names.get(spec.name, DEFAULT_FILE) for spec in _list_specs(manifest)]
        projects.append(ExportedProject(name, manifest, _write_files(settings, declared, files)))
    return projects


def _list_specs(manifest: Manifest) -> list[TopLevelSpec]:
    return [*manifest.services, *manifest.tasks, *manifest.alarms, *manifest.log_exports]


def _write_files(
    project: ProjectSettings, manifest: Manifest, file_names: Sequence[str]
) -> dict[str, bytes]:
    """Write each spec into its file, or into a numbered one if that is full."""
    writer = SpecWriter()
    names = {spec.name for spec in (*manifest.services, *manifest.tasks)}
    texts: dict[str, str] = {}
    for spec, name in zip(_list_specs(manifest), file_names, strict=True):
        if isinstance(spec, ServiceSpec | TaskSpec) and (outside := {*spec.depends_on} - names):
            block = f"# It also depends on {', '.join(sorted(outside))}, outside this manifest.\n"
            inside = tuple(sorted({*spec.depends_on} - outside))
            block += writer.format_spec(replace(spec, depends_on=inside))
        else:
            block = writer.format_spec(spec)
        _append_block(texts, name, block)
    if len(texts) > 1 and "mill.mill" in texts:  # without a path, a deploy would read only that
        _append_block(texts, DEFAULT_FILE, texts.pop("mill.mill"))
    header = _format_header(project)
    return {name: (header + text).encode() for name, text in texts.items()} | writer.files


def _append_block(texts: dict[str, str], name: str, block: str) -> None:
    stem = name.removesuffix(".mill")
    for file in (f"{stem}-{number}.mill" if number > 1 else name for number in count(1)):
        if file not in texts:
            texts[file] = block
            return
        if len(texts[file]) + len(block) < MAX_FILE_CHARS:
            texts[file] += f"\n{block}"
            return


def _format_header(project: ProjectSettings) -> str:
    if not project.name:
        return ""
    lists = {"global_volumes": project.global_volumes, "global_secrets": project.global_secrets}
    literals = {name: format_strings(items) for name, items in lists.items() if items}
    return "\n".join(format_attributes({"project": quote_string(project.name)} | literals)) + "\n\n"


def list_inexact_specs(running: Manifest, read_back: Manifest) -> list[str]:
    """Return the names of the specs that differ once their export is read again."""
    by_name: Mapping[tuple[type, str], TopLevelSpec] = {
        (type(spec), spec.name): spec for spec in _list_specs(read_back)
    }

    def is_exact(spec: TopLevelSpec) -> bool:
        other = by_name.get((type(spec), spec.name))
        if isinstance(spec, Workload) and isinstance(other, Workload):
            return has_running_settings(other, spec)
        return spec == other

    return [spec.name for spec in _list_specs(running) if not is_exact(spec)]


def has_running_settings(declared: Workload, running: Workload) -> bool:
    """Return True if a manifest says all that it can say of a running workload."""
    if isinstance(running, ServiceSpec):
        running = replace(running, restored_probe_host=None)
    return has_settings_of(declared, running)


def iter_omission_warnings(state: State) -> Iterator[str]:
    """Yield a warning for what runs, but is neither in an export nor in a repository."""
    if copies := [spec.name for spec in list_manual_workloads(state) if is_copy(spec)]:
        yield (
            f"the export leaves out {', '.join(copies)}, of an environment or a preview that no "
            "source manages; a deploy with --prune would remove them"
        )
    workloads: Mapping[str, Service | Task] = {**state.services, **state.tasks}
    if changed := sorted(name for name, item in workloads.items() if item.diverged):
        yield (
            f"the manual changes to {', '.join(changed)} are neither in the export nor in a "
            "repository; see them with: mill hotfix list"
        )

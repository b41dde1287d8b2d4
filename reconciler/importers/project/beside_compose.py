"""Complete an imported Compose file with the application that it leaves out, for `mill new`.

A project's Compose file often holds only the databases for development.
"""

from __future__ import annotations

import re

from reconciler.errors import NotFound
from reconciler.importers.compose.to_manifest import comment_out_invalid_manifest_parts
from reconciler.importers.known_images import DATASTORE_PORTS, image_base_name
from reconciler.importers.manifest_writer import (
    TODO_PREFIX,
    ImportResult,
    ManifestOutputBlock,
    render_manifest,
    to_valid_mill_name,
)
from reconciler.importers.project.databases import omit_queue_backup
from reconciler.importers.project.detection import describe_undetected_project, detect_app
from reconciler.importers.project.scaffold import (
    MANIFEST_FILENAME,
    ProjectScaffold,
    ScaffoldOptions,
    generate_scaffold,
    inspect_storage,
)
from reconciler.importers.project.storage import uses_sqlite
from reconciler.importers.yaml_loader import ProjectFiles
from reconciler.language.spec import ServiceSpec

_LANGUAGE_IMAGES = ("node", "bun", "python", "ruby", "golang", "php")
"""A service with such an image runs code that is mounted from the project."""


def apply_options(
    directory: ProjectFiles, options: ScaffoldOptions, block: ManifestOutputBlock
) -> None:
    """Apply the options of `mill new` to an imported service."""
    if options.databases:
        omit_queue_backup(block, directory)
    for route in block.blocks:
        if options.tls and route.kind == "route":
            route.attributes["tls"] = True


def complete_import(
    imported: ImportResult, directory: ProjectFiles, directory_name: str, options: ScaffoldOptions
) -> ProjectScaffold:
    """Return the files for an imported project, with its app if no service runs it.

    Raises NotFound if there are only databases, and no Dockerfile can be generated for the app.
    """
    reading = comment_out_invalid_manifest_parts(imported.text, directory, "")[1]
    manifest = reading.manifest
    services, name = manifest.services, to_valid_mill_name(directory_name)
    has_only_databases = all(
        service.port in DATASTORE_PORTS and not service.build for service in services
    )
    builders = [spec for spec in services if spec.build and spec.build.context == "."]
    if builders:
        has_volume = any(spec.volumes for spec in builders)
        if has_volume or not uses_sqlite(inspect_storage(directory, "", "")):
            return _add_todo(imported, name, "")
        return _add_todo(
            imported,
            name,
            f"the app can use SQLite, but {builders[0].name} has no volume. If it does, add one "
            "for the database's directory, or each deploy loses the database.",
        )
    may_run_app = any(
        (spec.build and spec.port not in DATASTORE_PORTS)
        or re.fullmatch("|".join((name, *_LANGUAGE_IMAGES)), image_base_name(spec.image))
        for spec in services
        if spec.port not in DATASTORE_PORTS
    )
    missing = (
        "no service builds this directory. If the Compose file does not run its application, add a "
        "Dockerfile and a service with `build { }`."
    )
    if may_run_app:
        return _add_todo(imported, name, missing if detect_app(directory) else "")
    neighbours: dict[str, ServiceSpec | None] = {
        **{task.name: None for task in manifest.tasks},
        **{volume.name: None for spec in services for volume in spec.volumes},
        **{spec.name: spec for spec in services},
    }
    scaffold = generate_scaffold(directory, directory_name, options, neighbours)
    if scaffold is None:
        reason, is_app = describe_undetected_project(directory)
        if is_app and has_only_databases:
            raise NotFound(
                f"the Compose file has only databases, and the application is missing: {reason}",
                hint="write a Dockerfile and try again, or convert only the databases with: "
                f"mill import -o {MANIFEST_FILENAME}",
            )
        return _add_todo(imported, name, missing if is_app or has_only_databases else "")
    text = f"{imported.text}\n{scaffold.files[MANIFEST_FILENAME]}"
    return scaffold._replace(
        secrets=list(map(reading.project.secret_name, scaffold.secrets)),
        files=scaffold.files | {MANIFEST_FILENAME: text},
        assumptions=["the Compose file does not run this application", *scaffold.assumptions],
    )


def _add_todo(imported: ImportResult, name: str, todo: str) -> ProjectScaffold:
    """Return the imported manifest as the only file, with a TODO at its top unless that is ""."""
    header = f"{render_manifest([], [TODO_PREFIX + todo])}\n" if todo else ""
    files = {MANIFEST_FILENAME: header + imported.text}
    return ProjectScaffold("", name, files, [], [todo] if todo else [], [])

"""Turn a project with a Compose file into a manifest, for `mill new`.

Such a file is often for development, or holds only the databases. The app is then generated.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from typing import Literal

from reconciler.errors import Malformed, NotFound
from reconciler.importers.compose.development import LANGUAGE_IMAGES, find_tool
from reconciler.importers.compose.to_manifest import comment_out_invalid_manifest_parts
from reconciler.importers.kamal.importer import import_compose_or_kamal
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import (
    TODO_PREFIX,
    ImportOptions,
    ImportResult,
    ManifestOutputBlock,
    join_manifest_parts,
    render_manifest,
    to_valid_mill_name,
)
from reconciler.importers.project.copied_sources import copies_code_from
from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.detection import (
    describe_undetected_project,
    detect_app,
    fill_checklist,
)
from reconciler.importers.project.directory import (
    NormalizedDirectory,
    ProjectDirectory,
    Subdirectory,
    list_dependencies,
    read_code,
)
from reconciler.importers.project.existing_dockerfile import detect_app_from_dockerfile
from reconciler.importers.project.imported_app import ImportedApp
from reconciler.importers.project.procfiles import list_unconverted_process_todos
from reconciler.importers.project.repeated_runs import generate_repeatably
from reconciler.importers.project.scaffold import (
    MANIFEST_FILENAME,
    ProjectScaffold,
    ScaffoldOptions,
    inspect_storage,
)
from reconciler.importers.project.settings import (
    PROVIDED_VARIABLES,
    DeclaredVariable,
    has_root_route,
)
from reconciler.importers.yaml_loader import (
    ProjectFiles,
    as_mapping,
    as_string_list,
    load_yaml_documents,
)
from reconciler.language.known_images import image_base_name
from reconciler.language.read import ManifestReadResult
from reconciler.language.spec import ServiceSpec

_PLACEHOLDER_RE = re.compile(r".* is a placeholder\. Replace it .* on port \d+\.")


def _list_variables(text: str, file_name: str) -> list[str]:
    """Return the names of the variables that a Compose file sets, or none if it is invalid."""
    try:
        documents = load_yaml_documents(text, file_name)
    except Malformed:
        return []
    names: list[str] = []
    for document in documents:
        for service in as_mapping(document.entries.get("services")).entries.values():
            environment = as_mapping(service).entries.get("environment")
            names += as_mapping(environment).entries
            names += [item.partition("=")[0] for item in as_string_list(environment)]
    return [name for name in dict.fromkeys(names) if name.isidentifier()]


class ComposeProject:
    """A project directory with a Compose file.

    `files` gives the importer the files that a manifest may refer to, and `directory` gives the
    generator all files. `compose` is the file's name and text, and `stack` its default project.
    """

    def __init__(
        self,
        files: ProjectFiles,
        directory: ProjectDirectory,
        directory_name: str,
        compose: tuple[str, str],
        stack: str,
    ) -> None:
        self._files = files
        self._directory = NormalizedDirectory(directory)
        self._directory_name = directory_name
        self._compose = compose
        self._stack = stack

    def convert(self, options: ScaffoldOptions) -> tuple[ImportResult, ProjectScaffold]:
        """Return the import, and all files for the project.

        Raises NotFound if there are only databases, and no Dockerfile can be generated for the app.
        """
        imported, scaffold = self._convert(options)
        stem = self._compose[0].rpartition(".")[0]
        for name in (f"{stem}.override.yaml", f"{stem}.override.yml"):
            if self._files.has_file(name):
                todo = f"{name} was not read. Copy any variable that production needs into `env`."
                if variables := _list_variables(self._directory.read_text(name) or "", name):
                    todo += f" It sets {', '.join(variables)}."
                header = render_manifest([], [TODO_PREFIX + todo])
                text = join_manifest_parts(header, scaffold.files[MANIFEST_FILENAME])
                scaffold = scaffold._replace(
                    files=scaffold.files | {MANIFEST_FILENAME: text}, todos=[todo, *scaffold.todos]
                )
        return imported, scaffold

    def _convert(self, options: ScaffoldOptions) -> tuple[ImportResult, ProjectScaffold]:
        imported = self._import(options, "omit")
        if not imported.omitted:
            return imported, self._complete(imported, options)
        if scaffold := self._replace_omitted_services(imported, options):
            return imported, scaffold
        imported = self._import(options, "hide")
        todo = (
            f"{self._compose[0]} is for development, and the app could not be generated instead. "
            "So nothing has a route. Prepare each service for production, and then add one."
        )
        return imported, self._add_todos(imported, [todo])

    def _import(
        self, options: ScaffoldOptions, development: Literal["hide", "omit"]
    ) -> ImportResult:
        import_options = ImportOptions(
            options.domain,
            project=self._stack,
            adjust_block=partial(self._apply_options, options),
            development=development,
        )
        return import_compose_or_kamal([self._compose], self._files, import_options)

    def _apply_options(self, options: ScaffoldOptions, block: ManifestOutputBlock) -> None:
        if options.domain != ImportOptions().domain:
            # The rest of the note asks whether the port serves HTTP, which a web app does.
            is_settled = _PLACEHOLDER_RE.fullmatch
            if self._is_own_web_app(block):
                is_settled = _PLACEHOLDER_RE.match
            block.notes = [note for note in block.notes if not is_settled(note)]
        for route in block.blocks:
            if options.tls and route.kind == "route":
                route.attributes["tls"] = True
        self._replace_port_check(block)

    def _is_own_image(self, image: str) -> bool:
        """Return True if an image has the name of this directory, which has a Dockerfile."""
        has_name = image_base_name(image) == to_valid_mill_name(self._directory_name)
        return has_name and self._files.has_file("Dockerfile")

    def _is_own_web_app(self, block: ManifestOutputBlock) -> bool:
        """Return True if a service runs this directory's image, and its framework serves pages."""
        is_built = any(child.kind == "build" and not child.attributes for child in block.blocks)
        if not is_built and not self._is_own_image(str(block.attributes.get("image", ""))):
            return False
        has_pages = has_root_route({}, list_dependencies(self._directory))
        return has_pages and not block.attributes.keys() & {"command", "entrypoint"}

    def _replace_port_check(self, block: ManifestOutputBlock) -> None:
        """Check for a response, if a routed service builds this directory and runs gunicorn."""
        children = {child.kind: child for child in block.blocks}
        if not children.keys() >= {"build", "route", "health"}:
            return
        port_check = children["health"]
        if "tcp" not in port_check.attributes or "context" in children["build"].attributes:
            return
        words = [
            word
            for name in ("entrypoint", "command")
            if isinstance(value := block.attributes.get(name), list | tuple)
            for word in value
        ]
        has_own_image = children["build"].attributes.keys() & {"dockerfile", "target"}
        app = None if has_own_image else detect_app_from_dockerfile(self._directory)
        command = " ".join(words) or (app.command if app else "")
        project = inspect_storage(self._directory, "", "")
        checklist = fill_checklist(
            project, DetectedApp(description="", command=command), "", has_tls=False
        )
        if not command or "gunicorn" not in checklist.start:
            return
        health = checklist.create_response_check()
        health.attributes["deadline"] = port_check.attributes["deadline"]
        block.blocks[block.blocks.index(port_check)] = health
        for todo in checklist.neutral_path_todos:
            block.add_todo(todo)

    def _read(self, imported: ImportResult) -> ManifestReadResult:
        return comment_out_invalid_manifest_parts(imported.text, self._files, "")[1]

    def _replace_omitted_services(
        self, imported: ImportResult, options: ScaffoldOptions
    ) -> ProjectScaffold | None:
        """Return the backing services with the generated app, or None if that is not possible."""
        contexts = {service.context for service in imported.omitted} - {""}
        try:
            app = detect_app(self._directory)
        except NotFound:
            return None
        if app is None or app.lacks_entry_point:
            return None
        # Beside apps in subdirectories, the root's files are usually only tools.
        if app.dockerfile and contexts and "." not in contexts:
            return None
        file = self._compose[0]
        variables = {
            name: DeclaredVariable(file, value)
            for service in imported.omitted
            for name, value in service.variables.items()
            if re.fullmatch(r"[A-Za-z_]\w*", name) and name not in PROVIDED_VARIABLES
        }
        omissions = [f"omitted {item.name}, which {item.reason}" for item in imported.omitted]
        header = [f"{file} is for development, so only its backing services were imported."]
        header += [f"  {omission}" for omission in omissions]
        # The app's own processes are generated, but those of other directories are not.
        todos = [
            f"{item.name} was omitted, and nothing builds {item.context}. If production needs it, "
            "add a service for it."
            for item in imported.omitted
            if item.context not in ("", ".")
        ]
        runners = [item for item in imported.omitted if item.context == "."]
        todos += [
            f"could not read {path} (env_file). Add the variables that the app needs to `env`."
            for path in dict.fromkeys(path for item in runners for path in item.missing_env_files)
        ]
        mounts = {path: target for item in runners for path, target in item.code_mounts.items()}
        dockerfile = read_code(self._directory, app.dockerfile_name)
        if dockerfile and not any(copies_code_from(self._directory, dockerfile, p) for p in mounts):
            todos += [
                f"the {app.dockerfile_name} does not copy the mounted code into the image. Add: "
                f"COPY {path} {target}"
                for path, target in mounts.items()
            ]
        header += [TODO_PREFIX + todo for todo in todos]
        ports = {item.port for item in runners if item.port}
        options = options._replace(
            development_env=variables, development_port=ports.pop() if len(ports) == 1 else 0
        )
        scaffold = self._add_app(imported, options, header)
        return scaffold and scaffold._replace(
            assumptions=[f"{file} is for development", *scaffold.assumptions],
            todos=[*todos, *scaffold.todos],
        )

    def _add_app(
        self, imported: ImportResult, options: ScaffoldOptions, header: list[str]
    ) -> ProjectScaffold | None:
        reading = self._read(imported)
        services = reading.manifest.services
        neighbours: dict[str, ServiceSpec | None] = {
            **{task.name: None for task in reading.manifest.tasks},
            **{volume.name: None for spec in services for volume in spec.volumes},
            **{spec.name: spec for spec in services},
        }
        options = options._replace(project=reading.project)
        scaffold = generate_repeatably(self._directory, self._directory_name, options, neighbours)
        if scaffold is None:
            return None
        parts = [render_manifest([], header)] if header else []
        parts += [imported.text, scaffold.files[MANIFEST_FILENAME]]
        return scaffold._replace(
            files=scaffold.files | {MANIFEST_FILENAME: join_manifest_parts(*parts)}
        )

    def _complete(self, imported: ImportResult, options: ScaffoldOptions) -> ProjectScaffold:
        """Return the files for a production stack, with the app if the stack lacks it."""
        directory = self._directory
        name = to_valid_mill_name(self._directory_name)
        services = [
            spec
            for spec in self._read(imported).manifest.services
            if not find_tool(image_base_name(spec.image) or spec.name)
        ]
        if any(spec.build and spec.build.context == "." for spec in services):
            return self._add_todos(imported, [])
        if own := next((spec for spec in services if self._is_own_image(spec.image)), None):
            guess = (
                f"{own.image} is this project's image. To deploy the code in this directory "
                "instead, replace `image` with `build { }`"
            )
            return self._add_todos(imported, [])._replace(assumptions=[guess])
        has_only_databases = all(
            service.port in DATASTORE_PORTS and not service.build for service in services
        )
        may_run_app = any(
            spec.build or image_base_name(spec.image) in (name, *LANGUAGE_IMAGES)
            for spec in services
            if spec.port not in DATASTORE_PORTS
        )
        missing = [
            "no service builds this directory. If the Compose file does not run its application, "
            "add a Dockerfile and a service with `build { }`."
        ]
        if may_run_app:
            return self._add_todos(imported, missing if detect_app(directory) else [])
        # A file that does not run the app is for development, so its services stay private.
        header = []
        backing = imported
        if public := [spec.name for spec in services if spec.routes or spec.listens]:
            backing = self._import(options, "hide")
            header.append(
                f"{TODO_PREFIX}{', '.join(public)} got no route, because {self._compose[0]} does "
                "not run the app and may be for development. Add one if visitors need it."
            )
        if scaffold := self._add_app(backing, options, header):
            if imported.skipped:  # one of those may run it
                return scaffold
            return scaffold._replace(
                assumptions=[
                    "the Compose file does not run this application",
                    *scaffold.assumptions,
                ]
            )
        reason, is_app = describe_undetected_project(directory)
        if is_app and has_only_databases:
            raise NotFound(
                f"the Compose file has only databases, and the application is missing: {reason}",
                hint="write a Dockerfile and try again, or convert only the databases with: "
                f"mill import -o {MANIFEST_FILENAME}",
            )
        return self._add_todos(imported, missing if is_app or has_only_databases else [])

    def _check_imported_apps(self, imported: ImportResult) -> Iterator[str]:
        """Yield the TODOs for each directory whose code a service of the Compose file runs."""
        reading = self._read(imported)
        own_images = (to_valid_mill_name(self._directory_name), *LANGUAGE_IMAGES)
        by_context: dict[str, list[ServiceSpec]] = {}
        for spec in reading.manifest.services:
            name = image_base_name(spec.image)
            is_app = spec.port not in DATASTORE_PORTS and not find_tool(name or spec.name)
            if is_app and (spec.build or name in own_images):
                by_context.setdefault(spec.build.context if spec.build else ".", []).append(spec)
        for context, services in by_context.items():
            is_root = context == "."
            directory = self._directory if is_root else Subdirectory(self._directory, context)
            if is_root or list_dependencies(directory):
                for todo in ImportedApp(directory, services, reading).list_todos(self._compose[1]):
                    yield todo if is_root else f"in {context}, {todo}"

    def _add_todos(self, imported: ImportResult, todos: list[str]) -> ProjectScaffold:
        """Return the imported manifest as the only file, with TODOs at its top."""
        todos = [*todos, *list_unconverted_process_todos(self._directory)]
        todos = list(dict.fromkeys((*todos, *self._check_imported_apps(imported))))
        header = [TODO_PREFIX + todo for todo in todos]
        text = (
            join_manifest_parts(render_manifest([], header), imported.text)
            if todos
            else imported.text
        )
        name = to_valid_mill_name(self._directory_name)
        summaries = [todo.partition("\n")[0] for todo in todos]
        return ProjectScaffold("", name, {MANIFEST_FILENAME: text}, [], summaries, [])

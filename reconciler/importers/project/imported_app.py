"""Give an app that a Compose file runs the TODOs that it would get without that file."""

from __future__ import annotations

import re
from collections.abc import Iterator

from msgspec.structs import replace

from reconciler.importers.gunicorn_workers import SYNC_WORKERS_TODO, read_image_file
from reconciler.importers.manifest_writer import generated_secret_block
from reconciler.importers.project.blind_spots import list_blind_spots, list_unapplied_migrations
from reconciler.importers.project.checklist import format_offer, format_step
from reconciler.importers.project.databases import find_database_servers
from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.detection import fill_checklist
from reconciler.importers.project.directory import ProjectDirectory, read_code
from reconciler.importers.project.existing_dockerfile import (
    detect_app_from_dockerfile,
    list_missing_source_todos,
)
from reconciler.importers.project.languages.ruby import list_seed_todos
from reconciler.importers.project.platform_steps import (
    list_database_addon_todos,
    list_platform_todos,
)
from reconciler.importers.project.procfiles import list_unconverted_process_todos
from reconciler.importers.project.scaffold import inspect_storage
from reconciler.importers.project.settings_files import plan_ignore_file
from reconciler.importers.project.sqlite_fallback import find_sqlite_fallback
from reconciler.importers.project.storage import (
    is_in_any,
    is_sqlite_kept,
    plan_storage,
    uses_sqlite,
)
from reconciler.language.read import ManifestReadResult
from reconciler.language.spec import ServiceSpec, Workload

_SETTING_RE = re.compile(r"(?mi)^(?:ENV|export)\s+((?:.*\\\n)*.*)")
_SERVER_CHOICE_RE = re.compile(r"(?i)([\w.]*\.)?(postgres|pgsql|mysql|mariadb|mongodb)[\w+]*(:|$)")
"""The value of a variable that chooses a database server: a URL, or the name of an engine."""
_SERVER_VARIABLE_RE = re.compile(r"(?i).*(UR[LI]|DSN|TYPE|ENGINE|DIALECT|DRIVER|CONNECTION)$")


class ImportedApp:
    """The code in `directory`, which `services` of an imported manifest run."""

    def __init__(
        self, directory: ProjectDirectory, services: list[ServiceSpec], reading: ManifestReadResult
    ) -> None:
        manifest = reading.manifest
        self._directory = directory
        self._services = services
        self._manifest = manifest
        web = self._web = max(services, key=lambda spec: (bool(spec.routes), bool(spec.port)))
        self._cluster_name = reading.project.workload_name(web.name)
        name = web.build.dockerfile if web.build else ""
        app = detect_app_from_dockerfile(directory, name) or DetectedApp(description="")
        self._app = replace(app, command=_format_command(web) or app.command)
        env = {
            variable.key: "".join(getattr(part, "text", "") for part in variable.value)
            for variable in web.env
        }
        dockerfile = read_code(directory, app.dockerfile_name)
        self._workloads: list[Workload] = [*manifest.services, *manifest.tasks]
        commands = "\n".join((app.command, *map(_format_command, self._workloads)))
        self._commands = "\n".join((commands, *_read_scripts(directory, commands, dockerfile)))
        settings = _SETTING_RE.findall(f"{dockerfile}\n{self._commands}")
        self._env = dict(re.findall(r"""(\w+)[= ]["']?([^\s"']*)""", "\n".join(settings))) | env
        dockerfile += "".join(f"\nENV {key}={value!r}" for key, value in env.items())
        self._project = inspect_storage(directory, app.workdir, f"{dockerfile}\n")
        host = web.routes[0].host if web.routes else web.name
        has_tls = any(route.tls for route in web.routes)
        self._checklist = fill_checklist(self._project, self._app, host, has_tls=has_tls)

    def list_todos(self, compose_text: str) -> Iterator[str]:
        builds = [spec.build for spec in self._workloads if spec.build]
        dockerfiles = [build.dockerfile for build in builds]
        dockerfiles += [f"{build.context}/{build.dockerfile}" for build in builds]
        if self._web.build:
            yield from list_blind_spots(self._directory, self._app, dockerfiles)
            yield from plan_ignore_file(self._project, self._app)[1]
            yield from list_missing_source_todos(self._directory, self._app.dockerfile_name)
        yield from list_platform_todos(self._directory, self._app, self._cluster_name)
        yield from list_unconverted_process_todos(self._directory)
        ports = {spec.port for spec in self._manifest.services if spec.port}
        ports |= {server.known.port for server in find_database_servers(self._project.dependencies)}
        yield from list_database_addon_todos(self._directory, ports)
        if self._app.is_static:
            return
        # The import has already checked the workers of each service.
        yield from (todo for todo in self._checklist.todos if todo != SYNC_WORKERS_TODO)
        yield from self._check_variables(compose_text)
        yield from self._check_data()
        yield from self._check_servers()
        commands = [self._checklist.start, self._commands]
        commands += [f"{task.name} {task.image}" for task in self._manifest.tasks]
        yield from list_unapplied_migrations(self._directory, "\n".join(commands))
        yield from list_seed_todos(self._directory, "\n".join(commands))
        has_worker = len(self._services) > 1 or not all(s.port for s in self._manifest.services)
        if not has_worker and (queue := self._checklist.find_queue_without_worker()):
            yield f"no worker was found for {queue}. Unless the web process runs the jobs, add one."

    def _check_variables(self, compose_text: str) -> Iterator[str]:
        checklist = self._checklist
        name = self._web.name
        for key in checklist.random_secrets:
            if key not in self._env:
                secret = f"{name}.{key.lower().replace('_', '-')}"
                offer = format_offer([generated_secret_block(secret, 64)])
                step = format_step("Add to each `env`", f'{key} = "${{secret({secret})}}"')
                yield f"{name} has no {key}. Generate one.\n{offer}\n{step}"
        known = {*self._env, *checklist.random_secrets, *re.findall(r"\$\{?(\w+)", compose_text)}
        known |= {variable.key for spec in self._manifest.services for variable in spec.env}
        wanted = dict.fromkeys((*self._app.secrets, *checklist.env, *self._project.variables))
        if unset := [key for key in wanted if key not in known]:
            yield f"the project asks for {', '.join(unset)}. Set those that it needs in `env`."

    def _check_servers(self) -> Iterator[str]:
        """Name each database that the app has a driver for, but no service and no address."""
        servers = find_database_servers(self._project.dependencies)
        ports = {spec.port for spec in self._manifest.services}
        missing = [
            server
            for server in servers
            if server.known.port not in ports
            and not any(re.search(f"(^|_)({server.prefixes})", key) for key in self._env)
        ]
        has_primary = uses_sqlite(self._project) or any(
            server.is_primary and server not in missing for server in servers
        )
        for server in missing:
            if not (server.is_primary and has_primary):
                yield f"the app has a driver for {server.name}. Give it an address in `env`."

    def _check_data(self) -> Iterator[str]:
        project = self._project
        name = self._web.name
        mounts = [volume.path for volume in self._web.volumes if not volume.ephemeral]
        mounts += [folder.path for folder in self._web.folders]
        storage = plan_storage(project, keep_sqlite=False)
        yield from storage.todos
        for path in storage.mounts:
            if not is_in_any(path, mounts):
                yield f"{name} has no volume for {path}, so each deploy loses its uploads or data."
        choices = [
            key
            for key, value in self._env.items()
            if _SERVER_VARIABLE_RE.match(key) and _SERVER_CHOICE_RE.match(value)
        ]
        has_server = (
            choices
            and any(server.is_primary for server in find_database_servers(project.dependencies))
            and not find_sqlite_fallback(project, choices)
        )
        if uses_sqlite(project) and not (has_server or is_sqlite_kept(project, self._env, mounts)):
            yield (
                f"the app can use SQLite, but {name} has no volume that is known to hold its file. "
                "Keep the file in one, or each deploy loses the database."
            )


def _read_scripts(directory: ProjectDirectory, commands: str, dockerfile: str) -> Iterator[str]:
    """Yield the scripts that commands name, also if the Dockerfile copies them from elsewhere."""
    for script in re.findall(r"[\w./-]*(?:\.sh|entrypoint)\b", commands):
        origins = re.findall(rf"[\w./-]*/{re.escape(script.rpartition('/')[2])}", dockerfile)
        for path in dict.fromkeys((script, *origins)):
            yield read_image_file(directory, ".", path)


def _format_command(spec: Workload) -> str:
    return " ".join((*(spec.entrypoint or ()), *(spec.command or ())))

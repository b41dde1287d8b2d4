"""Generate the files that `mill new` writes to make a project directory deployable."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from reconciler.importers.compose.container_settings import add_default_memory_max
from reconciler.importers.dockerfile_health_check import read_health_check
from reconciler.importers.manifest_writer import (
    TODO_PREFIX,
    ManifestOutputBlock,
    OutputValue,
    format_literal,
    generated_secret_block,
    may_be_secret_variable,
    render_manifest,
    secret_placeholder,
    to_valid_mill_name,
)
from reconciler.importers.project.databases import (
    DatabaseServer,
    create_backup_block,
    describe_service,
    find_database_servers,
)
from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.detection import detect_app
from reconciler.importers.project.directory import (
    ProjectDirectory,
    get_section,
    list_dependencies,
    list_project_root,
    read_code,
    read_json_object,
    read_sources,
)
from reconciler.importers.project.procfiles import entrypoint_runs_arguments, read_procfile
from reconciler.importers.project.settings import (
    find_declared_variables,
    find_fixed_port,
    find_loopback_listener,
    has_root_route,
    inspect_django_settings,
    list_quoted_variables,
    list_read_variables,
)
from reconciler.importers.project.stop_signals import (
    SCRIPT_SHELL_SETTING,
    StartCommand,
    describe_lost_signal,
    pass_signal_on,
)
from reconciler.importers.project.storage import (
    StoragePlan,
    StorageProject,
    plan_storage,
    uses_sqlite,
)
from reconciler.importers.release_settings import add_watch, mark_scheduler

MANIFEST_FILENAME = "app.mill"
_DOCKERIGNORE_DEFAULTS = (
    ".git",
    ".env",
    ".env.*",
    "!.env.example",
    "*.mill",
    "Dockerfile",
    ".dockerignore",
)
"""Paths excluded from every image, mainly to keep passwords out."""
_RANDOM_SECRET_CHARS = {"SECRET_KEY_BASE": 128, "SECRET_KEY": 64}
"""The secret variables that accept any random value, and the length to generate."""
_MIGRATION_RE = re.compile(r"migrate|db:prepare|db upgrade|alembic upgrade")


class ProjectScaffold(NamedTuple):
    """The result of `mill new`: the files that make a directory deployable, keyed by name.

    `todos` says what the user must do before the app works, and `secrets` what they must set.
    """

    description: str
    name: str
    files: dict[str, str]
    assumptions: list[str]
    todos: list[str]
    secrets: list[str]


def generate_scaffold(
    directory: ProjectDirectory,
    directory_name: str,
    domain: str,
    neighbours: Mapping[str, int | None] | None = None,
) -> ProjectScaffold | None:
    """Generate the files needed to deploy a directory, or return None if no app is detected.

    `neighbours` holds the names that the same manifest already uses, each with its service's port.
    Raises NotFound if the app cannot run in a container as it is configured.
    """
    app = detect_app(directory)
    if app is None:
        return None
    return _ScaffoldBuilder(directory, app, directory_name, domain, neighbours or {}).build()


def inspect_storage(directory: ProjectDirectory, workdir: str, dockerfile: str) -> StorageProject:
    """Read a project's code, dependencies and variables."""
    sources = read_sources(directory)
    dependencies = list_dependencies(directory)
    for path, code in sources.items():
        if path.endswith(".prisma"):
            dependencies.update(re.findall(r'provider\s*=\s*"(\w+)"', code))
    variables = find_declared_variables(directory, sources)
    return StorageProject(directory, sources, dependencies, variables, workdir, dockerfile)


class _ScaffoldBuilder:
    """Collects the settings, volumes and TODOs of an app, and renders its files."""

    def __init__(
        self,
        directory: ProjectDirectory,
        app: DetectedApp,
        directory_name: str,
        domain: str,
        neighbours: Mapping[str, int | None],
    ) -> None:
        self._directory, self._app, self._neighbours = directory, app, neighbours
        self._name = to_valid_mill_name(directory_name, neighbours)
        self._names = {*neighbours, self._name}
        self._host = f"{self._name}.{domain}"
        own_dockerfile = "" if app.dockerfile else read_code(directory, app.dockerfile_name)
        self._project = inspect_storage(directory, app.workdir, own_dockerfile)
        self._read_variables = list_read_variables(self._project.sources)
        self._env: dict[str, OutputValue] = {}
        self._generated_secrets: list[ManifestOutputBlock] = []
        self._required_secrets: list[str] = []
        self._dependencies: list[str] = []
        self._assumptions = [text for text in app.notes if not text.startswith(TODO_PREFIX)]
        self._todos = [
            text.removeprefix(TODO_PREFIX) for text in app.notes if text.startswith(TODO_PREFIX)
        ]

    def build(self) -> ProjectScaffold:
        app, processes = self._app, read_procfile(self._directory)
        storage = StoragePlan()
        if not app.is_static:
            self._add_framework_settings()
            has_server = self._add_database_servers()
            keep_sqlite = not has_server and uses_sqlite(self._project)
            storage = plan_storage(self._project, keep_sqlite=keep_sqlite)
            self._env |= storage.env
            self._assumptions += storage.assumptions
            self._todos += storage.todos
            if has_server or keep_sqlite:
                self._add_migration(processes)
        self._add_variable_todo()
        if self._directory.read_text("config/deploy.yml") is not None:
            self._todos.append(
                "config/deploy.yml was not read. To keep the settings and volumes that Kamal uses, "
                f"run: mill import config/deploy.yml -o {MANIFEST_FILENAME} --force"
            )
        blocks = [self._create_web_service(processes.pop("web", ""))]
        if not storage.mounts:  # a service with a volume is recreated, and so cannot be watched
            add_watch(blocks[0])
        start_steps = self._create_start_steps()
        blocks += [self._create_process(*process) for process in processes.items()]
        self._add_shared_settings(blocks, storage.mounts)
        header = [TODO_PREFIX + text for text in self._todos]
        if storage.mounts:
            header.append(
                "Backups require a location. Set it once with: mill volume store LOCATION"
            )
        files = {MANIFEST_FILENAME: render_manifest([*self._generated_secrets, *blocks], header)}
        if app.dockerfile:
            files["Dockerfile"] = app.dockerfile + "\n".join((*storage.steps, *start_steps, ""))
            if ".dockerignore" not in list_project_root(self._directory):
                files[".dockerignore"] = "\n".join((*_DOCKERIGNORE_DEFAULTS, *app.dockerignore, ""))
        todos = [text.partition("\n")[0] for text in self._todos]
        return ProjectScaffold(
            app.description, self._name, files, self._assumptions, todos, self._required_secrets
        )

    def _reserve_name(self, suffix: str) -> str:
        name = to_valid_mill_name(f"{self._name}-{suffix}", self._names)
        self._names.add(name)
        return name

    def _secret_name(self, variable: str) -> str:
        return f"{self._name}.{variable.lower().replace('_', '-').strip('-')}"

    def _add_secret(self, variable: str, generated_chars: int = 0) -> None:
        name = self._secret_name(variable)
        self._env[variable] = secret_placeholder(name)
        if generated_chars:
            self._generated_secrets.append(generated_secret_block(name, generated_chars))
        else:
            self._required_secrets.append(name)

    def _add_framework_settings(self) -> None:
        for variable in self._app.secrets:
            self._add_secret(variable, _RANDOM_SECRET_CHARS.get(variable, 0))
        django = inspect_django_settings(self._project.sources, self._host)
        self._env |= django.env
        self._todos += django.todos
        is_flask = "flask" in self._project.dependencies and "SECRET_KEY" in self._read_variables
        if secret_key := django.secret_key or ("SECRET_KEY" if is_flask else ""):
            self._add_secret(secret_key, _RANDOM_SECRET_CHARS["SECRET_KEY"])

    def _add_database_servers(self) -> bool:
        """Add a TODO for each server that the app has a driver for.

        Return True if the app's database is on a server. Its URL is then a required secret, so that
        the app cannot fall back to a SQLite file that a deploy would lose.
        """
        project = self._project
        servers = find_database_servers(project.dependencies)
        has_sqlite = uses_sqlite(project)
        names = [*project.variables, *self._read_variables, *list_quoted_variables(project.sources)]
        if project.dependencies & {"rails", "dj-database-url"} or any(
            re.search(r"\benv\.db(_url)?\(", code) for code in project.sources.values()
        ):
            names.append("DATABASE_URL")
        has_server = False
        for server in servers:
            if server.is_primary and (
                has_server or (has_sqlite and "rails" in project.dependencies)
            ):
                continue
            variable = next((name for name in names if re.fullmatch(server.variable, name)), "")
            is_required = bool(variable) and server.is_primary
            if is_required:
                self._add_secret(variable)
            self._add_database_todo(server, variable, is_required=is_required)
            has_server = has_server or is_required or (server.is_primary and not has_sqlite)
        return has_server

    def _add_database_todo(
        self, server: DatabaseServer, variable: str, *, is_required: bool
    ) -> None:
        need = (
            f"the app needs {server.name}{' in place of SQLite' * uses_sqlite(self._project)}. "
            f"Set the secret {self._secret_name(variable)} for {variable}"
            if is_required
            else f"the app has a driver for {server.name}. Give it the server's address in `env`"
            + (f", as {variable}" if variable else " (the name of the variable was not found)")
        )
        if neighbour := next(
            (name for name, port in self._neighbours.items() if port == server.port), ""
        ):
            self._dependencies.append(neighbour)
            self._todos.append(
                f"{need}. The service of this manifest is at {neighbour}:{server.port}."
            )
            return
        name = self._reserve_name(server.image.partition(":")[0])
        blocks, url = describe_service(server, name)
        self._todos.append(
            f"{need}, or add the service that {MANIFEST_FILENAME} shows.\n"
            f"{_indent(render_manifest(blocks, []))}\n"
            f'Then add depends_on = ["{name}"] to the app\'s processes, and in their `env`:\n'
            f"  {variable or 'VARIABLE'} = {format_literal(url)}"
        )

    def _add_migration(self, processes: dict[str, str]) -> None:
        """Add a `release` process that migrates the database, unless something else does.

        If the command or its place in the image is uncertain, add a TODO instead.
        """
        app, directory = self._app, self._directory
        scripts = get_section(read_json_object(directory, "package.json"), "scripts")
        start_scripts = [*re.findall(r"[\w./-]+", app.entrypoint), "bin/docker-entrypoint"]
        started = [
            *processes.values(),
            self._project.dockerfile,
            *(str(scripts.get(name)) for name in ("prestart", "start", "start:prod")),
            *(read_code(directory, path.rpartition("/")[2]) for path in start_scripts),
            read_code(directory, "bin/docker-entrypoint") if app.entrypoint else "",
        ]
        if "release" in processes or _MIGRATION_RE.search("\n".join(started)):
            return
        command, is_certain = _find_migration_command(self._project, scripts)
        if command and is_certain and app.dockerfile:
            processes["release"] = command
        elif command:
            task = self._create_process("migrate", command, is_task=True)
            self._todos.append(
                "nothing migrates the database. Add a task with the app's `env` and volumes, as "
                f"{MANIFEST_FILENAME} shows.\n{_indent(render_manifest([task], []))}"
            )

    def _add_variable_todo(self) -> None:
        """List the variables that the project asks for. Example values suit only development."""
        unset = {
            name: row for name, row in self._project.variables.items() if name not in self._env
        }
        if not unset:
            return
        files = ", ".join(dict.fromkeys(row.file for row in unset.values()))
        names = ", ".join(unset)
        if self._app.is_static:
            self._todos.append(
                f"if the build reads {names} (from {files}), declare them with ARG in the "
                "Dockerfile, and set them in `build { args { } }`."
            )
            return
        lines = [
            f"  {name} = "
            + format_literal(
                secret_placeholder(self._secret_name(name)) if may_be_secret_variable(name) else ""
            )
            for name in unset
        ]
        self._todos.append(
            f"the project asks for {names} (in {files}). Set those that it needs in `env`.\n"
            + "\n".join(lines)
            + "\nThe build does not see `env`. For a value that it reads, use `args` or "
            "`secrets` in `build`."
        )

    def _create_web_service(self, command: str) -> ManifestOutputBlock:
        app, project = self._app, self._project
        port = app.port
        if not app.is_port_known and (fixed_port := find_fixed_port(project.sources)):
            port = fixed_port
            self._assumptions = [
                *(text.partition(" and listens on ")[0] for text in self._assumptions),
                f"the code ignores $PORT and listens on port {port}",
            ]
        elif self._is_port_a_guess():
            self._todos.append(
                f"port {port} is a guess, because no code reads $PORT. Set `port` to the one that "
                "the app listens on, which may be in its configuration."
            )
        if not app.is_static and (source := find_loopback_listener(project.sources)):
            self._todos.append(f"{source} listens only on localhost. Make it listen on 0.0.0.0.")
        build = self._create_build_block()
        build.add_comment(
            f"Build the image from the {app.dockerfile_name} in this directory on each deploy."
        )
        web = ManifestOutputBlock(
            "service",
            self._name,
            {"port": port},
            [build, self._create_health_block(), ManifestOutputBlock("route", self._host)],
        )
        if app.needs_init:
            web.add_comment(
                "Run an init process, because Node.js ignores SIGTERM as PID 1.", "init"
            )
        if command and not app.dockerfile and not app.command:
            self._set_command(web, command)
        return web

    def _create_start_steps(self) -> list[str]:
        """Return the end of a generated Dockerfile, or check the command of the project's own."""
        app = self._app
        if not app.command or app.is_static:
            return []
        start = self._pass_signal_on(app.command)
        if not start.gets_signal:
            self._todos.append(describe_lost_signal(self._name))
        elif not app.dockerfile and start.line.split() != app.command.split():
            self._todos.append(
                f"the command of the {app.dockerfile_name} may lose the stop signal.\n"
                f"Start the program with this line, and no ENTRYPOINT that ignores it:\n"
                f"  CMD {start.line}"
            )
        return [*([f"# {start.comment}"] if start.comment else []), f"CMD {start.line}"]

    def _pass_signal_on(self, command: str) -> StartCommand:
        has_bash = SCRIPT_SHELL_SETTING in self._app.dockerfile + self._project.dockerfile
        return pass_signal_on(self._directory, command, has_bash=has_bash)

    def _create_health_block(self) -> ManifestOutputBlock:
        app = self._app
        project = self._project
        own_dockerfile = "" if app.dockerfile else self._directory.read_text(app.dockerfile_name)
        check = read_health_check(own_dockerfile or "", {})
        if check.command:
            health = ManifestOutputBlock(
                "health", attributes={"command": check.command, **check.convert_timings()}
            )
            health.add_comment(f"The HEALTHCHECK of the {app.dockerfile_name}.")
            return health
        path = app.health_path or (
            "/" if app.is_static or has_root_route(project.sources, project.dependencies) else ""
        )
        health = ManifestOutputBlock("health", attributes={"path": path} if path else {"tcp": True})
        health.add_comment(
            "Use any path that returns 2xx when the app is ready."
            if path
            else 'This checks only the port. Better: path = "/health", or any that returns 2xx.'
        )
        return health

    def _is_port_a_guess(self) -> bool:
        """Return True if the app may open its port itself, and nothing shows which one.

        A framework that opens the port for it honours $PORT.
        """
        app, sources = self._app, self._project.sources
        code = "\n".join(sources.values())
        commands = [app.dockerfile or self._project.dockerfile]
        commands += [read_code(self._directory, name) for name in ("Procfile", "package.json")]
        if app.is_static or re.search(r"\$\{?PORT\b|(?i:\bEXPOSE\s)", "\n".join(commands)):
            return False
        if re.search(r"\bPORT\b", code) or find_fixed_port(sources):
            return False
        is_unknown_image = not (app.dockerfile or app.is_port_known)
        return is_unknown_image or bool(
            re.search(r"(?m)^package main\b|\.listen\(|\bserve\(", code)
        )

    def _create_process(
        self, process: str, command: str, *, is_task: bool = False
    ) -> ManifestOutputBlock:
        kind = "task" if is_task or process == "release" else "service"
        block = ManifestOutputBlock(
            kind, self._reserve_name(process), {}, [self._create_build_block()]
        )
        self._set_command(block, command)
        if kind == "task":
            block.attributes["run"] = "before"
            block.add_comment("Run to completion before a new version receives traffic.", "run")
        else:
            block.attributes["stop_timeout"] = "30s"
            block.add_comment(
                "Time to finish a job after the stop signal, as on Heroku.", "stop_timeout"
            )
            mark_scheduler(block, process, command)
        return block

    def _set_command(self, block: ManifestOutputBlock, command: str) -> None:
        """Make a block run a shell command, in a way that `mill run` can replace."""
        start = self._pass_signal_on(command)
        if not entrypoint_runs_arguments(self._directory, self._app.entrypoint):
            block.attributes["entrypoint"] = ()
        block.attributes["command"] = ("sh", "-c", start.line)
        if start.comment:
            block.add_comment(start.comment, "command")
        if not start.gets_signal and block.kind == "service":
            self._todos.append(describe_lost_signal(block.label))

    def _create_build_block(self) -> ManifestOutputBlock:
        block = ManifestOutputBlock("build")
        if self._app.dockerfile_name != "Dockerfile":
            block.attributes["dockerfile"] = self._app.dockerfile_name
        return block

    def _add_shared_settings(self, blocks: list[ManifestOutputBlock], mounts: list[str]) -> None:
        """Give each process of the app the same environment, dependencies and volumes."""
        volumes = {path: self._reserve_name(path.rpartition("/")[2]) for path in mounts}
        for block in blocks:
            if self._app.needs_init:
                block.attributes["init"] = True
            if self._dependencies:
                block.attributes["depends_on"] = self._dependencies
            add_default_memory_max(block)
            if self._env:
                block.blocks.insert(0, ManifestOutputBlock("env", attributes=self._env))
            for path, name in volumes.items():
                volume = ManifestOutputBlock("volume", name, {"path": path, "size": "10Gi"})
                if len(blocks) > 1:
                    volume.attributes["shared"] = True
                if block is blocks[0]:
                    volume.blocks.append(create_backup_block())
                block.blocks.append(volume)


def _find_migration_command(
    project: StorageProject, scripts: dict[str, object]
) -> tuple[str, bool]:
    """Return the command that migrates the database, or "", and whether it is certain."""
    directory = project.directory
    if "manage.py" in project.sources:
        return "python manage.py migrate --noinput", True
    if "rails" in project.dependencies:
        return "bundle exec rails db:prepare", True
    if "prisma" in project.dependencies and directory.list_directory("prisma/migrations"):
        return "node_modules/.bin/prisma migrate deploy", True
    if "flask-migrate" in project.dependencies:
        return "flask db upgrade", False
    if "alembic.ini" in list_project_root(directory):
        return "alembic upgrade head", False
    script = next(
        (name for name in scripts if re.fullmatch(r"(db:)?(migrate|push)[\w:]*", name)), ""
    )
    return script and f"npm run {script}", False


def _indent(manifest: str) -> str:
    """Indent manifest text, so that a comment shows it unwrapped."""
    return "\n".join(f"  {line}" for line in manifest.splitlines() if line)

"""Generate the files that `mill new` writes to make a project directory deployable."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping
from typing import NamedTuple

from reconciler.importers.compose.container_settings import add_default_memory_max
from reconciler.importers.development_servers import find_development_server
from reconciler.importers.dockerfile_health_check import read_health_check
from reconciler.importers.manifest_writer import (
    TODO_PREFIX,
    ManifestOutputBlock,
    OutputValue,
    format_literal,
    generated_secret_block,
    join_manifest_parts,
    may_be_secret_variable,
    render_manifest,
    secret_placeholder,
    to_valid_mill_name,
)
from reconciler.importers.project.blind_spots import (
    describe_unread_dependencies,
    list_unapplied_migrations,
)
from reconciler.importers.project.checklist import format_offer, format_step
from reconciler.importers.project.database_plan import DatabasePlan
from reconciler.importers.project.databases import REDIS_QUEUES
from reconciler.importers.project.detected_app import DOCKERFILE_HEADER, DetectedApp
from reconciler.importers.project.detection import detect_app, fill_checklist
from reconciler.importers.project.directory import (
    ProjectDirectory,
    get_section,
    list_dependencies,
    read_code,
    read_json_object,
    read_sources,
)
from reconciler.importers.project.existing_dockerfile import provides_bash, read_default_command
from reconciler.importers.project.inference import (
    add_longer_watch,
    allow_slow_probes,
    has_inference_library,
)
from reconciler.importers.project.languages.ruby import list_seed_todos
from reconciler.importers.project.platform_steps import (
    list_database_addon_todos,
    list_platform_todos,
)
from reconciler.importers.project.process_kinds import (
    ExtraProcess,
    has_own_workers,
    read_extra_processes,
)
from reconciler.importers.project.procfiles import (
    choose_shell,
    entrypoint_runs_arguments,
    is_same_command,
    read_procfile,
    starts_bash,
)
from reconciler.importers.project.settings import (
    DeclaredVariable,
    find_declared_variables,
    find_fixed_port,
    has_root_route,
    list_read_variables,
    select_production_code,
)
from reconciler.importers.project.settings_files import plan_ignore_file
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
from reconciler.importers.release_settings import mark_scheduler, only_enqueues_jobs
from reconciler.language.project_settings import ProjectSettings
from reconciler.language.spec import ServiceSpec

MANIFEST_FILENAME = "app.mill"
_RANDOM_SECRET_CHARS = {"SECRET_KEY_BASE": 128, "SECRET_KEY": 64}
"""The secret variables that accept any random value, and the length to generate."""
_MIGRATION_RE = re.compile(r"migrate|db:prepare|db upgrade|alembic upgrade")
_PORT_READ_PATTERN = (
    r"""([(\[,]\s*|\w:)["']PORT["',](?!\s*:)|(?i:env)\w*\??\.PORT\b"""
    r"|\bPORT\b[^{}]*\} *= *[\w.]*env\b"
)
"""PORT as an argument, an index, a tag of a Go struct, or a member of the environment."""
_OTHER_SOURCE_SUFFIXES = (".ex", ".exs", ".java", ".kt")
"""Further languages whose reads of variables `list_read_variables` recognizes."""


class ScaffoldOptions(NamedTuple):
    """The options of `mill new`.

    `development_env` holds the variables of the services that it omits from a Compose file for
    development, and is None without such a file. `project` is that of the manifest which the app
    joins. `development_port` is the port of the omitted service that runs the app, or 0.
    """

    domain: str
    databases: bool = False
    tls: bool = False
    development_env: Mapping[str, DeclaredVariable] | None = None
    project: ProjectSettings = ProjectSettings()
    development_port: int = 0


class ProjectScaffold(NamedTuple):
    """The result of `mill new`: the files that make a directory deployable, keyed by name.

    `todos` says what the user must do before the app works, and `secrets` what they must set.
    `processes` says what became of each process of the Procfile, and of each that mill added.
    """

    description: str
    name: str
    files: dict[str, str]
    assumptions: list[str]
    todos: list[str]
    secrets: list[str]
    new_databases: tuple[str, ...] = ()
    needs_no_other_database: bool = False
    processes: tuple[str, ...] = ()


def generate_scaffold(
    directory: ProjectDirectory,
    directory_name: str,
    options: ScaffoldOptions,
    neighbours: Mapping[str, ServiceSpec | None] | None = None,
) -> ProjectScaffold | None:
    """Generate the files needed to deploy a directory, or return None if no app is detected.

    `neighbours` holds the names that the same manifest already uses, each with its service, if any.
    Raises NotFound if the app cannot run in a container as it is configured.
    """
    app = detect_app(directory)
    if app is None:
        return None
    return _ScaffoldBuilder(directory, app, directory_name, options, neighbours or {}).build()


def inspect_storage(directory: ProjectDirectory, workdir: str, dockerfile: str) -> StorageProject:
    """Read a project's code, dependencies and variables."""
    sources = read_sources(directory)
    dependencies = list_dependencies(directory)
    for path, code in sources.items():
        if path.endswith(".prisma"):
            dependencies.update(re.findall(r'provider\s*=\s*"(\w+)"', code))
    variables = find_declared_variables(directory, sources)
    production_code = select_production_code(sources, dockerfile)
    return StorageProject(
        directory, sources, dependencies, variables, workdir, dockerfile, production_code
    )


class _ScaffoldBuilder:
    """Collects the settings, volumes and TODOs of an app, and renders its files."""

    def __init__(
        self,
        directory: ProjectDirectory,
        app: DetectedApp,
        directory_name: str,
        options: ScaffoldOptions,
        neighbours: Mapping[str, ServiceSpec | None],
    ) -> None:
        self._directory = directory
        self._app = app
        self._neighbours = neighbours
        self._name = to_valid_mill_name(directory_name, neighbours)
        self._names = {*neighbours, self._name}
        self._host = f"{self._name}.{options.domain}"
        self._options = options
        own_dockerfile = "" if app.dockerfile else read_code(directory, app.dockerfile_name)
        self._project = inspect_storage(directory, app.workdir, own_dockerfile)
        self._project = self._project._replace(
            variables={**(options.development_env or {}), **self._project.variables}
        )
        self._checklist = fill_checklist(self._project, app, self._host, has_tls=options.tls)
        self._runs_model = not app.is_static and has_inference_library(self._project.dependencies)
        self._databases = DatabasePlan(
            self._project,
            list(filter(None, neighbours.values())),
            options.databases,
            self._reserve_name,
            self._add_secret,
        )
        self._env: dict[str, OutputValue] = {}
        self._generated_secrets: list[ManifestOutputBlock] = []
        self._required_secrets: list[str] = []
        self._outcome_by_process: dict[str, str] = {}
        self._assumptions = [text for text in app.notes if not text.startswith(TODO_PREFIX)]
        self._todos = [
            text.removeprefix(TODO_PREFIX) for text in app.notes if text.startswith(TODO_PREFIX)
        ]

    def build(self) -> ProjectScaffold:
        app = self._app
        procfile = read_procfile(self._directory)
        extras = read_extra_processes(self._directory)
        stopped = {name: process for name, process in extras.items() if not process.starts}
        processes = {name: command for name, command in procfile.items() if name not in stopped}
        self._todos += list_platform_todos(self._directory, app, self._cluster_name(self._name))
        storage = StoragePlan()
        if not app.is_static:
            self._add_framework_settings()
            self._add_database_servers()
            has_server = self._databases.has_server
            keep_sqlite = not has_server and uses_sqlite(self._project)
            storage = plan_storage(self._project, keep_sqlite=keep_sqlite)
            self._env |= storage.env
            self._assumptions += storage.assumptions
            self._todos += storage.todos
            self._add_migration(processes, has_database=has_server or keep_sqlite)
            commands = (self._read_start_commands(), *processes.values(), *self._todos)
            self._todos += list_seed_todos(self._directory, "\n".join(commands))
            self._add_workers(processes)
        addon_todos = list_database_addon_todos(self._directory, self._databases.ports)
        self._todos += addon_todos
        self._add_variable_todo()
        ignore_file, todos = plan_ignore_file(self._project, app)
        self._todos += todos
        blocks = [self._create_web_service(processes.pop("web", ""))]
        is_routed = any(block.kind == "route" for block in blocks[0].blocks)
        # A service with other data than uploads is recreated, and so cannot be watched.
        if is_routed and self._runs_model and (storage.has_only_uploads or not storage.mounts):
            health = next(block for block in blocks[0].blocks if block.kind == "health")
            add_longer_watch(blocks[0], health)
        start_steps = self._create_start_steps()
        blocks += [self._create_process(*process) for process in processes.items()]
        blocks += [self._create_stopped_process(*process) for process in stopped.items()]
        self._add_shared_settings(blocks, storage)
        if self._is_migrated_at_start and "release" not in processes:
            for worker in blocks[1:]:
                worker.attributes["depends_on"] = [*self._databases.services, self._name]
                worker.add_comment(
                    f"{self._name} migrates the database when it starts.", "depends_on"
                )
        blocks += self._databases.blocks
        self._todos = list(dict.fromkeys(self._todos))
        header = [TODO_PREFIX + text for text in self._todos]
        if storage.mounts or self._databases.blocks:
            header.append(
                "Backups require a location. Set it once with: mill volume store LOCATION"
            )
        manifest = render_manifest([*self._generated_secrets, *blocks], header)
        files = {MANIFEST_FILENAME: join_manifest_parts(manifest)}
        if app.dockerfile:
            steps = list(storage.steps)
            for variable, value, reason in self._checklist.defaults:
                steps += [*(f"# {line}" for line in reason.splitlines()), f"ENV {variable}={value}"]
            ending = "\n".join((*steps, *start_steps, ""))
            files["Dockerfile"] = DOCKERFILE_HEADER + app.dockerfile + ending
        todos = [text.partition("\n")[0] for text in self._todos]
        database_todos = [*self._databases.todos, *addon_todos]
        outcomes = [f"{name} {self._outcome_by_process[name]}" for name in procfile]
        outcomes += [
            f"{name} was added, and {self._outcome_by_process[name]}"
            for name in processes
            if name not in procfile
        ]
        return ProjectScaffold(
            app.description,
            self._name,
            files | ignore_file,
            self._assumptions,
            todos,
            self._required_secrets,
            tuple(self._databases.services) if self._options.databases else (),
            not (database_todos or describe_unread_dependencies(self._directory, app)),
            tuple(outcomes),
        )

    def _cluster_name(self, name: str) -> str:
        return self._options.project.workload_name(name)

    def _reserve_name(self, suffix: str) -> str:
        name = to_valid_mill_name(f"{self._name}-{suffix}", self._names)
        self._names.add(name)
        return name

    def _secret_name(self, variable: str) -> str:
        return f"{self._name}.{variable.lower().replace('_', '-').strip('-')}"

    def _add_secret(self, variable: str, generated_chars: int = 0) -> str:
        """Give a variable a generated or a required secret, and return its name in the cluster."""
        name = self._secret_name(variable)
        self._env[variable] = secret_placeholder(name)
        stored_name = self._options.project.secret_name(name)
        if generated_chars:
            self._generated_secrets.append(generated_secret_block(name, generated_chars))
        else:
            self._required_secrets.append(stored_name)
        return stored_name

    def _add_framework_settings(self) -> None:
        for variable in self._app.secrets:
            self._add_secret(variable, _RANDOM_SECRET_CHARS.get(variable, 0))
        checklist = self._checklist
        if not self._app.dockerfile:
            self._env |= {variable: value for variable, value, _ in checklist.defaults}
        self._env |= checklist.env
        self._todos += checklist.todos
        for variable in dict.fromkeys(checklist.random_secrets):
            self._add_secret(variable, _RANDOM_SECRET_CHARS["SECRET_KEY"])

    def _add_database_servers(self) -> None:
        plan = self._databases
        plan.add_servers()
        self._env |= plan.env
        self._assumptions += plan.assumptions
        self._todos += plan.todos

    @property
    def _is_migrated_at_start(self) -> bool:
        return bool(_MIGRATION_RE.search(self._read_start_commands()))

    def _read_start_commands(self) -> str:
        app = self._app
        scripts = get_section(read_json_object(self._directory, "package.json"), "scripts")
        paths = [path.rpartition("/")[2] for path in re.findall(r"[\w./-]+", app.entrypoint)]
        paths += ["bin/docker-entrypoint"] if app.entrypoint else []
        commands = [self._checklist.start, str(scripts.get("prestart"))]
        commands += [read_code(self._directory, path) for path in paths]
        return "\n".join(commands)

    def _add_migration(self, processes: dict[str, str], *, has_database: bool) -> None:
        """Add a `release` process that migrates the database, unless something else does.

        If the command or its place in the image is uncertain, add a TODO instead. A guess is safe
        with `--databases`, unless the database is an existing one.
        """
        app = self._app
        if "release" in processes or self._is_migrated_at_start:
            return
        commands = "\n".join((*processes.values(), self._read_start_commands()))
        if not self._checklist.migrations:
            self._todos += list_unapplied_migrations(self._directory, commands)
            return
        if not has_database or _MIGRATION_RE.search(commands):
            return
        migration = self._checklist.migrations[0]
        self._todos += [migration.todo] if migration.todo else []
        own_dockerfile = self._directory.read_text(app.dockerfile_name) or ""
        if migration.obstacle:
            task = self._create_process("migrate", migration.command, is_task=True)
            self._todos.append(
                f"no task migrates the database, because {migration.obstacle}.\nIf nothing else "
                f"does, make this one work, and give it the app's `env`:\n{format_offer([task])}"
            )
        elif migration.is_certain and (
            app.dockerfile or own_dockerfile.startswith(DOCKERFILE_HEADER)
        ):
            processes["release"] = migration.command
        elif self._options.databases and not self._databases.may_be_external:
            processes["release"] = migration.command
            self._assumptions.append(f"`{migration.command}` migrates the database")
        else:
            task = self._create_process("migrate", migration.command, is_task=True)
            self._todos.append(
                "nothing migrates the database. Add a task with the app's `env` and volumes, as "
                f"{MANIFEST_FILENAME} shows.\n{format_offer([task])}"
            )

    def _add_workers(self, processes: dict[str, str]) -> None:
        """Add the processes of the job queue, unless the project starts its own."""
        dependencies = self._project.dependencies
        if self._checklist.starts_worker() or has_own_workers(self._directory):
            return
        workers = self._checklist.workers
        self._todos += self._checklist.worker_todos
        if workers and dependencies & REDIS_QUEUES and "REDIS_URL" not in self._env:
            # A worker without its broker would fail the deploy.
            step = "Add a driver for Redis" if self._options.databases else "Use --databases"
            self._todos.append(
                "nothing runs the jobs, because their broker is not connected.\n"
                + format_step(
                    f"{step}. For your own broker, run `mill new --force` with a Procfile",
                    *(f"{name}: {command}" for name, command in workers.items()),
                )
            )
            return
        for name, command in workers.items():
            processes[name] = command
            self._assumptions.append(f"the job queue needs `{command}`")
        if not workers and (queue := self._checklist.find_queue_without_worker()):
            self._todos.append(
                f"no worker was found for {queue}. Unless the web process runs the jobs, add "
                "`worker: COMMAND` to the Procfile, and run `mill new` again with --force."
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
        app = self._app
        project = self._project
        port = app.port
        if 0 < self._checklist.port < 65536:
            port = self._checklist.port
            self._assumptions = [text for text in self._assumptions if text != app.port_guess]
        elif not app.is_port_known and (fixed_port := find_fixed_port(project.sources)):
            port = fixed_port
            self._assumptions = [
                *(text.partition(" and listens on ")[0] for text in self._assumptions),
                f"the code ignores $PORT and listens on port {port}",
            ]
        elif self._options.development_port and not (app.dockerfile or app.is_port_known):
            port = self._options.development_port
            self._assumptions = [text for text in self._assumptions if text != app.port_guess]
            self._assumptions.append(f"the app listens on port {port}, as in the Compose file")
        elif self._is_port_a_guess():
            has_fly_file = self._directory.read_text("fly.toml") is not None
            place = "fly.toml" if has_fly_file else "its configuration"
            self._todos.append(
                f"port {port} is a guess, because no use of $PORT was found. Set `port` "
                f"to the one that the app listens on, which may be in {place}."
            )
        build = self._create_build_block()
        build.add_comment(
            f"Build the image from the {app.dockerfile_name} in this directory on each deploy."
        )
        web = ManifestOutputBlock(
            "service",
            self._name,
            {"port": port},
            [build, self._create_health_block(), *self._create_routes()],
        )
        if app.needs_init:
            web.add_comment(
                "Run an init process, because Node.js ignores SIGTERM as PID 1.", "init"
            )
        if command:
            self._convert_web_process(web, command)
        return web

    def _convert_web_process(self, web: ManifestOutputBlock, command: str) -> None:
        """Run the Procfile's `web`, unless the image has a command of its own."""
        app = self._app
        self._outcome_by_process["web"] = f"runs as the service {web.label}"
        if app.dockerfile:
            if app.is_static:
                self._outcome_by_process["web"] = "is not used, because nginx serves the site"
        elif not app.command:
            self._set_command(web, command)
        elif not self._is_dockerfile_command(command):
            self._outcome_by_process["web"] = (
                f"is not used, because the service {web.label} runs the {app.dockerfile_name}'s CMD"
            )
            self._todos.append(
                f"the {app.dockerfile_name}'s CMD runs, and differs from the Procfile's web. CMD "
                f"is `{app.command.removeprefix('exec ')}`, and web is `{command}`. If the app "
                "needs the second command, put it into CMD."
            )

    def _is_dockerfile_command(self, command: str) -> bool:
        """Return True if the Dockerfile runs a command, with or without its ENTRYPOINT."""
        app = self._app
        own_commands = (app.command, read_default_command(self._directory, app.dockerfile_name))
        spellings = (command, self._pass_signal_on(command).line)
        return any(is_same_command(own, line) for own in own_commands for line in spellings)

    def _create_routes(self) -> list[ManifestOutputBlock]:
        """Return the app's route, unless its image is evidently the one for development."""
        route = self._create_route()
        server = "" if self._app.is_static else find_development_server(self._checklist.start)
        if not server:
            return [route]
        todo = f"`{server}` is a development server. Start one for production instead."
        if self._options.development_env is None:
            self._todos.append(todo)
            return [route]
        self._todos.append(
            f"{todo} Until then, the app has no route.\nAdd:\n{format_offer([route])}"
        )
        return []

    def _create_route(self) -> ManifestOutputBlock:
        route = ManifestOutputBlock("route", self._host, {"tls": True} if self._options.tls else {})
        if self._checklist.needs_sticky_route:
            route.attributes["sticky"] = True
            route.add_comment("A session and its uploads exist in only one replica.", "sticky")
        if repeats := [name for name, value in self._env.items() if self._host in str(value)]:
            route.add_comment(f"If you change this host, change it in {', '.join(repeats)} too.")
        if "--from=build" in self._app.dockerfile and self._app.is_static:
            route.add_comment(
                "After a release, an open tab gets 404 for its old scripts: see "
                "docs/reference/ingress.md"
            )
        if names := self._checklist.removed_headers:
            headers = ManifestOutputBlock("request_headers", attributes=dict.fromkeys(names, ""))
            headers.add_comment("The server trusts the ingress, so clients must not set these.")
            route.blocks.append(headers)
        if self._checklist.has_uncontrolled_caching:
            headers = ManifestOutputBlock("headers", attributes={"Last-Modified": ""})
            headers.add_comment("With this header, browsers keep the previous release's pages.")
            route.blocks.append(headers)
        return route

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
        line = start.line
        if app.dockerfile and self._choose_shell(self._name, line) == "bash":
            line = json.dumps(["bash", "-c", line], ensure_ascii=False)
        return [*([f"# {start.comment}"] if start.comment else []), f"CMD {line}"]

    def _choose_shell(self, workload: str, command: str) -> str:
        """Return the shell for a command. Add a TODO if it needs a bash that may be missing."""
        shell = choose_shell(command)
        if provides_bash(self._app.dockerfile or self._project.dockerfile):
            return shell
        if shell == "bash" or starts_bash(self._directory, command):
            self._todos.append(
                f"the command of {workload} needs bash, which the image may lack. Install it in "
                f"the {self._app.dockerfile_name}, on Alpine with `RUN apk add --no-cache bash`."
                + " Then run the command with `bash -c`."
                * (shell == "bash")
            )
        return "sh"

    def _pass_signal_on(self, command: str) -> StartCommand:
        has_bash = SCRIPT_SHELL_SETTING in self._app.dockerfile + self._project.dockerfile
        return pass_signal_on(self._directory, command, has_bash=has_bash)

    def _create_health_block(self) -> ManifestOutputBlock:
        app = self._app
        own_dockerfile = "" if app.dockerfile else self._directory.read_text(app.dockerfile_name)
        check = read_health_check(own_dockerfile or "", {})
        if check.command:
            health = ManifestOutputBlock(
                "health", attributes={"command": check.command, **check.convert_timings()}
            )
            health.add_comment(f"The HEALTHCHECK of the {app.dockerfile_name}.")
        else:
            health = self._create_network_check()
        if self._runs_model and not check.timeout_s:
            allow_slow_probes(health)
        return health

    def _create_network_check(self) -> ManifestOutputBlock:
        app = self._app
        project = self._project
        path = app.health_path or (
            "/" if app.is_static or has_root_route(project.sources, project.dependencies) else ""
        )
        if self._checklist.health_path is not None:
            path = self._checklist.health_path
        if not path and "gunicorn" in self._checklist.start:
            self._todos += self._checklist.neutral_path_todos
            return self._checklist.create_response_check()
        if not path and self._runs_model:
            return self._checklist.create_response_check("The port stays open while a model hangs")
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
        app = self._app
        sources = self._project.sources
        code = "\n".join(sources.values())
        commands = [app.dockerfile or self._project.dockerfile]
        commands += [read_code(self._directory, name) for name in ("Procfile", "package.json")]
        if app.is_static or re.search(r"\$\{?PORT\b|(?i:\bEXPOSE\s)", "\n".join(commands)):
            return False
        if self._checklist.has_setting(_PORT_READ_PATTERN) or find_fixed_port(sources):
            return False
        other_code = read_sources(self._directory, _OTHER_SOURCE_SUFFIXES)
        if "PORT" in list_read_variables(select_production_code(other_code, "")):
            return False
        own_dockerfile = self._directory.read_text(app.dockerfile_name) or ""
        is_generated = app.dockerfile or own_dockerfile.startswith(DOCKERFILE_HEADER)
        is_unknown_image = not (is_generated or app.is_port_known)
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
        self._outcome_by_process[process] = f"runs as the {kind} {block.label}"
        if kind == "task":
            self._outcome_by_process[process] += ", before each release"
            block.attributes["run"] = "before"
            block.add_comment("Run to completion before a new version receives traffic.", "run")
        else:
            mark_scheduler(block, process, command)
        return block

    def _create_stopped_process(self, name: str, process: ExtraProcess) -> ManifestOutputBlock:
        block = self._create_process(name, process.command)
        block.attributes["replicas"] = 0
        reason = "app.json gives it a quantity of 0"
        if process.quantity is None:
            reason = "it may be a one-off command"
        self._outcome_by_process[name] = f"does not run: the service {block.label} has replicas = 0"
        shell = self._choose_shell(block.label, process.command)
        words = ["mill", "run", self._cluster_name(block.label), "--", shell, "-c", process.command]
        self._todos.append(
            f"the process {name} does not run, because {reason}. To keep it running, set "
            f"replicas = 1 in the service {block.label}.\n"
            + format_step("To run it once", shlex.join(words))
        )
        return block

    def _set_command(self, block: ManifestOutputBlock, command: str) -> None:
        """Make a block run a shell command, in a way that `mill run` can replace."""
        start = self._pass_signal_on(command)
        if not entrypoint_runs_arguments(self._directory, self._app.entrypoint):
            block.attributes["entrypoint"] = ()
        block.attributes["command"] = (
            self._choose_shell(block.label, start.line),
            "-c",
            start.line,
        )
        if start.comment:
            block.add_comment(start.comment, "command")
        if not start.gets_signal and block.kind == "service":
            self._todos.append(describe_lost_signal(block.label))

    def _create_build_block(self) -> ManifestOutputBlock:
        block = ManifestOutputBlock("build")
        if self._app.dockerfile_name != "Dockerfile":
            block.attributes["dockerfile"] = self._app.dockerfile_name
        return block

    def _add_shared_settings(self, blocks: list[ManifestOutputBlock], storage: StoragePlan) -> None:
        """Give each process of the app the same environment, dependencies and volumes."""
        volumes = {path: self._reserve_name(path.rpartition("/")[2]) for path in storage.mounts}
        for block in blocks:
            if self._app.needs_init:
                block.attributes["init"] = True
            if self._databases.services:
                block.attributes["depends_on"] = self._databases.services
            add_default_memory_max(block)
            if self._env:
                env = ManifestOutputBlock("env", attributes=self._env)
                for variable, _, reason in self._checklist.defaults:
                    env.add_comment(reason, variable)
                block.blocks.insert(0, env)
            if storage.has_only_uploads and block.attributes.get("singleton"):
                # A writer that stops first would turn off the watch of the whole release.
                if only_enqueues_jobs(str(block.attributes.get("command"))):
                    continue
            elif storage.has_only_uploads and block.kind == "service":
                block.attributes["strategy"] = "surge"
                block.add_comment(
                    "Two versions may share uploads. Remove this if a volume gets a database.",
                    "strategy",
                )
            for path, name in volumes.items():
                volume = ManifestOutputBlock("volume", name, {"path": path, "size": "10Gi"})
                if len(blocks) > 1 or storage.has_only_uploads:
                    volume.attributes["shared"] = True
                block.blocks.append(volume)

"""Detect a project's language and framework from its files, and generate a Dockerfile for it."""

from __future__ import annotations

import posixpath
import re
import shlex
import tomllib
from collections.abc import Iterable, Iterator

import msgspec

from reconciler.errors import NotFound
from reconciler.importers.manifest_writer import TODO_PREFIX
from reconciler.importers.project import versions
from reconciler.importers.project.copied_sources import find_missing_sources
from reconciler.importers.project.directory import (
    ProjectDirectory,
    get_section,
    list_gems,
    list_npm_dependencies,
    list_project_root,
    read_code,
    read_json_object,
    read_sources,
)
from reconciler.importers.project.procfiles import add_exec, read_procfile
from reconciler.importers.project.settings import find_django_settings

_LOOPBACK_SERVER_RE = re.compile(r"(?<![\w.])(uvicorn|hypercorn|daphne|runserver|flask run)(\s|$)")
"""Servers that listen only on 127.0.0.1 by default."""


class DetectedApp(msgspec.Struct, frozen=True, kw_only=True):
    """An application detected in a project directory.

    - `description`: its kind, and the file that it was detected from.
    - `dockerfile`: the Dockerfile to write, or "" if one exists.
    - `dockerfile_name`: the name of the file to build.
    - `port`: the port that it listens on.
    - `is_port_known`: False if the port is a default that the code may ignore.
    - `notes`: guesses that the user should check, and TODOs, which start with `TODO_PREFIX`.
    - `secrets`: required environment variables that are secret.
    - `dockerignore`: paths to exclude from the image.
    - `health_path`: a path that returns 2xx once the app works, or "" if none is known.
    - `needs_init`: whether it needs an init process; as PID 1, Node.js ignores SIGTERM until it is
      killed.
    - `is_static`: whether the image only serves files.
    - `workdir`: the image's working directory, or "" if it is unknown.
    - `entrypoint`: the existing Dockerfile's ENTRYPOINT as written, or "".
    - `has_command`: whether the Dockerfile says what to run.
    """

    description: str
    dockerfile: str = ""
    dockerfile_name: str = "Dockerfile"
    port: int = 8000
    is_port_known: bool = False
    notes: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    dockerignore: tuple[str, ...] = ()
    health_path: str = ""
    needs_init: bool = False
    is_static: bool = False
    workdir: str = "/app"
    entrypoint: str = ""
    has_command: bool = True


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
    app = next(filter(None, (detect(directory) for detect in detectors)), None)
    if app is None or not app.dockerfile or app.is_static:
        return app
    return msgspec.structs.replace(app, notes=(*app.notes, *_list_start_todos(directory, app)))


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


def render_dockerfile(
    base: str, steps: Iterable[str], *, port: int, start: str, settings: str = ""
) -> str:
    """Render a single-stage Dockerfile. `settings` holds extra environment variables.

    The program starts through a shell, so that $PORT is expanded, and with `exec`, so that it
    receives stop signals.
    """
    lines = (
        f"FROM {base}",
        "WORKDIR /app",
        *steps,
        f"ENV PORT={port} {settings}".rstrip(),
        f"CMD {add_exec(start)}",
    )
    return "\n".join(lines) + "\n"


def missing_entry_point_hint(name: str) -> str:
    """Return instructions for the user when none of the usual entry point files exists."""
    return (
        f"{TODO_PREFIX}{name} not found: set the start command in the last line of the Dockerfile, "
        "and make the app listen on 0.0.0.0:$PORT"
    )


# JavaScript and TypeScript apps, and static sites built with their tools.


NODEJS_PORT = 3000
_NODEJS_DOCKERIGNORE = ("**/node_modules", "npm-debug.log")
_JAVASCRIPT_ENTRY_POINTS = tuple(
    f"{directory}{name}"
    for directory in ("", "src/")
    for name in ("server.js", "index.js", "app.js", "main.js", "server.mjs", "index.mjs")
)
_TYPESCRIPT_ENTRY_POINTS = ("index.ts", "server.ts", "src/index.ts", "src/server.ts")
"""Bun runs these without a compile step."""
_NATIVE_NPM_PACKAGE_RE = re.compile(
    r'"(bcrypt|better-sqlite3|canvas|libpq|node-gyp|pg-native|prisma|sqlite3)"'
    '|"(git\\+|git:|github:)'
)
"""Packages that need a compiler, git or a system library to install, all of which slim images lack.
"""
_NATIVE_BUILD_TOOL_RE = re.compile(
    r"""[\s"'/](nan|node-gyp|node-pre-gyp|prebuild-install)["']?[@:]"""
)
"""Native build tools in a lock file. Many packages ship prebuilt binaries, but not for every
Node.js version.
"""
_INSTALL_BUILD_TOOLS_STEP = (
    "RUN apt-get update && apt-get install -y --no-install-recommends "
    "ca-certificates g++ git make python3"
)
"""No Bun image includes these tools."""
_JS_PACKAGE_MANAGERS = (
    ("bun.lock", "bun", "bun install --frozen-lockfile"),
    ("bun.lockb", "bun", "bun install --frozen-lockfile"),
    ("pnpm-lock.yaml", "pnpm", "pnpm install --frozen-lockfile"),
    ("yarn.lock", "yarn", "yarn install --frozen-lockfile"),
    ("npm-shrinkwrap.json", "npm", "npm ci"),
    ("package-lock.json", "npm", "npm ci"),
)
"""Rows of (lock file, package manager, command that installs the locked packages)."""
_BUN_COMMAND_RE = re.compile(r"(?:^|[;&|(])\s*(?:\w+=\S*\s+)*bunx?(?:\s|$)")
_INSTALL_NEEDS_SOURCES_RE = re.compile(
    r'"((pre|post)?install|prepare|patchedDependencies)":'
    r'|"(file|link|patch|portal):'
)
"""Entries in package.json that make installation need other project files, as `prisma generate`
does.
"""
_START_COMMAND_BY_FRAMEWORK = {
    "@astrojs/node": "env HOST=0.0.0.0 node dist/server/entry.mjs",
    "@sveltejs/adapter-node": "node build",
    "next": "node_modules/.bin/next start",
    "nuxt": "node .output/server/index.mjs",
}
"""The command that starts each framework's build output, if package.json has no start script."""
_OUTPUT_DIR_BY_SITE_TOOL = {
    "@angular/cli": "dist/*/browser",
    "@docusaurus/core": "build",
    "@sveltejs/adapter-static": "build",
    "@vue/cli-service": "dist",
    "astro": "dist",
    "gatsby": "public",
    "next": "out",
    "react-scripts": "build",
    "vite": "dist",
}
"""The directory to which each tool writes a static site."""
_NODEJS_SERVER_PACKAGES = frozenset(
    {"express", "fastify", "koa", "hono"}
    | {"@remix-run/node", "@react-router/node", "@solidjs/start", "@tanstack/react-start"}
)
"""With one of these, Vite builds only a part of the app."""
_DEV_SERVER_RE = re.compile(
    r"\b(astro dev|next dev|docusaurus start|gatsby develop|ng serve|react-scripts start"
    r"|vite(?= (?:dev|preview|serve|-)|\s*$))"
)
"""Development servers, which the `start` script of a static site usually runs."""


def detect_nodejs(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect a JavaScript or TypeScript app from package.json."""
    if "package.json" not in list_project_root(directory):
        return None
    package = _read_package(directory)
    scripts = get_section(package, "scripts")
    manager, install = _nodejs_install_steps(directory, package)
    steps = [
        *install,
        *(["COPY . ."] if "COPY . ." not in install else []),
        *(
            ["RUN node_modules/.bin/prisma generate"]
            if "prisma" in list_npm_dependencies(package)
            and directory.read_text("prisma/schema.prisma")
            and "prisma generate" not in str(scripts.get("build")) + str(scripts.get("postinstall"))
            else []
        ),
        *([f"RUN {manager} run build"] if "build" in scripts else []),
    ]
    lock_file = next(
        (name for name, *_ in _JS_PACKAGE_MANAGERS if name in list_project_root(directory)), ""
    )
    needs_build_tools = bool(
        _NATIVE_NPM_PACKAGE_RE.search(directory.read_text("package.json") or "")
        or (lock_file and _NATIVE_BUILD_TOOL_RE.search(directory.read_text(lock_file) or ""))
    )
    version = versions.find_nodejs_version(directory, package)
    base = f"node:{version}{'' if needs_build_tools else '-slim'}"
    if manager == "bun":
        version = versions.find_package_manager_version(directory, package, "bun") or "1"
        base, steps = (
            f"oven/bun:{version}-slim",
            [*([_INSTALL_BUILD_TOOLS_STEP] if needs_build_tools else []), *steps],
        )
    start_command, assumption = (
        read_procfile(directory).get("web", "") or _nodejs_start_command(package, manager),
        "",
    )
    is_exported = "next" in list_npm_dependencies(package) and re.search(
        r"""output:\s*["']export""", _read_config(directory, "next")
    )
    output = _static_site_output_dir(directory, package) if is_exported or not start_command else ""
    if re.search(r"\bnux[ti] generate\b", str(scripts.get("build"))):
        output = ".output/public"
    if output:
        return DetectedApp(
            description=f"static site built with {manager}, detected from package.json",
            port=80,
            is_port_known=True,
            is_static=True,
            dockerignore=_NODEJS_DOCKERIGNORE,
            notes=(f"{manager} run build writes the site to {output}/",),
            dockerfile=_static_site_dockerfile(base, steps, output),
        )
    if not start_command:
        name, exists = _find_nodejs_entry_point(
            directory, package, _TYPESCRIPT_ENTRY_POINTS if manager == "bun" else ()
        )
        if not exists and "index.html" in list_project_root(directory) and "build" not in scripts:
            return None  # a static site that uses package.json only for tooling
        start_command = f"{'bun' if manager == 'bun' else 'node'} {name}"
        assumption = (
            f"{name} is the entry point and listens on $PORT"
            if exists
            else missing_entry_point_hint(name)
        )
    # A Procfile may name the programs of packages, as scripts do.
    path = " PATH=/app/node_modules/.bin:$PATH" if read_procfile(directory) else ""
    return DetectedApp(
        description="JavaScript, detected from package.json",
        port=NODEJS_PORT,
        dockerignore=_NODEJS_DOCKERIGNORE,
        needs_init=manager != "bun",
        notes=(assumption,) if assumption else (),
        dockerfile=render_dockerfile(
            base,
            steps,
            port=NODEJS_PORT,
            start=start_command,
            settings=f"NODE_ENV=production{path}",
        ),
    )


def _read_config(directory: ProjectDirectory, tool: str) -> str:
    return "".join(read_code(directory, f"{tool}.config.{kind}") for kind in ("js", "mjs", "ts"))


def _read_package(directory: ProjectDirectory) -> dict[str, object]:
    """Return package.json, without the SvelteKit adapters that the project does not use.

    Raises NotFound if the file is not JSON, or the adapter builds for a hosting platform.
    """
    package = read_json_object(directory, "package.json")
    if not package and "".join((directory.read_text("package.json") or "").split()) != "{}":
        raise NotFound(
            "cannot generate a Dockerfile: package.json is not a valid JSON object",
            hint="correct the file and try again",
        )
    dependencies = list_npm_dependencies(package)
    if "astro" in dependencies and (
        adapter := re.search(
            r"@astrojs/(vercel|netlify|cloudflare)", _read_config(directory, "astro")
        )
    ):
        raise NotFound(
            f"cannot generate a Dockerfile: {adapter[0]} builds for a hosting platform",
            hint="use the adapter @astrojs/node for a server, or none for a static site",
        )
    if "@sveltejs/kit" not in dependencies:
        return package
    installed = {name for name in dependencies if "adapter-" in name}
    config = _read_config(directory, "svelte") + _read_config(directory, "vite")
    used = set(re.findall(r"@sveltejs/adapter-\w+", config)) or installed
    scripts = get_section(package, "scripts")
    has_start = read_procfile(directory).get("web") or not _DEV_SERVER_RE.search(
        str(scripts.get("start", "vite"))
    )
    is_supported = used & {"@sveltejs/adapter-node", "@sveltejs/adapter-static"}
    if not is_supported and not (has_start and any("@sveltejs/" not in name for name in used)):
        raise NotFound(
            "cannot generate a Dockerfile: SvelteKit builds nothing that runs in a container with "
            f"{', '.join(sorted(used)) or 'no adapter'}",
            hint="in svelte.config.js, use @sveltejs/adapter-node for a server, or "
            "@sveltejs/adapter-static for a static site",
        )
    names = (dependencies - installed) | used
    return package | {"dependencies": dict.fromkeys(names, ""), "devDependencies": {}}


def _nodejs_start_command(package: dict[str, object], manager: str) -> str:
    """Return the start command implied by package.json, or "" if there is none or only a
    development server.
    """
    scripts = get_section(package, "scripts")
    for name in ("start:prod", "start"):
        if name in scripts and not _DEV_SERVER_RE.search(str(scripts[name])):
            return f"{manager} run {name}"
    return next(
        (
            start
            for candidate, start in _START_COMMAND_BY_FRAMEWORK.items()
            if candidate in list_npm_dependencies(package)
        ),
        "",
    )


def _find_nodejs_entry_point(
    directory: ProjectDirectory, package: dict[str, object], typescript_files: tuple[str, ...]
) -> tuple[str, bool]:
    """Return the entry point file, and whether it exists."""
    main = package.get("main")
    declared = main if isinstance(main, str) and re.fullmatch(r"[\w./-]+", main) else ""
    if declared and "build" in get_section(package, "scripts"):
        return declared, True  # build output is not committed, so assume that it exists
    existing = next(
        (
            candidate
            for candidate in (
                declared,
                f"{declared}.js",
                *typescript_files,
                *_JAVASCRIPT_ENTRY_POINTS,
            )
            if candidate and directory.read_text(candidate) is not None
        ),
        "",
    )
    return existing or declared or "index.js", bool(existing)


def _nodejs_install_steps(
    directory: ProjectDirectory, package: dict[str, object]
) -> tuple[str, list[str]]:
    """Return the package manager and the Dockerfile steps that install dependencies. Workspaces
    need all files.
    """
    root_files = list_project_root(directory)
    needs_sources = (
        "workspaces" in package
        or "pnpm-workspace.yaml" in root_files
        or bool(_INSTALL_NEEDS_SOURCES_RE.search(directory.read_text("package.json") or ""))
    )
    declared = str(package.get("packageManager") or "").partition("@")[0]
    if declared not in ("npm", "pnpm", "yarn", "bun"):
        declared = ""
    lock, manager, install = next(
        (row for row in _JS_PACKAGE_MANAGERS if row[0] in root_files and declared in ("", row[1])),
        ("", declared or "npm", f"{declared or 'npm'} install"),
    )
    if manager != "bun" and _uses_bun(root_files, package, locked=bool(lock)):
        manager, install = "bun", "bun install"
    version = versions.find_package_manager_version(directory, package, manager)
    setup = ""
    if manager == "pnpm" or (manager == "npm" and version):
        setup = f"npm install -g {manager}@{version}".rstrip("@")
    elif manager == "yarn" and (
        ".yarnrc.yml" in root_files
        or "__metadata:" in (directory.read_text(lock) or "")
        or version.partition(".")[0] not in ("", "1")
    ):
        # The image's Yarn 1 has the same path as Corepack's.
        setup, needs_sources = "npm install -g --force corepack && corepack enable", True
        install = "yarn install --immutable" if lock else install
    elif manager == "yarn" and "." in version:
        setup = f"npm install -g --force yarn@{version}"
    return manager, [
        *([f"RUN {setup}"] if setup else []),
        "COPY . ."
        if needs_sources
        else " ".join(
            (
                "COPY package.json",
                *(candidate for candidate in (lock, ".npmrc") if candidate in root_files),
                "./",
            )
        ),
        f"RUN {install}",
    ]


def _uses_bun(root_files: tuple[str, ...], package: dict[str, object], *, locked: bool) -> bool:
    """Return True if a project without a Bun lock file uses Bun.

    If another tool's lock file or name is present, only the start script counts: many projects test
    with Bun but run on Node.js.
    """
    scripts = get_section(package, "scripts")
    declared_manager = str(package.get("packageManager") or "").partition("@")[0]
    if locked or declared_manager not in ("", "bun"):
        return any(
            _BUN_COMMAND_RE.search(str(scripts.get(name))) for name in ("start:prod", "start")
        )
    return bool(
        declared_manager
        or "bunfig.toml" in root_files
        or list_npm_dependencies(package) & {"@types/bun", "bun-types"}
        or any(_BUN_COMMAND_RE.search(str(script)) for script in scripts.values())
    )


def _static_site_output_dir(directory: ProjectDirectory, package: dict[str, object]) -> str:
    """Return the directory to which a static site is built, or "" if the project is not one."""
    dependencies = list_npm_dependencies(package)
    if "build" not in get_section(package, "scripts"):
        return ""
    tool = next((name for name in _OUTPUT_DIR_BY_SITE_TOOL if name in dependencies), "")
    if tool == "vite" and dependencies & _NODEJS_SERVER_PACKAGES:
        return ""
    configured = re.search(r"""outDir:\s*["']([\w./-]+)["']""", _read_config(directory, tool))
    return (
        posixpath.normpath(configured[1]) if configured else _OUTPUT_DIR_BY_SITE_TOOL.get(tool, "")
    )


def _static_site_dockerfile(base: str, steps: list[str], output: str) -> str:
    """Render a two-stage Dockerfile that serves a built site with nginx. Unknown paths fall back to
    index.html.
    """
    config = (
        "server { listen 80; root /usr/share/nginx/html; "
        "location / { try_files $uri $uri/ /index.html; } }"
    )
    return "\n".join(
        (
            f"FROM {base} AS build",
            "WORKDIR /app",
            *steps,
            "",
            "FROM nginx:alpine",
            f"RUN echo '{config}' > /etc/nginx/conf.d/default.conf",
            f"COPY --from=build /app/{output} /usr/share/nginx/html",
            "",
        )
    )


# Python apps.


PYTHON_PORT = 8000
_PYTHON_DEPENDENCY_FILES = (
    "uv.lock",
    "poetry.lock",
    "Pipfile.lock",
    "requirements.txt",
    "Pipfile",
    "pyproject.toml",
)
_PYTHON_PRODUCTION_FILES = tuple(
    f"requirements/{name}.txt" for name in ("production", "prod", "base")
)
_PYTHON_ENTRY_POINTS = ("app.py", "main.py", "server.py", "wsgi.py", "asgi.py", "run.py")
_PYTHON_DOCKERIGNORE = (".venv", "venv", "**/__pycache__", "**/*.pyc")
_NATIVE_PYTHON_PACKAGE_RE = re.compile(
    r"""(?m)(?:^|")(psycopg2|mysqlclient|uwsgi)(?=["=<>~!\[;]|\s*$)|git\+|\bgit = "|"git"$"""
)
"""Packages that need a compiler or git to install, which slim images lack."""
_PSYCOPG_RE, _PSYCOPG_BINARY_RE = (
    re.compile(r"""(?m)(?:^|")psycopg(?=["=<>~!\[;]|\s*$)"""),
    re.compile(r"psycopg(-|\[[^\]]*)binary"),
)
"""psycopg needs the system's libpq, unless its binary variant is installed."""
_WSGI_FRAMEWORKS_PATTERN, _ASGI_FRAMEWORKS_PATTERN = "Flask", "FastAPI|Starlette|Litestar|Quart"
_APP_INSTANCE_RE = re.compile(
    r"(?m)^(\w+)\s*(?::[^=\n"
    rf"]+)?=\s*(?:\w+\.)?({_WSGI_FRAMEWORKS_PATTERN}|{_ASGI_FRAMEWORKS_PATTERN})\("
)
_APP_FACTORY_RE = re.compile(r"(?m)^def (create_app|make_app)\(([^)]*)\)")
_APPLICATION_NAME_RE = re.compile(r"(?m)^(?:from .* import .*\b)?(app|application)\b(?:\s*=|\s*$)")
"""The application object that `wsgi.py` or `asgi.py` defines or imports."""
_NON_APP_DIRS = ("docs", "examples", "scripts", "test", "tests", "venv")


def detect_python(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect a Python app from its dependency file or a conventional entry point."""
    root_files = list_project_root(directory)
    dependency_file = next((name for name in _PYTHON_DEPENDENCY_FILES if name in root_files), "")
    if not dependency_file and not {"manage.py", *_PYTHON_ENTRY_POINTS} & {*root_files}:
        return None
    dependency_file = dependency_file or next(
        (path for path in _PYTHON_PRODUCTION_FILES if directory.read_text(path) is not None), ""
    )
    project = _read_pyproject(directory)
    version = versions.find_python_version(
        directory, str(project.get("requires-python") or project.get("python") or "")
    )
    dependencies = "\n".join(
        read_code(directory, path)
        for path in (*_PYTHON_DEPENDENCY_FILES, *_PYTHON_PRODUCTION_FILES)
    ).lower()
    kind, start, assumption, extra_steps = _python_start_command(directory, dependencies)
    settings = "".join(find_django_settings(read_sources(directory)).values())
    if "STATIC_ROOT" in settings and "collectstatic" not in start:
        # The settings often need the environment, which the build does not have.
        start = f"python manage.py collectstatic --noinput && {start}"
    slim = (
        ""
        if _NATIVE_PYTHON_PACKAGE_RE.search(dependencies)
        or (_PSYCOPG_RE.search(dependencies) and not _PSYCOPG_BINARY_RE.search(dependencies))
        else "-slim"
    )
    if dependency_file == "uv.lock":  # uv's virtual environment has no pip
        extra_steps = [
            step.replace("pip install --no-cache-dir", "uv pip install") for step in extra_steps
        ]
    steps = [
        *_python_dependency_steps(directory, dependency_file),
        *extra_steps,
        "COPY . .",
        *_project_install_steps(directory, dependency_file),
    ]
    return DetectedApp(
        description=f"Python{kind}, detected from {dependency_file or 'its files'}",
        port=PYTHON_PORT,
        dockerignore=_PYTHON_DOCKERIGNORE,
        notes=(assumption,) if assumption else (),
        dockerfile=render_dockerfile(
            f"python:{version}{slim}",
            steps,
            port=PYTHON_PORT,
            start=start,
            # Unbuffered output reaches the logs immediately.
            settings=f"PYTHONUNBUFFERED=1{' PYTHONPATH=/app/src' if 'src' in root_files else ''}",
        ),
    )


def _read_pyproject(directory: ProjectDirectory) -> dict[str, object]:
    """Return the project metadata from pyproject.toml, including Poetry's section."""
    try:
        pyproject = tomllib.loads(directory.read_text("pyproject.toml") or "")
        poetry = pyproject.get("tool", {}).get("poetry", {})
        return {
            **poetry,
            "python": poetry.get("dependencies", {}).get("python"),
            **pyproject.get("project", {}),
        }
    except (tomllib.TOMLDecodeError, AttributeError, TypeError):
        return {}


def _python_dependency_steps(directory: ProjectDirectory, dependency_file: str) -> Iterator[str]:
    """Yield steps that install dependencies from their files only, so that the layer is cached
    until those change.
    """
    match dependency_file:
        case "uv.lock":
            yield "RUN pip install --no-cache-dir uv"
            # Other workspace members are built from their sources.
            needs_sources = "[tool.uv.workspace]" in (directory.read_text("pyproject.toml") or "")
            yield "COPY . ." if needs_sources else "COPY pyproject.toml uv.lock ./"
            yield "RUN uv sync --frozen --no-dev --no-install-project"
            yield "ENV PATH=/app/.venv/bin:$PATH"
        case "poetry.lock":
            # Use a separate venv, or Poetry would replace its own packages while running.
            writer = re.search(r"by Poetry (\d[\d.]*\d)", directory.read_text("poetry.lock") or "")
            poetry = f"poetry=={writer[1]}" if writer else "poetry"
            yield f"RUN pip install --no-cache-dir {poetry} && python -m venv /app/.venv"
            yield "ENV VIRTUAL_ENV=/app/.venv PATH=/app/.venv/bin:$PATH"
            yield "COPY pyproject.toml poetry.lock ./"
            yield "RUN poetry install --only main --no-root"
        case "Pipfile.lock":
            yield "RUN pip install --no-cache-dir pipenv"
            yield "COPY Pipfile Pipfile.lock ./"
            yield "RUN pipenv install --system --deploy"
        case "Pipfile":
            yield "RUN pip install --no-cache-dir pipenv"
            yield "COPY Pipfile ./"
            yield "RUN pipenv lock && pipenv install --system"
        case _ if dependency_file in _PYTHON_PRODUCTION_FILES:
            yield "COPY requirements requirements"
            yield f"RUN pip install --no-cache-dir -r {dependency_file}"
        case "requirements.txt":
            requirements = directory.read_text("requirements.txt") or ""
            references_other_files = re.search(
                r"(?m)^\s*(-[rce]|--requirement|--editable|\.)", requirements
            )
            yield "COPY . ." if references_other_files else "COPY requirements.txt ./"
            yield "RUN pip install --no-cache-dir -r requirements.txt"
        case "pyproject.toml" if not _is_package(directory):
            yield "COPY pyproject.toml ./"
            yield "RUN pip install --no-cache-dir uv && uv pip install --system -r pyproject.toml"
        case _:
            pass


def _is_package(directory: ProjectDirectory) -> bool:
    return "[build-system]" in (directory.read_text("pyproject.toml") or "")


def _project_install_steps(directory: ProjectDirectory, dependency_file: str) -> Iterator[str]:
    """Yield steps that install the project itself, if it is a package that imports itself
    by name.
    """
    match dependency_file:
        case "uv.lock" if _is_package(directory):
            yield "RUN uv sync --frozen --no-dev --inexact"  # keep the packages added above
        case "poetry.lock" if "src" in list_project_root(directory):
            yield "RUN poetry install --only-root"
        case "pyproject.toml" if _is_package(directory):
            yield "RUN pip install --no-cache-dir ."
        case _:
            pass


def _python_start_command(
    directory: ProjectDirectory, dependencies: str
) -> tuple[str, str, str, list[str]]:
    """Work out how to start a Python web app.

    Return (framework label, start command, assumption, steps that install an unlisted server).
    """
    web = read_procfile(directory).get("web", "")
    if web:
        servers = re.findall(r"(?:^|\s)(gunicorn|uvicorn)\s", web)[:1]
        return "", web, "", [*(_server_install_steps(servers[0], dependencies) if servers else ())]
    if "manage.py" in list_project_root(directory):
        return _django_start_command(directory, dependencies)
    for path in _candidate_app_modules(directory):
        text = directory.read_text(path) or ""
        kind, name = _find_web_application(path, text)
        if kind:
            target = f"{_import_name(path, text)}:{name}"
            return (
                f" ({kind})",
                _python_server_command(kind, path, target),
                (f"{target} is the application"),
                _server_install_steps(
                    {"Flask": "gunicorn", "WSGI": "gunicorn", "Streamlit": "streamlit"}.get(
                        kind, "uvicorn"
                    ),
                    dependencies,
                ),
            )
    name = next(
        (
            candidate
            for subdir in ("", "src/")
            for candidate in (f"{subdir}{name}" for name in _PYTHON_ENTRY_POINTS)
            if directory.read_text(candidate) is not None
        ),
        "",
    )
    scripts = _read_pyproject(directory).get("scripts")
    if not name and isinstance(scripts, dict) and scripts and _is_package(directory):
        name = next(iter(scripts))
        return "", name, f"{name} is the entry point and listens on 0.0.0.0:$PORT", []
    assumption = (
        f"{name} is the entry point and listens on 0.0.0.0:$PORT"
        if name
        else missing_entry_point_hint("main.py")
    )
    return "", f"python {name or 'main.py'}", assumption, []


def _candidate_app_modules(directory: ProjectDirectory) -> Iterator[str]:
    """Yield the files that may define the web application, most likely first."""
    root_files = list_project_root(directory)
    yield from (name for name in _PYTHON_ENTRY_POINTS if name in root_files)
    yield from (
        name for name in root_files if name.endswith(".py") and name not in _PYTHON_ENTRY_POINTS
    )
    packages = [
        name for name in root_files if name not in _NON_APP_DIRS and not name.startswith(".")
    ]
    for subdir in (*packages, *(f"src/{name}" for name in directory.list_directory("src") or ())):
        entries = directory.list_directory(subdir) or ()
        yield from (
            f"{subdir}/{name}" for name in (*_PYTHON_ENTRY_POINTS, "__init__.py") if name in entries
        )


def _import_name(path: str, text: str) -> str:
    """Return the module name for a path.

    `src` is treated as a package only if the file imports it.
    """
    if not re.search(r"(?m)^\s*(from|import) src\b", text):
        path = path.removeprefix("src/")
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _find_web_application(path: str, text: str) -> tuple[str, str]:
    """Return (framework, name or factory call of the application) for a file, or ("", "")."""
    if re.search(r"(?m)^import streamlit\b", text):
        return "Streamlit", path
    if instance := _APP_INSTANCE_RE.search(text):
        return instance[2], instance[1]
    kind = re.search(rf"\b({_WSGI_FRAMEWORKS_PATTERN}|{_ASGI_FRAMEWORKS_PATTERN})\(", text)
    factory = _APP_FACTORY_RE.search(text)
    if (
        kind
        and factory
        and all("=" in parameter for parameter in factory[2].split(",") if parameter.strip())
    ):
        return kind[1], f"{factory[1]}()"
    name_match = (
        _APPLICATION_NAME_RE.search(text) if path.endswith(("wsgi.py", "asgi.py")) else None
    )
    return (path[-7:-3].upper(), name_match[1]) if name_match else ("", "")


def _python_server_command(kind: str, path: str, target: str) -> str:
    match kind:
        case "Streamlit":
            return f"streamlit run --server.address 0.0.0.0 --server.port $PORT {path}"
        case "Flask" | "WSGI":
            return f"gunicorn --bind 0.0.0.0:$PORT {shlex.quote(target)}"
        case _:
            factory_flag = "--factory " if target.endswith("()") else ""
            return f"uvicorn --host 0.0.0.0 --port $PORT {factory_flag}{target.removesuffix('()')}"


def _django_start_command(
    directory: ProjectDirectory, dependencies: str
) -> tuple[str, str, str, list[str]]:
    settings = "".join(find_django_settings(read_sources(directory)).values())
    match = re.search(r"""WSGI_APPLICATION = ['"]([\w.]+)\.wsgi\.""", settings) or re.search(
        r"""['"]([\w.]+)\.settings""", directory.read_text("manage.py") or ""
    )
    project = match[1] if match else "project"
    return (
        " (Django)",
        f"gunicorn --bind 0.0.0.0:$PORT {project}.wsgi",
        f"{project}.wsgi is the application" if match else missing_entry_point_hint("wsgi.py"),
        _server_install_steps("gunicorn", dependencies),
    )


def _server_install_steps(server: str, dependencies: str) -> list[str]:
    is_listed = server in dependencies or (server == "uvicorn" and "fastapi[" in dependencies)
    return [] if is_listed else [f"RUN pip install --no-cache-dir {server}"]


# Ruby and Go apps, static sites, and projects with their own Dockerfile.


RACK_SERVER_COMMANDS = {
    "puma": "puma -b tcp://0.0.0.0:$PORT",
    "unicorn": "unicorn -l 0.0.0.0:$PORT",
    "falcon": "falcon serve -b http://0.0.0.0:$PORT",
    "thin": "thin start -a 0.0.0.0 -p $PORT",
    "rackup": "rackup --host 0.0.0.0 --port $PORT",
}
"""The command that serves `config.ru`, by gem. Rack 3 does not include a server."""
_RUBY_ENTRY_POINTS = ("app.rb", "server.rb", "main.rb", "web.rb")
"""A Sinatra app may be a single file that starts its own server."""

_NO_SHELL_RE = re.compile(r"(?is)\bFROM\s+(scratch\s|\S*distroless)(?!.*\n\s*FROM\s)")
_PORT_80_IMAGES = ("caddy", "httpd", "nginx")


def detect_app_from_dockerfile(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect an app from its existing Dockerfile, which takes precedence over other detectors."""
    name = next(
        (
            candidate
            for candidate in ("Dockerfile", "Containerfile")
            if candidate in list_project_root(directory)
        ),
        "",
    )
    if not name:
        return None
    text = re.sub(r"\\[ \t]*\n", " ", read_code(directory, name))
    instructions = _final_stage_instructions(text)
    base, (secret, assumption, health) = _final_base_image(text), _rails_settings(directory)
    port = _dockerfile_port(text) or (80 if base in _PORT_80_IMAGES else 0)
    return DetectedApp(
        description=f"uses the existing {name}",
        dockerfile_name=name,
        port=port or 8080,
        is_port_known=bool(port),
        is_static=base in _PORT_80_IMAGES,
        workdir="" if "$" in instructions.get("WORKDIR", "$") else instructions["WORKDIR"],
        entrypoint=instructions.get("ENTRYPOINT", ""),
        has_command=bool(instructions.keys() & {"CMD", "ENTRYPOINT"}),
        needs_init=base == "node",
        health_path=health,
        secrets=(secret,) if secret else (),
        notes=tuple(
            filter(
                None,
                (
                    ""
                    if port
                    else f"the app listens on port 8080 or $PORT (the {name} has no EXPOSE)",
                    assumption,
                    f"{TODO_PREFIX}the {name} copies {', '.join(missing)}, which is missing or "
                    "ignored by git, and so is not uploaded. Create it in a stage of the build."
                    if (missing := find_missing_sources(directory, text))
                    else "",
                    f"{TODO_PREFIX}the image has no `sh`: remove it from the Procfile's commands "
                    "in the manifest."
                    if read_procfile(directory).keys() - {"web"} and _NO_SHELL_RE.search(text)
                    else "",
                ),
            )
        ),
    )


def _final_stage_instructions(text: str) -> dict[str, str]:
    """Return the WORKDIR, ENTRYPOINT and CMD of a Dockerfile's last stage, also inherited ones."""
    stages: dict[str, dict[str, str]] = {}
    stage: dict[str, str] = {}
    for word, rest in re.findall(r"(?mi)^[ \t]*(FROM|WORKDIR|ENTRYPOINT|CMD)[ \t]+(.*\S)", text):
        match word.upper(), [part for part in rest.lower().split() if not part.startswith("--")]:
            case "FROM", [base, *alias]:
                stage = stages["".join(alias[1:])] = dict(stages.get(base, {}))
            case "WORKDIR", _:
                path = posixpath.join(stage.get("WORKDIR", "/"), rest.strip("\"'"))
                stage["WORKDIR"] = posixpath.normpath(path)
            case keyword, _:
                stage[keyword] = rest
    return stage


def _final_base_image(text: str) -> str:
    """Return the bare name of the base image of a Dockerfile's last stage."""
    stages: dict[str, str] = {}
    base = ""
    for image, stage in re.findall(
        r"(?mi)^\s*FROM\s+(?:--\S+\s+)?(?:\S+/)?([\w.-]+)\S*(?:\s+AS\s+(\S+))?", text
    ):
        base = stages.get(image, image)
        stages[stage] = base
    return base


def _dockerfile_port(text: str) -> int:
    """Return the port from a Dockerfile's EXPOSE or ENV PORT, or 0."""
    ports = re.findall(r"(?mi)^\s*EXPOSE\s+(\d+)", text) or re.findall(
        r"(?mi)^\s*ENV\s+(?:.*\s)?PORT[= ](\d+)", text
    )
    return int(ports[-1]) if ports else 0


def detect_ruby(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect a Ruby app from its Gemfile."""
    gems = directory.read_text("Gemfile")
    if gems is None:
        return None
    gem_names = list_gems(directory)
    rails = "rails" in gem_names
    version = versions.find_ruby_version(directory)
    locked = " Gemfile.lock" if "Gemfile.lock" in list_project_root(directory) else ""
    reads_other_files = re.search(
        r"gemspec|eval_gemfile|\b(path|file):|:path\b|File\.|require_rel", gems
    )
    steps = (
        ["COPY . .", "RUN bundle install"]
        if reads_other_files
        else [f"COPY Gemfile{locked} ./", "RUN bundle install", "COPY . ."]
    )
    steps.insert(0, "ENV BUNDLE_WITHOUT=development:test")
    start = read_procfile(directory).get("web", "")
    if rails:
        steps[:0] = ["ENV RAILS_ENV=production RAILS_LOG_TO_STDOUT=1 RAILS_SERVE_STATIC_FILES=1"]
        if re.search(r"sprockets|propshaft", gems):
            steps.append("RUN SECRET_KEY_BASE=none bundle exec rails assets:precompile")
        start = start or "bundle exec rails server -b 0.0.0.0 -p $PORT"
    secret, assumption, health = _rails_settings(directory)
    script = next(
        (
            candidate
            for candidate in _RUBY_ENTRY_POINTS
            if candidate in list_project_root(directory)
        ),
        "",
    )
    if not start and "config.ru" not in list_project_root(directory) and (script or not gem_names):
        start = f"bundle exec ruby {script or 'app.rb'} -o 0.0.0.0 -p $PORT"
        assumption = (
            f"{script} is the entry point of a Sinatra app"
            if script
            else missing_entry_point_hint("config.ru")
        )
    if not start:
        server = next(
            (candidate for candidate in RACK_SERVER_COMMANDS if candidate in gem_names), ""
        )
        start = f"bundle exec {RACK_SERVER_COMMANDS[server or 'puma']}"
        assumption = (
            missing_entry_point_hint("config.ru")
            if "config.ru" not in list_project_root(directory)
            else f"{server} serves config.ru"
            if server
            else "puma serves config.ru: add it to the Gemfile (bundle add puma)"
        )
    return DetectedApp(
        description=f"Ruby{' on Rails' if rails else ''}, detected from Gemfile",
        port=3000,
        notes=(assumption,) if assumption else (),
        secrets=(secret,) if secret else (),
        health_path=health,
        dockerignore=("log/*", "tmp/*", "!tmp/pids", "vendor/bundle", "config/master.key"),
        dockerfile=render_dockerfile(f"ruby:{version}", steps, port=3000, start=start),
    )


def _rails_settings(directory: ProjectDirectory) -> tuple[str, str, str]:
    """Return (required secret variable, note on its value, health path) for a Rails app, or
    defaults otherwise.
    """
    if "rails" not in list_gems(directory):
        return "", "", ""
    health = "/up" if "rails/health#show" in (directory.read_text("config/routes.rb") or "") else ""
    if "credentials.yml.enc" in (directory.list_directory("config") or ()):
        return "RAILS_MASTER_KEY", "the secret's value is the content of config/master.key", health
    return "SECRET_KEY_BASE", "", health


_CGO_RE = re.compile(
    r'mattn/go-sqlite3|driver/sqlite\b|dialects/sqlite|confluent-kafka-go|go-duckdb|import "C"'
)
"""Modules that compile without cgo, but then fail at run time, or that do not compile at all."""


def detect_go(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect a Go app from go.mod."""
    module = directory.read_text("go.mod")
    if module is None:
        return None
    version = versions.find_go_version(directory)
    needs_cgo = _CGO_RE.search(module + "".join(read_sources(directory).values()))
    programs = [
        subdir
        for subdir in ("", "cmd")
        if any(
            _is_go_main_file(directory, f"{subdir}/{name}".strip("/"))
            for name in directory.list_directory(subdir) or ()
        )
    ][:1] or [
        f"cmd/{name}"
        for name in directory.list_directory("cmd") or ()
        if directory.list_directory(f"cmd/{name}")
    ]
    programs.sort(key=lambda path: not re.search(r"server|api|web|app", path))
    main_package = programs[0] if programs else ""
    alternatives = f" (one of {', '.join(programs)})" if len(programs) > 1 else ""
    processes = read_procfile(directory)
    build, copy = f"-o /program ./{main_package}", "/program /program"
    if processes:  # it names programs by their packages, with or without `bin/`
        build, copy = "-o /programs/ ./...", "/programs /app/bin"
    start = processes.get("web") or (posixpath.basename(main_package) if processes else "/program")
    if any(re.search(r"\bgo run\b", command) for command in processes.values()):
        note = f"{TODO_PREFIX}the image has no `go run`: start the programs in /app/bin instead."
    elif not programs or not start:
        note = f"{TODO_PREFIX}the web program was not found: set it in the Dockerfile."
    elif "web" in processes:
        note = "the Procfile's programs are built into /app/bin"
    else:
        program = f"{main_package or 'the program'}{alternatives}"
        note = f"{program} is the entry point and listens on $PORT or 8080"
    return DetectedApp(
        description="Go, detected from go.mod",
        port=8080,
        dockerignore=("*_test.go",),
        notes=(note,),
        dockerfile="\n".join(
            (
                f"FROM golang:{version} AS build",
                "WORKDIR /app",
                "COPY . .",
                f"RUN CGO_ENABLED={int(bool(needs_cgo))} go build {build}",
                "",
                # With cgo, the program needs the C library of the build stage.
                f"FROM {'debian:stable-slim' if needs_cgo else 'alpine'}",
                "COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/",
                "# The program may read templates, migrations or other files of the project.",
                "WORKDIR /app",
                "COPY . .",
                f"COPY --from=build {copy}",
                f"ENV PORT=8080{' PATH=/app/bin:$PATH' if processes else ''}",
                f"CMD {add_exec(start or 'server')}",
                "",
            )
        ),
    )


def _is_go_main_file(directory: ProjectDirectory, name: str) -> bool:
    return name.endswith(".go") and bool(
        re.search(r"(?m)^package main\b", directory.read_text(name) or "")
    )


def detect_static_site(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect a static site that needs no build, from its index.html."""
    site_dir = next(
        (
            subdir
            for subdir in (".", *_STATIC_SITE_DIRS)
            if "index.html" in (directory.list_directory("" if subdir == "." else subdir) or ())
        ),
        "",
    )
    if not site_dir:
        return None
    return DetectedApp(
        description="static site, detected from "
        f"{'' if site_dir == '.' else f'{site_dir}/'}index.html",
        port=80,
        is_port_known=True,
        is_static=True,
        dockerignore=(".*", "!.well-known"),
        dockerfile=f"FROM nginx:alpine\nCOPY {site_dir} /usr/share/nginx/html\n",
    )


_STATIC_SITE_DIRS = ("public", "dist", "site", "www", "html", "docs")
_UNSUPPORTED_LANGUAGE_BY_FILE = {
    "composer.json": "PHP",
    "index.php": "PHP",
    "Cargo.toml": "Rust",
    "pom.xml": "Java",
    "build.gradle": "Java",
    "build.gradle.kts": "Kotlin",
    "mix.exs": "Elixir",
    "deno.json": "Deno",
    "Package.swift": "Swift",
}


def detect_unsupported_language(directory: ProjectDirectory) -> tuple[str, str] | None:
    """Return a language for which no Dockerfile can be generated, and the file that reveals it."""
    name = next(
        (
            candidate
            for candidate in _UNSUPPORTED_LANGUAGE_BY_FILE
            if candidate in list_project_root(directory)
        ),
        "",
    )
    return (_UNSUPPORTED_LANGUAGE_BY_FILE[name], name) if name else None


def describe_undetected_project(directory: ProjectDirectory) -> tuple[str, bool]:
    """Return why no app is detected in a directory, and whether it evidently holds one."""
    if unsupported := detect_unsupported_language(directory):
        return f"{unsupported[0]} projects are not supported (found {unsupported[1]})", True
    return "project type not recognized", False

"""Detect JavaScript and TypeScript apps, and the static sites that their tools build."""

from __future__ import annotations

import posixpath
import re

from reconciler.errors import NotFound
from reconciler.importers.project import versions
from reconciler.importers.project.detected_app import (
    DetectedApp,
    missing_entry_point_hint,
    render_dockerfile,
)
from reconciler.importers.project.directory import (
    ProjectDirectory,
    get_section,
    list_npm_dependencies,
    list_project_root,
    read_code,
    read_json_object,
)
from reconciler.importers.project.languages.static_sites import render_site_dockerfile
from reconciler.importers.project.procfiles import read_procfile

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
            dockerfile=render_site_dockerfile(base, steps, output),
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

"""Choose a JavaScript project's package manager and base image, and install its packages."""

from __future__ import annotations

import re

from reconciler.importers.project import versions
from reconciler.importers.project.directory import (
    ProjectDirectory,
    get_section,
    list_npm_dependencies,
    list_project_root,
)
from reconciler.importers.project.settings_files import is_uploaded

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
_FIRST_NODEJS_WITHOUT_YARN = 26
_BUN_COMMAND_RE = re.compile(r"(?:^|[;&|(])\s*(?:\w+=\S*\s+)*bunx?(?:\s|$)")
_INSTALL_NEEDS_SOURCES_RE = re.compile(
    r'"((pre|post)?install|prepare|patchedDependencies)":'
    r'|"(file|link|patch|portal):'
)
"""Entries in package.json that make installation need other project files, as `prisma generate`
does.
"""


def plan_installation(
    directory: ProjectDirectory, package: dict[str, object]
) -> tuple[str, str, list[str]]:
    """Return the package manager, the base image, and the steps that install dependencies."""
    manager, steps = _nodejs_install_steps(directory, package)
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
        base = f"oven/bun:{version}-slim"
        steps = [*([_INSTALL_BUILD_TOOLS_STEP] if needs_build_tools else []), *steps]
    return manager, base, steps


def uses_modern_yarn(directory: ProjectDirectory, package: dict[str, object]) -> bool:
    """Return True if `yarn` in this project is Yarn 2 or later."""
    version = versions.find_package_manager_version(directory, package, "yarn")
    return (
        ".yarnrc.yml" in list_project_root(directory)
        or "__metadata:" in (directory.read_text("yarn.lock") or "")
        or version.partition(".")[0] not in ("", "1")
    )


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
        manager = "bun"
        install = "bun install"
    version = versions.find_package_manager_version(directory, package, manager)
    setup = ""
    if manager == "pnpm" or (manager == "npm" and version):
        setup = f"npm install -g {manager}@{version}".rstrip("@")
    elif manager == "yarn" and uses_modern_yarn(directory, package):
        # The image's Yarn 1 has the same path as Corepack's.
        setup = "npm install -g --force corepack && corepack enable"
        needs_sources = True
        install = "yarn install --immutable" if lock else install
    elif manager == "yarn" and "." in version:
        setup = f"npm install -g --force yarn@{version}"
    elif manager == "yarn":
        major = versions.find_nodejs_version(directory, package).partition(".")[0]
        setup = "npm install -g yarn@1" if int(major[:6]) >= _FIRST_NODEJS_WITHOUT_YARN else ""
    npmrc = ".npmrc" if is_uploaded(directory, ".npmrc") else ".npmrc*"  # a pattern is optional
    return manager, [
        *([f"RUN {setup}"] if setup else []),
        "COPY . ."
        if needs_sources
        else " ".join(
            (
                "COPY package.json",
                *([lock] if lock else []),
                *([npmrc] if ".npmrc" in root_files else []),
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

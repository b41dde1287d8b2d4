"""Look up this system's package names, which contain versions that differ between releases."""

from __future__ import annotations

import functools
import os
import re
import subprocess
from pathlib import Path

_APT_SCRIPT = Path(__file__).parents[2] / "scripts/apt.sh"
_COMMAND_TIMEOUT_S = 300
_UNNEEDED_LIBRARY_PREFIX = "libllvm"
"""PostgreSQL loads LLVM, which has 130 MB, only to compile expensive queries."""


class PackageToolError(RuntimeError):
    """apt or dpkg failed. The message ends with its output."""


def run_package_tool(*command: str, directory: Path | None = None) -> str:
    """Run a command and return its output. Raises PackageToolError if it fails."""
    try:
        result = subprocess.run(
            command,
            cwd=directory,
            check=False,
            capture_output=True,
            text=True,
            env={**os.environ, "LC_ALL": "C", "DEBIAN_FRONTEND": "noninteractive"},
            timeout=_COMMAND_TIMEOUT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise PackageToolError(f"cannot run {command[0]}: {error}") from error
    if result.returncode:
        raise PackageToolError(f"{' '.join(command[:2])} failed:\n{result.stderr.strip()}")
    return result.stdout


def run_apt(*command: str, directory: Path | None = None) -> str:
    """Run an apt command, and again with a new package index if it fails."""
    try:
        return run_package_tool(*command, directory=directory)
    except PackageToolError:  # the index is missing, or older than the mirror
        update = subprocess.run(
            ["bash", _APT_SCRIPT, "update", "-q"], stdout=subprocess.PIPE, text=True, check=False
        )
        if update.returncode:
            raise PackageToolError(f"apt-get update failed:\n{update.stdout.strip()}") from None
        return run_package_tool(*command, directory=directory)


@functools.cache
def _load_dependencies() -> dict[str, list[str]]:
    """Map the packages that the images need to their direct dependencies."""
    roots = ("postgresql", "python3", "python3-psycopg2")
    run_apt("apt-cache", "show", "--no-all-versions", roots[0])
    listing = run_apt("apt-cache", "depends", "--important", "--recurse", *roots)
    return {
        name: re.findall(r"Depends: ([^<\s]+)", lines)
        for name, lines in re.findall(r"^(\S+)\n((?: .*\n)*)", listing, re.MULTILINE)
    }


def find_default_version(package: str, pattern: str) -> str:
    """Return the version in the name of a dependency, such as `15` for `postgresql-(.+)`."""
    for name in _load_dependencies().get(package, ()):
        if match := re.fullmatch(pattern, name):
            return match[1]
    raise PackageToolError(f"cannot find the version of {package} in apt's package index")


def list_libraries(*packages: str) -> set[str]:
    """Return the library packages that `packages` need, directly or through other libraries."""
    libraries: set[str] = set()
    pending = list(packages)
    while pending:
        for name in set(_load_dependencies().get(pending.pop(), ())) - libraries:
            if name.startswith(("lib", "zlib")) and not name.startswith(_UNNEEDED_LIBRARY_PREFIX):
                libraries.add(name)
                pending.append(name)
    return libraries


def find_installed_postgres() -> Path:
    """Return the `bin` directory of the newest installed PostgreSQL, or a path that is missing."""
    return max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql/0/bin"))

"""The tools that build the package, in a temporary virtual environment of their own.

The interpreter that runs the builder may be a client's, which has none of them.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from pathlib import Path

from reconciler.errors import MillError

ROOT = Path(__file__).resolve().parents[1]
TOOL_PACKAGES = ("pip", "py-rattler", "setuptools")


class BuildTools:
    """The locked pip, setuptools and py-rattler, and a directory for temporary files."""

    def __init__(self, work_dir: Path) -> None:
        self.work_dir = work_dir
        self.python = work_dir / "tools/bin/python"
        show_progress("installing the build tools")
        run_step("create a virtual environment", sys.executable, "-m", "venv", work_dir / "tools")
        self.install_locked(TOOL_PACKAGES)

    def run_pip(self, command: str, *arguments: str | Path) -> None:
        """Run a command of pip that fetches neither dependencies nor build tools."""
        run_step(
            "install the Python packages",
            *(self.python, "-I", "-m", "pip", command, "--quiet", "--disable-pip-version-check"),
            *("--no-deps", "--no-build-isolation", *arguments),
        )

    def install_locked(self, names: Iterable[str], *options: str | Path) -> None:
        """Install packages in their locked versions."""
        requirements = self.work_dir / "requirements.txt"
        entries = read_lock()
        requirements.write_text("".join(entries[name] for name in names))
        self.run_pip("install", "--no-compile", "--require-hashes", "-r", requirements, *options)

    def fetch_from_conda(self, program: str, *arguments: str | Path) -> None:
        script = ROOT / "scripts/conda_forge.py"
        run_step(f"fetch {program.title()}", self.python, "-I", script, program, *arguments)


def read_lock() -> dict[str, str]:
    """Return the entries of `requirements.lock` by package name.

    The lock is for Linux. Its markers are removed, or pip on a Mac would skip a node's packages.
    """
    text = re.sub(r"(?m) ; .*(?= \\$)", "", (ROOT / "requirements.lock").read_text())
    entries = re.findall(r"(?m)^(([\w-]+)==.*\n(?: .*\n)*)", text)
    return {name: entry for entry, name in entries}


def list_server_packages() -> list[str]:
    """Return the Python packages of a server, as the lock's `via` comments connect them.

    They include the `mcp` extra, because users cannot add packages to the packaged environment.
    """
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    direct = (*project["dependencies"], *project["optional-dependencies"]["mcp"])
    names = list(dict.fromkeys(requirement.partition("==")[0] for requirement in direct))
    required_by = {name: entry.partition("# via")[2].split() for name, entry in read_lock().items()}
    for name in names:  # grows during the loop
        names += [new for new, users in required_by.items() if name in users and new not in names]
    return sorted(names)


def run_step(action: str, *argv: str | Path) -> None:
    """Run a program, with its output on standard error. Raises MillError if it fails."""
    if subprocess.run(argv, stdin=subprocess.DEVNULL, stdout=2, check=False).returncode:
        raise MillError(
            f"cannot {action} for the package",
            hint="correct the error above, then run the command again",
        )


def show_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)

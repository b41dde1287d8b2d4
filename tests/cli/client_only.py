"""Run mill commands as on a Mac: only the packages that pip installs there can be imported.

Reads a JSON object with `modules` to import and `commands` to run from standard input, and prints
each command's exit code and output as JSON.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import json
import platform
import re
import sys
import sysconfig
import tomllib
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[2]
MAC = {"sys_platform": "darwin", "platform_system": "Darwin", "platform_machine": "arm64"}


def find_client_distributions() -> set[str]:
    """Return the names of the distributions that `pip install mill` installs on a Mac."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    pending = list(project["dependencies"])
    names = {"mill"}
    while pending:
        requirement = Requirement(pending.pop())
        name = canonicalize_name(requirement.name)
        marker = requirement.marker
        if name not in names and (marker is None or marker.evaluate(MAC | {"extra": ""})):
            names.add(name)
            pending += metadata.requires(name) or []
    return names


def hide_other_distributions() -> None:
    allowed = {"reconciler", *sys.stdlib_module_names}
    for name in find_client_distributions() - {"mill"}:
        files = metadata.distribution(name).read_text("RECORD") or ""
        allowed.update(re.findall(r"^\w+", files, re.MULTILINE))
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        module = path.name.partition(".")[0]
        if module not in allowed and module not in sys.modules:
            sys.modules[module] = None  # makes its import fail


def run_command(arguments: list[str]) -> tuple[int, str]:
    from reconciler.cli.main import run_command_line

    output = io.TextIOWrapper(io.BytesIO(), write_through=True)
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        code = run_command_line(arguments)
    return code, output.buffer.getvalue().decode()


if __name__ == "__main__":
    request = json.load(sys.stdin)
    hide_other_distributions()
    platform.system = lambda: "Darwin"
    for module_name in request["modules"]:
        importlib.import_module(module_name)
    print(json.dumps([run_command(arguments) for arguments in request["commands"]]))

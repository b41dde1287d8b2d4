"""For the tests of both companions, the DNS process and the log process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.upgrade.versions import environment

_TREES: dict[object, Path] = {}


def deep(folder: Path) -> Path:
    """A node's folder, longer than the 107 bytes that a unix socket's path may have."""
    return folder / ("deep" * 30) / "node-1"


def processes(served: Path) -> list[int]:
    """The companions of a folder: each has it as its working directory."""
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{pid}/cwd") == str(served):
                found.append(int(pid))
    return found


def command_line(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_bytes().decode()


def tree_of(version: Callable[[Path], Path], folders: pytest.TempPathFactory) -> Path:
    """Made once, so that Python compiles its modules once."""
    if version not in _TREES:
        _TREES[version] = version(folders.mktemp("version"))
    return _TREES[version]


async def killed_after_a_line(code: str, *arguments: object, tree: Path | None = None) -> str:
    """What a program says first, whereupon it is killed; run by this mill, or by that in `tree`."""
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-c", code, *map(str, arguments), stdout=subprocess.PIPE,
        env=environment(tree) if tree else None, cwd=tree)
    assert program.stdout is not None
    line = await program.stdout.readline()
    program.kill()
    await program.wait()
    return line.decode().strip()

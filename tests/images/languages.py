"""The current Python and Node.js, for stand-ins of their official images.

Both are conda-forge's builds, which find their libraries by relative paths. They go to /usr/local.
"""

from __future__ import annotations

import gzip
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from tests.images.build import digest_of
from tests.support.conda_programs import require_conda_program

PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"
PYTHON_PACKAGES = ("libstdc++6", "libuuid1", "tzdata")
"""The Debian packages that the official image has for Python and its wheels."""
PYTHON_ENV = {"PYTHONTZPATH": "/usr/share/zoneinfo"}


def copy_python(root: Path) -> None:
    """Copy the interpreter that runs the tests into `root`, without pip."""
    patterns = ("bin/python", "bin/python3", f"bin/{PYTHON}", f"lib/{PYTHON}", "lib/*.so.*")
    unneeded = ("__pycache__", "test", "idlelib", "tkinter", "_tkinter*", "_test*", "config-*")
    _copy(Path(sys.base_prefix), patterns, root, unneeded)


def copy_python_with_pip(root: Path) -> None:
    copy_python(root)
    python = root / "usr/local/bin" / PYTHON
    subprocess.run([python, "-IB", "-m", "ensurepip"], check=True, stdout=subprocess.DEVNULL)
    for script in python.parent.glob("pip*"):
        script.unlink()  # its first line names `root`
    pip = python.with_name("pip")
    pip.write_text('#!/bin/sh\nexec python -m pip "$@"\n')
    pip.chmod(0o755)


def copy_nodejs(root: Path) -> None:
    """Copy Node.js and npm into `root`."""
    patterns = ("bin/node", "bin/np[mx]", "lib/*.so*", "lib/node_modules/npm")
    _copy(require_conda_program("node").parents[1], patterns, root)


def build_language_layer(copy: Callable[[Path], None]) -> tuple[bytes, str]:
    """Return the layer with the files that one of the functions above copies, and its digest."""
    with tempfile.TemporaryDirectory() as root:
        copy(Path(root))
        data = subprocess.check_output(["tar", "-c", "usr"], cwd=root)
    return gzip.compress(data, 1), digest_of(data)


def _copy(
    home: Path, patterns: tuple[str, ...], root: Path, unneeded: tuple[str, ...] = ()
) -> None:
    for path in (path for pattern in patterns for path in home.glob(pattern)):
        target = root / "usr/local" / path.relative_to(home)
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.is_dir():
            shutil.copytree(path, target, symlinks=True, ignore=shutil.ignore_patterns(*unneeded))
        else:
            shutil.copy(path, target, follow_symlinks=False)

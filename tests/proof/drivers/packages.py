"""Install the drivers once, below `.venv`, and give the environment that finds them."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

from tests.support.conda_programs import require_conda_program
from tests.support.ports import free_port

_HERE = Path(__file__).parent


@cache
def install_packages() -> Path:
    """Return a directory with `site` for Python, and `node_modules`."""
    lists = [_HERE / "requirements.txt", _HERE / "package.json"]
    key = hashlib.sha256(b"".join(path.read_bytes() for path in lists)).hexdigest()[:16]
    root = Path(sys.prefix, "drivers", key)
    if not (root / "installed").exists():
        shutil.rmtree(root.parent, ignore_errors=True)
        root.mkdir(parents=True)
        for path in lists:
            shutil.copy(path, root)
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--target", "site"]
        npm = (
            "npm install --no-audit --no-fund --ignore-scripts --legacy-peer-deps --prefer-offline"
        )
        env = os.environ | {"PATH": f"{require_conda_program('node').parent}:{os.environ['PATH']}"}
        for command in ([*pip, "-r", "requirements.txt"], npm.split()):
            subprocess.run(command, cwd=root, env=env, check=True)
        (root / "installed").touch()
    return root


def build_environment() -> dict[str, str]:
    root = install_packages()
    programs = (
        root / "site/bin",
        Path(sys.executable).parent,
        require_conda_program("node").parent,
    )
    return {
        "PATH": ":".join((*map(str, programs), "/usr/bin", "/bin")),
        "PYTHONPATH": str(root / "site"),
        "LANG": "C.UTF-8",
        # Prisma must not check for updates, or download the engines that no test uses.
        "CHECKPOINT_DISABLE": "1",
        "PRISMA_ENGINES_MIRROR": f"http://127.0.0.1:{free_port()}",
        "PRISMA_QUERY_ENGINE_LIBRARY": "/bin/false",
        "PRISMA_SCHEMA_ENGINE_BINARY": "/bin/false",
    }

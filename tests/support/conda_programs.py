"""Programs that tests need and Debian 12 does not package, installed from conda-forge."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

CONDA_PACKAGES = {
    "sops": "go-sops=3.13.1",
    "age-keygen": "age=1.3.1",
    "gitea": "gitea=1.25.5",
    "oauth2-proxy": "oauth2-proxy=7.15.1",
    "mongo": "mongodb=4.2",  # the last shell that conda-forge has
    "mongod": "mongodb=8",
    "mongodump": "mongo-tools=100",
    "mysql": "mysql-client=9",
    "mysqld": "mysql-server=9",
    "node": "nodejs=26",
    "postgres": "postgresql=18",
    "pg_ctl": "postgresql=18 pgvector=0.8",
    "rclone": "rclone=1",
    "restic": "restic=0.18",
}
VERSIONED_PACKAGES = {
    "redis-server": "redis-server={0}",
    "mysqld": "mysql-server={0} mysql-client={0}",
    "gitea": "--no-deps gitea={0}",
}
"""The packages of the programs that tests need in several versions."""
SELF_CONTAINED_PROGRAMS = ("sops", "age-keygen", "gitea")
"""The programs of `make test`. They are installed together and without dependencies, because each
run of micromamba takes seconds to read the package index.
"""
INSTALL_TIMEOUT_S = 300


def require_program(name: str) -> Path:
    """Return the path of a program, installing it below `.venv` with micromamba on first use.

    Skips the calling test if neither the program nor micromamba is installed.
    """
    if on_path := shutil.which(name):
        return Path(on_path)
    return require_conda_program(name)


def require_conda_program(name: str, version: str = "") -> Path:
    """Return the path of conda-forge's build of a program, even if the PATH has another version."""
    if version:
        directory = f"{name}-{version}"
        packages = VERSIONED_PACKAGES[name].format(version).split()
    elif name in SELF_CONTAINED_PROGRAMS:
        directory = "-".join(SELF_CONTAINED_PROGRAMS)
        packages = ["--no-deps", *(CONDA_PACKAGES[other] for other in SELF_CONTAINED_PROGRAMS)]
    else:
        directory, packages = name, CONDA_PACKAGES[name].split()
    prefix = Path(sys.prefix) / "conda" / directory
    program = prefix / "bin" / name
    prefix.parent.mkdir(exist_ok=True)
    with (prefix.parent / f"{directory}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.exists():
            micromamba = shutil.which("micromamba")
            if micromamba is None:
                pytest.skip(f"{name} is not installed; install it, or install micromamba")
            create = [micromamba, "create", "--quiet", "--yes", "--prefix", str(prefix)]
            subprocess.run(
                [*create, "--channel", "conda-forge", *packages],
                check=True,
                timeout=INSTALL_TIMEOUT_S,
            )
    return program
